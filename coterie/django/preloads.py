"""Imports the backends before a deploy or a mock can spoil their first use."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from coterie.actors.host_process.imports import IMPORTING

# The backends import these modules at their first use.
_PRELOADED: Final = (
    "coterie.django.project_cluster",
    "coterie.django.cache",
    "coterie.django.cache_link",
    "coterie.django.commits",
    "coterie.sdk.calls.coroutines",
    "coterie.sdk.link.reference",
    "coterie.sdk.link.remote",
)


def preload() -> None:
    """Import now what the backends need to reach a node."""
    with IMPORTING:
        for name in _PRELOADED:
            import_module(name)

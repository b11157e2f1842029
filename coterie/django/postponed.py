"""Keeps work for the project's cluster until something imports that cluster."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Final

from coterie.actors.host_process.imports import IMPORTING

if TYPE_CHECKING:
    from coterie.cluster import Cluster

# `IMPORTING` guards the changes of both.
_is_created = False
_postponed: Final[dict[Hashable, Callable[[Cluster], object]]] = {}


def postpone(key: Hashable, work: Callable[[Cluster], object]) -> bool:
    """Leave work to the cluster's import, in place of earlier work with this key.

    Returns False, and does nothing, if the cluster exists already.
    """
    if _is_created:
        return False
    with IMPORTING:
        if is_early := not _is_created:
            _postponed[key] = work
    return is_early


def created(cluster: Cluster) -> None:
    """Do the postponed work, before any other thread can get the cluster."""
    global _is_created  # noqa: PLW0603 - a fact about the process
    with IMPORTING:
        for work in _postponed.values():
            work(cluster)
        _is_created = True
        _postponed.clear()

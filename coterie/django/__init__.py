"""coterie for Django. Add "coterie.django" to `INSTALLED_APPS`.

    from coterie.django import cluster

`cluster` is the project's `Cluster`. `TaskBackend` is a backend for `django.tasks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie.django.project import cluster

if TYPE_CHECKING:
    from coterie.django.backend import TaskBackend

__all__ = ["TaskBackend", "cluster"]


def __getattr__(name: str) -> Any:
    if name != "TaskBackend":
        raise AttributeError(f"module 'coterie.django' has no attribute {name!r}")
    from coterie.django.backend import TaskBackend  # only now, because it needs Django 6 or the backport

    return TaskBackend

"""coterie for Django. Add "coterie.django" to `INSTALLED_APPS`.

    from coterie.django import cluster

`cluster` is the project's `Cluster`. `TaskBackend`, `Cache` and `ChannelLayer` are the backends for `TASKS`, `CACHES` and `CHANNEL_LAYERS`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from coterie.actors.host_process.imports import IMPORTING

if TYPE_CHECKING:
    from coterie.django.backend import TaskBackend
    from coterie.django.cache import Cache
    from coterie.django.channel_layer import ChannelLayer
    from coterie.django.project_cluster import cluster

__all__ = ["Cache", "ChannelLayer", "TaskBackend", "cluster"]

# Each is imported at its first use. The cluster takes long, the layer needs Channels, and the tasks need Django 6 or the backport.
_MODULE_OF: Final = {"Cache": "cache", "ChannelLayer": "channel_layer", "TaskBackend": "backend", "cluster": "project_cluster"}


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'coterie.django' has no attribute {name!r}")
    with IMPORTING:
        value = getattr(import_module(f"{__name__}.{_MODULE_OF[name]}"), name)
    globals()[name] = value
    return value

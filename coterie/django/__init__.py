"""coterie for Django. Add "coterie.django" to `INSTALLED_APPS`.

    from coterie.django import cluster

`cluster` is the project's `Cluster`. `TaskBackend`, `Cache` and `ChannelLayer` are the backends for `TASKS`, `CACHES` and `CHANNEL_LAYERS`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie.django.loading import project_cluster as _project_cluster

if TYPE_CHECKING:
    from coterie.django.backend import TaskBackend
    from coterie.django.cache import Cache
    from coterie.django.channel_layer import ChannelLayer
    from coterie.django.project import cluster

__all__ = ["Cache", "ChannelLayer", "TaskBackend", "cluster"]


def __getattr__(name: str) -> Any:
    if name == "cluster":
        globals()[name] = _project_cluster()
        return _project_cluster()
    if name == "Cache":
        from coterie.django.cache import Cache

        return Cache
    if name == "ChannelLayer":
        _project_cluster()  # the layer would import it without the lock for forks
        from coterie.django.channel_layer import ChannelLayer  # only now, because it needs Channels

        return ChannelLayer
    if name != "TaskBackend":
        raise AttributeError(f"module 'coterie.django' has no attribute {name!r}")
    from coterie.django.backend import TaskBackend  # only now, because it needs Django 6 or the backport

    return TaskBackend

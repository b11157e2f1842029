"""The cluster of this process, and the settings of both broker and backend."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final

import pykka
from celery.exceptions import ImproperlyConfigured

from coterie.actors.errors import DiskFull, Indeterminate, NoQuorum, Overloaded, SessionExpired, Unreachable
from coterie.actors.runtime import arguments
from coterie.cluster import Cluster
from coterie.transport.escaping import escaping_logger

escaping_logger("coterie.celery")  # for all modules of the adapter. Each one that logs runs after this one

# The errors that may pass, so that Celery should try again.
UNAVAILABLE: Final = (NoQuorum, Indeterminate, Unreachable, Overloaded, DiskFull, SessionExpired, pykka.ActorDeadError)
LARGEST_SIZE: Final = 16 << 20

# By their origin. `setdefault` is atomic, so no lock must survive a fork or gevent's patches.
_clusters: Final[dict[str, Cluster]] = {}


def use(cluster: Cluster | None) -> None:
    """Let Celery use this cluster object, for example one with settings in code.

    Call it before Celery connects. None restores the default.
    """
    if cluster is None:
        _clusters.pop("given", None)
    else:
        _clusters["given"] = cluster


def cluster() -> Cluster:
    """Return the cluster of Celery in this process. Its first request starts it.

    Unless `use` has named one, it is `coterie.django.cluster` in a project with that app. Otherwise it comes from the
    `COTERIE_*` variables. A forked child may go on using it.

    Raises:
        ConfigError: A variable is invalid.
    """
    if (given := _clusters.get("given")) is not None:
        return given
    if _has_django_app():
        from coterie.django.project import cluster as of_project

        return of_project
    return _clusters.get("variables") or _clusters.setdefault("variables", Cluster.from_env())


def _has_django_app() -> bool:
    """Read only the settings, because `celery inspect` loads them, but not the apps."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return False
    return "coterie.django" in settings.INSTALLED_APPS or "coterie.django.apps.CoterieConfig" in settings.INSTALLED_APPS


def namespace(virtual_host: str | None, options: Mapping[str, Any]) -> str:
    """Return the prefix that keeps applications in one cluster apart, or "".

    It is `name/` for the URL `coterie:///name`. Redis's option `global_keyprefix` has the same effect.
    """
    parts = [(virtual_host or "").strip("/"), options.get("global_keyprefix")]
    return "".join(f"{part}/" for part in parts if part)


def max_size(options: Mapping[str, Any]) -> int:
    """Return the option `max_size` in bytes. Raises ImproperlyConfigured."""
    given = options.get("max_size", LARGEST_SIZE)
    try:
        size = arguments.size(given)
    except ValueError as error:
        raise ImproperlyConfigured(f"the transport option max_size={given!r:.80}: {error}") from None
    if not 0 < size <= LARGEST_SIZE:
        raise ImproperlyConfigured(f"the transport option max_size={given!r:.80}: give more than 0 bytes, and at most '16MiB'")
    return size

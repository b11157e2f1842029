"""The cluster object that Celery, Flask-Caching and `limits` share in a process."""

from __future__ import annotations

import re
import sys
from typing import Final

from coterie.actors.errors import InvalidRequest
from coterie.cluster import Cluster, connector_of
from coterie.sdk.shared.cache_client import CacheClient

__all__ = ["cluster", "use"]

# By their origin. `setdefault` is atomic, so no lock must survive a fork or gevent's patches.
_clusters: Final[dict[str, Cluster]] = {}


def use(cluster: Cluster | None) -> None:
    """Let the adapters use this cluster object, such as one with settings in code.

    Call it before their first request. None restores the default.
    """
    if cluster is None:
        _clusters.pop("given", None)
    else:
        _clusters["given"] = cluster


def cluster() -> Cluster:
    """Return the adapters' cluster in this process. Its first request starts it.

    Unless `use` has named one, it is `coterie.django.cluster` in a project with that app. Otherwise it comes from the
    `COTERIE_*` variables. A forked child may go on using it.

    Raises:
        ConfigError: A variable is invalid.
    """
    if (given := _clusters.get("given")) is not None:
        return given
    if _has_django_app():
        from coterie.django.loading import project_cluster

        return project_cluster()
    return _clusters.get("variables") or _clusters.setdefault("variables", Cluster.from_env())


def _has_django_app() -> bool:
    """Read only the settings, because `celery inspect` loads them, but not the apps."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return False
    return "coterie.django" in settings.INSTALLED_APPS or "coterie.django.apps.CoterieConfig" in settings.INSTALLED_APPS


def cache_client(timeout: float | None = None) -> CacheClient:
    """Return a client for the caches of `cluster()`. This starts nothing."""
    return CacheClient(lambda: cluster().ref, lambda: timeout or cluster().config.request_timeout, lambda: connector_of(cluster()))


def cache_name(adapter: str, url: str) -> str:
    """Return the name of an adapter's cache for a URL. Raises InvalidRequest."""
    match = re.fullmatch(r"coterie://(?:localhost)?(/[^?#:\s]*)?", str(url).strip(), re.IGNORECASE)
    if match is None:  # the message omits the URL, which may have a password
        raise InvalidRequest(
            f"the URL for coterie.{adapter} has another scheme, a host, a user, options, or a name with a space or a colon; "
            "use coterie://, or coterie:///name to keep applications apart. The variable COTERIE_HOSTS selects the cluster"
        )
    name = (match[1] or "").strip("/")
    return f"{adapter}/{name}" if name else adapter

"""The parts of the cache backend that take long to import."""

from __future__ import annotations

from typing import Final

from coterie.cluster import connector_of
from coterie.django.project_cluster import cluster, locks_of_project
from coterie.mesh.cache.commands import Command
from coterie.sdk.shared.cache_client import CacheClient, too_large
from coterie.sdk.shared.timed_locks import TimedLocks


class ProjectClient(CacheClient):
    """The client of all backends in a process, with the other names that they need."""

    command = Command
    too_large = staticmethod(too_large)


CLIENT: Final = ProjectClient(lambda: cluster.ref, lambda: cluster.config.request_timeout, lambda: connector_of(cluster))
LOCKS: Final = TimedLocks(lambda: cluster.ref, locks_of_project())

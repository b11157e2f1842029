"""Imports the project's cluster at its first use, or at the start of a worker.

Each command runs `django.setup()` and the checks, so the modules for those reach the cluster only through this one.
A worker may outlive its files, since a deploy replaces them. So it imports at its start, which also lets its forks share the memory.
"""

from __future__ import annotations

import functools
import sys
from typing import TYPE_CHECKING, Final

from coterie.actors.host_process.imports import IMPORTING
from coterie.django import surroundings

if TYPE_CHECKING:
    from coterie.django.project_cluster import ProjectCluster

# A process with one of these probably serves requests or tasks. A wrong guess only costs the time of the imports.
_SIGNS_OF_WORKERS: Final = ("django.core.wsgi", "django.core.asgi", "celery.bin.worker", "celery.apps.worker")


@functools.cache
def project_cluster() -> ProjectCluster:
    """Return the project's cluster. The first call imports it, and starts nothing."""
    with IMPORTING:
        from coterie.django.project_cluster import cluster

    return cluster


def in_worker() -> bool:
    """Return whether a web server or Celery seems to load the project."""
    return any(name in sys.modules for name in _SIGNS_OF_WORKERS) or surroundings.in_server()

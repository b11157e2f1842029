"""The project's cluster, for modules that are imported without `IMPORTING`.

`project_cluster` takes that lock during its import. A thread that imports it directly would deadlock with another thread's first use.
For the same reason, code that holds the lock must not import this module.
"""

from __future__ import annotations

from coterie.actors.host_process.imports import IMPORTING

with IMPORTING:
    from coterie.django.project_cluster import ProjectCluster, cluster

__all__ = ["ProjectCluster", "cluster"]

"""A `LocalCluster` that keeps its leader on a slow machine."""

from __future__ import annotations

from coterie.testing import LocalCluster

WAIT = 60.0


def calm(nodes: int, **more) -> LocalCluster:
    """Return a cluster that elects nobody just because the machine is slow."""
    return LocalCluster(nodes, **{"heartbeat_timeout": 5, "election_timeout": 5, "lease_timeout": 5, "request_timeout": WAIT} | more)

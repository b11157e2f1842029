"""Says whether this process is a child, and how its cluster objects then behave.

A child imports the application, which may start its cluster. Such an object only connects to a running node, and runs no functions.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from coterie.actors.config import Config

Identity = tuple[str, str, int, int]  # An `Identity` identifies a cluster object across processes. See `calls.origins`.

_worker: Final[dict[Identity, Config]] = {}  # In a child, this maps the worker's cluster object to the configuration that reaches its node.
_clusters: Final[list[Any]] = []  # In a child, this lists the cluster objects that the application has created.


def become_child(cluster: Identity, node: Config) -> None:
    _worker[cluster] = node


def is_child() -> bool:
    return bool(_worker)


def created(cluster: Any) -> None:
    """Note a new `Cluster` or `AsyncCluster`."""
    if _worker:
        _clusters.append(cluster)


def own_cluster() -> Any:
    """Return this child's copy of the worker's cluster object, or None."""
    return next((each for each in _clusters if each._functions.origins.identity in _worker), None)


def without_work(config: Config) -> Config:
    return attrs.evolve(config, worker=False, app_handlers=None, on_leader_change=None, on_election_start=None, on_election_end=None)


def config_in_child(cluster: Identity, config: Config) -> Config:
    """Return the settings with which a cluster object of a child connects.

    The worker's own may differ from those in the code, for example in a test.
    """
    return _worker.get(cluster) or without_work(config)

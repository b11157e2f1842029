"""Connects the parts of this package to a node."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coterie.actors.errors import Unreachable
from coterie.actors.handler_messages import SetHandler
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.raft.messages import Propose, TakeOver
from coterie.actors.raft.snapshot_manager import ForeignSnapshots
from coterie.actors.replication.messages import GetReplicationView, Topology
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.futures import refused
from coterie.node.gocluster.client import ForeignClient
from coterie.node.gocluster.follower import ForeignFollower
from coterie.node.gocluster.json_client import JsonChannels
from coterie.node.gocluster.quorum import SharedQuorum
from coterie.node.gocluster.snapshots import GoSnapshots, StateSearch
from coterie.node.interop import Interop
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.node.start import Components

REMEDY: Final = "run `pip install 'coterie[gocluster]'` and restart the node"


class GoCluster(Interop):
    def __init__(self, components: Components) -> None:
        self._components, self._node = components, components.config.node_id
        self._log = Log(f"coterie.{self._node}.gocluster", self._node, "gocluster")
        self._channels = JsonChannels(
            self._node, observer=components.metrics.channels.second_pool(), tls=components.tls, owner_only=components.owner_only
        )
        self._client = ForeignClient(self._channels, self._node)
        self._lacks_grpclib = not _import_grpclib()
        self._warned = False
        self._follower: Any = None
        self._quorum: Any = None

    def snapshots(self) -> Callable[..., ForeignSnapshots]:
        components = self._components
        return partial(GoSnapshots, StateSearch(self._node, components.client, lambda: components.peers.topology, components.data_path))

    def start(self, raft: Ref[Propose | TakeOver], publisher: Ref[GetReplicationView]) -> Mapping[str, Ref[Any]]:
        components, config = self._components, self._components.config
        self._quorum = SharedQuorum.start(self._node, raft, publisher, config.take_over_from_go, components.on_crash)
        if self._lacks_grpclib:
            return {"shared-quorum": self._quorum}
        self._follower = ForeignFollower.start(
            self._node,
            self._client,
            components.leader_reported,
            retry=config.repl_retry,
            metrics=components.metrics,
            on_crash=components.on_crash,
        )
        return {"foreign": self._follower, "shared-quorum": self._quorum}

    def tell(self, message: Topology | SetHandler) -> None:
        if self._follower is not None:
            self._follower.send(message)
        if isinstance(message, SetHandler):
            return
        if self._quorum is not None:
            self._quorum.send(message)
        if (missing := self._missing(message)) and not self._warned:
            self._warned = True
            self._log.warning("%s", missing)

    def write(self, address: str, op: str, data: bytes, timeout: float) -> LightFuture:
        if self._lacks_grpclib:
            return refused(Unreachable(f"the leader at {address} is a go-cluster node, and the package grpclib is missing here: {REMEDY}"))
        return self._client.write(address, op, data, timeout)

    def warnings(self, topology: Topology) -> tuple[str, ...]:
        return tuple(filter(None, (_go_leader(topology), self._missing(topology))))

    def counters(self) -> Mapping[str, int]:
        actor = self._follower.actor if self._follower is not None else None
        return dict(actor.counters) if actor is not None else {}

    def tidy(self) -> None:
        self._channels.evict_idle()

    def close(self) -> None:
        self._channels.close()

    def _missing(self, topology: Topology) -> str:
        if not self._lacks_grpclib or not topology.foreign:
            return ""
        return f"{self._node} cannot call the go-cluster nodes {', '.join(sorted(topology.foreign))}, since the package grpclib is missing here: {REMEDY}"


def _import_grpclib() -> bool:
    """Import grpclib now, before a deploy replaces it. Returns whether it works."""
    if importlib.util.find_spec("grpclib") is None:
        return False
    try:
        with IMPORTING:
            importlib.import_module("coterie.node.gocluster.json_channel")
    except ImportError:  # Another package may have installed a version of grpclib that is too old.
        return False
    return True


def _go_leader(topology: Topology) -> str:
    if topology.leader_id not in topology.foreign:
        return ""
    return (
        f"a Go node leads: {topology.leader_id}. Publishes wait until a coterie node takes over. "
        "Unless take_over_from_go is off, a waiting publish triggers this. "
        "A Go leader removes failed members from the quorum. No quorum stores publishes from the Go leader, so they may arrive twice, or be lost if it fails. "
        'Handlers on this node only get these publishes if the management API of the Go leader uses gRPC (MgmtProto "grpc")'
    )

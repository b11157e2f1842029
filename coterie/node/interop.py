"""The interface for packages that support nodes of another implementation.

Such a package registers itself with `Interop.use`. A member is foreign if its gossip metadata has a management address, but no address for
gRPC between nodes (`topology.is_foreign`). Raft treats a foreign member like any other server, but replication does not send records to it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from coterie.actors.errors import Unreachable
from coterie.actors.handler_messages import SetHandler
from coterie.actors.raft.messages import Propose, TakeOver
from coterie.actors.raft.snapshot_manager import ForeignSnapshots
from coterie.actors.replication.messages import GetReplicationView, Topology
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.futures import refused


class Interop:
    """Supports no foreign nodes, and warns about them. Subclasses add support."""

    plugged_in: ClassVar[type[Interop]]

    def __init__(self, components: object) -> None:
        """Prepare the support for foreign nodes, with the node's `start.Components`.

        The storage and the management client are open, but Raft and the publisher have not started yet.
        """

    @staticmethod
    def use(interop: type[Interop]) -> None:
        """Use this class in every node that starts after this call."""
        Interop.plugged_in = interop

    def snapshots(self) -> Callable[..., ForeignSnapshots]:
        """Return a factory for Raft's handling of snapshots from foreign leaders."""
        return ForeignSnapshots

    def start(self, raft: Ref[Propose | TakeOver], publisher: Ref[GetReplicationView]) -> Mapping[str, Ref[Any]]:
        """Start the package's actors. Returns {concern: actor}; the node stops them."""
        return {}

    def tell(self, message: Topology | SetHandler) -> None:
        """Report a change of the topology or of the application's handler."""

    def write(self, address: str, op: str, data: bytes, timeout: float) -> LightFuture:
        """Send a write to the foreign leader at this management address.

        Returns:
            A future with bytes.
        """
        return refused(Unreachable(f"the leader at {address} is not a coterie node, and this installation can't send writes to it"))

    def warnings(self, topology: Topology) -> tuple[str, ...]:
        """Return warnings for the status of this node."""
        names = ", ".join(sorted(topology.foreign))
        return (f"this installation does not support members that are not coterie nodes: {names}",) if names else ()

    def counters(self) -> Mapping[str, int]:
        """Return counters for the status and the metrics."""
        return {}

    def tidy(self) -> None:
        """Close idle connections. Called every few seconds."""

    def close(self) -> None:
        """Close all connections. Called after the actors have stopped."""


Interop.use(Interop)

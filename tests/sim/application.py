"""The interface of applications on the simulated Raft.

They apply entries and act as clients.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie.actors.raft.log import SnapshotMark
from coterie.proto.raft_messages import LogEntry

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class Application:
    def __init__(self, world: Any) -> None:
        self.world = world
        self.acknowledged_at = 0.0  # the last time that something was acknowledged

    def start(self, node: SimNode) -> int:
        """Start the process, and return the index that its state durably includes."""
        raise NotImplementedError

    def durable(self, node: SimNode) -> int:
        """Return the index that the state machine surely has after a restart."""
        raise NotImplementedError

    def sync(self, node: SimNode) -> int:
        """Make the applied state durable, and return its index."""
        raise NotImplementedError

    def snapshot(self, node: SimNode) -> tuple[int, Any]:
        """Return the index and the content of the state machine."""
        raise NotImplementedError

    def restore(self, node: SimNode, mark: SnapshotMark, content: Any) -> None:
        """Durably replace the state machine by this content."""
        raise NotImplementedError

    def apply(self, node: SimNode, entry: LogEntry, context: Any) -> None:
        raise NotImplementedError

    def abandoned(self, node: SimNode, context: Any) -> None:
        """The outcome of this proposal is unknown."""

    def read(self, node: SimNode, key: str) -> Any:
        """Return the result of a read that may be served now."""
        raise NotImplementedError

    def client(self) -> None:
        """Let a client send requests to a node."""
        raise NotImplementedError

    def served(self) -> bool:
        """Return whether something was acknowledged since the end of all faults."""
        return self.acknowledged_at > self.world.healed_at

    def finish(self, members: list[SimNode]) -> None:
        """Check the guarantees after all faults and clients have stopped."""
        raise NotImplementedError

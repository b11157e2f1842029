"""The interface through which publishing and delivery report their metrics."""

from __future__ import annotations

from coterie.actors.buffer.metrics import BufferMetrics


class ReplicationMetrics(BufferMetrics):
    """Ignores all values. A subclass overrides the methods that it exports.

    Several threads call the methods, at most once per batch. They must not block or raise.
    """

    def published(self, topic: str, n: int) -> None:
        """This node's state machine has applied `n` records of `topic`."""

    def seq(self, topic: str, seq: int) -> None:
        """The last sequence number of `topic`."""

    def acked(self, node: str, topic: str, n: int, seq: int) -> None:
        """`node` acknowledged `n` more records, up to `seq`.

        The leader calls this for every member, including itself.
        """

    def lag(self, node: str, topic: str, n: int, slow: bool = False) -> None:
        """`node` is `n` records behind. If it is `slow`, publishing does not wait for it."""

    def additional_handler(self) -> ReplicationMetrics:
        """Return an object for the metrics of one more handler of this node."""
        return self

    def delivered(self, topic: str, n: int) -> None:
        """This node's handler has handled `n` more records."""

    def position(self, topic: str, seq: int | None) -> None:
        """This node's handler has handled all records up to `seq`. None: no handler."""

    def redelivered(self, topic: str, n: int) -> None:
        """`n` records are delivered to the handler again."""

    def dead_letter(self, topic: str) -> None:
        """A record of `topic` became a dead letter."""

    def subscribers(self, n: int) -> None:
        """The number of other members that report to this leader. 0 on other nodes."""

    def foreign_subscribers(self, n: int) -> None:
        """The number of open streams of subscribers outside the cluster."""

    def peer_gone(self, node: str) -> None:
        """Remove the series of `node`."""

    def dropped(self, reason: str, n: int) -> None:
        """`n` items were dropped or could not be read, by reason."""

    def publish_ended(self, outcome: str, seconds: float, n: int) -> None:
        """Count `n` publishes of this node's callers. Each took `seconds`.

        Args:
            outcome: published, refused, unknown or not_delivered.
        """

    def publish_refused(self, reason: str, n: int) -> None:
        """`n` publishes of this node's callers were not carried out."""

    def delivery_seconds(self, seconds: float) -> None:
        """One call of the handler actor took `seconds`."""

    def commit_seconds(self, seconds: float) -> None:
        """A log entry of this node took `seconds` from packing to commit."""

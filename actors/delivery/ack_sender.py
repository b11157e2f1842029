"""Sends this node's acknowledgements to the leader.

Acknowledgements are cumulative: a sequence number covers all earlier records of the topic. Usually the node sends only the numbers that
have changed. An *announcement* contains the numbers of all topics. The node sends one to each new leader, and repeats it regularly, because
the leader may have dropped this node. The node sends changes at once while a publish waits for them, and rarely otherwise.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Final

from coterie.actors.buffer.patterns import PatternIndex
from coterie.actors.replication.messages import PROMPT_ACKS, AcksArrived, HandlerTrouble
from coterie.proto.command import CHANNELS

ACK_PAUSE: Final = 0.1  # Acknowledgements are collected for this many seconds while nobody waits for them.
# This pause in seconds applies if the leader doesn't say when somebody waits, and to reports of a handler's problems.
SHORT_PAUSE: Final = 0.01
UNSENT_PAUSE: Final = 0.2  # The node waits this many seconds before it retries acknowledgements that it could not send.
MAX_PAUSE: Final = 10  # The pause between announcements is at most this multiple of `retry`.
FREQUENT_ANNOUNCEMENTS: Final = 3  # After this many announcements to a leader, those with many topics become less frequent.
ANNOUNCED_PER_SECOND: Final = 1000  # The less frequent announcements carry this many topics per second on average.

# This function takes the leader's id, {topic: seq}, whether this is an announcement, and troubles as in `AcksArrived`. It returns whether
# the acknowledgements were sent.
SendAcks = Callable[[str, dict[str, int], bool, Sequence[HandlerTrouble] | None], bool]


class Acks:
    """The acknowledgements of one handler.

    Args:
        sender: Sends them along with those of the node's other handlers. None: the leader doesn't wait for this handler.

    Attributes:
        acked: {topic: sequence number of the last acknowledged record}.
    """

    def __init__(self, sender: AckSender | None = None) -> None:
        self.acked: dict[str, int] = {}
        self.troubles_changed = False
        self._sender = sender

    def acknowledge(self, topic: str, seq: int) -> None:
        if seq > self.acked.get(topic, 0):
            self.acked[topic] = seq
            if self._sender is not None:
                self._sender.other_changed(topic)

    def withdraw(self, topic: str, seq: int) -> None:
        """Take back the acknowledgement of all records after `seq`."""
        self.acked[topic] = seq
        if self._sender is not None:
            self._sender.announce()


class AckSender(Acks):
    """The main handler's acknowledgements. Sends those of all handlers to the leader.

    Args:
        acked: {topic: sequence number of the last acknowledged record}.
        retry: Seconds between the first two announcements to a leader. Later pauses are longer.
        batch: Number of newly acknowledged records after which they are sent immediately, because a publisher may wait for them.
        to_subscriber: Receives the acknowledgements while this node leads.
        send: Sends the acknowledgements to a leader on another node. Must not block.
        leader_asks: Returns whether that leader says when somebody waits, see `wanted`.
        troubles: Returns the problems of the handler. Its argument says whether they are for an announcement.
    """

    def __init__(
        self,
        node: str,
        acked: dict[str, int],
        retry: float,
        batch: int,
        to_subscriber: Callable[[AcksArrived], object],
        send: SendAcks,
        leader_asks: Callable[[], bool],
        troubles: Callable[[bool], list[HandlerTrouble]],
    ) -> None:
        super().__init__()
        self.acked = acked
        self.others: PatternIndex[Acks] = PatternIndex()  # This index holds the acknowledgements of this node's other handlers.
        self._node, self._retry, self._batch = node, retry, batch
        self._to_subscriber, self._send, self._troubles = to_subscriber, send, troubles
        self._leader_asks = leader_asks
        self._wanted_until = 0.0
        self._leader, self._term = "", 0
        self._changed: dict[str, int] = {}
        self._unsent = 0  # This counts the records that `_changed` acknowledges.
        self._send_at: float | None = None
        self._announce = False
        self._announce_at: float | None = None
        self._announcements = 0  # This counts the announcements to the current leader.
        self._next_full = 0.0  # Before this time, an announcement is sent only if the connection was lost.

    def acknowledge(self, topic: str, seq: int) -> None:
        before = self.acked.get(topic, 0)
        if seq > before:
            self.acked[topic] = self._changed[topic] = seq
            self._unsent += seq - before

    def withdraw(self, topic: str, seq: int) -> None:
        self.acked[topic], self._announce = seq, True

    def by_all(self, topic: str, seq: int) -> int:
        """Return the last record that all handlers of this node have acknowledged.

        Args:
            seq: The last record that the main handler has acknowledged.
        """
        return seq if topic in CHANNELS else min([seq, *(other.acked.get(topic, 0) for other in self.others.matching(topic))])

    def other_changed(self, topic: str) -> None:
        """Note that another handler of this node has acknowledged records in `topic`."""
        self._changed[topic] = self.acked.get(topic, 0)

    def announce(self) -> None:
        """Let the next `flush` send the numbers of all topics."""
        self._announce = True

    def set_leader(self, leader: str, term: int) -> None:
        """Set the leader ("" if unknown). The next `flush` announces to a new leader."""
        if leader and (leader, term) != (self._leader, self._term):
            self._announce, self._announcements = True, 0
        self._leader, self._term = leader, term

    def wanted(self) -> None:
        """Send changes at once for a while, because a publish waits for them."""
        self._wanted_until = time.monotonic() + PROMPT_ACKS

    def flush(self) -> None:
        """Send changes now if a publisher may wait for them, else after a pause."""
        now = time.monotonic()
        if self._announce or self._unsent >= self._batch or (self._changed and now < self._wanted_until):
            self._send_changes()
        elif self._changed or self.troubles_changed:
            may_wait = not self.troubles_changed and (self._leader == self._node or self._leader_asks())
            self._send_at = min(self._send_at or math.inf, now + (ACK_PAUSE if may_wait else SHORT_PAUSE))

    def next_times(self) -> tuple[float | None, float | None]:
        """Return the times at which to call `on_wake`."""
        return self._send_at, self._announce_at

    def on_wake(self, now: float) -> None:
        if self._announce_at is not None and self._announce_at <= now:
            self._announce_at = now + self._retry * MAX_PAUSE
            if now >= self._next_full or not self._send(self._leader, {}, False, None):
                self._announce_at = None
                self._announce = True
        if self._send_at is not None and self._send_at <= now:
            self._send_changes()

    def _send_changes(self) -> None:
        announce, acks = self._announce, dict(self.acked) if self._announce else self._changed
        if self.others:  # The node acknowledges only what all handlers of a topic have handled.
            acks = {topic: self.by_all(topic, seq) for topic, seq in acks.items()}
        troubles = self._troubles(announce) if announce or self.troubles_changed else None
        self._unsent, self._send_at, self._changed, self._announce, self.troubles_changed = 0, None, {}, False, False
        if not self._leader:
            return  # The next leader gets an announcement with all positions.
        if self._leader == self._node:
            self._to_subscriber(AcksArrived(self._node, acks, announce, troubles=troubles))
            return
        sent = self._send(self._leader, acks, announce, troubles)
        if sent and announce:
            self._announcements += 1
            pause = self._retry * min(self._announcements, MAX_PAUSE)
            self._next_full = time.monotonic() + (len(acks) / ANNOUNCED_PER_SECOND if self._announcements > FREQUENT_ANNOUNCEMENTS else 0.0)
        else:
            pause = self._retry if sent else min(self._retry, UNSENT_PAUSE)
        again = time.monotonic() + pause
        self._announce_at = again if announce or self._announce_at is None else min(again, self._announce_at)

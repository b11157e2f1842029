"""Tracks the progress of each live member on the leader, including the leader.

Each member has a `Subscriber` actor, to which it reports the records that its handler has handled. The subscriber informs the publisher,
and detects a handler that makes no progress. When the leader steps down, it stops its subscribers. The next leader can start without their
state, because every member sends it a complete report.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from heapq import nsmallest
from itertools import islice
from typing import Any, ClassVar, Final

from coterie.actors.replication.messages import AcksArrived, GetStalled, HandlerTrouble, PeerAcks, Stalled, TopicsMoved, Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import Actor, Crash, Ref
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC

SHARE: Final = 10  # A handler makes progress if it handles 1/SHARE of the window within the patience.
MOST_MEMBERS: Final = 4096  # Until this node leads, it keeps the reports of at most this many members.
MOST_SHOWN: Final = 1000  # One update of the metrics covers at most this many topics.
MOST_SAID: Final = 10  # In a status, at most this many topics get a warning of their own.
PAUSE: Final = 0.25  # Updates of the metrics are this many seconds apart.

Ends = Callable[[], Mapping[str, int]]  # This function returns the next sequence number of each topic. Any thread may call it.


class MemberProgress:
    """Tracks one member's position in each topic, and on which topics it is stalled.

    A handler makes progress if, within `patience` seconds, it handles all waiting records of a topic or at least a tenth of the window.
    Otherwise the topic is stalled, until the member has caught up. So a slow handler can't reduce publishing to less than a tenth of the
    window per `patience`.

    Attributes:
        announced: Whether the member has sent a complete report. Reports before that are ignored.
        acked: The last record that the member has acknowledged, by topic.
        stalled: The stalled topics, each with the seq that the handler must reach to make progress.
        slow: The stalled topics that this leader detected. The member itself reported the others.
    """

    def __init__(self, ends: Ends, window: int, patience: float) -> None:
        self._ends, self._window, self._patience = ends, window, patience
        self.announced = False
        self.acked: dict[str, int] = {}
        self.stalled: dict[str, int] = {}
        self.slow: set[str] = set()
        # This maps a topic to (the start of the watch, the seq that counts as progress). The oldest comes first.
        self._watched: dict[str, tuple[float, int]] = {}

    def behind(self, topic: str) -> int:
        """Return how many records of the topic the member lacks."""
        return max(0, self._ends().get(topic, 1) - 1 - self.acked.get(topic, 0))

    def acknowledge(self, acks: Mapping[str, int], announce: bool, stuck: Collection[str] = ()) -> dict[str, int]:
        """Process a report of the member.

        Args:
            announce: The report is complete. The member may have fewer records than before if it lost its disk.
            stuck: Topics on which the handler makes no progress, according to the member itself.

        Returns:
            The changed topics, each with the number of newly acknowledged records. 0 for records that an earlier leader has counted.
        """
        first, news = not self.announced, dict[str, int]()
        if first and not announce:
            return news
        self.announced = True
        for topic, seq in acks.items():
            before = self.acked.get(topic, 0)
            if seq > before:
                self.acked[topic] = seq
                news[topic] = 0 if first else seq - before
                if seq >= self.stalled.get(topic, seq + 1) and self.behind(topic) <= self._window // 2:
                    del self.stalled[topic]
                    self.slow.discard(topic)
                if topic in self._watched and seq >= self._watched[topic][1]:
                    del self._watched[topic]
        if announce:
            for topic, seq in self.acked.items():
                if acks.get(topic, 0) < seq:
                    self.acked[topic] = acks.get(topic, 0)
                    self._watched.pop(topic, None)
                    news[topic] = 0
        for topic in stuck:
            if topic not in self.stalled and self.behind(topic):
                self.stalled[topic] = self._goal(topic)
                news.setdefault(topic, 0)
        return news

    def watch(self, topic: str, now: float) -> None:
        """Start the topic's progress timer, if the member is behind and no timer runs."""
        if topic not in self._watched and topic not in self.slow and self.behind(topic):
            self._watched[topic] = now, self._goal(topic)

    def expire(self, now: float) -> list[str]:
        """Mark the topics that made no progress in time as slow, and return them."""
        found = []
        for topic, (since, _) in self._watched.items():
            if since + self._patience > now:
                break
            found.append(topic)
        for topic in found:
            self.stalled[topic] = self._watched.pop(topic)[1]
        self.slow.update(found)
        return found

    def next_look(self) -> float | None:
        """Return when `expire` must be called next. None: no topic is watched."""
        return next((since + self._patience for since, _ in self._watched.values()), None)

    def _goal(self, topic: str) -> int:
        """Return the seq that counts as progress.

        That is the end of the topic, or a share of the window further on, whichever comes first.
        """
        return min(self._ends().get(topic, 1) - 1, self.acked.get(topic, 0) + max(1, self._window // SHARE))


SubscriberMessage = AcksArrived | TopicsMoved | Topology | GetStalled


class Subscriber(Actor[SubscriberMessage]):
    """Tracks the progress of the member `peer` on the leader."""

    concern: ClassVar[str] = "subscriber"

    def __init__(
        self,
        node: str,
        peer: str,
        progress: MemberProgress,
        ends: Ends,
        to_publisher: Callable[[PeerAcks], object],
        metrics: ReplicationMetrics,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self.peer = peer
        self._progress, self._ends, self._to_publisher, self._metrics = progress, ends, to_publisher, metrics
        self._leads = False
        self._gets_records = True  # If this is false, the status names that cause, and the handler is not to blame.
        self._troubles: dict[str, HandlerTrouble] = {}
        self._news: dict[str, int] = {}  # This maps topics to acknowledged seqs that the publisher has not been sent yet.
        self._announce = self._stalled_changed = False
        self._unshown: dict[str, int] = {}  # This maps topics to their number of acknowledged records that the metrics don't show yet.
        self._show_at = 0.0

    def on_receive(self, message: SubscriberMessage) -> Any:
        if type(message) is AcksArrived:
            self._acknowledged(message)
        elif type(message) is TopicsMoved:
            self._show_soon(message.topics)
        elif type(message) is Topology:
            if message.leads and not self._leads:
                self._show_soon(tuple(self._ends()))  # The metrics drop values from before this leadership.
            self._leads = message.leads
            self._gets_records = self.peer not in message.unfit
            self._show_soon(tuple(self._progress.slow))
        elif type(message) is GetStalled:
            return self._stalled()
        else:
            self.log.warning("unexpected message: a %s", type(message).__name__)
        return None

    def flush(self) -> None:
        if self._news or self._announce or self._stalled_changed:
            stalled = frozenset(self._progress.stalled) if self._stalled_changed else None
            self._to_publisher(PeerAcks(self.peer, self._news, self._announce, stalled))
            self._news, self._announce, self._stalled_changed = {}, False, False
        times = (self._show_at if self._unshown else None, self._progress.next_look())
        self.wake_at(min((when for when in times if when is not None), default=None))

    def on_wake(self, now: float) -> None:
        slow = self._progress.expire(now)
        self._stalled_changed = self._stalled_changed or bool(slow)
        self._show_soon(slow)
        if self._unshown and now >= self._show_at:
            self._show(now)

    def on_stop(self) -> None:
        self._metrics.peer_gone(self.peer)

    def _acknowledged(self, message: AcksArrived) -> None:
        progress = self._progress
        first, stalled = not progress.announced, len(progress.stalled)
        stuck = [trouble.topic for trouble in message.troubles or () if trouble.stuck]
        news = progress.acknowledge(message.acks, message.announce, stuck)
        if not progress.announced:
            return
        if message.troubles is not None:
            self._troubles = {trouble.topic: trouble for trouble in message.troubles}
        self._stalled_changed = self._stalled_changed or len(progress.stalled) != stalled or bool(stuck)
        self._show_soon(news)
        for topic, count in news.items():
            self._news[topic] = progress.acked.get(topic, 0)
            self._unshown[topic] += count
        if message.announce:
            self._announce = True
            if first:
                self._show_soon(tuple(self._ends()))  # The member does not name topics of which it has no records.

    def _show_soon(self, topics: Collection[str]) -> None:
        """Update the metrics of these topics within `PAUSE`, together with other changes."""
        if topics and self._progress.announced:
            if not self._unshown:
                self._show_at = time.monotonic() + PAUSE
            for topic in topics:
                self._unshown.setdefault(topic, 0)

    def _show(self, now: float) -> None:
        """Update the metrics of the member's progress in changed topics."""
        progress, metrics = self._progress, self._metrics
        # The topic that has waited longest comes first, so that no topic waits forever.
        for topic in list(islice(self._unshown, MOST_SHOWN)):
            fresh = self._unshown.pop(topic)
            progress.watch(topic, now)
            metrics.acked(self.peer, topic, fresh, progress.acked.get(topic, 0))
            metrics.lag(self.peer, topic, progress.behind(topic), self._gets_records and topic in progress.slow)
        self._show_at = now + PAUSE

    def _stalled(self) -> Stalled:
        slow = self._progress.slow if self._gets_records else ()
        return Stalled(len(slow), tuple((topic, self.peer, self._why(topic)) for topic in nsmallest(MOST_SAID, slow)))

    def _why(self, topic: str) -> str:
        trouble = self._troubles.get(topic)
        raised = trouble is not None and trouble.errors
        why = f"raised {trouble.error} {trouble.errors:,} times" if trouble and raised else "is slow, does not return, or is catching up"
        name = {COMMANDS_TOPIC: "commands", STATE_TOPIC: "maps, locks and jobs"}.get(topic, topic)
        return f"{name}: {self.peer} is {self._progress.behind(topic):,} records behind; its handler {why}"


class Subscribers:
    """Starts and stops the subscribers of this node.

    Only the publisher calls `set_topology`. Any thread may call `acks_arrived`.
    """

    def __init__(
        self,
        node: str,
        ends: Ends,
        window: int,
        patience: float,
        to_publisher: Callable[[PeerAcks], object],
        metrics: ReplicationMetrics,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        self._node, self._ends, self._window, self._patience = node, ends, window, patience
        self._to_publisher, self._metrics, self._on_crash = to_publisher, metrics, on_crash
        self._refs: dict[str, Ref[SubscriberMessage]] = {}  # This dict is replaced and never changed, so that any thread may read it.
        self._early: dict[str, AcksArrived] = {}  # These reports arrived before this node knew that it leads.

    @property
    def refs(self) -> Mapping[str, Ref[SubscriberMessage]]:
        """The subscribers, by member. Any thread may read this."""
        return self._refs

    def set_topology(self, topology: Topology) -> None:
        """Run one subscriber per live member if this node leads, and none otherwise."""
        elected = topology.leader_id == self._node
        members = (topology.live - topology.foreign) | {self._node} if elected else frozenset[str]()
        before = self._refs
        if before.keys() != members:
            self._refs = {member: before.get(member) or self._start(member) for member in sorted(members)}
            for member, ref in self._refs.items():
                early = self._early.pop(member, None)
                if early is not None:
                    ref.send(early)
            for member, ref in before.items():
                if member not in members:
                    ref.stop(block=False)
        for ref in self._refs.values():
            ref.send(topology)

    def tell(self, message: TopicsMoved) -> None:
        for ref in self._refs.values():
            ref.run(message, may_block=False)

    def acks_arrived(self, message: AcksArrived) -> bool:
        """Pass a member's report to its subscriber.

        Returns:
            False if there is no such subscriber, because this node does not lead yet or does not know the member. A complete report is then
                kept until the subscriber starts.
        """
        ref = self._refs.get(message.node_id)
        if ref is None and message.announce and len(self._early) < MOST_MEMBERS:
            self._early[message.node_id] = message
            ref = self._refs.get(message.node_id)  # The subscriber may have been started since the first look-up.
        # The report is handled at once if possible, since publishes may wait for these acknowledgements.
        return ref is not None and ref.run(message)

    def stop(self) -> None:
        refs, self._refs = self._refs, {}
        for ref in refs.values():
            ref.stop()

    def _start(self, member: str) -> Ref[SubscriberMessage]:
        progress = MemberProgress(self._ends, self._window, self._patience)
        return Subscriber.start(self._node, member, progress, self._ends, self._to_publisher, self._metrics, self._on_crash)

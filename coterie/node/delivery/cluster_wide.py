"""Delivers records to a function with `each="cluster"`.

Every node that has the function follows its positions in the shared state. It keeps and acknowledges records by them, as for any handler.
Only the node whose process holds the function's lock delivers. That process stores the positions (`service.topics.cluster_wide`).
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import attrs
import pykka

from coterie.actors.buffer.contract import Gap
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.patterns import PatternIndex
from coterie.actors.delivery.ack_sender import AckSender
from coterie.actors.delivery.additional import AddHandler, AdditionalConsumer, OldRecords
from coterie.actors.delivery.consumer import DeliveryContext
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.disk.lmdb_format import Damaged
from coterie.actors.errors import InvalidRequest, LockLost, describe
from coterie.actors.handler_messages import Deliver, GetTurn
from coterie.actors.messages import RegisterHandler
from coterie.actors.replication.messages import HandlerTrouble
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import LightFuture, Ref
from coterie.node.delivery.handover import AskCopies, Handover
from coterie.proto.command import CHANNELS
from coterie.state.codec import decode_result
from coterie.state.commands import Delete, Done, PutKey
from coterie.state.messages import MapChanges, WatchMap, outcomes_of, request
from coterie.state.positions import BEGUN, HOLDS, MAX_MOVED, NEXT, PREFIX, STUCK, TOKEN, TOPICS, move_request, number

# After this node's last process has ended, a process elsewhere has this many seconds to continue before the status warns.
TAKEOVER: Final = 15.0
PAUSE: Final = 0.5  # The consumer waits this many seconds between checks of its processes, and before it retries a failed command.
HOLD_PAUSE: Final = 5.0  # If full maps or disks refuse the key `HOLDS`, the consumer tries again after this many seconds.


class ClusterLinks(NamedTuple):
    """The other actors of the node. Each function returns a future.

    Attributes:
        state: Sends a request to the shared state.
        horizon: Sends an `AwaitHorizon` to the publisher.
        copies: Asks the other nodes which records they lack. It returns a future for each of them.
        letters: Gives a new batch of dead letters to their service, and returns nothing.
    """

    state: Callable[[Any], LightFuture]
    horizon: Callable[[int], LightFuture]
    copies: AskCopies
    letters: Callable[[NewBatch], None]


@attrs.define(eq=False)
class PositionsChanged:
    """The map of a function has changed."""

    consumer: ClusterConsumer
    changes: MapChanges


class _Watcher(NamedTuple):
    """Passes the changes of a map to the `Delivery` actor."""

    delivery: Ref[Any]
    consumer: ClusterConsumer

    def ask(self, message: MapChanges, block: bool = False) -> Any:
        return self.delivery.ask(PositionsChanged(self.consumer, message), block=False)

    def is_alive(self) -> bool:
        return self.delivery.is_alive()


class ClusterConsumer(AdditionalConsumer):
    """The consumer of a function with `each="cluster"`, for all local processes.

    `handler` is the process that holds the lock, or else any process with the function.

    Args:
        index: Finds the consumers of a topic.
        ends: Returns {topic: last record so far} for a pattern.
    """

    def __init__(
        self,
        context: DeliveryContext,
        handler: RegisterHandler,
        sender: AckSender,
        metrics: ReplicationMetrics,
        links: ClusterLinks,
        index: PatternIndex[AdditionalConsumer],
        ends: Callable[[str], Mapping[str, int]],
    ) -> None:
        super().__init__(context, handler, sender, metrics)
        self._links, self._index, self._ends, self._map = links, index, ends, PREFIX + self.name
        self._offers: dict[str | None, RegisterHandler] = {}  # Each local process has one offer to run the function.
        # This is a copy of the cluster's map of positions, or None until the shared state has sent it.
        self._stored: dict[str, int] | None = None
        self._revision = 0  # This is the revision of `_stored`.
        self._token = 0  # `handler` holds the lock with this fencing token. It is 0 if no process of this node is known to hold the lock.
        # This future resolves when the node has caught up with all log entries that may predate the function.
        self._caught_up: LightFuture | None = None
        # This node must store these positions itself: the first ones, and those after dead letters and gaps.
        self._unsaved: dict[str, int] = {}
        self._saving = False
        self._save_at = 0.0
        self._check_at: float | None = None
        self._continued_at = -math.inf  # A process of another node last stored a position at this time.
        self._refusal = ""  # This text says why the cluster does not accept the positions.
        self._announced: tuple[str, int] | None = None  # This pair holds the pattern and the token of the last `_announce`.
        self._hold_at = 0.0  # The consumer may store the key `HOLDS` from this time on.
        self.handover = Handover(context, self.name, self.topics, links.state, links.copies, self._wake)

    @property
    def _begun(self) -> bool:
        return self._stored is not None and BEGUN in self._stored

    @property
    def begins_at_oldest(self) -> bool:
        return self._new

    def follows(self, topics: str, revision: int) -> bool:
        """Return whether the cursors are those of these topics, as of a revision."""
        if topics != self.pattern and (offer := next((each for each in self._offers.values() if each.topics == topics), None)):
            self._stand_by(offer)  # During a deploy, the processes may have different topics.
        return topics == self.pattern and self._begun and not self._token and self._revision >= revision

    # -- the processes --------------------------------------------------------------------------------------------------------

    def begin(self, added: AddHandler, known: Mapping[str, int] | None, ends: Mapping[str, int], old: OldRecords | None) -> None:
        handler = added.handler
        self._offers[handler.name] = handler
        super().begin(added, known, ends, old)
        # A gap at a topic's start is expected only with `start_at="oldest"`. Otherwise even a first record counts as missed if
        # retention removes it.
        self._new = handler.start_at == "oldest"
        self._links.state(WatchMap(self._map, _Watcher(self._context.actor.ref, self)))

    def offer(self, handler: RegisterHandler) -> None:
        """Add the handler of a further process, or replace that of a known one."""
        before, self._offers[handler.name] = self._offers.get(handler.name), handler
        if self.handler is None or (before is not None and before.ref is self.handler):
            self._stand_by()
        self._find_holder()

    def _forget_ended(self) -> None:
        """Drop the offers of ended processes, which keep their connections' buffers."""
        self._offers = {name: each for name, each in self._offers.items() if each.ref.is_alive()}

    def _find_holder(self) -> None:
        """Ask the processes whether one of them has the token in the map."""
        if not self._token and self._begun:
            for offer in self._offers.values():
                self._when_done(offer.ref.ask(GetTurn(), block=False), partial(self._turn_answered, offer))

    def _turn_answered(self, offer: RegisterHandler, answer: LightFuture) -> None:
        token = answer.get() if answer.error is None else 0
        if token and not self._token and self._offers.get(offer.name) is offer and token == (self._stored or {}).get(TOKEN):
            if offer.topics != self.pattern:  # During a deploy, the processes may have different topics.
                self._stand_by(offer)
            self._token = token
            self.set_handler(offer.ref)

    def _stand_by(self, offer: RegisterHandler | None = None) -> None:
        """Forget the records in flight, and go back to the cluster's positions.

        Args:
            offer: The process whose topics apply. None: the newest one.
        """
        self._token = 0
        if self._begun:
            self._unsaved.clear()
        for topic in self.topics.values():
            topic.outstanding = None
            self.letters.drop(topic.topic)
        self._forget_ended()
        if (offer := offer or next(reversed(self._offers.values()), None)) is not None:
            self.replace(offer, self._ends(offer.topics or "") if offer.topics != self.pattern else {})
            self._index.set(self, self.pattern)
        elif self.handler is not None:
            self.set_handler(None, died=True)
        if self._begun:
            stored = [key.removeprefix(NEXT) for key in self._stored or () if key.startswith(NEXT)]
            for name in {*self._acks.acked, *self.topics, *stored}:
                self._follow(name)

    # -- the cluster's positions ----------------------------------------------------------------------------------------------

    def changed(self, message: MapChanges) -> None:
        """Process the changes of the function's map."""
        if self._stored is None and not message.snapshot:
            return
        before = self._begun, (self._stored or {}).get(TOKEN)
        stored = self._stored = {} if message.snapshot or self._stored is None else self._stored
        for key, value, _, _ in message.changes:
            if value is None:
                stored.pop(key, None)
            else:
                stored[key] = number(value)
                self._acks.troubles_changed |= key.startswith(STUCK)
        self._revision = message.revision
        self.handover.begin_turn(stored.get(TOKEN, 0))
        self._context.due[self] = None
        if self._begun:
            self._since, self._refusal = None, ""
        if before != (self._begun, stored.get(TOKEN)) or (message.snapshot and not self._token):
            self._stand_by()
            self._find_holder()
        elif self._begun and not self._token:
            for key, *_ in message.changes:
                if key.startswith(NEXT):
                    self._follow(key.removeprefix(NEXT))
                    self._continued_at = time.monotonic()

    def _follow(self, name: str) -> None:
        """Put the cursor of a topic at the cluster's position."""
        if not self._wants(name):
            return
        topic, cursor = self._topic(name), (self._stored or {}).get(NEXT + name) or 1
        if cursor < topic.cursor:  # The cursor may be ahead, for example if the function is newer on this node than in the cluster.
            self._forget(topic)
            topic.cursor = cursor
            topic.deaths = topic.lone_deaths = 0
            topic.is_stuck = False
            if self.handler is not None:
                self._acks.withdraw(name, cursor - 1)
        elif cursor == topic.cursor:
            return
        self._move(topic, cursor)

    def flush(self) -> None:
        if self.handler is not None and not self.handler.is_alive():
            self._stand_by()
            self._find_holder()
        super().flush()
        if self._token:
            self.handover.check(bool(self.handover.heir) and self._is_idle())
        if self._stored is not None and self._announced != (self.pattern, self._token) and self._save_at <= time.monotonic():
            self._announce(self._stored)
        if self._stored is not None and HOLDS not in self._stored and self._hold_at <= time.monotonic():
            self._hold()
        if self._stored is not None and not self._saving and self._save_at <= time.monotonic():
            if self._begun and self._unsaved:
                self._save()
            elif not self._begun and (self._unsaved or self._knows_beginning()):
                self._unsaved = self._unsaved or {name: seq for name, seq in self.cursors().items() if seq > 1}
                self._save()
        # A check must be due, because nothing else notices a process that has ended.
        if self._check_at is None and (self.handler is not None or self._unsaved):
            self._check_at = time.monotonic() + PAUSE

    def _is_idle(self) -> bool:
        return not self._unsaved and not self.letters.pending and all(topic.outstanding is None for topic in self.topics.values())

    def _announce(self, stored: Mapping[str, int]) -> None:
        """Store the pattern. During a deploy, that of the lock's holder counts."""
        self._announced = self.pattern, self._token
        own = TOPICS + self.pattern
        known = [key for key in stored if key.startswith(TOPICS)]
        if known and not self._token:
            return
        commands: list[PutKey | Delete] = [] if own in known else [PutKey(self._map, own, b"1")]
        commands += [Delete(self._map, key) for key in known if key != own]
        for command in commands:
            with contextlib.suppress(InvalidRequest):  # If the pattern is too long for a key, only the topics with a position count.
                self._when_done(self._store(command), self._announcement_ended)

    def _hold(self) -> None:
        """Let the position hold its records, if a process that knows this rule runs it."""
        if any(offer.holds and offer.ref.is_alive() for offer in self._offers.values()):
            self._hold_at = math.inf
            self._when_done(self._store(PutKey(self._map, HOLDS, b"1")), self._hold_ended)

    def _store(self, command: PutKey | Delete) -> LightFuture:
        """Change a key of the position. That may use the disks' reserve."""
        message = request(command)
        message.continues = True
        return self._links.state(message)

    def _hold_ended(self, answer: LightFuture) -> None:
        self._hold_at = time.monotonic() + HOLD_PAUSE

    def _announcement_ended(self, answer: LightFuture) -> None:
        if answer.error is not None:
            self._announced = None
            self._save_at = time.monotonic() + PAUSE

    def next_time(self) -> float | None:
        return min((when for when in (super().next_time(), self._check_at) if when is not None), default=None)

    def on_wake(self, now: float) -> None:
        if self._check_at is not None and self._check_at <= now:
            self._check_at = None
            self._forget_ended()
        super().on_wake(now)

    def _knows_beginning(self) -> bool:
        """Return whether the cursors have passed all records from before the function."""
        old = self._old
        if self._since is None:
            return True
        if old is None:
            return False
        if self._caught_up is None:
            asked, self._caught_up = self._links.horizon(max(old.index, self.committed)), LightFuture()
            # The result passes through the actor's inbox, so that it stays in order with the records.
            self._when_done(asked, lambda _, arrived=self._caught_up: arrived.set())  # type: ignore[misc]
        ends = {name: topic.last for name, topic in self.topics.items()}
        streamed = (ends.get(name, self._acks.acked.get(name, 0)) >= seq for name, seq in old.seqs.items() if self._wants(name))
        skipped = (topic.cursor > topic.last or name in self._reached for name, topic in self.topics.items())
        return self._caught_up.done and all(streamed) and all(skipped)

    def _wants(self, name: str) -> bool:
        return name not in CHANNELS and fnmatchcase(name, self.pattern)

    def _save(self) -> None:
        positions, self._saving = dict(islice(self._unsaved.items(), MAX_MOVED)), True
        request = move_request(self._map, self._token, positions, len(positions) == len(self._unsaved), self.node)
        self._when_done(self._links.state(request), partial(self._saved, positions))

    def _saved(self, positions: dict[str, int], answer: LightFuture) -> None:
        (outcome,), self._saving = outcomes_of(answer, 1), False
        accepted = isinstance(outcome, bytes) and isinstance(decode_result(outcome), Done)
        if accepted:
            self._unsaved = {name: seq for name, seq in self._unsaved.items() if positions.get(name) != seq}
        # The next save waits after a failure, or while the watch has yet to bring the first positions.
        if not accepted or not (self._begun or self._unsaved):
            self._save_at = time.monotonic() + PAUSE
        if isinstance(outcome, InvalidRequest) and not self._refusal:
            self._refusal = f"the function {self.name!r} gets no records, because the cluster refuses its positions: {describe(outcome)}"
            self.log.error("%s", self._refusal)

    # -- delivery -------------------------------------------------------------------------------------------------------------

    def _deliverable(self, name: str) -> TopicQueue | None:
        skips_old = self._stored is not None and self._since is not None and name not in self._reached
        return super()._deliverable(name) if (self._token and not self.handover.heir) or skips_old else None

    def _deliver(self, topic: TopicQueue) -> None:
        if self._token:
            if (hole := topic.hole()) is None or self.may_skip(topic, hole[1] + 1):
                super()._deliver(topic)
        elif self._since is not None and self._skip_old(topic, self._since):
            self._reached.add(topic.topic)

    def may_skip(self, topic: TopicQueue, end: int) -> bool:
        """Return whether no other host can deliver the missing records before `end`."""
        return self.handover.may_skip(topic, end, expected=self._new and topic.cursor == 1)

    def _wake(self, name: str) -> None:
        self._ready[name] = self._context.due[self] = None

    def _removed(self, topic: TopicQueue, gaps: list[Gap]) -> None:
        if not self._token or (gaps and self.may_skip(topic, gaps[-1].first_retained)):
            super()._removed(topic, gaps)

    def _met_damage(self, topic: TopicQueue) -> None:
        if self._token and not topic.batches:
            try:
                # This read tests the next batch alone, because the damage may be in a later one.
                topic.refill(self._context.buffer, lambda gap: None, most=1)
            except Damaged:
                self.handover.unreadable(topic)

    def _send(self, message: Deliver) -> LightFuture:
        message.token = self._token
        return super()._send(message)

    def _done(self, name: str, future: LightFuture) -> None:
        topic = self.topics.get(name)
        if topic is None or topic.outstanding is not future or not isinstance(future.error, (LockLost, pykka.ActorDeadError)):
            super()._done(name, future)
        else:
            self._stand_by()  # The next holder of the lock announces itself in the map.

    def _note_error(self, topic: TopicQueue, error: BaseException) -> None:
        super()._note_error(topic, error)
        # The nodes that stand by acknowledge only the cluster's position, so they must leave the window too.
        key = STUCK + topic.topic
        if topic.is_stuck and not self._is_spent(topic) and (self._stored or {}).get(key) != topic.cursor:
            self._store(PutKey(self._map, key, b"%d" % topic.cursor))  # If this request fails, the record's next failure repeats it.

    def stuck(self) -> Iterator[HandlerTrouble]:
        yield from super().stuck()
        stored = self._stored or {}
        for name in (key.removeprefix(STUCK) for key in reversed(stored) if key.startswith(STUCK)):
            is_reported = name in self._failing and self._failing[name].is_stuck
            if stored[STUCK + name] >= stored.get(NEXT + name, 1) and not is_reported and self._wants(name):
                yield HandlerTrouble(name, 0, "", True)

    def _pass_record(self, topic: TopicQueue) -> None:
        super()._pass_record(topic)
        self._unsaved[topic.topic] = topic.cursor

    def _skip_missing(self, topic: TopicQueue, first: int, last: int) -> None:
        super()._skip_missing(topic, first, last)
        if self._token:
            self._unsaved[topic.topic] = topic.cursor

    def end_warning(self) -> str:
        # The function may continue on another node, for example after a client has moved.
        elsewhere = time.monotonic() < max(self._handler_since, self._continued_at) + TAKEOVER
        return self._refusal or ("" if elsewhere else super().end_warning())

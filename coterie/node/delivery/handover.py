"""Passes a turn on if this node lacks the next record, and another one has it.

All nodes rank their copies by the same `Shortfall`, and a turn only leaves for a strictly better one. So it can't circle forever.
The lock's queue is in order, and each host on the way decides for itself.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

import attrs
import msgpack

from coterie.actors.buffer.contract import ReplicationBuffer
from coterie.actors.buffer.reader import Shortfall, shortfall
from coterie.actors.delivery.consumer import DeliveryContext
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.management.client import NodeClient
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, gather
from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.state.commands import BreakLock
from coterie.state.locks import LockRequest
from coterie.state.messages import StateRead, request
from coterie.state.positions import PREFIX

PAUSE: Final = 0.5  # Two comparisons with the other nodes are this many seconds apart.
TIMEOUT: Final = 2.0  # One call may take this many seconds.
PATIENCE: Final = 20.0  # A gap waits this many seconds for a process on a better node, as during a deploy.
MAX_TOPICS: Final = 1000  # One comparison covers at most this many topics.


class OtherCopy(NamedTuple):
    """Another node's copy of some records. `answer` is the future of its `Shortfall`."""

    node: str
    fit: bool
    answer: LightFuture


AskCopies = Callable[[Mapping[str, int]], list[OtherCopy]]  # The argument maps each topic to the number of its next record.


def ask_copies(node: str, client: NodeClient, topology: Topology, cursors: Mapping[str, int]) -> list[OtherCopy]:
    """Ask all other live nodes what they lack from these cursors on."""
    others = {other: address for other, address in topology.grpc_addr.items() if other != node and other not in topology.foreign}
    return [OtherCopy(other, other not in topology.unfit, client.shortfall(address, cursors, TIMEOUT)) for other, address in others.items()]


@attrs.define(eq=False)
class _Obstacle:
    """The record at `cursor` is missing or unreadable."""

    cursor: int
    lack: Shortfall
    deadline: float  # `PATIENCE` runs out at this time.
    accepted: bool = False  # This flag is true if no host was better during the current turn.


class Handover:
    """Decides for one actor or function whether its turn leaves this node.

    Args:
        topics: Those of its consumer.
        state: Sends a request to the shared state.
        wake: Makes the consumer try a topic again, and call `check`.

    Attributes:
        heir: The better node. While there is one, the caller begins no further work.
    """

    def __init__(
        self,
        context: DeliveryContext,
        name: str,
        topics: Mapping[str, TopicQueue],
        state: Callable[[Any], LightFuture],
        ask: AskCopies,
        wake: Callable[[str], object],
    ) -> None:
        self._context = context
        self._name = name
        self._topics = topics
        self._state = state
        self._ask = ask
        self._wake = wake
        self._obstacles: dict[str, _Obstacle] = {}
        self._token = 0
        # The next comparison is due at this time, which is infinite during a comparison and once the turn is leaving.
        self._ask_at = -math.inf
        self._proposed = ""  # The previous comparison found this node to be better.
        self.heir = ""

    def begin_turn(self, token: int) -> None:
        """Forget the decisions of earlier turns."""
        if token != self._token:
            self._token = token
            self._ask_at = -math.inf
            self._proposed = self.heir = ""
            for obstacle in self._obstacles.values():
                obstacle.accepted = False

    def may_skip(self, topic: TopicQueue, end: int, expected: bool) -> bool:
        """Return whether to skip the records before `end` now. If not, ask again later.

        Args:
            expected: The receiver begins at the oldest record, so it waits for no other host.
        """
        return self._note(topic, Shortfall(end - topic.cursor, False), 0.0 if expected else PATIENCE).accepted

    def unreadable(self, topic: TopicQueue) -> None:
        """Note that this node's copy of the next record is damaged."""
        self._note(topic, Shortfall(0, True), PATIENCE)

    def _note(self, topic: TopicQueue, lack: Shortfall, patience: float) -> _Obstacle:
        obstacle = self._obstacles.get(topic.topic)
        if obstacle is None or obstacle.cursor != topic.cursor:
            obstacle = self._obstacles[topic.topic] = _Obstacle(topic.cursor, lack, time.monotonic() + patience)
        obstacle.lack = lack
        return obstacle

    def check(self, idle: bool) -> None:
        """Do the next step. Call this regularly while a local process has the turn.

        Args:
            idle: The process has stored all its work, so the next one would repeat nothing.
        """
        if not self._obstacles and not self.heir:
            return
        self._obstacles = {name: each for name, each in self._obstacles.items() if self._is_current(name, each)}
        undecided = {name: each for name, each in self._obstacles.items() if not each.accepted}
        if self.heir:
            if idle and self._ask_at < math.inf:
                self._leave()
        elif undecided and time.monotonic() >= self._ask_at:
            self._compare(dict(islice(undecided.items(), MAX_TOPICS)))

    def _is_current(self, name: str, obstacle: _Obstacle) -> bool:
        return name in self._topics and self._topics[name].cursor == obstacle.cursor

    def _compare(self, obstacles: dict[str, _Obstacle]) -> None:
        waiting = {name: topic.cursor for name, topic in self._topics.items() if topic.cursor <= topic.last and name not in obstacles}
        rest = dict(islice(waiting.items(), MAX_TOPICS))
        copies = self._ask(rest | {name: each.cursor for name, each in obstacles.items()})
        locks = self._state(StateRead("locks", pack(()), None, "local"))
        self._ask_at = math.inf
        token = self._token
        answers = gather([locks, *(copy.answer for copy in copies)])
        self._context.actor.when_done(answers, lambda _: self._decide(token, obstacles, rest, copies, locks))

    def _decide(
        self, token: int, obstacles: dict[str, _Obstacle], rest: dict[str, int], copies: list[OtherCopy], locks: LightFuture
    ) -> None:
        if token != self._token:
            return
        now = time.monotonic()
        self._ask_at = now + PAUSE
        if locks.error is not None:
            return
        queue = [LockRequest(*row) for row in msgpack.unpackb(locks.get()).get(PREFIX + self._name, ())]
        if not queue or queue[0].token != token:  # This node's turn is over.
            return
        own = _own_shortfall(self._context.buffer, obstacles, rest)
        better = [copy for copy in copies if copy.answer.error is None and copy.answer.get().beats(own)]
        hosts = {place.node for place in queue[1:]}
        patient = any(now < each.deadline for each in obstacles.values())
        # The queue doesn't show the node of a client, so each client gets a try.
        tries_clients = patient and any(is_client(place.process) for place in queue[1:])
        heir = next((copy.node for copy in better if copy.fit and (copy.node in hosts or tries_clients)), "")
        # It takes two comparisons, because the nodes carry out the deletion of a topic at different times.
        self.heir = heir if self._proposed else ""
        self._proposed = heir
        silent = any(copy.answer.error is not None and copy.node in hosts for copy in copies)
        if not heir and not (patient and (better or silent)):
            self._ask_at = self._ask_at if own.unreadable else now
            for obstacle in obstacles.values():
                # An unreadable record is never accepted, because a better host may still come.
                obstacle.accepted = not obstacle.lack.unreadable
        for name, obstacle in obstacles.items():
            if obstacle.accepted or self.heir:
                self._wake(name)

    def _leave(self) -> None:
        if self._obstacles:
            name, obstacle = next(iter(self._obstacles.items()))
            self._context.actor.log.warning(
                "%r passes its turn on, because this node %s %r seq %d, and %s has a better copy",
                self._name,
                "can't read" if obstacle.lack.unreadable else "lacks",
                name,
                obstacle.cursor,
                self.heir,
            )
        self._ask_at = math.inf
        command = BreakLock(PREFIX + self._name, self._token, int(time.time() * 1000))
        self._context.actor.when_done(self._state(request(command)), self._left)

    def _left(self, answer: LightFuture) -> None:
        if answer.error is not None:  # The next comparisons try again to pass the turn on.
            self._ask_at = time.monotonic() + PAUSE
            self._proposed = self.heir = ""
            for name in tuple(self._topics):
                self._wake(name)


def _own_shortfall(buffer: ReplicationBuffer, obstacles: Mapping[str, _Obstacle], rest: Mapping[str, int]) -> Shortfall:
    lacks = [shortfall(buffer, rest), *(each.lack for each in obstacles.values())]
    return Shortfall(sum(lack.missing for lack in lacks), any(lack.unreadable for lack in lacks))

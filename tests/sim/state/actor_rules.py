"""Checks the promises of actors after each command, each log entry and each answer.

Every message, output and call of an actor has a unique number, and an actor's state is the list of its calls.
So a stored state shows which calls have taken effect, and thus which outputs and replies may exist.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from typing import Any, NamedTuple

from coterie.actors.errors import AlreadyApplied, DeadlineExceeded, HandlerFailed, Indeterminate
from coterie.proto.command import STATE_TOPIC, decode_command
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import ORDER_HEADER, decode_timed
from coterie.state.codec import decode
from coterie.state.durable.commands import Checkpoint
from coterie.state.durable.messages import Message
from coterie.state.messages import DeliveryRules
from coterie.state.positions import NEXT, PREFIX, number
from coterie.state.state import SharedState
from tests.sim.state.node import records_of
from tests.sim.state.truth import Truth

RULES = DeliveryRules(retry=0.1, attempts=2)


class Decision(NamedTuple):
    """A call of an actor that has returned."""

    token: int
    message: int | None  # None: `on_start` or a timer
    outputs: list[int]


def position(state: SharedState, actor: str, topic: str) -> int:
    """Return the first message of a topic, or of the mailbox, that is not handled."""
    if not topic:
        return state.actors[actor].handled + 1
    entry = state.maps.entry(PREFIX + actor, NEXT + topic)
    return number(entry.value) if entry is not None else 1


class ActorTruth(Truth):
    """The committed history of all actors.

    Attributes:
        decisions: By the number of the call.
        outputs: {output: (its actor, its target)}, also for calls that were never stored.
        failures: {message: the highest attempt that has failed}.
        topics: The records of each topic.
        stored: The calls in each actor's state.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.decisions: dict[int, Decision] = {}
        self.outputs: dict[int, tuple[str, str]] = {}
        self.failures: defaultdict[int, int] = defaultdict(int)
        self.topics: defaultdict[str, list[Message]] = defaultdict(list)
        self.stored: defaultdict[str, list[int]] = defaultdict(list)
        self._ranks: dict[int, int] = {}  # of the committed outputs
        self._unsent: defaultdict[str, deque[int]] = defaultdict(deque)  # by actor
        self._arrived: dict[int, int] = {}  # {message or record: its rank in the log}
        self._received: defaultdict[str, int] = defaultdict(int)  # by each mailbox
        self._waiting: defaultdict[str, deque[Message]] = defaultdict(deque)  # in the order in which each actor must get them
        self._outcomes: dict[int, int | None] = {}  # {message: its call, or None if it has failed}
        self._letters: set[int] = set()  # that are due
        self._refused: set[int] = set()
        self._confirmed: defaultdict[tuple[str, str], list[int]] = defaultdict(list)  # by process and actor
        self._new: list[tuple[str, Message]] = []  # arrivals to check, with their targets

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def entry_committed(self, entry: LogEntry) -> None:
        if entry.index <= self._entries or entry.kind != COMMAND:
            return
        for batch in decode_timed(entry.data)[1]:
            for record in batch.records if batch.topic != STATE_TOPIC else ():
                data, _, headers = (record, None, None) if isinstance(record, bytes) else record
                records = self.topics[batch.topic]
                order = int((headers or {}).get(ORDER_HEADER, 0))
                records.append(Message(entry.index, order, batch.topic, len(records) + 1, 0.0, data, headers))
                self._new.append((batch.topic, records[-1]))
        self.committed(entry.index, records_of(entry.data))
        self._check_arrivals()

    def _apply(self, record: bytes, new: bool) -> None:
        actors = self.state.actors
        command = decode_command(record)
        super()._apply(record, new)
        if command.op == "checkpoint":
            self._checkpoint(decode(command.op, command.data))
        for name, actor in actors.items():
            self._new += [(name, message) for message in actors.mail(name, self._received[name]).messages]
            self._received[name] = actor.received
        self._check_arrivals()

    def _checkpoint(self, command: Checkpoint) -> None:
        kernel = self._kernel
        name = command.actor
        holder = self.state.locks.holder(PREFIX + name)
        has_turn = holder is not None and holder.token == command.token
        kernel.seen["checkpoints without the turn"] += not has_turn
        if self.state.actors[name].revision == self.commands:
            kernel.seen["checkpoints stored"] += 1
            kernel.require(has_turn, f"turn: {name} stores with the token {command.token}, but the holder is {holder}")
        before = self.stored[name]
        calls = self.stored[name] = json.loads(self.state.actors.state_of(name) or b"[]")
        kernel.require(calls[: len(before)] == before, f"once: the state of {name} has lost calls")
        handled = []
        for call in calls[len(before) :]:
            kernel.require(call in self.decisions, f"once: the failed call {call} has changed the state of {name}")
            token, message, outputs = self.decisions[call]
            kernel.require(has_turn and token == command.token, f"turn: {name} stores the call {call} of the token {token}")
            self._unsent[name] += outputs
            for output in outputs:
                self._ranks[output] = len(self._ranks)
            if message is not None:
                kernel.require(message not in self._outcomes, f"once: {name} handles {message} again")
                self._outcomes[message] = call
                handled.append(message)
        passed = self._pass(name)
        kernel.require(handled == passed, f"order: {name} has handled {handled}, but its positions have passed {passed}")

    def _pass(self, name: str) -> list[int]:
        """Follow an actor's positions, and return the messages that must have an effect."""
        waiting = self._waiting[name]
        passed = []
        while waiting and waiting[0].seq < position(self.state, name, waiting[0].topic):
            message = waiting.popleft()
            value = int(message.data)
            if value in self._outcomes or self.failures[value] < (1 if message.asks else RULES.attempts):
                self._kernel.seen["records handled" if message.topic else "messages handled"] += 1
                passed.append(value)
                continue
            self._outcomes[value] = None
            if not message.asks:
                self._letters.add(value)
        return passed

    def _check_arrivals(self) -> None:
        kernel = self._kernel
        # An entry groups its records by topic, but actors must get them in the order in which they were sent.
        for target, message in sorted(self._new, key=lambda each: self._ranks.get(int(each[1].data), 0)):
            value = int(message.data)
            if target == RULES.letters:
                kernel.seen["dead letters"] += 1
                kernel.require(value in self._outcomes, f"early output: {value} has a dead letter, but still waits")
                kernel.require(value in self._letters, f"output twice: no dead letter is due for {value}")
                self._letters.remove(value)
                continue
            if value in self.outputs:
                kernel.seen["records published" if message.topic else "tells delivered"] += 1
                self._check_output(value, target)
            kernel.require(value not in self._arrived, f"once: {value} reaches {target} again")
            kernel.require(value not in self._refused, f"reply: {value} was refused, but reaches {target}")
            self._arrived[value] = len(self._arrived)
            receiver = target.partition(".")[0]
            if not message.topic or self._world.patterns[receiver]:
                self._waiting[receiver].append(message)
        self._new.clear()

    def _check_output(self, value: int, target: str) -> None:
        require = self._kernel.require
        actor, meant_for = self.outputs[value]
        require(value in self._ranks, f"early output: {value} of {actor} reaches {target}, but its call is not stored")
        require(value not in self._arrived, f"output twice: {value} of {actor} reaches {target} again")
        require(target == meant_for, f"output: {value} is for {meant_for}, but reaches {target}")
        first = self._unsent[actor].popleft()
        require(value == first, f"order: {value} of {actor} overtakes {first}")

    # -- callers ------------------------------------------------------------------------------------------------------------------

    def answered(self, process: str, actor: str, value: int, asks: bool, shared: bool, answer: Any) -> None:
        """Check the end of an `ask` or a `tell`. `shared`: another one has the same id."""
        kernel = self._kernel
        error = answer.error
        kernel.note(process, "answer", (value, error))
        kernel.require(not isinstance(error, AlreadyApplied), f"reply: that for {value} is lost")
        if isinstance(error, HandlerFailed):
            kernel.seen["errors as replies"] += 1
            kernel.require(self._outcomes.get(value, 0) is None, f"reply: {value} gets an error that is not stored")
        elif isinstance(error, Indeterminate | DeadlineExceeded):
            kernel.seen["unknown outcomes"] += 1
        elif error is not None and not shared:
            kernel.seen["messages refused"] += 1
            kernel.require(value not in self._arrived, f"reply: {value} is stored, but gets {error!r}")
            self._refused.add(value)
        elif error is None:
            kernel.require(value in self._arrived, f"reply: {value} is confirmed, but not stored")
            if not shared:
                self._confirmed[process, actor].append(value)
            if asks:
                kernel.seen["replies"] += 1
                call = int(answer.get().data)
                kernel.require(self._outcomes.get(value) == call, f"reply: {value} gets that of the call {call}, which is not stored")
                sent = all(output in self._arrived for output in self.decisions[call].outputs)
                kernel.require(sent, f"reply: that for {value} overtakes the outputs of its call")

    def timer_answered(self, actor: str, call: int, stored: bool) -> None:
        self._kernel.require(not stored or call in self.stored[actor], f"reply: the call {call} is confirmed, but not stored")

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> str:
        """Return what must still happen, or ""."""
        for name in self._world.patterns:
            if self._waiting[name]:
                return f"{name} has not handled {self._waiting[name][0]}"
            if self._unsent[name]:
                return f"the output {self._unsent[name][0]} of {name} has not arrived"
        if self._letters:
            return f"{self._letters} have no dead letter"
        return "the outbox has rows" if self.state.actors.outbox else ""

    def finish(self) -> None:
        self._kernel.seen["calls discarded"] += len(self.decisions) - sum(map(len, self.stored.values()))
        for (process, actor), values in self._confirmed.items():
            arrived = sorted(values, key=self._arrived.__getitem__)
            self._kernel.require(arrived == sorted(values), f"order: the messages of {process} reach {actor} as {arrived}")

"""Checks the promises of asks after each command, and at each outcome.

The model of who waits for whom follows only the commands in the log. It never reads the edges that the rules keep.
Each message has a unique value, and keeps it when its ask is made again. So only a failed message may arrive again.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import Deadlock, HandlerFailed, InvalidRequest
from coterie.proto.command import decode_command
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import IDENTITY_HEADER
from coterie.state.codec import decode
from coterie.state.durable.asks import Asks, Party
from coterie.state.durable.commands import ChangeKey, Checkpoint, KeyCommit, KeyCommits
from coterie.state.durable.findings import DEADLOCKED
from coterie.state.durable.messages import DEADLOCK, DEADLOCK_AFTER_SENDING, Ask, Identity, Message, Output, key_in
from coterie.state.state import SharedState
from coterie.state.tables import text_key
from tests.sim.state.key_lines import LineChecks
from tests.sim.state.key_rules import KEYED, Place, mailbox_of
from tests.sim.state.node import records_of
from tests.sim.state.truth import Truth

SNAPSHOT_EVERY = 40  # commands


class Question(NamedTuple):
    """An ask that each attempt of a call makes."""

    number: int
    callee: Place
    value: int  # of its message. Only questions with an id share one
    has_id: bool
    changes: bool  # Whether some attempts have other arguments than the stored ask.
    follows: tuple[int, ...]  # the values of earlier questions without an id, for which the call no longer waits
    timeout: float | None
    cancels: bool  # Whether `asyncio.timeout` enforces the timeout.
    passes_error_on: bool


class Observed(NamedTuple):
    """What the rules have made of an ask."""

    is_fresh: bool  # The ask was not open, and had no outcome.
    run: bytes  # The new ticket under which a failed message runs again, or empty for its first ticket.
    is_retry: bool
    is_pending: bool  # A message with the ask's ticket was not settled yet.
    is_sent: bool  # The rules have made a message of the ask.
    refused: set[tuple[Place, bytes]]  # The asks that have a deadlock afterwards.


@dataclass(eq=False)
class Wait:
    """The model of a stored ask."""

    callee: Place
    value: int
    seq: int  # of the caller's message, or 0
    token: int
    run: bytes = b""
    waits: bool = False
    is_deadlock: bool = False


def value_in(message: int | str) -> int:
    return int(str(message).split()[0])


def _value_of(message: Any) -> int:
    return value_in(json.loads(message.data))


class AskTruth(Truth):
    """The committed history of all asks.

    Attributes:
        calls: {call: the value of its message}, also for calls that were never stored.
        questions: Those without an id, by value.
        asked: The values of the stored asks.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.calls: dict[int, int] = {}
        self.questions: dict[int, Question] = {}
        self._mailboxes: defaultdict[Place, deque[Message]] = defaultdict(deque)
        self._received: defaultdict[Place, int] = defaultdict(int)
        self._waits: defaultdict[Place, dict[bytes, Wait]] = defaultdict(dict)  # by caller and id
        self.asked: set[int] = set()
        self._sent: set[int] = set()  # by a stored ask that has closed no circle
        self._arrived: set[int] = set()
        self._handled: set[int] = set()
        self._failed: set[int] = set()  # The values that have been handled without an effect, in any run.
        self._runs: defaultdict[int, list[bytes]] = defaultdict(lambda: [b""])  # The runs of each value. See `_run_of`.
        self._first_tickets: dict[int, bytes] = {}  # by value
        self._lines = LineChecks(world.kernel, KEYED)
        self._effects: dict[int, int] = {}  # {value: its stored call}
        self._deadlocks: set[tuple[Place, int]] = set()  # by caller and value
        self._current: dict[tuple[Party, bytes], bytes] = {}  # the first digest of each current ask, by caller and id
        self._observed: deque[Observed] = deque()  # There is one for each ask of the current command.
        self._results: dict[int, int] = {}  # The first result, by the number of the question.

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def entry_committed(self, entry: LogEntry) -> None:
        if entry.index > self._entries and entry.kind == COMMAND:
            self.committed(entry.index, records_of(entry.data))

    def _apply(self, record: bytes, new: bool) -> None:
        seen = self._kernel.seen
        actors = self.state.actors
        encoded = decode_command(record)
        command = decode(encoded.op, encoded.data)
        grants = actors.keyed[KEYED].grants if KEYED in actors else {}
        before = [(grant, grant.commit) for grant in grants.values()]
        actors.asks.ask = self._observe
        repeats = seen["commands repeated"]
        super()._apply(record, new)
        if isinstance(command, Checkpoint) and actors[command.actor].revision == self.commands:
            place = command.actor, ""
            self._step(place, command, sum(each.seq <= command.handled for each in self._mailboxes[place]), command.token)
        elif isinstance(command, KeyCommits):
            seen["offers only to awaited keys"] += command.only_awaited
            stored = {(grant.key, grant.number, grant.commit): grant.token for grant, step in before if grant.commit > step}
            for step in command.commits:
                if token := stored.get((step.key, step.grant, step.number)):
                    self._step((KEYED, step.key), step, step.handled, token)
        elif isinstance(command, ChangeKey) and seen["commands repeated"] == repeats:
            self._delete((KEYED, command.key))
        for place in self._world.places:
            if place[0] in actors:
                turn = grants.get(place[1]) if place[1] else actors.holder(place[0])
                self._end_starts(place, turn.token if turn else 0)
                self._take_arrivals(place)
        self._current = {(party, ask): digest for (party, ask), digest in self._current.items() if ask in self._waits[party]}
        self._lines.applied(self.state)
        if actors.asks.open and self.commands % SNAPSHOT_EVERY == 0:  # the nodes, which rarely load one, must end with the same state
            seen["snapshots with open asks"] += 1
            self.state = SharedState.restored(self.state.snapshot())

    def _observe(self, caller: Party, token: int, ask: Ask) -> Output | None:
        """Let the rules take an ask, and note the deadlocks, which a later step of the command may erase."""
        asks = self.state.actors.asks
        is_fresh = ask.id not in asks.open.get(caller, ()) and asks.outcome(caller, ask.id, ask.digest) is None
        ticket = ask.mail.ticket
        is_retry = IDENTITY_HEADER in (ask.mail.headers or {})
        run = b"" if ticket == self._first_tickets.setdefault(_value_of(ask.mail), ticket) or not is_retry else ticket
        is_pending = self.state.actors.receipts.waits(ticket)
        output = Asks.ask(asks, caller, token, ask)
        self._current.setdefault((caller, ask.id), ask.digest)
        outcomes = {each: asks.outcome(*each, digest) for each, digest in self._current.items()}
        answers = {each: outcome for each, outcome in outcomes.items() if outcome is not None}
        refused = {each for each, answer in answers.items() if answer.target in (DEADLOCK, DEADLOCK_AFTER_SENDING)}
        self._observed.append(Observed(is_fresh, run, is_retry, is_pending, output is not None, refused))
        return output

    def _step(self, place: Place, step: KeyCommit | Checkpoint, handled: int, token: int) -> None:
        kernel = self._kernel
        for call in json.loads(step.state or b"[]"):
            value = self.calls[call]
            kernel.require(self._effects.setdefault(value, call) == call, f"once: {value} has a second effect in {place}")
        if step.notes is not None and step.notes.unused:
            kernel.require(DEADLOCKED in step.notes.unused, f"alert: {place} reports {step.notes.unused}")
        for _ in range(handled):
            message = self._mailboxes[place].popleft()
            kernel.seen["messages handled"] += 1
            self._handled.add(value := _value_of(message))
            if value not in self._effects:
                self._failed.add(value)
            seq = Identity.of(message).seq  # A message that runs again asks under the number of its first run.
            kernel.seen["messages that end while they wait"] += any(each.seq == seq for each in self._edges(place))
            self._waits[place] = {ask: wait for ask, wait in self._waits[place].items() if wait.seq != seq}
        kernel.seen["replies behind a publish"] += bool(step.replies and step.outputs)
        if isinstance(step, KeyCommit) and step.ending:
            self._end_starts(place, 0)
        for ask_id in step.withdrawn:
            if (wait := self._waits[place].get(ask_id)) is not None:
                wait.waits = False
        for ask in step.asks:
            self._ask(place, ask, token)

    def _delete(self, place: Place) -> None:
        """End the first message of a deleted key, if it has stored an ask."""
        mailbox = self._mailboxes[place]
        if mailbox and any(wait.seq == Identity.of(mailbox[0]).seq for wait in self._waits[place].values()):
            self._kernel.seen["half-done messages deleted"] += 1
            self._step(place, KeyCommit(place[1], 0, 0, 1, None, {}, []), 1, 0)

    def alerted(self, text: str, key: str) -> None:
        """Check an error that a turn logs. `_step` checks those about deadlocks."""
        if DEADLOCKED not in text:
            self._kernel.after(0.0, partial(self._kernel.fail, f"alert: an actor {text}"))

    def _end_starts(self, place: Place, token: int) -> None:
        """End the waits of `on_start` in earlier turns."""
        self._waits[place] = {ask: wait for ask, wait in self._waits[place].items() if wait.seq or wait.token == token}

    def _take_arrivals(self, place: Place) -> None:
        for message in mailbox_of(self.state, place):
            if message.seq > self._received[place]:
                value = _value_of(message)
                self._kernel.require(value not in self._arrived, f"once: {value} reaches {place} again")
                is_sent = value in self._sent or value in self._world.sent
                self._kernel.require(is_sent, f"once: {value} reaches {place}, but no stored ask has sent it")
                self._arrived.add(value)
                self._received[place] = message.seq
                self._mailboxes[place].append(message)

    # -- circles ------------------------------------------------------------------------------------------------------------------

    def _edges(self, caller: Place) -> list[Wait]:
        return [wait for wait in self._waits[caller].values() if wait.waits and not self._has_ended(wait)]

    def _has_ended(self, wait: Wait) -> bool:
        """Return whether the callee has handled the run for which an ask waits."""
        runs = self._runs[wait.value]
        return wait.run in runs and (wait.run != runs[-1] or wait.value in self._handled)

    def _circles(self, chain: list[Wait], goal: Place) -> Iterator[list[Wait]]:
        """Yield each way in which a chain of waits continues to an actor."""
        if chain[-1].callee == goal:
            yield chain
            return
        for wait in self._edges(chain[-1].callee):
            yield from self._circles([*chain, wait], goal)

    def _ask(self, caller: Place, ask: Ask, token: int) -> None:
        kernel = self._kernel
        value = _value_of(ask.mail)
        observed = self._observed.popleft()
        kernel.require(json.loads(ask.mail.data) == value, f"path: {caller} has stored an ask of {value} with other arguments")
        question = self.questions.get(value)
        if question is not None and (left := [each for each in self._edges(caller) if each.value in question.follows]):
            kernel.fail(f"deadlock: {caller} has gone on to {value}, but has not withdrawn {left}")
        is_again = ask.id in self._waits[caller]
        kernel.seen["asks of keys" if caller[1] else "asks of named actors"] += 1
        kernel.seen["asks in on_start"] += not ask.seq
        kernel.seen["ids of several callers"] += not is_again and value in self.asked and question is None
        self.asked.add(value)
        wait = self._waits[caller].setdefault(ask.id, Wait((ask.actor, key_in(ask.mail.headers)), value, ask.seq, token))
        kernel.seen["asks made again"] += is_again
        kernel.seen["waits that a new turn continues"] += wait.token != token and wait in self._edges(caller)
        if observed.is_fresh:
            kernel.require(
                not is_again or value in self._failed or value not in self._sent or wait.is_deadlock, f"once: {value} is asked anew"
            )
            wait.run = self._run_of(value, observed)
            wait.is_deadlock = False
        if wait.callee not in self._world.places:
            return
        wait.waits = not wait.is_deadlock
        self._break_circles(caller, wait, observed.refused)
        if wait.waits:
            self._sent.add(value)
        if wait.waits and wait.run not in self._runs[value]:
            kernel.require(value in self._handled and value not in self._effects, f"once: {value} runs again, although it has not failed")
            kernel.seen["callees run again"] += 1
            self._runs[value].append(wait.run)
            self._handled.remove(value)
            self._arrived.remove(value)

    def _run_of(self, value: int, observed: Observed) -> bytes:
        """Return a name for the run that a fresh ask begins or joins."""
        runs = self._runs[value]
        if observed.run or value in self.questions:
            return observed.run
        # All runs of a message with an id have the same ticket. A retry must begin a new run once the last one has failed and is settled.
        # Another ask may do so only after a retry has failed, which frees the id.
        has_failed = value in self._handled and value not in self._effects and not observed.is_pending
        is_new = has_failed and (observed.is_retry or (observed.is_sent and len(runs) > 1))
        return b"run %d" % len(runs) if is_new else runs[-1]

    def _break_circles(self, caller: Place, new: Wait, refused: set[tuple[Place, bytes]]) -> None:
        """Check that the asks which have got a `Deadlock` were in circles, and that none is left."""
        kernel = self._kernel
        circles = list(self._circles([new], caller)) if new in self._edges(caller) else []
        for place, waits in self._waits.items():
            for wait in (wait for ask_id, wait in waits.items() if (place, ask_id) in refused and not wait.is_deadlock):
                own = [circle for circle in circles if wait in circle]
                kernel.require(bool(own), f"deadlock: {place} gets one for {wait}, which is in no circle")
                kernel.require(wait is new or not new.seq, f"deadlock: {wait} gets one in place of {new}, which belongs to no start")
                kernel.seen["circles that spare a start"] += wait is not new
                wait.is_deadlock = True
                wait.waits = False
                self._deadlocks.add((place, wait.value))
                self._count(own[0])
        for circle in circles:
            kernel.require(any(wait.is_deadlock for wait in circle), f"circle: {caller} waits in the circle {circle}")

    def _count(self, circle: list[Wait]) -> None:
        seen = self._kernel.seen
        seen[("circles of one", "circles of two", "longer circles")[min(len(circle), 3) - 1]] += 1
        if len(circle) > 1:
            origins = {self._world.origins[wait.value] for wait in circle}
            seen["circles of one chain" if len(origins) == 1 else "circles of unrelated messages"] += 1

    # -- callers ------------------------------------------------------------------------------------------------------------------

    def got(self, caller: Place, question: Question, message: int | str, outcome: object, is_start: bool) -> None:
        """Check what an actor's ask has returned or raised."""
        kernel = self._kernel
        value = question.value
        kernel.note(caller[0], "outcome", (caller[1], message, outcome))
        kernel.require(value in self.asked and message == value, f"reply: {message!r} gets {outcome!r}, but its ask is not stored")
        if isinstance(outcome, Exception):
            kernel.require(is_start or is_deliberate(outcome), f"hidden: the ask of {value} raises {outcome!r}")
        kernel.seen["outcomes given again"] += question.number in self._results
        if isinstance(outcome, int) or question.number in self._results:
            first = self._results.setdefault(question.number, outcome)
            kernel.require(first == outcome, f"once: {value} gets {outcome!r} after {first}")
        if question.callee not in self._world.places:
            kernel.seen["wrong addresses"] += 1
            kernel.require(isinstance(outcome, InvalidRequest), f"reply: {question} has a wrong address, but gets {outcome!r}")
        elif isinstance(outcome, Deadlock) and (caller, value) in self._deadlocks:
            kernel.seen["deadlocks after sending"] += outcome.sent
            is_true = question.has_id or value in self._failed or outcome.sent == (value in self._sent)
            kernel.require(is_true, f"reply: the deadlock of {value} has sent={outcome.sent}")
        else:
            self._check_reply(value, outcome)

    def _check_reply(self, value: int, outcome: object) -> None:
        kernel = self._kernel
        if isinstance(outcome, HandlerFailed):
            kernel.seen["errors as replies"] += 1
            rule = "deadlock" if isinstance(outcome, Deadlock) else "reply"  # a callee passes its own on
            kernel.require(value in self._failed, f"{rule}: {value} gets {outcome!r}, but has not failed")
        else:
            kernel.seen["replies"] += 1
            kernel.require(self._effects.get(value) == outcome, f"reply: {value} gets {outcome!r}, which is not its stored call")

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        """Check the end of an `ask` from outside. The `keys` world checks its other endings."""
        if asks and (answer.error is None or isinstance(answer.error, HandlerFailed)):
            self._check_reply(value, answer.error or int(answer.get().data))

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> str:
        """Return what must still happen, or ""."""
        actors = self.state.actors
        for place, mailbox in self._mailboxes.items():
            if mailbox:
                return f"{place} has not handled {mailbox[0]}, and waits for {self._edges(place)}"
        if lost := self._sent - self._arrived:
            return f"{lost} have not arrived"
        if idle := [name for name in self._world.patterns if not actors.runs(actors[name])]:
            return f"{idle} don't run"
        if actors.asks.open or any(map(len, actors.asks.answers.values())):
            return f"asks or answers are left: {actors.asks.open}"
        if actors.journals.orphans:
            return "journals that no caller holds are not freed"
        return "the outbox has rows" if actors.outbox else ""

    def finish(self) -> None:
        left = [place for place in self._world.places if self.state.actors.asks.is_awaited(Party(*place))]
        self._kernel.require(not left, f"rows: {left} still count as awaited")
        actors = self.state.actors
        entries = {text_key(name) + row for name, rows in actors.journals.items() for row, _ in rows.entries.items()}
        for name, rows in actors.journals.items():
            outcomes = 0
            in_letters = [(letter.key, *letter.identity[:2]) for _, letter in actors.open_letters[name].items() if letter.identity]
            for row, journal in rows.journals.items():
                has_owner = (journal.key, journal.topic, journal.seq) in in_letters or entries.intersection(journal.holders)
                self._kernel.require(bool(has_owner), f"rows: no dead letter needs {journal}")
                outcomes += sum(entry.size > 0 for entry in actors.journals.entries(name, row))
            self._kernel.require(outcomes == len(actors.asks.kept[name]), f"rows: {name} has outcomes without a journal")

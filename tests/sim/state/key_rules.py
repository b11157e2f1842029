"""Checks the promises of keys and timers after each command and each answer.

A model of each key follows the calls whose messages have left its mailbox. The stored states and timers must equal the model's.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.actors.errors import AlreadyApplied, DeadlineExceeded, HandlerFailed, Indeterminate
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.verdicts import DEATHS
from coterie.proto.command import STATE_TOPIC, decode_command
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import KEY_HEADER, decode_timed
from coterie.state.codec import decode
from coterie.state.durable.commands import ChangeKey, Checkpoint, KeyCommits
from coterie.state.durable.messages import Message, Tick
from coterie.state.state import SharedState
from tests.sim.state.actor_rules import RULES
from tests.sim.state.key_lines import LineChecks
from tests.sim.state.node import records_of
from tests.sim.state.truth import Truth

KEYED = "k"
NAMED = "a"
REVOKING = ("recall_keys", "change_key", "break_lock")  # they end grants although the worker's lease goes on

Place = tuple[str, str]  # an actor, and a key or ""


class Setting(NamedTuple):
    """A call's change of a timer. Times are milliseconds."""

    name: str
    value: int | None = None  # its message. None: cancel it
    after: int = 0
    every: int = 0


class Decision(NamedTuple):
    """A call of an actor."""

    call: int
    before: tuple[int | str, ...]  # its state
    after: tuple[int | str, ...]
    tells: list[tuple[Place, int]]
    timers: list[Setting]
    deletes: bool
    failed: int  # the number of the attempt, or 0 if it has returned


class Granted(NamedTuple):
    key: str
    token: int
    may_reject: bool  # no worker had the new version


@dataclass
class Timer:
    value: int
    due: int
    every: int
    seq: int = 0  # of its waiting message

    def skip_to(self, now: int) -> None:
        """Go on to the first tick after `now`."""
        self.seq = 0
        while self.due <= now:
            self.due += self.every


@dataclass
class Key:
    """The model of a key, or of the named actor."""

    state: tuple[int | str, ...] = ()
    timers: dict[str, Timer] = field(default_factory=dict)
    mailbox: deque[Message] = field(default_factory=deque)
    received: int = 0  # the number of its latest message
    unsent: deque[tuple[Place, int]] = field(default_factory=deque)
    token: int = 0


def value_of(data: bytes) -> int:
    return int(json.loads(data))


def mailbox_of(state: SharedState, place: Place) -> list[Message]:
    name, key = place
    if not key:
        return [waiting.message for _, waiting in state.actors.mailboxes[name].rows.items()]
    rows = state.actors.keyed[name].rows
    return [] if (head := rows.find(key)) is None else [waiting.message for waiting in rows.messages(head)]


class KeyTruth(Truth):
    """The committed history of all keys, and of the named actor.

    Attributes:
        calls: The latest one for each actor, key, token and number of a message. `on_start` has the number 0.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.calls: dict[tuple[str, str, int, int], Decision] = {}
        self.keys: defaultdict[Place, Key] = defaultdict(Key)
        self._grants: dict[tuple[str, int], Granted] = {}  # the current ones, by lock and number
        self._lines = LineChecks(world.kernel, KEYED)
        self._revoked: set[tuple[str, int]] = set()
        self._deaths = Counter[str]()  # by key, the attempts at its first message that were announced
        self._senders: dict[int, Place] = {}  # of the committed tells
        self._arrived: dict[int, int] = {}  # {message: its number in the mailbox}
        self._outcomes: dict[int, int | None] = {}  # {message: its call, or None if it has failed}
        self._letters = Counter[tuple[str, int]]()  # that are due, by key and message
        self._refused: set[int] = set()
        self._confirmed: defaultdict[tuple[str, Place], list[int]] = defaultdict(list)  # by sender and receiver

    # -- the log ------------------------------------------------------------------------------------------------------------------

    def entry_committed(self, entry: LogEntry) -> None:
        if entry.index <= self._entries or entry.kind != COMMAND:
            return
        for batch in decode_timed(entry.data)[1]:
            for data, _, headers in batch.records if batch.topic != STATE_TOPIC else ():
                letter = headers.get(KEY_HEADER, ""), value_of(data)
                self._kernel.seen["dead letters"] += 1
                self._kernel.require(self._letters[letter] > 0, f"once: no dead letter is due for {letter}")
                self._letters[letter] -= 1
        self.committed(entry.index, records_of(entry.data))

    def _apply(self, record: bytes, new: bool) -> None:
        repeats = self._kernel.seen["commands repeated"]
        super()._apply(record, new)
        if self._kernel.seen["commands repeated"] > repeats:
            return
        encoded = decode_command(record)
        command = decode(encoded.op, encoded.data)
        mailboxes = {place: mailbox_of(self.state, place) for place in self._world.places if place[0] in self.state.actors}
        for place, waiting in mailboxes.items():
            self._follow(place, {message.seq for message in waiting}, command)
        arrivals = [(place, each) for place, waiting in mailboxes.items() for each in waiting if each.seq > self.keys[place].received]
        for place, message in sorted(arrivals, key=lambda each: value_of(each[1].data)):  # a sender's values rise
            self._arrive(place, message)
        for place, waiting in mailboxes.items():
            key = self.keys[place]
            key.mailbox += [each for each in waiting if each.seq > key.received]
            key.received = max([key.received, *(each.seq for each in waiting)])
            self._kernel.require(list(key.mailbox) == waiting, f"order: the mailbox of {place} has changed to {waiting}")
            self._compare(place)
        self._follow_grants(encoded.op)
        self._lines.applied(self.state)

    def _compare(self, place: Place) -> None:
        actors = self.state.actors
        name, key = place
        model = self.keys[place]
        if key:
            rows = actors.keyed[name].rows
            head = rows.find(key)
            stored = head and rows.state_of(head)
            if head is not None and (head.key in actors.keyed[name].grants) + bool(head.place) + bool(head.retry_at) < bool(head.waiting):
                self._kernel.fail(f"liveness: {head} has mail, but is neither granted, nor in a line, nor paused")
        else:
            stored = actors.state_of(name)
        if tuple(json.loads(stored or b"[]")) != model.state:
            self._kernel.fail(f"once: {place} has the state {stored}, not {model.state}")
        timers = {each.name: Timer(value_of(each.data), each.due, each.every, each.seq) for each in actors.timers[name].of(key)}
        if timers != model.timers:
            self._kernel.fail(f"timer: {place} has {timers}, not {model.timers}")

    # -- grants -------------------------------------------------------------------------------------------------------------------

    def _follow_grants(self, op: str) -> None:
        kernel = self._kernel
        if (keys := self.state.actors.keyed.get(KEYED)) is None:
            return
        before, self._grants = self._grants, {}
        has_new = any(self._world.all_processes[worker.process].is_new for worker in keys.grants.active)
        for lock, held in keys.grants.held.items():
            for grant in held.values():
                if (granted := before.get((lock, grant.number))) is None:
                    granted = Granted(grant.key, grant.token, not has_new)
                    model = self.keys[KEYED, grant.key]
                    kernel.seen["grants"] += 1
                    kernel.require(grant.token > model.token, f"holders: {grant} follows the token {model.token}")
                    model.token = grant.token
                self._grants[lock, grant.number] = granted
        if len({granted.key for granted in self._grants.values()}) < len(self._grants):
            kernel.fail(f"holders: a key has two of the grants {self._grants}")
        if op in REVOKING and (ended := before.keys() - self._grants.keys()):
            kernel.seen["grants recalled" if op == "recall_keys" else "grants ended by an operator"] += len(ended)
            self._revoked |= ended

    def dispatched(self, process: str, lock: str, turn: KeyTurn) -> None:
        """Check that a worker begins only a key that it holds, as far as it can know."""
        grant = lock, turn.grant
        self._kernel.seen["suspects run"] += turn.is_suspect
        self._kernel.require(
            grant in self._grants or grant in self._revoked, f"holders: {process} begins {turn.key} {grant}, which has ended"
        )

    # -- calls --------------------------------------------------------------------------------------------------------------------

    def _follow(self, place: Place, waiting: set[int], command: object) -> None:
        """Apply the calls to the model whose messages a command has taken from a mailbox."""
        kernel = self._kernel
        name, key = place
        model = self.keys[place]
        left = []
        while model.mailbox and model.mailbox[0].seq not in waiting:
            left.append(model.mailbox.popleft())
        if isinstance(command, ChangeKey) and command.key == key:
            self._erase(model)
        if isinstance(command, Checkpoint) and not key and self.state.actors[name].revision == self.commands:
            holder = self.state.actors.holder(name)
            kernel.require(holder is not None and holder.token == command.token, f"holders: {name} stores without its turn")
            if (start := self.calls.pop((name, "", command.token, 0), None)) is not None:
                self._commit(place, start)
            for message in left:
                self._pass(place, message, Granted("", command.token, False), 0)
        elif left:
            steps = [step for step in command.commits if step.key == key] if isinstance(command, KeyCommits) else []
            own = [(step, self._grants[command.lock, step.grant]) for step in steps if (command.lock, step.grant) in self._grants]
            kernel.require(bool(own), f"holders: {place} has lost {left} to a command without its grant")
            for message in left:
                self._pass(place, message, own[0][1], self._deaths[key])
        if isinstance(command, KeyCommits) and key:
            for step in (step for step in command.commits if step.key == key and (command.lock, step.grant) in self._grants):
                kernel.seen[f"steps that end with {step.ending or 'nothing'}"] += 1
                self._deaths[key] = step.attempt.number if step.attempt else 0

    def _pass(self, place: Place, message: Message, granted: Granted, deaths: int) -> None:
        kernel = self._kernel
        model = self.keys[place]
        value = value_of(message.data)
        decision = self.calls.get((*place, granted.token, message.seq))
        if (tick := Tick.of(message.headers)) is not None:
            if (timer := model.timers.get(tick.name)) is None or timer.seq != message.seq:
                kernel.seen["due timers that never arrived"] += 1
                kernel.require(decision is None, f"cancelled: {place} gets {message}, whose timer was replaced or cancelled")
                return
            kernel.seen[("ticks" if timer.every else "timers") + (" of keys" if place[1] else " of the named actor")] += 1
            timer.skip_to(self.state.actors.clock.milliseconds) if timer.every else model.timers.pop(tick.name)
        if decision is not None and not decision.failed:
            kernel.seen["messages handled"] += 1
            self._outcomes[value] = decision.call
            self._commit(place, decision)
            return
        if decision is not None:
            kernel.require(message.asks or decision.failed == RULES.attempts, f"once: {place} gives {message} up too early")
        elif message.data.startswith(b'"') and granted.may_reject:
            kernel.seen["messages that all have declined"] += 1
        else:
            kernel.require(deaths >= DEATHS, f"once: {place} has skipped {message}")
        self._outcomes[value] = None
        self._letters[place[1], value] += not message.asks

    def _commit(self, place: Place, decision: Decision) -> None:
        model = self.keys[place]
        self._kernel.require(decision.before == model.state, f"stale: {place} has the state {model.state}, but stores {decision}")
        model.state = decision.after
        model.unsent += decision.tells
        self._senders |= {value: place for _, value in decision.tells}
        for setting in decision.timers:
            self._set(model.timers, setting)
        if decision.deletes:
            self._erase(model)

    def _set(self, timers: dict[str, Timer], setting: Setting) -> None:
        now = self.state.actors.clock.milliseconds
        before = timers.get(setting.name)
        if setting.value is None:
            timers.pop(setting.name, None)
        elif before is None or not setting.every or setting.every != before.every:
            timers[setting.name] = Timer(setting.value, now + setting.after + setting.every, setting.every)
        elif setting.value == before.value:
            self._kernel.seen["periodic timers set again"] += 1
        else:
            before.value = setting.value
            if before.seq:
                before.skip_to(now)

    def _erase(self, model: Key) -> None:
        self._kernel.seen["keys deleted"] += 1
        model.state = ()
        model.timers.clear()

    def _arrive(self, place: Place, message: Message) -> None:
        require = self._kernel.require
        value = value_of(message.data)
        if (tick := Tick.of(message.headers)) is not None:
            timer = self.keys[place].timers.get(tick.name)
            require(timer is not None and timer.value == value, f"cancelled: {message} reaches {place}, whose timer is {timer}")
            require(not timer.seq, f"tick: {message} reaches {place}, where another one of {timer} waits")
            require(timer.due <= self.state.actors.clock.milliseconds, f"timer: {timer} of {place} is early")
            timer.seq = message.seq
            return
        require(value not in self._arrived, f"once: {value} reaches {place} again")
        require(value not in self._refused, f"reply: {value} was refused, but reaches {place}")
        self._arrived[value] = message.seq
        if value in self._senders:
            self._kernel.seen["tells delivered"] += 1
            self._confirmed[str(self._senders[value]), place].append(value)
            first = self.keys[self._senders[value]].unsent.popleft()
            require(first == (place, value), f"order: {value} reaches {place} in place of {first}")
        else:
            require(self._world.sent.get(value) == place, f"once: {value} reaches {place}, but no stored call has sent it")

    # -- callers ------------------------------------------------------------------------------------------------------------------

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        """Check the end of an `ask` or a `tell`."""
        kernel = self._kernel
        error = answer.error
        kernel.note(process, "answer", (value, error))
        kernel.require(not isinstance(error, AlreadyApplied), f"reply: that for {value} is lost")
        if isinstance(error, HandlerFailed):
            kernel.seen["errors as replies"] += 1
            kernel.require(self._outcomes.get(value, 0) is None, f"reply: {value} gets an error that is not stored")
        elif isinstance(error, Indeterminate | DeadlineExceeded):
            kernel.seen["unknown outcomes"] += 1
        elif error is not None:
            kernel.require(value not in self._arrived, f"reply: {value} is stored, but gets {error!r}")
            self._refused.add(value)
        else:
            kernel.require(value in self._arrived, f"reply: {value} is confirmed, but not stored")
            self._confirmed[process, place].append(value)
            if asks:
                kernel.seen["replies"] += 1
                kernel.require(self._outcomes.get(value) == int(answer.get().data), f"reply: that for {value} is not of the stored call")

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> str:
        """Return what must still happen, or ""."""
        for place, model in self.keys.items():
            if model.mailbox or model.timers or model.unsent:
                return f"{place} is not done: {model}"
        if letters := +self._letters:
            return f"{letters} have no dead letter"
        return f"{self._grants} have not ended" if self._grants else ""

    def finish(self) -> None:
        keys = self.state.actors.keyed[KEYED]
        left = len(keys.rows.mail), len(keys.rows.stuck), len(keys.rows.lines), len(keys.timers.due), keys.rows.counters.mail_bytes
        self._kernel.require(not any(left), f"rows: idle keys have mail, errors, lines, due timers or bytes: {left}")
        for (sender, place), values in self._confirmed.items():
            ranks = [self._arrived[value] for value in sorted(values)]
            self._kernel.require(ranks == sorted(ranks), f"order: the messages {sorted(values)} of {sender} reach {place} as {ranks}")

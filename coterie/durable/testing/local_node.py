"""Runs the rules of a node in memory, with a clock that only a test moves."""

from __future__ import annotations

import itertools
import math
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from fnmatch import fnmatchcase
from types import SimpleNamespace
from typing import Any, Final

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.errors import CoterieError, DeadlineExceeded, IdConflict, InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.durable.caller.mailer import over_budget
from coterie.durable.definition import CallOptions
from coterie.durable.encoding.call_waits import CallWait, call_wait_of
from coterie.durable.running.tenure import LOG
from coterie.durable.testing.local_clock import LocalClock, Origin
from coterie.durable.testing.repeats import Points
from coterie.proto import dead_letter
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.record_batch import CALL_HEADER
from coterie.state import codec, commands
from coterie.state.durable import commands as actors
from coterie.state.durable import row_queries
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_values import Got
from coterie.state.durable.key_queries import decode_key
from coterie.state.durable.messages import ID_TIME, KEYS, Mail, Message, Output, Page
from coterie.state.durable.node import ActorReads
from coterie.state.durable.receipts import MAX_STEP
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, RingTimers, SignalMessage, SignalOutcome
from coterie.state.durable.replies import GrantedKey, decode_grants
from coterie.state.durable.schedule import Schedule
from coterie.state.durable.timers import Due, due_key, timer_key
from coterie.state.durable.wait_queries import OF_MESSAGE, WaitQuery, decode_waits
from coterie.state.limits import SetLimits
from coterie.state.messages import DeliveryRules
from coterie.state.positions import PREFIX
from coterie.state.state import SharedState
from coterie.state.tables import pack, time_key

NAME: Final = "local"  # The node and its only process have this name.
RULES: Final = DeliveryRules(letters="coterie.local/refused")  # Dead letters go to a topic to which no application publishes.
UNLIMITED: Final = 1 << 20  # This number is the limit for actors and for the slots of keys. No test should reach it.
MAX_STALLS: Final = 1000  # A test fails once this many timers in a row have set a timer that was due at once. See `Origin.stalls`.
DEFAULTS: Final = CallOptions()
FIRE_TIMERS: Final = codec.encode(actors.FireTimers())


class _ChosenTimer(Schedule):
    """Lets `FireTimers` fire one given timer.

    The calls of a test take no time. So timers are due together that would follow each other in a cluster.
    """

    chosen: tuple[str, Due]

    def take_due(self, most: int) -> Iterator[tuple[str, Due]]:
        name, due = self.chosen
        self._timers[name].unfile(due)
        yield name, due


class LocalNode:
    """Each command takes effect at once. Only one thread at a time may use it."""

    def __init__(self) -> None:
        self._state = SharedState()
        self.table = self._state.actors
        self._schedule = self.table.schedule = _ChosenTimer(self.table.timers, self.table.clock)
        self.clock = LocalClock()
        ports: Any = SimpleNamespace(now=lambda: 0.0, wall=self._wall, log=LOG)  # `now` stands still, so no read ever times out.
        self._reads = ActorReads(NAME, self._state, ports, CommandProgress(0.0), lambda *_: LightFuture())
        # This number stands for the index of the current log entry. Each sender begins a new entry, so the number orders the messages of
        # all actors.
        self.entry = 0
        self.broadcasts: list[tuple[str, Any]] = []
        self.errors: list[BaseException] = []  # This list collects the errors that no caller gets, so that the test can raise them.
        self.repeats = Points("repeat_after", "none ran again")
        self.cancels = Points("cancel_after", "none was cancelled (the records of topics don't count)")
        self.table.receipts.follow(self.clock.now / 1000)
        self.passed = 0  # `advance` has moved the clock by this many nanoseconds in all.
        # This dict says how each timer depends on the wall clock, by (actor, key, timer name).
        self.origins: dict[tuple[str, str, str], Origin] = {}
        # These ranks order the timers that are due together. The dict's keys are (actor, key, timer name).
        # The waits of a call have the name "".
        self.ranks: dict[tuple[str, str, str], int] = {}
        self.numbers = itertools.count(1)
        self.tokens: dict[str, int] = {}  # This dict holds the fencing token of each actor's lock, by the actor's name.
        self._options: dict[str, CallOptions] = {}  # This dict holds the options of each class, by the actor's name.
        self._topics: dict[str, str] = {}  # This dict holds the topic pattern of each actor that subscribes to topics.
        self.seqs: Counter[str] = Counter()  # This counter holds the latest sequence number of each topic.
        self.records: dict[str, deque[Message]] = {}  # Each actor has yet to handle these records of its topics.
        # This counter holds the number of each class's latest grant. A grant allows a process to run one key.
        self._granted: Counter[str] = Counter()
        self._grants: dict[Party, GrantedKey] = {}  # These keys have been granted to the process, but their turns have not begun.
        # The calls of these actors have left to wait. Each returns with its next outcome, or when `passed` reaches its value.
        self.away: dict[Party, float] = {}
        self.on_return: Callable[[Party], object] = lambda party: None  # An outcome has ended the absence of this actor's call.
        self._pass_on_outcome = self.table.journals.on_outcome
        self.table.journals.on_outcome = self._take_outcome

    def _wall(self) -> float:
        # This time lies just after the time that `apply` gives to commands, so that no rounding delays a `give_up_after`.
        return (self.clock.now + 0.5) / 1000

    def apply(self, op: str, data: bytes) -> bytes:
        """Apply an encoded command, answer the reads that wait, and empty the outbox."""
        self.table.clock.entry = self.entry
        # A quarter of a millisecond is added, so that no rounding changes the millisecond.
        self.table.clock.time = (self.clock.now + 0.25) / 1000
        result = self._state.apply(self._state.index + 1, op, data)
        self._reads.applied(self._state.changes)
        self._state.changes.clear()
        self._reads.check(0.0)
        if self.table.outbox:
            for order, (output, *_) in enumerate(self.table.outbox):
                if output.target == RULES.letters:
                    self.errors.append(_error_for_letter(output.headers or {}))
                elif output.kind == "publish":
                    self.publish(output, order)
            self.do(actors.SentOutbox(self.table.sent + len(self.table.outbox), 0, 0))
        if self.table.needs_review:
            self.do(actors.ReviewActors())
        return result

    def do(self, command: commands.Command) -> commands.Result:
        result = codec.decode_result(self.apply(*codec.encode(command)))
        if isinstance(result, commands.Refused):
            raise InvalidRequest(result.text)
        return result

    def read(self, op: str, data: bytes) -> LightFuture[bytes]:
        reply: LightFuture[bytes] = LightFuture()
        self._reads.read(op, data, reply)
        return reply

    def query(self, op: str, *values: object) -> bytes:
        return self.read(op, pack(values)).get(timeout=0)

    def state_of(self, party: Party) -> bytes | None:
        report = decode_key(self.query("key", *party, False))
        if report.refusal:
            raise InvalidRequest(report.refusal)
        return report.state if party.key else self.table.state_of(party.actor)

    def read_rows(self, party: Party, wanted: row_queries.RowRange) -> row_queries.RowPage:
        page = row_queries.answer(self.table, row_queries.RowQuery(*party, wanted))
        if page.refusal:
            raise InvalidRequest(page.refusal)
        return page

    # -- turns ------------------------------------------------------------------------------------------------------------------

    def register(self, name: str, keyed: bool, topics: str, options: CallOptions = DEFAULTS) -> None:
        self._options[name] = options
        self.lock(name, KEYS if keyed else PREFIX)
        self.do(SetLimits())  # This command comes after the lock, so that the first fencing token is 1.
        self.do(actors.BEGIN_FORMAT[NEWEST_FORMAT]())
        self.do(actors.RegisterActor(name, most=UNLIMITED, keyed=keyed))
        self.records[name] = deque()
        if keyed:
            self.store_keys(name)
        elif topics:
            self._topics[name] = topics

    def deploy(self, name: str, keyed: bool, options: CallOptions = DEFAULTS) -> None:
        self._options[name] = options
        if keyed:
            self.store_keys(name)

    def lock(self, name: str, prefix: str = PREFIX) -> None:
        """Give an actor a new token."""
        if name in self.tokens:
            self.do(commands.BreakLock(prefix + name))
        self.do(commands.Acquire(prefix + name, NAME, NAME, 1, 10))
        self.tokens[name] = self._state.revision

    def store_keys(self, name: str, *steps: actors.KeyCommit) -> None:
        command = actors.KeyCommits(name, KEYS + name, self.tokens[name], UNLIMITED, list(steps), RULES.letters)
        options = self._options[name]
        self.do(command._replace(keeps_outcomes=True, reads=NEWEST_FORMAT, finish=True, row_budget=options.row_budget, keep=options.keep))

    def take_grant(self, party: Party) -> GrantedKey | None:
        name = party.actor
        while party not in self._grants:
            page = decode_grants(self.query("grants", name, KEYS + name, self._granted[name], 0))
            if not page.grants:
                return None
            self._granted[name] = page.grants[-1].grant
            self._grants |= {Party(name, each.key): each for each in page.grants}
        return self._grants.pop(party)

    # -- messages ---------------------------------------------------------------------------------------------------------------

    def send(self, name: str, mail: Mail) -> None:
        """Add a message of the test. Raises IdConflict, InvalidRequest or Overloaded."""
        self.clock.begin_message()
        self.entry += 1
        if isinstance(result := self.do(actors.SendMail(name, [without_margin(mail)])), commands.Declined):
            if result.limited:
                raise over_budget(name)
            raise IdConflict(result.reused[0])

    def cancel(self, command: CancelMessage) -> CancelOutcome:
        """Raises InvalidRequest."""
        outcome = CancelOutcome(self._search(command))
        self.reread_grant(Party(command.actor, command.key))
        return outcome

    def signal(self, command: SignalMessage) -> SignalOutcome:
        """Raises InvalidRequest."""
        self.clock.begin_message()
        self.entry += 1
        return SignalOutcome(self._search(command))

    def _search(self, command: CancelMessage | SignalMessage) -> str:
        while True:
            step = self.do(command)
            assert isinstance(step, commands.Stepped)
            if step.next is None:
                return step.text
            command = command._replace(after=int(step.next))

    def reread_grant(self, party: Party) -> None:
        """Call this after a cancel, since a grant may still contain that message."""
        if (granted := self._grants.get(party)) is not None:
            self._grants[party] = next(self.table.keyed[party.actor].granted_keys(KEYS + party.actor, granted.grant - 1))

    def subscribers(self, topic: str) -> list[str]:
        return [name for name, pattern in self._topics.items() if fnmatchcase(topic, pattern)]

    def publish(self, record: Output, order: int = 0) -> None:
        topic = record.target
        self.seqs[topic] += 1
        for name in self.subscribers(topic):
            self.records[name].append(
                Message(self.entry, order, topic, self.seqs[topic], self.clock.now / 1000, record.data, record.headers)
            )

    def fetch(self, name: str) -> bytes:
        """Return the next `Page` of a named actor, from its mailbox and its topics."""
        mail, more = self.table.mail(name, self.table[name].handled)
        return pack(Page(sorted([*mail, *self.records[name]])[: len(mail) if more else None]))

    # -- calls that wait --------------------------------------------------------------------------------------------------------

    def leave(self, party: Party, waiting: Got, seconds: float) -> None:
        """Keep a call away until it gets an outcome, or for so long."""
        self.ranks[*party, ""] = next(self.numbers)
        if not self.table.journals.has_outcome(party, waiting):
            self.away[party] = self.deadline_in(seconds)

    def is_away(self, party: Party) -> bool:
        if self.away.get(party, math.inf) <= self.passed:
            del self.away[party]
        return party in self.away

    def _take_outcome(self, party: Party, entry_id: bytes) -> None:
        self._pass_on_outcome(party, entry_id)
        if self.away.pop(party, None) is not None:
            self.on_return(party)

    def finish_searches(self, name: str) -> None:
        """Complete an actor's signals and cancels, which take steps in a long mailbox."""
        soon = self.table.timers[name].due.items(high=time_key(self.clock.now + 2))
        if searches := [due for _, due in soon if due.wait and self.table.waits[name][due.wait].target is not None]:
            for due in searches:
                self._fire(name, due)
            self.finish_searches(name)

    def waits_of(self, party: Party, ticket: bytes = b"") -> list[CallWait]:
        """Return the open waits of a message, or the first. Raises InvalidRequest."""
        page = decode_waits(self.query(OF_MESSAGE, *WaitQuery(*party, ticket)))
        if page.refusal:
            raise InvalidRequest(page.refusal)
        shift = timedelta(milliseconds=self.clock.shift)
        return [replace(each, since=each.since + shift, until=each.until and each.until + shift) for each in map(call_wait_of, page.waits)]

    def still_waits(self, party: Party, advice: str) -> DeadlineExceeded:
        """Return the error of an ask that is held up by a call that has left."""
        waits = [f"the {'sleep' if each.kind == 'sleep' else 'signal'} {each.name!r}" for each in self.waits_of(party)]
        return DeadlineExceeded(
            f"the actor {party} has not answered, since it waits for {', '.join(waits) or 'another actor or a postponed step'}; {advice}"
        )

    # -- time -------------------------------------------------------------------------------------------------------------------

    def after(self, seconds: float) -> int:
        """Return the value that `passed` will have so much later."""
        return self.passed + round(seconds * 1e9)

    def deadline_in(self, seconds: float) -> float:
        """Like `after`, but round up to a whole number of milliseconds, at least one."""
        return seconds if seconds == math.inf else self.passed + max(1, math.ceil(round(seconds * 1000, 1))) * 1_000_000

    def advance_to(self, end: int) -> Iterator[tuple[Party, str]]:
        """Fire each due timer, and yield its actor and its name. Handle its message then.

        The end of a sleep or a `wait_for` has the name "", and sends no message.
        """
        yield from self._fire_until(end)
        while missed := sorted(filter(None, (self._just_missed(*each) for each, origin in self.origins.items() if origin.slack))):
            for due, rank, party, name in missed:
                # The timer is checked again, since an earlier timer may have cancelled or replaced it.
                if self._just_missed(*party, name) == (due, rank, party, name):
                    self._begin_ring(party, name)
                    self.do(RingTimers(party.actor, [(party.key, name)]))
                    yield party, name
                    yield from self._fire_until(end)

    def _just_missed(self, actor: str, key: str, name: str) -> tuple[int, int, Party, str] | None:
        """Return a timer's place in line, if only the test's real time delays it."""
        timer = self.table.timers[actor].rows.get(timer_key(key, name))
        if timer is None or timer.seq or timer.due - self.origins[actor, key, name].slack > self.clock.now:
            return None
        return timer.due, self.ranks[actor, key, name], Party(actor, key), name

    def _begin_ring(self, party: Party, name: str) -> None:
        origin = self.origins[*party, name]
        if origin.stalls >= MAX_STALLS:
            raise InvalidRequest(
                f"the timer {name!r} of the actor {party} keeps being set to a time that the test has reached, since `advance` doesn't "
                "move datetime.now(); compute a later at=… from self.node.now(), or use after=… or cron=…"
            )
        self.entry += 1
        self.clock.begin_ring(origin, self.table.timers[party.actor].rows[timer_key(party.key, name)].due)

    def _fire_until(self, end: int) -> Iterator[tuple[Party, str]]:
        while (moment := self._schedule.find_next()) <= self._moment(end):
            self._move_to(max(self.passed, (moment - self.clock.began) * 1_000_000))
            filed = [(name, due) for name, timers in self.table.timers.items() for _, due in timers.due.items(high=time_key(moment + 1))]
            for name, due in sorted(filed, key=lambda each: self.ranks.get((each[0], each[1].key, each[1].name), 0)):
                # The timer is checked again, since an earlier timer may have cancelled it.
                if not self.table.timers[name].due.get(due_key(due)):
                    continue
                if due.wait:
                    self.entry += 1
                    self.clock.begin_wake()
                else:
                    self._begin_ring(Party(name, due.key), due.name)
                self._fire(name, due)
                # A timer without a `seq` has sent no message, because it was postponed.
                if due.wait or self.table.timers[name].rows[timer_key(due.key, due.name)].seq:
                    yield Party(name, due.key), due.name
        self._move_to(max(self.passed, end))  # A call that lingers may have moved the clock further.

    def _fire(self, name: str, due: Due) -> None:
        self._schedule.chosen = name, due
        self.apply(*FIRE_TIMERS)

    def _moment(self, passed: int) -> int:
        # One microsecond is added, because three advances by a third of a second fall just short of a second.
        return self.clock.began + (passed + 1000) // 1_000_000

    def _move_to(self, passed: int) -> None:
        self.passed = passed
        end = self._moment(passed)
        # The clock moves in limited steps, because the table of receipts would mistake a longer step for a wrong clock.
        while self.clock.now < end:
            self.clock.now = min(self.clock.now + MAX_STEP, end) if self.table.receipts.expiring else end
            self.table.receipts.follow(self.clock.now / 1000)
            self.table.receipts.expire(sys.maxsize)


def _error_for_letter(headers: dict[str, str]) -> CoterieError:
    """Return the error for a send that the cluster has made a dead letter."""
    reason = headers[dead_letter.PREFIX + "reason"]
    has_lost_id = CALL_HEADER in headers and dead_letter.LETTER_TICKET not in headers
    return IdConflict(reason) if has_lost_id else InvalidRequest(reason)


def without_margin[Item: (Mail, Output)](item: Item) -> Item:
    """Let a `message_id` count no longer than a cluster promises."""
    return item._replace(keep=ID_TIME + 1) if item.keep else item

"""The rules for the timers of one actor, or of all keys of one class. Pure code.

A timer is either filed under a time, or its message waits in the mailbox. So it has at most one message there. That message counts only
while the timer names it, which makes replacing and cancelling cheap. Its ids come from the timer's seed and its due time.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coterie.actors.handler_messages import REQUEUED
from coterie.proto.formats import FORMAT_11, FORMAT_12
from coterie.proto.record_batch import (
    IDENTITY_HEADER,
    PLAN_HEADER,
    REACHED_HEADER,
    RUNG_HEADER,
    SHIFT_HEADER,
    TIMER_HEADER,
    UNPLANNED_HEADER,
)
from coterie.state.durable.calls import MAX_LISTED, MAX_METHOD
from coterie.state.durable.grants import Clock
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import TICKS, Identity, Mail, Message, Plan, Tick, TimerChange, cron_in, method_in, seq_of
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import END, Tables, pack, text_key, time_key

NEVER: Final = 1 << 62
SEED_BYTES: Final = 8
# If a process could not compute the next time of a `cron` timer, the timer asks again after this many milliseconds.
REPLAN_PAUSE: Final = 60_000
WRONG_CLOCK: Final = 3_600_000  # A jump of the clock by fewer milliseconds than this must not repeat a tick of a `cron` timer.


class Timer(msgspec.Struct, array_like=True):
    """Times are milliseconds, since the epoch or between two ticks."""

    key: str
    name: str
    data: bytes
    headers: dict[str, str] | None
    due: int
    every: int
    digest: str
    generation: int  # The revision of the command that has last set the timer.
    # The time under which the timer is listed in the table `DUE`, at most `due`. A postponed timer moves in that table only when this time
    # comes, so postponing changes only one row.
    filed: int = 0
    seq: int = 0  # The number of the timer's waiting message, or 0. While that message waits, the timer is not listed in `DUE`.
    # From format 12 on, the identity of each tick comes from this seed and `due`. A seed is kept only while `due` grows, so no two ticks
    # share both. If the seed is empty, the waiting message has no such identity, and the next tick takes `_first_seed`.
    seed: bytes = b""

    @property
    def period(self) -> int | str:
        return self.every or cron_in(self.headers)

    def mail(self, arrival: float) -> Mail:
        """Return its message, which arrives at these Unix seconds."""
        headers = (self.headers or {}) | {TIMER_HEADER: str(Tick(self.generation, self.digest, self.name))}
        if self.seed and UNPLANNED_HEADER not in headers:
            # The next two headers give the tick its identity and its time. Processes of 0.8.0 already read both, since requeues and tests
            # use them, so those processes compute the same ids and the same `now` as newer ones.
            topic = TICKS + text_key(self.seed.hex(), self.name, str(self.due)).hex()
            headers[IDENTITY_HEADER] = str(Identity(topic, 1, self.due / 1000))
            headers[RUNG_HEADER] = str(max(self.due, round(arrival * 1000)))
        return Mail(self.data, headers)


def timer_row(timer: Timer | Sequence[object]) -> Sequence[object]:
    """Return the values to store. Without a seed, they are those of format 10."""
    if not isinstance(timer, Timer):  # A row that comes from a snapshot is already a sequence of values.
        return timer
    return msgspec.structs.astuple(timer)[: None if timer.seed else -1]


def _first_seed(timer: Timer) -> bytes:
    """Return a seed for a timer without one, which is the same after each restore."""
    # The seed must not change when a periodic timer is set again, but `generation` does. So such a timer uses the time at which its tick
    # was planned, if any. The milliseconds of that time or of `due` make the ids of ticks differ between clusters.
    origin = _time_in(timer, PLAN_HEADER) if timer.period else timer.generation
    return text_key(str(origin))[:SEED_BYTES]


@lru_cache(1)  # One command can set thousands of timers.
def _seed_of_command(revision: int, milliseconds: int) -> bytes:
    return text_key(str(revision), str(milliseconds))[:SEED_BYTES]


class Due(NamedTuple):
    """A timer that is filed under a time. Without a name, it is a retry or a wait."""

    time: int
    key: str
    name: str
    pause: int = 0  # The length of the pause before a key's retry, in milliseconds. It is 0 before format 11.
    wait: bytes = b""  # From format 14 on, the `OpenWait.row` of a wait that is due at this time.


def due_row(due: Sequence[object]) -> Sequence[object]:
    """Return the values to store. Without a pause, they are those of format 10."""
    return due if any(due[4:]) else due[: 4 if any(due[3:]) else 3]


# This table holds each timer under its key and its name.
TIMERS: Final = Kind[Timer](
    b"N", lambda timer: pack(timer_row(timer)), msgspec.msgpack.Decoder(Timer).decode, scope=Scope.ACTOR, salvage=REBUILT
)
# This table lists the timers, the retries of keys and the open waits by their time, then by key and name.
DUE: Final = Kind[Due](b"D", lambda due: pack(due_row(due)), msgspec.msgpack.Decoder(Due).decode, scope=Scope.ACTOR, salvage=REBUILT)
# For each timer whose message has become a dead letter, this table has the timer's generation at its first letter. The row stays until the
# timer is replaced, cancelled or deleted.
FAILED: Final = Kind[int](b"F", scope=Scope.ACTOR, salvage=REBUILT)
_OF_PLAN: Final = (PLAN_HEADER, UNPLANNED_HEADER, REACHED_HEADER)


def _without_plan(timer: Timer) -> dict[str, str]:
    return {name: value for name, value in (timer.headers or {}).items() if name not in _OF_PLAN}


def _time_in(timer: Timer, header: str) -> int:
    text = (timer.headers or {}).get(header, "").partition(" ")[0]
    return int(text[:19]) if text.isdecimal() else 0


def timer_key(key: str, name: str) -> bytes:
    return text_key(key) + text_key(name)


def due_key(due: Due) -> bytes:
    return time_key(due.time) + (due.wait or text_key(due.key, due.name))


class TimerCounts(msgspec.Struct, array_like=True):
    """How many timers call each method. Beyond the limits, a count is too low."""

    # The timers from this row on are not counted yet, since formats before 11 had no counts. None means that all are counted.
    uncounted: bytes | None
    by_method: dict[str, int] = {}

    def add(self, row: bytes, timer: Timer, step: int) -> None:
        method = method_in(timer.headers)
        if (self.uncounted is None or row < self.uncounted) and 0 < len(method) <= MAX_METHOD:
            count = self.by_method.pop(method, 0) + step
            if count > 0 and len(self.by_method) < MAX_LISTED:
                self.by_method[method] = count


class Timers:
    """The timers of one actor or class. A named actor has the key ""."""

    def __init__(self, tables: Tables, actor: str, clock: Clock) -> None:
        self._clock = clock
        self.rows = tables.open(TIMERS, text_key(actor))
        self.due = tables.open(DUE, text_key(actor))
        self.failed = tables.open(FAILED, text_key(actor))
        self.counts = TimerCounts(None if clock.format >= FORMAT_11 else b"")
        # This has, by row, the non-periodic timers whose tick was ended by the command with the revision `_ended_by`.
        self._ended: dict[bytes, Timer] = {}
        self._ended_by = 0

    def count_some(self, most: int) -> int:
        """Add some of the uncounted timers to `counts`. Returns how many."""
        assert self.counts.uncounted is not None
        rows = list(islice(self.rows.items(self.counts.uncounted), most + 1))
        self.counts.uncounted = rows.pop()[0] if len(rows) > most else None
        for row, timer in rows:
            self.counts.add(row, timer, 1)
        return len(rows)

    @property
    def next_due(self) -> int:
        first = self.due.first()
        return NEVER if first is None else first.time

    def of(self, key: str) -> Iterator[Timer]:
        prefix = text_key(key)
        return (timer for _, timer in self.rows.items(prefix, prefix + b"\xff" * 17))

    def counted(self, key: str, count: int) -> list[Timer]:
        """Like `of`, but quicker for a key that is known to have `count` timers."""
        prefix = text_key(key)
        return self.rows.values_in(prefix, prefix + b"\xff" * 17, count)

    def checked(self, key: str, message: Message) -> Message:
        """Return a message of the mailbox, without data if its timer was replaced."""
        if (tick := Tick.of(message.headers)) is None:
            return message
        counts = self.renewed(key, tick) if REQUEUED in (message.headers or ()) else self._sender(key, tick, message.seq)
        return message if counts else message._replace(data=None)

    def renewed(self, key: str, tick: Tick) -> Tick | None:
        """Return the tick for the requeue of a letter, or None if its timer was replaced."""
        row = timer_key(key, tick.name)
        if (first := self.failed.get(row)) is None or first > tick.generation:
            return None
        timer = self.rows.get(row)
        return tick if timer is None else Tick(timer.generation, timer.digest, timer.name)

    def _sender(self, key: str, tick: Tick, seq: int) -> Timer | None:
        timer = self.rows.get(timer_key(key, tick.name))
        return timer if timer is not None and timer.seq == seq else None

    # -- changes. Those that return a number say by how much the count of timers has changed -------------------------------------

    def file(self, due: Due) -> None:
        self.due.add(due_key(due), due)

    def unfile(self, due: Due) -> None:
        self.due.remove(due_key(due))

    def change(self, key: str, change: TimerChange, now: int, revision: int, may_add: bool) -> int | None:
        """Set or cancel a timer. Returns None if a new one would exceed the limit."""
        row = timer_key(key, change.name)
        before = self.rows.get(row)
        continues = before is not None and change.period and change.period == before.period and not change.anew
        if self.failed and not continues and self.failed.get(row) is not None:
            self.failed.remove(row)
        if change.data is None:
            return 0 if before is None else self._remove(before)
        if before is None and not may_add:
            return None
        due = change.at or min(now + (change.after or change.every), NEVER - 1)
        timer = Timer(key, change.name, change.data, change.headers, due, change.every, change.digest, revision)
        timer.seed = before.seed if before is not None and continues else self._seed_for(row, due)
        if before is None:
            self.rows.add(row, self._filed(timer))
            self.counts.add(row, timer, 1)
            return 1
        if before.headers != timer.headers:
            self.counts.add(row, before, -1)
            self.counts.add(row, timer, 1)
        # The shift header belongs to `due`, so a timer that keeps its due time keeps its earlier shift too.
        if continues and (SHIFT_HEADER in (before.headers or ()) or SHIFT_HEADER in (timer.headers or ())):
            timer.headers = (timer.headers or {}) | {SHIFT_HEADER: (before.headers or {}).get(SHIFT_HEADER, "0")}
        if continues and not timer.every:  # A `cron` timer keeps its waiting message, since that tick may be the only one for a month.
            timer.due = before.due
            timer.seq = before.seq
            timer.headers = _without_plan(timer) | {name: value for name, value in (before.headers or {}).items() if name in _OF_PLAN}
        elif continues:
            timer.due = before.due
            timer.seq = before.seq if change.digest == before.digest else 0
            if before.seq and not timer.seq:
                timer.due = self._next_tick(before)
        if not before.seq and before.filed <= timer.due:
            timer.filed = before.filed
        elif not timer.seq:
            if not before.seq:
                self.unfile(Due(before.filed, key, before.name))
            self._filed(timer)
        self.rows.replace(row, timer)
        return 0

    def _seed_for(self, row: bytes, due: int) -> bytes:
        """Return the seed of a new timer. One that follows its own tick inherits it."""
        ended = self._ended.pop(row, None) if self._ended_by == self._clock.revision else None
        return ended.seed if ended is not None and ended.seed and due > ended.due else self._new_seed()

    def _new_seed(self) -> bytes:
        clock = self._clock
        return _seed_of_command(clock.revision, clock.milliseconds) if clock.format >= FORMAT_12 else b""

    def _filed(self, timer: Timer) -> Timer:
        timer.filed = timer.due
        timer.seq = 0
        self.file(Due(timer.due, timer.key, timer.name))
        return timer

    def _remove(self, timer: Timer) -> int:
        if not timer.seq:
            self.unfile(Due(timer.filed, timer.key, timer.name))
        row = timer_key(timer.key, timer.name)
        self.rows.remove(row)
        self.counts.add(row, timer, -1)
        return -1

    def clear(self, key: str) -> None:
        for timer in list(self.of(key)):
            self._remove(timer)

    def forget_failed(self, key: str | None, most: int | None = None) -> None:
        """Outdate the letters of a key's timers. None: those of any key."""
        if not self.failed:
            return
        prefix = b"" if key is None else text_key(key)
        for row, _ in list(islice(self.failed.items(prefix, prefix + END), most)):
            self.failed.remove(row)

    def take(self, now: int) -> Due | None:
        """Remove the first `Due`, if its time has come. For a timer, call `fire` next."""
        first = self.due.first()
        if first is None or first.time > now:
            return None
        self.unfile(first)
        return first

    def fire(self, due: Due, now: int, seq: int, is_seeded: bool) -> Mail | None:
        """Return the message for the number `seq`, unless the timer is postponed."""
        row = timer_key(due.key, due.name)
        timer = self.rows[row]
        # A postponed timer is listed again if it is not due yet or another timer is due earlier, so late timers keep their order.
        if timer.due > min(now, self.next_due):
            self.rows.replace(row, self._filed(timer))
            return None
        if timer.headers and REACHED_HEADER in timer.headers and timer.due <= _time_in(timer, REACHED_HEADER) <= now:
            # The clock has gone back and has now caught up again, so this `cron` tick has already fired once. The message therefore only
            # asks a process for the timer's next time.
            timer.headers = _without_plan(timer) | {UNPLANNED_HEADER: timer.headers[REACHED_HEADER]}
        return self._send(row, timer, seq, is_seeded)

    def _send(self, row: bytes, timer: Timer, seq: int, is_seeded: bool) -> Mail:
        timer.seq = seq
        timer.seed = (timer.seed or _first_seed(timer)) if is_seeded else b""
        self.rows.replace(row, timer)
        return timer.mail(self._clock.time)

    def ring(self, timer: Timer, seq: int, is_seeded: bool) -> Mail:
        """Like `fire`, for a timer that is filed, and may not be due."""
        self.unfile(Due(timer.filed, timer.key, timer.name))
        mail = self._send(timer_key(timer.key, timer.name), timer, seq, is_seeded)
        headers = mail.headers or {}
        return mail._replace(headers=headers | {RUNG_HEADER: headers.get(RUNG_HEADER, str(timer.due))})

    def handled(self, key: str, message: Message, failed: Container[int] = (), notes: Notes | None = None) -> int:
        """Note that a message has left the mailbox. See `failed_mail` for `failed`."""
        if (tick := Tick.of(message.headers)) is None:
            return 0
        row = timer_key(key, tick.name)
        has_failed = seq_of(message) in failed
        if (timer := self._sender(key, tick, message.seq)) is None:
            # The requeued letter of a timer that no longer exists has now run, so its row in `failed` can go.
            if not has_failed and self.failed.get(row) == tick.generation and self.rows.get(row) is None:
                self.failed.remove(row)
            return 0
        if has_failed and self.failed.get(row) is None:
            self.failed.add(row, tick.generation)
        if not timer.period:
            if self._ended_by != self._clock.revision:
                self._ended = {}
                self._ended_by = self._clock.revision
            self._ended[row] = timer
            return self._remove(timer)
        if timer.every:
            timer.due = self._next_tick(timer)
        else:
            self._follow_plan(timer, None if notes is None else notes.plans.get(message.seq))
        self.rows.replace(row, self._filed(timer))
        return 0

    def _follow_plan(self, timer: Timer, plan: Plan | None) -> None:
        """Give a timer with `cron` its next time, or else ask a process for one."""
        now = self._clock.milliseconds
        headers = timer.headers or {}
        has_asked = UNPLANNED_HEADER in headers
        # A planned time that has already passed is used only if the timer has just asked for it. Otherwise the timer asks for a new time,
        # so that it doesn't make up for the ticks that it missed while its message waited.
        if plan is not None and (has_asked or plan.due > now):
            timer.headers = headers | {PLAN_HEADER: plan.note}
            timer.headers.pop(UNPLANNED_HEADER, None)
            timer.due = min(plan.due, NEVER - 1)
        else:
            timer.headers = {UNPLANNED_HEADER: str(now)} | headers
            timer.due = now + REPLAN_PAUSE if has_asked else now

    def _next_tick(self, timer: Timer) -> int:
        """Return the time of the next tick. Missed ones are not caught up."""
        now = self._clock.milliseconds
        return min(timer.due + timer.every * (max(0, now - timer.due) // timer.every + 1), NEVER - 1)

    def bring_forward(self, due: Due) -> None:
        """Let a periodic timer tick within one period."""
        row = timer_key(due.key, due.name)
        timer = self.rows[row]
        latest = self._clock.milliseconds + timer.every
        planned_at = _time_in(timer, PLAN_HEADER)
        # Either the earlier or the current clock may be wrong. So we accept a gap of up to two ticks rather than repeat a tick.
        is_misplanned = planned_at > latest + max(WRONG_CLOCK, 2 * (timer.due - planned_at))
        if is_misplanned:
            reached = max(planned_at, _time_in(timer, REACHED_HEADER))
            timer.headers = _without_plan(timer) | {UNPLANNED_HEADER: str(latest), REACHED_HEADER: str(reached)}
        if is_misplanned or (timer.every and timer.due > latest):
            self.unfile(due)
            timer.due = latest
            # The timer may now reach an earlier due time again, so it needs a new seed to keep the identities of its ticks distinct.
            timer.seed = self._new_seed()
            self.rows.replace(row, self._filed(timer))

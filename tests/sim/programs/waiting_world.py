"""Runs a program that sleeps or waits for signals, and judges those waits.

The node fires its own timers here, which also end the pauses before retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Iterator
from typing import Any, Final

from coterie import CallCancelled, DeadlineExceeded, GaveUp, UndecodablePayload
from coterie.state.durable.commands import FireTimers, KeyCommit
from coterie.state.durable.journal_values import EventKind, Got
from coterie.state.durable.messages import ticket_of
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, SignalOutcome
from coterie.state.durable.schedule import Schedule
from tests.sim.programs.grammar import LATENCY, Program
from tests.sim.programs.history import Span
from tests.sim.programs.process import Process
from tests.sim.programs.waiting_grammar import QUEUED
from tests.sim.programs.world import CALLEE, HORIZON, ORDER, AsyncCalls, Calls, Fault, World
from tests.sim.waiting import Begun, Moment, Stored, expected_value, has_news, is_away, leftovers, signal_for, take_signal

TICKET: Final = ticket_of(ORDER.actor, "order-1", ORDER.key)
# Each of these faults sends values to the wait "a" just before a commit.
SIGNAL_FAULTS: Final = {"signal": (7,), "unfit signal": ("extra",), "signals and crash": ("extra", 7, 8)}
REPLACEMENT: Final = 5  # The world sends this value when a message is stuck with an unfit one.
SLACK: Final = 1  # A sleep may end so many milliseconds after its time, because the clock is rounded.


class WaitingCalls(Calls):
    _world: WaitingWorld
    CallCancelled = CallCancelled
    GaveUp = GaveUp

    def nap(self, name: str, seconds: float) -> Any:
        with self.watch(name, "sleep") as span:
            self._world.reached[EventKind.SLEEP, name] = span
            self._node.sleep(name, seconds)

    def expect(self, name: str, timeout: float | None) -> Any:
        with self.watch(name, "wait_for") as span:
            self._world.reached[EventKind.WAIT_FOR, name] = span
            span.result = self._node.wait_for(name, int, timeout=timeout)
        return span.result

    def _time(self) -> int:
        return round(self._node.now().timestamp() * 1000)


class AsyncWaitingCalls(AsyncCalls, WaitingCalls):
    async def nap(self, name: str, seconds: float) -> None:
        with self.watch(name, "sleep") as span:
            self._world.reached[EventKind.SLEEP, name] = span
            await self._node.sleep(name, seconds)

    async def expect(self, name: str, timeout: float | None) -> object:
        with self.watch(name, "wait_for") as span:
            self._world.reached[EventKind.WAIT_FOR, name] = span
            span.result = await self._node.wait_for(name, int, timeout=timeout)
        return span.result

    async def patient(self, ask: Awaitable[object]) -> None:
        with contextlib.suppress(DeadlineExceeded):
            await ask


class WaitingWorld(World):
    """One run.

    Attributes:
        reached: The latest span of each sleep and `wait_for`, by its kind and name.
    """

    max_attempts = 30  # Each return of a call that has left counts too.
    calls = WaitingCalls
    async_calls = AsyncWaitingCalls

    def __init__(self, program: Program, fault: Fault) -> None:
        self.unfit = "letter" if any(value == "unfit" for _, value in program.signals) else "wait"
        super().__init__(program, fault)
        table = self.node.table
        table.schedule = Schedule(table.timers, table.clock)
        self.reached: dict[tuple[EventKind, str], Span] = {}
        self._ranks = itertools.count()
        self._begun: dict[object, Begun] = {}  # The first stored beginning of each wait, by the place of its spans.
        self._signals: list[Stored] = []
        self._queue: list[Stored] = []  # The signals of the name "q", without repeats.
        self._left: Got | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._violations: list[str] = []

    def _begin(self) -> None:
        super()._begin()
        for seconds, value in self.program.signals:
            self.loop.after(seconds, self._signal, value) if seconds else self._signal(value)

    def _do(self, command: Any) -> Any:
        result = super()._do(command)
        table = self.node.table
        if self._left is not None and is_away(table, ORDER) and has_news(table, ORDER, self._left):
            self._violations.append("asleep: the key stays away, although its call can continue")
        if self._timer is not None:
            self._timer.cancel()
        seconds = (table.schedule.find_next() - self.node.clock.now) / 1000
        self._timer = self.loop.after(max(seconds, 1e-4), self._do, FireTimers()) if seconds < HORIZON else None
        return result

    def _plan_retry(self) -> None:
        """Do nothing, since the node's timer ends the pause."""

    def _moment(self) -> Moment:
        return Moment(next(self._ranks), self.node.clock.now)

    def _signal(self, value: int | str) -> None:
        if isinstance(value, int) and value >= QUEUED:
            self._add_to_queue(value)
            return
        has_ended = self.attempts[-1].ending == "done"
        answer = self._do(signal_for(ORDER, TICKET, "a", value)).text
        if answer in (SignalOutcome.STORED, SignalOutcome.CONFLICT):
            is_right = take_signal(self._signals, Stored(self._moment(), value), answer, self.unfit == "letter") and not has_ended
        else:
            is_right = bool(self.endings)
        if not is_right:
            self._violations.append(f"answer: the signal {value!r} is {answer}")

    def _add_to_queue(self, value: int) -> None:
        answer = self._do(signal_for(ORDER, TICKET, "q", value, str(value))).text
        if answer != SignalOutcome.STORED and not (answer == SignalOutcome.TOO_LATE and self.endings):
            self._violations.append(f"answer: the signal {value!r} is {answer}")
        elif answer == SignalOutcome.STORED and all(each.value != value for each in self._queue):
            self._queue.append(Stored(self._moment(), value))

    def commit(self, process: Process, commit: KeyCommit) -> None:
        is_due = process.name != CALLEE and self.commits + 1 == self.fault.number
        for value in SIGNAL_FAULTS.get(self.fault.kind, ()) if is_due else ():
            self._signal(value)
        if is_due and self.fault.kind == "earlier cancel":
            self._cancel()
        super().commit(process, commit)
        if is_due and self.fault.kind == "signals and crash":
            self._crash(LATENCY)

    def _store(self, name: str, *commits: KeyCommit) -> None:
        notes = next((each.notes for each in commits if name != CALLEE), None)
        attempt = self.attempts[-1] if self.attempts else None
        if notes is not None and commits[0].ending:
            self._left = notes.waiting
        super()._store(name, *commits)
        if notes is not None and notes.fits:
            self.loop.after(2 * LATENCY, self._signal, REPLACEMENT)
        for wait in notes.waits if notes is not None else ():
            span = self.reached[wait.kind, wait.name]
            self._begun.setdefault(span.place, Begun.of(wait, self._moment()))
            attempt.work.append((next(self.events), span))

    def _cancel(self) -> None:
        if self.endings or not self.node.table.journals.find(ORDER, *self._identity[:2]):
            return
        process = self.process
        is_allowed = any(each.name == "open" for each in self.node.table.waits.of(ORDER))
        if self._do(CancelMessage(*ORDER, TICKET)).text == CancelOutcome.REQUESTED:
            self.loop.after(LATENCY / 2, process.change, process.turn.cancel, *self._identity[:2])
        elif is_allowed:
            self._violations.append("answer: a cancel is refused after allow_cancel")

    # -- judging ----------------------------------------------------------------------------------------------------------------

    def violations(self) -> Iterator[str]:
        yield from self._violations
        for attempt in self.attempts:
            taken = 0  # Each wait for "q" must get the value after the one that its attempt has last got.
            for span in (each for each in attempt.waits if each.kind in ("sleep", "wait_for") and each.ended and each.error is None):
                signals = {("wait_for", "a"): self._signals, ("wait_for", "q"): self._queue[taken : taken + 1]}.get(span.place[:2], [])
                yield from self._wrong_outcome(span, self._begun[span.place], signals)
                taken += span.name == "q" and span.result is not None
        if self.fault.kind == "timeout" and not any(word in self.program.text for word in ("lingers", "stays down", "breaks")):
            errors = (each.error for each in self.attempts if each.ending == "retry")
            yield from (f"overtime: an attempt fails with {each!r}" for each in errors if not isinstance(each, UndecodablePayload))
        if self.endings[-1:] == ["done"] and (left := [each for each in leftovers(self.node.table) if each.key == ORDER.key]):
            yield f"rows: the message has ended, but {left} remain"

    def _wrong_outcome(self, span: Span, begun: Begun, signals: list[Stored]) -> Iterator[str]:
        is_requeued = "letter" in self.endings  # The open waits of a dead letter continue only with the requeue.
        if span.result != (expected := expected_value(begun, signals, self.unfit == "letter")):
            yield f"signal: {span} gives {span.result!r} in place of {expected!r}"
        if span.result is None and span.now < begun.due:
            yield f"early: {span} ends {begun.due - span.now} ms before its time"
        is_alone = not any(word in self.program.text for word in ("asyncio", "gather", "group"))
        if span.kind == "sleep" and is_alone and span.now > begun.due + SLACK and not is_requeued:
            yield f"late: {span} ends {span.now - begun.due} ms after its time"

"""Continues the messages that version 0.11.0 has left half done, and judges them.

A checkout of that version runs each program, and hands over its log and what its services have done. Today's rules apply that log.
The message must then end, or stop with `PathChanged`. It must repeat no effect, and never contradict the work that has begun.
"""

from __future__ import annotations

import dataclasses
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from coterie.proto.formats import NEWEST_FORMAT
from coterie.state.commands import BreakLock
from coterie.state.durable.commands import BEGIN_FORMAT, KeyCommit
from coterie.state.durable.messages import KEYS
from coterie.state.durable.repairs import ChangeLetters, RetryActor
from tests.sim.programs import oracle
from tests.sim.programs.check import Run, is_stuck_by_its_own_error, races_a_sleep
from tests.sim.programs.grammar import LATENCY, SLOW, Program, failure_programs, mixed
from tests.sim.programs.history import Attempt, Span
from tests.sim.programs.path_grammar import path_programs
from tests.sim.programs.process import Process
from tests.sim.programs.world import CALLEE, HORIZON, ORDER, Fault, World
from tests.support.releases import COMMITS, checkout

# A message counts as stopped after so many departures in a row. The patience of a replay doubles with each, and then outlasts all timers.
STOPPED_AFTER: Final = 5


class Cut(NamedTuple):
    """A run of the earlier version, at the moment when all its processes end.

    Attributes:
        log: The time, the number of the entry, the name and the data of each command.
        runs: How often each service has begun to run.
        events: The number of the next event.
    """

    name: str
    engine: str
    log: list[tuple[int, int, str, bytes]]
    seconds: float
    runs: dict[str, int]
    endings: list[str]
    attempts: list[dict[str, Any]]
    events: int


@cache
def adoption_programs() -> list[Program]:
    """Return the programs whose code takes the same path whenever its outcomes are the same."""
    unchanged = [each for each in path_programs() if not (each.deployed or each.may_depart or "patched(" in each.text)]
    return mixed([*failure_programs(), *unchanged])


def earlier_release(root: Path) -> Path:
    return checkout(COMMITS["0.11.0"], root)


def adopted_runs(release: Path, programs: list[Program], stride: int = 1) -> Iterator[list[Run]]:
    """Yield the runs of each program, for about one of every `stride` moments."""
    for program, cuts in zip(programs, cuts_of(release, programs, stride), strict=True):
        yield [judged(AdoptedWorld(program, cut).run()) for cut in cuts]


def cuts_of(release: Path, programs: list[Program], stride: int) -> Iterator[list[Cut]]:
    command = [sys.executable, "-P", str(Path(__file__).with_name("earlier_engines.py"))]
    environment = os.environ | {"PYTHONPATH": str(release)}
    with subprocess.Popen(command, cwd=release, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        pickle.dump(([(each.text, each.is_async) for each in programs], stride), child.stdin)
        child.stdin.close()
        try:
            for _ in programs:
                yield [Cut(**each) for each in pickle.load(child.stdout)]
        finally:
            child.kill()


def _error_named(name: str) -> BaseException | None:
    return type(name, (Exception,), {})() if name else None


def _attempt_of(described: dict[str, Any]) -> Attempt:
    spans = [Span(**each | {"error": _error_named(each["error"])}) for each in described["spans"]]
    work = [(moment, spans[place]) for moment, place in described["work"]]
    return Attempt(spans, _error_named(described["error"]), described["ending"], work=work)


class AdoptedWorld(World):
    """One run from a cut on.

    Attributes:
        answers: How often each callee has committed a success, under both versions.
    """

    def __init__(self, program: Program, cut: Cut) -> None:
        super().__init__(program, Fault(f"an upgrade from {cut.name}"), cut.seconds, cut.events)
        self.cut = cut
        self.earlier = [_attempt_of(each) for each in cut.attempts]
        self.endings = cut.endings.copy()
        self.answers: Counter[str] = Counter()
        self.asked = {span.name: Span("ask", span.name, 0, 0) for attempt in self.earlier for span in attempt.waits}
        self._runs.update(cut.runs)

    @property
    def has_stopped(self) -> bool:
        return len(latest := self.attempts[-STOPPED_AFTER:]) == STOPPED_AFTER and all(each.has_departed for each in latest)

    @property
    def has_ended(self) -> bool:
        return len(self.endings) > len(self.cut.endings)

    @property
    def result(self) -> str:
        return f"{self.cut.engine} {'stopped' if self.has_stopped else 'ended' if self.has_ended else 'retried'}"

    def _begin(self) -> None:
        node = self.node
        answer = node.table.asks.on_answer

        def count(ask: Any, reply: Any) -> None:
            self.answers[ask.callee.key] += reply.kind != "error"
            answer(ask, reply)

        node.table.asks.on_answer = count
        for now, entry, op, data in self.cut.log:
            node.clock.now = now
            node.entry = entry
            node.apply(op, data)
        node.do(BEGIN_FORMAT[NEWEST_FORMAT]())
        for name in (ORDER.actor, CALLEE):
            node.do(BreakLock(KEYS + name))
        self._start_worker(CALLEE)
        # The method continues at once after a commit. If it has lost one, it continues when all callees have answered.
        self.loop.after(2 * SLOW if "before" in self.cut.name else LATENCY, self._continue)
        self.loop.after(HORIZON, self._end)

    def _continue(self) -> None:
        self._start_worker(ORDER.actor)
        self._do(RetryActor(*ORDER))
        self._do(ChangeLetters(ORDER.actor, "requeue", 1 << 30))

    def commit(self, process: Process, commit: KeyCommit) -> None:
        super().commit(process, commit)
        if self.has_stopped and commit.ending:
            self._end()


def judged(world: AdoptedWorld) -> Run:
    begun, bound = _inherited(world)
    found = [*_repeats(world), *oracle.departures(world.attempts, begun, bound, _choices(world, bound))]
    if not (world.has_ended or world.has_stopped or is_stuck_by_its_own_error(world)):
        found.append("no end: the message is retried for ever, or hangs")
    if world.has_stopped and not _may_stop(world):
        found.append("false alarm: the message stops, although its journal has all that the method has acted on")
    return Run(world, found[0] if found else "")


def _is_unstored(world: AdoptedWorld, span: Span) -> bool:
    """Return whether a step has ended with an error that its engine didn't store."""
    if span.kind != "step" or span.error is None:
        return False
    return world.cut.engine == "no options" or (world.cut.engine == "finish" and span.outcome == "ConnectionError")


def _mixed(world: AdoptedWorld, attempts: list[Attempt]) -> oracle.Choices:
    """Return the outcomes of each failed wait to which an old engine has also given another one."""
    ended = [span for attempt in attempts for span in attempt.waits if span.ended and world.cut.engine != "strict"]
    failed = {span.place for span in ended if span.error is not None}
    outcomes = {place: {span.outcome for span in ended if span.place == place} for place in failed}
    return {place: each for place, each in outcomes.items() if len(each) > 1}


def _may_stop(world: AdoptedWorld) -> bool:
    """Return whether the earlier attempts have acted on something that no journal has."""
    failures = [span for attempt in world.earlier for span in attempt.waits if span.error is not None and span.ended]
    is_unstored = any(_is_unstored(world, span) for span in failures)
    # A failed attempt could forget failures, although the journal kept the work that had followed them.
    is_forgotten = bool(failures) and any(attempt.ending in ("retry", "letter") for attempt in world.earlier)
    is_mixed = bool(_mixed(world, world.earlier))
    # A derived path lacks the times of its waits, which decide a race against a sleep.
    return world.cut.engine != "strict" and (is_unstored or is_forgotten or is_mixed or races_a_sleep(world.program))


def _repeats(world: AdoptedWorld) -> Iterator[str]:
    # The older engines stored the result of a step before the method got it. With `strict`, only further work guarantees that.
    earlier = [span for attempt in _in_both_numberings(world) for span in attempt.waits if world.cut.engine != "strict"]
    stored = {span.place for span in earlier if span.ended and span.error is None}
    for attempt in world.attempts:
        yield from (f"repeated: {span} runs, although it has a result" for _, span in attempt.work if span.place in stored)
    asks = [span for attempt in (*world.earlier, *world.attempts) for span in attempt.waits if span.kind == "ask"]
    for name, count in world.answers.items():
        if count > len({span.place for span in asks if span.name == name}):
            yield f"repeated: the callee {name!r} has succeeded {count} times"


def _inherited(world: AdoptedWorld) -> tuple[dict[object, Span], dict[object, Span]]:
    """Return the work that the earlier version has begun, and the outcomes that it has acted on."""
    begun: dict[object, Span] = {}
    bound: dict[object, Span] = {}
    for attempt in (_without_lost_tries(world, each) for each in world.earlier):
        # The older engines could give a failed wait another outcome, although work had followed it. Its earlier outcome then no longer counts.
        for span in attempt.waits:
            if span.place in bound and (span.has_worked or span.outcome not in ("nothing", bound[span.place].outcome)):
                del bound[span.place]
        latest = max((span.began for _, span in attempt.work if span.place not in begun or span.has_worked), default=0)
        begun |= {span.place: span for _, span in attempt.work}
        for span in oracle.outcomes_before(attempt, latest):
            if span.place in begun:
                bound[span.place] = span
        # A loop may have tried a step again under the same place.
        for span in attempt.waits:
            if span.place in bound and span.has_worked and span.began > bound[span.place].began:
                del bound[span.place]
    return begun, bound


def _without_lost_tries(world: AdoptedWorld, attempt: Attempt) -> Attempt:
    """Let a step's second try take the place of a first one whose error was never stored."""
    repeated = {span.name for span in attempt.waits if span.occurrence == 1}
    lost = {span.name for span in attempt.waits if span.name in repeated and not span.occurrence and _is_unstored(world, span)}
    kept = {span: span for span in attempt.spans if span.name not in lost}
    kept |= {span: dataclasses.replace(span, occurrence=0) for span in attempt.spans if span.name in lost and span.occurrence == 1}
    work = [(moment, kept[span]) for moment, span in attempt.work if span in kept]
    return dataclasses.replace(attempt, spans=[kept[span] for span in attempt.spans if span in kept], work=work)


def _in_both_numberings(world: AdoptedWorld) -> list[Attempt]:
    """Return the earlier attempts with and without their lost tries, since a replay may meet such a try or skip it."""
    return [*world.earlier, *(_without_lost_tries(world, each) for each in world.earlier)]


def _choices(world: AdoptedWorld, bound: dict[object, Span]) -> oracle.Choices:
    """Return the bound waits for which an old journal leaves several outcomes open. No such step may run again."""
    mixed = _mixed(world, _in_both_numberings(world))
    has_deadline = "group(" in world.program.text and "timeout=" in world.program.text
    has_timer = "timeout(" in world.program.text or "wait_for(" in world.program.text
    lacks_cause = any(_is_unstored(world, span) for attempt in world.earlier for span in attempt.waits)
    choices: oracle.Choices = {}
    for place, span in bound.items() if world.cut.engine != "strict" else ():
        choices[place] = {span.outcome, *mixed.get(place, ())}
        # A step whose error was never stored waits in a replay, until a timer or the deadline of an ask in its task group cancels it.
        # No engine stored the `InvalidRequest` of a try that began while the thread of the previous try still ran.
        if (has_timer or has_deadline) and (_is_unstored(world, span) or "InvalidRequest" in choices[place]):
            choices[place].add("CancelledError")
        # That step no longer fails first, so the ask that its error had cancelled reaches its deadline.
        if has_deadline and lacks_cause and span.kind == "ask" and span.outcome == "CancelledError":
            choices[place].add("DeadlineExceeded")
        # Such a step ends together with its timeout. The stored result of its first run then looks like that of a step that was in time.
        if span.service == "just misses" and span.outcome == "CancelledError":
            choices[place].add("1")
    return {place: each for place, each in choices.items() if len(each) > 1}

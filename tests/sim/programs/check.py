"""Runs a program with each fault, and judges each run."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from coterie.durable.encoding.failures import is_overtime
from tests.sim.programs import oracle
from tests.sim.programs.asked import AskedWorld
from tests.sim.programs.grammar import Program
from tests.sim.programs.waiting_grammar import SWEPT_SCRIPTS
from tests.sim.programs.waiting_world import SIGNAL_FAULTS, WaitingWorld
from tests.sim.programs.world import BLIND_INSPECTION, INSPECTIONS, MAX_ATTEMPTS, Fault, World

# A fault happens at one of so many first commits.
MAX_POINTS: Final = 16
MAX_ENDLESS_POINTS: Final = 10
MAX_WAITING_POINTS: Final = 6  # The later commits of a program that waits mostly retry its last step.
CRASHES: Final = {"crash": 1, "loss": 1, "cancel and crash": 1, "two crashes": 2, "signals and crash": 1}
MOST_DELAY: Final = 2.0  # Inspections may delay a wait by so many seconds, which is far less than any sleep that makes a call leave.


class Run(NamedTuple):
    world: World
    violation: str  # the first one, or ""

    @property
    def summary(self) -> str:
        return self.violation.partition(":")[0] or self.world.result

    def again(self) -> Run:
        return judged(type(self.world)(self.world.program, self.world.fault).run())

    def __str__(self) -> str:
        world = self.world
        earlier = (f"earlier: {attempt}" for attempt in world.earlier)
        attempts = (f"{number}. {attempt}" for number, attempt in enumerate(world.attempts, 1))
        deployed = ["is replaced by", world.program.after_deploy.source] if world.program.deployed else []
        signals = [f"gets the signals {world.program.signals}"] if world.program.signals else []
        title = f"program {world.program.id} with {world.fault}: {self.violation}"
        return "\n".join([title, world.program.source, *deployed, *signals, *earlier, *attempts])


def runs_of(program: Program, stride: int = 1, kind: type[World] | None = None) -> Iterator[Run]:
    """Run it without a fault, and then with one of every `stride` faults."""
    kind = kind or (AskedWorld if program.is_ask else World if program.signals is None else WaitingWorld)
    first = kind(program, Fault()).run()
    yield judged(first)
    for fault in _faults_for(first)[int(program.id, 16) % stride :: stride]:
        yield judged(kind(program, fault).run())


def _faults_for(first: World) -> list[Fault]:
    program = first.program
    kinds = ["crash", "loss", "stop", "cancel", "cancel and crash", "two crashes"]
    points = MAX_POINTS if first.endings else MAX_ENDLESS_POINTS
    others = [Fault("timeout", 8), Fault("timeout", 11)]
    if program.signals is not None:
        kinds += ["earlier cancel", *(SIGNAL_FAULTS if 'expect("a"' in program.text else ())]
        kinds = kinds if program.signals in SWEPT_SCRIPTS else ["loss"]
        points = MAX_WAITING_POINTS
        others = [Fault("timeout", 11), *inspections_for(program)]
    faults = [Fault(kind, number + 1) for kind in kinds for number in range(min(first.commits, points))]
    return [Fault("bug", 1), Fault("bug", 2), *faults, *(others if program.is_async else ())]


def inspections_for(program: Program) -> list[Fault]:
    # Only an inspection can tell that a task is in `asyncio.sleep`.
    return [each for each in INSPECTIONS if each != BLIND_INSPECTION or "sleep(" not in program.text]


def judged(world: World) -> Run:
    found = [*world.violations(), *oracle.violations(world.attempts, CRASHES.get(world.fault.kind, 0))]
    if not world.endings and not is_stuck_by_its_own_error(world):
        found.append("no end: the message is retried for ever, or hangs")
    if any(attempt.has_departed for attempt in world.attempts) and not (world.program.may_depart or races_a_sleep(world.program)):
        found.append("false alarm: an attempt has failed with PathChanged")
    if world.fault in INSPECTIONS:
        found += _missed_outcomes(world)
    if world.endings and world.attempts[-1].ending in ("done", "letter"):
        found += _faults_of_history(world)
    return Run(world, found[0] if found else "")


def _missed_outcomes(world: World) -> Iterator[str]:
    """Compare a run with the one in which the call is inspected only at rest."""
    calm = type(world)(world.program, Fault()).run()
    times = _first_beginnings(world)
    for place, expected in _first_beginnings(calm).items():
        if (found := times.get(place, math.inf)) > expected + MOST_DELAY:
            yield f"overslept: {place} begins after {found:.1f} s, in place of {expected:.1f} s"
    # Each outcome may cost one replay, and so may each signal that doesn't fit.
    outcomes = {span.place for attempt in world.attempts for span in attempt.waits if span.ended}
    drops = sum(isinstance(value, str) for _, value in world.program.signals or ())
    if len(world.attempts) > len(calm.attempts) + len(outcomes) + drops:
        yield f"restless: it has {len(world.attempts)} attempts, in place of {len(calm.attempts)}"


def _first_beginnings(world: World) -> dict[object, float]:
    return {span.place: span.began_at for attempt in reversed(world.attempts) for span in attempt.waits}


def _faults_of_history(world: World) -> Iterator[str]:
    """Check that the history has a suspect exactly if an effect may have been repeated."""
    rows = world.node.table.histories["order"]
    has_crashed = world.fault.kind in CRASHES
    has_alert = any(attempt.alerts for attempt in world.attempts)
    cut_off: set[object] = set()
    for attempt in world.attempts:
        steps = [span for span in attempt.spans if span.kind == "step" and span.has_worked]
        if not rows.suspects and (has_alert or any(span.place in cut_off for span in steps)):
            yield "unrecorded: it may have repeated an effect, but has no record"
        if has_crashed and attempt.ending == "interrupted":
            cut_off.update(span.place for span in steps if span.ended is None and not span.failures)
    starts = [span.name for attempt in world.attempts for _, span in attempt.work if span.kind == "step"]
    has_repeat = len(set(starts)) < len(starts)
    stopped = [span for attempt in world.attempts if attempt.ending == "interrupted" for span in attempt.spans]
    # A retry begins a cancelled step again if no work has followed it, even if it cancels that step before its function runs.
    for attempt in (each for each in world.attempts if each.ending == "retry"):
        cancelled = [span for span in attempt.spans if span.outcome == "CancelledError"]
        stopped += [span for span in cancelled if all(later.began < span.ended for _, later in attempt.work)]
    has_cut_step = any(span.kind == "step" and not isinstance(span.error, Exception | None) and span.has_worked for span in stopped)
    if rows.suspects and not (has_crashed or has_cut_step or has_repeat or has_alert):
        yield "suspected: no attempt was lost or reported, but it has a record"
    if rows.drafts:
        yield "leak: the draft has outlasted its message"


def races_a_sleep(program: Program) -> bool:
    """Return whether a quick replay can leave the path, so that only a paced one ends."""
    return "sleep(" in program.text and "asyncio." in program.text and program.signals is None


def is_stuck_by_its_own_error(world: World) -> bool:
    """Return whether each attempt meets a stored failure, and then raises."""
    if len(world.attempts) < 2:
        return False
    last = world.attempts[-2]  # The end of the run may have cut off the very last one.
    if last.ending != "retry" or last.has_departed:
        return False
    # The sleeps alone can outlast the timeout of the class.
    if world.fault.kind == "timeout" and "sleep(" in world.program.text and last.error is not None and is_overtime(last.error):
        return True
    if len(world.attempts) < MAX_ATTEMPTS or world.program.signals is not None:
        return False
    may_raise = "keep " not in world.program.text and "pay " not in world.program.text
    return may_raise and any(span.error is not None and span.ended and not span.has_worked for span in last.waits)

"""Runs a program with each fault, and compares its endings with those of version 0.9.0."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from coterie.proto.formats import NEWEST_FORMAT
from tests.sim.programs import strict_oracle
from tests.sim.programs.grammar import Program, programs
from tests.sim.programs.oracle import violations
from tests.sim.programs.waiting_grammar import SWEPT_SCRIPTS
from tests.sim.programs.world import MAX_ATTEMPTS, Fault, World

RECORDING: Final = Path(__file__).parents[2] / "data" / "program_endings.json"
MAX_POINTS: Final = 10  # commits. Only endless retries have many more
MAX_STRICT_POINTS: Final = 16  # A strict message also commits each failed try.
MAX_WAITING_POINTS: Final = 6  # The later commits of a program that waits mostly retry its last step.
CRASHES: Final = {"crash": 1, "loss": 1, "cancel and crash": 1, "two crashes": 2, "signals and crash": 1}
IS_0_9: Final = NEWEST_FORMAT == 12


class Run(NamedTuple):
    world: World
    violation: str  # the first one, or ""

    def again(self) -> Run:
        program = self.world.program
        return _judge_of(program)(type(self.world)(program, self.world.fault).run())

    def __str__(self) -> str:
        world = self.world
        attempts = (f"{number}. {attempt}" for number, attempt in enumerate(world.attempts, 1))
        deployed = ["is replaced by", world.program.after_deploy.source] if world.program.deployed else []
        signals = [f"gets the signals {world.program.signals}"] if world.program.signals else []
        title = f"program {world.program.id} with {world.fault}: {self.violation}"
        return "\n".join([title, world.program.source, *deployed, *signals, *attempts])


def released_programs() -> list[Program]:
    return [program for program in programs() if not program.gives_up]


def _digest() -> str:
    return hashlib.sha256("".join(program.id for program in released_programs()).encode()).hexdigest()[:16]


def record() -> None:
    assert IS_0_9, "only version 0.9.0 may write the recording; see `python -m tests.sim.programs --help`"
    endless = [program.id for program in released_programs() if not World(program, Fault()).run().endings]
    RECORDING.write_text(json.dumps({"programs": _digest(), "endless": endless}) + "\n")


@cache
def _ending_on_0_9() -> set[str]:
    recording = json.loads(RECORDING.read_text())
    assert recording["programs"] == _digest(), "the programs have changed; see `python -m tests.sim.programs --help`"
    return {program.id for program in released_programs()} - set(recording["endless"])


def runs_of(program: Program, stride: int = 1, judge: Callable[[World], Run] | None = None) -> Iterator[Run]:
    """Run it without a fault, and then with one of every `stride` faults."""
    if program.signals is not None:
        yield from _waiting_runs(program, stride)
        return
    judge = judge or _judge_of(program)
    first = World(program, Fault()).run()
    yield judge(first)
    kinds = ["crash", "loss", "stop"]
    if not IS_0_9:
        kinds += ["cancel", "cancel and crash"]
        if judge is judged_strictly:
            kinds.append("two crashes")
        elif not program.gives_up:
            kinds.append("upgrade")
    points = min(first.commits, MAX_STRICT_POINTS if program.is_strict and first.endings else MAX_POINTS)
    faults = [Fault(kind, number + 1) for kind in kinds for number in range(points)]
    if program.is_async:
        faults += [Fault("timeout", 8), Fault("timeout", 11)]
    for fault in [Fault("bug", 1), Fault("bug", 2), *faults][int(program.id, 16) % stride :: stride]:
        yield judge(World(program, fault).run())


def _waiting_runs(program: Program, stride: int) -> Iterator[Run]:
    # Version 0.9.0 imports this module too, and lacks what that world needs.
    from tests.sim.programs.waiting_world import SIGNAL_FAULTS, WaitingWorld

    first = WaitingWorld(program, Fault()).run()
    yield judged_with_waits(first)
    kinds = ["crash", "loss", "stop", "cancel", "earlier cancel", "cancel and crash", "two crashes"]
    kinds += SIGNAL_FAULTS if 'expect("a"' in program.text else ()
    if program.signals not in SWEPT_SCRIPTS:
        kinds = ["loss"]
    faults = [Fault(kind, number + 1) for kind in kinds for number in range(min(first.commits, MAX_WAITING_POINTS))]
    if program.is_async:
        faults.append(Fault("timeout", 11))
    for fault in [Fault("bug", 1), Fault("bug", 2), *faults][int(program.id, 16) % stride :: stride]:
        yield judged_with_waits(WaitingWorld(program, fault).run())


def judged_with_waits(world: Any) -> Run:
    found = [*world.violations(), *strict_oracle.violations(world.attempts, CRASHES.get(world.fault.kind, 0))]
    if not world.endings:
        found.append("no end: the message is retried for ever, or hangs")
    if any(attempt.has_departed for attempt in world.attempts):
        found.append("false alarm: an attempt has failed with PathChanged")
    return Run(world, found[0] if found else "")


def runs_with_finish(program: Program, stride: int = 1) -> Iterator[Run]:
    """Run a program with `finish=True`, but judge it by the strict rules."""
    if "attempts=" not in program.text and "patched(" not in program.text + program.deployed:  # These need the strict rules.
        yield from runs_of(program._replace(is_strict=False), stride, judged_strictly)


def _judge_of(program: Program) -> Callable[[World], Run]:
    if program.signals is not None:
        return judged_with_waits
    return judged_strictly if program.is_strict else _judged


def judged_strictly(world: World) -> Run:
    """Judge a run by the strict rules, whichever rules its class has."""
    found = list(strict_oracle.violations(world.attempts, CRASHES.get(world.fault.kind, 0)))
    if not world.endings and not _is_stuck_by_its_own_error(world):
        found.append("no end: the message is retried for ever, or hangs")
    if any(attempt.has_departed for attempt in world.attempts) and not (world.program.may_depart or _races_a_sleep(world.program)):
        found.append("false alarm: an attempt has failed with PathChanged")
    return Run(world, found[0] if found else "")


def _races_a_sleep(program: Program) -> bool:
    """Return whether a quick replay can leave the path, so that only a paced one ends."""
    return "sleep(" in program.text and "asyncio." in program.text


def _is_stuck_by_its_own_error(world: World) -> bool:
    """Return whether each attempt meets a stored failure, and then raises."""
    if len(world.attempts) < MAX_ATTEMPTS:
        return False
    last = world.attempts[-2]  # The end of the run may have cut off the very last one.
    if last.ending != "retry" or last.has_departed:
        return False
    if world.fault.kind == "timeout" and "sleep(" in world.program.text:  # The sleeps alone can outlast the timeout of the class.
        return True
    may_raise = "keep " not in world.program.text and "pay " not in world.program.text
    return may_raise and any(span.error is not None and span.ended and not span.has_worked for span in last.waits)


def _judged(world: World) -> Run:
    found = list(violations(world.attempts))
    if not world.endings and _must_end(world):
        found.append("no end: the message is retried for ever, or hangs")
    if world.endings and not IS_0_9 and world.fault.kind != "upgrade":
        found += _faults_of_history(world)
    return Run(world, found[0] if found else "")


def _faults_of_history(world: World) -> Iterator[str]:
    rows = world.node.table.histories["order"]
    if world.attempts[-1].ending not in ("done", "letter"):  # its requeue is endless
        return
    has_crashed = world.fault.kind in CRASHES
    cut_off: set[tuple[str, str, int]] = set()
    for attempt in world.attempts:
        steps = [span for span in attempt.spans if span.kind == "step" and span.has_worked]
        if not rows.suspects and (attempt.alerts or any(span.place in cut_off for span in steps)):
            yield "unrecorded: it may have repeated an effect, but has no record"
        # Its own error was stored before the crash, and a step that has raised may run again without a record.
        cut_off -= {span.place for span in attempt.spans if not span.has_worked and span.outcome in ("Refused", "ConnectionError")}
        if has_crashed and attempt.ending == "interrupted":
            cut_off.update(span.place for span in steps if span.ended is None)
    stopped = [span for attempt in world.attempts if attempt.ending == "interrupted" for span in attempt.spans]
    has_cut_step = any(span.kind == "step" and not isinstance(span.error, Exception | None) and span.has_worked for span in stopped)
    starts = [span.place for attempt in world.attempts for span in attempt.spans if span.kind == "step" and span.has_worked]
    has_repeat = len(set(starts)) < len(starts)
    if has_repeat and not rows.suspects and not any(attempt.is_before_upgrade for attempt in world.attempts):
        yield "unrecorded: a step has run twice, but it has no record"
    has_repeat |= len({name for _, name, _ in starts}) < len(starts)  # a loop may have tried a failed step again
    if rows.suspects and not (has_crashed or has_cut_step or has_repeat or any(attempt.alerts for attempt in world.attempts)):
        yield "suspected: no attempt was lost or reported, but it has a record"
    if rows.drafts:
        yield "leak: the draft has outlasted its message"


def _must_end(world: World) -> bool:
    program = world.program
    if program.gives_up or world.fault.kind.startswith("cancel"):
        # These failures always stay, so a method that turns them into unexpected errors is retried for ever.
        return "Error" not in program.text
    if 'ask("a", "hangs and breaks"' in program.text and "raise TimeoutError" in program.text:
        return False  # a failed callee stays failed. Version 0.9.0 ran it again, because of the class of that error
    has_refusal = any((span.kind, span.outcome) == ("ask", "Refused") for span in world.attempts[-1].waits)
    if has_refusal and "Error" in program.text and world.fault != Fault():
        return False  # the recording has no faults. One can let the method see a refusal, which is final in version 0.9.0 too
    return program.id in _ending_on_0_9()

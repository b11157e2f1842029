"""Runs a program with each fault, and compares its endings with those of version 0.9.0."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from coterie.proto.formats import NEWEST_FORMAT
from tests.sim.programs.grammar import Program, programs
from tests.sim.programs.oracle import violations
from tests.sim.programs.world import Fault, World

RECORDING: Final = Path(__file__).parents[2] / "data" / "program_endings.json"
MAX_POINTS: Final = 10  # commits. Only endless retries have many more
IS_0_9: Final = NEWEST_FORMAT == 12


class Run(NamedTuple):
    world: World
    violation: str  # the first one, or ""

    def again(self) -> Run:
        return _judged(World(self.world.program, self.world.fault).run())

    def __str__(self) -> str:
        world = self.world
        attempts = (f"{number}. {attempt}" for number, attempt in enumerate(world.attempts, 1))
        return "\n".join([f"program {world.program.id} with {world.fault}: {self.violation}", world.program.source, *attempts])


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


def runs_of(program: Program, stride: int = 1) -> Iterator[Run]:
    """Run it without a fault, and then with one of every `stride` faults."""
    first = World(program, Fault()).run()
    yield _judged(first)
    kinds = ["crash", "loss", "stop"]
    if not IS_0_9:
        kinds += ["cancel", "cancel and crash"] if program.gives_up else ["cancel", "cancel and crash", "upgrade"]
    faults = [Fault(kind, number + 1) for kind in kinds for number in range(min(first.commits, MAX_POINTS))]
    if program.is_async:
        faults += [Fault("timeout", 8), Fault("timeout", 11)]
    for fault in [Fault("bug", 1), Fault("bug", 2), *faults][int(program.id, 16) % stride :: stride]:
        yield _judged(World(program, fault).run())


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
    has_crashed = world.fault.kind in ("crash", "loss", "cancel and crash")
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

"""Runs programs under the engines of version 0.11.0, and reports each moment at which an upgrade could find them.

This script runs in a checkout of that version, and imports its `coterie` and its `tests`. `adopted` starts it.
Standard input has one pickle, with the programs and the stride. Standard output gets one for each program, with built-in types only.
"""

from __future__ import annotations

import itertools
import logging
import pickle
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any, Final
from unittest import mock

from coterie.durable.definition import ActorClass, CallOptions
from coterie.durable.turns.surroundings import Surroundings
from tests.sim.programs import process, world
from tests.sim.programs.grammar import Program
from tests.sim.programs.world import CALLEE, Fault, World

ENGINES: Final = {"no options": {}, "finish": {"finish": True}, "strict": {"finish": True, "strict": True}}
MAX_POINTS: Final = 14  # Only the first commits of a run count, since later ones mostly repeat a retry.
# A run of the earlier version may have had its own trouble before the upgrade.
TROUBLES: Final = (Fault(), Fault("bug", 1), Fault("crash", 2), Fault("cancel", 2))


@cache
def _definition(cls: Any, engine: str) -> ActorClass:
    return ActorClass(cls, options=CallOptions(**ENGINES[engine]))


class CutWorld(World):
    """Keeps its log, and describes itself before and after each commit of the method."""

    def __init__(self, program: Program, fault: Fault, engine: str, is_chosen: Iterator[bool]) -> None:
        super().__init__(program._replace(is_strict=engine == "strict"), fault)
        self.cuts: list[dict[str, Any]] = []
        self._engine = engine
        self._is_chosen = is_chosen
        self._log: list[tuple[int, int, str, bytes]] = []
        self._apply = self.node.apply
        self.node.apply = self._record
        self._depth = 0

    def run(self) -> CutWorld:
        def surroundings(*args: Any, **fields: Any) -> Surroundings:
            return Surroundings(*args, **fields | {"finish": self._finishes})

        surroundings._fields = Surroundings._fields
        definition = mock.patch.object(world, "_definition", lambda cls, *_: _definition(cls, self._engine))
        with definition, mock.patch.object(process, "Surroundings", surroundings):
            super().run()
        return self

    @property
    def _finishes(self) -> bool:
        return "finish" in ENGINES[self._engine]

    def _record(self, op: str, data: bytes) -> bytes:
        if not self._depth:  # A `LocalNode` adds the inner commands by itself.
            self._log.append((self.node.clock.now, self.node.entry, op, data))
        self._depth += 1
        try:
            return self._apply(op, data)
        finally:
            self._depth -= 1

    def _do(self, command: Any) -> Any:
        return super()._do(command._replace(finish=self._finishes) if hasattr(command, "finish") else command)

    def commit(self, sender: process.Process, commit: Any) -> None:
        if sender.name == CALLEE:
            super().commit(sender, commit)
            return
        self._cut(f"before commit {self.commits + 1}")
        super().commit(sender, commit)
        self._cut(f"after commit {self.commits}")
        if self.commits >= MAX_POINTS:
            self._end()

    def _cut(self, moment: str) -> None:
        if self._is_over or self.commits < self.fault.number or not next(self._is_chosen):
            return
        trouble = "" if self.fault == Fault() else f", with {self.fault.kind} {self.fault.number}"
        cut = {
            "name": f"{self._engine}{trouble}, {moment}",
            "engine": self._engine,
            "log": self._log.copy(),
            "seconds": self.loop.time(),
            "runs": dict(self._runs),
            "endings": self.endings.copy(),
            "attempts": [_described(each) for each in self.attempts],
            "events": next(self.events),
        }
        self.cuts.append(cut)


def _described(attempt: Any) -> dict[str, Any]:
    names = ("kind", "name", "occurrence", "began", "ended", "service", "result", "has_worked")
    spans = [{name: getattr(span, name) for name in names} | {"error": _class_of(span.error)} for span in attempt.spans]
    work = [(moment, attempt.spans.index(span)) for moment, span in attempt.work if span in attempt.spans]
    return {"spans": spans, "work": work, "ending": attempt.ending, "error": _class_of(attempt.error)}


def _class_of(error: BaseException | None) -> str:
    return "" if error is None else type(error).__name__


def _cuts_of(program: Program, stride: int) -> Iterator[dict[str, Any]]:
    # The stride chooses among whole runs too, since a run takes longer here than each of its cuts takes later.
    runs = [(engine, fault) for engine in ENGINES for fault in TROUBLES if _can_run(program, engine, fault)]
    run_stride = min(stride, 5)
    offset = int(program.id, 16)
    is_chosen = (number % (stride // run_stride) == 0 for number in itertools.count(offset))
    for engine, fault in runs[offset % run_stride :: run_stride]:
        yield from CutWorld(program, fault, engine, is_chosen).run().cuts


def _can_run(program: Program, engine: str, fault: Fault) -> bool:
    if engine == "strict":  # Its journals have paths already, so one run is enough.
        return fault == Fault()
    needs_finish = program.gives_up or fault.kind == "cancel"
    return "attempts=" not in program.text and (engine == "finish" or not needs_finish)


def main() -> None:
    logging.disable()
    programs, stride = pickle.load(sys.stdin.buffer)
    for text, is_async in programs:
        pickle.dump(list(_cuts_of(Program(text, is_async), stride)), sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()

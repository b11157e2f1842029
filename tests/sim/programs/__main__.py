"""Run the small programs, and print the first run of each that breaks a rule.

The set "adopted" begins programs under version 0.11.0, so it takes a git clone.
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from tests.sim.programs.adopted import adopted_runs, adoption_programs, earlier_release
from tests.sim.programs.asked import asked_programs
from tests.sim.programs.check import Run, runs_of
from tests.sim.programs.grammar import failure_programs
from tests.sim.programs.long_calls import TimedWorld, task_programs, task_runs, timed_programs
from tests.sim.programs.path_grammar import path_programs
from tests.sim.programs.showing_world import ShowingWorld
from tests.sim.programs.waiting_grammar import waiting_programs

SETS: Final = {
    "failures": failure_programs,
    "paths": path_programs,
    "waiting": waiting_programs,
    "asks": asked_programs,
    "showing": lambda: waiting_programs()[::7],
    "tasks": task_programs,
    "timeouts": timed_programs,
    "adopted": adoption_programs,
}
# These sets have worlds of their own.
RUNS: Final = {"showing": partial(runs_of, kind=ShowingWorld), "tasks": task_runs, "timeouts": partial(runs_of, kind=TimedWorld)}


def _runs(name: str, ids: tuple[str, ...], stride: int) -> Iterator[list[Run]]:
    """Yield the runs of each chosen program of a set."""
    chosen = [each for each in SETS[name]() if each.id.startswith(ids)]
    if name != "adopted":
        yield from (list(RUNS.get(name, runs_of)(program, stride)) for program in chosen)
    elif chosen:
        with tempfile.TemporaryDirectory() as root:
            yield from adopted_runs(earlier_release(Path(root)), chosen, stride)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ids", nargs="*", default=[""], help="run only the programs whose ids begin like this")
    parser.add_argument("--set", choices=SETS, action="append", help="run only this set; may be repeated")
    parser.add_argument("--stride", type=int, default=1, help="try only one of so many faults")
    options = parser.parse_args()
    logging.disable()
    has_failed = False
    for name in options.set or SETS:
        programs = 0
        counts: Counter[str] = Counter()
        for runs in _runs(name, tuple(options.ids), options.stride):
            programs += 1
            counts.update(run.summary for run in runs)
            if failed := [run for run in runs if run.violation]:
                has_failed = True
                print(failed[0], end="\n\n", flush=True)
        print(f"{name}: {programs:,} programs, {counts.total():,} runs: {dict(counts)}", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())

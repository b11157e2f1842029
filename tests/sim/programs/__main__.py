"""Run the small programs, and print the first run of each that breaks a rule.

After a change of the programs, record which of them end on version 0.9.0:

    git worktree add ../old f6d49fc6
    cp -r tests/sim/programs ../old/tests/sim/
    (cd ../old && python -m tests.sim.programs --record)
    cp ../old/tests/data/program_endings.json tests/data/
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter
from typing import Final

from tests.sim.programs.check import IS_0_9, record, released_programs, runs_of, runs_with_finish
from tests.sim.programs.grammar import programs
from tests.sim.programs.strict_grammar import converted_programs, strict_programs
from tests.sim.programs.waiting_grammar import waiting_programs

SETS: Final = {"finish": programs, "strict": strict_programs, "converted": converted_programs, "waiting": waiting_programs}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ids", nargs="*", default=[""], help="run only the programs whose ids begin like this")
    parser.add_argument("--record", action="store_true", help="write tests/data/program_endings.json")
    parser.add_argument("--set", choices=SETS, help="run only these; 'converted' runs the programs of 'finish' with strict=True")
    parser.add_argument("--as-finish", action="store_true", help="run with finish=True, but judge by the strict rules")
    parser.add_argument("--stride", type=int, default=1, help="try only one of so many faults")
    options = parser.parse_args()
    logging.disable()
    if options.record:
        record()
        return 0
    listed = (
        released_programs() if IS_0_9 else SETS[options.set]() if options.set else [*programs(), *strict_programs(), *waiting_programs()]
    )
    chosen = [each for each in listed if each.id.startswith(tuple(options.ids))]
    counts: Counter[str] = Counter()
    for program in chosen:
        runs = list((runs_with_finish if options.as_finish else runs_of)(program, options.stride))
        counts.update(run.violation.partition(":")[0] or "passed" for run in runs)
        if failed := [run for run in runs if run.violation]:
            print(failed[0], end="\n\n", flush=True)
    print(f"{len(chosen):,} programs, {counts.total():,} runs: {dict(counts)}")
    return int(counts.total() != counts["passed"])


if __name__ == "__main__":
    sys.exit(main())

"""Flips single bits in page headers and pointers: `make chaos-bits`.

One data directory has rows in every table, and the other one comes from an earlier release. After each flip, a child process reads
through the product's classes. A read may be refused or crash, but no answer may be wrong.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import os
import random
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from enum import IntEnum
from pathlib import Path

from coterie.actors.errors import StorageError
from tests.chaos.damage import stores
from tests.chaos.damage.files import Harm
from tests.chaos.damage.pages import Places
from tests.chaos.damage.reads import Intact, Read, Reader, Wrong

BUILDERS = {"every-table": stores.with_every_table, "upgraded": stores.upgraded}
LOOP_SECONDS = 3.0  # of processor time, after which a child counts as crashed


class Verdict(IntEnum):
    """The exit code of a child. A signal and an unexpected exception count as a crash."""

    RIGHT = 0
    REFUSED = 10
    CRASHED = 11
    SILENTLY_WRONG = 12


def sweep(directory: Path, bits: int, rng: random.Random) -> Counter[Verdict]:
    """Judge each flip in a copy of the directory, and print those with a wrong answer."""
    verdicts: Counter[Verdict] = Counter()
    places = Places(directory)
    with tempfile.TemporaryDirectory(prefix="sweep-") as scratch:
        copy = shutil.copytree(directory, Path(scratch, "copy"))
        intact = Intact(copy)
        for _ in range(bits):
            place, harm = places.choose(rng)
            reads = intact.reads_through(place, rng)
            with (copy / harm.store / "data.mdb").open("r+b") as file:  # Emptying the file first would wait for the disk.
                file.truncate(file.write(places.files[harm.store]))
            harm.apply(copy)
            if not (child := os.fork()):
                verdict = Verdict.CRASHED
                try:
                    verdict = _judge(copy, harm, intact, reads)
                except Wrong as wrong:
                    verdict = Verdict.SILENTLY_WRONG
                    print(f"{directory.name}: {harm} (bit {harm.bit}, table {place.table!r}): {wrong}", flush=True)
                finally:
                    os._exit(verdict)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            verdicts[Verdict.CRASHED if code < 0 else Verdict(code)] += 1
    return verdicts


def _judge(directory: Path, harm: Harm, intact: Intact, reads: list[Read]) -> Verdict:
    """Run in the child. Raises Wrong."""
    gc.disable()  # A collection would copy the parent's memory.
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # for LMDB's failed assertions
    signal.setitimer(signal.ITIMER_VIRTUAL, LOOP_SECONDS)
    reader = Reader(directory)
    try:
        getattr(reader, harm.store)
    except StorageError:
        return Verdict.REFUSED
    answered = [intact.is_answered(reader, read) for read in reads]
    return Verdict.RIGHT if all(answered) and not reader.reported else Verdict.REFUSED


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bits", type=int, default=10_000, help="for both directories together")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--home", type=Path, help="keeps the directories, and uses them again. Only then does a seed repeat a run")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    home = options.home or Path(tempfile.mkdtemp(prefix="sweep-"))
    home.mkdir(exist_ok=True)
    wrong = 0
    for number, (name, build) in enumerate(BUILDERS.items()):
        if not (home / name).exists():
            build(home / name)
        began = time.monotonic()
        verdicts = sweep(home / name, len(range(number, options.bits, len(BUILDERS))), random.Random(f"{options.seed} {name}"))
        counts = ", ".join(f"{verdicts[each]} {each.name.lower().replace('_', ' ')}" for each in Verdict)
        print(f"{name}: {counts} ({time.monotonic() - began:.0f} s)", flush=True)
        wrong += verdicts[Verdict.SILENTLY_WRONG]
    if wrong:
        sys.exit(f"failed: {wrong} flips were SILENTLY WRONG; repeat them with --home {home}")
    if options.home is None:
        shutil.rmtree(home)
    print("passed")


if __name__ == "__main__":
    main()

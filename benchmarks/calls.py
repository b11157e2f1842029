"""Counts the Python calls for one ask to a key, in each process. `python -m benchmarks.calls`.

A resumed generator or coroutine counts as a call, and a function in C doesn't.
The counts include periodic work and depend on the size of batches, so they vary on a busy machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks.common import TIMEOUT, Process
from tests.support.ports import free_entry
from tests.support.waiting import eventually

APP = Path(__file__).with_name("calls_app.py")
ROLES = ("node", "worker", "sender")
KEYS = 2500
THREADS = 32
LOADED_ASKS = 1600
IDLE_ASKS = 100  # and as many to warm up

Calls = dict[str, dict[str, float]]  # role -> function -> calls for one ask


def start(python: str, stack: contextlib.ExitStack) -> dict[str, Process]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    settings = json.dumps({"hosts": free_entry(), "data_dir": str(directory)})
    processes = {}
    for role in ROLES:
        # With -I, a Python imports the version that is installed for it, whatever the directory and the environment are.
        processes[role] = Process(role, [python, "-I", str(APP), role, settings], quiet=True)
        stack.callback(processes[role].kill)
        processes[role].ask("{}")
        # A worker that finds no node would start one, whose calls nobody counts.
        eventually(lambda: any(path.is_socket() for path in directory.iterdir()), "the node listens", TIMEOUT)
    return processes


def count_calls(processes: dict[str, Process], keys: list[str], threads: int, with_ids: bool) -> Calls:
    """Ask keys that have no state yet, and check the answers."""
    for process in processes.values():
        process.ask("{}")
    total = int(processes["sender"].ask(json.dumps({"keys": keys, "threads": threads, "with_ids": with_ids})))
    for process in processes.values():
        process.send("{}")
    counts = {role: json.loads(process.receive()) for role, process in processes.items()}
    expected = sum(asks * (asks + 1) // 2 for asks in Counter(keys).values())
    if total != expected:
        raise RuntimeError(f"the answers add up to {total} instead of {expected}")
    return {role: {function: count / len(keys) for function, count in counts[role].items()} for role in ROLES}


def measure(python: str, with_ids: bool) -> dict[str, Calls]:
    random_keys = [f"k{number}" for number in random.Random(1).choices(range(KEYS), k=LOADED_ASKS)]
    with contextlib.ExitStack() as stack:
        processes = start(python, stack)
        count_calls(processes, [f"warm{number}" for number in range(IDLE_ASKS)], THREADS, with_ids)
        idle = count_calls(processes, [f"new{number}" for number in range(IDLE_ASKS)], 1, with_ids)
        return {"under load": count_calls(processes, random_keys, THREADS, with_ids), "idle": idle}


def print_functions(title: str, calls: Calls, top: int) -> None:
    for role, functions in calls.items():
        print(f"{title}, {role}")
        for function in sorted(functions, key=functions.__getitem__, reverse=True)[:top]:
            print(f"{functions[function]:9.2f}  {function}")
        print()


def print_totals(rows: dict[str, Calls]) -> None:
    print(f"{'Python calls for one ask':26}" + "".join(f"{column:>8}" for column in (*ROLES, "all")))
    for title in sorted(rows):
        totals = [sum(rows[title][role].values()) for role in ROLES]
        print(f"{title:26}" + "".join(f"{total:8.0f}" for total in (*totals, sum(totals))))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the version that is installed for this Python")
    parser.add_argument("--top", type=int, default=0, metavar="N", help="list the N most-called functions of each process")
    parser.add_argument("--ids", action="store_true", help="give each ask a message_id")
    options = parser.parse_args()
    rows = {f"{load}, this version": calls for load, calls in measure(sys.executable, options.ids).items()}
    if options.baseline:
        rows |= {f"{load}, baseline": calls for load, calls in measure(options.baseline, options.ids).items()}
    if options.top:
        for title, calls in rows.items():
            print_functions(title, calls, options.top)
    print_totals(rows)


if __name__ == "__main__":
    main()

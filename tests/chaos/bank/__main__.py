"""Let three actors pass transfers in a circle while their hosts fail.

This is the first part of `make chaos-actors`. It needs iproute2.
Run it as root, with `python -m tests.chaos.bank [--transfers N] [--rounds N] [--seed S]`. Each machine has a network namespace.
`checks` has the rules. A violation ends the run with exit code 1 and keeps all data.

Three actors on three hosts and a client pass 20,000 transfers in a circle. Each keeps a random fee, and the first has coroutines as
methods. One hop goes through a topic, and the others through mailboxes. Its 13 rounds kill, pause, cut off or deploy the holder of a
turn, or the leader.

The money must add up exactly, and each node must have each published record once and in order. Every reply must agree with those records
and the final state. No node may hold over 160 MiB of anonymous memory before a fault, or at the end.
"""

from __future__ import annotations

import argparse
import math
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, NamedTuple

import coterie
from coterie.topics.cluster_wide import TTL
from tests.chaos.__main__ import tell
from tests.chaos.bank.accounts import ACCOUNTS, ENTRIES, HOP, Entry, Transfer
from tests.chaos.bank.checks import check
from tests.chaos.bank.program import SENDERS
from tests.chaos.bank.stage import MACHINES, Bank
from tests.chaos.network import Network
from tests.chaos.remote import NODES, PATIENCE
from tests.support.networks import missing_requirement
from tests.support.waiting import eventually

MOST_MEBIBYTES: Final = 160  # docs/operate/sizing.md allows so much for a node.
ALL_SENDERS: Final = SENDERS * len(MACHINES)
SHORT: Final = 2.0  # seconds in which the others elect a leader
LONG: Final = TTL + 2.0  # seconds in which a turn passes on, so that the earlier instance returns beside its successor


class Fault(NamedTuple):
    target: Literal["holder", "leader"]
    text: str
    apply: Callable[[Bank, str], object]
    seconds: float = 0.0


FAULTS: Final = (
    Fault("holder", "is killed", lambda bank, machine: bank.kill([machine]), SHORT),
    Fault("holder", "is paused", Bank.pause, LONG),
    Fault("holder", "is cut off", lambda bank, machine: bank.cut([machine], MACHINES), LONG),
    Fault("holder", "can send but not receive", lambda bank, machine: bank.cut(MACHINES, [machine], both_ways=False), SHORT),
    Fault("holder", "loses its worker", lambda bank, machine: bank.end(signal.SIGKILL, [machine])),
    Fault("holder", "loses its node", lambda bank, machine: bank.kill_node(bank.node_for(machine))),
    Fault("holder", "has its worker paused", lambda bank, machine: bank.signal(signal.SIGSTOP, [machine]), LONG),
    Fault("holder", "is deployed", Bank.deploy),
    Fault("leader", "is deployed", Bank.deploy),
    Fault("leader", "is killed", lambda bank, machine: bank.kill([machine]), SHORT),
    Fault("leader", "has its node paused", Bank.pause_node, SHORT),
    Fault("leader", "is cut off from the other hosts", lambda bank, machine: bank.cut([machine], NODES), SHORT),
    Fault("leader", "is killed with all other hosts", lambda bank, _: bank.kill(NODES)),
)


def play_round(bank: Bank, fault: Fault, allowed: int, rng: random.Random) -> str:
    """Apply a fault while transfers are under way, and repair it. Returns a description."""
    account = rng.choice(ACCOUNTS)
    machine = bank.leader() if fault.target == "leader" else bank.holder(account)
    bank.allow(allowed)
    time.sleep(rng.uniform(0.5, 2.0))
    bank.measure()
    fault.apply(bank, machine)
    time.sleep(fault.seconds * rng.uniform(1.0, 1.2))
    bank.repair()
    repaired = time.monotonic()
    bank.wait_progress()
    role = "the leader" if fault.target == "leader" else f"which runs {account}"
    return f"{machine}, {role}, {fault.text}; all answer {time.monotonic() - repaired:.1f} s after the repair"


def finish(bank: Bank, transfers: int) -> dict[str, int]:
    """Wait for the last transfer, and check everything. Returns the figures."""
    bank.wait_returned(transfers)
    eventually(lambda: len(bank.history()["sent"]) == transfers, "all senders have their answers", PATIENCE)
    topics, *copies = map(bank.topics, NODES)
    assert all(copy == topics for copy in copies), "the nodes have different records"
    books = bank.books()
    bank.measure()
    history = bank.history()
    entries = [Entry(**value) for value in topics[ENTRIES]]
    check(history, entries, [Transfer(**value) for value in topics[HOP]], books)
    assert {path for _, path in history["imported"]} == {coterie.__file__}, "a worker has imported another copy of the library"
    assert bank.peak <= MOST_MEBIBYTES, f"a node has needed {bank.peak:.0f} MiB"
    return {
        "transfers": transfers,
        "cents": sum(book.balance for book in books.values()),
        "replies": sum(row[-1] is not None for row in history["sent"]) + sum(len(history[f"audit {name}"]) for name in ACCOUNTS),
        "records": sum(map(len, topics.values())),
        "takeovers": len(history["turn"]) - len(ACCOUNTS),
        "discarded attempts": len(history["handled"]) - len(entries),
        "repeated calls": len(history["repeated"]),
        "peak MiB of a node": round(bank.peak),
    }


def run(directory: Path, transfers: int, rounds: int, seed: int) -> dict[str, int]:
    """Return the figures. Raises AssertionError if a check fails."""
    rng = random.Random(seed)
    faults = [fault for _ in range(rounds) for fault in rng.sample(FAULTS, len(FAULTS))][:rounds]
    share = math.ceil(transfers / ALL_SENDERS)
    with Network(*MACHINES) as network:
        bank = Bank(directory, network)
        try:
            bank.repair()
            bank.wait_progress()
            for number, fault in enumerate(faults, 1):
                tell(f"round {number} of {rounds}: {play_round(bank, fault, share * number // rounds, rng)}")
                bank.wait_returned(ALL_SENDERS * (share * (number - 1) // rounds))  # or a slow machine would send most after the faults
            bank.allow(share)
            return finish(bank, share * ALL_SENDERS)
        finally:
            bank.kill(MACHINES)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.bank", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--transfers", type=int, default=20_000, help="in all (%(default)s); the nodes retain the records of 24,000")
    parser.add_argument("--rounds", type=int, default=len(FAULTS), help="of faults (%(default)s, one of each kind)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--keep", action="store_true", help="the logs and histories, also without a violation")
    given = parser.parse_args()
    if missing := missing_requirement():
        sys.exit(missing)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-actors-"))
    tell(f"seed {given.seed}, in {directory}, with {Path(coterie.__file__).parent}")
    try:
        figures = run(directory, given.transfers, given.rounds, given.seed)
    except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
        traceback.print_exc()
        tell(f"VIOLATION, seed {given.seed}; the data is kept in {directory}")
        sys.exit(1)
    if not given.keep:
        shutil.rmtree(directory)
    tell(f"no violation in {given.rounds} rounds, seed {given.seed}: {figures}")


if __name__ == "__main__":
    main()

"""Upgrade a bank whose accounts are keys, and then let their hosts fail.

This is the second part of `make chaos-actors`. It needs iproute2, and a clone with the project's history.
Run it as root, with `python -m tests.chaos.ledger [--accounts N] [--rounds N] [--seed S]`. Each machine has a network namespace.
`checks` has the rules. A violation ends the run with exit code 1 and keeps the logs and histories.

It upgrades the machines of `tests.chaos.bank` from the previous release, while a named actor must count each message once. Meanwhile and
afterwards, 10,000 accounts get deposits, transfers, holds that expire by timers, and deletions. Nine rounds kill, pause, cut off and
deploy machines, fill one disk, and replace one replica.

The money must add up exactly. Each hold must expire once and not early, unless it is cancelled or its account is deleted. The records on
each node, the replies and the stored keys must agree. Each balance must be the sum of its rows. Each machine follows some accounts,
resumes by its cursors after a restart, and must get each row once.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Literal, NamedTuple

import coterie
from tests.chaos.__main__ import tell
from tests.chaos.bank.__main__ import LONG, MOST_MEBIBYTES, SHORT
from tests.chaos.bank.stage import CLIENT, MACHINES
from tests.chaos.ledger.accounts import ACCOUNT, FOLLOWED, TILL, Order, orders_for
from tests.chaos.ledger.checks import check, check_rows, check_till, entry_of, is_complete, lagging_followers
from tests.chaos.ledger.stage import PATIENCE, Ledger
from tests.chaos.network import Network
from tests.chaos.remote import NODES
from tests.support import networks
from tests.support.processes import disks
from tests.support.waiting import eventually


class Fault(NamedTuple):
    target: Literal["leader", "follower", "client"]
    text: str
    apply: Callable[[Ledger, str], object]
    seconds: float = 0.0


FAULTS: Final = (
    Fault("leader", "is killed", lambda ledger, machine: ledger.kill([machine]), SHORT),
    Fault("client", "is killed", lambda ledger, machine: ledger.kill([machine])),
    Fault("follower", "is paused", Ledger.pause, LONG),
    Fault("follower", "has its worker paused", lambda ledger, machine: ledger.signal(signal.SIGSTOP, [machine]), 3 * SHORT),
    Fault("leader", "is cut off", lambda ledger, machine: ledger.cut([machine], MACHINES), LONG),
    Fault("leader", "is deployed", Ledger.deploy),
    Fault("leader", "has a full disk", Ledger.fill_disk, LONG),
    Fault("follower", "is replaced", Ledger.replace),
    Fault("leader", "is killed with all other hosts", lambda ledger, _: ledger.kill(NODES)),
)


def upgrade(ledger: Ledger) -> None:
    """Upgrade one machine after the other."""
    leader = ledger.leader()
    first, second = (host for host in NODES if host != leader)
    for machine in first, CLIENT, second, leader:
        ledger.measure()
        ledger.upgrade(machine)
        ledger.wait_answers(TILL, ACCOUNT)
        ledger.wait_quorum()
        tell(f"{machine} is upgraded, and the actors answer all")


def play_round(ledger: Ledger, fault: Fault, allowed: int, rng: random.Random) -> str:
    """Apply a fault while orders are under way, and repair it. Returns a description."""
    leader = ledger.leader()
    machine = {"leader": leader, "follower": rng.choice([host for host in NODES if host != leader]), "client": CLIENT}[fault.target]
    ledger.allow(allowed)
    time.sleep(rng.uniform(0.5, 2.0))
    ledger.measure()
    fault.apply(ledger, machine)
    time.sleep(fault.seconds * rng.uniform(1.0, 1.2))
    ledger.repair()
    repaired = time.monotonic()
    ledger.wait_answers(TILL, ACCOUNT)
    taken = time.monotonic() - repaired
    ledger.wait_quorum()
    return f"{machine}, a {fault.target}, {fault.text}; all answer {taken:.1f} s after the repair; {ledger.count_sent()} orders so far"


def finish(ledger: Ledger, orders: list[Order]) -> dict[str, int]:
    """Wait for the last order and the last timer, and check everything. Returns the figures."""
    eventually(lambda: ledger.count_sent() >= len(orders), "all senders have their answers", PATIENCE, longest_pause=1.0)
    eventually(lambda: is_complete(orders, ledger.read(NODES[0])[0]), "all credits arrive, and all holds end", PATIENCE)
    with ThreadPoolExecutor() as pool:
        copies = pool.map(ledger.read, NODES[1:])
        entries, books, rows = ledger.read(NODES[0], "books")
        assert all(copy == entries for copy, *_ in copies), "the nodes have different records"
    followers = [(machine, account) for machine in MACHINES for account in FOLLOWED]
    eventually(lambda: not lagging_followers(entries, ledger.history()["followed"], followers), "all followers have all rows", PATIENCE)
    ledger.measure()
    ledger.check_logs()
    history = ledger.history()
    replies = {order: entry_of(reply) for _, order, reply in history["sent"] if reply is not None}
    check(orders, replies, entries, books)
    check_rows(entries, books, rows)
    assert not any(cents for _, cents, _ in history[ACCOUNT]), "a call has read rows that differ from its balance"
    check_till(history[TILL])
    for label, path in history["imported"]:
        expected = str(ledger.release / "coterie" / "__init__.py") if label.endswith(".1") else coterie.__file__
        assert path == expected, f"{label} has imported {path}"
    assert ledger.peak <= MOST_MEBIBYTES, f"a node has needed {ledger.peak:.0f} MiB"
    kinds = Counter(entry.kind for entry in entries)
    return {
        "accounts": ledger.accounts,
        "orders": len(orders),
        "cents": sum(book.total for book in books.values()),
        "transfers": kinds["transfer"],
        "holds": kinds["hold"],
        "expired": kinds["expire"],
        "cancelled": sum(len(entry.ended) for entry in entries if entry.kind == "cancel"),
        "deleted with their key": sum(len(entry.ended) for entry in entries if entry.kind == "close"),
        "deletions": kinds["close"],
        "stored keys": len(books),
        "rows": sum(map(len, rows.values())),
        "followers": len(followers),
        "followed rows": sum(row is not None for *_, row in history["followed"]),
        "resets of followers": sum(row is None for *_, row in history["followed"]),
        "replies of the named actor": len(history[TILL]),
        "repeated calls": len(history["repeated"]),
        "peak MiB of a node": round(ledger.peak),
    }


def run(directory: Path, accounts: int, rounds: int, seed: int) -> dict[str, int]:
    """Return the figures. Raises AssertionError if a check fails."""
    rng = random.Random(seed)
    faults = [fault for _ in range(rounds) for fault in rng.sample(FAULTS, len(FAULTS))][:rounds]
    with Network(*MACHINES) as network:
        ledger = Ledger(directory, network, accounts)
        try:
            ledger.allow(accounts // (rounds + 1))
            ledger.repair()
            ledger.wait_answers(TILL, ACCOUNT)
            ledger.wait_quorum()
            upgrade(ledger)
            for number, fault in enumerate(faults, 1):
                tell(f"round {number} of {rounds}: {play_round(ledger, fault, accounts * (number + 1) // (rounds + 1), rng)}")
            return finish(ledger, [order for number in range(accounts) for order in orders_for(number, accounts)])
        finally:
            ledger.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.ledger", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--accounts", type=int, default=10_000, help="in all (%(default)s)")
    parser.add_argument("--rounds", type=int, default=len(FAULTS), help="of faults (%(default)s, one of each kind)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--keep", action="store_true", help="the logs and histories, also without a violation")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.unshared:
        if missing := networks.missing_requirement() or disks.missing_requirement():
            sys.exit(missing)
        os.execvp("unshare", ["unshare", "--mount", *sys.orig_argv, "--unshared"])
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-keys-"))
    tell(f"seed {given.seed}, in {directory}, with {Path(coterie.__file__).parent}")
    try:
        figures = run(directory, given.accounts, given.rounds, given.seed)
    except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
        traceback.print_exc()
        tell(f"VIOLATION, seed {given.seed}; the logs are kept in {directory}")
        sys.exit(1)
    if not given.keep:
        shutil.rmtree(directory)
    tell(f"no violation in the upgrade and {given.rounds} rounds, seed {given.seed}: {figures}")


if __name__ == "__main__":
    main()

"""Pay 2,000 owners through a bank that has limits, with kills and deploys.

This is the fifth part of `make chaos-actors`. It needs iproute2.
Run it as root, with `python -m tests.chaos.payout [--owners N] [--rounds N] [--seed N]`. Each machine has a network namespace.
`bank.check` has the rules. A violation ends the run with exit code 1 and keeps the logs.

Each owner is a key, whose step is a task with `limit=5, rate="20/s"` and a timeout. Some calls of the bank hang or fail after they have paid.
Meanwhile the campaign kills workers, nodes, the leader and hosts, and deploys all hosts. Each owner must be paid once. The bank must
never see more than 26 calls in a second, or more than 5 at once. The latter leaves out the tries that a kill or a timeout has cut off.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.chaos.approvals.__main__ import Hosts
from tests.chaos.bank.stage import CLIENT, MACHINES
from tests.chaos.network import Network
from tests.chaos.payout import bank
from tests.chaos.remote import NODES, PATIENCE
from tests.chaos.tasks import Tell, run_and_report
from tests.support import networks
from tests.support.alarms import assert_replicas_agree
from tests.support.waiting import eventually


class Payers(Hosts):
    """Three hosts, each with a worker that pays.

    Attributes:
        kills: The host and the time of each kill of a worker or a node.
    """

    program = "tests.chaos.payout.program"

    def __init__(self, directory: Path, network: Network) -> None:
        super().__init__(directory, network)
        self.kills: list[tuple[str, float]] = []
        (directory / bank.CALLED).mkdir()

    def end(self, number: signal.Signals, names: Iterable[str]) -> list[int]:
        names = list(names)
        if number == signal.SIGKILL:
            self.kills += [(name, time.monotonic()) for name in names]
        return super().end(number, names)

    def kill_node(self, machine: str) -> None:
        self.kills.append((machine, time.monotonic()))
        super().kill_node(machine)

    def ask(self, *arguments: str) -> Any:
        """Run the program as a client, and return its answer."""
        ran = subprocess.run(self.command(CLIENT, *arguments), env=self.environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr[-3000:]
        return json.loads(ran.stdout)

    def leader(self) -> str:
        return str(self.ask("leader"))

    def deploy_all(self) -> None:
        for host in NODES:
            self.deploy(host)
            self.start_missing()

    def called(self) -> int:
        return bank.count_called(self.directory)

    def wait_called(self, count: int) -> None:
        eventually(lambda: self.called() >= count, f"the bank sees {count} owners", PATIENCE + count / bank.RATE, longest_pause=0.5)

    def check_logs(self) -> None:
        """Check only the nodes, since a worker logs the errors of the bank."""
        assert_replicas_agree(self.directory)
        for path in self.directory.glob("*/node.log"):
            assert b"Traceback" not in path.read_bytes(), f"{path} has a traceback"


FAULTS: Final[dict[str, Callable[[Payers, random.Random], object]]] = {
    "killed a worker": lambda hosts, rng: hosts.end(signal.SIGKILL, [rng.choice(NODES)]),
    "killed the leader's node": lambda hosts, rng: hosts.kill_node(hosts.leader()),
    "deployed all hosts": lambda hosts, rng: hosts.deploy_all(),
    "killed a follower's node": lambda hosts, rng: hosts.kill_node(rng.choice(sorted({*NODES} - {hosts.leader()}))),
    "killed the leader's host": lambda hosts, rng: hosts.kill([hosts.leader()]),
    "killed all hosts": lambda hosts, rng: hosts.kill(NODES),
}


def run(count: int, rounds: int, seed: int, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError."""
    rng = random.Random(seed)
    with contextlib.ExitStack() as ending:
        hosts = Payers(directory, ending.enter_context(Network(*MACHINES)))
        ending.callback(hosts.kill, NODES)
        hosts.start_missing()
        hosts.ask("pay", str(count))
        for number, fault in enumerate(itertools.islice(itertools.cycle(FAULTS), rounds), 1):
            hosts.allow(count * (number + 1) // (rounds + 2))
            hosts.wait_called(count * number // (rounds + 2))
            called = hosts.called()
            assert called < count, "the payout has ended before its faults; choose more owners or fewer rounds"
            FAULTS[fault](hosts, rng)
            hosts.start_missing()
            tell(f"{fault} after {called} owners")
        hosts.allow(count)
        hosts.wait_called(count)
        receipts = hosts.ask("receipts", str(count))
        hosts.check_logs()
        (directory / "kills").write_text(json.dumps(hosts.kills))
        figures = bank.check(bank.read_calls(directory), receipts, hosts.kills)
        has_met_limits = figures["most calls in a second"] >= bank.RATE and figures["most calls at once"] == bank.LIMIT
        assert has_met_limits, f"the payout has not reached the rate and the limit: {figures}"
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.payout", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--owners", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=2 * len(FAULTS), help="of faults")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.unshared:
        if missing := networks.missing_requirement():
            sys.exit(missing)
        os.execvp("unshare", ["unshare", "--mount", "--net", *sys.orig_argv, "--unshared"])
    run_and_report("payout", given.seed, partial(run, given.owners, given.rounds, given.seed))


if __name__ == "__main__":
    main()

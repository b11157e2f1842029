"""Let orders wait for their approvals through kills and deploys.

This is the fourth part of `make chaos-actors`. It needs iproute2.
Run it as root, with `python -m tests.chaos.approvals [--orders N] [--deploys N] [--seed N]`. Each machine has a network namespace.
`orders.check` has the rules. A violation ends the run with exit code 1 and keeps the logs.

Three hosts have 1,750 orders, half of them async. A client approves, rejects and cancels them, some early, twice or too late.
Some orders first get a value of the wrong type, and must be stuck until the approval replaces it.
Before each rolling deploy, the campaign kills a worker, a host, or all hosts. 1,000 of the orders wait through all these faults.
Each order must end once, and as the client has decided.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final

from tests.chaos.approvals.orders import fate_of
from tests.chaos.approvals.program import PLACED, RELEASED
from tests.chaos.bank.stage import CLIENT, MACHINES, Bank
from tests.chaos.ledger.stage import PATIENCE
from tests.chaos.network import Network
from tests.chaos.remote import NODES
from tests.chaos.tasks import Tell, run_and_report
from tests.support import networks
from tests.support.alarms import assert_replicas_agree
from tests.support.waiting import eventually

ROUND: Final = 20.0  # The client spreads its decisions over so many seconds for each deploy.
UNFIT: Final = r"UndecodablePayload: the value of the signal 'approval' doesn't fit its type: .*\n"
# A stuck order logs a warning with its key. Some of these warnings have a traceback.
STUCK: Final = re.compile(rf"of the key '(\d+)' .*{UNFIT}(?: +Traceback.*\n(?: {{6}}.*\n)+ +[\w.]+{UNFIT})?")


class Hosts(Bank):
    program = "tests.chaos.approvals.program"

    def start_missing(self) -> None:
        for host in NODES:
            if host not in self.processes:
                self.start(host)

        def is_ready() -> bool:
            assert all(process.poll() is None for process in self.processes.values()), "a worker has ended"
            return all((self.directory / f"{self.label(host)}.ready").exists() for host in NODES)

        eventually(is_ready, "all workers run", PATIENCE)

    def check_logs(self) -> None:
        """Allow no traceback but that of an order which has got a wrong value."""
        assert_replicas_agree(self.directory)
        for path in (*self.directory.glob("*.log"), *self.directory.glob("*/node.log")):
            log = path.read_text(errors="replace")
            for key in STUCK.findall(log):
                assert fate_of(int(key)) == "approved after a wrong value", f"{path} says that the order {key} is stuck"
            assert "Traceback" not in STUCK.sub("", log), f"{path} has a traceback"


def run(count: int, deploys: int, seed: int, directory: Path, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError."""
    rng = random.Random(seed)
    with contextlib.ExitStack() as ending:
        hosts = Hosts(directory, ending.enter_context(Network(*MACHINES)))
        ending.callback(hosts.kill, NODES)
        hosts.start_missing()
        log = ending.enter_context((directory / f"{CLIENT}.log").open("ab"))
        command = hosts.command(CLIENT, "shop", str(directory), str(count), str(ROUND * deploys))
        shop = ending.enter_context(subprocess.Popen(command, env=hosts.environment, stdout=subprocess.PIPE, stderr=log))
        ending.callback(shop.kill)
        eventually(lambda: (directory / PLACED).exists() or shop.poll() is not None, "all orders wait", PATIENCE)
        tell(f"{count} orders wait")
        kills = {
            "a worker": lambda: hosts.end(signal.SIGKILL, [rng.choice(NODES)]),
            "a host": lambda: hosts.kill([rng.choice(NODES)]),
            "all hosts": lambda: hosts.kill(NODES),
        }
        for victim in itertools.islice(itertools.cycle(kills), deploys):
            time.sleep(rng.uniform(1.0, 4.0))  # Some decisions arrive between two faults.
            kills[victim]()
            hosts.start_missing()
            for host in NODES:
                hosts.deploy(host)
                hosts.start_missing()
            tell(f"killed {victim}, and deployed all hosts")
        (directory / RELEASED).touch()
        output, _ = shop.communicate(timeout=ROUND * deploys + PATIENCE)
        assert shop.returncode == 0, (directory / f"{CLIENT}.log").read_text()[-3000:]
        hosts.check_logs()
        return Counter(json.loads(output))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.approvals", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--orders", type=int, default=1750)
    parser.add_argument("--deploys", type=int, default=5)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.unshared:
        if missing := networks.missing_requirement():
            sys.exit(missing)
        os.execvp("unshare", ["unshare", "--mount", "--net", *sys.orig_argv, "--unshared"])
    run_and_report("approvals", given.seed, partial(run, given.orders, given.deploys, given.seed))


if __name__ == "__main__":
    main()

"""Run the shop, the chat, the fleet and the saga from a wheel, through the loss of a host and a rolling deploy.

Run it with `python -m tests.chaos.examples [--only PROGRAM] [--devices N]`. The programs run together.
`flaky` lets their outside calls fail, and `checks` has the rules. A violation ends the run with exit code 1 and keeps the logs.

`make chaos-examples` installs a wheel into a new environment, and runs the four programs from it on three hosts. Under load, it kills the
leader's host, replaces it, and deploys all three.

Stock must be conserved, and histories must be exact. Of 10,000 devices, only the silent ones may have an alarm, and each has exactly one.
By the books of the bank and the courier, each order must end paid and shipped, or else cost nothing and stay. Both services have outages,
and customers cancel. Every sixth call of an outside service loses its answer. A step that has not failed may run again only if it was
running at the kill.

`--only fleet --devices 500` runs a part.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.service import unstarted
from tests.chaos.__main__ import tell
from tests.chaos.examples.hosts import PATIENCE, Hosts, install
from tests.chaos.examples.loads import Chat, Fleet, Load, Saga, Shop, insist
from tests.support.waiting import eventually

ACTORS: Final = {"shop": ("cart", "stock"), "chat": ("chat",), "fleet": ("device",), "saga": ("order", "payment")}
ROUNDS: Final = 5  # the loss, the replacement, and three deploys


class Campaign:
    def __init__(self, hosts: Hosts, client: Cluster, loads: dict[str, Load]) -> None:
        self.hosts = hosts
        self.client = client
        self.loads = loads
        self.rounds = 0

    def play(self) -> None:
        self._wait_whole()
        for load in self.loads.values():
            load.start()
        leader = insist(self.client.status).leader_id
        self._round(f"{leader}, the leader, is killed", partial(self.hosts.kill, leader))
        self._round("d replaces it, with an empty disk", partial(self._start, "d"))
        for host in list(self.hosts.serving):
            self._round(f"{host} is deployed", partial(self._deploy, host))

    def _start(self, host: str) -> None:
        self.hosts.start(host)
        self._wait_whole()

    def _deploy(self, host: str) -> None:
        self.hosts.stop(host)
        self._start(host)

    def _wait_whole(self) -> None:
        """Wait until one of the three hosts may fail, and all actors are registered."""

        def is_whole() -> bool:
            status = insist(self.client.status)
            has_actors = {name for program in self.loads for name in ACTORS[program]} <= {actor.name for actor in status.actors}
            return has_actors and status.may_fail == 1 and set(self.hosts.serving) <= {member.id for member in status.members}

        eventually(is_whole, "three voters work", PATIENCE)

    def _round(self, text: str, fault: Callable[[], None]) -> None:
        self.rounds += 1
        self._wait_visits({name: load.begin_round(self.rounds / ROUNDS) for name, load in self.loads.items()})
        fault()
        self._wait_visits({name: load.end_of_round() for name, load in self.loads.items()})
        tell(f"{text}; visits so far: { {name: len(load.visits) for name, load in self.loads.items()} }")

    def _wait_visits(self, counts: dict[str, int]) -> None:
        def are_reached() -> bool:
            self.hosts.check_logs()
            for load in self.loads.values():
                load.raise_errors()
            return all(len(self.loads[name].visits) >= count for name, count in counts.items())

        eventually(are_reached, f"the users make {counts} visits", PATIENCE)

    def check(self) -> dict[str, dict[str, int]]:
        def finish(load: Load) -> dict[str, int]:
            load.stop()
            return load.check()

        with ThreadPoolExecutor(len(self.loads)) as pool:
            figures = dict(zip(self.loads, pool.map(finish, self.loads.values()), strict=True))
        assert not (letters := insist(self.client.dead_letters).letters), letters
        self.hosts.check_logs()
        return figures


def run(directory: Path, environment: Path, programs: list[str], devices: int, seed: int) -> dict[str, dict[str, int]]:
    """Return the figures. Raises AssertionError if a check fails."""
    kinds = {"shop": Shop, "chat": Chat, "fleet": partial(Fleet, devices=devices), "saga": Saga}
    with contextlib.closing(Hosts(directory, environment, programs)) as hosts:
        hosts.start("a", "b", "c")
        tell("three hosts are ready")
        with Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=30) as client:
            campaign = Campaign(hosts, client, {program: kinds[program](hosts, client, seed) for program in programs})
            campaign.play()
            return campaign.check()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.examples", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", choices=ACTORS, action="append", help="run this program; may be repeated (all four)")
    parser.add_argument("--devices", type=int, default=10_000, help="of the fleet (%(default)s)")
    parser.add_argument("--environment", type=Path, help="keep the environment with the wheel here, or use the one that is here already")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the users' choices")
    parser.add_argument("--keep", action="store_true", help="the logs, also without a violation")
    given = parser.parse_args()
    # This process imports the programs only for their classes, so it never starts their cluster objects.
    unstarted.LOG.addFilter(lambda record: "has not started it" not in str(record.msg))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-examples-"))
    environment = (given.environment or directory / "environment").resolve()
    if not environment.exists():
        install(environment)
    tell(f"seed {given.seed}, in {directory}, with the wheel in {environment}")
    try:
        figures = run(directory, environment, list(dict.fromkeys(given.only or ACTORS)), given.devices, given.seed)
    except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
        traceback.print_exc()
        tell(f"VIOLATION, seed {given.seed}; the logs are kept in {directory}")
        os._exit(1)  # the users' threads would go on repeating their requests
    if not given.keep:
        shutil.rmtree(directory)
    for program, found in figures.items():
        tell(f"{program}: {found}")
    tell(f"no violation in the loss of a host and a rolling deploy, seed {given.seed}")


if __name__ == "__main__":
    main()

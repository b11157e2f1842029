"""Let five clients work while their three nodes are killed, paused and cut off.

Run it as root, with `python -m tests.chaos.remote [--rounds N] [--seed S]`. Each process has a network namespace, and all have the same
variables. `remote_checks` has the rules. A violation ends the run with exit code 1 and keeps all data.

`make chaos-clients` runs 30 rounds. No item may have two holders, and no task may be lost. No view may be staler than its age, and no
watch or function may skip anything.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from coterie.transport.secret import new_secret
from tests.chaos import remote_checks as checks
from tests.chaos.__main__ import tell
from tests.chaos.network import Network
from tests.chaos.remote_program import TTL
from tests.support.alarms import assert_replicas_agree
from tests.support.networks import missing_requirement
from tests.support.waiting import eventually

NODES: Final = ("n1", "n2", "n3")
CLIENTS: Final = ("c1", "c2", "c3", "c4", "c5")
PATIENCE: Final = 90.0  # seconds for all clients to work again after a fault


class Stage:
    """The processes and their network."""

    def __init__(self, directory: Path, network: Network) -> None:
        self.directory, self.network = directory, network
        self.environment = os.environ | {"COTERIE_HOSTS": ",".join(NODES), "COTERIE_SECRET": new_secret()}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.lives = Counter[str]()

    def command(self, machine: str, *arguments: str, **variables: str) -> tuple[str, ...]:
        return self.network.at(machine, sys.executable, "-m", "tests.chaos.remote_program", *arguments, **variables)

    def label(self, client: str) -> str:
        return f"{client}.{self.lives[client]}"

    def start(self, name: str) -> None:
        self.lives[name] += 1
        if name in NODES:
            command = self.command(name, "node", name, COTERIE_DATA=str(self.directory / name))
        else:
            command = self.command(name, "client", self.label(name), str(self.directory / f"{self.label(name)}.history"))
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def signal(self, number: signal.Signals, names: Iterable[str]) -> None:
        for name in names:
            self.processes[name].send_signal(number)

    def end(self, number: signal.Signals, names: Iterable[str]) -> list[int]:
        self.signal(number, names := list(names))
        return [self.processes.pop(name).wait(PATIENCE) for name in names]

    def cut(self, senders: Iterable[str], receivers: Iterable[str], both_ways: bool = True) -> None:
        links = [(sender, receiver) for sender in senders for receiver in receivers if sender != receiver]
        self.network.cut(links + [link[::-1] for link in links if both_ways])

    def repair(self) -> None:
        self.network.repair()
        self.signal(signal.SIGCONT, self.processes)
        for name in (*NODES, *CLIENTS):
            if name not in self.processes:
                self.start(name)

    def history(self) -> checks.History:
        return checks.read_history(sorted(self.directory.glob("*.history")))

    def latest(self, client: str, kind: str) -> list[object] | None:
        """Return the values of a client's latest row of a kind, if it is recent."""
        path = self.directory / f"{self.label(client)}.history"
        assert self.processes[client].poll() is None, f"{client} has ended"
        if not path.exists():
            return None
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - 30_000))
            lines = [line for line in file.read().split(b"\n")[:-1] if line.startswith(f'["{kind}"'.encode())]
        return json.loads(lines[-1])[2:] if lines else None

    def wait_progress(self) -> None:
        """Wait until each client has written again, and all nodes have been running for a moment."""
        since = time.monotonic() + 2.0

        def works(client: str) -> bool:
            return all((row := self.latest(client, kind)) is not None and row[-1] > since for kind in ("put", "node"))

        eventually(lambda: all(map(works, CLIENTS)), "all clients work", PATIENCE, longest_pause=0.3)


# Each takes a node that has clients, and one of these.
Fault = Callable[[Stage, str, str], object]
OF_ONE_NODE: Final[dict[str, Fault]] = {
    "killed": lambda stage, node, _: stage.end(signal.SIGKILL, [node]),
    "stopped": lambda stage, node, _: stage.end(signal.SIGTERM, [node]),
    "paused": lambda stage, node, _: stage.signal(signal.SIGSTOP, [node]),
    "cut off from all": lambda stage, node, _: stage.cut([node], (*NODES, *CLIENTS)),
    "cut off from the other nodes": lambda stage, node, _: stage.cut([node], NODES),
    "cut off from the clients": lambda stage, node, _: stage.cut([node], CLIENTS),
    "can't hear the clients": lambda stage, node, _: stage.cut(CLIENTS, [node], both_ways=False),
}
LONG: Final[dict[str, Fault]] = {  # these last longer than `TTL`
    "and all others killed": lambda stage, node, _: stage.end(signal.SIGKILL, NODES),
    "paused, with a client": lambda stage, node, client: stage.signal(signal.SIGSTOP, [node, client]),
    "cut off together with a client": lambda stage, node, client: stage.cut([node, client], {*NODES, *CLIENTS} - {node, client}),
    "killed, with a client": lambda stage, node, client: stage.end(signal.SIGKILL, [node, client]),
}


def play_round(stage: Stage, name: str, rng: random.Random) -> tuple[str, tuple[float, float]]:
    """Hit a node that has clients, preferably the leader. Returns a description, and when the round began and ended."""
    reports = {client: stage.latest(client, "node") or ["n1", ""] for client in CLIENTS}
    at_leader = [client for client, report in reports.items() if report[0] == report[1]]
    client = rng.choice(at_leader if at_leader and rng.random() < 0.5 else CLIENTS)
    node, began = str(reports[client][0]), time.monotonic()
    (OF_ONE_NODE | LONG)[name](stage, node, client)
    time.sleep(rng.uniform(TTL + 1, TTL + 4) if name in LONG else rng.uniform(2.0, 8.0))
    stage.repair()
    stage.wait_progress()
    users = sum(report[0] == node for report in reports.values())
    return f"{node} ({'leader' if client in at_leader else 'follower'}, {users} clients) {name}", (began, time.monotonic())


def finish(stage: Stage) -> dict[str, object]:
    """Stop the clients when their work is done. Returns the results of the tasks."""
    stage.signal(signal.SIGUSR1, CLIENTS)
    eventually(lambda: all(stage.latest(client, "quiet") is not None for client in CLIENTS), "quiet clients", PATIENCE, longest_pause=0.3)
    history, ids = stage.history(), stage.directory / "ids"
    ids.write_text(json.dumps([task for _, task, _ in history["enqueued"]]))
    ran = subprocess.run(stage.command("c1", "results", "c1", str(ids)), env=stage.environment, capture_output=True, check=True)
    last = max(seq for _, seq in history["published"])

    def handled() -> bool:
        now = stage.history()
        reached = {client for client, seq in now["process"] if seq >= last}
        return reached >= set(map(stage.label, CLIENTS)) and any(seq >= last for _, seq in now["cluster"])

    eventually(handled, "all records handled", PATIENCE, longest_pause=1.0)
    assert stage.end(signal.SIGTERM, CLIENTS) == [0] * len(CLIENTS)
    results: dict[str, object] = json.loads(ran.stdout)
    return results


def run(directory: Path, rounds: int, seed: int) -> Counter[str]:
    """Return the figures. Raises AssertionError if a check fails."""
    rng, mild = random.Random(seed), []
    names = [name for _ in range(rounds) for name in rng.sample([*OF_ONE_NODE, *LONG], len(OF_ONE_NODE) + len(LONG))][:rounds]
    with Network(*NODES, *CLIENTS) as network:
        stage = Stage(directory, network)
        stage.environment["COTERIE_REQUEST_TIMEOUT"] = "30"  # the clients start together with the nodes
        try:
            stage.repair()
            stage.wait_progress()
            for number, name in enumerate(names, 1):
                text, times = play_round(stage, name, rng)
                mild += [times] if name in OF_ONE_NODE else []
                tell(f"round {number} of {rounds}: {text}")
            results = finish(stage)
        finally:
            stage.end(signal.SIGKILL, stage.processes)
    assert_replicas_agree(directory)
    for path in directory.glob("*.log"):
        log = path.read_text()
        assert log.count("Traceback") == log.count("errors.RunLost: "), f"{path} has a traceback"
    history = stage.history()
    figures = checks.check_holders(history) + checks.check_tasks(history, results) + checks.check_views(history)
    figures.update(checks.check_watches(history))
    figures.update(checks.check_records(history))
    lost = [when for _, name, when in history["lost"] if name.startswith("own ")]
    figures["moves"], figures["locks lost"] = checks.count_moves(history), len(history["lost"])
    figures["long locks lost in faults of one node"] = sum(began < when < ended for when in lost for began, ended in mild)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.remote", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=30, help="of faults (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    parser.add_argument("--keep", action="store_true", help="the logs and histories, also without a violation")
    given = parser.parse_args()
    if missing := missing_requirement():
        sys.exit(missing)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-clients-"))
    tell(f"seed {given.seed}, in {directory}")
    try:
        figures = run(directory, given.rounds, given.seed)
    except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
        traceback.print_exc()
        tell(f"VIOLATION, seed {given.seed}; the data is kept in {directory}")
        sys.exit(1)
    if not given.keep:
        shutil.rmtree(directory)
    tell(f"no violation in {given.rounds} rounds, seed {given.seed}: {dict(sorted(figures.items()))}")


if __name__ == "__main__":
    main()

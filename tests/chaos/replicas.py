"""Identical replicas found one cluster, and survive the replacement of all of them.

Run it as root with `python -m tests.chaos.replicas [--sizes 3,7] [--rounds 20] [--parts found,replace,secret]`.

Each replica has a network namespace, a host name, and the same three variables. A DNS server in another namespace serves their name, and
in every second round shows only two random addresses in each answer. Nobody runs a command. A violation keeps all data.

`make chaos-replicas` starts 3 and 7 identical replicas, 20 times each. It then replaces each one under load, and restarts all with new
and with swapped addresses. No acknowledged write may be lost. It needs iproute2.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import select
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from coterie.transport.secret import new_secret
from tests.chaos.replica import DOMAIN, NAME
from tests.support.alarms import assert_replicas_agree
from tests.support.networks import HOSTS, SUBNET, Machines, ip, missing_requirement
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

ROOT: Final = Path(__file__).resolve().parents[2]
PROGRAM: Final = (sys.executable, "-m", "tests.chaos.replica")
SERVER: Final = f"{SUBNET}.254"
PATIENCE: Final = 120.0
MAX_VOTERS: Final = 5


class Process:
    """One replica. Its directory keeps the data, the log and the acknowledged writes."""

    def __init__(self, platform: Platform, name: str, secret: str) -> None:
        self.name, self.directory = name, platform.directory / name
        self.directory.mkdir(exist_ok=True)
        named = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', name)
        with (self.directory / "log").open("a") as log:
            self._process = subprocess.Popen(
                platform.at(name, *named, *PROGRAM),
                env=environment(secret) | {"COTERIE_DATA": "data"},
                cwd=self.directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )

    def ask(self, request: str) -> Any:
        assert self._process.stdin is not None and self._process.stdout is not None
        print(request, file=self._process.stdin, flush=True)
        assert select.select([self._process.stdout], [], [], PATIENCE)[0], f"{self.name} does not answer {request!r}"
        line = self._process.stdout.readline()
        assert line, f"{self.name} has ended: {(self.directory / 'log').read_text()[-2000:]}"
        return json.loads(line)

    def end(self, kill: bool = True) -> None:
        if not kill:
            self._process.communicate(timeout=PATIENCE)
        self._process.kill()
        self._process.communicate()
        if pid := node_of(self.directory / "data"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            eventually(lambda: not node_of(self.directory / "data"), within=PATIENCE)

    def cluster(self) -> str:
        path = self.directory / "data" / "quorum.json"
        return json.loads(path.read_text())["cluster"] if path.exists() else ""


def environment(secret: str) -> dict[str, str]:
    return {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "COTERIE_HOSTS": NAME, "COTERIE_SECRET": secret}


class Platform(Machines):
    """Starts replicas at new addresses, and keeps their DNS name up to date.

    Args:
        shown: The most addresses in one answer.
    """

    def __init__(self, directory: Path, shown: int = 99) -> None:
        super().__init__()
        self.directory, self.shown, self.secret = directory, shown, new_secret()
        self.replicas: dict[str, Process] = {}
        self._unlisted: list[Process] = []
        self._numbers = itertools.count(1)

    def __enter__(self) -> Platform:
        super().__enter__()
        self.directory.mkdir()
        self._publish()
        command = self.at("switch", *PROGRAM, "names", SERVER, str(self.directory / "zone"))
        self._names = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE)
        assert self._names.stdout is not None and self._names.stdout.readline()
        return self

    def __exit__(self, *_: object) -> None:
        for process in (*self.replicas.values(), *self._unlisted):
            process.end()
        if hasattr(self, "_names"):
            self._names.kill()
            self._names.communicate()
        super().__exit__()

    def machine(self) -> str:
        """Add a machine with a new name and address."""
        number = next(self._numbers)
        name = f"{NAME}-{number}"
        self.addresses[name] = f"{SUBNET}.{number}"
        self._add(name)
        self._inside("switch", "link", "add", f"port{number}", "type", "veth", "peer", "name", "eth0", "netns", self.namespace(name))
        self._inside("switch", "link", "set", f"port{number}", "master", "bridge", "up")
        self._plug(name)
        files = HOSTS / self.namespace(name)
        files.mkdir(parents=True)
        (files / "resolv.conf").write_text(f"nameserver {SERVER}\nsearch {DOMAIN}\n")
        return name

    def start(self, *names: str) -> None:
        for name in names:
            self.replicas[name] = Process(self, name, self.secret)
            self._publish()

    def start_unlisted(self, secret: str) -> Process:
        self._unlisted.append(Process(self, self.machine(), secret))
        return self._unlisted[-1]

    def remove(self, name: str, kill: bool) -> None:
        self.replicas.pop(name).end(kill)
        self._publish()
        ip("-n", self.namespace(name), "link", "set", "eth0", "down")

    def restart_all(self, addresses: list[str]) -> None:
        """Kill all replicas, and start them with their data at these addresses."""
        names = list(self.replicas)
        for name in names:
            self.replicas.pop(name).end()
            self._inside(name, "addr", "flush", "dev", "eth0")
        self._inside("switch", "neigh", "flush", "all")
        for name, address in zip(names, addresses, strict=True):
            self.addresses[name] = address
            self._plug(name)
        self.start(*names)

    def _publish(self) -> None:
        zone = {"addresses": [self.addresses[name] for name in self.replicas], "shown": self.shown}
        (self.directory / "zone.new").write_text(json.dumps(zone))
        (self.directory / "zone.new").replace(self.directory / "zone")

    def wait_for_one_cluster(self) -> None:
        """Wait until the quorum is exactly the running replicas, on each of them."""

        def agree() -> bool:
            clusters = {replica.cluster() for replica in self.replicas.values()}
            assert len(clusters - {""}) <= 1, f"two clusters: {clusters}"
            states = [replica.ask("state") for replica in self.replicas.values()]
            ids, voters = {state["id"] for state in states}, min(len(states), MAX_VOTERS)
            return "" not in clusters and all(
                state["leader"] == states[0]["leader"] != ""
                and state["servers"].keys() == ids
                and Counter(state["servers"].values())["voter"] == voters
                for state in states
            )

        eventually(agree, "one cluster of all replicas", within=PATIENCE, longest_pause=0.5)
        founders = [log.parent.name for log in self.directory.glob("*/log") if "forming the cluster with" in log.read_text()]
        assert len(founders) <= 1, f"{founders} have each founded a cluster"

    def check_nothing_lost(self) -> Counter[str]:
        """Compare each replica with all acknowledged writes, and count those by kind."""
        texts = [path.read_text() for path in self.directory.glob("*/acknowledged")]
        rows = [line.split() for text in texts for line in text.splitlines()]
        keys, seqs = [value for kind, value in rows if kind == "key"], [int(value) for kind, value in rows if kind == "seq"]
        assert keys and len(set(seqs)) == len(seqs), "two records were acknowledged with the same number"
        for replica in self.replicas.values():
            stored = replica.ask("stored")
            lost = [key for key in keys if stored["keys"].get(key) != int(key.rpartition("-")[2])]
            assert not lost and stored["seq"] >= max(seqs), (
                f"{replica.name} lacks {lost[:5]}, and has {stored['seq']} of {max(seqs)} records"
            )
        return Counter(value if kind == "error" else kind for kind, value in rows)


def found(directory: Path, size: int, rounds: int) -> str:
    seconds = []
    for number in range(rounds):
        with Platform(directory / f"found-{size}-{number}", shown=2 if number % 2 else size) as platform:
            names, began = [platform.machine() for _ in range(size)], time.monotonic()
            platform.start(*names)
            platform.wait_for_one_cluster()
            seconds.append(time.monotonic() - began)
        shutil.rmtree(platform.directory)
        print(f"  {size} replicas, round {number + 1}: {seconds[-1]:.1f} s", flush=True)
    return f"{size} replicas formed one cluster in {rounds} of {rounds} rounds: median {statistics.median(seconds):.1f} s, at most {max(seconds):.1f} s"


def replace(directory: Path, size: int) -> str:
    """Replace each replica as soon as the last replacement is ready, as platforms do."""
    with Platform(directory / f"replace-{size}") as platform:
        platform.start(*(platform.machine() for _ in range(size)))
        platform.wait_for_one_cluster()
        for replica in platform.replicas.values():
            replica.ask("load")
        seconds = []
        for number, old in enumerate(list(platform.replicas)):
            platform.remove(old, kill=number % 3 != 2)
            new, began = platform.machine(), time.monotonic()
            platform.start(new)
            eventually(lambda new=new: platform.replicas[new].ask("ready"), f"{new} is ready", within=PATIENCE, longest_pause=0.5)
            seconds.append(time.monotonic() - began)
            platform.replicas[new].ask("load")
            print(f"  {new} has replaced {old} after {seconds[-1]:.1f} s", flush=True)
        platform.wait_for_one_cluster()
        for replica in platform.replicas.values():
            replica.ask("rest")
        platform.check_nothing_lost()
        fresh = [f"{SUBNET}.{host}" for host in random.sample(range(100, 250), size)]
        for addresses in (fresh, [*fresh[1:], fresh[0]]):
            platform.restart_all(addresses)
            platform.wait_for_one_cluster()
            counts = platform.check_nothing_lost()
    return (
        f"{size} replicas were replaced in turn under load (each ready after {min(seconds):.0f} to {max(seconds):.0f} s), then restarted with new and "
        f"with swapped addresses: none of {counts.pop('key')} keys and {counts.pop('seq')} records lost; failed writes: {dict(counts) or 'none'}"
    )


def other_secret(directory: Path) -> str:
    with Platform(directory / "secret") as platform:
        platform.start(*(platform.machine() for _ in range(3)))
        platform.wait_for_one_cluster()
        stranger = platform.start_unlisted(new_secret())
        said = eventually(lambda: [text for text in stranger.ask("state")["warnings"] if "different secrets" in text], within=PATIENCE)
        command = platform.at(platform.machine(), *PROGRAM, "client")
        error = subprocess.run(command, env=environment(new_secret()), capture_output=True, text=True, timeout=PATIENCE, check=True).stdout
        assert "secret" in error, error
        state = stranger.ask("state")
        assert (state["members"], state["servers"]) == ([state["id"]], {})
        for replica in platform.replicas.values():
            assert state["id"] not in replica.ask("state")["members"] and not replica.ask("stored")["keys"]
    return f"a node with another secret: {said[0]}\na client with another secret: {error.strip()}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.replicas", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--sizes", default="3,7", help="numbers of replicas (%(default)s)")
    parser.add_argument("--rounds", type=int, default=20, help="foundings for each size (%(default)s)")
    parser.add_argument("--parts", default="found,replace,secret", help="(%(default)s)")
    given = parser.parse_args()
    if missing := missing_requirement():
        sys.exit(missing)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process or network namespace is left
    sizes, parts = [int(size) for size in given.sizes.split(",")], given.parts.split(",")
    root = Path(tempfile.mkdtemp(prefix="coterie-replicas-"))
    print(f"in {root}", flush=True)
    for size in sizes if "found" in parts else ():
        print(found(root, size, given.rounds), flush=True)
    for size in sizes if "replace" in parts else ():
        print(replace(root, size), flush=True)
    if "secret" in parts:
        print(other_secret(root), flush=True)
    assert_replicas_agree(root)
    shutil.rmtree(root)


if __name__ == "__main__":
    main()

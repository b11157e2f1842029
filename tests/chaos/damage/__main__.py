"""Damages copies of used data directories: `make chaos-damage`.

It flips a bit, zeroes a page or cuts a file in 200 copies of used data directories, which also have keys, rows and timers. Each copy
must be harmless, or `coterie check` must find the damage. Twenty then run as one replica of three, which must repair itself. Twenty run
as a single host, which must start after `coterie recover`, unless that command names `restore`. No answer may be wrong.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from coterie import Cluster, CoterieError
from coterie.actors.raft.lmdb_log import LAYOUT
from coterie.node.maintenance.check import check_directory
from tests.chaos.damage.contents import ENTRY, Answers, fill, read_all
from tests.chaos.damage.files import Harm, choose, fingerprint
from tests.chaos.filling import ROOT, Server
from tests.chaos.full import addresses, digests
from tests.support.cores.stored import rows
from tests.support.ports import free_address
from tests.support.waiting import eventually

# The short log and retention stand for a node that has run for hours, and the interval for a day.
SETTINGS = {"trailing_entries": "32", "retain_bytes": "4MiB", "check_interval": "5s"}
PATIENCE = 120.0
ROWS_OF_A_PAGE = 100  # at most


def coterie(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "coterie", *map(str, words)], cwd=ROOT, capture_output=True, text=True, check=False)


def is_sound(directory: Path) -> bool:
    return check_directory(directory, None, lambda *_: None)["sound"]


def copy(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


def original(server: Server) -> Path:
    return server.directory.with_suffix(".original")


@contextlib.contextmanager
def running(servers: list[Server]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.start()
            stack.callback(server.stop)
        yield


def prepare(home: Path, size: int) -> list[Server]:
    """Fill a cluster, and keep its directories. The last node gets the damage."""
    gossip = {f"n{number}of{size}": free_address() for number in range(1, size + 1)}
    founding = ("--bootstrap",) if size == 1 else ("--bootstrap-expect", str(size), "--join", ",".join(gossip.values()))
    servers = [Server(home / name, "--id", name, *founding, *addresses(bind), **SETTINGS) for name, bind in gossip.items()]
    with running(servers):
        with servers[-1].connect() as cluster:
            eventually(lambda: sum(each.suffrage == "voter" for each in cluster.status().members) == size, "all nodes vote")
            fill(cluster)
        for server in reversed(servers):
            server.stop(signal.SIGTERM)
    for server in servers:
        assert is_sound(server.directory), "the check has raised a false alarm"
        copy(server.directory, original(server))
        for place in [("buffer", "batches"), *(("raft", table) for table in LAYOUT.all_databases)]:
            assert not any(ENTRY.encode() in value for _, value in rows(server.directory, *place)), f"{place} could replace lost rows"
    return servers


def judge_copies(server: Server, copies: int, rng: random.Random, failures: list[str]) -> list[Harm]:
    """Check damaged copies of a directory. Returns the harms that the check has found."""
    expected = fingerprint(server.directory)
    assert expected
    found = []
    verdicts = Counter()
    for _ in range(copies):
        harm = choose(original(server), rng)
        copy(original(server), server.directory)
        harm.apply(server.directory)
        if not is_sound(server.directory):
            found.append(harm)
            verdicts[harm.kind, "found"] += 1
        elif fingerprint(server.directory) == expected:
            verdicts[harm.kind, "harmless"] += 1
        else:
            failures.append(f"the check has missed a {harm} ({harm!r})")
    for (kind, verdict), count in sorted(verdicts.items()):
        print(f"{kind}: {count} {verdict}", flush=True)
    return found


def first_answers(server: Server) -> Answers:
    """Read everything as soon as the node listens, or nothing if it ends first."""

    def attempt() -> Answers | None:
        if server.process.poll() is not None:
            return Answers(refused=["the node has ended"])
        cluster = Cluster(data_dir=str(server.directory), worker=False, request_timeout=5)
        with contextlib.suppress(CoterieError):
            cluster.start()
            return read_all(cluster)
        cluster.stop()
        return None

    answers = eventually(attempt, "the node listens or ends", within=PATIENCE)
    assert not answers.missing + answers.changed + answers.stopped, f"wrong answers: {answers!s:.500}"
    return answers


def as_replica(servers: list[Server]) -> str:
    damaged = servers[-1]
    began = time.time()
    exits = []

    def repaired() -> bool:
        if damaged.process.poll() is not None:  # a service manager would start it again
            exits.append(damaged.process.returncode)
            assert len(exits) <= 3, f"the node keeps ending: {exits}"
            damaged.start()
        with contextlib.suppress(CoterieError), Cluster(data_dir=str(damaged.directory), worker=False, request_timeout=5) as cluster:
            return cluster.status(local=True).last_checks.get(damaged.directory.name, 0) > began
        return False

    with running(servers):
        before = first_answers(damaged)
        eventually(repaired, "the node is repaired", within=PATIENCE, longest_pause=1)
        assert (after := read_all(damaged.connect())) == Answers(), f"{after!s:.500}"
    assert is_sound(damaged.directory)
    assert len(set(digests(servers))) == 1, "the nodes have different states"
    assert "--alone" not in damaged.log.read_text(), "a replica has got advice that would split the cluster"
    return f"repaired after {len(before.refused)} refusals and the exits {exits}"


def as_single_host(servers: list[Server]) -> str:
    (server,) = servers

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in server.directory.rglob("data.mdb")}

    with running(servers):
        first_answers(server)
    before = files()
    trial = coterie("recover", server.directory, "--alone", "--dry-run")
    assert files() == before, "the dry run has changed a file"
    recovery = coterie("recover", server.directory, "--alone")
    assert trial.returncode == recovery.returncode, (trial, recovery)
    if recovery.returncode:
        assert "coterie restore" in recovery.stderr, recovery
        assert files() == before, "a refused recovery has changed a file"
        return "told to restore"
    assert is_sound(server.directory)
    with running(servers):
        after = read_all(server.connect())
    assert not after.changed and len(after.missing) <= ROWS_OF_A_PAGE, f"{after!s:.500}"
    assert all(text.startswith("actor") and "total" in recovery.stdout for text in after.refused), after.refused
    named = [loss["id"] for loss in json.loads(recovery.stdout).get("lost") or () if loss["table"] == "rows"]
    assert after.stopped == named, f"the report names {named}, but {after.stopped} have stopped"
    return f"recovered, without {len(after.missing)} values, and with {len(named)} stopped ledgers"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sizes", type=int, nargs="+", default=[1, 3], help="the numbers of nodes")
    parser.add_argument("--copies", type=int, default=100, help="for each size")
    parser.add_argument("--runs", type=int, default=20, help="for each size")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    home = Path(tempfile.mkdtemp(prefix="damage-"))
    failures: list[str] = []
    for size in options.sizes:
        print(f"== a cluster of {size}, in {home}", flush=True)
        servers = prepare(home, size)
        found = judge_copies(servers[-1], options.copies, random.Random(f"{options.seed} {size}"), failures)
        for number, harm in enumerate(found[: options.runs]):
            for server in servers:
                copy(original(server), server.directory)
                server.log = server.directory.with_suffix(f".{number}.log")
            harm.apply(servers[-1].directory)
            began = time.monotonic()
            try:
                outcome = as_single_host(servers) if size == 1 else as_replica(servers)
            except (AssertionError, CoterieError) as error:
                outcome = f"FAILED: {error}"
                failures.append(f"{harm!r}; see {servers[-1].log}")
            print(f"{number}. {harm}: {outcome} ({time.monotonic() - began:.0f} s)", flush=True)
    if failures:
        sys.exit("\n".join(["failed:", *failures]))
    shutil.rmtree(home)
    print("passed")


if __name__ == "__main__":
    main()

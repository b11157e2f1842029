"""Three full nodes lose their leader and a disk, make a backup and drain their queue, while work goes on: `make chaos-full`.

With `--upgrade`, a node of an earlier version is filled instead. Its directory and its backup must open whole.
The nodes check their files all the time, and none may report damage.

It fills three nodes with a million messages and a day of results. While work goes on, it kills the leader, replaces a disk, takes a
backup and drains the queue. Nothing may be lost, no other election may happen, no node may need over 400 MiB, and all must end with the
same digest.

Then `make chaos-full` upgrades full nodes of 0.4.0 to 0.6.0, and restores their backups. It needs 15 GiB of disk.
"""

from __future__ import annotations

import _thread
import argparse
import contextlib
import itertools
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from coterie.node.maintenance.pending import replayed
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.state.commits import stored_state
from tests.chaos.filling import PATIENCE, ROOT, Server, add_messages, add_results, anonymous_mebibytes, check_results, drain
from tests.support.alarms import assert_replicas_agree
from tests.support.ports import free_address
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

MOST_MEBIBYTES = 400
CHECKING = {"check_interval": "60s"}  # the shortest at which a check keeps its usual pace
RELEASES = ("0.4.0", "0.5.0", "0.6.0")
LAST_CLIENT = COMMITS["0.11.0"]  # Later clients refuse the nodes of these releases.
# That client runs this program with its own helpers. It fills a node, takes a backup, and stops the node.
FILL = """
import signal, subprocess, sys
from pathlib import Path
from tests.chaos.filling import Server, add_messages, add_results

old, home, results, messages, *flags = sys.argv[1:]
server = Server(Path(home, "directory"), *flags, source=Path(old))
server.start()
try:
    with server.connect() as cluster:
        add_results(cluster, range(int(results)), budget=128 << 20)
        add_messages(cluster, range(int(messages)))
    backup = "backup", Path(home, "backup"), "--data", server.directory
    subprocess.run([sys.executable, "-m", "coterie", *backup], cwd=old, check=True, stdout=subprocess.DEVNULL)
finally:
    server.stop(signal.SIGTERM)
"""


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - began:.1f} s", flush=True)


@contextlib.contextmanager
def repeating(work: Callable[[], object]) -> Iterator[None]:
    """Call a function 20 times a second during the block, which its error ends."""
    done = threading.Event()

    def repeat() -> None:
        try:
            while not done.wait(0.05):
                work()
        except Exception:
            # The block could otherwise run for another half an hour.
            if not done.is_set():
                _thread.interrupt_main()
            raise

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
            running.result()


@contextlib.contextmanager
def working(server: Server) -> Iterator[None]:
    """Hold a lock during the block, and pass messages through another queue."""
    times = []
    numbers = itertools.count()

    def one_message() -> None:
        began = time.monotonic()
        data = b"%d" % next(numbers)
        cluster.queue("live").put(data)
        message = consumer.get(timeout=60)
        assert message is not None and message.data == data, f"the live message {data} is lost"
        message.ack()
        times.append(time.monotonic() - began)
        assert not lock.lost, f"the lock was lost at {time.strftime('%T')}, and the slowest message took {max(times):.2f} s"

    with server.connect() as cluster, cluster.consumer() as consumer, cluster.lock("work") as lock:
        consumer.add("live")
        with repeating(one_message):
            yield
        lock.check()
    print(f"    meanwhile {len(times):,} messages, the slowest in {max(times, default=0):.2f} s", flush=True)


def command(*words: object) -> None:
    subprocess.run([sys.executable, "-m", "coterie", *map(str, words)], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)


def addresses(gossip: str = "", raft: str = "") -> list[str]:
    return ["--mem-bind", gossip or free_address(), "--raft-addr", raft or free_address(), "--mgmt-addr", free_address()]


def restart(server: Server) -> None:
    server.start()
    server.connect().stop()
    command("probe", "ready", "--wait", f"{PATIENCE:g}s", "--data", server.directory)


def digests(servers: list[Server]) -> list[str]:
    """Return the digest of each stopped node's state, at the end of the longest log."""
    found = []
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(stopped_node(server.directory, None)) for server in servers]
        longest = max(nodes, key=lambda node: node.last[::-1])
        for node in nodes:
            state = replayed(node.buffer, read_entries(longest.log, node.applied[0] + 1, longest.last[0]))
            found.append(state.digest())
            state.tables.close()
    return found


def faults(servers: dict[str, Server], home: Path, results: int, messages: int) -> None:
    with servers["n1"].connect() as cluster:
        eventually(lambda: sum(each.suffrage == "voter" for each in cluster.status().members) == 3, "all three vote")
        first = cluster.status()
    leader = servers[first.leader_id]
    steady = next(server for server in servers.values() if server is not leader)
    with steady.connect() as cluster:
        with working(steady), step(f"store {results:,} results and {messages:,} messages"):
            add_results(cluster, range(results))
            add_messages(cluster, range(messages))
        assert cluster.status().term == first.term, "filling has caused an election"
        with working(steady), step("kill the leader, and start it again"):
            leader.stop()
            second = eventually(lambda: (status := cluster.status()).leader_id not in ("", first.leader_id) and status, "a new leader")
            restart(leader)
        with working(steady), step("replace a follower's disk"):
            leader.stop()
            shutil.rmtree(leader.directory)
            restart(leader)
        with working(steady), step("take a backup"):
            command("backup", home / "backup", "--data", servers[second.leader_id].directory)
        with working(steady), step("read all results and drain the queue, through the new disk"), leader.connect() as replaced:
            check_results(replaced, range(results))
            drain(replaced, messages, keep_up=cluster)
        assert cluster.status().term == second.term, "there was an election without a cause"


def three_nodes(home: Path, results: int, messages: int) -> None:
    gossip = {name: free_address() for name in ("n1", "n2", "n3")}
    shared = "--bootstrap-expect", "3", "--join", ",".join(gossip.values())
    servers = {name: Server(home / name, "--id", name, *shared, *addresses(bind), **CHECKING) for name, bind in gossip.items()}
    peaks = dict.fromkeys(servers, 0)

    def sample() -> None:
        for name, server in servers.items():
            peaks[name] = max(peaks[name], round(anonymous_mebibytes(server.process.pid)))

    with contextlib.ExitStack() as stack:
        for server in servers.values():
            server.start()
            stack.callback(server.stop)
        with repeating(sample):
            faults(servers, home, results, messages)
    found = digests(list(servers.values()))
    disks = [sum(path.stat().st_blocks for path in server.directory.rglob("*")) >> 11 for server in servers.values()]
    print(f"peak memory in MiB: {peaks}", f"disks in MiB: {disks}", f"digests: {[each[:12] for each in found]}", sep="\n")
    assert len(set(found)) == 1, "the nodes have different states"
    assert max(peaks.values()) <= MOST_MEBIBYTES
    for server in servers.values():
        command("check", server.directory)


def has_tables(directory: Path) -> bool:
    with stopped_node(directory, None) as node:
        _, state, _ = stored_state(node.buffer)
        state.tables.close()
        return state.tables.storage is not None


def upgrade(version: str, home: Path, results: int, messages: int) -> None:
    old = checkout(COMMITS[version], home / "old")
    raft = free_address()
    flags = "--id", "n1", "--bootstrap", *addresses(raft=raft)
    restored = Server(home / "restored", *flags, **CHECKING)
    with step(f"{version} stores {results:,} results and {messages:,} messages"):
        arguments = map(str, (old, home, results, messages, *flags))
        subprocess.run([sys.executable, "-c", FILL, *arguments], cwd=checkout(LAST_CLIENT, home / "client"), check=True)
    with contextlib.ExitStack() as stack:
        first = Server(home / "directory", *flags, **CHECKING)
        with step("start this version, and kill it at its first write"):
            first.start()
            stack.callback(first.stop)
            with first.connect():
                first.stop()
        print("    its migration had", "ended" if has_tables(first.directory) else "not ended")
        command("restore", home / "backup", restored.directory, "--id", "n1", "--raft-addr", raft)
        for server in (first, restored):
            server.start()
            stack.callback(server.stop)
            with working(server), step(f"{server.directory.name}: migrate and read all"), server.connect() as cluster:
                check_results(cluster, range(results))
                drain(cluster, messages)
                command("backup", home / "later", "--force", "--data", server.directory)  # it waits for a commit
            server.stop()
            assert has_tables(server.directory)
            command("check", server.directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--upgrade", choices=RELEASES)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    run, results, messages = (partial(upgrade, options.upgrade), 400_000, 250_000) if options.upgrade else (three_nodes, 350_000, 1_000_000)
    with tempfile.TemporaryDirectory(prefix="full-") as name:
        try:
            run(Path(name), int(results * options.scale), int(messages * options.scale))
            alarms = [line for log in Path(name).glob("*.log") for line in log.read_text().splitlines() if "is damaged" in line]
            assert not alarms, alarms
            assert_replicas_agree(Path(name))
        except BaseException:
            for log in sorted(Path(name).glob("*.log")):
                lines = log.read_text().splitlines()
                elections = [line for line in lines[:-30] if " in term " in line]
                print(f"-- {log.name}", *elections, *lines[-30:], sep="\n")
            raise
    print("passed")


if __name__ == "__main__":
    main()

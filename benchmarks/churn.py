"""Creates and deletes 100,000 keys twice, and reports what stays. `python -m benchmarks.churn`.

Each key runs a step, sets two timers, and is deleted by the first tick. A tenth of the keys also cause a letter.
With `--rest SECONDS`, a last column shows the idle node after that time.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
import tempfile
import time
import urllib.request
from collections import Counter, deque
from pathlib import Path

import lmdb

from benchmarks.common import TIMEOUT, Process
from benchmarks.rows import info, number, report
from coterie import AsyncClusterActor, Cluster, RejectRecord
from tests.chaos.filling import Server
from tests.chaos.full import addresses
from tests.support.waiting import eventually

KEYS = 100_000
ROUNDS = 2
IN_FLIGHT = 1000
LETTERS = 20  # one key in so many has a letter of each kind


async def reserve() -> int:
    return 1


class Visit(AsyncClusterActor[int]):
    async def open(self, order: int, mended: str) -> None:
        self.state += await self.node.step("reserve", reserve)
        self.timers.set("poll", Visit.remind, every="1h")
        self.timers.set("close", Visit.close, after=0.1)
        if order % LETTERS == 0:
            self.timers.set("remind", Visit.remind, after=0.01)
        elif order % LETTERS == 1:
            self.node.actor_named("visit", Visit, key=self.key).tell(Visit.pay, mended)

    async def remind(self) -> None:
        await self.node.step("reserve", reserve)
        raise RejectRecord("this letter is dismissed")

    async def pay(self, mended: str) -> None:
        await self.node.step("reserve", reserve)
        if not Path(mended).exists():
            raise RejectRecord("this letter is requeued")
        self.delete_key()

    async def close(self) -> None:
        self.timers.cancel("poll")
        self.delete_key()


def serve(directory: str) -> None:
    with Cluster(data_dir=directory, node_id="n1") as cluster:
        cluster.register(Visit, name="visit", each="key", concurrency=256)
        print("ready", flush=True)
        sys.stdin.read()


def await_no_keys(cluster: Cluster) -> None:
    eventually(lambda: not any(actor.keys for actor in cluster.status().actors), "all keys are deleted", 10 * TIMEOUT, longest_pause=0.5)


def churn(cluster: Cluster, orders: range, mended: Path) -> None:
    answers = deque()
    for order in orders:
        visit = cluster.actor_named("visit", Visit, key=f"visit-{order * 2654435761 % (1 << 32):08x}")  # not in the order of their rows
        answers.append(visit.submit(Visit.open, order, str(mended)))
        while len(answers) > (IN_FLIGHT if order != orders[-1] else 0):
            answers.popleft().get()
    await_no_keys(cluster)
    mended.touch()
    operator = cluster.actor_operator("visit")
    closed = operator.dismiss(method="remind")["count"], operator.requeue(method="pay")["requeued"]
    if closed != (len(orders) // LETTERS,) * 2:
        raise RuntimeError(f"{len(orders)} keys had {closed} letters to dismiss and to requeue")
    await_no_keys(cluster)


def stored_rows(directory: Path) -> Counter[str]:
    """Count the rows of each kind of table, by the letter that `formats.md` gives it."""
    rows: Counter[str] = Counter()
    with lmdb.open(str(directory / "buffer"), readonly=True, max_dbs=32) as store:
        for table in [store.open_db(name, create=False) for name in (b"rows 0", b"rows 1")]:
            with store.begin(db=table) as transaction:
                rows.update(f"rows of {key[:1].decode()}" for key in transaction.cursor().iternext(values=False))
    return rows


def sizes(server: Server, worker: Process, management: str) -> dict[str, float]:
    found: dict[str, float] = {}
    for name, pid in {"node": server.process.pid, "worker": worker.process.pid, "sender": "self"}.items():
        found[f"{name}: MiB"] = int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) / 1024
        found[f"{name}: threads"] = len(list(Path(f"/proc/{pid}/task").iterdir()))
    with urllib.request.urlopen(f"http://{management}/metrics", timeout=TIMEOUT) as answer:
        found["metric series"] = sum(not line.startswith(b"#") for line in answer)
    for path in sorted(server.directory.glob("*/data.mdb")):
        found[f"disk of {path.parent.name}: MiB"] = path.stat().st_blocks / 2048
    found["disk: MiB"] = sum(path.stat().st_blocks for path in server.directory.rglob("*")) / 2048
    with urllib.request.urlopen(f"http://{management}/backup", timeout=TIMEOUT) as answer:  # it commits the overlay of rows
        while answer.read(1 << 20):
            pass
    return found | dict(sorted(stored_rows(server.directory).items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--rest", type=float, default=0.0)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    count = LETTERS * max(1, int(KEYS * options.scale) // LETTERS)
    columns: dict[str, dict[str, float]] = {}
    with tempfile.TemporaryDirectory(prefix="churn-") as name, contextlib.ExitStack() as stack:
        flags = addresses()
        server = Server(Path(name, "node"), "--id", "n1", "--bootstrap", *flags)
        server.start()
        stack.callback(server.stop, signal.SIGTERM)
        cluster = stack.enter_context(server.connect())
        program = "import sys, benchmarks.churn; benchmarks.churn.serve(sys.argv[1])"
        worker = Process("worker", [sys.executable, "-c", program, str(server.directory)], quiet=True)
        stack.callback(worker.kill)
        worker.receive()

        def measure(title: str) -> None:
            columns[title] = sizes(server, worker, flags[-1])
            print(time.strftime("%X"), title, columns[title], file=sys.stderr, flush=True)

        measure("at first")
        for done in range(options.rounds):
            churn(cluster, range(done * count, (done + 1) * count), Path(name, f"mended-{done}"))
            measure(f"round {done + 1}")
        if options.rest:
            time.sleep(options.rest)
            measure("after the rest")
    names = dict.fromkeys(name for column in columns.values() for name in column)
    lines = [[name, *(number(column.get(name, 0)).removesuffix(".0") for column in columns.values())] for name in names]
    last = columns[f"round {options.rounds}"]
    rows = [info(f"churn: {name.removesuffix(': MiB')}", last[name], "MiB") for name in ("node: MiB", "worker: MiB", "disk: MiB")]
    report(rows, [[f"churn of {count:,} keys", *columns], *lines])


if __name__ == "__main__":
    main()

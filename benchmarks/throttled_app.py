"""The application of `throttled`: a worker, the sender, or the holder of a lock and a job.

It uses only the public API. Each line of its input is JSON with a method of `Orders` and its arguments, as in `load_app`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.common import TIMEOUT
from benchmarks.key_app import mark
from coterie import AsyncClusterActor, Cluster, ClusterActor, CoterieError, Run

CONCURRENCY = 1000  # of the task. An async class has as many by default
BATCH = 1000  # tells of one call, and tasks that are enqueued together


class Device(AsyncClusterActor[int]):
    async def ping(self, marks: str, due: float = 0.0) -> None:
        self.state += 1
        self.timers.set("silent", Device.ping, args=(marks,), at=datetime.fromtimestamp(due or time.time() + 3600, UTC))
        mark(marks)


class Sender(ClusterActor[int]):
    def send(self, first: int, end: int, marks: str, due: float) -> None:
        for key in range(first, end):
            self.node.actor_named("device", Device, key=key).tell(Device.ping, marks, due)


async def fetch(marks: str, seconds: float) -> None:
    await asyncio.sleep(seconds)
    mark(marks)


class Orders:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._losses = {"locks": 0, "jobs": 0}

    def prepare(self) -> None:
        """Wait for a leader, and let the cluster know the classes."""
        until = time.monotonic() + TIMEOUT
        while True:
            try:
                self._cluster.map("probe").put("key", 0)
                break
            except CoterieError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.1)
        self.serve_keys()
        self._cluster.register(Sender, name="sender", each="key")
        self._cluster.register(Sender, name="named")

    def serve_keys(self) -> None:
        self._cluster.register(Device, name="device", each="key")

    def serve_tasks(self) -> None:
        self._cluster.task(name="fetch", concurrency=CONCURRENCY)(fetch)

    def pause(self, actor: str) -> None:
        self._cluster.actor_operator(actor).pause()

    def resume(self, actor: str) -> None:
        self._cluster.actor_operator(actor).resume()

    def tell(self, count: int, marks: str, due: float = 0.0, through: str = "sender", wait: bool = True) -> None:
        for first in range(0, count, BATCH):
            sender = self._cluster.actor_named(through, Sender, key=first if through == "sender" else None).using(timeout=TIMEOUT)
            send: Callable[..., object] = sender.ask if wait else sender.tell
            send(Sender.send, first, min(count, first + BATCH), marks, due)

    def enqueue(self, count: int, marks: str, seconds: float = 0.0, due: float = 0.0) -> None:
        task = self._cluster.task(name="fetch")(fetch)
        if due:
            task = task.using(run_after=datetime.fromtimestamp(due, UTC))

        async def send() -> None:
            for first in range(0, count, BATCH):
                await asyncio.gather(*(task.aenqueue(marks, seconds) for _ in range(min(BATCH, count - first))))

        asyncio.run(send())

    def export_keys(self, path: str) -> None:
        Path(path).write_text("".join(line.rstrip() + "\n" for line in self._cluster.actor_operator("device").export_keys()))

    def import_keys(self, path: str) -> None:
        self._cluster.actor_operator("device").import_keys(path, overwrite=True)

    def hold(self, name: str) -> None:
        """Take a lock and run a job, and take each again after a loss."""
        has_lock = threading.Event()
        has_job = threading.Event()

        def keep_lock() -> None:
            while True:
                with contextlib.suppress(CoterieError), self._cluster.lock(name) as held:
                    has_lock.set()
                    held.lost.wait()
                    self._losses["locks"] += 1
                time.sleep(0.5)

        @self._cluster.job(name=name)
        def watch(run: Run) -> None:
            has_job.set()
            run.stopping.wait()
            self._losses["jobs"] += 1

        threading.Thread(target=keep_lock, daemon=True).start()
        if not (has_lock.wait(TIMEOUT) and has_job.wait(TIMEOUT)):
            raise RuntimeError("the lock or the job was not granted")

    def losses(self) -> dict[str, int]:
        return self._losses

    def status(self) -> dict[str, float]:
        """Return the term, the stuck keys, the work that is left, and the starved nodes."""
        status = self._cluster.status()
        actors = status.actors or ()
        tasks = status.tasks or ()
        left = sum(each.waiting or 0 for each in actors) + sum(each.waiting + each.running + each.delayed for each in tasks)
        codes = [each.code for each in status.warning_records]
        is_complete = actors and not any(code.startswith("status_") for code in codes)
        return {
            "term": status.term,
            "stuck": sum(each.stuck_keys or 0 for each in actors),
            "left": left if is_complete else float("inf"),
            "starved": codes.count("processor_short"),
        }


def main() -> None:
    settings = json.loads(sys.argv[1])
    logging.basicConfig(filename=Path(settings["data_dir"]).with_name("log"), format="%(asctime)s %(process)d %(name)s %(message)s")
    with Cluster(**settings) as cluster:
        orders = Orders(cluster)
        for line in sys.stdin:
            name, arguments = json.loads(line)
            print(json.dumps(getattr(orders, name)(**arguments)), flush=True)


if __name__ == "__main__":
    main()

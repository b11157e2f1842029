"""The processes of the bad deploy: `work LABEL DIRECTORY`, or `send PHASE COUNT SECONDS`.

Both take their settings from the environment.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Final

from coterie import AsyncCluster, Cluster
from tests.chaos.bad_deploy.customers import CLASSES, LENIENT, STRICT, VAULT, Customer, Vault, methods_for

SENDERS: Final = 100
TIMEOUT: Final = 120.0  # seconds


def work(label: str, directory: Path) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with Cluster.from_env() as cluster:
        cluster.register(Vault, name=VAULT, each="key")
        cluster.register(Customer, name=STRICT, each="key")
        cluster.register(Customer, name=LENIENT, each="key", strict=False, max_backoff=1.5)
        (directory / f"{label}.ready").touch()
        stopping.wait()


async def send(phase: str, count: int, seconds: float) -> None:
    """Send the messages of a phase to `count` keys of each class, spread over some time."""
    numbers = iter(range(count))
    began = time.monotonic()

    async def sender() -> None:
        for number in numbers:
            await asyncio.sleep(began + seconds * number / count - time.monotonic())
            for name in CLASSES:
                customer = cluster.actor_named(name, Customer, key=f"{name}-{number}").using(timeout=TIMEOUT)
                for method in methods_for(number, phase):
                    await customer.tell(getattr(Customer, method), f"{method} {phase}")

    async with AsyncCluster.from_env() as cluster:
        await asyncio.gather(*(sender() for _ in range(SENDERS)))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        work(sys.argv[2], Path(sys.argv[3]))
    else:
        asyncio.run(send(sys.argv[2], int(sys.argv[3]), float(sys.argv[4])))

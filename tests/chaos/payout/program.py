"""The processes of the payout: `work LABEL DIRECTORY`, `pay COUNT`, `receipts COUNT` or `leader`.

All take their settings from the environment.
"""

from __future__ import annotations

import json
import logging
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final

from coterie import AsyncClusterActor, Cluster, ClusterActor, current_run
from coterie.actors.runtime import clock
from tests.chaos.payout import bank
from tests.support.waiting import eventually

PATIENCE: Final = 120.0  # The last owners have booked their payments so many seconds after their first calls.

cluster = Cluster.from_env()


def transfer(owner: int, key: str) -> str:
    attempt: Any = current_run()._item  # Its timeout has begun before this function, on a busy machine by seconds.
    deadline = attempt.limit - clock.now() + time.monotonic()
    return bank.transfer(Path(sys.argv[3]), sys.argv[2].partition(".")[0], deadline, owner, key)


# Only the workers run the task and the actors.
if sys.argv[1] == "work":
    pay = cluster.task(name="pay", limit=bank.LIMIT, rate=f"{bank.RATE}/s", timeout=bank.TIMEOUT)(transfer)


class Owner(ClusterActor[list[str]]):
    def receive(self) -> None:
        self.node.show(None, labels={"status": "due"})
        self.state.append(self.node.step("pay", pay, int(self.key), str(self.node.uuid("pay"))))
        self.node.show(None, labels={"status": "paid"})


class AsyncOwner(AsyncClusterActor[list[str]]):
    async def receive(self) -> None:
        self.node.show(None, labels={"status": "due"})
        self.state.append(await self.node.step("pay", pay, int(self.key), str(self.node.uuid("pay"))))
        self.node.show(None, labels={"status": "paid"})


OWNERS: Final = (Owner, AsyncOwner)


class Payout(ClusterActor[None]):
    def begin(self, count: int) -> None:
        for number in range(count):
            cls = OWNERS[number % 2]
            self.node.actor_named(cls.__name__, cls, key=number).tell(cls.receive)


def work(label: str, directory: Path) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    for cls in (*OWNERS, Payout):
        cluster.register(cls, name=cls.__name__, each="key")
    with cluster:
        (directory / f"{label}.ready").touch()
        stopping.wait()


def count_owners(status: str) -> int:
    return sum(cluster.count_actor_keys(cls.__name__, labels={"status": status}) for cls in OWNERS)


def receipts(count: int) -> list[list[str]]:
    """Wait until all owners are paid, and return what each has booked."""
    eventually(lambda: count_owners("paid") == count, "all owners are paid", PATIENCE, longest_pause=1.0)
    assert count_owners("due") == 0
    assert not (letters := cluster.dead_letters().letters), letters
    return [cluster.actor_named(OWNERS[number % 2].__name__, OWNERS[number % 2], key=number).state() for number in range(count)]


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        work(sys.argv[2], Path(sys.argv[3]))
        return
    with cluster:
        if sys.argv[1] == "pay":
            answer: object = cluster.actor_named("Payout", Payout, key="may").using(timeout=PATIENCE).ask(Payout.begin, int(sys.argv[2]))
        elif sys.argv[1] == "receipts":
            answer = receipts(int(sys.argv[2]))
        else:
            answer = eventually(lambda: cluster.status(local=True).leader_id, "a leader", PATIENCE)
    print(json.dumps(answer))


if __name__ == "__main__":
    main()

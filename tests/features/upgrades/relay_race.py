"""Actors whose one call passes several gates. Version 0.7.0 can run this too.

The program leaves each call at the first gate without a process. Its arguments are the settings as JSON, and a file for the mails.
"""

import asyncio
import json
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from coterie import AsyncClusterActor, Cluster, ClusterActor

LEGS = 6
OPEN_GATES = 3


@dataclass
class Baton:
    leg: int
    color: str = "red"


class Ledger(ClusterActor[list[int]]):
    def add(self, baton: Baton, memo: str = "") -> int:
        self.state.append(baton.leg)
        return len(self.state)


def mail(path: str, runner: str) -> int:
    with Path(path).open("a") as file:
        print(runner, file=file)
    return 7


class Plain(ClusterActor[list[int]]):
    def race(self, runner: str, mails: str) -> None:
        if hasattr(self.node, "step"):
            assert self.node.step("mail", mail, mails, runner) == 7
        for leg in range(LEGS):
            self.state += [self.node.actor_named("ledger", Ledger, key=runner).ask(Ledger.add, Baton(leg)) for _ in range(2)]
            self.node.actor_named(f"gate{leg}", Ledger, key=runner).ask(Ledger.add, baton=Baton(leg))


class Awaiting(AsyncClusterActor[list[int]]):
    async def race(self, runner: str, mails: str) -> None:
        ledger = self.node.actor_named("ledger", Ledger, key=runner)
        for leg in range(LEGS):
            self.state += await asyncio.gather(ledger.ask(Ledger.add, Baton(leg)), ledger.ask(Ledger.add, Baton(leg), memo="again"))
            await self.node.actor_named(f"gate{leg}", Ledger, key=runner).using(message_id="once").ask(Ledger.add, Baton(leg))


RUNNERS = {"plain": (Plain, None), "plain-key": (Plain, "k"), "awaiting": (Awaiting, None), "awaiting-key": (Awaiting, "k")}


def register(cluster: Cluster, gates: int) -> None:
    """Register the runners, their ledger, and the first gates."""
    for name in ("ledger", *(f"gate{leg}" for leg in range(gates))):
        cluster.register(Ledger, name=name, each="key")
    for name, (cls, key) in RUNNERS.items():
        cluster.register(cls, name=name, each=key and "key")


if __name__ == "__main__":
    settings = json.loads(sys.argv[1])
    Path(sys.argv[2]).touch()
    with Cluster(**settings) as cluster:
        register(cluster, gates=LEGS)  # This gives each gate a mailbox.
    with Cluster(**settings) as cluster:
        register(cluster, gates=OPEN_GATES)
        for name, (cls, key) in RUNNERS.items():
            cluster.actor_named(name, cls, key=key).tell(cls.race, name, sys.argv[2])
        while (f"gate{OPEN_GATES}", len(RUNNERS)) not in [(each.name, each.waiting) for each in cluster.status().actors or ()]:
            time.sleep(0.05)
        print("all wait at the gate", flush=True)
        signal.pause()

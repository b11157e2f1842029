"""Actors whose one call outlasts many processes. Version 0.7.0 can run this too.

The arguments are `node` or `runners`, and the settings as JSON.
"""

import asyncio
import json
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

from coterie import AsyncClusterActor, Cluster, ClusterActor

LEGS = 6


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
    def race(self, runner: str) -> None:
        for leg in range(LEGS):
            self.state += [self.node.actor_named("ledger", Ledger, key=runner).ask(Ledger.add, Baton(leg)) for _ in range(2)]
            self.node.actor_named(f"gate{leg}", Ledger, key=runner).ask(Ledger.add, baton=Baton(leg))

    def report(self, runner: str, path: str) -> None:
        sent = self.node.step("mail", mail, path, runner) if hasattr(self.node, "step") else mail(path, runner)
        self.state = [sent, self.node.actor_named(f"gate{LEGS}", Ledger, key=runner).ask(Ledger.add, Baton(LEGS))]


class Awaiting(AsyncClusterActor[list[int]]):
    async def race(self, runner: str) -> None:
        ledger = self.node.actor_named("ledger", Ledger, key=runner)
        for leg in range(LEGS):
            self.state += await asyncio.gather(ledger.ask(Ledger.add, Baton(leg)), ledger.ask(Ledger.add, Baton(leg), memo="again"))
            await self.node.actor_named(f"gate{leg}", Ledger, key=runner).using(message_id="once").ask(Ledger.add, Baton(leg))


RUNNERS = {"plain": (Plain, None), "plain-key": (Plain, "k"), "awaiting": (Awaiting, None), "awaiting-key": (Awaiting, "k")}

if __name__ == "__main__":
    with Cluster(**json.loads(sys.argv[2])) as cluster:
        for name, (cls, key) in RUNNERS.items() if sys.argv[1] == "runners" else ():
            cluster.register(cls, name=name, each=key and "key")
        print("registered all", flush=True)
        signal.pause()

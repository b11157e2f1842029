"""A host whose calls stay half done until the test lets them finish. Version 0.8.0 can run this too.

The environment has its settings. With the argument `finish`, the classes that pay have that option.
"""

import math
import signal
import sys
from pathlib import Path

from coterie import Cluster, ClusterActor, __version__

STAGES = ("first-host", "second-host", "third-host", "finish")  # a key begins with the stage after which its call may finish
BANK = Path("..", "bank")  # shared by the hosts. It has a file for each payment, with a line for each request


def pay(payment: str, idempotency_key: str) -> None:
    """Record the request. Lose the answer for a rest before its stage, and the first answer for a fee."""
    is_first = not (BANK / payment).exists()
    with (BANK / payment).open("a") as requests:
        requests.write(f"{idempotency_key} {__version__}\n")
    stage, _, part = payment.split(".")
    if (part == "rest" and not Path("..", stage).exists()) or (part == "fee" and is_first):
        raise ConnectionError("the bank's answer is lost")


class Ledger(ClusterActor[int]):
    def add(self) -> int:
        self.state += 1
        return self.state


class Order(ClusterActor[list[int]]):
    """Its state has the ledger's answer for each call that has finished."""

    def buy(self, gate: str = "") -> list[int]:
        self._pay("deposit")
        entry = self.node.actor_named("ledger", Ledger, key=self.key).ask(Ledger.add)
        if gate:
            self.node.actor_named(gate, Ledger).ask(Ledger.add)
        self._pay("rest")
        self.timers.cancel("buy")
        self.state.append(entry)
        return self.state

    def buy_later(self, schedule: str) -> None:
        self.timers.set("buy", Order.buy, **{schedule: 0.5})

    def _pay(self, part: str) -> None:
        self.node.step(part, pay, f"{self.key}.{part}", str(self.node.uuid(part)))


class Meter(ClusterActor[int]):
    """Pays one fee at each tick, and counts them."""

    def begin(self) -> None:
        self.timers.set("fee", Meter.pay_fee, every=1)

    def pay_fee(self) -> None:
        self.node.step("fee", pay, f"{self.key}.{self.state}.fee", str(self.node.uuid("fee")))
        self.state += 1

    def end(self) -> int:
        self.timers.cancel("fee")
        return self.state


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    has_finish = "finish" in sys.argv
    with Cluster.from_env() as cluster:
        for name, cls, retries in (("patient", Order, math.inf), ("hasty", Order, 0), ("meter", Meter, math.inf)):
            options = {"finish": True} if has_finish else {"retries": retries}
            cluster.register(cls, name=name, each="key", grace=2, **options)
        cluster.register(Ledger, name="ledger", each="key")
        for stage in STAGES:
            cluster.register(Ledger, name=f"gate-{stage}", each="cluster")
        print("registered all", flush=True)
        signal.pause()

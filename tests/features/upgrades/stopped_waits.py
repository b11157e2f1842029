"""Calls that have stopped a wait, or have run a step in `finally`. Version 0.11.0 runs this as a program, and dies in their last steps."""

import asyncio
import os
import threading
import time
from pathlib import Path

from coterie import AsyncClusterActor, Cluster, ClusterActor, __version__

IS_OLD = __version__ == "0.11.0"
CALLS = {
    "plain": ["late_charge", "late_beside_other_work", "impatient", "race", "unlock_after_step", "unlock_after_ask"],
    "finish": ["late_charge"],
}
has_given_up = {name: threading.Event() for name in CALLS}
cluster: Cluster


def effects_of(key: str) -> list[str]:
    file = Path(os.environ["SHOP_HOME"], key)
    return file.read_text().splitlines() if file.exists() else []


def act(key: str, effect: str) -> str:
    with Path(os.environ["SHOP_HOME"], key).open("a") as effects:
        effects.write(f"{effect}\n")
    return effect


def wait_until(condition) -> None:
    while not condition():
        time.sleep(0.05)


async def last(key: str) -> None:
    act(key, "cut off" if IS_OLD else "last")
    if IS_OLD:
        await asyncio.Event().wait()


def charge_late(key: str) -> None:
    act(key, "charge")
    has_given_up[key.partition(".")[0]].wait()


def mail(key: str, effect: str) -> None:
    """Let the thread of the charge end, and wait until its result is stored."""
    name = key.partition(".")[0]
    has_given_up[name].set()
    wait_until(lambda: "charge" in cluster.actor_operator(name).show(key=key)["finishedSteps"])
    act(key, effect)


def work(seconds: float) -> None:
    time.sleep(seconds)


def fail_once(key: str) -> None:
    if not effects_of(key):
        raise ConnectionError(act(key, "failure"))
    act(key, "charge")


class Bank(ClusterActor[None]):
    def quote(self) -> str:
        if self.key == "slow" and IS_OLD:
            threading.Event().wait()
        return self.key

    def pay(self) -> None:
        raise KeyError("no such account")


class Order(AsyncClusterActor[int]):
    async def _finish(self, effect: str) -> None:
        await self.node.step("last", last, self.key)
        await self.node.step(effect, act, self.key, effect)
        self.state += 1

    def _bank(self, key: str):
        return self.node.actor_named("bank", Bank, key=key)

    async def late_charge(self) -> None:
        try:
            async with asyncio.timeout(1) as limit:
                charge = asyncio.ensure_future(self.node.step("charge", charge_late, self.key))
                if IS_OLD:  # On a busy machine, the timer must not expire before the step has begun.
                    limit.reschedule(None)
                    await asyncio.to_thread(wait_until, lambda: effects_of(self.key))
                    limit.reschedule(asyncio.get_running_loop().time() + 1)
                await charge
            outcome = "ship"
        except TimeoutError:
            outcome = "refund"
        await self.node.step("mail", mail, self.key, f"mail: {outcome}")
        await self._finish(outcome)

    async def late_beside_other_work(self) -> None:
        async def charge() -> str:
            try:
                async with asyncio.timeout(2):
                    await self.node.step("charge", work, 5)
            except TimeoutError:
                return "refund"
            return "ship"

        outcome, _ = await asyncio.gather(charge(), self.node.step("pack", work, 7))
        await self.node.step("mail", act, self.key, f"mail: {outcome}")
        await self._finish(outcome)

    async def impatient(self) -> None:
        ask = asyncio.ensure_future(self._bank("slow").using(timeout=600).ask(Bank.quote))
        done, _ = await asyncio.wait([ask], timeout=1)
        ask.cancel()
        await asyncio.wait([ask])
        outcome = "ship" if done else "refund"
        await self.node.step("mail", act, self.key, f"mail: {outcome}")
        await self._finish(outcome)

    async def race(self) -> None:
        asks = [asyncio.ensure_future(self._bank(key).using(timeout=600).ask(Bank.quote)) for key in ("slow", "quick")]
        done, pending = await asyncio.wait(asks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        winner = done.pop().result()
        await self.node.step("book", act, self.key, f"book {winner}")
        await self._finish(f"pay {winner}")

    async def unlock_after_step(self) -> None:
        try:
            await self.node.step("charge", fail_once, self.key)
        finally:
            await self.node.step("unlock", act, self.key, "unlock")
        await self._finish("ship")

    async def unlock_after_ask(self) -> None:
        try:
            await self._bank("broken").ask(Bank.pay)
        finally:
            await self.node.step("unlock", act, self.key, "unlock")


def register(cluster: Cluster) -> None:
    cluster.register(Bank, name="bank", each="key")
    for name in CALLS:
        cluster.register(Order, name=name, each="key", backoff=0.1, **({"finish": True} if IS_OLD and name == "finish" else {}))


if __name__ == "__main__":
    with Cluster.from_env(isolation="thread", repl_attempts=2) as cluster:
        register(cluster)
        keys = []
        for name, methods in CALLS.items():
            for method in methods:
                keys.append(f"{name}.{method}")
                cluster.actor_named(name, Order, key=keys[-1]).tell(getattr(Order, method))
        wait_until(lambda: sum("cut off" in effects_of(key) for key in keys) == len(keys) - 1 and cluster.dead_letters().letters)
        for key in keys:  # The last step may have begun before the commit of the outcomes that precede it.
            operator = cluster.actor_operator(key.partition(".")[0])
            wait_until(lambda key=key, operator=operator: key.endswith("ask") or "last" in operator.show(key=key)["unfinishedSteps"])
        os._exit(0)

"""A shop whose calls stay half done until a file says that its services work. Version 0.11.0 runs this too, with its three engines.

As a program, it is a host, and the environment has its settings. `tools/make_data_dir_calls.py` uses the same classes.
"""

import asyncio
import os
import signal
import threading
from pathlib import Path

from coterie import (
    AsyncClusterActor,
    CallCancelled,
    Cluster,
    ClusterActor,
    DeadlineExceeded,
    GaveUp,
    HandlerFailed,
    RejectRecord,
    __version__,
)

IS_OLD = __version__ == "0.11.0"
ENGINES = {"plain": {}, "finish": {"finish": True}, "strict": {"strict": True}}
SOME_STEPS = ["charge", "booked", "booked", "booked once", "mail"]
# For each engine, this has the methods that finish, with all their effects.
FINISHED = {
    engine: {
        "sequence": SOME_STEPS,
        "letter": ["charge", "booked", "mail"],
        "timed_out": ["refund", "mail"],
        "refused": ["refund", "mail"],
        "race": ["quick", "pay quick", "mail"],
        "race_of_asks": ["booked", "pay ledger", "mail"],
        "interrupted": ["refund", "mail"],
    }
    for engine in ENGINES
}
FINISHED["plain"] |= {"caught_callee": ["refund", "mail"]}
for _engine in ("finish", "strict"):
    FINISHED[_engine] |= {
        "gave_up": ["refund", "mail"],
        "loop": ["remind 0", "remind 1", "card", "mail"],
        "cancelled": ["charge", "refund", "mail"],
        "nested": ["receipt"],
    }
FINISHED["strict"] |= {"approval": ["charge", "approved early", "approved late", "mail"]}
# These methods have caught an error that their engine never stored.
STOPPED = {"plain": {"caught_step": ["refund"]}, "finish": {"caught_step": ["refund"]}, "strict": {}}


def home() -> Path:
    return Path(os.environ["SHOP_HOME"])


def is_mended(key: str) -> bool:
    """A key begins with the name of the file that lets its call finish."""
    return (home() / key.partition(".")[0]).exists()


def act(key: str, effect: str) -> str:
    with (home() / "effects").open("a") as effects:
        effects.write(f"{key}\t{effect}\n")
    return effect


def effects_of(key: str) -> list[str]:
    lines = (home() / "effects").read_text().splitlines() if (home() / "effects").exists() else []
    return [line.partition("\t")[2] for line in lines if line.startswith(f"{key}\t")]


def act_if_mended(key: str, effect: str, error: type[Exception] = ConnectionError) -> str:
    if not is_mended(key):
        raise error(f"the service for {effect} is down")
    return act(key, effect)


async def act_slowly(key: str, effect: str) -> str:
    await asyncio.sleep(0 if is_mended(key) else 3600)
    return act(key, effect)


class Declined(HandlerFailed):
    pass


class Ledger(ClusterActor[int]):
    def book(self, text: str) -> int:
        act(self.key, text)
        self.state += 1
        return self.state

    def fail(self, is_deliberate: bool) -> None:
        act_if_mended(self.key, "deposit after the refund", Declined if is_deliberate else KeyError)


class Courier(ClusterActor[int]):
    """It is paused, so its answers come late."""

    def ship(self) -> None:
        self.state += 1


class _Asking:
    def _ledger(self):
        return self.node.actor_named("ledger", Ledger, key=self.key)

    def _courier(self):
        return self.node.actor_named("courier", Courier, key=self.key)

    def _step(self, effect: str):
        return self.node.step(effect, act, self.key, effect)

    def _mail(self):
        return self.node.step("mail", act_if_mended, self.key, "mail")


class Order(_Asking, ClusterActor[int]):
    """Its state counts the calls that have finished."""

    def _finish(self) -> None:
        self._mail()
        self.state += 1

    def sequence(self) -> None:
        self._step("charge")
        ledger = self._ledger()
        answers = [ledger.ask(Ledger.book, "booked"), ledger.ask(Ledger.book, "booked")]
        answers.append(ledger.using(message_id="once").ask(Ledger.book, "booked once"))
        assert answers == [1, 2, 3]
        self._finish()

    def letter(self) -> None:
        self._step("charge")
        self._ledger().ask(Ledger.book, "booked")
        if not is_mended(self.key):
            raise RejectRecord("the address is missing")
        self._finish()

    def nested(self) -> None:
        self.node.actor_named("plain", Order, key=f"{self.key}/callee").ask(Order.sequence)
        self._step("receipt")
        self.state += 1

    def _ship_or_refund(self, ship, *errors: type[BaseException]) -> None:
        try:
            ship()
            self._step("ship after the refund")
        except errors:
            self._step("refund")
        self._finish()

    def timed_out(self) -> None:
        # An ask that times out before it is sent leaves no entry, and its call would stop. So the timeout outlasts a slow commit.
        self._ship_or_refund(lambda: self._courier().using(timeout=5).ask(Courier.ship), DeadlineExceeded)

    def gave_up(self) -> None:
        self._ship_or_refund(lambda: self._courier().using(give_up_after=0.2).ask(Courier.ship), GaveUp)

    def patient(self) -> None:
        self._ship_or_refund(lambda: self.node.using(give_up_after="1d").step("pack", act_if_mended, self.key, "late pack"), GaveUp)

    def refused(self) -> None:
        self._ship_or_refund(lambda: self._ledger().ask(Ledger.fail, True), Declined)

    def caught_callee(self) -> None:
        self._ship_or_refund(lambda: self._ledger().ask(Ledger.fail, False), HandlerFailed)

    def caught_step(self) -> None:
        self._ship_or_refund(lambda: self.node.step("charge", act_if_mended, self.key, "charge after the refund"), ConnectionError)

    def cancelled(self) -> None:
        self._step("charge")
        self._ship_or_refund(lambda: self._courier().ask(Courier.ship), CallCancelled)

    def loop(self) -> None:
        self.node.refuse_cancel()
        for number in range(3):
            try:
                self.node.step("card", *((act, self.key, "card") if number == 2 else (act_if_mended, self.key, "early card", Declined)))
                break
            except Declined:
                self._step(f"remind {number}")
        self._finish()

    def approval(self) -> None:
        self._step("charge")
        self.node.sleep("rest", 0.01)
        late = self.node.wait_for("late", str, timeout=None)
        self._step(f"approved {self.node.wait_for('early', str, timeout=None)}")
        self._step(f"approved {late}")
        self._finish()


class Quote(_Asking, AsyncClusterActor[int]):
    async def _pay_first(self, **offers) -> None:
        tasks = {asyncio.ensure_future(offer): name for name, offer in offers.items()}
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await asyncio.wait(pending)
        await self._step(f"pay {tasks[done.pop()]}")
        await self._mail()
        self.state += 1

    async def race(self) -> None:
        await self._pay_first(slow=self.node.step("slow", act_slowly, self.key, "slow after the race"), quick=self._step("quick"))

    async def race_of_asks(self) -> None:
        await self._pay_first(courier=self._courier().ask(Courier.ship), ledger=self._ledger().ask(Ledger.book, "booked"))

    async def interrupted(self) -> None:
        try:
            async with asyncio.timeout(1):
                await self.node.step("quote", act_slowly, self.key, "quote after the refund")
        except TimeoutError:
            await self._step("refund")
        await self._mail()
        self.state += 1


class Till(Order):
    """A named actor that takes the records of a topic."""

    def __init__(self, engine: str) -> None:
        super().__init__()
        self._engine = engine

    def on_receive(self, stage: str) -> None:
        key = f"{stage}.{self._engine}.record"
        self.node.step("charge", act, key, "charge")
        self.node.actor_named("ledger", Ledger, key=key).ask(Ledger.book, "booked")
        self.node.step("mail", act_if_mended, key, "mail")
        self.state += 1


def register_callees(cluster: Cluster) -> None:
    cluster.register(Ledger, name="ledger", each="key")
    cluster.register(Courier, name="courier", each="key")


def register_callers(cluster: Cluster) -> None:
    for engine, chosen in ENGINES.items():
        options = {"backoff": 0.5, "max_backoff": 2, "grace": 2, **(chosen if IS_OLD else {})}
        cluster.register(Order, name=engine, each="key", **options)
        cluster.register(Quote, name=f"{engine}-quote", each="key", **options)
        cluster.register(Till, name=f"{engine}-till", topics="sales", start_at="oldest", args=[engine], **options)


if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with Cluster.from_env(repl_attempts=1_000_000) as cluster:
        register_callees(cluster)
        register_callers(cluster)
        print("registered all", flush=True)
        while not stopping.wait(0.1):  # A signal that reaches another thread would not end `signal.pause`.
            pass

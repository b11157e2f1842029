"""A program in several versions. Each process runs the actors, and calls them.

Its arguments are its name, a seed, and its change to the usual version. Each line of its input names the next phase of a deploy.
It writes the outcome of each call to the file `<name>.calls`.
"""

import enum
import itertools
import json
import logging
import random
import sys
import threading
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from coterie import Cluster, ClusterActor

NAME, SEED, CHANGE = sys.argv[1:]
PACE = 0.01  # seconds between two calls


class Size(enum.StrEnum):
    SMALL = "small"
    if CHANGE == "add a member":
        LARGE = "large"


@dataclass
class Item:
    id: str
    size: Size
    if CHANGE != "remove from an argument":
        note: str = ""
    if CHANGE == "add to an argument":
        gift: str = ""


@dataclass
class Receipt:
    credits: int | None
    if CHANGE != "remove from a reply":
        code: str = ""
    if CHANGE == "add to a reply":
        link: str = ""


@dataclass
class Books:
    entries: list[dict] = field(default_factory=list)
    if CHANGE != "before the default":
        credits: int = 5 if CHANGE == "change a default" else 100
    if CHANGE != "remove from a state":
        sold: list[str] = field(default_factory=list)
    if CHANGE == "add to a state":
        taxed: list[str] = field(default_factory=list)


def filled(instance, text):
    vars(instance).update({name: text for name, value in asdict(instance).items() if value == ""})
    return instance


class Shop(ClusterActor[Books]):
    def _enter(self, item, **more):
        lists = [name for name in ("sold", "taxed") if hasattr(self.state, name)]
        for name in lists:
            getattr(self.state, name).append(item.id)
        receipt = filled(Receipt(getattr(self.state, "credits", None)), item.id)
        got = asdict(item) | {"size": item.size.value} | more
        self.state.entries.append({"by": NAME, "got": got, "lists": lists, "reply": asdict(receipt)})
        return receipt

    def on_receive(self, message: Item) -> Receipt:
        return self._enter(message)

    def later(self, item: Item) -> None:
        self.timers.set(item.id, Shop.buy, args=([item],), after=0.1)

    if CHANGE == "add a parameter":

        def buy(self, items: list[Item], coupon: str = "") -> Receipt:
            return self._enter(items[0], coupon=coupon)
    else:

        def buy(self, items: list[Item]) -> Receipt:
            return self._enter(items[0])

    if CHANGE == "add a method":

        def rent(self, item: Item) -> Receipt:
            return self._enter(item)


def call(cluster, rng, number):
    key = rng.choice([None, f"regular{rng.randrange(4)}", f"{phase}{rng.randrange(4)}"])
    shop = cluster.actor_named("shops" if key else "shop", Shop, key=key)
    item = filled(Item(f"{NAME}-{number}", rng.choice(list(Size))), str(rng.random()))
    way = rng.choice(["value", "buy", "later", "rent" if CHANGE == "add a method" else "buy"])
    more = {"coupon": item.id} if way == "buy" and CHANGE == "add a parameter" else {}
    facts = {"by": NAME, "key": key, "way": way, "sent": asdict(item) | more, "began": phase}
    future = shop.ask(item, block=False) if way == "value" else shop.submit(getattr(Shop, way), [item] if way == "buy" else item, **more)
    future.on_done(partial(report, facts, future))


def report(facts, future):
    if future.error is None:
        facts["reply"] = future.get() and asdict(future.get())
    else:
        facts["error"] = repr(future.error)
    calls.write(json.dumps(facts | {"ended": phase}).encode() + b"\n")


def load(cluster):
    rng = random.Random(f"{SEED} {NAME}")
    for number in itertools.count():
        if stopping.wait(PACE):
            return
        if phase != "idle":
            call(cluster, rng, number)


logging.basicConfig(level=logging.WARNING)
phase = "idle"
stopping = threading.Event()
with Path(f"{NAME}.calls").open("ab", buffering=0) as calls, Cluster(**json.loads(Path("settings.json").read_text())) as cluster:
    cluster.register(Shop, name="shop", unfit="letter")
    cluster.register(Shop, name="shops", each="key", unfit="letter")
    caller = threading.Thread(target=load, args=(cluster,))
    caller.start()
    for line in sys.stdin:
        phase = line.strip()
        print(phase, flush=True)
    stopping.set()
    caller.join()

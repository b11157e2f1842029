"""The `orders` world: shops, whose orders take goods from a stock and pay a bank.

It has the runners and the faults of `steps`. Shops and stocks are keys or named actors, with coroutines or threads. Orders are tells,
asks and ticks, and have a step in `finally`. Outside callers time out, and repeat their `message_id`.

Calls, callees and steps fail for a while at any point, also after their effect. Calls hang, kill their process, miss their method, and
have states or replies that can't be stored. Some raise deliberate errors or `Deadlock`, and some asks fail before they begin anything.
An operator only retries the steps whose results can't be stored, so all other messages must end without help.

`order_rules` checks that each order is paid once or not at all, and that the shop, the stock and the bank agree. A message that has
begun ends only by returning, or with a deliberate error. `order_bugs.py` has the deliberate bugs.

Restores, requeues, the status and the test helpers are not covered. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from unittest import mock

from coterie.actors.handler import Record
from coterie.durable.definition import ActorClass, CallOptions
from coterie.durable.encoding.methods import read_call
from coterie.durable.turns import pauses
from coterie.durable.turns.verdicts import DEATHS
from coterie.state.durable.repairs import RetryActor
from tests.sim.state.actor_world import CLUSTER_FAULTS, NODE_FAULTS, PROCESS_FAULTS
from tests.sim.state.ask_hosts import AskHost, AskProcess
from tests.sim.state.ask_world import AskWorld
from tests.sim.state.blocking import blocking
from tests.sim.state.event_loop import Loop
from tests.sim.state.key_rules import Place
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.order_actors import TIMEOUT, AsyncTrader, BlockingTrader, OldAsyncTrader, OldBlockingTrader
from tests.sim.state.order_rules import Fate, Job, OrderTruth

ASYNC = (OldAsyncTrader, AsyncTrader)
BLOCKING = (OldBlockingTrader, BlockingTrader)
BACKOFF = 0.05  # seconds
LONGEST_PAUSE = 1.0  # otherwise the pauses after a dozen failures would outlast the run
FATES = (*[Fate.PAID] * 6, Fate.SOLD_OUT, *Fate)
OF_CALLS = ("start", "end", "hang", "state", "reply")
OF_STOCKS = (*OF_CALLS, "start", "before move", "after move")
OF_ORDERS = (*OF_CALLS, "reserved", "charged", *(f"{when} {step}" for when in ("before", "after") for step in ("charge", "refund", "log")))


class OrderHost(AskHost):
    def _definition(self) -> ActorClass:
        cls = self._world.classes[self._name][self._process.is_new]
        return ActorClass(cls, (self._process, self._name), options=self._world.options[self._name])


class OrderProcess(AskProcess):
    """A process that has one version of all classes."""

    def _add_hosts(self) -> None:
        self.loop = Loop(self.socket)
        self._mailer.expected += self.world.classes
        for name in self.world.classes:
            self._add(name, OrderHost)

    def _content(self, message: int | str) -> object:
        return read_call((AsyncTrader.handle, message), {}, ())[0]


class Operator:
    """Retries the messages whose step has a result that can't be stored, and mostly repairs that first."""

    def __init__(self, world: OrderWorld) -> None:
        self._world = world
        self._kernel = world.kernel
        self.pending: set[Job] = set()

    def call(self, job: Job) -> None:
        if job not in self.pending:
            self.pending.add(job)
            self._plan(job)

    def _plan(self, job: Job) -> None:
        self._kernel.after(self._kernel.between(0.3, 1.5), partial(self._retry, job))

    def _retry(self, job: Job) -> None:
        if job.has_ended:
            self.pending.remove(job)
            return
        if self._kernel.chance(0.7):
            job.spoiled = ""
        if processes := self._world.processes():
            self._kernel.random.choice(processes).command(RetryActor(*job.place))
        self._plan(job)


class OrderWorld(AskWorld):
    """One run.

    Attributes:
        classes: The old and the new version of each. "k" and "a" are shops, "s" and "b" are stocks.
        has_warehouse: Whether the stock has a step of its own.
    """

    healing_time = 120.0

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        kernel = self.kernel
        choice = kernel.random.choice
        shop = choice("kka")
        stock = choice("ssb")
        self.classes = {name: choice((ASYNC, ASYNC, BLOCKING)) for name in (shop, stock)}
        self.patterns = {name: "" for name in self.classes if name in "ab"}
        self._shops = [(shop, key) for key in ([""] if shop in self.patterns else "pqr")]
        self._stocks = [(stock, key) for key in ([""] if stock in self.patterns else "xy")]
        self.places = self._shops + self._stocks
        self.options = {name: self._options(name) for name in self.classes}
        self.has_warehouse = kernel.chance(0.6)
        self.failing = choice((0.2, 0.5, 0.8))
        self.upgraded = choice((1.0, 1.0, 0.6))
        self._rolls_back = False
        self._ticks: dict[tuple[Place, int], Job] = {}
        self.operator = Operator(self)
        self.truth: OrderTruth = OrderTruth(self)
        possible = (*NODE_FAULTS, *PROCESS_FAULTS, *(CLUSTER_FAULTS if nodes > 1 else ()))
        self.chaos.use(faults or ("kill", "deploy", *kernel.random.sample(possible, choice((1, 3, 6)))))

    def _options(self, name: str) -> CallOptions:
        has_limit = self.classes[name] is ASYNC and self.kernel.chance(0.5)
        return CallOptions(backoff=BACKOFF, timeout=TIMEOUT if has_limit else None)

    def run(self) -> None:
        with blocking(), mock.patch.object(pauses, "LONGEST_RETRY", LONGEST_PAUSE):
            super().run()

    def _heal(self) -> None:
        super()._heal()
        for process in self.processes():
            if not process.is_new:
                self.chaos.replace(process, True)

    def new_process(self, node: StateNode, name: str) -> OrderProcess:
        return OrderProcess(node, name)

    def duration(self) -> float:
        """Return the seconds for a step. The longest exceed `TIMEOUT`."""
        return self.kernel.random.choice((0.002,) * 10 + (() if self.healing else (0.1, 0.1, 0.3, 0.6, 1.4))) * self.kernel.between(
            0.8, 1.0
        )

    # -- orders -------------------------------------------------------------------------------------------------------------------

    def _add(self, job: Job, points: tuple[str, ...], steps: tuple[str, ...]) -> Job:
        kernel = self.kernel
        for _ in range(2 if points else 0):
            if kernel.chance(self.failing):
                job.faults[kernel.random.choice(points)] = kernel.random.choice((1, 1, 2, 3))
        if steps and kernel.chance(0.08):
            job.spoiled = kernel.random.choice(steps)
        self.truth.jobs[job.value] = job
        return job

    def _new_order(self, place: Place, source: str) -> Job:
        kernel = self.kernel
        fate = kernel.random.choice([each for each in FATES if source == "ask" or each is not Fate.BROKEN])
        order = Job(self.number(), place, source, fate)
        if fate is Fate.BLOATED:
            return self._add(order, (), ())
        if fate is Fate.SOLD_OUT or kernel.chance(0.8):
            stock = kernel.random.choice(self._stocks)
            order.reserve = self._add(Job(self.number(), stock, "order", fate), OF_STOCKS, ("move",))
            order.release = self._add(Job(self.number(), stock, "order"), OF_STOCKS, ("move",))
        if kernel.chance(0.02):
            order.faults["death"] = DEATHS + 2
        return self._add(order, OF_ORDERS, ("charge", "charge", "log"))

    def order_of_tick(self, place: Place, record: Record) -> Job:
        if (place, record.seq) not in self._ticks:
            self._ticks[place, record.seq] = self._new_order(place, "tick")
        return self._ticks[place, record.seq]

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 1.5), self._client)
        if self.classes.keys() <= self.truth.state.actors.keys():
            order = self._new_order(kernel.random.choice(self._shops), kernel.random.choice(("ask", "ask", "tell")))
            self._send(order)
            if kernel.chance(0.2):  # an impatient caller
                self.repeat(order)

    def _send(self, order: Job) -> None:
        if processes := self.processes():
            self.kernel.random.choice(processes).call(order.place, order.value, order.is_ask)

    def repeat(self, order: Job) -> None:
        self.kernel.after(self.kernel.between(0.0, 0.5), partial(self._send, order))


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> OrderWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = OrderWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

"""The `steps` world: messages that pay with asks and steps, fail, and run again.

An actor asks only those that follow it in `places`, so there are no circles. Each failure ends after a few attempts.

It has the runners and the faults of `asks`, and adds blocking actors, whose real threads run one at a time. Messages come from callers,
topics and timers. Calls use `gather` and `asyncio.TaskGroup`, refund after errors, and take idempotency keys from `uuid` and from
generated defaults. Callees and steps fail for a while, and calls also raise deliberate errors. Some steps raise `Retry`, and
one input of all steps changes once.

An operator requeues each dead letter with the real commands, also twice, late, or after dismissing it. It also skips, pauses and retries.
Two of three seeds have `strict=False`. Two versions of the classes differ in keywords, defaults and the order of their branches.

`step_rules` checks that no stored effect repeats, each payment is booked, and no outcome outlives its message. A step that has not failed
may run again only after a lost turn. The letter of a replaced timer may run only if it had begun. An ask must leave a letter exactly if it
passes on an error beside a payment, and no bulk requeue may run that letter. `step_bugs.py` has the deliberate bugs.

Timeouts, periodic timers and `--afresh` are not covered. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from unittest import mock

from coterie.durable.definition import CallOptions, _state_codec
from coterie.durable.turns import idling, wait_leaving
from tests.sim.state.actor_rules import RULES
from tests.sim.state.actor_world import CLUSTER_FAULTS, NODE_FAULTS, PROCESS_FAULTS
from tests.sim.state.ask_world import AskWorld
from tests.sim.state.blocking import blocking
from tests.sim.state.key_rules import Place
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.step_actors import ACCOUNTS, AsyncPayer, BlockingPayer, NewAsyncPayer, NewBlockingPayer
from tests.sim.state.step_hosts import StepProcess
from tests.sim.state.step_operator import Operator
from tests.sim.state.step_rules import Leg, Payment, StepTruth

ASYNC = (AsyncPayer, NewAsyncPayer)
BLOCKING = (BlockingPayer, NewBlockingPayer)
LONG_BACKOFF = 600.0  # Such a pause outlasts the run, unless the operator ends it.
SHORT_STAY = 1.0  # Beside that backoff, a coroutine leaves its process after so many seconds of pauses.


class StepWorld(AskWorld):
    """One run.

    Attributes:
        classes: The old and the new version of each.
    """

    healing_time = 120.0

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        random = self.kernel.random
        ACCOUNTS.seed(seed)
        _state_codec.cache_clear()  # a new codec draws one account, so earlier runs must leave none
        names = random.choice(("k", "ka", "ka", "kl", "kab"))
        self.classes = {name: random.choice((ASYNC, ASYNC, BLOCKING)) for name in names}
        self.patterns = {name: f"{name}.*" for name in names if name in "ab"}
        self.places = [(name, key) for name in names for key in ([""] if name in self.patterns else "pqr")]
        random.shuffle(self.places)
        self.failing = random.choice((0.05, 0.15, 0.3))
        self.publishing = random.choice((0.0, 0.2))
        self.upgraded = 0.5
        self.token = "first"
        self._rolls_back = False
        self.options = CallOptions(backoff=random.choice((0.1, LONG_BACKOFF))) if seed % 3 == 0 else CallOptions(strict=False)
        self.operator = Operator(self)
        self.truth: StepTruth = StepTruth(self)
        possible = (*NODE_FAULTS, *PROCESS_FAULTS, *(CLUSTER_FAULTS if nodes > 1 else ()))
        self.chaos.use(faults or ("kill", "deploy", *random.sample(possible, random.choice((1, 3, 6)))))

    def run(self) -> None:
        # The operator can end only the pause of a call that has left. Each failure in a coroutine would otherwise cost a whole stay.
        stay = SHORT_STAY if self.options.backoff == LONG_BACKOFF else idling.STAY
        with blocking(), mock.patch.object(wait_leaving, "STAY", stay), mock.patch.object(idling, "STAY", stay):
            super().run()

    def _begin(self) -> None:
        super()._begin()
        self.operator.watch()
        self.kernel.after(self.kernel.between(0.0, self.fault_seconds), partial(setattr, self, "token", "second"))

    def new_process(self, node: StateNode, name: str) -> StepProcess:
        return StepProcess(node, name)

    def duration(self) -> float:
        """Return the seconds for a step. The longest exceed `LEAVING_WAIT`, but not the grace."""
        return self.kernel.random.choice((0.002,) * 6 + (() if self.healing else (0.1, 0.3, 0.3, 0.6, 2.7))) * self.kernel.between(0.8, 1.0)

    # -- payments -----------------------------------------------------------------------------------------------------------------

    def new_root(self, place: Place, source: str) -> Payment:
        root = self._add(Payment(self.number(), place, source))
        if source == "timer" and self.kernel.chance(0.4):  # its letter will have no outcomes
            root.failures = RULES.attempts
            root.fails_before = 0
            root.refuses = self.options.strict
        return root

    def _add(self, payment: Payment) -> Payment:
        if self.kernel.chance(self.failing):
            payment.failures = self.kernel.random.choice((1, 1, 2, 3))
            payment.fails_before = self.kernel.random.randrange(4)
            payment.refuses = payment.payee is not None and self.kernel.chance(0.6)
        if payment.payee is None and self.kernel.chance(0.1):
            payment.postponements = self.kernel.random.choice((1, 1, 2))
        self.truth.payments[payment.value] = payment
        return payment

    def plan_of(self, message: Payment) -> list[list[Leg]]:
        if message.plan is None:
            stages = self.kernel.random.choice((1, 1, 2) if message.source else (0, 0, 1))
            message.plan = [self._stage(message) for _ in range(stages)]
        return message.plan

    def _stage(self, message: Payment) -> list[Leg]:
        choice = self.kernel.random.choice
        legs = choice((1, 1, 2, 3) if message.source else (1, 1, 2))
        return [[self._payment(message) for _ in range(choice((1, 2)))] for _ in range(legs)]

    def _payees_of(self, message: Payment) -> list[Place]:
        return [place for place in self.places[self.places.index(message.payee) + 1 :] if place[0] in self.truth.state.actors]

    def _payment(self, message: Payment) -> Payment:
        kernel = self.kernel
        payees = self._payees_of(message)
        payee = kernel.random.choice(payees) if payees and kernel.chance(0.65) else None
        payment = self._add(Payment(self.number(), payee, parent=message, name=f"pay {len(message.children)}", has_id=kernel.chance(0.2)))
        message.children.append(payment)
        if payee is not None and kernel.chance(0.3):
            payment.refund = self._payment(message)
        return payment

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 3.0), self._client)
        place = min(self.target(), self.target(), key=self.places.index)  # the early ones have more callees
        if place[0] in self.patterns and place[0] in self.truth.state.actors and kernel.chance(0.6):
            self.publish(f"{place[0]}.x", b"%d" % self.new_root(place, "topic").value)
        elif processes := self.processes():
            root = self.new_root(place, "ask" if kernel.chance(0.15) else "tell")
            kernel.random.choice(processes).call(place, root.value, root.source == "ask")


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> StepWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = StepWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

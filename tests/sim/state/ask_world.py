"""The `asks` world: keys and named actors that ask each other, under the faults of `keys`.

Each message has a plan, which all its attempts follow. They differ in their failures, and some try other arguments.

The real `KeyRunner` and `NamedRunner` run the calls as asyncio tasks on a simulated event loop. Calls make chains, circles and several
asks at once, also in `on_start`. They time out, cancel, fail, share a `message_id`, change their arguments, and publish before they
reply. In half of the seeds, one waiting call is already too many for a process.

`ask_rules` derives from the log who waits for whom, without reading the rules' own edges. No ask takes effect twice, no circle waits, and
each `Deadlock` has a circle. `ask_bugs.py` has a deliberate bug for each of the three. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from unittest import mock

from coterie.durable.definition import ActorClass
from coterie.durable.running.tenure import Tenure
from coterie.durable.turns import key_worker
from tests.sim.state.ask_hosts import Asker, AskProcess
from tests.sim.state.ask_rules import AskTruth, Question
from tests.sim.state.blocking import abort_threads
from tests.sim.state.key_rules import KEYED, Place
from tests.sim.state.key_world import KeyWorld, size_of
from tests.sim.state.machine import simulated
from tests.sim.state.node import StateNode

DEEPEST = 4  # asks in one chain


class AskWorld(KeyWorld):
    """One run.

    Attributes:
        impatient: The share of asks with a timeout.
        patience: The timeout of all other asks, if they have one.
        publishing: The share of calls that publish.
        origins: {value of an ask: the message with which its chain has begun}.
    """

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes, faults)
        choice = self.kernel.random.choice
        self.patterns = dict.fromkeys("ab"[: choice((0, 1, 1, 2))], "")
        self.classes = {name: ActorClass(Asker, (self, name)) for name in (KEYED, *self.patterns)}
        self.places = [(KEYED, key) for key in "pqrstuvw"[: choice((3, 5, 8))]] + [(name, "") for name in self.patterns]
        self.concurrency = choice((1, 1, 4))
        self.impatient = choice((0.0, 0.2, 0.5))
        # An ask is retried until its timeout if its callee was deleted, or has failed for another caller with the same id.
        self.patience = choice((None, None, 4.0))
        self.deletes_keys = self.patience is not None
        self.publishing = choice((0.0, 0.2, 0.6))
        self.origins: dict[int, int] = {}
        self._depths: dict[int, int] = {}
        self._plans: dict[int, list[list[Question]]] = {}
        self._with_id: list[Question] = []
        self.truth: AskTruth = AskTruth(self)

    def run(self) -> None:
        with ExitStack() as stack:
            stack.callback(self._close_loops)
            stack.enter_context(mock.patch.object(Tenure, "_alert", self.truth.alerted))
            if self.kernel.chance(0.5):  # one call that waits is then too many
                stack.enter_context(mock.patch.multiple(key_worker, MIN_ASKING=1, ASKING_PER_CALL=0))
            super().run()

    def _close_loops(self) -> None:
        with simulated(self.kernel, self.time, self.begun, self.warnings):
            abort_threads()
            for process in self.all_processes.values():
                process.loop.close()

    def new_process(self, node: StateNode, name: str) -> AskProcess:
        return AskProcess(node, name)

    def plan_of(self, caller: Place, value: int) -> list[list[Question]]:
        """Return the asks for a message. Those of one list are made at once."""
        if value not in self._plans:
            choice = self.kernel.random.choice
            depth = self._depths.get(value, 0)
            plan = self._plans[value] = []
            for _ in range(0 if depth == DEEPEST else choice((0, 0, 0, 1, 1, 2) if depth else (1, 1, 2))):
                follows = tuple(each.value for questions in plan for each in questions if not each.has_id)
                plan.append([self._question(caller, value, follows) for _ in range(choice((1, 1, 1, 1, 2, 3)))])
        return self._plans[value]

    def may_fail(self, value: int) -> bool:
        """Return whether an unexpected error of a message would block no caller for ever."""
        return self.patience is not None or all(each.value != value for each in self._with_id)

    def may_fail_start(self, place: Place) -> bool:
        """Like `may_fail`, since the error of a key's start becomes that of its message."""
        return self.patience is not None or not place[1] or all(each.callee != place for each in self._with_id)

    def _question(self, caller: Place, asker: int, follows: tuple[int, ...]) -> Question:
        kernel = self.kernel
        value = self.number()
        if self._with_id and kernel.chance(0.1):
            return kernel.random.choice(self._with_id[-2:])._replace(number=value)
        callee = (KEYED, "") if kernel.chance(0.02) else self.target()
        if callee == caller and kernel.chance(0.8):
            callee = kernel.random.choice([place for place in self.places if place[0] == KEYED and place != caller])
        has_id = kernel.chance(0.15)
        # An ask to a wrong address is retried until its timeout.
        is_impatient = kernel.chance(self.impatient) or callee not in self.places
        question = Question(
            number=value,
            callee=callee,
            value=value,
            has_id=has_id,
            changes=not has_id and kernel.chance(0.2),
            follows=follows,
            timeout=kernel.random.choice((0.003, 0.02, 0.1, 1.0)) if is_impatient else self.patience,
            cancels=kernel.chance(0.3),
            passes_error_on=kernel.chance(0.25),
        )
        self.origins[value] = self.origins.get(asker, asker)
        self._depths[value] = self._depths.get(asker, 0) + 1
        if question.has_id:
            self._with_id.append(question)
        else:
            self.truth.questions[value] = question
        return question

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 2.0), self._client)
        for _ in range(kernel.random.choice((1, 1, 3)) if self.processes() else 0):
            value = self.number()
            place = self.sent[value] = self.target()
            kernel.random.choice(self.processes()).call(place, value, kernel.chance(0.3))


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> AskWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = AskWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

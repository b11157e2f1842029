"""The `keys` world: a class with keys, and a named actor, on the nodes of `state`.

Both have timers. There are no restores, since one repeats messages on purpose.

It runs the real rules and the real `KeyRunner` for keys and timers under the faults of `actors`, in some seeds beside a named actor.
Calls decide at random: they fail, tell each other, delete their key, and set, replace or cancel timers. Processes with an old version of
the class decline messages and states, and an operator deletes keys.

After each command, `key_rules` compares all states and timers with a model. Each message takes effect once and in order, and no key has
two holders. Keys with and without asks take turns. A timer arrives once, or never after it was replaced or cancelled, and at most
one tick waits. At the end, all mail is handled and all replicas agree. `key_bugs.py` has the deliberate bugs.

Stand-ins replace `ClassHost` and all threads, and seeds shrink some limits. Seven of eight seeds have only one node.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack
from unittest import mock

from coterie.durable.definition import ActorClass
from coterie.durable.running import key_runner
from coterie.durable.turns import key_worker, named_turn
from coterie.state.durable import keys, upkeep
from coterie.state.durable.commands import ChangeKey
from tests.sim.state.actor_world import CLUSTER_FAULTS, NODE_FAULTS, PROCESS_FAULTS, ActorFaults, ActorWorld
from tests.sim.state.key_hosts import KeyProcess, NamedActor, NewActor, OldActor
from tests.sim.state.key_rules import KEYED, NAMED, KeyTruth, Place
from tests.sim.state.node import StateNode
from tests.sim.state.world import FAULT_SECONDS

BURSTS = 4

# A run draws some of these, so that a few keys reach what usually takes thousands, or longer than a lease lasts here.
SMALL_LIMITS = (
    (keys, "GRANT_MESSAGES", 2),
    (keys, "SMALL_STATE", 4),
    (key_runner, "MAX_IDLE", 0),
    (key_worker, "MAX_COMMITS", 1),
    (named_turn, "MANY_TIMERS", 0),
    (upkeep, "SILENCE", 0.4),
)


def size_of(seed: int) -> int:
    """Return the number of nodes. One is much cheaper, and has the same grants."""
    return 3 if seed % 8 == 0 else 1


class KeyFaults(ActorFaults):
    def _delete_key(self) -> None:
        if self._world.deletes_keys and (process := self._process()) is not None and (key := self._world.target()[1]):
            process.command(ChangeKey(KEYED, key))


class KeyWorld(ActorWorld):
    """One run.

    Attributes:
        places: All keys, and perhaps the named actor.
        versions: The old and the new class.
        upgraded: The share of the processes that have the new one.
        sent: {message of a caller: its receiver}.
    """

    deletes_keys = True

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        kernel = self.kernel
        choice = kernel.random.choice
        self.patterns = {NAMED: ""} if kernel.chance(0.4) else {}
        self.classes = {NAMED: ActorClass(NamedActor, (self, NAMED))}
        self.versions = [ActorClass(cls, (self, KEYED)) for cls in (OldActor, NewActor)]
        self.places = [(KEYED, key) for key in "pqrs"[: choice((1, 2, 4))]] + [(name, "") for name in self.patterns]
        self.upgraded = choice((0.0, 0.5, 1.0))
        self._rolls_back = seed % 12 == 9
        if self._rolls_back:
            self.upgraded = 1.0
        self.sent: dict[int, Place] = {}
        self.truth: KeyTruth = KeyTruth(self)
        self.chaos = KeyFaults(self)
        possible = (*NODE_FAULTS, *PROCESS_FAULTS, "delete_key", *(CLUSTER_FAULTS if nodes > 1 else ()))
        self.chaos.use(faults or kernel.random.sample(possible, choice((3, 6, len(possible)))))

    def run(self) -> None:
        with ExitStack() as stack:
            for limit in SMALL_LIMITS:
                if self.kernel.chance(0.4):
                    stack.enter_context(mock.patch.object(*limit))
            super().run()

    def _begin(self) -> None:
        super()._begin()
        if self._rolls_back:
            self.kernel.after(FAULT_SECONDS / 2, self._roll_back)

    def crowd(self) -> None:
        """Send bursts to more keys than have a slot."""
        self.places += [(KEYED, key) for key in "abcdefgh"]
        for number in range(1, BURSTS + 1):
            self.kernel.after(FAULT_SECONDS * number / (BURSTS + 1), self._burst)

    def _burst(self) -> None:
        if processes := self.processes():
            self._send(self.kernel.random.choice(processes), len(self.places))

    def _roll_back(self) -> None:
        """Replace all processes with old ones, so that none can read some states."""
        self.upgraded = 0.0
        for process in self.processes():
            self.chaos.replace(process, True)

    def target(self) -> Place:
        return self.kernel.random.choice([place for place in self.places if place[0] in self.truth.state.actors] or self.places)

    def new_process(self, node: StateNode, name: str) -> KeyProcess:
        return KeyProcess(node, name)

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 1.0), self._client)
        if not (processes := self.processes()):
            return
        self._send(kernel.random.choice(processes), kernel.random.choice((1, 1, 4)))

    def _send(self, process: KeyProcess, count: int) -> None:
        kernel = self.kernel
        for _ in range(count):
            value = self.number()
            place = self.sent[value] = self.target()
            is_new = bool(place[1]) and kernel.chance(0.7 if self._rolls_back else 0.2)  # the old version doesn't know text
            process.call(place, str(value) if is_new else value, kernel.chance(0.5))

    def _unfinished(self) -> str:
        missing = {name for name, _ in self.places} - self.truth.state.actors.keys()
        return f"{missing} are not registered" if missing else self.truth.unfinished() or super()._unfinished()


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> KeyWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = KeyWorld(seed, nodes or size_of(seed), faults)
    if seed % 6 == 5:
        world.crowd()
    world.run()
    return world

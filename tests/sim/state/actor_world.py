"""The `actors` world: actors that the cluster runs, on the nodes of the `state` world.

A stand-in replaces the topics and the `Feed` that merges them with the mailbox. The actor "a" gets the topics "a.*", if it has any.
There are no restores, since one repeats messages on purpose.

It runs the real turns, mailboxes and outbox of actors under the faults of `state`. Actors decide at random, fail, have timers, publish
and tell each other.

`actor_rules` checks five rules. Each message takes effect once and in order, and replies agree with the state. Each output leaves exactly
once, and never before its commit. Nobody stores without the turn, and all replicas agree. `actor_bugs.py` has the deliberate bugs.

Stand-ins replace the threads of `NamedRunner` and `ClassHost`. Half of the seeds have only one node.
`tests/unit/state/test_state_actors.py` covers the limits and the commands of operators.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

from coterie.actors.messages import Publish
from coterie.actors.replication.messages import ProposeEntry
from coterie.actors.runtime import LightFuture
from coterie.durable.definition import ActorClass
from coterie.proto.raft_messages import LogEntry
from coterie.state.durable.messages import Message, Page
from coterie.state.messages import FetchMessages
from coterie.state.tables import pack
from tests.sim.state.actor_hosts import ActorProcess, RandomActor
from tests.sim.state.actor_rules import ActorTruth, position
from tests.sim.state.faults import StateFaults
from tests.sim.state.node import NodeRun, StateNode
from tests.sim.state.world import StateWorld

NODE_FAULTS = ("crash", "pause", "slow_disk", "restart", "lag", "fill_disk", "use_reserve", "suspend")
CLUSTER_FAULTS = ("partition", "break", "transfer", "isolate", "freeze")
PROCESS_FAULTS = ("kill", "pause_process", "break_lock", "deploy")
FETCH_WAIT = 2.0  # seconds after which a fetch ends without messages


def size_of(seed: int) -> int:
    """Return the number of nodes. One is much cheaper, and has the same turns."""
    return 1 if seed % 2 else 3


class ActorRun(NodeRun):
    """One start of a node that also has topics."""

    def __init__(self, node: StateNode) -> None:
        super().__init__(node)
        self._fetches: list[tuple[FetchMessages, LightFuture]] = []

    def receive(self, message: Any, reply: LightFuture) -> None:
        if isinstance(message, FetchMessages):
            self._fetches.append((message, reply))
            self.thread.after(FETCH_WAIT, lambda: reply.done or reply.set(pack(Page([]))))
        elif isinstance(message, Publish):
            self.world.publish(message.topic, message.data)
            reply.set(None)
        else:
            super().receive(message, reply)

    def committed(self, entry: LogEntry, context: Any) -> None:
        self.world.truth.entry_committed(entry)
        super().committed(entry, context)
        if self._fetches:
            self.feed()

    def _flush(self) -> float | None:
        self._fetches = [(fetch, reply) for fetch, reply in self._fetches if not reply.done]
        for fetch, reply in self._fetches:
            if messages := self._messages(fetch):
                reply.set(pack(Page(messages[: self.kernel.random.choice((2, 100))])))
        return super()._flush()

    def _messages(self, fetch: FetchMessages) -> list[Message]:
        state = self.core.state
        if state.revision < fetch.revision or self.core.progress.applied < len(self.buffer.commands):
            return []
        messages = state.actors.mail(fetch.actor, fetch.after).messages
        for topic, records in self.world.truth.topics.items():
            if topic.startswith(fetch.topics.removesuffix("*")):
                messages += records[position(state, fetch.actor, topic) - 1 :]
        return sorted(message for message in messages if message.entry <= self.buffer.index)


class ActorFaults(StateFaults):
    def _deploy(self) -> None:
        if (process := self._process()) is not None:
            process.hand_over()


class ActorWorld(StateWorld):
    """One run.

    Args:
        faults: Their names. By default, the run draws some.

    Attributes:
        patterns: {actor: its topics, or ""}.
        failing: The share of calls that raise an error.
    """

    healing_time = 60.0

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        random = self.kernel.random
        self._views = self._jobs = self._tasks = self._lasts = False
        self.ttls = (1.0, 2.0)
        self.patterns = {name: random.choice(("", f"{name}.*")) for name in "ab"}
        self.classes = {name: ActorClass(RandomActor, (self, name)) for name in self.patterns}
        self.failing = random.choice((0.0, 0.1, 0.3))
        self.truth: ActorTruth = ActorTruth(self)
        self.application.run_class = ActorRun
        self.chaos = ActorFaults(self)
        possible = NODE_FAULTS + PROCESS_FAULTS + (CLUSTER_FAULTS if nodes > 1 else ())
        self.chaos.use(faults or random.sample(possible, random.choice((3, 6, len(possible)))))

    def number(self) -> int:
        return next(self._numbers)

    def target(self, actors: Collection[str]) -> str:
        """Return one of the actors, or one of their topics."""
        choice = self.kernel.random.choice
        return choice(list(actors)) + choice(("", "", ".x", ".y"))

    def new_process(self, node: StateNode, name: str) -> ActorProcess:
        return ActorProcess(node, name)

    def publish(self, topic: str, data: bytes) -> None:
        """Publish a record at most once."""
        if (leader := self.leader()) is not None:
            leader.run._propose_entry(ProposeEntry(leader.core.term, {topic: [data]}))

    def _client(self) -> None:
        kernel = self.kernel
        if self.healing:
            return
        kernel.after(kernel.between(0.0, 0.8), self._client)
        if not (processes := self.processes()):
            return
        process = kernel.random.choice(processes)
        for _ in range(kernel.random.choice((1, 1, 4))):
            target = self.target(self.patterns)
            value = self.number()
            if target not in self.patterns:
                self.publish(target, b"%d" % value)
                continue
            asks = kernel.chance(0.6)
            shared = kernel.chance(0.2)
            process.call(target, value, asks, shared)
            if shared:
                kernel.after(kernel.between(0.0, 2.0), partial(self._repeat, target, value, asks))

    def _repeat(self, actor: str, value: int, asks: bool) -> None:
        if not self.healing and (processes := self.processes()):
            self.kernel.seen["messages repeated"] += 1
            self.kernel.random.choice(processes).call(actor, value, asks, True)

    def _unfinished(self) -> str:
        if waiting := [process.id for process in self.processes() if process.unanswered]:
            return f"{waiting} wait for answers"
        behind = [node.id for node in self.nodes.values() if node.run.core.progress.applied < self.truth.commands]
        return f"{behind} have not applied all commands" if behind else self.truth.unfinished()

    def _compare(self) -> None:
        self.truth.finish()
        super()._compare()


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> ActorWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = ActorWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world

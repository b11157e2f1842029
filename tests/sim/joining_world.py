"""Replicas that a platform replaces, and that are slow or die at each step of joining.

Raft, `QuorumPolicy`, `PendingChanges` and `Newcomer` are the real code. Gossip and the manager's timer are models.
The platform follows docs/reference/quorum.md: it destroys the next replica, with its disk, as soon as all replicas are ready.

It tests the rules for automatic changes of the quorum, and for readiness. New replicas are slow, restart or die at each step of joining,
and old ones have outages.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from coterie.actors.config import Config
from coterie.actors.errors import CoterieError, Unreachable
from coterie.actors.membership.messages import Member
from coterie.actors.quorum.manager import CHANGE_TIMEOUT, CHECK_EVERY, QuorumPolicy, QuorumStep
from coterie.actors.quorum.readiness import Need, Newcomer
from coterie.actors.quorum.topology import META_CLUSTER, META_RAFT, META_WANTS, NO_CLUSTER
from coterie.actors.raft.changes import PendingChanges, QuorumChange
from coterie.actors.raft.messages import ChangeQuorum, RaftView
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.settings import Settings
from coterie.actors.raft.views import raft_view
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_messages import Configuration, Header, LogEntry, Server
from tests.sim.application import Application
from tests.sim.faults import FaultInjector
from tests.sim.kernel import Kernel
from tests.sim.network import Network
from tests.sim.node import SimNode
from tests.sim.oracle import Oracle
from tests.sim.raft_world import Mood, RaftWorld

CLUSTER = "c1"
FAULT_SECONDS = 30.0
HEALING = 90.0  # covers the longest pause before a refused change is tried again
NOTICED = 0.6  # seconds in which a leader must notice that a voter has failed
SUSPECTED = (0.5, 4.0)  # seconds after which gossip suspects a node that has failed
STEPS = ("started", "added", "alone with the healthy voters", "promoted")  # of joining


def size_of(seed: int) -> int:
    return 5 if seed % 4 == 3 else 3


class Writes(Application):
    """Entries without a meaning. A node replays all of them after a restart."""

    def start(self, node: SimNode) -> int:
        return 0

    def apply(self, node: SimNode, entry: LogEntry, context: object) -> None:
        if context is not None:
            self.acknowledged_at = self.world.kernel.now


class Replica(SimNode):
    """A server with the part of `QuorumManager` that changes the quorum and decides on readiness."""

    world: JoiningWorld

    def __init__(self, world: JoiningWorld, server: Server) -> None:
        super().__init__(world, server, 1.0)
        self.created = self.ran_at = world.kernel.now  # `ran_at`: when it last crashed or was paused
        self.was_ready = False
        self.fate: tuple[str, Callable[[], None]] | None = None  # a fault, and the step of joining at which it happens

    def start(self) -> None:
        config = self.world.config
        self._policy = QuorumPolicy(attrs.evolve(config, node_id=self.id))
        self.newcomer = Newcomer(self.id, config.min_voters, config.max_voters, returns=bool(self.disk.last_index))
        self._leads_in: int | None = None
        self._need = Need.NONE
        self._busy = False
        super().start()
        self._changes = PendingChanges(self.core, self._identify, lambda text: None)
        self._later(self.world.kernel.between(0.0, CHECK_EVERY), self._check_quorum)

    def crash(self) -> None:
        if self.reachable():
            self.ran_at = self.world.kernel.now
        super().crash()

    def pause(self, seconds: float) -> None:
        if self.reachable():
            self.ran_at = self.world.kernel.now
            super().pause(seconds)

    def silent_for(self) -> float:
        return 0.0 if self.reachable() else self.world.kernel.now - self.ran_at

    def is_ready(self) -> bool:
        if not self.reachable():
            return False
        self._note_need(raft_view(self.core, self.now(), {}))  # A real node does that whenever its view changes.
        return self.core.leader is not None and not self.newcomer.waits_for

    def _later(self, delay: float, action: Callable[[], None]) -> None:
        life = self.life

        def act() -> None:
            if self.up and self.life == life:
                self._later(0.05, action) if self.paused else action()

        self.world.kernel.after(delay, act)

    def _check_quorum(self) -> None:
        self._later(CHECK_EVERY, self._check_quorum)
        view, members = raft_view(self.core, self.now(), {}), self.world.members(self)
        self._check_readiness(view, members)
        leads_in = view.term if view.role == "leader" and view.ready else None
        if leads_in != self._leads_in:
            self._leads_in = leads_in
            self._policy.begin()
        if leads_in is not None and not self._busy and (step := self._policy.next_step(view, members, {}, CLUSTER, self.now())):
            self._take(step)

    def _note_need(self, view: RaftView) -> None:
        config = self.world.config
        need = Need.of(self.id, view)
        if need > self._need and not self.newcomer.waits_for:
            self.newcomer = Newcomer(self.id, config.min_voters, config.max_voters, was_spare=self._need is Need.SPARE)
        self._need = need

    def _check_readiness(self, view: RaftView, members: list[Member]) -> None:
        self._note_need(view)
        if self.newcomer.waits_for:
            self.newcomer.update(view, members, self.now())
            if not self.newcomer.waits_for:
                self.world.became_ready(self)

    def _take(self, step: QuorumStep) -> None:
        self.world.kernel.note(self.id, "decides", step)
        reply = LightFuture()
        try:
            if self._changes.change(ChangeQuorum(step.kind, step.id, step.address, self.now() + CHANGE_TIMEOUT), reply):
                reply.set(True)
        except CoterieError as error:
            reply.fail(error)
        self._advance(step, reply)

    def _advance(self, step: QuorumStep, reply: LightFuture) -> None:
        before = self.core.configuration
        self._changes.advance(self.now())
        after = self.core.configuration
        self.step()
        self._busy = not reply.done
        if reply.done:
            self._policy.done(step, reply.error is not None, self.now())
        else:
            self._later(0.02, lambda: self._advance(step, reply))
        if after != before:
            self.world.changed(step, before, after)

    def _identify(self, change: QuorumChange) -> None:
        def answer() -> None:
            up = self.world.nodes[change.id].reachable()
            self._changes.identified(change, Header(change.id) if up else None, None if up else Unreachable("no answer"))

        self._later(0.005, answer)


class JoiningWorld(RaftWorld):
    """A cluster of `nodes` replicas during a rolling replacement, and sometimes a change of its size."""

    nodes: dict[str, Replica]

    def __init__(self, seed: int, nodes: int = 3) -> None:
        self.kernel = kernel = Kernel(seed)
        self.network, self.oracle = Network(kernel), Oracle(self)
        self.mood, self.scale = Mood(False, False, False, False, 0.0, 0.0, 0.0, False), 1.0
        self.settings = Settings(heartbeat_timeout=1.0, election_timeout=1.0, lease_timeout=0.5)
        pick = kernel.random.choice
        self.config = Config(node_id="n", auto_join=True, remove_dead_after=pick((2.0, 2.0, 5.0)), max_voters=max(nodes, pick((3, 5, 5))))
        self.size, self.nodes = 3, {}
        self.application = Writes(self)
        self.healing, self.healed_at = False, float("inf")
        self.chaos = FaultInjector(self)
        self._wanted = nodes  # the number of replicas
        self._surges = kernel.chance(0.3)  # the platform starts a new replica before it destroys an old one
        self._bursts = kernel.chance(0.5)  # so many entries arrive at once that a slow learner lags
        self._suspects_after: dict[tuple[str, str], float] = {}
        for number in range(nodes):
            self._create(founding=number < self.size)
        self.bootstrap_if_first(self.nodes["n1"])

    def run(self) -> None:
        kernel = self.kernel
        self._write()
        kernel.after(3.0, self._platform)
        if kernel.chance(0.6):
            kernel.after(kernel.between(3.0, 15.0), self._outage)
        if kernel.chance(0.4):
            kernel.after(kernel.between(3.0, 20.0), self._scale_up)
        kernel.run(FAULT_SECONDS)
        self._heal()
        while problem := self._unfinished():
            kernel.require(kernel.now < self.healed_at + HEALING, f"liveness: {HEALING} s after the last fault: {problem}")
            kernel.run(kernel.now + 0.5)

    def _unfinished(self) -> str:
        leader = self.leader()
        if leader is None:
            return "no leader"
        if waiting := [f"{node.id}: {node.newcomer.waits_for}" for node in self.present() if not node.is_ready()]:
            return f"not ready: {waiting}"
        voters = [voter.id for voter in leader.core.configuration.voters()]
        if len(voters) < 3 or any(self.nodes[name].gone for name in voters):
            return f"the voters are {voters}"
        return "" if self.application.served() else "no write was acknowledged"

    def _write(self) -> None:
        count = 70 if self._bursts and not self.healing and self.kernel.chance(0.1) else 1
        if (leader := self.leader()) is not None:
            leader.attempt(lambda: leader.core.propose([b"write"] * count, [True] * count, leader.now()))
        self.kernel.after(self.kernel.between(0.0, 1.0), self._write)

    def members(self, observer: Replica) -> list[Member]:
        """Return what gossip shows to `observer`."""
        found = []
        for node in self.nodes.values():
            if node is observer or self.kernel.now - node.created > 0.3:
                limit = self._suspects_after.setdefault((observer.id, node.id), self.kernel.between(*SUSPECTED))
                silent = node.silent_for()
                state = "alive" if silent < limit else "suspect" if silent < limit + 1.0 else "failed"
                meta = {META_RAFT: node.server.address, META_CLUSTER: CLUSTER if node.disk.last_index else NO_CLUSTER}
                found.append(Member(node.id, node.server.address, meta | {META_WANTS: f"t{node.life}"}, state))
        return found

    # -- the promises ------------------------------------------------------------------------------------------------------------

    def changed(self, step: QuorumStep, before: Configuration, after: Configuration) -> None:
        """Check an automatic change, and let the faults happen that waited for it."""
        kernel = self.kernel
        kernel.seen[{"learn": "learners added", "promote": "learners promoted"}.get(step.kind, "servers removed")] += 1
        voters = [voter.id for voter in after.voters()]
        healthy = [name for name in voters if before.is_voter(name) and self.nodes[name].silent_for() < NOTICED]
        if after.voters() != before.voters() and 2 * len(healthy) <= len(voters):
            kernel.fail(f"quorum: after {step}, the voters are {voters}, of which {healthy} were healthy voters")
        if step.kind != "leave":
            self._reached(self.nodes[step.id], "added" if step.kind == "learn" else "promoted")
        elif before.is_voter(step.id):
            for server in after.servers:
                self._reached(self.nodes[server.id], "alone with the healthy voters")

    def became_ready(self, node: Replica) -> None:
        """Check that any one other replica may be destroyed now."""
        self.kernel.note(node.id, "ready")
        leaders = [other for other in self.present() if other.up and other.core.role is RaftRole.LEADER]
        configuration = max(leaders, key=lambda other: other.core.term, default=node).core.configuration
        voters = [voter.id for voter in configuration.voters()]
        self.kernel.seen["voters ready" if node.id in voters else "spares ready"] += 1
        # A voter that restarts promises nothing new. A replica that was destroyed just now is for the platform to know.
        if node.id in voters and node.was_ready:
            return
        node.was_ready, node.fate = True, None
        left = [name for name in voters if not self.nodes[name].gone or self.nodes[name].silent_for() < SUSPECTED[1] + CHECK_EVERY]
        if node.life == 1 or node.id not in voters:
            self.kernel.require(2 * (len(left) - 1) > len(voters), f"readiness: {node.id} is ready, but of {voters} only {left} are left")

    # -- the platform and the faults -----------------------------------------------------------------------------------------------

    def _create(self, founding: bool = False) -> Replica:
        number = len(self.nodes) + 1
        node = self.nodes[f"n{number}"] = Replica(self, Server(f"n{number}", f"10.0.0.{number}:9520"))
        node.disk.agreed = founding
        node.start()
        return node

    def _destroy(self, node: Replica) -> None:
        self.kernel.note(node.id, "destroyed")
        if node.up:
            node.crash()
        node.gone = True

    def _platform(self) -> None:
        kernel, present = self.kernel, self.present()
        kernel.after(kernel.between(0.05, 0.5), self._platform)
        if len(present) < self._wanted:
            self._start_replica()
        elif self.healing or not all(node.is_ready() for node in present):
            return
        elif self._surges and len(present) == self._wanted:
            self._start_replica()
        else:
            kernel.seen["replicas replaced"] += 1
            self._destroy(present[0])
            self._start_replica()

    def _scale_up(self) -> None:
        self._wanted += 2
        self.kernel.seen["clusters grown"] += 1

    def _start_replica(self) -> None:
        kernel, node = self.kernel, self._create()
        if not self.healing and kernel.chance(0.6):
            fault = kernel.random.choice((self._lose, self._restart, self._throttle))
            node.fate = (kernel.random.choice(STEPS), lambda: fault(node))
            self._reached(node, "started")

    def _reached(self, node: Replica, step: str) -> None:
        if node.fate is not None and node.fate[0] == step:
            fault, node.fate = node.fate[1], None

            def happen() -> None:
                if node.up and not self.healing and not node.was_ready:
                    self.kernel.seen[f"faults when {step}"] += 1
                    fault()

            self.kernel.after(self.kernel.random.choice((0.0, self.kernel.between(0.0, 0.5), self.kernel.between(0.0, 3.0))), happen)

    def _lose(self, node: Replica) -> None:
        self.kernel.seen["newcomers lost"] += 1
        self._destroy(node)

    def _restart(self, node: Replica, longest: float = 3.0) -> None:
        self.kernel.seen["restarts"] += 1
        node.crash()
        self.kernel.after(self.kernel.between(0.0, longest), lambda: node.up or node.gone or node.start())

    def _throttle(self, node: Replica) -> None:
        kernel = self.kernel
        kernel.seen["newcomers throttled"] += 1
        until, stop, run = kernel.now + kernel.between(3.0, 20.0), kernel.between(0.3, 2.0), kernel.between(0.05, 0.6)

        def again() -> None:
            if kernel.now < until and not self.healing:
                node.pause(stop)
                kernel.after(stop + run, again)

        again()

    def _outage(self) -> None:
        """Take a replica away for a while. It keeps its disk."""
        kernel = self.kernel
        if self.healing:
            return
        node = kernel.random.choice(self.present())
        if node.reachable():
            kernel.seen["outages"] += 1
            self._restart(node, 12.0) if kernel.chance(0.5) else node.pause(kernel.between(0.5, 12.0))
        kernel.after(kernel.between(2.0, 15.0), self._outage)


def run(seed: int, nodes: int = 0) -> JoiningWorld:
    """Run one seed; raises InvariantViolated if a promise is broken."""
    world = JoiningWorld(seed, nodes or size_of(seed))
    world.run()
    return world

"""A cluster whose processes use maps, stores, locks, jobs and tasks under faults.

A run has three parts: random faults, in some runs one lasting fault in an otherwise healthy cluster, and the checks of liveness.
The lasting fault has deadlines, which random faults would excuse.

It runs the real maps, locks, jobs and tasks on the Raft of the world `raft`. Processes pause, die and attach late. Nodes restart, lag,
fill their disks and are restored, and machines are suspended.

After every step, it checks the rules for leases (docs/reference/guarantees.md), `view.age`, expiry, and the order and limits of tasks. At
the end, all tasks must have ended and all locks must be free. `bugs` has a deliberate bug for each promise.

Stand-ins replace the publisher, the buffer and a process's connection, and all nodes run the same version.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection
from datetime import UTC

import attrs

from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import Configuration, Server
from coterie.state.commands import Delete, PutKey
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from coterie.state.stores.commands import AddPart, DeleteStored, PutStored
from coterie.state.tasks.commands import CHILDREN
from coterie.taskqueue.jobs.job import Job
from tests.sim.clocks import Clock
from tests.sim.kernel import Kernel
from tests.sim.network import Network
from tests.sim.oracle import Oracle
from tests.sim.raft_world import HEALING, Mood, RaftWorld
from tests.sim.state.faults import StateFaults
from tests.sim.state.machine import Time, simulated
from tests.sim.state.node import Commands, StateNode
from tests.sim.state.process import MAP, Process
from tests.sim.state.truth import Truth
from tests.sim.state.workload import Workload

FAULT_SECONDS = 5.0
DRIFT = 0.04  # by which a clock is too fast or too slow
RELEASE_WITHIN = 1.75  # times the ttl: the last renewal, the ttl itself, and the leader's margin


def size_of(seed: int) -> int:
    return 5 if seed % 10 == 9 else 3


class StateWorld(RaftWorld):
    """One run. It has its own conditions, and shares only the checks of Raft's health.

    Attributes:
        below_reserve: The leader accepts only commands that free or maintain.
        lost_forwards: The share of forwarded commands whose connection breaks.
        older: The fields of `Topology` with the members that keep the cluster in an earlier format.
        all_processes: By name, also those that have ended.
    """

    fault_seconds = FAULT_SECONDS
    healing_time = HEALING

    def __init__(self, seed: int, nodes: int = 3) -> None:
        self.kernel = kernel = Kernel(seed)
        self.network, self.oracle, self.time = Network(kernel), Oracle(self), Time(kernel)
        drift = kernel.random.choice((0.0, DRIFT))
        self.mood = attrs.evolve(Mood.drawn(kernel), drift=drift, grown=False, kills_new_leaders=False)
        self.scale, self.size = 1.0, nodes
        self.settings = Settings(heartbeat_timeout=0.8, election_timeout=0.4, lease_timeout=0.4, disconnect_grace=0.1)
        self.healing, self.healed_at, self.below_reserve = False, float("inf"), False
        self.lost_forwards = kernel.random.choice((0.0, 0.1, 0.3))
        self.application, self.truth, self.chaos = Commands(self), Truth(self), StateFaults(self)
        self.configuration = Configuration(tuple(Server(f"n{n}", f"10.0.0.{n}:9520") for n in range(1, nodes + 1)))
        self.nodes = {each.id: StateNode(self, each, 1.0 + kernel.random.choice((-drift, drift))) for each in self.configuration.servers}
        self._numbers = itertools.count(1)
        # A run uses only some features. It is then cheaper, and one feature can't hide the bugs of another.
        self._views, self._jobs, self._tasks = kernel.chance(0.4), kernel.chance(0.3), kernel.chance(0.5)
        self._stores = seed % 3 == 1
        self.limits = SetLimits(step_bytes=400)  # so that a closed group takes several steps
        choice = kernel.random.choice
        self.ttls = choice(((1.0, 2.0), (1.0, 4.0)))
        self.workload = Workload(self)
        self.older: dict[str, int] = {}  # see `Topology.reads`
        self._lasts = kernel.chance(0.4)  # whether a lasting fault follows
        self.warnings: list[str] = []
        self.begun: set[tuple[str, str, int]] = set()
        self.all_processes: dict[str, Process] = {}
        self._schedule = kernel.random.choice(("every 1s", "always"))
        self._locks = ("a", "b")[: kernel.random.randint(1, 2)]

    def aim(self, focus: Collection[str]) -> None:
        """Use only these features ("views", "jobs", "tasks", "stores") and faults, besides locks and maps."""
        self._views, self._jobs, self._tasks = "views" in focus, "jobs" in focus, "tasks" in focus
        self._stores = "stores" in focus
        if faults := [each for each in focus if each not in ("views", "jobs", "tasks", "stores")]:
            self.chaos.use(faults)

    def processes(self) -> list[Process]:
        return [process for node in self.nodes.values() for process in node.processes]

    def wall(self) -> float:
        """Return the right time, in seconds since the epoch."""
        return Clock(1.0, 0.0).wall(self.kernel.now)

    def new_process(self, node: StateNode, name: str) -> Process:
        return Process(node, name)

    def spawn(self, node: StateNode) -> Process:
        kernel, process = self.kernel, self.new_process(node, f"p{next(self._numbers)}")
        if self._views and kernel.chance(0.5):
            process.open_view()
        if self._jobs and kernel.chance(0.5):
            process.as_worker().run_job(Job(print, "job", self._schedule, UTC, True, 1.0, kernel.random.choice(self.ttls), False, print))
        if self._tasks and self._needs_worker():
            process.as_worker().run_tasks(*self.workload.options(kernel.random.choice(self.ttls)))
        return process

    def _needs_worker(self) -> bool:
        return self.kernel.chance(0.5 if self._locks else 0.8) or self.healing

    def run(self) -> None:
        with simulated(self.kernel, self.time, self.begun, self.warnings):
            self._begin()
            self.kernel.run(self.kernel.now + self.fault_seconds)
            self._heal()
            if self._lasts:
                self._await(self._problem)
                self.kernel.random.choice(self._lasting_faults())()
            self.spawn(self.nodes["n1"])  # so that at least one process runs tasks
            self._await(lambda: self._problem() or self._unfinished())
            self._compare()

    def _begin(self) -> None:
        kernel, faults = self.kernel, self.network.faults
        for node in self.nodes.values():
            node.disk.agreed = True
            node.start()
            kernel.seen["clocks with drift"] += node.clock.rate != 1.0
        self.bootstrap_if_first(self.nodes["n1"])
        self._await(self._problem)
        for node in self.nodes.values():
            for _ in range(kernel.random.randint(1, 2) if self.size > 1 else kernel.random.randint(1, 4)):
                self.spawn(node)
        if kernel.chance(0.3):
            faults.reset, faults.spike = kernel.between(0, 0.01), kernel.between(0, 0.03)
        self._client()
        self.chaos.begin()

    def _await(self, problem: Callable[[], str]) -> None:
        kernel, end = self.kernel, self.kernel.now + self.healing_time
        while text := problem():
            kernel.require(kernel.now < end, f"liveness: after {self.healing_time} s without faults, {text}")
            kernel.run(kernel.now + 0.13)

    # -- the application ----------------------------------------------------------------------------------------------------------

    def _client(self) -> None:
        if self.healing:
            return
        kernel, choice = self.kernel, self.kernel.random.choice
        kernel.after(kernel.between(0.0, 0.5), self._client)
        if not (processes := self.processes()):
            return
        process = choice(processes)
        if self._stores:
            self._store(process, choice("xyz"), choice((None, 0.5, 1.5, 3.0)))
        if self._tasks and (kernel.chance(0.7) or not self._locks):
            self.workload.call(process)
        elif kernel.chance(0.4 if self._views else 0.75):
            process.lock(choice(self._locks), choice((None, 0.0, 0.5, 3.0)), choice(self.ttls))
        elif kernel.chance(0.9):
            self._put(process, choice("xyz"), choice((None, 0.5, 1.5, 3.0)))
        else:
            process.command(Delete(MAP, choice("xyz")))

    def _put(self, process: Process, key: str, ttl: float | None = None) -> None:
        process.command(PutKey(MAP, key, b"%d" % next(self._numbers), None, ttl))

    def _store(self, process: Process, key: str, ttl: float | None) -> None:
        number = next(self._numbers)
        part = AddPart("store", key, str(number), b"", 1000, ttl)
        put = PutStored("store", key, b"%d" % number, 300, ttl)  # two values fit
        process.command(self.kernel.random.choice((put, put, part, part, DeleteStored("store", key))))

    def _heal(self) -> None:
        """End the faults. Pauses end by themselves."""
        self.healing, self.healed_at, self.below_reserve, self.lost_forwards = True, self.kernel.now, False, 0.0
        self.kernel.note("net", "healed")
        faults = self.network.faults
        faults.blocked.clear()
        faults.reset = faults.spike = 0.0
        for node in self.nodes.values():
            node.slow_disk, node.full, node.lagging, node.gone = 0.0, False, False, False
            if not node.up:
                node.start()
            node.run.feed()

    def _problem(self) -> str:
        paused = [node.id for node in self.nodes.values() if not node.reachable()]
        return f"{paused} don't run" if paused else super()._problem()

    # -- lasting faults -----------------------------------------------------------------------------------------------------------

    def _lasting_faults(self) -> tuple[Callable[[], None], ...]:
        return self._crash_loop, self._full_disk, self._host_down, self._elections

    def _ends_leases(self, what: str, fault: Callable[[StateNode], object]) -> None:
        """Check that the leader releases a follower's items during a fault."""
        kernel, leader = self.kernel, self.leader()
        node = kernel.random.choice([node for node in self.nodes.values() if node is not leader])
        term, writer, within = leader.core.term, self.spawn(leader), RELEASE_WITHIN * max(self.ttls)
        Process(node, f"p{next(self._numbers)}").lock("kept", 0.0, max(self.ttls), seconds=within + 0.5)
        kernel.run(kernel.now + 0.3)
        kernel.seen[what] += 1
        kernel.note(node.id, what)
        began, through = kernel.now, self.truth.state.revision
        fault(node)
        self._put(writer, "x")  # a node that has the whole log may renew
        kernel.run(began + within)
        kept = self.truth.state.ownership.ended(node.id, max(self.ttls), through)
        if kept and leader.core.term == term:
            kernel.fail(f"rule 3: {node.id} still has {kept} after {within} s of {what}")
        self._heal()

    def _crash_loop(self) -> None:
        """Restart a container again and again. Each time, a new process takes a lock."""
        until = self.kernel.now + RELEASE_WITHIN * max(self.ttls)

        def restart(node: StateNode) -> None:
            node.crash()
            for process in tuple(node.processes):
                process.die(proof=False)
            node.start()
            Process(node, name := f"p{next(self._numbers)}").lock(name, 0.0, min(self.ttls), seconds=1.0)
            if self.kernel.now + 0.9 < until:
                self.kernel.after(0.9, lambda: restart(node))

        self._ends_leases("crash loops", restart)

    def _full_disk(self) -> None:
        self._ends_leases("disks full for long", lambda node: setattr(node, "full", True))

    def _host_down(self) -> None:
        def stop(node: StateNode) -> None:
            node.crash()
            node.gone = True  # so that no earlier fault starts it

        self._ends_leases("nodes down for long", stop)

    def _elections(self) -> None:
        """Check that a key expires although no leader lasts for its time to live."""
        kernel = self.kernel
        kernel.seen["series of elections"] += 1
        self._put(Process(self.leader(), f"p{next(self._numbers)}"), "short", 2.0)
        for _ in range(5):
            kernel.run(kernel.now + 1.3)
            if self.truth.state.maps.entry(MAP, "short") is None:
                return
            if (leader := self.leader()) is not None:
                leader.attempt(lambda leader=leader: leader.core.transfer(None, leader.now()))
        kernel.fail("expiry: a key with a ttl of 2 s outlasts five leaders of 1.3 s")

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def _unfinished(self) -> str:
        """Return what must still happen, or ""."""
        state, processes = self.truth.state, {process.id: process for process in self.processes()}
        if state.locks:
            return f"locks have holders: {dict(state.locks)}"
        if state.maps.expiring:
            return f"keys have not expired: {dict(state.maps)}"
        if state.expiring:
            return f"stores have entries or parts to remove: {list(state.stores.rows())}"
        if text := self.truth.tasks.unfinished(state):
            return text
        for node, name in state.ownership.latest:
            for owned in state.ownership.of_process(node, name):
                if name not in processes or (owned.kind == "run" and all(item.owned != owned for item in processes[name].working)):
                    return f"nobody uses {owned}"
        for name, process in processes.items():
            if process.waiting:
                return f"{name} waits for a free lock"
            if process.worker is not None and (text := self._unregistered(process)):
                return text
            if not self.truth.is_current(process):
                return f"the view of {name} is not current"
        behind = [node.id for node in self.nodes.values() if node.run.core.progress.applied < self.truth.commands]
        return f"{behind} have not applied all commands" if behind else ""

    def _unregistered(self, process: Process) -> str:
        state, worker, place = self.truth.state, process.worker, (process.owner, process.id)
        if worker.leaving:
            return f"{process.id} has not stopped"
        if worker.job is not None and place not in getattr(state.jobs.get("job"), "registrations", ()):
            return f"{process.id} has not registered its job"
        for name, options in worker.options.items():
            registered = state.tasks.queues[name].workers.get(place) if name in state.tasks.queues else None
            usable = min(options.concurrency, worker.pools[CHILDREN]) if options.process else options.concurrency
            if registered is None or not usable <= registered.slots <= options.concurrency or registered.overdue:
                return f"{process.id} has the registration {registered} for {name}"
            if registered.pool and (slots := state.tasks.pools[*place, registered.pool].slots) != worker.pools[registered.pool]:
                return f"{process.id} has {slots} slots in its pool {registered.pool}"
        return ""

    def _compare(self) -> None:
        """Check that all nodes have the same state, whatever snapshots they have loaded."""
        for node in self.nodes.values():
            self.kernel.require(_content(node.run.core.state) == _content(self.truth.state), f"{node.id} has another state")


def _content(state: SharedState) -> object:
    return list(state.snapshot()), state.ownership.nodes


def run(seed: int, nodes: int = 0, focus: Collection[str] | None = None) -> StateWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = StateWorld(seed, nodes or size_of(seed))
    if focus is not None:
        world.aim(focus)
    world.run()
    return world

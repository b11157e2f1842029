"""Faults of the `state` world: those of Raft, and those of processes and machines."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from coterie.actors.raft.log import HardState
from coterie.node.maintenance.configuration import forced_entries, forced_state
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.state.commands import BreakLock
from tests.sim.disk import SimDisk
from tests.sim.faults import FaultInjector
from tests.sim.oracle import Oracle
from tests.sim.state.buffer import Buffer


class StateFaults(FaultInjector):
    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self._world: Any = world
        self._backup: list[LogEntry] = []
        of_raft = [self._crash, self._crash, self._partition, self._pause, self._break, self._slow_disk, self._transfer]
        of_nodes = [self._isolate, self._restart, self._lag, self._fill_disk, self._use_reserve, self._suspend]
        of_processes = [self._kill, self._pause_process, self._freeze, self._break_lock, self._stop_worker]
        actions = of_raft + of_nodes + of_processes
        self._actions = self._kernel.random.sample(actions, self._kernel.random.choice((3, 6, len(actions))))
        if self._kernel.chance(0.2):
            self._actions += [self._restore_or_recover] * (1 + len(self._actions) // 2)

    def use(self, names: Iterable[str]) -> None:
        """Inject only the faults with these names."""
        self._actions = [getattr(self, f"_{name}") for name in names]

    def _next(self) -> None:
        if not self._world.healing:
            if self._world.mood.compacts and self._kernel.chance(0.6):
                self._inject(self._compact)
            self._inject(self._kernel.random.choice(self._actions))
            self._kernel.after(self._kernel.between(0.05, 1.2), self._next)

    def _seconds(self) -> float:
        """Return how long a fault lasts: less than a lease, or more."""
        return self._kernel.between(0.1, 1.5 + max(self._world.ttls))

    def _process(self) -> Any:
        """Return a random process, with a preference for holders."""
        processes = self._world.processes()
        holders = [process for process in processes if process.working]
        return self._kernel.random.choice(holders if holders and self._kernel.chance(0.8) else processes) if processes else None

    def _machine(self) -> Any:
        process = self._process()
        return process.node if process is not None and process.node.reachable() and self._kernel.chance(0.6) else self._victim()

    # -- nodes and machines -------------------------------------------------------------------------------------------------------

    def _cut_off(self, node: Any, seconds: float) -> None:
        self._kernel.seen["nodes cut off"] += 1
        self._kernel.note(node.id, "cut off", seconds)
        links = {pair for other in self._world.nodes if other != node.id for pair in ((node.id, other), (other, node.id))}
        self._world.network.faults.blocked |= links
        self._kernel.after(seconds, lambda: self._world.network.faults.blocked.difference_update(links))

    def _isolate(self) -> None:
        if (node := self._machine()) is not None:
            self._cut_off(node, self._seconds())

    def _restart(self) -> None:
        """Restart a node. Some of its processes die while it is down."""
        if (node := self._machine()) is not None:
            self._down(node, 0.3)
            if self._kernel.chance(0.4):  # it then has only what it had synced
                self._cut_off(node, self._seconds())
            for process in tuple(node.processes):
                if self._kernel.chance(0.3):
                    proof = self._kernel.chance(0.5)
                    self._kernel.seen[f"processes died absent, {'with' if proof else 'without'} proof"] += 1
                    self.replace(process, proof)

    def hold_back(self, node: Any, flag: str) -> None:
        def end() -> None:
            if not self._world.healing:
                setattr(node, flag, False)
                node.run.feed()

        self._kernel.seen["disks full" if flag == "full" else "states lagging"] += 1
        self._kernel.note(node.id, flag)
        setattr(node, flag, True)
        self._kernel.after(self._seconds(), end)

    def _lag(self) -> None:
        if (node := self._machine()) is not None:
            self.hold_back(node, "lagging")

    def _fill_disk(self) -> None:
        if (node := self._machine()) is not None:
            self.hold_back(node, "full")

    def _use_reserve(self) -> None:
        world = self._world
        world.below_reserve = True
        self._kernel.after(self._kernel.between(0.1, 2.0), lambda: world.healing or setattr(world, "below_reserve", False))

    def _suspend(self) -> None:
        if (node := self._machine()) is not None:
            seconds = self._seconds()
            self._kernel.seen["machines suspended"] += 1
            self._kernel.note(node.id, "suspended", seconds)
            node.clock.suspend(seconds)
            for part in (node, *node.processes):
                part.pause(seconds)

    # -- processes ----------------------------------------------------------------------------------------------------------------

    def replace(self, process: Any, proof: bool, crashed: bool = True) -> None:
        process.crashed = crashed
        process.die(proof)
        self._kernel.after(self._kernel.between(0.0, 0.5), lambda: self._world.spawn(process.node))

    def _kill(self) -> None:
        if (process := self._process()) is not None:
            self._kernel.seen["processes killed"] += 1
            self.replace(process, True)

    def _stop_worker(self) -> None:
        if (process := self._process()) is not None:
            self.stop(process)

    def stop(self, process: Any) -> Any:
        """Stop a worker gracefully, as a deploy does. Returns the future of `Worker.leave`."""
        if process.worker is None or process.worker.leaving:
            return None
        self._kernel.seen["workers stopped"] += 1
        self._kernel.note(process.id, "stops")
        left = process.worker.leave()
        process.socket.when_done(left, lambda _: self.replace(process, True, crashed=False))
        return left

    def _pause_process(self) -> None:
        if (process := self._process()) is not None:
            self._kernel.seen["processes paused"] += 1
            process.pause(self._seconds())

    def _freeze(self) -> None:
        """Pause a process, so that it misses the time in which its node is cut off."""
        if (process := self._process()) is not None:
            seconds = self._kernel.between(1.0, 2.5)
            self._kernel.seen["processes paused"] += 1
            self._cut_off(process.node, seconds)
            process.pause(seconds + self._kernel.between(0.0, 1.0))

    def _break_lock(self) -> None:
        locks = list(self._world.truth.state.locks)
        if locks and (process := self._process()) is not None:
            process.command(BreakLock(self._kernel.random.choice(locks)))

    # -- a new cluster ------------------------------------------------------------------------------------------------------------

    def _restore_or_recover(self) -> None:
        """Take a backup, or continue all nodes from it or from the log of a survivor."""
        world, kernel = self._world, self._kernel
        source = kernel.random.choice(list(world.nodes.values()))
        if not self._backup:
            self._backup = source.disk.log[: source.applied]
            return
        recover = bool(source.disk.log) and kernel.chance(0.3)
        log = list(source.disk.log if recover else self._backup)
        kernel.seen["recoveries" if recover else "restores"] += 1
        kernel.note("all", "recovered" if recover else "restored", len(log))
        term = log[-1].term
        hard = forced_state(
            source.disk.hard if recover else HardState(term), term, source.id if world.size == 1 else "", world.configuration
        )
        log += forced_entries(len(log), term, world.configuration, any(entry.kind == COMMAND for entry in log))
        for node in world.nodes.values():
            if node.up:
                node.crash()
        world.oracle = Oracle(world)
        world.truth.begin_epoch(len(log))
        for node in world.nodes.values():
            node.disk, node.state, node.installed = SimDisk(agreed=True), Buffer(), None
            node.disk.log, node.disk.hard = list(log), hard
        for node in world.nodes.values():
            node.start()

"""The `tasks` world: the `state` world with tasks that misbehave, and workers that differ.

Each run draws some features of `workload`. Some of its processes are clients.
Periods of minutes are shortened to seconds, so that a run reaches their ends.

It runs the real runner and the real rules for tasks, in a third of the seeds with a single worker. Tasks kill, hang or freeze their
process, or wait for each other. Workers have two versions with different options, their clocks step, and disks fill during a stop. It
also covers queues, priorities, expiry and reserved tasks. Every fourth seed has rates.

It knows which functions were really called, and what their hooks saw. After every command and every call, it checks the five rules
(`task_rules`), the promises in `tasks`, and that no slot idles while a task waits. `task_bugs.py` has deliberate bugs for each.

Functions, threads and child processes are models. Nine of ten seeds have only one node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from unittest import mock

from coterie.state.limits import SetLimits
from coterie.state.tasks.commands import SetTaskPolicy
from coterie.taskqueue.tasks import slots
from tests.sim.state.clients import ClientWorld
from tests.sim.state.faults import StateFaults
from tests.sim.state.node import StateNode
from tests.sim.state.process import Process
from tests.sim.state.workload import FEATURES, Plan, Workload

POLICY = SetTaskPolicy(head_start=400, frozen=4000)
NODE_FAULTS = ("crash", "transfer", "isolate", "restart", "freeze", "lag", "fill_disk", "use_reserve")
WORKER_FAULTS = ("kill", "pause_process", "stop_worker", "stop_worker", "stop_with_a_full_disk", "step_clock")
CONDITIONS = {  # with their probabilities
    "one worker": 0.35,
    "clients": 0.3,
    "small budgets": 0.25,
    "jobs": 0.3,
    "lasting fault": 0.2,
}
SMALL_BUDGET = 2000  # bytes of results, and of failed tasks: four of each
PROMPTLY = 1.5  # seconds in which a healthy cluster runs a few tiny tasks


def size_of(seed: int) -> int:
    """Return the number of nodes. One is three times as cheap, and has the same rules for tasks."""
    return 3 if seed % 10 == 0 else 1


class TaskFaults(StateFaults):
    """Mostly faults of workers. A restore would void most promises, so there is none."""

    def __init__(self, world: TaskWorld, names: Collection[str]) -> None:
        super().__init__(world)
        self.use(names or ("transfer",))

    def on_new_leader(self, node: StateNode) -> None:
        node.clock.wall_offset = 0.0  # only the clocks of workers may be wrong

    def _step_clock(self) -> None:
        process = self._process()
        if process is not None and not any(node.clock is process.clock and node.may_lead for node in self._world.nodes.values()):
            self._kernel.seen["clocks stepped"] += 1
            process.clock.step(self._kernel.random.choice((-3600.0, 3600.0, -30.0, 30.0)))
            self._kernel.note(process.id, "clock", process.clock.wall_offset)

    def _stop_with_a_full_disk(self) -> None:
        if (process := self._process()) is not None:
            self._kernel.seen["stops with a full disk"] += 1
            self._use_reserve() if self._kernel.chance(0.5) else self.hold_back(process.node, "full")
            self.stop(process)


class TaskWorld(ClientWorld):
    """One run.

    Args:
        focus: The features, faults and conditions of the run. By default, it draws them.
    """

    policy = POLICY
    healing_time = 400.0  # each of two tasks may freeze the only worker for 7 s, ten times for each of its retries

    def __init__(self, seed: int, nodes: int = 3, focus: Collection[str] = ()) -> None:
        super().__init__(seed, nodes)
        self._focus = focus = focus or [*self._draw_focus(), *["rates"] * (seed % 4 == 2)]
        self._views, self._tasks, self._jobs, self._locks, self.ttls = False, True, "jobs" in focus, (), (1.0, 2.0)
        self._lasts = "lasting fault" in focus and "one worker" not in focus
        self.client_share, self.lost_forwards = (
            0.5 * ("clients" in focus or ("step_clock" in focus and nodes == 1)),
            self.kernel.random.choice((0.0, 0.0, 0.1)),
        )
        self.workload = Workload(self, focus)
        self._stores = False
        self.limits = SetLimits(ended_bytes=SMALL_BUDGET) if "small budgets" in focus else SetLimits()
        self.chaos = TaskFaults(self, [each for each in focus if each in NODE_FAULTS + WORKER_FAULTS])

    def _draw_focus(self) -> list[str]:
        sample, choice = self.kernel.random.sample, self.kernel.random.choice
        return [
            *sample(FEATURES, choice((1, 2, 3, 5))),
            *sample(NODE_FAULTS, choice((0, 1, 3))),
            *sample(WORKER_FAULTS, choice((1, 2, 4))),
            *(name for name, probability in CONDITIONS.items() if self.kernel.chance(probability)),
        ]

    def run(self) -> None:
        with mock.patch.multiple(slots, SAMPLE=3, WAKE_UP=0.002):
            super().run()

    def _workers(self) -> list[Process]:
        return [each for each in self.processes() if each.worker is not None and each.worker.runs_tasks]

    def _needs_worker(self) -> bool:
        return not self._workers() if "one worker" in self._focus else super()._needs_worker()

    def _heal(self) -> None:
        super()._heal()
        if "one worker" in self._focus:
            self.kernel.seen["runs with one worker"] += 1
            for process in self._workers():  # complete the deploy
                if (process.worker.version + 1, len(process.worker.options)) != (len(self.workload.versions), len(self.workload.names)):
                    self.chaos.stop(process)

    def _lasting_faults(self) -> tuple[Callable[[], None], ...]:
        return self._stop_below_reserve, self._slow_task, self._slow_task

    def _calm(self) -> list[Process]:
        """Wait until all tasks have ended, and return two new workers."""
        workers = [self.spawn(node) for node in self.kernel.random.choices(list(self.nodes.values()), k=2)]
        self._await(lambda: self._problem() or self._unfinished())
        return [each for each in workers if each.alive]

    def _stop_below_reserve(self) -> None:
        """Check that a process can leave while the cluster accepts nothing new."""
        kernel = self.kernel
        for process in self._calm()[:1]:
            for _ in range(4):
                self.workload.enqueue(process, "a", Plan("slow"))
            kernel.run(kernel.now + 0.2)
            kernel.seen["stops below the reserve"] += 1
            self.below_reserve, left = True, self.chaos.stop(process)
            self._await(lambda left=left: "" if left.done else "a process does not stop")
            kernel.require(left.get(), f"deploy: {process.id} can't leave below the reserve")
            self.below_reserve = False

    def _slow_task(self) -> None:
        """Check that no tiny task waits behind a slow one while another worker idles."""
        kernel, workers = self.kernel, self._calm()
        if len(workers) < 2 or any(version["a"].limit or version["a"].interval for version in self.workload.versions):
            return
        for plans in ([Plan("tiny")] * 30, [Plan("tiny")] * 8 + [Plan("slow")] + [Plan("tiny")] * 30):
            ids = [self.workload.enqueue(workers[0], "a", plan)[0] for plan in plans]
            kernel.run(kernel.now + PROMPTLY)
            waiting = [each for each in ids if not self.truth.tasks.calls(each)]
            kernel.require(not waiting, f"idle worker: {waiting} are not called within {PROMPTLY} s")
        kernel.seen["slow tasks among tiny ones"] += 1


def run(seed: int, focus: Collection[str] = ()) -> TaskWorld:
    """Run one seed; raises InvariantViolated if a promise is broken."""
    world = TaskWorld(seed, 3 if {"isolate", "freeze"} & set(focus) else size_of(seed), focus)
    world.run()
    return world

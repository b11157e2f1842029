"""The application's tasks in one run: their functions, two versions of their options, and the calls."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from coterie.actors.runtime import LightFuture
from coterie.sdk.calls.core import TaskOptions
from coterie.state.messages import outcomes_of
from coterie.state.tasks.commands import ChangeTasks, Enqueue

HARMFUL = ("kills", "hangs", "freezes")
FEATURES = (*HARMFUL, "versions", "queues", "priorities", "expiry", "shared", "parents", "children", "bursts", "reserves")
MAX_HARMFUL = 2  # tasks in a run that kill or freeze processes; each takes seconds to fail


class Plan(NamedTuple):
    """The function's behaviour for one task.

    Attributes:
        kind: "usual", "tiny", "slow", "parents" (it waits for another task), or one of `HARMFUL`.
        version: The oldest version of the application that can decode the task.
    """

    kind: str = "usual"
    version: int = 0


class Workload:
    """Draws the tasks of a run. Without `features`, they are harmless, and have one name.

    Attributes:
        versions: For each version of the application: {name: its options}.
        cancelled: The tasks that somebody has tried to cancel.
    """

    def __init__(self, world: Any, features: Collection[str] = ()) -> None:
        self._world, self._kernel, self.features = world, world.kernel, features
        self.names = ("a", "b", "c") if {"queues", "shared", "parents", "children"} & set(features) else ("a",)
        first = {name: self._options(name) for name in self.names}
        self.versions = [first]
        if "versions" in features:
            self.versions.append({name: self._options(name)._replace(timeout=each.timeout) for name, each in first.items()})
        self.plans: dict[str, Plan] = {}
        self.cancelled: set[str] = set()
        self._numbers, self._harmful = itertools.count(1), 0
        self._batch: list[tuple[Enqueue, LightFuture]] | None = None  # These tasks wait for the end of `batch`.

    def _options(self, name: str) -> TaskOptions:
        choice, features = self._kernel.random.choice, self.features
        child = name == "c" and "children" in features
        plain = "reserves" in features  # nothing is reserved with a limit or a timeout
        return TaskOptions(
            name,
            limit=0 if plain or "parents" in features else choice((0, 0, 0, 1, 3)),  # a parent counts while it waits
            retries=choice((0, 0, 1, 2) if features else (1, 3)),
            backoff=0.1,
            timeout=0.5 if "hangs" in features or "freezes" in features else 0.0 if plain else choice((0.0, 0.0, 0.5)),
            keep=4.0 if {"step_clock", "small budgets"} & set(features) else choice((0.0, 1.0)),
            grace=choice((0.2, 0.5, 1.5)),
            queue="heavy" if name == "c" and "queues" in features else "default",
            process=child,
            shared=not child and ("shared" in features or "parents" in features),
            function=f"app.{name}",
            interval=choice((10_000, 50_000, 100_000)) if "rates" in features else 0,
        )

    def options(self, ttl: float) -> tuple[int, list[TaskOptions]]:
        """Return the version of a new worker, and the tasks that it runs.

        After the faults, the deploy is complete: new workers have the latest version, and serve all queues.
        """
        random, healing = self._kernel.random, self._world.healing
        version = len(self.versions) - 1 if healing else random.randrange(len(self.versions))
        skipped = random.choice(("", "default", "heavy")) if "queues" in self.features and not healing else ""
        served = [each for each in self.versions[version].values() if each.queue != skipped]
        most = 1 if "reserves" in self.features else 3 if self.features else 2
        return version, [each._replace(concurrency=random.randint(1, most), ttl=ttl) for each in served]

    def call(self, process: Any) -> None:
        """Let a process enqueue some tasks."""
        kernel, choice = self._kernel, self._kernel.random.choice
        if ("bursts" in self.features or "reserves" in self.features) and kernel.chance(0.2):
            name = choice(self.names)
            with self.batch(process):
                for _ in range(12):
                    self._enqueue_any(process, name, Plan("tiny" if kernel.chance(0.9) else "usual"), 0.2)
        for _ in range(choice((1, 1, 3))):
            name = choice(self.names)
            self._enqueue_any(process, name, Plan(self._kind(name), kernel.random.randrange(len(self.versions))), 1.0)

    def _kind(self, name: str) -> str:
        kinds = [kind for kind in (*HARMFUL, "parents") if kind in self.features]
        if not kinds or self.versions[0][name].process or not self._kernel.chance(0.3):
            return "usual"
        kind = self._kernel.random.choice(kinds)
        self._harmful += kind in ("kills", "freezes")
        return "usual" if kind in ("kills", "freezes") and self._harmful > MAX_HARMFUL else kind

    def _enqueue_any(self, process: Any, name: str, plan: Plan, share: float) -> None:
        """Enqueue a task. `share` scales the probability of each option."""
        kernel, choice, now = self._kernel, self._kernel.random.choice, process.milliseconds()
        on_time = not process.clock.wall_offset  # the caller's clock sets these times, as documented
        task_id, _ = self.enqueue(
            process,
            name,
            plan,
            order_key=choice("kl") if kernel.chance(0.5 * share) else "",
            due=now + kernel.random.randint(1, 1500) if on_time and kernel.chance(0.2 * share) else 0,
            priority=choice((-1, 1, 2)) if "priorities" in self.features and kernel.chance(0.5 * share) else 0,
            expires=now + kernel.random.randint(1, 1500) if "expiry" in self.features and on_time and kernel.chance(0.4 * share) else 0,
        )
        if kernel.chance(0.1):
            self.cancel(process, task_id, choice((0.02, 0.5, 3.0)))

    def cancel(self, process: Any, task_id: str, within: float) -> None:
        self.cancelled.add(task_id)
        force = "children" in self.features and self._kernel.chance(0.5)
        command = ChangeTasks("cancel", task_id, time=process.milliseconds(), force=force)
        process.socket.after(self._kernel.between(0.0, within), lambda: process.command(command))

    def enqueue(self, process: Any, name: str, plan: Plan, **options: Any) -> tuple[str, LightFuture]:
        """Return the id of a new task, and a future that says whether it was acknowledged."""
        task_id, queue, stored = f"t{next(self._numbers)}", self.versions[0][name].queue, LightFuture()
        self.plans[task_id] = plan
        acknowledged = self._world.truth.tasks.acknowledged  # of this epoch
        stored.on_done(lambda: stored.get() and acknowledged.add(task_id))
        task = Enqueue(task_id, name, b"", time=process.milliseconds(), queue=queue.removeprefix("default"), **options), stored
        if self._batch is None:
            self._send(process, [task])
        else:
            self._batch.append(task)
        return task_id, stored

    @contextlib.contextmanager
    def batch(self, process: Any) -> Iterator[None]:
        """Send the tasks of a block in requests of five."""
        tasks = self._batch = []
        yield
        self._batch = None
        for part in itertools.batched(tasks, 5, strict=False):
            self._send(process, part)

    def _send(self, process: Any, tasks: Any) -> None:
        def answered() -> None:
            for (_, stored), outcome in zip(tasks, outcomes_of(answer, len(tasks)), strict=True):
                stored.set(isinstance(outcome, bytes))

        answer = process.commands([command for command, _ in tasks])
        answer.on_done(answered)

"""The decorators for topic functions, jobs, tasks, actors and hooks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from datetime import timedelta, tzinfo
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, Unpack, overload

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Each, RegisterHandler, StartAt
from coterie.actors.messages.fields import Unfit
from coterie.actors.messages.requests import RegisterOptions
from coterie.sdk.link import Link
from coterie.service.functions import Functions
from coterie.taskqueue.tasks.options import DEFAULT_QUEUE

if TYPE_CHECKING:
    from uuid import UUID

    from coterie.durable.running.hooks import ActorRun
    from coterie.sdk.calls.hooks import TaskFailure
    from coterie.sdk.calls.run import Run
    from coterie.taskqueue.tasks.deferred import Batch
    from coterie.taskqueue.tasks.task import StepCodec, Task, TaskDecorator
    from coterie.taskqueue.tasks.task_results import TaskResult

P = ParamSpec("P")
T = TypeVar("T")
BeforeEnqueue = TypeVar("BeforeEnqueue", bound=Callable[[dict[str, str]], object])
AroundTask = TypeVar("AroundTask", bound="Callable[[Run], object]")
AroundActor = TypeVar("AroundActor", bound="Callable[[ActorRun], object]")
OnTaskFailed = TypeVar("OnTaskFailed", bound="Callable[[TaskFailure], object]")
C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., object])


class Decorators:
    """The decorators of `Cluster` and `AsyncCluster`."""

    _functions: Functions

    def _task_node(self) -> Link:
        """Return the reference of the node through which tasks are enqueued."""
        return self.ref  # type: ignore[attr-defined, no-any-return]

    def on(
        self,
        topic: str,
        *,
        each: Each | Literal["cluster"] | None = None,
        start: StartAt | None = None,
        name: str | None = None,
        type: object = None,  # noqa: A002 - as in `RegisterHandler`
        strict: bool = True,
        unfit: Unfit = "letter",
    ) -> Callable[[F], F]:
        """Call a function with each record of a topic, one at a time.

        ```python
        @cluster.on("orders.created", each="cluster", name="book")
        def book(order: Order) -> None: ...
        ```

        The record is decoded from JSON into the type of the parameter: a dataclass, an attrs, pydantic or msgspec class, `dict`, `list`,
        `str` or a number. With `bytes`, or without a type, the function gets the record as it is. A parameter with the type `Record` gets
        the topic, the number and the headers. An `async` function runs on the application's event loop.

        If the function raises, the record keeps its place, and runs again with growing pauses. Later records of its topic wait.

        Args:
            topic: A topic, or a pattern with the wildcards `*`, `?` and `[…]`.
            each: How often the function gets each record. It is required.
                `node`: once on each host, in one of its processes, which continues where the previous one stopped.
                `process`: once in each process.
                `cluster`: once in the whole cluster, in one process at a time. Another one continues when that process ends.
            start: Where a new function begins: `now` (the default), or at the `oldest` record that the node still has.
            name: The name under which coterie stores the function's position. It is required, unless `each` is `process`.
            type: The type of the records, in place of the parameter's annotation.
            strict: With False, or with `each="process"`, a record becomes a dead letter after `Config.repl_attempts` failures.
            unfit: What happens to a record that doesn't fit the type, such as one of another class.
                `letter`: it becomes a dead letter at once, which stays open until you requeue or dismiss it.
                `wait`: it is retried like a record on which the function fails, so it waits for a deploy, and blocks later ones.

        Raises:
            InvalidRequest: `each` or `name` is missing, or a value is not valid.
        """
        begins = "now" if start is None else start
        if callable(topic):
            raise TypeError('use @cluster.on("topic", each=…, name=…), with the name of the topic')
        if not isinstance(topic, str) or not topic:
            raise InvalidRequest(f"topic={topic!r:.80}: give the name of a topic or a pattern, as in @cluster.on('orders.*', …)")
        with IMPORTING:
            from coterie.topics.function import TopicFunction

        def register(function: F) -> F:
            names = sys._getframe(1).f_locals  # annotations may use a class that is defined beside the function
            self._functions.add_topic(TopicFunction(function, topic, name, each, begins, self._functions.loop, names, type, strict, unfit))
            return function

        return register

    def job(
        self,
        function: None = None,
        /,
        *,
        every: str | float | timedelta | None = None,
        cron: str | None = None,
        tz: str | tzinfo = "UTC",
        name: str | None = None,
        repeat: bool = True,
        process: bool = False,
        grace: str | float | timedelta = 10.0,
        ttl: str | float | timedelta = 10.0,
    ) -> Callable[[F], F]:
        """Run a function on a schedule, in one process of the whole cluster.

        ```python
        @cluster.job(cron="0 3 * * *", tz="Europe/Berlin")
        def report(run: Run) -> None: ...
        ```

        Without `every` and `cron`, the function runs continuously, in one process.
        When it returns or raises, it starts again after a growing pause.

        A plain function runs in a thread, an `async` function on the application's event loop. A required parameter gets a `Run`.
        One with a default keeps it, unless it has the type `Run` or the name `run`. Repeat the decorator for several schedules.

        Args:
            every: An interval on the clock, such as `15m`, `1h` or `1d`. `1h` is on the hour, no matter when the processes started.
            cron: Minute, hour, day of month, month and day of week, or for example `@daily`.
            tz: The time zone of `cron`, as a name or a `ZoneInfo`.
            name: The name of the job in the cluster. By default, the name of the function.
            repeat: Whether another process repeats a run whose process has stopped or died. After a death, this happens only once.
            process: Whether the function runs in a child process, which is killed if it outlasts its lease or its `grace`.
            grace: Time for a run to finish when its process stops gracefully.
            ttl: Time after which another process may repeat a run if its host has died or is cut off.
        """
        if function is not None:
            raise TypeError('use @cluster.job(every="1h"), or @cluster.job() for a function that always runs')
        with IMPORTING:
            from coterie.taskqueue.jobs.job import Job

        def register(function: F) -> F:
            add = self._functions.add_job if name else self._functions.add_schedule
            add(Job.of(function, every, cron, tz, name, repeat, grace, ttl, process))
            return function

        return register

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...

    @overload
    def task(self, function: Callable[P, T], /) -> Task[P, T, T]: ...

    @overload
    def task(
        self,
        /,
        *,
        name: str | None = ...,
        queue: str = ...,
        process: bool = ...,
        retries: int = ...,
        backoff: str | float | timedelta = ...,
        concurrency: int | None = ...,
        limit: int | None = ...,
        rate: str | None = ...,
        timeout: str | float | timedelta | None = ...,
        keep: str | float | timedelta | None = ...,
        grace: str | float | timedelta = ...,
        ttl: str | float | timedelta = ...,
        on_commit: bool | None = ...,
        priority: int = ...,
        expires: str | float | timedelta | None = ...,
    ) -> TaskDecorator: ...

    def task(
        self,
        function: Callable[..., object] | None = None,
        /,
        *,
        name: str | None = None,
        queue: str = DEFAULT_QUEUE,
        process: bool = False,
        retries: int = 3,
        backoff: str | float | timedelta = 1.0,
        concurrency: int | None = None,
        limit: int | None = None,
        rate: str | None = None,
        timeout: str | float | timedelta | None = None,
        keep: str | float | timedelta | None = None,
        grace: str | float | timedelta = 10.0,
        ttl: str | float | timedelta = 10.0,
        on_commit: bool | None = None,
        priority: int = 0,
        expires: str | float | timedelta | None = None,
    ) -> Any:
        """Let a function run in the background, once, somewhere in the cluster.

        ```python
        @cluster.task(retries=5, concurrency=8)
        def send_receipt(order: Order) -> str: ...


        send_receipt.enqueue(Order(42)).result(timeout=30)
        ```

        Arguments and result are encoded by their annotations. A plain function runs in a thread, an `async` function on the application's
        event loop. See `coterie.tasks.Task`.

        Args:
            name: The name of the task in the cluster. By default, the name of the function, and only that module's function runs it.
            queue: Only processes that serve this queue run the task. See `Config.queues`.
            process: Whether the function runs in a child process, which `timeout` and `cancel(force=True)` can end.
            retries: How often a task runs again after its function has raised, its `timeout` has passed, or its child has crashed.
            backoff: The longest pause before the first retry. It doubles with each retry, up to ten minutes.
            concurrency: How many of these tasks run at a time in each process. None: four, and a plain function shares `task_threads`.
            limit: How many of these tasks run at a time in the whole cluster. None: no limit.
            rate: How many runs start in the whole cluster, such as "20/s" or "100/m". They are evenly spaced. None: no limit.
            timeout: Time after which an attempt is lost, and counts as failed. None: no limit.
            keep: How long the result and the `id` stay after the task's end. None: an hour, and the id at least 20 hours from its first use.
            grace: Time for an attempt to finish when its process stops gracefully.
            ttl: Time after which another process gets a task if its host has died or is cut off.
            on_commit: Whether `enqueue` inside a transaction of Django waits for the commit. None: it does, unless the project sets
                `ON_COMMIT` to False.
            priority, expires: The defaults for `Task.using`.
        """
        with IMPORTING:
            from coterie.taskqueue.tasks.task import AnyTask, Task, options_for

        given = {"retries": retries, "backoff": backoff, "concurrency": concurrency, "limit": limit, "timeout": timeout}
        given |= {"queue": queue, "process": process, "rate": rate}

        def register(function: Callable[..., object], depth: int = 1) -> Any:
            names = sys._getframe(depth).f_locals  # annotations may use a class that is defined beside the function
            function = function.defined if isinstance(function, Task) else function
            options = options_for(function, name, keep, **given, grace=grace, ttl=ttl)
            task = AnyTask(function, options, self._task_node, names, on_commit)
            task.step_codec = partial(_step_codec, options.name, function)
            task._using = task.using(priority=priority, expires=expires)._using
            self._functions.add_task(task)
            return task

        if isinstance(function, str):
            raise TypeError(f"use @cluster.task(name={function!r})")
        return register if function is None else register(function, 2)

    def actor(
        self,
        cls: None = None,
        /,
        *,
        name: str | int | UUID | None = None,
        each: Literal["cluster", "key"] | None = None,
        **options: Unpack[RegisterOptions],
    ) -> Callable[[C], C]:
        """Let the cluster run a class as an actor, in the processes that run tasks.

        ```python
        @cluster.actor(name="stock")
        class Stock(ClusterActor[int]):
            def add(self, count: int) -> int:
                self.state += count
                return self.state


        cluster.actor_named("stock", Stock).ask(Stock.add, 5)
        ```

        The arguments are those of `RegisterHandler`. The name is required, because it identifies the stored state.
        """
        if cls is not None or name is None:
            raise TypeError('use @cluster.actor(name="…"); the name identifies the stored state, so it must outlast the name of the class')

        def register(cls: C) -> C:
            self._functions.add_actor(RegisterHandler(cls, name, each, **options))
            return cls

        return register

    def before_enqueue(self, hook: BeforeEnqueue, /) -> BeforeEnqueue:
        """Call a function in each `enqueue`, with a dict for the task's headers.

        ```python
        @cluster.before_enqueue
        def stamp(headers: dict[str, str]) -> None:
            headers["tenant"] = tenant.get()
        ```

        The attempts find them in `Run.headers`. A task has up to 32 headers of 16 KiB together.
        If the hook raises, `enqueue` raises HookFailed.
        """
        self._functions.add_hook("before_enqueue", hook)
        return hook

    def around_task(self, hook: AroundTask, /) -> AroundTask:
        """Run each attempt inside a context manager, in its thread or coroutine.

        ```python
        @cluster.around_task
        @contextmanager
        def scope(run: Run) -> Iterator[None]:
            with use_tenant(run.headers["tenant"]):
                yield
        ```

        The first hook is the outermost. It sees the function's exception, but can't suppress it. If the hook raises, the attempt fails.
        """
        self._functions.add_hook("around_task", hook)
        return hook

    def around_actor(self, hook: AroundActor, /) -> AroundActor:
        """Run each call of an actor inside a context manager, as `around_task` does.

        The hook gets an `ActorRun`. If it raises, even after the method has returned, the call fails and its state is rolled back.
        """
        self._functions.add_hook("around_actor", hook)
        return hook

    def on_task_failed(self, hook: OnTaskFailed, /) -> OnTaskFailed:
        """Call a function at least once for each task that fails for good.

        ```python
        @cluster.on_task_failed
        def alert(failure: TaskFailure) -> None: ...
        ```

        The call is a task of its own, so it also happens if the failed task's process was killed. If the hook raises, it is retried.
        """
        with IMPORTING:
            from coterie.taskqueue.tasks.task import failure_task

        functions, hooks = self._functions, self._functions.hooks
        task = failure_task(hook, self._task_node, functions.tasks, hooks)
        hooks.on_task_failed[task.name] = hook
        for each in (task, *(other for other in functions.tasks.values() if other.name not in hooks.on_task_failed)):
            functions.add_task(each)  # the others register again, and name the hook
        return hook

    def batch(self) -> Batch:
        """Send all tasks that a block enqueues together, at its end.

        ```python
        with cluster.batch():  # `async with` in a coroutine
            tasks = [resize.enqueue(number) for number in numbers]
        ```

        `enqueue` checks its call and returns at once. When the block ends, all tasks are on a quorum's disks. If it raises, none is sent.
        Asking for the result or status of a task inside the block sends that task at once. An inner block joins the outer one.

        Raises:
            BatchFailed: At the end of the block, if not all tasks were stored. It says which are.
        """
        with IMPORTING:
            from coterie.taskqueue.tasks.deferred import Batch
        return Batch()

    def task_result(self, id: str) -> TaskResult[Any]:  # noqa: A002 - as in `Task.using`
        """Return the task with this id, to wait for its result or to cancel it.

        The result has the annotated type if this process knows the task's function. Otherwise it is plain JSON.
        """
        with IMPORTING:
            from coterie.sdk import payloads
            from coterie.taskqueue.tasks.task_results import TaskResult

        def decode(name: str, data: bytes) -> object:
            task = self._functions.tasks.get(name)
            return task._decode(name, data) if task is not None else payloads.decoder()(data)

        return TaskResult(id, self._task_node, decode)


def _step_codec(name: str, function: Callable[..., object]) -> StepCodec:
    with IMPORTING:  # A service without actors never pays for this import.
        from coterie.durable.encoding.task_steps import TaskStepCodec

    return TaskStepCodec(name, function)

"""Manages the application's jobs, tasks and topic functions.

`Cluster` and `AsyncCluster` share this code. Decorators register the functions, usually while a module is imported.
They become active in each process that starts the cluster. Topic functions also start by themselves in a forked child.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import weakref
from collections.abc import Callable, Coroutine, Iterable, Sequence
from datetime import timedelta, tzinfo
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, Never, ParamSpec, TypeVar, overload

import attrs
import pykka

from coterie.actors.config import Config
from coterie.actors.config.development import apart_from_tests
from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.messages import Each, GetFailure, RegisterHandler, StartAt
from coterie.actors.runtime import LightFuture, Ref, forks, gather, green, run_in_thread
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service import reminders
from coterie.actors.service.link import Link, in_thread
from coterie.actors.service.runners import shutdown
from coterie.actors.service.runners.children import role
from coterie.actors.service.runners.children.origins import Origins
from coterie.actors.service.runners.definitions.signatures import is_redefinition
from coterie.actors.service.runners.loop import EventLoop
from coterie.actors.service.runners.worker_settings import DEFAULT_QUEUE, WorkerSettings
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.actors.service.runners.actor import RunnerMessage
    from coterie.actors.service.runners.calls import Definition
    from coterie.actors.service.runners.children.application import Application
    from coterie.actors.service.runners.children.children import Children
    from coterie.actors.service.runners.definitions.deferred import Batch
    from coterie.actors.service.runners.definitions.job import Job
    from coterie.actors.service.runners.definitions.task import Task, TaskDecorator
    from coterie.actors.service.runners.definitions.task_results import TaskResult
    from coterie.actors.service.runners.hooks import Hooks, TaskFailure
    from coterie.actors.service.runners.run import Run
    from coterie.actors.service.runners.topics import TopicFunction
    from coterie.actors.service.shared.keeper import Locks

LOG: Final = Log("coterie.functions")
REGISTER_PATIENCE: Final = 5.0  # seconds
HANDLER_PATIENCE: Final = 2.0  # seconds for handlers to finish their current records, while they can still use the cluster
TURN_PATIENCE: Final = 10.0  # the same with `each="cluster"`, where another process would repeat the record

P = ParamSpec("P")
T = TypeVar("T")
BeforeEnqueue = TypeVar("BeforeEnqueue", bound=Callable[[dict[str, str]], object])
AroundTask = TypeVar("AroundTask", bound="Callable[[Run], object]")
OnTaskFailed = TypeVar("OnTaskFailed", bound="Callable[[TaskFailure], object]")
F = TypeVar("F", bound=Callable[..., object])


_begun: Final[weakref.WeakSet[Functions]] = weakref.WeakSet()


def _after_fork() -> None:
    for functions in tuple(_begun):
        functions.forget()


def _start_in_child() -> None:
    for functions in tuple(_begun):
        functions.take_turns_in_child()
        functions.work_for_master()


forks.reset_after_fork(_after_fork)
forks.start_after_fork(_start_in_child)


class Functions:
    """The functions of one cluster object.

    Args:
        blocking: Whether `add_topic` waits until the node has registered the function, so that it receives the caller's next publish.
        unstarted: Called when a function or a job is added while no node runs.

    Attributes:
        registering: The registrations that the node has not answered yet. If `add_topic` doesn't wait for them, the next publish must.
        works: `Config.worker`. If not, the functions are only known, so that tasks can be enqueued.
        settings: The queues and limits of this process.
        forked: The jobs and tasks were started in the parent process, but not in this one.
    """

    uses_children = True  # if not, `process=True` has no effect

    def __init__(self, blocking: bool = True, unstarted: Callable[[], object] = lambda: None) -> None:
        shutdown.prepare()
        self._blocking, self._unstarted = blocking, unstarted
        self.loop = EventLoop()
        self.registering: list[LightFuture] = []
        self.forked = False
        self.topics: dict[str, TopicFunction] = {}
        self.jobs: dict[str, Job] = {}
        self.tasks: dict[str, Task[..., Any, Any]] = {}
        self.works = True
        self.settings = WorkerSettings()
        self.origins = Origins()
        self._config: Config | None = None  # of the latest start
        self._children: Children | None = None
        self._insists = False  # see `insist_on_work`
        self._master = 0  # the id of a process that leaves its work to its forks. See `work_for_master`
        self._node = ""
        self._ref: Link | None = None  # of the node, while it runs
        self._runner: Ref[RunnerMessage] | None = None  # runs the jobs and tasks of this process
        self._last_ref: Link | None = None  # the same, but it outlasts `end`
        self._drained = False
        self._given: list[object] = []  # the handlers in the application's configuration
        self._configured: list[TopicFunction] = []  # the node starts with them
        self._handlers: list[Ref[Never]] = []  # actors of functions that were registered after the start
        self._turns: dict[str, Ref[Never]] = {}  # those of them with `each="cluster"`, by name
        self._locks: Locks | None = None  # for these

    def add_topic(self, function: TopicFunction) -> None:
        forks.notice()
        _check_name(self.topics.get(function.handler_name), function)
        self.topics[function.handler_name] = function
        if self._ref is None:
            self._unstarted()
        elif self.works:
            self._register(function)
            self._await_beginning([function])
            self._await_registrations()

    def _await_registrations(self, *others: LightFuture) -> None:
        if self._blocking:
            with contextlib.suppress(pykka.Timeout):  # a busy node registers the function later
                gather((*self.registering, *others)).get(timeout=REGISTER_PATIENCE)

    def _register(self, function: TopicFunction) -> None:
        from coterie.actors.handler import ObjectHandler  # the start of the node has imported it

        assert self._ref is not None
        if (replaced := self._turns.pop(function.handler_name, None)) is not None:
            replaced.stop(block=False)  # it releases the lock after its current records
        handler = self._take_turns(function) if function.each == "cluster" else ObjectHandler.start(function)
        self._handlers.append(handler)
        registered = self._ref.ask(RegisterHandler(handler), block=False)
        self._ref.set_handlers_for_children([*self._given, *self._on_each_host()])  # only now, because a child's first request starts them
        self.registering.append(registered)
        registered.on_done(partial(self._registered, function, registered))

    def _on_each_host(self) -> list[TopicFunction]:
        return [function for function in self.topics.values() if function.each != "cluster"]

    def _take_turns(self, function: TopicFunction) -> Ref[Never]:
        """Start the handler of a function with `each="cluster"`."""
        with IMPORTING:
            from coterie.actors.service.runners.turns import TurnHandler
            from coterie.actors.service.shared.keeper import Locks

        ref = self._ref
        assert ref is not None
        self._locks = self._locks or Locks(lambda: ref, self._node)
        handler = self._turns[function.handler_name] = TurnHandler.start(function, self._ref, self._locks)
        return handler

    def take_turns_in_child(self) -> None:
        """Start the functions with `each="cluster"` after a fork, like the others."""
        if self._ref is not None and self.works and self._ref.is_alive():
            for function in tuple(self.topics.values()):
                if function.each == "cluster" and function.handler_name not in self._turns:
                    self._register(function)

    def work_for_master(self) -> None:
        """Run all functions after a fork, if the parent has left them to us."""
        if self._master and self._master == os.getppid() and self._ref is not None and self._ref.is_alive():
            self._master, self.works, self.forked = 0, True, False
            self._register_others()
            self._run_jobs_and_tasks()

    def _await_beginning(self, functions: Iterable[TopicFunction]) -> None:
        """Count functions with `each="cluster"` as registering until they have positions."""
        names, ref = [function.handler_name for function in functions if function.each == "cluster" and self.works], self._ref
        if names and ref is not None:
            from coterie.actors.service.runners.turns import await_beginning

            begun = run_in_thread("turns", partial(await_beginning, ref, names, REGISTER_PATIENCE))
            self.registering.append(begun)
            begun.on_done(partial(self.registering.remove, begun))

    def _registered(self, function: TopicFunction, registered: LightFuture) -> None:
        self.registering.remove(registered)
        if registered.error is not None:
            LOG.error("%s gets no records: %s", function, describe(registered.error))

    def add_schedule(self, job: Job) -> None:
        """Add a job named after its function, and keep that one's other schedules.

        The last schedule has the plain name, as in version 0.1.0, which ran only that one.
        """
        before, further = self.jobs.get(job.name), job.named_by_schedule()
        if further.name in self.jobs:
            job = further
        elif before is not None and before.defined == job.defined and before.schedule != job.schedule:
            self.add_job(before.named_by_schedule())
            del self.jobs[job.name]
        self.add_job(job)

    def add_job(self, job: Job) -> None:
        forks.notice()
        _check_name(self.jobs.get(job.name), job)
        self._admit(job, job.process)
        self.jobs[job.name] = job
        if self._ref is None:
            self._unstarted()
        elif not self.forked and self.works:
            self._run_jobs([job])

    def add_task(self, task: Task[..., Any, Any]) -> None:
        forks.notice()
        _check_name(self.tasks.get(task.name), task)
        self._admit(task, task.options.process and self.settings.serves(task.options.queue))
        self.tasks[task.name] = task
        self.adopt(task)
        if self._ref is not None and not self.forked and self.works and self._serves(task):
            self._run([task])

    def _admit(self, definition: Definition, in_child: bool) -> None:
        """Note where a function is defined. Raises InvalidRequest if it can't run now."""
        self.origins.note(definition.defined)
        if in_child and self._ref is not None:
            self._application([definition])

    def _application(self, definitions: list[Definition] | None = None) -> Application | None:
        """Return what a child imports, or None if this process needs no children.

        Raises InvalidRequest if a child can't import a function.
        """
        if definitions is None:
            definitions = [job for job in self.jobs.values() if job.process] + [
                task for task in self.served_tasks() if task.options.process
            ]
        if not (definitions and self.works and self.uses_children):
            return None
        with IMPORTING:
            from coterie.actors.service.runners.children.application import describe as describe_application

        return describe_application(self.origins, self.hooks, definitions)

    def update_children(self) -> None:
        """Let the children of this process know its functions and hooks."""
        if self._ref is not None and not self.forked and (application := self._application()) is not None:
            with IMPORTING:
                from coterie.actors.service.runners.children.children import Children

                assert self._config is not None
                self._children = self._children or Children(self.origins.identity, self.settings, self._node, self._config, self._ref)
            self._children.update(application)

    def add_hook(self, kind: str, hook: Callable[..., object]) -> None:
        """Add a `before_enqueue` or `around_task` hook. Raises InvalidRequest."""
        before = list(getattr(self.hooks, kind))
        self.hooks.add(kind, hook)
        try:
            self.update_children()
        except InvalidRequest:
            getattr(self.hooks, kind)[:] = before
            raise

    def served_tasks(self) -> list[Task[..., Any, Any]]:
        """Return the tasks of the queues that this process runs."""
        return [task for task in self.tasks.values() if self._serves(task)]

    def _serves(self, task: Task[..., Any, Any]) -> bool:
        return self.settings.serves(task.options.queue) or task.name in (task.hooks or self.hooks).on_task_failed

    @functools.cached_property
    def hooks(self) -> Hooks:
        with IMPORTING:  # a service without tasks needs neither the commands nor msgspec
            from coterie.actors.service.runners.hooks import Hooks
        return Hooks()

    def adopt(self, task: Task[..., Any, Any]) -> None:
        """Let this object's hooks apply to a task, unless it has those of another object."""
        task.hooks = task.hooks or self.hooks
        if task.name not in task.hooks.on_task_failed:
            task.options = task.options._replace(hooks=tuple(task.hooks.on_task_failed))

    def copy(self, other: Functions) -> None:
        """Register the functions of another cluster object too."""
        for function in other.topics.values():
            self.add_topic(function)
        for job in other.jobs.values():
            self.add_job(job)
        for task in other.tasks.values():
            self.add_task(task)

    def configure(self, config: Config) -> Config:
        """Return the configuration with a handler for each topic function."""
        reminders.cancel(config.node_id)
        self.loop.use_running()
        if role.is_child():
            self.works = False
            return role.config_in_child(self.origins.identity, config)
        callbacks = {name: getattr(config, name) for name in ("on_leader_change", "on_election_start", "on_election_end")}
        awaited: dict[str, Any] = {
            name: partial(self.loop.call, call) for name, call in callbacks.items() if inspect.iscoroutinefunction(call)
        }
        config = attrs.evolve(config, **awaited) if awaited else config
        given = config.app_handlers
        self._given = list(given) if isinstance(given, (list, tuple)) else [] if given is None else [given]
        if self._insists:  # so that the node follows the settings of this process
            config = attrs.evolve(config, worker=True)
        self.works, self.settings = config.worker, WorkerSettings.of(config)
        self._configured = self._on_each_host() if self.works else []
        for function in self.topics.values() if self.works else ():
            function.prepare()
        self._config = apart_from_tests(config)  # a child can't tell that it belongs to a test
        self._application()
        self._master = os.getpid() if self.works and green.in_blocking_master() else 0
        if self._master:
            self.works, self._configured = False, []
        if not self._configured:
            return config
        return attrs.evolve(config, app_handlers=[*self._given, *self._configured])

    def begin(self, node: str, ref: Link) -> None:
        """Start the jobs, and register the functions that were added during the start.

        Args:
            node: The id of the node, "" if it has chosen one itself.
            ref: The reference of the node.
        """
        reminders.cancel(node)  # a handler may have added a function during the start
        if ref is not self._ref:  # otherwise this is a forked child, whose topic functions already run
            self.end(gracefully=False)  # in case a previous node has failed
            self.close()
            self._node, self._ref = node or ref.node, ref
            _begun.add(self)
            self._last_ref = ref
            shutdown.watch(self)
            if in_thread(ref):
                shutdown.stop_nodes_at_exit()
            self._register_others()
        elif self._given or self.topics:  # the child sends no request before the node has registered its handlers
            self._await_registrations(ref.ask(GetFailure(), block=False))
        self.forked = False
        self._run_jobs_and_tasks()

    def insist_on_work(self) -> None:
        """Run the functions whatever `Config.worker` says, also if the node has started."""
        if role.is_child():
            return
        idle = self._ref is not None and not self.works
        self._insists = self.works = True
        if idle:
            self._register_others()
            self._run_jobs_and_tasks()

    def _register_others(self) -> None:
        for function in self.topics.values():
            if self.works and function not in self._configured:
                self._register(function)
        self._await_beginning(self.topics.values())
        self._await_registrations()

    def _run_jobs_and_tasks(self) -> None:
        if self.jobs and self.works:
            self._run_jobs(list(self.jobs.values()))
        if self.served_tasks() and self.works:
            self._run(self.served_tasks())

    def _run_jobs(self, jobs: list[Job]) -> None:
        others = [other for other in tuple(_begun) if other is not self and other._runner is not None and other._node == self._node]
        if shared := sorted({job.name for job in jobs} & {name for other in others for name in other.jobs}):
            LOG.warning(
                "another cluster object of this process also runs the job %s, so either function may get a run; stop() the earlier object",
                ", ".join(shared),
            )
        self._run(jobs)

    def _run(self, functions: Sequence[Definition]) -> None:
        """Give jobs or tasks to the runner, which starts with the first of them."""
        if shutdown.has_ended():
            return
        self.update_children()
        with IMPORTING:
            from coterie.actors.service.runners.actor import Add, RunnerActor

            if self._runner is None:
                self._runner = RunnerActor.start(self._node, self._ref, self.loop, self.settings.task_threads, not self._insists)
        self._runner.tell(Add(functions, self._children))

    def forget(self) -> None:
        """Forget the actors of the parent process after a fork.

        A child runs jobs and tasks only if it starts the cluster, because it may be a worker for something else.
        """
        if in_thread(self._ref):  # only the reference of a shared node works in a child
            self._ref = None
        self.forked, self._runner, self._drained, self._children = True, None, False, None
        self._handlers, self.registering, self._turns, self._locks = [], [], {}, None

    @property
    def busy(self) -> bool:
        """Whether this process runs functions that another process would take over."""
        return self._runner is not None or bool(self._ref is not None and self._turns)

    def leave(self) -> None:
        """Stop taking runs and attempts, and begin their grace periods."""
        if (runner := self._runner) is not None and (actor := runner.actor) is not None:
            actor.leave()

    def drain(self) -> None:
        """Give this process's runs, attempts and handlers time to finish."""
        self._drain(self._runner, self._ref)

    def _drain(self, runner: Ref[RunnerMessage] | None, ref: Link | None) -> None:
        drained, self._drained = self._drained, True
        if runner is not None and (actor := runner.actor) is not None:
            actor.drain()
        if ref is not None and not drained:  # after the grace periods, since functions may wait for the handlers
            from coterie.actors.handler import finish_records

            finish_records((*ref.handlers(), *self._handlers), HANDLER_PATIENCE)
            finish_records(tuple(self._turns.values()), TURN_PATIENCE - HANDLER_PATIENCE)

    def end(self, gracefully: bool = True) -> None:
        """Drain, and hand the unfinished work to other processes.

        Call this before the node stops.
        """
        forks.notice()
        runner, ref, self._runner, self._ref = self._runner, self._ref, None, None
        children, self._children = self._children, None
        try:
            if gracefully:
                self._drain(runner, ref)
        finally:
            self._drained = False
            if runner is not None and gracefully and (actor := runner.actor) is not None:
                actor.hand_over()
            elif runner is not None:
                runner.stop()
            if children is not None:
                children.close()

    def release(self) -> None:
        """Give up the locks of a client whose process ends."""
        # Other exit handlers may still use the reference, unless a late release could take their locks.
        if self._last_ref is not None and not self._last_ref.release():
            self._last_ref.stop()

    def stop_node(self) -> None:
        """Stop the node if it runs in a thread of this process.

        A node in its own process may have other users.
        """
        ref = self._ref
        if ref is not None and in_thread(ref):
            self.end()
            ref.stop()
            self.close()

    def close(self) -> None:
        """Stop the handlers. Call this after the node has stopped."""
        handlers, self._handlers = self._handlers, []
        for handler in handlers:
            handler.stop(block=False)
        locks, self._locks, self._turns = self._locks, None, {}
        if locks is not None:
            locks.close()


def _check_name(before: Definition | TopicFunction | None, new: Definition | TopicFunction) -> None:
    """Refuse two different functions with the same name, or warn about them.

    Redefining the same function is allowed, because notebooks do that.
    """
    if before is None:
        return
    if _place(before.defined) != _place(new.defined):
        raise InvalidRequest(f"{new} and {before} have the same name; pass name=… to the decorator of one of them")
    if before.defined == new.defined:
        replaced = any(getattr(before, what, None) != getattr(new, what, None) for what in ("schedule", "handler_topics", "each"))
    else:
        replaced = not is_redefinition(before.defined, new.defined)
    if replaced:
        LOG.warning("%s replaces an earlier function with the same name; to keep both, pass name=… to the decorator of one of them", new)


def _place(function: object) -> tuple[str, str]:
    return getattr(function, "__module__", ""), getattr(function, "__qualname__", repr(function))


class Decorators:
    """The decorators of `Cluster` and `AsyncCluster`."""

    _functions: Functions

    def _task_node(self) -> Link:
        """Return the reference of the node through which tasks are enqueued."""
        return self.ref  # type: ignore[attr-defined, no-any-return]

    def on(
        self, topic: str, *, each: Each | Literal["cluster"] = "node", start: StartAt = "now", name: str | None = None
    ) -> Callable[[F], F]:
        """Call a function with each record of a topic, one at a time.

        ```python
        @cluster.on("orders.created")
        def book(order: Order) -> None: ...
        ```

        The record is decoded from JSON into the type of the parameter: a dataclass, an attrs, pydantic or msgspec class, `dict`, `list`,
        `str` or a number. With `bytes`, or without a type, the function gets the record as it is. A parameter with the type `Record` gets
        the topic, the number and the headers. An `async` function runs on the application's event loop.

        If the function raises, it is called again, up to `Config.repl_attempts` times. Then the record becomes a dead letter.
        A record that doesn't fit the type becomes a dead letter at once, as after `RejectRecord`.

        Args:
            topic: A topic, or a pattern with the wildcards `*`, `?` and `[…]`.
            each: How often the function gets each record.
                `node`: once on each host, in one of its processes, which continues where the previous one stopped.
                `process`: once in each process.
                `cluster`: once in the whole cluster, in one process at a time. Another one continues when that process ends.
            start: Where a new function begins: `now`, or at the `oldest` record that the node still has.
            name: The name under which the node stores the function's position. By default, its own name and the topic.
        """

        if callable(topic):
            raise TypeError('use @cluster.on("topic"), with the name of the topic')
        if not isinstance(topic, str) or not topic:
            raise InvalidRequest(f"topic={topic!r:.80}: give the name of a topic or a pattern, as in @cluster.on('orders.*')")
        with IMPORTING:
            from coterie.actors.service.runners.topics import TopicFunction

        def register(function: F) -> F:
            names = sys._getframe(1).f_locals  # annotations may use a class that is defined beside the function
            self._functions.add_topic(TopicFunction(function, topic, name, each, start, self._functions.loop, names))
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
            from coterie.actors.service.runners.definitions.job import Job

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
        timeout: str | float | timedelta | None = ...,
        keep: str | float | timedelta = ...,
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
        timeout: str | float | timedelta | None = None,
        keep: str | float | timedelta = "1h",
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
            name: The name of the task in the cluster. By default, the name of the function.
            queue: Only processes that serve this queue run the task. See `Config.queues`.
            process: Whether the function runs in a child process, which `timeout` and `cancel(force=True)` can end.
            retries: How often a task runs again after its function has raised, its process has died, or its `timeout` has passed.
            backoff: The longest pause before the first retry. It doubles with each retry, up to ten minutes.
            concurrency: How many of these tasks run at a time in each process. None: four, and a plain function shares `task_threads`.
            limit: How many of these tasks run at a time in the whole cluster. None: no limit.
            timeout: Time after which an attempt is lost, and counts as failed. None: no limit.
            keep: How long the result stays, and with it the protection of the task's `id`.
            grace: Time for an attempt to finish when its process stops gracefully.
            ttl: Time after which another process gets a task if its host has died or is cut off.
            on_commit: Whether `enqueue` inside a transaction of Django waits for the commit. None: as the project's settings say.
            priority, expires: The defaults for `Task.using`.
        """
        with IMPORTING:
            from coterie.actors.service.runners.definitions.task import Task, options_of

        given = {"retries": retries, "backoff": backoff, "concurrency": concurrency, "limit": limit, "timeout": timeout}
        given |= {"queue": queue, "process": process}

        def register(function: Callable[..., object], depth: int = 1) -> Any:
            names = sys._getframe(depth).f_locals  # annotations may use a class that is defined beside the function
            function = function.defined if isinstance(function, Task) else function
            options = options_of(name or getattr(function, "__name__", type(function).__name__), **given, keep=keep, grace=grace, ttl=ttl)
            task = Task[..., Any, Any](function, options, self._task_node, names, on_commit)
            task._using = task.using(priority=priority, expires=expires)._using
            self._functions.add_task(task)
            return task

        if isinstance(function, str):
            raise TypeError(f"use @cluster.task(name={function!r})")
        return register if function is None else register(function, 2)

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

    def on_task_failed(self, hook: OnTaskFailed, /) -> OnTaskFailed:
        """Call a function at least once for each task that fails for good.

        ```python
        @cluster.on_task_failed
        def alert(failure: TaskFailure) -> None: ...
        ```

        The call is a task of its own, so it also happens if the failed task's process was killed. If the hook raises, it is retried.
        """
        with IMPORTING:
            from coterie.actors.service.runners.definitions.task import failure_task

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
            from coterie.actors.service.runners.definitions.deferred import Batch
        return Batch()

    def task_result(self, id: str) -> TaskResult[Any]:  # noqa: A002 - as in `Task.using`
        """Return the task with this id, to wait for its result or to cancel it.

        The result has the annotated type if this process knows the task's function. Otherwise it is plain JSON.
        """
        with IMPORTING:
            from coterie.actors.service import payloads
            from coterie.actors.service.runners.definitions.task_results import TaskResult

        def decode(name: str, data: bytes) -> Any:
            task = self._functions.tasks.get(name)
            return task.codec().decode_result(data) if task is not None else payloads.decoder()(data)

        return TaskResult(id, self._task_node, decode)

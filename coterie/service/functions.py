"""Manages jobs and tasks, and starts and stops the receivers with them.

`Cluster` and `AsyncCluster` share this code. Decorators register the functions, usually while a module is imported.
They become active in each process that starts the cluster. Topic functions also start by themselves in a forked child.
"""

from __future__ import annotations

import functools
import inspect
import os
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import attrs

from coterie.actors.config import Config
from coterie.actors.config.development import apart_from_tests
from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process import forks, green, preloading
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import RegisterHandler
from coterie.actors.runtime import Ref
from coterie.sdk.calls import shutdown
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.origins import Origins
from coterie.sdk.calls.signatures import is_redefinition, name_of
from coterie.sdk.link import Link, child_role, in_thread
from coterie.service import unstarted
from coterie.service.registration import Registration, check_arguments, grace_of, is_actor_class
from coterie.taskqueue.tasks.worker_settings import WorkerSettings
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.sdk.calls.hooks import Hooks
    from coterie.service.runner import RunnerMessage
    from coterie.taskqueue.jobs.job import Job
    from coterie.taskqueue.tasks.children.application import Application
    from coterie.taskqueue.tasks.children.pool import Children
    from coterie.taskqueue.tasks.invocation import Definition
    from coterie.taskqueue.tasks.task import AnyTask
    from coterie.topics.function import TopicFunction

LOG: Final = Log("coterie.functions")


_begun: Final[weakref.WeakSet[Functions]] = weakref.WeakSet()


def _after_fork() -> None:
    for functions in tuple(_begun):
        functions.forget()


def _start_in_child() -> None:
    for functions in tuple(_begun):
        if functions.works:
            functions.receivers.take_turns_in_child()
        functions.work_for_master()


forks.reset_after_fork(_after_fork)
forks.start_after_fork(_start_in_child)


class Functions:
    """The functions of one cluster object.

    Args:
        blocking: Whether `add_topic` waits until the node has registered the function, so that it receives the caller's next publish.
        unstarted: Called when a function, a job, a task or an actor is added while no node runs.
    """

    uses_children = True  # if not, `process=True` has no effect

    def __init__(self, blocking: bool = True, unstarted: Callable[[], object] = lambda: None) -> None:
        self._blocking, self._unstarted = blocking, unstarted
        self.loop = EventLoop()
        self.receivers = Registration(self.loop, blocking)
        self.forked = False  # the jobs and tasks were started in the parent process, but not in this one
        self.jobs: dict[str, Job] = {}
        self.tasks: dict[str, AnyTask] = {}
        self.actors: dict[str, RegisterHandler] = {}  # the decorated classes. They run where tasks do
        self.works = True  # `Config.worker`. If not, the functions are only known, so that tasks can be enqueued
        self.expects_tasks = True  # the same, but known before the start
        self.settings = WorkerSettings()
        self.origins = Origins()
        self._config: Config | None = None  # of the latest start
        self._children: Children | None = None
        self._insists = False  # see `insist_on_work`
        self._master = 0  # the id of a process that leaves its work to its forks. See `work_for_master`
        self._withheld = False  # whether uWSGI's master has left jobs or tasks to its workers
        self._node = ""
        self._ref: Link | None = None  # of the node, while it runs
        self._runner: Ref[RunnerMessage] | None = None  # runs the jobs and tasks of this process
        self._last_ref: Link | None = None  # the same, but it outlasts `end`
        self._drained = False

    def uses(self, ref: Link | None) -> bool:
        """Return whether the functions run with this node. None: with no node."""
        return self._ref is ref

    def adopt_supervisor(self, ref: Link) -> None:
        """Run with a supervisor for which no cluster object calls `begin`."""
        if self._config is None and self._ref is None:
            self._attach("", ref)

    def add_topic(self, function: TopicFunction) -> None:
        forks.notice()
        _check_name(self.receivers.topics.get(function.handler_name), function)
        self.receivers.add_topic(function, self.works)
        if self._ref is None:
            self._unstarted()

    def work_for_master(self) -> None:
        """Run all functions after a fork, if the parent has left them to us."""
        if self._withheld and preloading.in_worker() and self._ref is not None and self._ref.is_alive():
            self._withheld = self.forked = False
            self._run_all()
        if self._master and self._master == os.getppid() and self._ref is not None and self._ref.is_alive():
            self._master, self.works, self.forked = 0, True, False
            self.receivers.start_topics()
            self._run_all()

    def add_schedule(self, job: Job) -> None:
        """Add a job named after its function, and keep that one's other schedules.

        The last schedule has the plain name, under which the cluster has stored it.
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

    def add_task(self, task: AnyTask) -> None:
        forks.notice()
        _check_name(self.tasks.get(task.name), task)
        self._admit(task, task.options.process and self.settings.serves(task.options.queue))
        self.tasks[task.name] = task
        self.adopt(task)
        if self._ref is None:
            if self.expects_tasks:
                self._unstarted()
        elif not self.forked and self.works and self._serves(task):
            self._run([task])

    def add_actor(self, message: RegisterHandler) -> None:
        """Add a decorated class. Raises InvalidRequest."""
        with IMPORTING:
            from coterie.durable.definition import Offer

        forks.notice()
        if not is_actor_class(message.ref):
            raise InvalidRequest(f"{message.ref!r:.80} is no class of an actor; derive it from ClusterActor or AsyncClusterActor")
        check_arguments(message)
        name = Offer.of(message).name
        if (before := self.actors.get(name)) is not None and _place(before.ref) != _place(message.ref):
            raise InvalidRequest(
                f"the classes {name_of(message.ref)} and {name_of(before.ref)} have the same name {name!r}; pass another name=…"
            )
        if self._ref is None:
            self._unstarted()
        else:
            self._declare([message])
            if not self.forked and self.works:
                self._run_actors([message])
        self.actors[name] = message

    def _declare(self, messages: Iterable[RegisterHandler]) -> None:
        for message in messages:
            with IMPORTING:
                from coterie.durable.caller.sending import declare
                from coterie.durable.definition import Offer

            assert self._ref is not None
            declare(self._ref, Offer.of(message).command)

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
            tasks = [task for task in self.served_tasks() if task.options.process]
            definitions = [*(job for job in self.jobs.values() if job.process), *tasks]
        if not (definitions and self.works and self.uses_children):
            return None
        with IMPORTING:
            from coterie.taskqueue.tasks.children.application import describe as describe_application

        return describe_application(self.origins, self.hooks, definitions)

    def update_children(self) -> None:
        """Let the children of this process know its functions and hooks."""
        if self._ref is not None and not self.forked and (application := self._application()) is not None:
            with IMPORTING:
                from coterie.taskqueue.tasks.children.pool import Children

                assert self._config is not None
                self._children = self._children or Children(self.origins.identity, self.settings, self._node, self._config, self._ref)
            self._children.update(application)

    def add_hook(self, kind: str, hook: Callable[..., object]) -> None:
        """Add a hook of any kind but `on_task_failed`. Raises InvalidRequest."""
        before = list(getattr(self.hooks, kind))
        self.hooks.add(kind, hook)
        try:
            self.update_children()
        except InvalidRequest:
            getattr(self.hooks, kind)[:] = before
            raise

    def served_tasks(self) -> list[AnyTask]:
        """Return the tasks of the queues that this process runs."""
        return [task for task in self.tasks.values() if self._serves(task)]

    def _serves(self, task: AnyTask) -> bool:
        return self.settings.serves(task.options.queue) or task.name in (task.hooks or self.hooks).on_task_failed

    @functools.cached_property
    def hooks(self) -> Hooks:
        with IMPORTING:  # a service without tasks needs neither the commands nor msgspec
            from coterie.sdk.calls.hooks import Hooks
        hooks = Hooks()
        hooks.around_actor = self.receivers.around_actor
        return hooks

    def adopt(self, task: AnyTask) -> None:
        """Let this object's hooks apply to a task, unless it has those of another object."""
        task.hooks = task.hooks or self.hooks
        if task.name not in task.hooks.on_task_failed:
            task.options = task.options._replace(hooks=tuple(task.hooks.on_task_failed))

    def copy(self, other: Functions) -> None:
        """Register the functions of another cluster object too."""
        self.receivers.around_actor = other.receivers.around_actor
        for function in other.receivers.topics.values():
            self.add_topic(function)
        for job in other.jobs.values():
            self.add_job(job)
        for task in other.tasks.values():
            self.add_task(task)
        for message in other.actors.values():
            self.add_actor(message)

    def configure(self, config: Config) -> Config:
        """Return the configuration with a handler for each topic function."""
        unstarted.check_start()
        unstarted.cancel(config.node_id)
        self.loop.use_running()
        if child_role.is_child():
            self.works = False
            return child_role.config_in_child(self.origins.identity, config)
        callbacks = {name: getattr(config, name) for name in ("on_leader_change", "on_election_start", "on_election_end")}
        awaited: dict[str, Any] = {
            name: partial(self.loop.call, call) for name, call in callbacks.items() if inspect.iscoroutinefunction(call)
        }
        config = attrs.evolve(config, **awaited) if awaited else config
        if self._insists:  # so that the node follows the settings of this process
            config = attrs.evolve(config, worker=True)
        self.works, self.settings = config.worker, WorkerSettings.of(config)
        for function in self.receivers.topics.values() if self.works else ():
            function.prepare()
        self._config = apart_from_tests(config)  # a child can't tell that it belongs to a test
        self._application()
        self._master = os.getpid() if self.works and green.in_blocking_master() else 0
        if self._master:
            self.works = False
        return self.receivers.configure(config, self.works)

    def begin(self, node: str, ref: Link) -> None:
        """Start the jobs, and register the functions that were added during the start.

        `node` is the id of the node, or "" if it has chosen one itself.
        """
        unstarted.cancel(node)  # a handler may have added a function during the start
        if ref is not self._ref:  # otherwise this is a forked child, whose topic functions already run
            self.end(gracefully=False)  # in case a previous node has failed
            self.close()
            self._attach(node, ref)
            if in_thread(ref):
                shutdown.stop_nodes_at_exit()
            if self.works:
                self.receivers.start_topics()
        else:
            self.receivers.await_inherited(ref)
        self.forked = False
        self._run_all()

    def _attach(self, node: str, ref: Link) -> None:
        self._node = node or ref.node
        self._ref = self._last_ref = ref
        self.receivers.attach(self._node, ref)
        self._declare(self.actors.values())
        _begun.add(self)
        shutdown.watch(self)

    def insist_on_work(self) -> None:
        """Run the functions whatever `Config.worker` says, also if the node has started."""
        if child_role.is_child():
            return
        idle = self._ref is not None and not self.works
        self._insists = self.works = True
        if idle:
            self.receivers.start_topics()
            self._run_all()

    def _run_all(self) -> None:
        if self.jobs and self.works:
            self._run_jobs(list(self.jobs.values()))
        if self.served_tasks() and self.works:
            self._run(self.served_tasks())
        if self.actors and self.works:
            self._run_actors([message for name, message in self.actors.items() if not self.receivers.has_class(name)])

    def _may_run(self) -> bool:
        """Return whether this process may begin work that another one would take over."""
        if self._blocking and preloading.in_master() and not in_thread(self._ref):  # a long task would delay or endanger the forks
            self._withheld = True
            return False
        return not shutdown.has_ended()

    def _run_actors(self, messages: list[RegisterHandler]) -> None:
        if self._may_run():
            self.receivers.start_classes(messages)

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
        if not self._may_run():
            return
        shutdown.watch_main_thread()
        self.update_children()
        with IMPORTING:
            from coterie.service.runner import Add, RunnerActor

            if self._runner is None:
                self._runner = RunnerActor.start(self._node, self._ref, self.loop, self.settings.task_threads, not self._insists)
        self._runner.tell(Add(functions, self._children))
        if (ref := self._ref) is not None:
            for each in functions:
                self.receivers.shell.add(ref, "job" if self.jobs.get(each.name) is each else "task", each.name)

    def pause(self) -> None:
        """End all threads after those of the link, and continue as in a forked child."""
        self.close()
        self.loop.end_thread()
        self.forget()

    def forget(self) -> None:
        """Forget the actors of the parent process after a fork.

        A child runs jobs and tasks only if it starts the cluster, because it may be a worker for something else.
        """
        if in_thread(self._ref):  # only the reference of a shared node works in a child
            self._ref = None
        self.forked, self._runner, self._drained, self._children = True, None, False, None
        self.receivers.forget()

    @property
    def busy(self) -> bool:
        """Whether this process runs functions that another process would take over."""
        return self._runner is not None or self.receivers.takes_turns

    def grace_of(self, actor: str) -> float | None:
        """Return the `grace` of a class in seconds, or None if this object lacks it."""
        message = self.actors.get(actor)
        return self.receivers.grace_of_class(actor) if message is None else grace_of(message)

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
            self.receivers.drain(ref)

    def end(self, gracefully: bool = True) -> None:
        """Drain, and hand the unfinished work to other processes.

        Call this before the node stops.
        """
        forks.notice()
        runner, ref, self._runner, self._ref = self._runner, self._ref, None, None
        children, self._children = self._children, None
        self.receivers.detach()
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
        self.receivers.close()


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

"""The actor that runs the jobs and tasks of this process."""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.sdk.calls import shutdown, signals
from coterie.sdk.calls.core import Ending, Execution, Runner, RunnerPorts, TaskOptions
from coterie.sdk.calls.hogs import HogWatch
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.places import Ended, OnEventLoop, OwnThreads, ThreadPool
from coterie.sdk.holder import HolderPorts, Item
from coterie.sdk.link import Link
from coterie.state.messages import OwnedChanges, TaskChanges, WatchOwned
from coterie.state.tasks.commands import CHILDREN, THREADS, Progress
from coterie.taskqueue.jobs.job import Job
from coterie.taskqueue.jobs.runs import JobRuns
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.invocation import Definition, Invocation
from coterie.taskqueue.tasks.lanes import Lane
from coterie.taskqueue.tasks.runs import TaskRuns
from coterie.taskqueue.tasks.waits import ON_FOREIGN_WAIT
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.taskqueue.tasks.children.pool import Children

STALL: Final = 4.0  # seconds for which all shared threads are busy before `_ForeignWait` has an effect
LEAVE_TIMEOUT: Final = 3.0  # seconds to report the endings when the process stops, in addition to the grace periods
_NO_PROGRESS: Final = Progress(0)


class Place(Protocol):
    """Where functions run. The runner's thread calls it, so it must not block."""

    def start(self, execution: Execution, invocation: Invocation, ended: Ended) -> None:
        """Begin the call, and call `ended` exactly once. Or raise, and never call it.

        A place that can end a function by force follows the futures of `execution`. See also `places.Following`.
        """

    def close(self) -> None:
        """Release what is idle. No further calls follow."""


class Add(NamedTuple):
    """Run these jobs and tasks from now on. They replace those with the same names."""

    definitions: Sequence[Definition]
    children: Children | None = None  # for those with `process=True`


class Leave:
    """The process is stopping. Returns True when all grace periods are over."""


class HandOver:
    """The process is about to end. Returns True when the cluster knows all endings."""


class _Ended(NamedTuple):
    """A job's function has ended, or the last one of a lane."""

    work: Execution | Lane[Attempt]
    ending: Ending


class _Resized(NamedTuple):
    """This many children are ready for tasks, or busy with one."""

    slots: int


class _Waits(NamedTuple):
    """A function waits for a task of this name. "": one of its waits has ended."""

    attempt: Attempt
    name: str


class _ForeignWait(NamedTuple):
    """A thread without a `Run` waits for a `stuck` task, or no longer."""

    wait: object
    stuck: bool


class _Reporter:
    """Passes on a function's progress, as a message that is queued at most once."""

    def __init__(self, attempt: Attempt, ref: Ref[RunnerMessage]) -> None:
        self.attempt, self._ref = attempt, ref
        self._latest, self._sent = _NO_PROGRESS, False

    def __call__(self, progress: Progress) -> None:
        self._latest = progress
        self.attempt.is_calm = False  # The lane then ends with this attempt, so the runner gets the progress before the ending.
        if not self._sent and not self._ref.started_before_fork:
            self._sent = True
            self._ref.send(self)

    def take(self) -> Progress:
        self._sent = False  # first, so that a report at this moment is not lost
        return self._latest


class _Confirm(NamedTuple):
    """Ask the node whether this process still has an execution. Returns a bool."""

    item: Item


RunnerMessage = Add | Leave | HandOver | TaskChanges | OwnedChanges | _Ended | _Resized | _Confirm | _Waits | _Reporter | _ForeignWait


class RunnerActor(Actor[RunnerMessage]):
    """Connects a `Runner` to the node, and to the places in which functions run."""

    concern = "runner"

    def __init__(self, node: str, ref: Link, loop: EventLoop, task_threads: int = 8, serves_web: bool = False) -> None:
        super().__init__(node)
        self._task_threads = task_threads  # see `Config`
        self._foreign_waits: set[object] = set()  # each adds one to `task_threads`
        self._node_ref = ref
        self._definitions: dict[tuple[str, str], Definition] = {}  # by kind and name
        self._starting: list[tuple[Execution, Invocation, Ended]] = []  # until `flush`
        holder = HolderPorts(clock.now, lambda message: ref.ask(message, block=False), self.when_done)
        self._runner = Runner(holder, RunnerPorts(time.time, random.Random().random, self._start, signals.server_is_stopping))
        self._jobs: JobRuns | None = None  # a source begins with its first function
        self._tasks: TaskRuns | None = None
        self._places: dict[str, Place] = {
            "job": OwnThreads(f"{node}/job-", loop),
            "task": ThreadPool(f"{node}/task", loop, HogWatch(node) if serves_web else None),  # tasks could slow down requests
            "async": OnEventLoop(f"{node}/async", loop),
        }

    def on_restart(self) -> None:
        """Continue with the same executions."""

    def on_stop(self) -> None:
        with contextlib.suppress(ValueError):
            ON_FOREIGN_WAIT.remove(self._waits_elsewhere)
        self._close_lanes()
        self._runner.stop()
        for place in self._places.values():
            place.close()

    def on_receive(self, message: RunnerMessage) -> object:
        if isinstance(message, _Ended):
            self._process_end(*message)
        elif isinstance(message, TaskChanges) and self._tasks is not None:
            self._tasks.changed(message)
        elif isinstance(message, OwnedChanges) and self._jobs is not None:
            self._jobs.changed(message)
        elif isinstance(message, Add):
            for definition in message.definitions:
                self._add(definition, message.children)
        elif isinstance(message, _Resized) and self._tasks is not None:
            self._tasks.set_pool(CHILDREN, message.slots)
        elif isinstance(message, (_Waits, _Reporter, _ForeignWait)):
            self._note(message)
        elif isinstance(message, _Confirm):
            self._close_lanes()
            self._runner.holder.confirm(message.item, self.reply_to or LightFuture())
            return LATER
        elif isinstance(message, Leave):
            self._runner.leave()
            self._runner.drained.pass_to(self.reply_to)
            return LATER
        elif isinstance(message, HandOver):
            self._runner.hand_over(self.reply_to or LightFuture())
            return LATER
        return None

    def _process_end(self, work: Execution | Lane[Attempt], ending: Ending) -> None:
        if isinstance(work, Lane):
            assert self._tasks is not None
            self._tasks.ended(work, ending)
        else:
            self._runner.ended(work, ending)

    def _close_lanes(self) -> None:
        if self._tasks is not None:
            self._tasks.close_lanes()

    def _note(self, message: _Waits | _Reporter | _ForeignWait) -> None:
        assert self._tasks is not None
        if isinstance(message, _Waits) and message.name:
            self._tasks.waits(*message)
        elif isinstance(message, _Waits):
            self._tasks.resumes(message.attempt)
        elif isinstance(message, _ForeignWait):
            # The thread may work for one of the functions, as that of a `ThreadPoolExecutor` does. Then none of them would ever end.
            if not message.stuck:
                self._foreign_waits.discard(message.wait)
            elif self._tasks.slots.busy_threads(clock.now() - STALL) >= self._task_threads:
                self._foreign_waits.add(message.wait)
            self._tasks.set_pool(THREADS, self._task_threads + len(self._foreign_waits))
        else:
            self._tasks.progress(message.attempt, message.take())

    def on_wake(self, now: float) -> None:
        self._runner.wake()

    def flush(self) -> None:
        try:
            self._runner.flush()
        finally:  # last, since their threads would take the interpreter at each system call of this one
            self._start_together()
        self.wake_at(clock.for_timer(self._runner.wake_at))

    def _add(self, definition: Definition, children: Children | None) -> None:
        kind = "job" if isinstance(definition, Job) else "task"
        self._definitions[kind, definition.name] = definition
        if isinstance(definition, Job):
            self._jobs = self._jobs or JobRuns(*self._source(kind))
            self._jobs.add(definition)
        else:
            if self._tasks is None:
                self._tasks = TaskRuns(*self._source(kind))
                self._tasks.set_pool(THREADS, self._task_threads)
                ON_FOREIGN_WAIT.append(self._waits_elsewhere)
            options = _in_this_process(definition.options, children)
            self._tasks.add(options._replace(on_loop=definition._is_async and not options.process))
        if children is not None and _wants_child(definition):
            self._places[f"child {kind}"] = children.pool(kind, lambda slots: self.ref.send(_Resized(slots)))

    def _source(self, kind: str) -> tuple[str, str, Runner, Log]:
        """Watch the executions of a kind. Returns the arguments for their source."""
        process = self._node_ref.process
        self._node_ref.ask(WatchOwned(process, self.ref, kind), block=False)
        return self.node, process, self._runner, Log(f"coterie.{self.node}.{kind}s", self.node, f"{kind}s")

    def _start(self, execution: Execution) -> None:
        shutdown.watch_server()  # the application may have imported it after the start
        lane = execution.lane if isinstance(execution, Attempt) else None
        invocation = self._invocation(self._definitions[execution.call.kind, execution.call.name], execution, lane)
        self._starting.append((execution, invocation, partial(self._ended, lane or execution)))

    def _invocation(self, definition: Definition, execution: Execution, lane: Lane[Attempt] | None) -> Invocation:
        """Prepare a call, in any thread."""
        invocation = Invocation(definition, execution.call, execution, self._confirm, execution.judge, execution.source.log)
        run = invocation.run
        execution.show_in(run)
        if isinstance(execution, Attempt):
            assert not isinstance(definition, Job) and lane is not None
            invocation.following = partial(self._following, definition, lane)
            execution.on_last_timeout = partial(definition._failed_outside, execution.task)
            run._on_progress = _Reporter(execution, self.ref)
            run._on_wait = partial(self._waits, execution)
            execution.wanted = run._wanted
            execution.polled = run._polled
        return invocation

    def _start_together(self) -> None:
        starting, self._starting = self._starting, []
        for each in starting:
            self._start_call(*each)

    def _start_call(self, execution: Execution, invocation: Invocation, ended: Ended, checked: LightFuture | None = None) -> None:
        """Start a call once the numbers of its types have passed their check."""
        definition = invocation.definition
        try:
            if checked is None and not isinstance(definition, Job) and (check := definition._pending_check(self._node_ref)) is not None:
                self.when_done(check, partial(self._start_call, execution, invocation, ended))
            elif checked is not None and isinstance(checked.error, InvalidRequest):
                ended(invocation.refused(checked.error))
            elif checked is not None and isinstance(checked.error, Exception):
                ended(invocation.not_started(checked.error))
            else:
                self._place_of(invocation).start(execution, invocation, ended)
        except Exception as error:  # noqa: BLE001 - for example, the system refused to create a thread
            ended(invocation.not_started(error))

    def _place_of(self, invocation: Invocation) -> Place:
        if _wants_child(invocation.definition) and (pool := self._places.get(f"child {invocation.call.kind}")) is not None:
            return pool
        return self._places["async" if invocation.is_async else invocation.call.kind]

    # -- in the place of a function ---------------------------------------------------------------------------------------------

    def _following(self, definition: Definition, lane: Lane[Attempt], ending: Ending) -> tuple[Attempt, Invocation] | None:
        attempt = None if self.ref.started_before_fork else lane.advance(ending)  # A forked child runs none of its parent's tasks.
        return None if attempt is None else (attempt, self._invocation(definition, attempt, lane))

    def _ended(self, work: Execution | Lane[Attempt], ending: Ending) -> None:
        self.ref.send(_Ended(work, ending))

    def _waits(self, attempt: Attempt, name: str) -> None:
        attempt.is_calm = False  # See `_Reporter`.
        if not self.ref.started_before_fork:  # the function has forked, and its share is in the parent
            self.ref.send(_Waits(attempt, name))

    def _waits_elsewhere(self, wait: object, stuck: bool) -> None:
        if not self.ref.started_before_fork:
            self.ref.send(_ForeignWait(wait, stuck))

    def _confirm(self, item: Item) -> bool:
        with contextlib.suppress(pykka.ActorDeadError):
            return bool(self.ref.ask(_Confirm(item)))
        return False

    # -- in the thread that stops the process -----------------------------------------------------------------------------------

    def leave(self) -> LightFuture:
        """Begin the grace periods. Returns the future of their end."""
        left: LightFuture = self.ref.ask(Leave(), block=False)
        return left

    def drain(self) -> None:
        """Wait until no function is within its grace period."""
        graces = (each.grace if isinstance(each, Job) else each.options.grace for each in tuple(self._definitions.values()))
        with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):
            self.leave().get(timeout=max(graces, default=0.0) + LEAVE_TIMEOUT)

    def hand_over(self) -> None:
        """Give up the functions that still run, and stop this actor."""
        with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):  # without a quorum, the cluster repeats them after their `ttl`
            self.ref.ask(HandOver(), timeout=LEAVE_TIMEOUT)
        self.ref.stop(block=False)


def _in_this_process(options: TaskOptions, children: Children | None) -> TaskOptions:
    if options.process and children is None:
        return options._replace(process=False, shared=False)
    if options.process and options.shared and children is not None:  # without a `concurrency` of its own, it may use all children
        return options._replace(concurrency=max(options.concurrency, children.settings.processes))
    return options


def _wants_child(definition: Definition) -> bool:
    return definition.process if isinstance(definition, Job) else definition.options.process

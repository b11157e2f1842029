"""Follows the asyncio tasks of a call, to find out whether they all wait.

It relies on the event loop's task factory, which it installs in front of any other. Only the loop's thread reads the tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable, MutableMapping
from contextvars import Context
from functools import partial
from typing import Any, Final, Protocol

from coterie.actors.deliberate import ungrouped
from coterie.actors.errors import CallCancelled
from coterie.actors.runtime import LightFuture
from coterie.durable.call.loop_timeouts import UNDER_TIMEOUT, LoopTimeouts
from coterie.durable.call.orphans import Orphans
from coterie.durable.call.overtaking import Overtaking
from coterie.durable.call.task_links import awaiting, chain_of, is_in_failed_block
from coterie.durable.turns.asks import Beginning, BranchWork, GatherFailed, Inspected, NodeWaitStart, OrphansCancelled, WaitEvent
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.calls.coroutines import TaskFactory

# An error gets this many passes of the event loop to end its call before other tasks begin asks or steps. The error needs about three
# passes for each `gather` or task on its way out.
LEAD_PASSES: Final = 32


class Call(Protocol):
    """The part of an `ActorCall` that its branches use."""

    main_task: asyncio.Task[object] | None
    limit: asyncio.Timeout | None
    report: Callable[[WaitEvent], object] | None
    is_aborted: bool

    @property
    def is_open(self) -> bool: ...


def _peek_error(task: asyncio.Task[Any]) -> object:
    """Return the error of a task, None without one, or True if that is unknown."""
    # `task.exception()` would keep asyncio from logging an error that nobody retrieves.
    return getattr(task, "_exception", True)


def _is_timed(wait: Beginning) -> bool:
    return isinstance(wait, NodeWaitStart) and wait.is_timed


class CallBranches:
    """The tasks of one call. Create it in the call's own task.

    Attributes:
        waiting: The tasks that are in a step, an ask or a node wait, each with that wait.
        late_failures: The waits that have failed since the method returned, each with the outermost tasks that await it.
        outcomes: It grows when a step or an ask ends, and with each late failure.
    """

    def __init__(self, call: Call) -> None:
        self._call = weakref.ref(call)  # The call refers to this object, and both are freed without the garbage collector.
        self._loop = asyncio.get_running_loop()
        self._main = call.main_task
        # The further tasks, oldest first. Each has the number of cancellations that its creator had at that time.
        self._tasks: MutableMapping[asyncio.Task[Any], int] = {}
        self._added = 0  # The number of further tasks that the call has had.
        # The end of a task reaches those that await it through callbacks, which no inspection can see. The loop has had the passes
        # for that since so many tasks have ended.
        self._settled_ends = 0
        self._settling_ends = 0  # It is making the passes for so many ends.
        self.waiting: dict[asyncio.Task[Any], Beginning] = {}
        self.timeouts = LoopTimeouts(self._loop)
        self.orphans = Orphans()
        self.overtaking = Overtaking()
        self._fresh_errors = 0  # The number of errors that have left a wait or a task in the latest passes of the loop.
        self._is_stopping_orphans = False  # Whether the turn holds new waits back until it gets `OrphansCancelled`.
        self.late_failures: list[tuple[Beginning, list[asyncio.Task[Any]]]] | None = None
        self.outcomes = 0
        # After the method has returned, its task awaits this future until these tasks have left their waits.
        self._joining: asyncio.Future[None] | None = None
        self._joined: set[asyncio.Task[Any]] = set()
        self._remaining: float | None = None  # The seconds that are left of the class's timeout, while that is suspended.
        _Factory.install(self._loop)

    def add(self, task: asyncio.Task[Any]) -> None:
        if task not in self._tasks:
            if not self._added:  # A weak dictionary is costly to create, and most calls have no further task.
                self._tasks = weakref.WeakKeyDictionary()
            self._added += 1
            creator = asyncio.current_task(task.get_loop())
            self._tasks[task] = 0 if creator is None else creator.cancelling()
            task.add_done_callback(self._note_end, context=Context())

    def _note_end(self, task: asyncio.Task[Any]) -> None:
        error = _peek_error(task)
        if task.cancelled() or error is not None:
            self.orphans.may_exist = True
        if isinstance(error, Exception) and not isinstance(error, TimeoutError):
            self._note_fresh_error()
        if isinstance(error, Exception) and self.find_late_cancel() is not None:
            self._end_joining()

    def find_late_cancel(self) -> BaseException | None:
        """Return a `CallCancelled` that no task has caught since the method returned."""
        for _, tasks in self.late_failures or ():
            for task in tasks:
                if isinstance(error := _peek_error(task), BaseException):
                    parts = list(ungrouped(error))  # A task group wraps the error.
                    if all(isinstance(each, CallCancelled) for each in parts):
                        task.exception()  # The call ends with this error, so asyncio must not log it.
                        return parts[0]
        return None

    def _note_fresh_error(self) -> None:
        def age() -> None:
            self._fresh_errors -= 1

        if self.waiting:
            self._fresh_errors += 1
            self._after_passes(LEAD_PASSES // 2, age)  # The next outcome, which may decide a race, takes all those passes.

    def is_cancelled_by_error(self, task: asyncio.Task[Any]) -> bool:
        """Return whether an error causes a task's cancellation, as in a task group."""
        return self._fresh_errors > 0 or any(is_in_failed_block(each, self._tasks.get(each, 0)) for each in chain_of(task))

    @property
    def has_tasks(self) -> bool:
        """Whether a further task has not ended."""
        return bool(self.waiting) or (self._added > 0 and not all(task.done() for task in self._tasks))

    @property
    def is_alone(self) -> bool:
        """Whether the call has had no further task, and only its own task is in a wait."""
        return not self._added and len(self.waiting) == 1 and self._main in self.waiting

    @property
    def is_on_own_loop(self) -> bool:
        """False in a thread of the call that runs an event loop of its own."""
        return asyncio._get_running_loop() is self._loop

    # -- the waits of its tasks -------------------------------------------------------------------------------------------------

    def prepare_wait(self, task: asyncio.Task[Any], wait: Beginning) -> None:
        """Describe a wait that the current task is about to begin."""
        if not self.is_on_own_loop:
            return
        wait.is_orphan = self.orphans.includes(task)
        if not wait.is_orphan:
            self.stop_orphans()
            self.overtaking.note_beginning(wait)
        if isinstance(wait, NodeWaitStart) and wait.is_timed and not wait.wanted.dropped and self.timeouts.limits(task):
            wait.mistake = UNDER_TIMEOUT

    def note_failure(self, task: asyncio.Task[Any], wait: Beginning) -> None:
        """Note that a wait has raised its outcome."""
        self.orphans.may_exist |= task is not self._main
        if not self.is_on_own_loop:
            return
        if len(self.waiting) > 1:
            self._note_fresh_error()
            self.overtaking.note_error(each for each in reversed(self.waiting.copy().items()) if each[0].get_loop() is self._loop)
        if self.late_failures is not None and not wait.is_orphan:
            self.late_failures.append((wait, [each for each in chain_of(task) if not awaiting([each])]))
            self.outcomes += 1

    def end_wait(self, task: asyncio.Task[Any]) -> None:
        if (wait := self.waiting.pop(task, None)) is not None:
            self.overtaking.note_end(wait)
            if not _is_timed(wait):
                self.outcomes += 1
        if task in self._joined:
            self._joined.remove(task)
            if not self._joined:
                self._end_joining()

    def _end_joining(self) -> None:
        self._joined.clear()
        if self._joining is not None and not self._joining.done():
            self._joining.set_result(None)

    def _own_waits(self) -> list[tuple[asyncio.Task[Any], Beginning]]:
        return [(task, wait) for task, wait in list(self.waiting.items()) if task.get_loop() is self._loop]

    async def wait_for_work(self) -> bool:
        """Wait for the open steps and asks, or a late cancel. Returns False without any."""
        working = {task: wait for task, wait in self._own_waits() if not _is_timed(wait)}
        if not working:
            return False
        for wait in working.values():
            wait.outlives_method = True
        self._joined = set(working)
        self._joining = self._loop.create_future()
        await self._joining
        return True

    # -- the orphans of a failed `gather` ---------------------------------------------------------------------------------------

    def stop_orphans(self) -> None:
        """Let any orphans end before the current task goes on."""
        current = asyncio.current_task()
        assert current is not None
        if self.orphans.may_exist and self._search_orphans(current):
            call = self._call()
            if call is None or call.report is None:  # No wait has begun, so no step can be running.
                self.orphans.cancel()
            elif not self._is_stopping_orphans:
                self._report_orphans(call)

    def _search_orphans(self, current: asyncio.Task[Any]) -> bool:
        tasks = self._find_tasks()
        if has_found := self.orphans.search(tasks, current, lambda: not self._is_handing_over(tasks)):
            self._mark_orphans()
        return has_found

    def _mark_orphans(self) -> None:
        for task, wait in self._own_waits():
            wait.is_orphan = self.orphans.includes(task)

    def _report_orphans(self, call: Call) -> None:
        assert call.report is not None
        self._is_stopping_orphans = True
        call.report(GatherFailed(partial(self._soon, self._cancel_orphans)))

    def _cancel_orphans(self, call: Call) -> None:
        def cancel() -> None:
            self.orphans.cancel()
            self._after_passes(LEAD_PASSES, end)

        def end() -> None:
            assert call.report is not None
            self._mark_orphans()  # A shielded wait outlasts its orphan, and a further `gather` may have failed meanwhile.
            if self.orphans.exist:
                self._report_orphans(call)
            else:
                self._is_stopping_orphans = False
                call.report(OrphansCancelled())

        self._after_passes(LEAD_PASSES, cancel)  # The latest outcome must first reach the tasks that await its task.

    # -- any thread -------------------------------------------------------------------------------------------------------------

    def inspect(self, period: int) -> None:
        self._soon(self._inspect, period)

    def read_work(self) -> LightFuture[BranchWork]:
        work: LightFuture[BranchWork] = LightFuture()
        try:
            self._loop.call_soon_threadsafe(self._after_handover, lambda: work.set(self.find_work()), context=Context())
        except RuntimeError:  # The event loop is closed, so the call is about to end.
            work.set(BranchWork.SOME)
        return work

    def suspend_timeout(self, is_suspended: bool) -> None:
        if (call := self._call()) is not None and call.limit is not None:
            self._soon(self._suspend, is_suspended)

    def renew_timeout(self, seconds: float) -> None:
        self._soon(self._renew, seconds)

    def cancel(self) -> None:
        self._soon(self._cancel)

    def _soon(self, function: Callable[..., object], *args: object) -> None:
        def run() -> None:
            if (call := self._call()) is not None and call.is_open:
                function(call, *args)

        with contextlib.suppress(RuntimeError):  # A closed event loop raises RuntimeError.
            self._loop.call_soon_threadsafe(run, context=Context())

    # -- the event loop's thread ------------------------------------------------------------------------------------------------

    def _inspect(self, call: Call, period: int) -> None:
        # The inspection waits for a hand-over, since the next one would follow much later.
        self._after_handover(partial(self._report, call, period))

    def _after_handover(self, function: Callable[[], object]) -> None:
        self._after_passes(LEAD_PASSES if self._is_handing_over(self._find_tasks()) else 0, function)

    def _report(self, call: Call, period: int) -> None:
        if call.is_open and call.report is not None:
            call.report(Inspected(period, self.find_work()))

    def _after_passes(self, passes: int, function: Callable[[], object]) -> None:
        if passes:
            self._loop.call_soon(self._after_passes, passes - 1, function, context=Context())
        else:
            function()

    def _is_handing_over(self, tasks: list[asyncio.Task[Any]]) -> bool:
        """Return whether a task has ended whose parent may not have woken yet."""
        ends = 1 + self._added - len(tasks)
        if ends > self._settling_ends:
            self._settling_ends = ends
            self._after_passes(LEAD_PASSES, partial(self._settle, ends))
        return ends > self._settled_ends

    def _settle(self, ends: int) -> None:
        self._settled_ends = ends

    def _suspend(self, call: Call, is_suspended: bool) -> None:
        if (limit := call.limit) is None or limit.expired():
            return
        if is_suspended and (end := limit.when()) is not None:
            self._remaining = end - self._loop.time()
            limit.reschedule(None)
        elif not is_suspended and self._remaining is not None:
            limit.reschedule(self._loop.time() + self._remaining)
            self._remaining = None

    def _renew(self, call: Call, seconds: float) -> None:
        if self._remaining is not None:
            self._remaining = seconds

    def _cancel(self, call: Call) -> None:
        call.is_aborted = True
        for task in self._find_tasks():
            task.cancel()

    def _find_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks of the call that have not ended, its own task first."""
        # Our factory never replaces asyncio's eager one. Its tasks are found by their context.
        if not isinstance(self._loop.get_task_factory(), _Factory):
            for task in asyncio.all_tasks(self._loop) - {self._main}:
                owner: object = task.get_context().get(CURRENT_CALL)
                if owner is self._call():
                    self.add(task)
        return [task for task in (self._main, *self._tasks) if task is not None and not task.done()]

    def find_work(self) -> BranchWork:
        """Return whether some task may continue without the outcome of a wait."""
        tasks = self._find_tasks()
        if self._is_handing_over(tasks):
            return BranchWork.SOME
        if any(self.timeouts.limits(task) for task, _ in self._own_waits()):  # A timeout can expire only while the call stays.
            return BranchWork.SOME
        idle = {*self.waiting, *awaiting(tasks), *([self._main] if self._joined else [])}
        return BranchWork.NONE if idle.issuperset(tasks) else BranchWork.SOME


class _Factory(TaskFactory):
    """Creates tasks like the factory that it replaces, and adds each to its call.

    `TaskFactory.install` must recognize this class. Otherwise the two factories would wrap each other again in each call.
    """

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        task = super().__call__(loop, coroutine, **options)
        context = options.get("context")
        call: Any = CURRENT_CALL.get() if context is None else context.get(CURRENT_CALL)
        if (branches := getattr(call, "branches", None)) is not None and isinstance(task, asyncio.Task):
            branches.add(task)
            call.unawaited.note_task(task, coroutine)
        return task

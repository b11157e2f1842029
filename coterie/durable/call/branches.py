"""Follows the asyncio tasks of a call, to find out whether they all wait.

It relies on the event loop's task factory, which it installs in front of any other. Only the loop's thread reads the tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import weakref
from collections.abc import Callable, Iterator
from contextvars import Context
from functools import partial
from types import FunctionType
from typing import Any, Final, Protocol

from coterie.durable.turns.asks import BranchWork, Inspected, WaitEvent
from coterie.sdk.calls.actor_call import CURRENT_CALL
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


class CallBranches:
    """The tasks of one call. Create it in the call's own task.

    Attributes:
        waiting: The tasks that are in a step, an ask or a node wait.
    """

    def __init__(self, call: Call) -> None:
        self._call = weakref.ref(call)  # The call refers to this object, and both are freed without the garbage collector.
        self._loop = asyncio.get_running_loop()
        self._main = call.main_task
        self._tasks: weakref.WeakKeyDictionary[asyncio.Task[Any], None] = weakref.WeakKeyDictionary()  # The further tasks, oldest first.
        self._added = 0  # The number of further tasks that the call has had.
        # The end of a task reaches those that await it through callbacks, which no inspection can see. The loop has had the passes
        # for that since so many tasks have ended.
        self._settled_ends = 0
        self._settling_ends = 0  # It is making the passes for so many ends.
        self.waiting: set[asyncio.Task[Any]] = set()
        self._remaining: float | None = None  # The seconds that are left of the class's timeout, while that is suspended.
        _Factory.install(self._loop)

    @property
    def has_tasks(self) -> bool:
        """Whether a further task of the call has yet to end."""
        return bool(self._added) and any(not task.done() for task in self._tasks)

    def add(self, task: asyncio.Task[Any]) -> None:
        self._added += task not in self._tasks
        self._tasks[task] = None

    # -- any thread -------------------------------------------------------------------------------------------------------------

    def inspect(self, period: int) -> None:
        self._soon(self._inspect, period)

    def suspend_timeout(self, is_suspended: bool) -> None:
        if (call := self._call()) is not None and call.limit is not None:
            self._soon(self._suspend, is_suspended)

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
        self._after_passes(LEAD_PASSES if self._is_handing_over(self._find_tasks()) else 0, partial(self._report, call, period))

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

    def _cancel(self, call: Call) -> None:
        call.is_aborted = True
        for task in self._find_tasks():
            task.cancel()

    def _find_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks of the call that have not ended, its own task first."""
        # Our factory never replaces asyncio's eager one. That exists from Python 3.12 on, where each task shows its context.
        if sys.version_info >= (3, 12) and not isinstance(self._loop.get_task_factory(), _Factory):
            for task in asyncio.all_tasks(self._loop) - {self._main}:
                if task.get_context().get(CURRENT_CALL) is self._call():
                    self.add(task)
        return [task for task in (self._main, *self._tasks) if task is not None and not task.done()]

    def find_work(self) -> BranchWork:
        """Return whether some task may continue without the outcome of a wait."""
        tasks = self._find_tasks()
        if self._is_handing_over(tasks):
            return BranchWork.SOME
        idle = self.waiting | _awaiting(tasks)
        return BranchWork.NONE if idle.issuperset(tasks) else BranchWork.SOME


class _Factory(TaskFactory):
    """Creates tasks like the factory that it replaces, and adds each to its call.

    `TaskFactory.install` must recognize this class. Otherwise the two factories would wrap each other again in each call.
    """

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        task = super().__call__(loop, coroutine, **options)
        context = options.get("context")
        call = CURRENT_CALL.get() if context is None else context.get(CURRENT_CALL)
        if (branches := getattr(call, "branches", None)) is not None and isinstance(task, asyncio.Task):
            branches.add(task)
        return task


class _Collector(list[object]):
    """Equals nothing, and keeps each object with which it is compared."""

    __hash__ = None

    def __eq__(self, other: object) -> bool:
        self.append(other)
        return False

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __call__(self, task: object) -> None:
        """Exists only because a callback must be callable."""


def _awaiting(tasks: list[asyncio.Task[Any]]) -> set[asyncio.Task[Any]]:
    """Return the tasks that are suspended until one of these tasks ends.

    A task that awaits a future is the owner of one of its callbacks. `gather`, `wait` and a task group put a future of their own between
    the two, which their callback refers to. A callback alone proves nothing, since nobody may await that future yet.
    """
    found = set()
    unvisited: list[asyncio.Future[Any]] = list(tasks)
    seen = set(unvisited)
    while unvisited:
        for callback in _callbacks_of(unvisited.pop()):
            # The callback that wakes a task is none of its public methods, such as `cancel`.
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task) and not hasattr(owner, getattr(callback, "__name__", "")):
                found.add(owner)
                continue
            futures = {each for each in _referred_to_by(callback) if isinstance(each, asyncio.Future)} - seen
            seen |= futures
            unvisited += [each for each in futures if not isinstance(each, asyncio.Task)]
    return found


def _referred_to_by(callback: object) -> Iterator[object]:
    """Yield what a callback of asyncio refers to. Other callbacks explain nothing."""
    if not str(getattr(getattr(callback, "func", callback), "__module__", "")).startswith("asyncio."):
        return
    if isinstance(callback, partial):
        yield from callback.args
    elif isinstance(group := getattr(callback, "__self__", None), asyncio.TaskGroup):
        yield from vars(group).values()
    elif isinstance(callback, FunctionType):
        for cell in callback.__closure__ or ():
            with contextlib.suppress(ValueError):  # The cell is empty.
                yield cell.cell_contents


def _callbacks_of(future: asyncio.Future[Any]) -> list[object]:
    # asyncio has no method that lists them. But `remove_done_callback` compares its argument with each, and removes only equal ones.
    collector = _Collector()
    future.remove_done_callback(collector)
    return collector

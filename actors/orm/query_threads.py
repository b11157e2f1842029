"""The threads in which Django runs the queries of our coroutines.

A connection belongs to a thread, so a call stays with the thread of its first query. Beyond the limit, calls share threads.
No call waits for the end of another one, since that could be its caller.

A function that waits for coterie reserves its thread. Past MAX_RESERVED, it *jams* it instead: calls of its own kind queue behind it,
since they would wait too. Those of other kinds move away, since one may be its callee.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

from coterie.actors.host_process import forks
from coterie.actors.orm.open_cursors import RUNNING, OpenCursors
from coterie.actors.orm.query_watch import QueryWatch
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.long_waits import LONG_WAITS, Notify

IDLE_TIME: Final = 60.0  # After this many seconds without calls, a thread disconnects. It also ends, unless it is the first thread.
LONGEST_JAM: Final = 5.0  # Beyond MAX_RESERVED, a waiting function may hold up others for this many seconds.
LONG_DELAY: Final = 1.0  # `Upkeep.on_delay` runs once a function has waited this many seconds behind other calls.
# Waiting functions may reserve this many threads beyond the limit, or as many as the limit if that is higher. Each such thread may have a
# connection.
MAX_RESERVED: Final = 32


class Upkeep(NamedTuple):
    """The functions that know Django. From `tidy` on, they use the current thread."""

    limit: Callable[[], int]
    on_delay: Callable[[], None]
    tidy: Callable[[], None]  # This runs before and after a call that has the thread to itself.
    tidy_shared: Callable[[set[Any]], None]  # This runs before and after any other call. It gets the connections with open cursors.
    release: Callable[[set[Any]], None]  # This runs after each function. It gets the connections with open cursors.
    end_cursors: Callable[[OpenCursors], None]  # This runs before a call's cursors stop keeping their connections.
    keep_open: Callable[[], AbstractContextManager[object]]  # This context surrounds a function while other calls use the connections.
    in_transaction: Callable[[], bool]
    close: Callable[[], None]


class _Job(NamedTuple):
    call: CallExecutor
    function: Callable[[], object] | None  # None means that the call has ended.
    future: Future[Any]
    submitted_at: float = math.inf


class QueryThreads:
    """The threads of a process. Its lock also guards them and their calls."""

    def __init__(self, upkeep: Upkeep) -> None:
        self.upkeep = upkeep
        self.reset()

    def reset(self) -> None:
        self.lock = threading.RLock()  # The lock is reentrant, because the garbage collector may end a call anywhere.
        self.shared: list[_Thread] = []  # These threads accept further calls.
        self.waiting: weakref.WeakSet[CallExecutor] = weakref.WeakSet()  # These calls have reserved a thread by waiting.
        self.first: _Thread | None = None  # Calls that follow each other get this thread, since objects may be tied to it.

    def place(self, job: _Job) -> None:
        call = job.call
        if call.thread is None:
            call.thread = self._choose(call.kind)
            call.thread.calls.add(call)
        call.thread.add(job)

    def _choose(self, kind: str) -> _Thread:
        limit = self.upkeep.limit()
        usable = [thread for thread in self.shared if thread.jammed_by in (None, kind)]
        best = min(usable[:limit], key=_Thread.load, default=None)
        if best is None or (any(best.load()) and len(usable) < limit):
            best = _Thread(self)
            self.shared.append(best)
            self.first = self.first or best
        return best


class CallExecutor(Executor):
    """Runs the functions that one call gives to `sync_to_async`, in order."""

    def __init__(self, threads: QueryThreads, kind: str) -> None:
        self._threads = threads
        self.kind = kind  # The calls of one task, topic function or actor method have the same kind.
        self.thread: _Thread | None = None
        self.earlier: set[_Thread] = set()  # The call had to leave these threads, which keep its cursors open.
        self.cursors = OpenCursors()
        self.notify: Notify | None = None  # This is set while one of the call's functions runs.
        self.in_transaction = False  # This is true if the call's latest function has left a transaction open.

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        job = _Job(self, partial(function, *args, **kwargs), Future(), time.monotonic())
        with self._threads.lock:
            self._threads.place(job)
            # The delay is checked now, because the thread's current function may never return.
            is_delayed = self.thread is not None and self.thread.delays_others()
        if is_delayed:
            self._threads.upkeep.on_delay()
        return job.future

    def end(self) -> None:
        """Leave the thread. A task that outlives the call gets one anew."""
        with self._threads.lock:
            while self.earlier:
                self.earlier.pop().add(_Job(self, None, Future()))
            if self.thread is not None:
                self.thread.leave(self)
                self.thread = None


class _Thread:
    def __init__(self, threads: QueryThreads) -> None:
        self._threads = threads
        self._upkeep = threads.upkeep
        # The set is weak, since nothing reports the end of a task that has outlived its call.
        self.calls: weakref.WeakSet[CallExecutor] = weakref.WeakSet()
        self._users: weakref.WeakSet[CallExecutor] = weakref.WeakSet()  # These calls may have a cursor in this thread.
        self._jobs: deque[_Job] = deque()
        self._owners: weakref.WeakSet[CallExecutor] = weakref.WeakSet()  # This set holds the call that has reserved this thread, if any.
        self._watch = QueryWatch()
        self.jammed_by: str | None = None  # This is the kind of call that has jammed this thread, if any.
        self._running: _Job | None = None
        self._unfinished = 0  # This counts the functions that wait or run.
        self._arrived = threading.Condition(threads.lock)
        forks.own_thread("coterie/queries", self._serve).start()

    def load(self) -> tuple[int, int]:
        return self._unfinished, len(self.calls)

    def delays_others(self) -> bool:
        """Return whether another call has waited long behind the running function."""
        if self._running is None or not self._jobs:
            return False
        waiting = self._jobs[0]
        return waiting.call is not self._running.call and time.monotonic() - waiting.submitted_at > LONG_DELAY

    def add(self, job: _Job) -> None:
        self._jobs.append(job)
        self._unfinished += job.function is not None
        self._arrived.notify()

    def leave(self, call: CallExecutor) -> None:
        self.add(_Job(call, None, Future()))
        self.calls.discard(call)
        shared = self._threads.shared
        # The function of a cancelled call may still block the thread.
        if self is self._threads.first and self not in shared and not self._unfinished:
            shared.insert(0, self)

    def _serve(self) -> None:
        while True:
            if (job := self._next()) is None:
                self._upkeep.close()
                if self._retire():
                    return
            elif job.function is None:
                self._clean_up_after(job.call)
            else:
                self._run(job, job.function)
            del job  # An idle thread must not keep a call or its result alive.

    def _next(self) -> _Job | None:
        """Wait for a job. Returns None once the connections are no longer needed."""
        with self._arrived:
            if not self._jobs and self in self._threads.shared:
                self._arrived.wait(IDLE_TIME)
            while not self._jobs and (self.calls or self._users):
                self._arrived.wait(IDLE_TIME)
            return self._jobs.popleft() if self._jobs else None

    def _retire(self) -> bool:
        """Stop taking calls, or return False if this thread must stay."""
        shared = self._threads.shared
        with self._arrived:
            if self is self._threads.first and self not in shared:
                shared.insert(0, self)
            if self is self._threads.first or self._jobs:
                return False
            if self in shared:
                shared.remove(self)
            return True

    def _clean_up_after(self, call: CallExecutor) -> None:
        if call in self._owners and self._upkeep.in_transaction():
            for user in self._users:
                self._upkeep.end_cursors(user.cursors)
            self._upkeep.close()
        with self._arrived:
            if call in self._owners and len(self._users) > 1 and self not in self._threads.shared:
                # The thread stays connected for the other calls' cursors, so it is preferred to a new thread.
                self._threads.shared.append(self)
            self._owners.discard(call)
            self._threads.waiting.discard(call)
        if call in self._users:
            self._users.remove(call)
            self._upkeep.end_cursors(call.cursors)
            self._tidy()
        else:
            self._upkeep.release(self._with_cursors())

    def _tidy(self) -> None:
        if self._users:
            self._upkeep.tidy_shared(self._with_cursors())
        else:
            self._upkeep.tidy()

    def _with_cursors(self) -> set[Any]:
        return {connection for call in self._users for connection in call.cursors.connections()}

    def _run(self, job: _Job, function: Callable[[], object]) -> None:
        report = None
        if job.future.set_running_or_notify_cancel():
            try:
                report = partial(job.future.set_result, self._call(job, function))
            except BaseException as error:  # noqa: BLE001
                # The coroutine gets every error.
                report = partial(job.future.set_exception, error)
        with self._arrived:
            self._unfinished -= 1
        if report is not None:  # The report comes last, so that the next call finds this thread free.
            report()

    def _call(self, job: _Job, function: Callable[[], object]) -> object:
        call = job.call
        if call not in self._users:
            self._tidy()
            self._users.add(call)
        self._watch.begin()
        self._running = job
        RUNNING.cursors = call.cursors
        had_cursors = call.cursors.connections()
        LONG_WAITS.notify = call.notify = partial(self._make_way, job, time.monotonic())
        try:
            with self._upkeep.keep_open() if len(self._users) > 1 else nullcontext():
                return function()
        finally:
            with self._arrived:
                has_delayed = self.delays_others()
                LONG_WAITS.notify = call.notify = self._running = self.jammed_by = None
            RUNNING.cursors = None
            self._watch.end_turn()
            self._upkeep.release(self._with_cursors())
            if had_cursors - call.cursors.connections():
                self._release_earlier(call)
            call.in_transaction = self._upkeep.in_transaction()
            if call.in_transaction:  # A rollback of the transaction would undo the writes of other calls.
                self._reserve(call)
            if has_delayed:
                self._upkeep.on_delay()

    def _release_earlier(self, call: CallExecutor) -> None:
        """Let the threads that a call has left give back what its cursors no longer need."""
        with self._arrived:
            for thread in call.earlier:
                # A call without functions only makes the thread release its connections.
                thread.add(_Job(CallExecutor(self._threads, call.kind), None, Future()))

    def _make_way(self, job: _Job, began: float) -> bool:
        """Let the calls behind a waiting function go on, since one may be its callee.

        Any thread may call this. Returns True if it must try again later.
        """
        call = job.call
        # This runs outside our lock, which the garbage collector may take while it holds the lock of the write turns.
        if self._running is job:
            self._watch.before_wait()
        with self._arrived:
            if self._running is not job:
                return False
            is_overdue = self._unfinished > 1 and time.monotonic() > began + LONGEST_JAM
            if is_overdue or call in self._threads.waiting or len(self._threads.waiting) < max(MAX_RESERVED, self._upkeep.limit()):
                self._threads.waiting.add(call)
                self._reserve(call)
                return False
            self.jammed_by = call.kind
            self._send_away(lambda other: other.kind != call.kind)
        warn_once(
            "so many functions of sync_to_async wait for coterie that they hold up Django's async queries; "
            'await the ask or the result in the coroutine, or raise COTERIE["QUERY_THREADS"]'
        )
        return True

    def _reserve(self, owner: CallExecutor) -> None:
        """Serve only this call, outside the limit, until it ends."""
        with self._arrived:
            self._owners.add(owner)
            if self not in self._threads.shared:
                return
            self._threads.shared.remove(self)
            self._send_away(lambda other: other is not owner)

    def _send_away(self, must_leave: Callable[[CallExecutor], bool]) -> None:
        for call in list(filter(must_leave, self.calls)):
            self.calls.discard(call)
            call.earlier.add(self)
            call.thread = None
        jobs = tuple(self._jobs)
        moving = {job.call for job in jobs if job.function is not None and must_leave(job.call)}
        for job in jobs:
            if job.call in moving:
                self._pass_on(job)

    def _pass_on(self, job: _Job) -> None:
        if job.function is None:
            job.call.end()
            return
        self._jobs.remove(job)
        self._unfinished -= 1
        try:
            self._threads.place(job)
        except RuntimeError as error:  # The system refuses to start a thread.
            if job.future.set_running_or_notify_cancel():
                job.future.set_exception(error)

"""The places in which a function can run: a thread, or an event loop."""

from __future__ import annotations

import contextvars
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from coterie.actors.host_process import forks, green
from coterie.actors.orm.databases import close_old_connections
from coterie.sdk.calls.core import UNSTARTED, Call, Ending, Execution
from coterie.sdk.calls.hogs import HogWatch
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.run import Run

if TYPE_CHECKING:
    from coterie.sdk.calls.coroutines import Running

IDLE_TIME: Final = 5.0  # A thread ends after this many seconds without work, which closes its database connections.
LONG_WAIT: Final = 0.02  # Once a call has waited this many seconds, idle threads wake together instead of one after the other.

Ended = Callable[[Ending], object]  # Any thread may call an `Ended` callback.
# A place asks this with the ending of a call. If another call of the same lane follows, the place performs it, and `Ended` waits for that.
type Following = Callable[[Ending], tuple[Execution, Performer] | None]


class Performer(Protocol):
    """One call of a function, as a place sees it. See `tasks.invocation`."""

    call: Call
    run: Run
    following: Following

    def perform(self, loop: EventLoop) -> Ending: ...

    async def perform_async(self, loop: EventLoop) -> Ending: ...

    def not_started(self, error: Exception) -> Ending: ...

    def failed(self, error: BaseException) -> Ending: ...


class OwnThreads:
    """Runs each call in a new thread, for functions that run rarely or long."""

    def __init__(self, prefix: str, loop: EventLoop) -> None:
        self._prefix, self._loop = prefix, loop

    def start(self, execution: Execution, invocation: Performer, ended: Ended) -> None:
        forks.own_thread(self._prefix + invocation.call.name, lambda: ended(invocation.perform(self._loop))).start()

    def close(self) -> None:
        """Do nothing, because no thread is idle."""


_Bell = queue.SimpleQueue[None]  # Each idle thread waits on its own bell.


class ThreadPool:
    """Runs each lane of calls in an idle thread, or in a new one.

    A thread takes the next call without sleeping, so short calls share few wake-ups. Before it begins a call, it wakes another thread for
    those that still wait. So no call waits for the end of another.
    The thread that became idle last wakes first, so that the others end when there is little work.
    """

    def __init__(self, name: str, loop: EventLoop, watch: HogWatch | None = None) -> None:
        self._name, self._loop, self._watch = name, loop, watch
        self._lock = threading.Lock()
        self._calls: deque[tuple[Performer, Ended, float]] = deque()  # Each waiting call is stored with the monotonic time of its arrival.
        # These threads are about to check `_calls`. While a call waits, there is at least one such thread.
        self._coming: set[_Bell] = set()
        self._idle: list[_Bell] = []
        self._closed = False
        self._forks = forks.count

    def start(self, execution: Execution, invocation: Performer, ended: Ended) -> None:
        self._calls.append((invocation, ended, time.monotonic()))
        self._wake_one()

    def _wake_one(self) -> None:
        """Make sure that a thread comes for the waiting calls, or end them."""
        while self._calls:
            with self._lock:
                if self._coming or not self._calls:
                    return
                if self._idle:
                    self._wake_idle()
                    return
                self._coming.add(bell := green.new_queue())
            try:
                forks.own_thread(self._name, partial(self._serve, bell)).start()
            except Exception as error:  # noqa: BLE001 - The system refused to create a thread.
                with self._lock:
                    self._coming.remove(bell)
                    refused = self._calls.popleft() if self._calls and not self._coming else None
                if refused is not None:
                    invocation, ended, _ = refused
                    ended(invocation.not_started(error))

    def _wake_idle(self) -> None:
        """Wake the thread that became idle last. The caller holds the lock."""
        self._coming.add(bell := self._idle.pop())
        bell.put(None)

    def _serve(self, bell: _Bell) -> None:
        try:
            while self._perform_next(bell) or self._sleep(bell):
                pass
        finally:  # An earlier call may end this thread, for example with a `gevent.Timeout` that the call did not cancel.
            if self._forks == forks.count:
                self._leave(bell)

    def _leave(self, bell: _Bell) -> None:
        """Forget a thread that ends. If calls have counted on it, another one comes."""
        with self._lock:
            self._coming.discard(bell)
            if bell in self._idle:
                self._idle.remove(bell)
        self._wake_one()
        close_old_connections(everything=True)

    def _perform_next(self, bell: _Bell) -> bool:
        """Perform a call. If none waits, become idle and return False."""
        with self._lock:
            self._coming.remove(bell)
            if not self._calls:
                self._idle.append(bell)
                return False
            invocation, ended, since = self._calls.popleft()
            if time.monotonic() > since + LONG_WAIT:  # While another thread computes, each wake-up waits 5 ms for the interpreter.
                while self._idle and len(self._coming) < len(self._calls):
                    self._wake_idle()
        try:
            self._wake_one()
        except BaseException:  # This thread is being ended while it starts another (see `_serve`), so it puts the call back.
            self._calls.appendleft((invocation, ended, since))
            raise
        ending = self._perform_lane(invocation)
        # The thread announces itself before it reports the ending, so that the next task needs no new thread.
        # It takes no lock, because the function may have forked.
        self._coming.add(bell)
        ended(ending)  # In a forked child, `ended` raises, so the child takes none of its parent's calls.
        return True

    def _perform_lane(self, invocation: Performer) -> Ending:
        """Perform a call and those that follow it. Returns the ending of the last one."""
        forks.end_if_inherited()
        while True:
            if self._watch is None:
                ending = invocation.perform(self._loop)
            else:
                with self._watch.running(invocation.run.name):
                    ending = invocation.perform(self._loop)
            if (following := invocation.following(ending)) is None:
                return ending
            execution, invocation = following
            execution.enter()

    def _sleep(self, bell: _Bell) -> bool:
        """Wait until a call needs this thread. Returns False if the thread should end."""
        try:
            bell.get(timeout=0 if self._closed else IDLE_TIME)
        except queue.Empty:
            return False
        return not self._closed

    def close(self) -> None:
        with self._lock:
            self._closed = True
            for bell in self._idle:
                bell.put(None)


class OnEventLoop:
    """Runs `async` functions on an event loop.

    One thread starts the first call of each lane, since finding the loop may wait. It also fails the calls of a loop that has ended.
    The loop itself starts the calls that follow, each in an asyncio task of its own.
    """

    def __init__(self, name: str, loop: EventLoop) -> None:
        self._name, self._loop = name, loop
        self._calls: queue.SimpleQueue[tuple[Execution, Performer, Ended] | None] = green.new_queue()
        self._running: set[Running] = set()
        self._started = False

    def start(self, execution: Execution, invocation: Performer, ended: Ended) -> None:
        if not self._started:
            forks.own_thread(self._name, self._serve).start()
            self._started = True
        self._calls.put((execution, invocation, ended))

    def _serve(self) -> None:
        self._loop.coroutines()  # This call imports the module that the next line needs.
        from coterie.sdk.calls.coroutines import LOOP_CHECK, has_ended

        check_at = 0.0
        while True:
            try:
                if (call := self._calls.get(timeout=LOOP_CHECK if self._running else None)) is None:
                    return
                contextvars.Context().run(self._begin, *call)  # With a new context, no call sees the variables of an earlier call.
            except queue.Empty:
                pass
            if time.monotonic() >= check_at:
                running = tuple(self._running)
                dead = set(filter(has_ended, {each.loop for each in running}))
                for each in running:
                    if each.loop in dead:
                        each.abandon()
                check_at = time.monotonic() + LOOP_CHECK / 2

    async def _perform(self, execution: Execution, invocation: Performer) -> Ending:
        return await invocation.perform_async(self._loop) if execution.enter() else UNSTARTED

    def _begin(self, execution: Execution, invocation: Performer, ended: Ended) -> None:
        try:
            self._loop.wait_until_open()
            running = self._loop.coroutines().start(partial(self._perform, execution, invocation), invocation.run._began_async)
        except Exception as error:  # noqa: BLE001 - The loop has just closed, or the system refused a thread for a new one.
            ended(invocation.not_started(error))
        else:
            self._running.add(running)
            running.ended.add_done_callback(partial(self._ended, running, invocation, ended))

    def _ended(self, running: Running, invocation: Performer, ended: Ended, future: Future[Ending]) -> None:
        try:
            ending = future.result()
        except BaseException as error:  # noqa: BLE001 - The call was cancelled before its first step, or its loop has ended.
            ending = invocation.failed(error)
        if (following := invocation.following(ending)) is None:
            self._running.discard(running)
            ended(ending)
        else:
            contextvars.Context().run(self._begin, *following, ended)
            self._running.discard(running)  # This comes last, because `_serve` stops watching the loop while nothing runs.

    def close(self) -> None:
        self._calls.put(None)

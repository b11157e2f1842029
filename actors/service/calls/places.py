"""The places in which a function can run: a thread, or an event loop."""

from __future__ import annotations

import contextlib
import contextvars
import queue
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from coterie.actors.host_process import forks, green
from coterie.actors.orm.databases import close_old_connections
from coterie.actors.service.calls.core import UNSTARTED, Call, Ending, Execution
from coterie.actors.service.calls.hogs import HogWatch
from coterie.actors.service.calls.loop import EventLoop
from coterie.actors.service.calls.run import Run

if TYPE_CHECKING:
    from coterie.actors.service.calls.coroutines import Running

IDLE_TIME: Final = 5.0  # seconds after which a thread without work ends, and so closes its database connections

Ended = Callable[[Ending], object]  # any thread may call it


class Performer(Protocol):
    """One call of a function, as a place sees it. See `tasks.invocation`."""

    call: Call
    run: Run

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


_Inbox = queue.SimpleQueue["tuple[Performer, Ended] | None"]


class ThreadPool:
    """Runs each call in an idle thread, or in a new one.

    The thread that became idle last gets the call, so that the others end when there is little work.
    """

    def __init__(self, name: str, loop: EventLoop, watch: HogWatch | None = None) -> None:
        self._name, self._loop, self._watch = name, loop, watch
        self._idle: list[_Inbox] = []  # whoever removes an inbox from here, which is atomic, decides what its thread does
        self._closed = False

    def start(self, execution: Execution, invocation: Performer, ended: Ended) -> None:
        try:
            inbox = self._idle.pop()
        except IndexError:
            inbox = green.new_queue()
            forks.own_thread(self._name, partial(self._serve, inbox)).start()
        inbox.put((invocation, ended))

    def _serve(self, inbox: _Inbox) -> None:
        while self._serve_one(inbox):
            pass
        close_old_connections(everything=True)

    def _serve_one(self, inbox: _Inbox) -> bool:
        try:
            call = inbox.get(timeout=IDLE_TIME)
        except queue.Empty:
            try:
                self._idle.remove(inbox)
            except ValueError:  # a call is on its way
                return True
            return False
        if call is None:
            return False
        invocation, ended = call
        with self._watch.running(invocation.run.name) if self._watch is not None else contextlib.nullcontext():
            ending = invocation.perform(self._loop)
        self._idle.append(inbox)  # first, so that the task that follows this ending needs no new thread
        ended(ending)
        return not self._closed

    def close(self) -> None:
        self._closed = True
        for inbox in tuple(self._idle):
            inbox.put(None)


class OnEventLoop:
    """Runs `async` functions on an event loop.

    One thread starts them all, since finding the loop may wait. It also fails the calls of a loop that has ended.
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
        self._loop.coroutines()  # imports the module
        from coterie.actors.service.calls.coroutines import LOOP_CHECK, has_ended

        check_at = 0.0
        while True:
            try:
                if (call := self._calls.get(timeout=LOOP_CHECK if self._running else None)) is None:
                    return
                contextvars.Context().run(self._begin, *call)  # no call sees the variables of an earlier one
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
            running = self._loop.coroutines().start(self._perform(execution, invocation), invocation.run._began_async)
        except Exception as error:  # noqa: BLE001 - the loop has just closed, or the system refused a thread for a new one
            ended(invocation.not_started(error))
        else:
            self._running.add(running)
            running.ended.add_done_callback(partial(self._ended, running, invocation, ended))

    def _ended(self, running: Running, invocation: Performer, ended: Ended, future: Future[Ending]) -> None:
        self._running.discard(running)
        try:
            ending = future.result()
        except BaseException as error:  # noqa: BLE001 - it was cancelled before its first step, or its loop has ended
            ending = invocation.failed(error)
        ended(ending)

    def close(self) -> None:
        self._calls.put(None)

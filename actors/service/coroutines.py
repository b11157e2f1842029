"""Runs the coroutines of the application's `async` jobs and topic functions.

A service without such functions never imports this module, or asyncio.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from coterie.actors.runtime import forks

LOOP_CHECK: Final = 1.0  # seconds between checks that a call's event loop still runs; a loop that is stopped this long has ended
LOOP_POLL: Final = 0.02  # seconds between checks of a stopped event loop


class CoroutineRunner:
    """Runs coroutines on the application's event loop, or else on one in a thread."""

    def __init__(self) -> None:
        self._given: asyncio.AbstractEventLoop | None = None  # the application's loop
        self._own: asyncio.AbstractEventLoop | None = None
        self._process = 0

    def use_running(self) -> None:
        """Use the event loop of the caller from now on, if there is one."""
        try:
            self._given, self._own, self._process = asyncio.get_running_loop(), None, os.getpid()
        except RuntimeError:
            return

    def run(self, awaitable: Awaitable[Any], began: Callable[[Callable[[], object]], object]) -> Any:
        """Wait until `awaitable` has finished, and return its result.

        See `functions.EventLoop.call` for `began`.
        """
        loop, ended, tasks = self._current(), Future[Any](), list[asyncio.Future[Any]]()

        def begin() -> None:
            task = asyncio.ensure_future(awaitable)
            tasks.append(task)
            task.add_done_callback(partial(_pass_on, ended))
            began(partial(loop.call_soon_threadsafe, task.cancel))

        beginning = loop.call_soon_threadsafe(begin)
        while not ended.done():
            with contextlib.suppress(TimeoutError):
                ended.exception(LOOP_CHECK)
            if not ended.done() and _has_ended(loop) and not ended.done():
                beginning.cancel()  # the application may run the loop again, after the next call has begun
                for task in tasks:
                    with contextlib.suppress(RuntimeError):  # the loop is closed
                        loop.call_soon_threadsafe(task.cancel)
                raise RuntimeError("the application ended its event loop before the function ended")
        return ended.result()

    def _current(self) -> asyncio.AbstractEventLoop:
        with _starting():
            if self._process != os.getpid():  # the threads of the event loops don't survive a fork
                self._given, self._own, self._process = None, None, os.getpid()
            if self._given is not None and (self._given.is_running() or (self._own is None and not _has_ended(self._given))):
                return self._given
            if self._own is None or self._own.is_closed():
                self._own, running = asyncio.new_event_loop(), threading.Event()
                self._own.call_soon(running.set)
                forks.own_thread("coterie/async-functions", partial(_run, self._own)).start()
                weakref.finalize(self, _end, self._own).atexit = False
                running.wait()
            return self._own


def _has_ended(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether an event loop is closed or stays stopped.

    Between two calls of `run_until_complete`, it is stopped only for a moment.
    """
    until = time.monotonic() + LOOP_CHECK
    while not loop.is_running() and not loop.is_closed() and time.monotonic() < until:
        time.sleep(LOOP_POLL)
    return not loop.is_running()


def _run(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
    finally:  # also after a SystemExit in a function
        loop.close()


def _end(loop: asyncio.AbstractEventLoop) -> None:
    with contextlib.suppress(RuntimeError):  # it is closed
        loop.call_soon_threadsafe(loop.stop)


def _pass_on(ended: Future[Any], task: asyncio.Future[Any]) -> None:
    if task.cancelled():
        ended.cancel()
    elif (error := task.exception()) is not None:
        ended.set_exception(error)
    else:
        ended.set_result(task.result())


_starting: Final = forks.ProcessLock()

"""Tells the exit of a signal's handler from a function's own `sys.exit()`.

A handler runs in whatever code the main thread is in. In an async function its exit would fail only that call, and inside asyncio it could
lose a task's next step. So while our calls run on the main thread's event loop, we wrap the handlers, and the loop itself raises their exit.
"""

from __future__ import annotations

import _thread
import asyncio
import contextvars
import functools
import math
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from coterie.sdk.calls.interruptions import OURS
from coterie.sdk.calls.signals import SIGNALS, WrappedHandler

# A function that blocks the event loop is interrupted after this many seconds.
PATIENCE: Final = 1.0
# No call begins for this many seconds after an exit. The program stops its cluster meanwhile, unless it has caught the exit.
AFTERMATH: Final = 2.0
# Besides at the start of each call, we look for new handlers at this interval, in seconds.
HANDLER_CHECK: Final = 0.25
# These modules' handlers only wake their event loop.
_LOOPS: Final = ("asyncio.unix_events", "uvloop.loop")


class _Handler(WrappedHandler):
    """Lets the event loop raise the exit of a handler."""

    depth = 0  # This many handlers are running, each inside the one before.

    def __init__(self, handler: Callable[[int, FrameType | None], object], guard: ExitGuard) -> None:
        super().__init__(handler)
        self.guard = guard
        self.is_repeated = False  # This flag is true if the next signal comes from `ExitGuard._insist`.

    def is_set_for(self, number: int) -> bool:
        return signal.getsignal(number) is self

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.is_repeated:
            self.is_repeated = False
            self.guard.interrupt()
            return
        _Handler.depth += 1
        try:
            self.handler(number, frame)
        except (SystemExit, KeyboardInterrupt) as error:
            # A handler that calls an earlier one must get its exit.
            if _Handler.depth > 1 or not self.guard.postpone(error, number, self):
                raise
        finally:
            _Handler.depth -= 1

    def unwrapped(self) -> Callable[[int, FrameType | None], object]:
        """Return the handler that would be set now without us."""
        # `asyncio.run` removes its handler when its main task ends, but only if it finds that very object.
        task = self.handler.keywords.get("main_task") if isinstance(self.handler, functools.partial) else None
        return signal.default_int_handler if isinstance(task, asyncio.Task) and task.done() else self.handler


class ExitGuard:
    """Wraps the handlers while an event loop in the main thread has tasks of ours."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._tasks: set[asyncio.Future[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._exit: BaseException | None = None  # A handler has raised this exit, and the loop has not raised it yet.
        self._raised_at = -math.inf

    @property
    def is_exiting(self) -> bool:
        return self._exit is not None or time.monotonic() < self._raised_at + AFTERMATH

    def add(self, task: asyncio.Task[None]) -> None:
        """Guard a task until it ends."""
        self._tasks.add(task)
        task.add_done_callback(self._discard)
        if self._timer is None:
            self._check()

    def wrap_handlers(self) -> None:
        """Wrap the handlers that the application has set meanwhile."""
        for number in SIGNALS:
            handler = signal.getsignal(number)
            if isinstance(handler, _Handler):
                handler.guard = self
            elif callable(handler) and getattr(handler, "__module__", "") not in _LOOPS:
                signal.signal(number, _Handler(handler, self))

    def _check(self) -> None:
        self.wrap_handlers()
        self._timer = self.loop.call_later(HANDLER_CHECK, self._check, context=contextvars.Context())

    def _discard(self, task: asyncio.Future[None]) -> None:
        self._tasks.discard(task)
        if self._tasks or self._timer is None or not is_main_thread():
            return
        self._timer.cancel()
        self._timer = None
        for number in SIGNALS:
            if isinstance(handler := signal.getsignal(number), _Handler) and handler.guard is self and self._exit is None:
                signal.signal(number, handler.unwrapped())

    def postpone(self, error: BaseException, number: int, handler: _Handler) -> bool:
        """Let the loop raise an exit, unless the application's own code is running."""
        if not self._is_running() or ((task := asyncio.current_task()) is not None and not self._is_ours(task)):
            self._raised_at = time.monotonic()
            return False
        is_first = self._exit is None
        self._exit = error
        if is_first:
            self.loop.call_soon_threadsafe(self._raise, context=contextvars.Context())
        if is_first and handler.is_set_for(number):
            # `threading` takes locks, which the interrupted code may hold.
            _thread.start_new_thread(self._insist, (number, handler, _thread.get_ident()))
        else:  # The user is impatient, or the handler has replaced itself, so that we can't repeat its signal.
            self.interrupt()
        return True

    def _raise(self) -> None:
        error, self._exit = self._exit, None
        if error is not None:
            self._raised_at = time.monotonic()
            raise error

    def _insist(self, number: int, handler: _Handler, main_thread: int) -> None:
        """Repeat a signal until its exit is raised. Only a signal ends a blocking call."""
        time.sleep(PATIENCE)
        while self._exit is not None and handler.is_set_for(number):
            handler.is_repeated = True
            signal.pthread_kill(main_thread, number)
            time.sleep(PATIENCE)

    def interrupt(self) -> None:
        """End the code that keeps the loop from raising a postponed exit."""
        if self._exit is None:
            return
        if self._is_running() and (current := asyncio.current_task()) is not None and self._is_ours(current):
            # To our calls, this is how an event loop ends. So they are repeated, and none of them fails.
            for task in filter(self._is_ours, asyncio.all_tasks()):
                task.cancel()
            raise asyncio.CancelledError
        self._raise()

    def _is_running(self) -> bool:
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:  # No loop runs, or this is a forked child.
            return False

    def _is_ours(self, task: asyncio.Task[Any]) -> bool:
        return task in self._tasks or task.get_context().get(OURS, False)


_guard: ExitGuard | None = None


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def is_exiting() -> bool:
    """Return whether a signal's exit is ending the caller's event loop."""
    return _guard is not None and _guard.is_exiting and _guard.loop is asyncio.get_running_loop()


def guard(*tasks: asyncio.Task[None]) -> None:
    """Keep signals from raising an exit in these tasks and their subtasks.

    Call it in their event loop, also without tasks whenever a call begins in one of them.
    """
    # The guard is global, because the handlers belong to the whole process.
    global _guard  # noqa: PLW0603
    if not is_main_thread():
        return
    loop = asyncio.get_running_loop()
    if tasks and (_guard is None or _guard.loop is not loop):
        _guard = ExitGuard(loop)
    if _guard is not None and _guard.loop is loop:
        _guard.wrap_handlers()
        for task in tasks:
            _guard.add(task)

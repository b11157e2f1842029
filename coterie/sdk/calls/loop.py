"""Calls a function from a thread, whether it is plain or `async`."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING

from coterie.actors import pending_publishes as told
from coterie.actors import sender
from coterie.actors.host_process import green
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.orm.databases import FreshConnections, like_a_request
from coterie.sdk.calls import green_exits
from coterie.sdk.calls.interruptions import Began

if TYPE_CHECKING:
    from coterie.sdk.calls.coroutines import CoroutineRunner


@functools.cache
def _tracing() -> ModuleType:
    with IMPORTING:  # The import is not at the top, because creating a cluster must not load OpenTelemetry.
        from opentelemetry import context

    return context


class EventLoop:
    """Calls the application's functions, and runs `async` ones on an event loop."""

    def __init__(self) -> None:
        self._runner: CoroutineRunner | None = None
        self._open = threading.Event()  # Calls wait until this event is set.
        self._open.set()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Let new calls wait until the end of the `with` block."""
        self._open.clear()
        try:
            yield
        finally:
            self._open.set()

    def end_thread(self) -> None:
        """End the thread of the `async` functions, until the next call."""
        if self._runner is not None:
            self._runner.end_thread()

    def wait_until_open(self) -> None:
        """Call this before each call of a function."""
        if green.patcher():
            green_exits.wrap_handlers()
        if not self._open.is_set():  # `wait` takes a lock, which a fork at that moment would leave locked in the child.
            self._open.wait()

    def use_running(self) -> None:
        """Use the event loop of the caller from now on, if there is one."""
        if "asyncio" in sys.modules:  # Without asyncio, the caller can't have an event loop.
            self.coroutines().use_running()

    def call(self, function: Callable[..., object], *args: object, began: Began = lambda cancel: None, kind: str = "") -> object:
        """Call a topic function or a callback in this thread, and return its result.

        The call leaves no context variables and no old database connections behind. Of the caller's variables, it sees only the span,
        its attempt, and the collector of its messages. `kind` names the function for Django's query threads.
        """
        tracing = _tracing()
        self.wait_until_open()
        # A copy of the caller's context would share objects that libraries change in place, such as Sentry's user.
        context = contextvars.Context()
        if current := tracing.get_current():
            context.run(tracing.attach, current)
        if (collector := told.current.get()) is not None:
            context.run(told.current.set, collector)
            context.run(told.teller.set, collector.running_record())
        context.run(sender.current.set, sender.current.get())
        return context.run(self._call, function, args, began, kind)

    def _call(self, function: Callable[..., object], args: tuple[object, ...], began: Began, kind: str) -> object:
        with FreshConnections():  # The connections are checked inside the new context, which holds Django's caches.
            return self.resolve(function(*args), began, kind)

    def resolve(self, result: object, began: Began, kind: str) -> object:
        """Return the result of a call. Wait for an awaitable, even if it is cancelled."""
        if result is None:  # None is the usual result, and `isawaitable` is slow for it.
            return None
        return self.coroutines().run(result, began, functools.partial(like_a_request, kind=kind)) if inspect.isawaitable(result) else result

    def coroutines(self) -> CoroutineRunner:
        if self._runner is None:
            with IMPORTING:
                from coterie.sdk.calls.coroutines import CoroutineRunner

                self._runner = self._runner or CoroutineRunner()
        return self._runner

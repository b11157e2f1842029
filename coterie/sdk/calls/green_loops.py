"""Hides coterie's event loops from other greenlets.

asyncio keeps the running loop for each thread, and greenlets share one. Django would take every view for a coroutine, and refuse its
queries. asyncio would not wake the loop for the result of `to_thread`, because that seems to come from the loop itself.
So each switch to or from a loop's greenlet also switches the running loop, through greenlet's hook for tracing.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from typing import Any

from coterie.actors.host_process import forks, green


@dataclass
class _Scope:
    """What asyncio shows to a group of greenlets, while none of them runs."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[object] | None = None  # This is the loop's current task, if that task blocked in the middle of a step.


class _Tracer:
    """Follows the switches between the greenlets of one thread."""

    def __init__(self, earlier: Callable[[str, tuple[object, object]], object] | None) -> None:
        self.earlier = earlier
        self.private: dict[object, _Scope] = {}  # Each key is a greenlet that is inside `private_loop`.
        self._hub = green.hub()
        self._shared = _Scope()  # All other greenlets have this scope.
        self._visible = self._shared

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        self.switch_to(greenlets[1])
        if self.earlier is not None:
            self.earlier(event, greenlets)

    def _scope_of(self, greenlet: Any) -> _Scope:
        # A child shares its parent's scope, because SQLAlchemy runs a part of a coroutine in one.
        # A greenlet that gevent or eventlet spawns is a child of the hub, even if a coroutine asks for it.
        while greenlet is not None and greenlet is not self._hub:
            if (scope := self.private.get(greenlet)) is not None:
                return scope
            greenlet = greenlet.parent
        return self._shared

    def switch_to(self, greenlet: object) -> None:
        old = self._visible
        new = self._visible = self._scope_of(greenlet)
        if new is old:
            return
        old.loop = asyncio._get_running_loop()  # asyncio exports these functions for code that implements event loops.
        old.task = None if old.loop is None else asyncio.current_task(old.loop)
        if old.loop is not None and old.task is not None:
            asyncio._leave_task(old.loop, old.task)
        asyncio._set_running_loop(new.loop)
        if new.loop is not None and new.task is not None:
            asyncio._enter_task(new.loop, new.task)


@contextlib.contextmanager
def private_loop() -> Iterator[None]:
    """Let only the current greenlet and its children see the loop of this block."""
    if not green.patcher():
        yield
        return
    greenlet = sys.modules["greenlet"]
    tracer = greenlet.gettrace()
    if not isinstance(tracer, _Tracer):  # The blocks share a tracer, because they end in any order.
        tracer = _Tracer(tracer)
        greenlet.settrace(tracer)
    owner = green.current()
    outer = tracer.private.get(owner)
    tracer.private[owner] = _Scope()
    tracer.switch_to(owner)
    try:
        yield
    finally:
        if outer is None:
            del tracer.private[owner]
        else:
            tracer.private[owner] = outer
        tracer.switch_to(green.current())
        if not tracer.private and greenlet.gettrace() is tracer:  # A tracer that was installed later still calls this tracer.
            greenlet.settrace(tracer.earlier)


class _LoopThreads(Executor):
    """Runs each event loop of asgiref privately, in a new thread."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> None:
            try:
                with private_loop():
                    result = function(*args, **kwargs)
            except BaseException as error:  # noqa: BLE001 - The future passes the error to the caller.
                future.set_exception(error)
            else:
                future.set_result(result)

        future = Future[Any]()
        forks.own_thread("coterie/async-to-sync", run).start()
        return future


def call_async[T](function: Callable[..., Awaitable[T]], /, *args: object, **kwargs: object) -> T:
    """Call a function through asgiref's `async_to_sync`, on a private loop."""
    sync: Any = sys.modules["asgiref.sync"]
    is_green = bool(green.patcher())
    # If asgiref was imported before the patching, it would otherwise take the loop of another greenlet's call.
    call: Callable[..., T] = sync.async_to_sync(function, force_new_loop=is_green)
    if not (is_green and hasattr(sync, "AsyncSingleThreadContext")):  # asgiref may be old.
        return call(*args, **kwargs)
    # The caller needs a scope too, since asgiref and Django refuse it while they see the loop of an async view.
    with private_loop(), sync.AsyncSingleThreadContext() as context:
        sync.AsyncToSync.context_to_thread_executor[context] = _LoopThreads()
        return call(*args, **kwargs)

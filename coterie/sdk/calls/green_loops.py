"""Hides coterie's event loops from other greenlets.

asyncio keeps the running loop for each thread, and greenlets share one. Django would take every view for a coroutine, and refuse its
queries. asyncio would not wake the loop for the result of `to_thread`, because that seems to come from the loop itself.
So each switch to or from a loop's greenlet also switches the running loop, through greenlet's hook for tracing.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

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


class _Handover(Executor):
    """Returns each call as its own result, so that another thread can make it."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        future.set_result(partial(function, *args, **kwargs))
        return future


def call_async[T](function: Callable[..., Awaitable[T]], /, *args: object, **kwargs: object) -> T:
    """Call a function through asgiref's `async_to_sync`, on a private loop.

    A loop that asgiref starts would be visible to other greenlets. But inside `sync_to_async`, it uses the loop that has submitted the call.
    So a private loop submits such a call, and the current greenlet makes it.
    """
    sync: Any = sys.modules["asgiref.sync"]
    if not green.patcher():
        return cast(T, sync.async_to_sync(function)(*args, **kwargs))
    has_ended = False

    async def awaited() -> T:
        nonlocal has_ended
        try:
            return await function(*args, **kwargs)
        finally:
            # The function's other tasks end here, while the caller still runs their queries.
            leftovers = asyncio.all_tasks() - {asyncio.current_task()}
            for task in leftovers:
                task.cancel()
            await asyncio.gather(*leftovers, return_exceptions=True)
            has_ended = True

    def in_caller() -> Any:
        return context.run(sync.async_to_sync(awaited))

    def run_loop() -> None:
        try:
            with private_loop(), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                # This task ends before the function begins, since the function may cancel or await all other tasks of its loop.
                submitted = runner.run(sync.sync_to_async(in_caller, thread_sensitive=False, executor=_Handover())())
                loop = runner.get_loop()
                loop.call_soon(call.set_result, submitted)
                loop.run_until_complete(asyncio.wrap_future(returned, loop=loop))
        except BaseException as error:  # noqa: BLE001 - The futures pass the error to the caller.
            closed.set_exception(error)
            if not call.done():
                call.set_exception(error)
        else:
            closed.set_result(None)

    call = Future[Callable[[], T]]()
    returned = Future[None]()
    closed = Future[None]()
    context = contextvars.copy_context()
    try:
        forks.own_thread("coterie/async-to-sync", run_loop).start()
        with private_loop():  # The caller needs a scope too, since asgiref and Django refuse it while they see the loop of an async view.
            return call.result()()
    finally:
        returned.set_result(None)
        for variable, value in context.items():  # The caller sees the function's variables, as after a plain `async_to_sync`.
            variable.set(value)
        if has_ended:  # Skip the wait after an interruption, because the function may be blocked on a query in this greenlet.
            closed.result()

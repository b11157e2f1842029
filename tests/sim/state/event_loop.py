"""An event loop for asyncio's real tasks, on a simulated thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from coterie.actors.runtime import clock
from tests.sim.state.blocking import BlockingThread
from tests.sim.state.machine import Thread


class Loop(asyncio.AbstractEventLoop):
    """Call `close` at the end of the run.

    It keeps its tasks until then, since the garbage collector would close those of a dead process at any time.
    """

    def __init__(self, thread: Thread) -> None:
        self._thread = thread
        self._tasks: dict[asyncio.Task, Context] = {}
        self._factory: Any = None

    def get_task_factory(self) -> Any:
        return self._factory

    def set_task_factory(self, factory: Any) -> None:
        self._factory = factory

    def start(self, coroutine: Coroutine) -> None:
        """Run a coroutine whose error fails the run."""
        self.create_task(coroutine, context=Context()).add_done_callback(lambda task: task.result())

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task:
        context = copy_context() if context is None else context
        task = asyncio.Task(coro, loop=self, context=context) if self._factory is None else self._factory(self, coro, context=context)
        self._tasks[task] = context
        task.add_done_callback(self._tasks.pop)
        return task

    def create_future(self) -> asyncio.Future:
        return asyncio.Future(loop=self)

    def run_in_executor(self, executor: None, func: Callable[..., object], *args: object) -> asyncio.Future:
        future = self.create_future()

        def job() -> None:
            try:
                self.call_soon(future.set_result, func(*args))
            except Exception as error:  # noqa: BLE001 - the future raises it
                self.call_soon(future.set_exception, error)

        BlockingThread(self._thread, job).start()
        return future

    def call_soon(self, callback: Callable[..., object], *args: object, context: Context | None = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._thread.post(partial(self._run, handle))
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., object], *args: object, context: Context | None = None) -> Any:
        handle = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        self._thread.after(max(0.0, delay), partial(self._run, handle))
        return handle

    def call_at(self, when: float, callback: Callable[..., object], *args: object, context: Context | None = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, since `_run` skips it."""

    def _run(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            asyncio._set_running_loop(self)
            try:
                handle._run()
            finally:
                asyncio._set_running_loop(None)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" in context:  # the others are reports of the garbage collector
            raise context["exception"]

    def time(self) -> float:
        return clock.now()

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def close(self) -> None:
        while self._tasks:  # the end of one task may start another
            task, context = self._tasks.popitem()
            with contextlib.suppress(Exception):
                context.run(task.get_coro().close)

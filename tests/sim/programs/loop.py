"""An event loop with a virtual clock, which also serves code that blocks."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable
from contextvars import Context
from typing import Any


class _Selector(selectors.SelectSelector):
    def __init__(self, idle: Callable[[float | None], None]) -> None:
        super().__init__()
        self._idle = idle

    def select(self, timeout: float | None = None) -> list[Any]:
        self._idle(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer whenever it would wait. It starts no thread.

    Attributes:
        on_pass: Called between two passes of the loop.
    """

    def __init__(self, now: float = 0.0) -> None:
        self._now = now
        self.on_pass: Callable[[], object] = lambda: None
        self._is_done: Callable[[], object] = lambda: True
        self._thread_time = 0.0  # for which the function of `run_in_executor` has blocked
        super().__init__(_Selector(self._idle))

    def time(self) -> float:
        return self._now

    def _idle(self, seconds: float | None) -> None:
        if seconds == 0:
            self.on_pass()
            return
        if self._is_done():
            self.stop()
        else:
            assert seconds is not None, "it waits for ever"
            self._now += seconds

    def after(self, seconds: float, function: Callable[..., object], *args: object) -> asyncio.TimerHandle:
        """Like `call_later`, outside the current call of an actor."""
        return self.call_later(max(0.0, seconds), function, *args, context=Context())

    def run_until(self, is_done: Callable[[], object], timeout: float | None = None) -> None:
        late: list[bool] = []
        if timeout is not None:
            self.after(timeout, late.append, True)
        self._is_done = lambda: late or is_done()
        self.run_forever()

    def block(self, seconds: float, is_dead: Callable[[], object]) -> None:
        """Take the place of `time.sleep`."""
        if self.is_running():
            self._thread_time += seconds
        else:
            self.run_until(is_dead, seconds)

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        self._thread_time = 0.0
        try:
            result = func(*args)
        except Exception as error:  # noqa: BLE001 - the future gets it
            self.after(self._thread_time, future.set_exception, error)
        else:
            self.after(self._thread_time, future.set_result, result)
        return future

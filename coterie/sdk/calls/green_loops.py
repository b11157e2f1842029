"""Hides coterie's event loop from other greenlets.

asyncio keeps the running loop for each thread, and greenlets share one. Django would take every view for a coroutine, and refuse its
queries. So each switch to or from the loop's greenlet also switches the running loop, through greenlet's hook for tracing.
The children of that greenlet see the loop too, because SQLAlchemy runs a part of a coroutine in one.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

from coterie.actors.host_process import green


class _Tracer:
    """Follows the switches between the hub and the current greenlet or its children."""

    def __init__(self, earlier: Callable[[str, tuple[object, object]], object] | None) -> None:
        self.earlier = earlier
        self.owner: object = green.current()  # The owner is the greenlet that runs the loop. It becomes None once the loop has ended.
        self._is_inside = False  # This is true while the owner or one of its children runs.
        # While the owner and its children wait, this is their loop. While one of them runs, this is the loop that all other greenlets see.
        self._hidden: asyncio.AbstractEventLoop | None = None
        # This is the hidden loop's current task, if that task blocked in the middle of a step.
        self._hidden_task: asyncio.Task[object] | None = None

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        if self._owns(greenlets[1]) != self._is_inside:
            self.swap()
        if self.earlier is not None:
            self.earlier(event, greenlets)

    def _owns(self, greenlet: Any) -> bool:
        # A greenlet that gevent or eventlet spawns is a child of the hub, even if a coroutine asks for it.
        while greenlet is not None and greenlet is not self.owner:
            greenlet = greenlet.parent
        return greenlet is not None

    def swap(self) -> None:
        self._is_inside = not self._is_inside
        running = asyncio._get_running_loop()  # asyncio exports these functions for code that implements event loops.
        task = None
        if running is not None and (task := asyncio.current_task(running)) is not None:
            asyncio._leave_task(running, task)
        asyncio._set_running_loop(self._hidden)
        if self._hidden is not None and self._hidden_task is not None:
            asyncio._enter_task(self._hidden, self._hidden_task)
        self._hidden_task = task
        self._hidden = running


@contextlib.contextmanager
def private_loop() -> Iterator[None]:
    """Let only the current greenlet and its children see the loop of this block."""
    if not green.patcher():
        yield
        return
    greenlet = sys.modules["greenlet"]
    tracer = _Tracer(greenlet.gettrace())
    greenlet.settrace(tracer)
    tracer.swap()
    try:
        yield
    finally:
        tracer.swap()
        tracer.owner = None
        if greenlet.gettrace() is tracer:  # Otherwise a tracer that was installed later still calls this tracer.
            greenlet.settrace(tracer.earlier)

"""Orders the reads of rows and the outcomes of asks and steps in an async call.

No journal has the place of a read, and a stored outcome arrives sooner than it first did. So a fixed rule decides their races: a task
gets its outcome only when no other task is reading, or is about to.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from coterie.actors.runtime import clock

CALM_PASSES: Final = 16  # of the event loop, in which a task reaches its next read. Each `gather` or task on its way needs up to three
T = TypeVar("T")


class ReadOrder:
    """Lets the tasks of one call continue in the same order in each attempt."""

    def __init__(self) -> None:
        import asyncio

        self._loop = asyncio.get_running_loop()
        self._reads = asyncio.Lock()  # both locks are fair
        self._outcomes = asyncio.Lock()
        self._holds = 0  # one for each read, and for each task that has just continued
        self._calm = asyncio.Event()  # set exactly while there is no hold
        self._busy: tuple[float, float | None] = 0.0, None  # the seconds of ended holds, and since when there is one
        self._hold()  # other tasks may be on the way to their first read
        self._release()

    @property
    def is_busy(self) -> bool:
        """Whether a task reads, or waits behind a read. Any thread may ask."""
        return (self._outcomes.locked() or self._holds > 0) and self._loop.is_running()  # a loop that has ended releases no hold

    @property
    def busy_time(self) -> float:
        """The seconds for which it has been busy so far. Any thread may ask."""
        seconds, since = self._busy
        return seconds if since is None or not self._loop.is_running() else seconds + clock.now() - since

    async def read(self, reading: Callable[[], Awaitable[T]]) -> T:
        """Run a read after the earlier ones."""
        import asyncio

        self._hold()
        try:
            async with self._reads:
                await asyncio.sleep(0)  # one attempt may find a row in its turn, and the next one at the node. Both must wait
                return await reading()
        finally:
            self._release()

    async def admit_outcome(self) -> None:
        """Wait until the current task may continue with the outcome that it has."""
        async with self._outcomes:
            while self._holds:
                await self._calm.wait()
            self._hold()
            self._release()

    def _hold(self) -> None:
        if not self._holds:
            self._busy = self.busy_time, clock.now()
        self._holds += 1
        self._calm.clear()

    def _release(self, passes: int = CALM_PASSES) -> None:
        """End a hold after some passes of the event loop."""
        if passes:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon(self._release, passes - 1)
            return
        self._holds -= 1
        if not self._holds:
            self._busy = self.busy_time, None
            self._calm.set()

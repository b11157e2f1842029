"""Lets the tasks of an async call react to one event before the next one comes.

asyncio needs some passes of its event loop to deliver a result or a cancellation. A retry gets its stored outcomes much faster than they
first came, so without these pauses it could see another order. A strict message doesn't use this module, since its turn does that itself.
"""

from __future__ import annotations

import contextlib
from typing import Final

from coterie.durable.call.read_order import ReadOrder

# The tasks get this many passes of the event loop to react. `asyncio.wait` needs two, and each task on the way needs up to two more.
REACTION_PASSES: Final = 8


class TaskOrder:
    """Separates the outcomes and the beginnings of one call in one event loop.

    A call that has only one ask or step at a time is never delayed.

    Args:
        reads: That of the call, if it has rows.

    Attributes:
        waits: The number of asks and steps that tasks have begun, and not left yet.
    """

    def __init__(self, reads: ReadOrder | None) -> None:
        import asyncio

        self._loop = asyncio.get_running_loop()
        self._reads = reads
        self.waits = 0
        self._outcomes = asyncio.Lock()  # The lock is fair, so the outcomes keep their order.
        self._beginnings = 0  # The number of tasks inside `admit_beginning`.
        self._is_reacting = False  # Whether the tasks are still within their passes for the latest outcome.

    @property
    def is_busy(self) -> bool:
        """Whether an outcome or a beginning is under way. Any thread may ask."""
        if self._reads is not None and self._reads.is_busy:
            return True
        return (self._outcomes.locked() or self._beginnings > 0 or self._is_reacting) and self._loop.is_running()

    @property
    def busy_time(self) -> float:
        """The seconds for which the call has read rows. Any thread may ask."""
        return 0.0 if self._reads is None else self._reads.busy_time

    async def admit_beginning(self) -> None:
        """Wait until an earlier `task.cancel()` has reached its ask or step."""
        import asyncio

        # A task that finds others here waits too, so the asks keep their order.
        if self.waits or self._beginnings:
            self._beginnings += 1
            try:
                for _ in range(REACTION_PASSES):
                    await asyncio.sleep(0)
            finally:
                self._beginnings -= 1

    async def admit_function(self) -> None:
        """Wait for delayed beginnings, which a step that fails at once would prevent."""
        import asyncio

        for _ in range(REACTION_PASSES if self._beginnings else 0):
            await asyncio.sleep(0)

    async def admit_outcome(self) -> None:
        """Wait until the tasks have reacted to the previous outcome."""
        import asyncio

        async with self._outcomes:
            while self._is_reacting or self._beginnings:
                await asyncio.sleep(0)
            if self._reads is not None:  # The order of reads also separates the outcomes.
                await self._reads.admit_outcome()
            elif self.waits > 1:
                self._react(REACTION_PASSES)

    def _react(self, passes: int) -> None:
        self._is_reacting = passes > 0
        if passes:
            with contextlib.suppress(RuntimeError):  # A closed event loop raises RuntimeError.
                self._loop.call_soon(self._react, passes - 1)

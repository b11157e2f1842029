"""Finds and cancels the tasks that a failed `asyncio.gather` has left running.

The turn chooses the moment, in `turns/failed_gather.py`. Only the event loop's thread uses this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from coterie.durable.call.task_links import awaiting, chain_of, failed_gather_of


class Orphans:
    """The tasks of one call whose `gather` has failed, and that nobody else awaits.

    Attributes:
        may_exist: Whether a task has failed since the latest search that has found all.
        were_cancelled: Whether any orphan has been cancelled.
    """

    def __init__(self) -> None:
        self.may_exist = False
        self.were_cancelled = False
        self._tasks: dict[asyncio.Task[Any], None] = {}  # These orphans have not been cancelled yet, oldest first.

    @property
    def exist(self) -> bool:
        return bool(self._tasks)

    def includes(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task is an orphan, or works for one."""
        return bool(self._tasks) and any(each in self._tasks for each in chain_of(task))

    def search(self, tasks: Iterable[asyncio.Task[Any]], current: asyncio.Task[Any], is_settled: Callable[[], bool]) -> bool:
        """Add the orphans that must end before `current`. Returns whether any is new."""
        # An orphan's own wait stops no sibling, since the method may yet await them all again.
        own = {failed_gather_of(each) for each in chain_of(current)} - {None}
        gathers = {task: failed_gather_of(task) for task in tasks if task not in self._tasks and not task.cancelling()}
        found = [task for task, gather in gathers.items() if gather is not None and gather not in own and not awaiting([task])]
        self._tasks |= dict.fromkeys(found)
        self.may_exist = bool(own) or not is_settled()
        return bool(found)

    def cancel(self) -> None:
        tasks = self._tasks
        self._tasks = {}
        self.were_cancelled |= bool(tasks)
        for task in tasks:
            task.cancel()

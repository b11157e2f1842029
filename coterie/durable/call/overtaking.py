"""Finds the waits that further work has overtaken after another wait's error.

That work may be their undo. `turns/overtaken.py` keeps their retries back. Only the event loop's thread uses this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any

from coterie.durable.call.task_links import chain_of
from coterie.durable.turns.asks import Beginning, Unwanted, has_effect


class Overtaking:
    """The steps and asks of one call that were open at an error, each with its task."""

    def __init__(self, main: asyncio.Task[Any] | None) -> None:
        self._main = main
        self._beside_error: dict[Beginning, asyncio.Task[Any]] = {}  # No work has followed the error yet.
        self._overtaken: dict[Beginning, asyncio.Task[Any]] = {}
        self._left: dict[Beginning, asyncio.Task[Any]] = {}  # The method has not awaited these overtaken waits since.

    def note_error(self, waits: Iterable[tuple[asyncio.Task[Any], Beginning]]) -> None:
        self._beside_error = {wait: task for task, wait in waits if has_effect(wait)}

    def note_beginning(self, task: asyncio.Task[Any], wait: Beginning) -> None:
        """Describe a wait that a task is about to begin, and those that it overtakes."""
        if not (self._beside_error or self._left) or not has_effect(wait):
            return
        self._overtaken |= self._beside_error
        self._left |= self._beside_error
        self._beside_error = {}
        if self._main in chain_of(task):
            for each, owner in list(self._left.items()):
                each.is_left_behind = self._main not in chain_of(owner)
                if not each.is_left_behind:
                    del self._left[each]
            wait.overtakes = bool(self._left)

    def note_end(self, wait: Beginning) -> None:
        for waits in self._beside_error, self._overtaken, self._left:
            waits.pop(wait, None)

    def give_up(self) -> None:
        """Let no overtaken wait be tried again, since the method has returned."""
        for wait, task in list(self._overtaken.items()):
            if wait.report is not None and not wait.is_orphan:
                wait.report(Unwanted(partial(self._cancel_soon, task, wait)))

    def _cancel_soon(self, task: asyncio.Task[Any], wait: Beginning) -> None:
        """Cancel a task unless it has left its wait. Any thread may call this."""
        if not (loop := task.get_loop()).is_closed():
            loop.call_soon_threadsafe(lambda: wait in self._overtaken and task.cancel())

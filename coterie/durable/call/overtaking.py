"""Finds the waits that further work has overtaken after another wait's error.

That work may be their undo. `turns/overtaken.py` ends them after the method. Only the event loop's thread uses this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import takewhile
from typing import Any

from coterie.durable.turns.asks import Beginning, Unwanted, has_effect


class Overtaking:
    """The steps and asks of one call that were open at an error, each with its task."""

    def __init__(self) -> None:
        self._beside_error: dict[Beginning, asyncio.Task[Any]] = {}  # No work has followed the error yet.
        self._overtaken: dict[Beginning, asyncio.Task[Any]] = {}

    def note_error(self, newest_first: Iterable[tuple[asyncio.Task[Any], Beginning]]) -> None:
        """Note the open waits. An earlier error has noted all from the first known one."""
        new = takewhile(lambda each: each[1] not in self._beside_error and each[1] not in self._overtaken, newest_first)
        self._beside_error |= {wait: task for task, wait in reversed(list(new)) if has_effect(wait)}

    def note_beginning(self, wait: Beginning) -> None:
        if self._beside_error and has_effect(wait):
            self._overtaken |= self._beside_error
            self._beside_error = {}

    def note_end(self, wait: Beginning) -> None:
        self._beside_error.pop(wait, None)
        self._overtaken.pop(wait, None)

    def give_up(self) -> None:
        """Let no overtaken wait be tried again, since the method has returned."""
        for wait, task in list(self._overtaken.items()):
            if wait.report is not None and not wait.is_orphan:
                wait.report(Unwanted(partial(self._cancel_soon, task, wait)))

    def _cancel_soon(self, task: asyncio.Task[Any], wait: Beginning) -> None:
        """Cancel a task unless it has left its wait. Any thread may call this."""
        if not (loop := task.get_loop()).is_closed():
            loop.call_soon_threadsafe(lambda: wait in self._overtaken and task.cancel())

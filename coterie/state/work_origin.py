"""Tells new work from accepted work, so that lack of room refuses only the first.

The sender knows why it writes. `Enqueue.standing` tells the backlog, and `StateCommand.continues` tells the disk's reserve.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from coterie.actors.host_process.contexts import BlockVariable
from coterie.actors.sender import current_sender

NEW: Final = 0  # from outside a task
FROM_TASK: Final = 1  # new work that a running task sends. It gets `SetLimits.extra_percent` more backlog
CONTINUES: Final = 2  # accepted work can't go on without it. It ignores the backlog's limit

IN_TASK: Final[list[Callable[[], bool]]] = []  # each library that runs tasks adds a function that says whether the caller is one

_continues: Final = BlockVariable[bool]("coterie_continues")


def continuing() -> contextlib.AbstractContextManager[None]:
    """Mark the block's writes as part of work that the cluster has already accepted.

    `Queue.put` then ignores `backlog_size`, and no batch holds it back. It may use half of `disk_reserve`, and so may writes to stores.
    """
    return _continues.holding(True)


def continues() -> bool:
    """Return whether the caller is inside `continuing`."""
    return bool(_continues.get())


def is_accepted() -> bool:
    """Return whether a stored message, task or record is running the caller."""
    return current_sender().startswith(("message", "task", "record"))


def is_of_record() -> bool:
    """Return whether a stored record is running the caller."""
    return current_sender().startswith("record")


def of_caller() -> int:
    """Return the standing of a task that the caller enqueues now."""
    if _continues.get():
        return CONTINUES
    for in_task in IN_TASK:
        if in_task():
            return FROM_TASK
    return NEW

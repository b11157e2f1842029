"""Lets the owner of a thread learn that a wait for coterie blocks it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

LONG_WAIT: Final = 0.25  # A wait counts as long after this many seconds.

Notify = Callable[[], object]  # This function is called after each LONG_WAIT of one wait, until it returns False.


class _LongWaits(threading.local):
    notify: Notify | None = None


LONG_WAITS: Final = _LongWaits()  # This object holds the `Notify` for the waits of the thread itself.
# This variable serves the waits of a call's coroutines and other threads, as in `async_to_sync`. Its function returns None unless the call
# occupies a thread.
BLOCKED_THREAD: Final = ContextVar[Callable[[], Notify | None] | None]("coterie.blocked_thread", default=None)


def notifier() -> Notify | None:
    """Return whom to notify if the wait that begins now is long."""
    blocked = BLOCKED_THREAD.get()
    return LONG_WAITS.notify or (None if blocked is None else blocked())

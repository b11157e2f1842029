"""Lets the owner of a thread learn that a wait for coterie blocks it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

LONG_WAIT: Final = 0.25  # seconds

Notify = Callable[[], object]  # called after each LONG_WAIT of one wait, until it returns False


class _LongWaits(threading.local):
    notify: Notify | None = None


LONG_WAITS: Final = _LongWaits()  # for the waits of the thread itself
# For the waits of a coroutine. Its function returns the `Notify` of the thread that waits for this coroutine, if any.
BLOCKED_THREAD: Final = ContextVar[Callable[[], Notify | None] | None]("coterie.blocked_thread", default=None)

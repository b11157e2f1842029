"""Passes the timeout of a call to the connection that it may have to open first.

`Cluster.ref` opens that connection. It is a property that subclasses override, so it can't take an argument.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from coterie.actors.runtime.durations import LONGEST, Duration, seconds

LEAST_WAIT: Final = 2.0  # A first call allows at least this many seconds for its connection.

_timeout: Final[ContextVar[Duration | None]] = ContextVar("coterie_first_call", default=None)


def within[T](timeout: Duration | None, connect: Callable[[], T]) -> T:
    """Call a function that uses `Cluster.ref`. None means `request_timeout`."""
    if timeout is None:
        return connect()
    token = _timeout.set(timeout)
    try:
        return connect()
    finally:
        _timeout.reset(token)


def within_wait[T](wait: float | None, connect: Callable[[], T]) -> T:
    """Like `within`, for a wait for a lock or a value. Even a wait of 0 needs a node."""
    return within(None if wait is None or wait >= LONGEST else max(wait, LEAST_WAIT), connect)


def timeout() -> float | None:
    """Return the seconds that the current call has given, if any."""
    if (given := _timeout.get()) is not None:
        with contextlib.suppress(ValueError):  # The request itself reports an invalid timeout.
            return min(seconds(given), LONGEST) or None
    return None

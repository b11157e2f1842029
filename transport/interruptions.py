"""Keeps a broad `except` from hiding Celery's soft time limit.

A signal handler raises the limit at any point of the main thread. Unlike KeyboardInterrupt and gevent's Timeout, it is an `Exception`.
So each `except Exception` that can run in a caller's thread begins with `raise_if_interrupted`.
"""

from __future__ import annotations

import sys
import threading
from typing import Final

MAX_CAUSES: Final = 10  # a chain of causes can be a cycle


def raise_if_interrupted(error: BaseException) -> None:
    """Raise the soft time limit if `error` is one, or wraps one as pydantic does."""
    if (limit := _time_limit(error)) is not None:
        raise limit


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception is meant for the caller, and is no failure."""
    return not isinstance(error, Exception) or _time_limit(error) is not None


class ignoring_errors:  # noqa: N801 - it is used like a function, as `contextlib.suppress` is
    """Suppress every `Exception` of the block, except a soft time limit."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        raise_if_interrupted(error)
        return True


def _time_limit(error: BaseException) -> Exception | None:
    limit: type[Exception] | None = getattr(sys.modules.get("billiard.exceptions"), "SoftTimeLimitExceeded", None)
    if limit is None or threading.get_ident() != threading.main_thread().ident:
        return None
    for _ in range(MAX_CAUSES):
        if isinstance(error, limit) and error.__traceback__ is not None:  # without one, it is the stored outcome of another task
            return error
        if type(error).__name__ == "PydanticSerializationError" and str(error).endswith(f"{limit.__name__}: {limit()}"):
            return limit()  # its JSON writer keeps only the text
        if error.__cause__ is None:  # not `__context__`, which is the limit during a task's whole cleanup
            break
        error = error.__cause__
    return None

"""Gives `asyncio.timeout` the same behaviour on each supported version of Python.

Before 3.11.3, it raises `CancelledError` in a task that has been cancelled before, and its `TimeoutError` has no `__cause__`.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio

_LACKS_CAUSE: Final = sys.version_info < (3, 11, 3)


@contextlib.asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout` from Python 3.11.3 on."""
    import asyncio

    task = asyncio.current_task()
    assert task is not None
    earlier = task.cancelling()
    try:
        async with asyncio.timeout(seconds) as limit:
            yield limit
    except asyncio.CancelledError as error:
        if limit.expired() and task.cancelling() <= earlier:
            raise TimeoutError from error
        raise


def cause_of(error: BaseException) -> BaseException | None:
    """Return the `__cause__` of an error, as Python 3.11.3 and later would set it."""
    # `asyncio.timeout` raises a bare `TimeoutError` while it handles the cancellation. A timeout of a socket has arguments.
    is_bare_timeout = type(error) is TimeoutError and not (error.args or error.__suppress_context__)
    if _LACKS_CAUSE and is_bare_timeout and (asyncio := sys.modules.get("asyncio")) is not None:
        return error.__context__ if isinstance(error.__context__, asyncio.CancelledError) else None
    return error.__cause__

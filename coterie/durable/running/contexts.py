"""Gives a coroutine context variables of its own, without the cost of a task."""

from __future__ import annotations

import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def in_context[T](context: Context, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine, as `context.run` calls a function."""
    try:
        awaited = context.run(coroutine.send, None)
        while True:
            try:
                yield awaited
            except GeneratorExit:
                context.run(coroutine.close)
                raise
            except BaseException as error:  # noqa: BLE001
                # The coroutine must get any error, be it a cancellation or the error of the awaited future.
                resume: tuple[Any, ...] = coroutine.throw, error
            else:
                resume = coroutine.send, None
            # The coroutine resumes outside the `except` block, whose error would otherwise become the `__context__` of later errors.
            awaited = context.run(*resume)
    except StopIteration as end:
        result: T = end.value
        return result

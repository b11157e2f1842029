"""Gives a coroutine context variables of its own, without the cost of a task."""

from __future__ import annotations

import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import Any, TypeVar

T = TypeVar("T")


@types.coroutine
def in_context(context: Context, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine, as `context.run` calls a function."""
    try:
        awaited = context.run(coroutine.send, None)
        while True:
            try:
                yield awaited
            except GeneratorExit:
                context.run(coroutine.close)
                raise
            except BaseException as error:  # noqa: BLE001 - a cancellation, or the error of the awaited future
                resume: tuple[Any, ...] = coroutine.throw, error
            else:
                resume = coroutine.send, None
            awaited = context.run(*resume)  # outside the handler, whose error would become the `__context__` of later ones
    except StopIteration as end:
        result: T = end.value
        return result

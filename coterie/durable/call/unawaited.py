"""Finds the waits that a coroutine has created, and has forgotten to await."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast

from coterie.actors.errors import InvalidRequest
from coterie.sdk.actor_call import CURRENT_CALL

if TYPE_CHECKING:
    import asyncio

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])


def must_be_awaited(method: F) -> F:
    """Let a call fail if nobody awaits the coroutine of this method."""

    @wraps(method)
    def create(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        coroutine = method(*args, **kwargs)
        if (unawaited := getattr(CURRENT_CALL.get(), "unawaited", None)) is not None:
            unawaited.add(coroutine, args[1] if len(args) > 1 else None)
        return coroutine

    return cast("F", create)


class Unawaited:
    """The coroutines of one call's waits that may not have begun, numbered from 1."""

    def __init__(self) -> None:
        self._created: dict[Any, tuple[int, object]] = {}  # Each coroutine has its number and its first argument.
        self._count = 0
        self._excused = 0  # A cancelled task may have been meant to await the coroutines up to this number.
        self._before_latest_wait = 0  # The coroutines up to this number are older than the latest wait that has begun.

    def add(self, coroutine: Coroutine[Any, Any, Any], argument: object) -> None:
        self._count += 1
        self._created[coroutine] = self._count, argument

    def note_beginning(self) -> None:
        self._before_latest_wait = self._count
        self._forget_begun()

    def _forget_begun(self) -> None:
        while self._created and not _is_new(latest := next(reversed(self._created))):
            self._created.pop(latest, None)

    def note_task(self, task: asyncio.Task[Any], coroutine: object) -> None:
        """Note a new task, which may get a wait as an argument, as in `limited(step(…))`."""
        if not inspect.iscoroutine(coroutine) or self._created.pop(coroutine, None) is None:
            self._forget_begun()
            if self._created:
                task.add_done_callback(partial(self._excuse, self._count))

    def _excuse(self, count: int, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self._excused = max(self._excused, count)

    def find(self, has_raised: bool) -> list[Any]:
        """Return the forgotten coroutines. An error may have skipped the older ones."""
        last = max(self._excused, self._before_latest_wait if has_raised else 0)
        return [each for each, (number, _) in list(self._created.items()) if number > last and _is_new(each)]

    def check(self, has_raised: bool) -> None:
        """Close all coroutines that have not begun. Raises InvalidRequest."""
        forgotten = self.find(has_raised)
        for coroutine in filter(_is_new, list(self._created)):
            coroutine.close()
        if forgotten:
            argument = self._created[forgotten[0]][1]
            name = repr(argument) if isinstance(argument, str) else getattr(argument, "__qualname__", type(argument).__name__)
            raise InvalidRequest(
                f"the call has not awaited its {forgotten[0].__name__}({name:.200}, …), so that has not run; "
                "in an async class, write `await` before it, or create it only where it is needed"
            )


def _is_new(coroutine: Any) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED

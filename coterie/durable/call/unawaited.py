"""Finds the waits that a coroutine has created, and has forgotten to await."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final, cast

from coterie.actors.errors import InvalidRequest
from coterie.sdk.actor_call import CURRENT_CALL

if TYPE_CHECKING:
    import asyncio


def must_be_awaited[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Let a call fail if nobody awaits the coroutine of this method."""

    @wraps(method)
    def create(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        coroutine = method(*args, **kwargs)
        if (unawaited := getattr(CURRENT_CALL.get(), "unawaited", None)) is not None:
            unawaited.add(coroutine, args[1] if len(args) > 1 else None)
        return coroutine

    return cast("F", create)


class _Created:
    """The coroutine of a wait, with its number and its first argument."""

    def __init__(self, coroutine: Any, number: int, argument: object) -> None:
        self.coroutine = coroutine
        self.number = number
        self.argument = argument
        self.is_dropped = False  # Whether the method has kept no reference, so that no task or later line can have been meant to await it.

    @property
    def is_new(self) -> bool:
        return inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED

    def count_references(self) -> int:
        return sys.getrefcount(self.coroutine)


_OWN_REFERENCES: Final = _Created(object(), 0, None).count_references()


class Unawaited:
    """The coroutines of one call's waits that may not have begun, numbered from 1."""

    def __init__(self) -> None:
        self._created: dict[int, _Created] = {}  # The key is the `id` of the coroutine.
        self._latest: _Created | None = None  # It is set until the call creates or begins a further wait, or creates a task.
        self._count = 0
        self._excused = 0  # A cancelled task may have been meant to await the coroutines up to this number.
        self._before_latest_wait = 0  # The coroutines up to this number are older than the latest wait that has begun.

    def add(self, coroutine: Coroutine[Any, Any, Any], argument: object) -> None:
        self._check_latest()
        self._count += 1
        self._created[id(coroutine)] = self._latest = _Created(coroutine, self._count, argument)

    def _check_latest(self) -> None:
        """Check the latest coroutine, before an error or a cancellation can drop it."""
        if (latest := self._latest) is not None:
            self._latest = None
            latest.is_dropped = latest.count_references() == _OWN_REFERENCES

    def note_beginning(self) -> None:
        self._check_latest()
        self._before_latest_wait = self._count
        self._forget_begun()

    def _forget_begun(self) -> None:
        while self._created and not (latest := next(reversed(self._created.values()))).is_new:
            self._created.pop(id(latest.coroutine), None)

    def note_task(self, task: asyncio.Task[Any], coroutine: object) -> None:
        """Note a new task, which may get a wait as an argument, as in `limited(step(…))`."""
        self._check_latest()
        if self._created.pop(id(coroutine), None) is None:
            self._forget_begun()
            if self._created:
                task.add_done_callback(partial(self._excuse, self._count))

    def _excuse(self, count: int, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self._excused = max(self._excused, count)

    def find(self, has_raised: bool) -> list[_Created]:
        """Return the forgotten coroutines. An error may have skipped the older ones."""
        last = max(self._excused, self._before_latest_wait if has_raised else 0)
        return [each for each in list(self._created.values()) if (each.number > last or each.is_dropped) and each.is_new]

    def close(self) -> None:
        """Close all coroutines that have not begun."""
        for each in list(self._created.values()):
            if each.is_new:
                each.coroutine.close()

    def check(self, has_raised: bool) -> None:
        """Like `close`, but raise InvalidRequest if a coroutine is forgotten."""
        forgotten = self.find(has_raised)
        self.close()
        if forgotten:
            argument = forgotten[0].argument
            name = repr(argument) if isinstance(argument, str) else getattr(argument, "__qualname__", type(argument).__name__)
            raise InvalidRequest(
                f"the call has not awaited its {forgotten[0].coroutine.__name__}({name:.200}, …), so that has not run; "
                "in an async class, write `await` before it, or create it only where it is needed"
            )

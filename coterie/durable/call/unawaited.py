"""Finds the waits and own methods that a call has forgotten to await."""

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
    """The coroutine of a wait, with its number and its first argument.

    Attributes:
        method: The name of the actor's own method, if the coroutine belongs to one and not to a wait.
    """

    def __init__(self, coroutine: Any, number: int, argument: object, method: str = "") -> None:
        self.coroutine = coroutine
        self.number = number
        self.argument = argument
        self.method = method
        self.leader: _Created | None = None  # It is the first of several coroutines that were prepared together, as in a list.
        self.is_dropped = False  # Whether the method has kept no reference, so that no task or later line can have been meant to await it.

    @property
    def is_new(self) -> bool:
        return inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED

    @property
    def may_run_later(self) -> bool:
        """Whether the program keeps a method's coroutine, which may outlast its call."""
        return bool(self.method) and not self.is_dropped and self.count_references() > _OWN_REFERENCES

    def describe(self) -> str:
        if self.method:
            return f"{self.method}(…)"
        argument = self.argument
        name = repr(argument) if isinstance(argument, str) else getattr(argument, "__qualname__", type(argument).__name__)
        return f"{self.coroutine.__name__}({name:.200}, …)"

    def count_references(self) -> int:
        return sys.getrefcount(self.coroutine)


_OWN_REFERENCES: Final = _Created(object(), 0, None).count_references()


class Unawaited:
    """The coroutines of one call that may not have begun, numbered from 1."""

    def __init__(self) -> None:
        self._created: dict[int, _Created] = {}  # The key is the `id` of the coroutine.
        self._latest: _Created | None = None  # It is set until the call creates or begins a further wait, or creates a task.
        self._count = 0
        self._excused = 0  # A cancelled task may have been meant to await the coroutines up to this number.
        self._before_latest_wait = 0  # The coroutines up to this number are older than the latest wait that has begun.
        self._before_latest_error = 0  # The error of a wait may have skipped the methods up to this number.

    @property
    def is_empty(self) -> bool:
        return not self._created

    def add(self, coroutine: Coroutine[Any, Any, Any], argument: object, method: str = "") -> None:
        previous = self._latest
        self._check_latest()
        self._forget_begun()
        self._count += 1
        self._created[id(coroutine)] = self._latest = _Created(coroutine, self._count, argument, method)
        if previous is not None and previous.is_new:
            self._latest.leader = previous.leader or previous

    def _check_latest(self) -> None:
        """Check the latest coroutine, before an error or a cancellation can drop it."""
        if (latest := self._latest) is not None:
            self._latest = None
            latest.is_dropped = latest.count_references() == _OWN_REFERENCES

    def note_beginning(self) -> None:
        self._check_latest()
        self._before_latest_wait = self._count
        self._forget_begun()

    def note_error(self) -> None:
        self._before_latest_error = self._count

    def note_result(self, result: object) -> None:
        """Note the result of the call, which nobody will await."""
        if (returned := self._created.get(id(result))) is not None:
            self._latest = None
            returned.is_dropped = True

    def _forget_begun(self) -> None:
        while self._created and not (latest := next(reversed(self._created.values()))).is_new:
            self._created.pop(id(latest.coroutine), None)

    def note_task(self, task: asyncio.Task[Any], coroutine: object) -> None:
        """Note a new task, which may get a wait as an argument, as in `limited(step(…))`."""
        self._check_latest()
        if (created := self._created.pop(id(coroutine), None)) is None or created.method:
            self._forget_begun()
            if self._created:
                task.add_done_callback(partial(self._excuse, self._count))

    def _excuse(self, count: int, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self._excused = max(self._excused, count)

    def find(self, has_raised: bool) -> list[_Created]:
        """Return the forgotten coroutines. An error may have skipped the older ones."""
        last = max(self._excused, self._before_latest_wait if has_raised else 0)
        return [each for each in self._unbegun() if each.is_dropped or (each.number > last and not self._is_skipped_method(each))]

    def _is_skipped_method(self, created: _Created) -> bool:
        """Return whether an error of a wait or of its leader may have skipped a method."""
        has_leader_begun = created.leader is not None and not created.leader.is_new
        return bool(created.method) and (has_leader_begun or created.number <= self._before_latest_error)

    def _unbegun(self) -> list[_Created]:
        return [each for each in list(self._created.values()) if each.is_new and not each.may_run_later]

    def close(self) -> None:
        """Close all coroutines that have not begun, and never will."""
        for each in self._unbegun():
            each.coroutine.close()

    def check(self, has_raised: bool) -> None:
        """Like `close`, but raise InvalidRequest if a coroutine is forgotten."""
        forgotten = self.find(has_raised)
        self.close()
        if forgotten:
            raise InvalidRequest(
                f"the call has not awaited its {forgotten[0].describe()}, so that has not run; "
                "in an async class, write `await` before it, or create it only where it is needed"
            )

"""The application's hooks, and those of integrations such as Sentry's."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import Any, Final, Protocol, cast

import attrs

from coterie.actors.errors import HookFailed, InvalidRequest, PayloadTooLarge, RejectRecord, Retry, UndecodablePayload, describe
from coterie.actors.runtime.arguments import plain
from coterie.sdk.calls import notes, wrappers
from coterie.sdk.calls.origins import Origin
from coterie.sdk.calls.run import Run
from coterie.sdk.calls.signatures import is_redefinition, name_of, signature_of
from coterie.state.tasks.commands import MAX_HEADER_BYTES, MAX_HEADERS, TaskRecord, decode_task
from coterie.transport.interruptions import raise_if_interrupted

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
BeforeEnqueue = Callable[[dict[str, str]], object]


@attrs.frozen
class TaskFailure:
    """A task that has failed for good. An `on_task_failed` hook gets it.

    Attributes:
        id: The id of the task.
        name: The name of the task. For `django.tasks`, the path of its function.
        error: Why its last attempt failed: the type and text of an exception, a timeout, or the death of its process.
        attempt: The number of that attempt.
        key: Its key, or "".
        headers: Those with which it was enqueued.
        enqueued_at, failed_at: When it was enqueued, and when it failed.
        exception_type: The path of the class of that attempt's exception, such as `builtins.KeyError`.
            "" if it has raised none, as after a timeout.
        traceback: The last 16 KiB of that exception's traceback, or "".
    """

    id: str
    name: str
    error: str
    attempt: int
    key: str
    headers: Mapping[str, str] = attrs.field(repr=False)
    enqueued_at: datetime
    failed_at: datetime
    _decode: Callable[[], Arguments] = attrs.field(repr=False, eq=False)
    exception_type: str = ""
    traceback: str = attrs.field(default="", repr=False)

    def arguments(self) -> Arguments:
        """Return the positional and the keyword arguments of the task.

        Raises:
            UndecodablePayload: They don't fit this process's version of the function, which may be why the task has failed.
        """
        return self._decode()


class FailureCodec:
    """The codec of the task that the state enqueues for `on_task_failed`."""

    def __init__(self, find: Callable[[str], Callable[[bytes], Arguments] | None]) -> None:
        self._find = find  # Given a task's name, `find` returns the function that decodes the task's arguments.

    def decode(self, data: bytes) -> Arguments:
        task = cast(TaskRecord, decode_task(data))
        enqueued, failed = (datetime.fromtimestamp(each / 1000, UTC) for each in (task.enqueued, task.ended))

        def arguments() -> Arguments:
            if (decode := self._find(task.name)) is None:
                raise UndecodablePayload(f"this process has no task {task.name!r}; import its module")
            return decode(task.arguments)

        name, headers = task.label or task.name, task.headers or {}
        raised = notes.raised_by(task)
        return (TaskFailure(task.id, name, task.error, task.attempt, task.key, headers, enqueued, failed, arguments, *raised),), {}

    def encode_result(self, value: object) -> bytes:
        return b"null"


class Integration(Protocol):
    """A library's hooks, for the tasks and jobs of all cluster objects."""

    def headers(self) -> Mapping[str, str]:
        """Return headers for a new task."""

    def around(self, run: Run, kind: str) -> AbstractContextManager[object]:
        """Return the context of a call. `kind` is "task" or "job"."""


INTEGRATIONS: Final[list[Integration]] = []


class Hooks:
    """The hooks of one cluster object."""

    def __init__(self) -> None:
        self.before_enqueue: list[BeforeEnqueue] = []  # The lists of hooks are in the order of registration.
        self.around_task: list[Callable[[Run], object]] = []
        self.around_actor: list[Callable[..., object]] = []
        self.origins: dict[int, Origin] = {}  # This maps the `id` of a hook to the place that registered it.
        self.on_task_failed: dict[str, Callable[[TaskFailure], object]] = {}  # The key is the name of the task that calls the hook.

    @property
    def functions(self) -> list[Callable[..., object]]:
        return [*self.before_enqueue, *self.around_task, *self.on_task_failed.values()]

    def add(self, kind: str, hook: Callable[..., object]) -> None:
        """Add a hook of any kind but `on_task_failed`. Raises InvalidRequest."""
        inner = wrappers.innermost(hook) if callable(hook) else hook
        if inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner):
            raise InvalidRequest(f"the {kind} hook {name_of(hook)} must not be `async`, since it also serves plain code; remove `async`")
        check_hook(kind, _as_context(hook) if kind.startswith("around_") else hook)
        self.origins[id(hook)] = Origin.here()
        hooks: list[Callable[..., object]] = getattr(self, kind)
        hooks[:] = [*(each for each in hooks if not replaces(hook, each)), hook]

    def headers(self) -> dict[str, str]:
        """Return the headers that the hooks give a new task.

        Raises HookFailed, and PayloadTooLarge if they exceed a limit.
        """
        headers: dict[str, str] = {}
        for hook in self.before_enqueue:
            try:
                hook(headers)
            except Exception as error:
                raise_if_interrupted(error)
                raise HookFailed(f"the before_enqueue hook {name_of(hook)} raised {describe(error)}; the task was not enqueued") from error
            for name, value in headers.items():
                if not isinstance(name, str) or not isinstance(value, str):
                    raise HookFailed(
                        f"the before_enqueue hook {name_of(hook)} has set the header {name!r:.80} to a {type(value).__name__}; use strings for names and values"
                    )
            if not fits(headers):
                raise PayloadTooLarge(
                    f"the before_enqueue hook {name_of(hook)} has left {len(headers)} headers of {_size(headers)} bytes, "
                    f"and the limits are {MAX_HEADERS} and {MAX_HEADER_BYTES}; pass larger data as arguments"
                )
        return {plain(name): plain(value) for name, value in headers.items()}


def check_hook(kind: str, hook: Callable[..., object]) -> None:
    """Raise InvalidRequest unless a hook takes one argument."""
    signature = signature_of(hook)
    try:
        signature.bind(None)
    except TypeError as error:
        if wrappers.passing(hook) == "same" or not signature.parameters:
            raise InvalidRequest(f"the {kind} hook {name_of(hook)} must take one argument: {error}") from None


def fits(headers: Mapping[str, str]) -> bool:
    """Return whether headers are within the limits of a task."""
    return len(headers) <= MAX_HEADERS and _size(headers) <= MAX_HEADER_BYTES


def _size(headers: Mapping[str, str]) -> int:
    return sum(len(name.encode(errors="replace")) + len(value.encode(errors="replace")) for name, value in headers.items())


def replaces(new: Callable[..., object], before: Callable[..., object]) -> bool:
    """Return whether a hook is registered again, as in a notebook."""
    return bool(new == before or (inspect.isfunction(new) and name_of(new) == name_of(before) and is_redefinition(before, new)))


def _as_context[R](hook: Callable[[R], object]) -> Callable[[R], object]:
    return contextlib.contextmanager(hook) if inspect.isgeneratorfunction(hook) else hook


@contextlib.contextmanager
def around[R](hook: Callable[[R], object], run: R, kind: str = "around_task") -> Iterator[None]:
    """Run a block in a hook, which can't hide the block's exception."""
    inner: BaseException | None = None
    try:
        context = _as_context(hook)(run)
        if not isinstance(context, AbstractContextManager):
            raise TypeError("it has returned no context manager; use @contextmanager and `yield`")
        with context:
            try:
                yield
            except BaseException as error:
                inner = error
                raise
    except Exception as error:
        raise_if_interrupted(error)
        if kind == "around_actor" and inner is not None and not isinstance(inner, Exception):
            raise inner from error  # A call that has lost its turn must not count as a failure of its message.
        if error is inner or isinstance(error, (Retry, RejectRecord)):
            raise
        cause = f", while it handled {describe(inner)}" if inner is not None else ""
        raise HookFailed(f"the {kind} hook {name_of(hook)} raised {describe(error)}{cause}") from error
    if inner is not None:  # A hook can't hide the exception, because a call succeeds only if it did its work.
        raise inner

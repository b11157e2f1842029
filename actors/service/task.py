"""`Task`: a decorated function of the application, and the way to enqueue it."""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import math
import pickle
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, Protocol, Self, TypeVar, cast, overload
from uuid import UUID

from opentelemetry.trace import SpanKind

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import clock
from coterie.actors.runtime.arguments import plain, switch
from coterie.actors.runtime.durations import seconds
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.combining import Combiner
from coterie.actors.service.deferred import Deferred, adefer, defer, refusal
from coterie.actors.service.holder import Flag, Item
from coterie.actors.service.run import CURRENT, Run
from coterie.actors.service.runners.tasks import TaskOptions
from coterie.actors.service.signatures import body_runs, name_of, signature_of
from coterie.actors.service.task_codec import TaskCodec
from coterie.actors.service.task_results import TaskResult, explain_old_node
from coterie.actors.service.worker_settings import queue_name
from coterie.actors.state import commands
from coterie.actors.state.messages import random_id
from coterie.actors.state.ownership import Owned
from coterie.actors.state.task_commands import Enqueue, Work
from coterie.actors.tracing import TRACING, to_text

P = ParamSpec("P")
R = TypeVar("R")  # what a plain call returns
T = TypeVar("T")  # the result of the task: for an `async` function, what awaiting it gives

Duration = str | float | timedelta

_OF_FUNCTIONS: Final = frozenset({"__code__", "__defaults__", "__kwdefaults__", "__globals__", "__annotations__"})
_USING: Final = ("_id", "_key", "_delay", "_run_after", "_first")  # the attributes in which copies of a task differ


def options_of(name: Any, **given: Any) -> TaskOptions:
    """Check the arguments of the decorator. Raises InvalidRequest."""
    values: dict[str, Any] = {}
    for option, value in given.items():
        least = {"concurrency": 1, "limit": 1, "retries": 0}.get(option)
        try:
            if value is None and option in ("limit", "timeout"):
                values[option] = 0
            elif option in ("queue", "process"):
                values[option] = queue_name(value) if option == "queue" else switch(value)
            elif least is None:
                values[option] = seconds(value)
                if option == "timeout" and not values[option]:
                    raise ValueError("give a time above zero, or None for no limit")
            elif isinstance(value, int) and not isinstance(value, bool) and least <= value <= 1_000_000:
                values[option] = int(value)
            else:
                raise ValueError(f"give a whole number from {least} to 1000000")
        except ValueError as error:
            raise InvalidRequest(f"task {name!r}: {option}={value!r}: {error}") from None
    options = TaskOptions(plain(name), **values)
    commands.check(Work(options.name, "node", "process", options.concurrency, options.ttl))
    return options


class Task(Generic[P, R, T]):
    """A function that can run in the background, somewhere in the cluster.

    Create it with `@cluster.task`. A plain call still runs the function here.

    Attributes:
        name: The name under which the cluster knows it.
        defined: The application's function.
    """

    def __init__(
        self,
        function: Callable[P, R],
        options: TaskOptions,
        node: Callable[[], Any],
        names: Mapping[str, Any],
        on_commit: bool | None = None,
    ) -> None:
        signature_of(function)
        if on_commit is not None and not isinstance(on_commit, bool):
            raise InvalidRequest(f"task {options.name!r}: on_commit={on_commit!r:.80}: give True, False or None")
        functools.update_wrapper(self, function, updated=())
        self.defined, self.function, self.options, self.name = function, body_runs(function), options, options.name
        self._node, self._on_commit = node, on_commit
        self.codec = functools.cache(lambda: TaskCodec(options.name, function, names))
        self._origin = self  # the task that the decorator has returned
        self._first: tuple[None, ...] = ()  # see `_Method`
        self._id, self._key = "", ""
        self._delay, self._run_after = 0.0, 0.0
        self._combiner = Combiner(node)
        self._batcher: list[Any] = []  # created at the first `aenqueue`, and shared with the results of `using`

    def __str__(self) -> str:
        return f"the task {name_of(self.defined)}"

    def __repr__(self) -> str:
        return f"Task({self.name!r})"

    if not TYPE_CHECKING:  # a misspelt attribute stays an error for type checkers

        def __getattr__(self, name):
            """Show the function's attributes, as `inspect` and other decorators expect."""
            if name in ("delay", "apply_async"):
                raise AttributeError(f"a Task has no {name}(); use enqueue(…), or using(…).enqueue(…)")
            if name in _OF_FUNCTIONS or not (name.startswith("_") or name == "defined"):
                with contextlib.suppress(AttributeError):
                    return getattr(self.defined, name)
            raise AttributeError(f"'Task' object has no attribute {name!r}")

    def __set_name__(self, owner: type, name: str) -> None:
        if next(iter(signature_of(self.defined).parameters), "") == "self":
            setattr(owner, name, _Method(self))

    def __copy__(self) -> Self:
        return self  # as for a function

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the task by its place in its module, as for a function."""
        module, path = self.__module__, getattr(self, "__qualname__", "")
        paths = [path, *(name for name, each in vars(sys.modules.get(module, sys)).items() if each is self._origin)]
        for path in paths:
            with contextlib.suppress(AttributeError, ImportError):
                if _at(module, path) is self._origin:
                    return _at, (module, path, {name: vars(self)[name] for name in _USING} if self is not self._origin else None)
        raise pickle.PicklingError(f"{self} is no variable of its module; define it at the top level")

    def _copy(self) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function here, without the cluster. `current_run()` works in it."""
        run = CURRENT.get(None) or _local_run()
        with _as_current(run):
            result = cast("Callable[..., R]", self.defined)(*self._first, *args, **kwargs)
        return _awaited_in(run, result) if inspect.iscoroutine(result) else result  # type: ignore[return-value]

    def using(
        self,
        *,
        id: str | int | UUID | None = None,  # noqa: A002 - the name that `django.tasks` uses
        key: str | int | UUID | None = None,
        delay: Duration | None = None,
        run_after: datetime | None = None,
    ) -> Self:
        """Return this task with options for `enqueue`.

        Args:
            id: Makes `enqueue` safe to repeat. It returns the existing task while that waits, runs or has failed, and while its result is kept.
            key: Tasks with the same key run one at a time and in order, even if their functions differ.
            delay: The time after `enqueue` at which the task is due, such as "24h".
            run_after: The same as a moment, with a time zone.
        """
        if delay is not None and run_after is not None:
            raise InvalidRequest(f"task {self.name!r} has delay={delay!r} and run_after={run_after!r}; use one of them")
        other = self._copy()
        other._id, other._key = self._text("id", id, self._id), self._text("key", key, self._key)
        if run_after is not None:
            if not isinstance(run_after, datetime) or run_after.utcoffset() is None:
                raise InvalidRequest(f"task {self.name!r}: run_after={run_after!r}: give a datetime with a time zone, or use delay")
            other._delay, other._run_after = 0.0, run_after.timestamp()
        elif delay is not None:
            try:
                other._delay, other._run_after = seconds(delay), 0.0
            except ValueError as error:
                raise InvalidRequest(f"task {self.name!r}: delay={delay!r}: {error}") from None
        return other

    def _text(self, option: str, value: Any, default: str) -> str:
        if value is None:
            return default
        text = plain(value) if isinstance(value, str) else str(value) if type(value) is int or isinstance(value, UUID) else None
        if not text:
            raise InvalidRequest(f"task {self.name!r}: {option}={value!r:.80}: give a string that is not empty, a whole number or a UUID")
        return str(text)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskResult[T]:
        """Let the cluster run the function. Returns when a quorum has the task on disk.

        Inside `cluster.batch()`, or with `on_commit` inside a transaction, it checks the call and returns at once.

        Raises:
            TypeError, InvalidRequest, PayloadTooLarge: The arguments don't fit the function, or a limit.
            NoQuorum, Overloaded, DiskFull: The task was not enqueued.
            Indeterminate: The task may or may not run. With `using(id=…)`, you can safely enqueue it again.
        """
        with self._command(args, kwargs) as command, explain_old_node(self._node):
            return self._deferred(command) or self._enqueued(command, self._combiner.apply(command))

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskResult[T]:
        """Let the cluster run the function, from asyncio. See `enqueue`."""
        if not self._batcher:
            with IMPORTING:  # a service without coroutines never imports asyncio
                from coterie.actors.service.batching import Batcher
            self._batcher.append(Batcher(self._node))
        with self._command(args, kwargs) as command, explain_old_node(self._node):
            held = await adefer(lambda: self._deferred(command), self._on_commit)
            return held or self._enqueued(command, await self._batcher[0].apply(command, None))

    def get_result(self, id: str) -> TaskResult[T]:  # noqa: A002
        """Return an earlier task of this function. Like `Cluster.task_result`, but typed."""
        return TaskResult(id, self._node, self._decode)

    def _decode(self, name: str, data: bytes) -> Any:
        return self.codec().decode_result(data)

    def _deferred(self, command: Enqueue) -> TaskResult[T] | None:
        """Leave the task to the caller's batch or transaction, if there is one."""
        task = defer(lambda: Deferred(command, self._node, self._stamped, bool(self._id)), self._on_commit)
        return None if task is None else TaskResult(task, self._node, self._decode)

    def _stamped(self, command: Enqueue) -> Enqueue:
        """Return the command with the times for sending it now."""
        now = int(time.time() * 1000)
        return command._replace(time=now, due=max(now + math.ceil(self._delay * 1000), math.ceil(self._run_after * 1000)))

    @contextlib.contextmanager
    def _command(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Iterator[Enqueue]:
        """Create the command, and trace the block that sends it."""
        command = self._stamped(Enqueue(self._id or random_id(), self.name, self.codec().encode(self._first + args, kwargs), self._key))
        if not TRACING.refresh():
            yield command
            return
        with TRACING.current(TRACING.start(f"enqueue {self.name}", SpanKind.PRODUCER, None, attributes(self.name, command.id))) as span:
            context = span.get_span_context()
            yield command._replace(trace=to_text(context)) if context.is_valid else command

    def _enqueued(self, command: Enqueue, outcome: bytes | BaseException) -> TaskResult[T]:
        if (error := refusal(self.name, command.id, outcome)) is not None:
            raise error
        return self.get_result(command.id)


class _Method:
    """A task in the body of a class, whose function takes `self` without using it."""

    def __init__(self, task: Task[..., Any, Any]) -> None:
        self._task, self._bound = task, task._copy()
        self._bound._first = (None,)

    def __get__(self, instance: object, owner: type | None = None) -> Task[..., Any, Any]:
        return self._task if instance is None else self._bound


def _at(module: str, path: str, using: Mapping[str, Any] | None = None) -> Any:
    """Return the object with a dotted path in a module. This unpickles a `Task`."""
    found: Any = functools.reduce(getattr, path.split("."), importlib.import_module(module))
    if using is not None:
        found = found._copy()
        vars(found).update(using)
    return found


class TaskDecorator(Protocol):
    """What `cluster.task(…)` returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...

    @overload
    def __call__(self, function: Callable[P, T], /) -> Task[P, T, T]: ...


def attributes(name: str, task_id: str) -> dict[str, Any]:
    """Return the attributes of a task's spans."""
    return {"messaging.system": "coterie", "messaging.destination.name": name, "messaging.message.id": task_id}


def _local_run() -> Run:
    item = Item(Owned("task", random_id(), ""), 1.0, clock.now, Flag())
    return Run(item.owned.name, datetime.now(UTC), 1, 0, item, lambda item: True)


@contextlib.contextmanager
def _as_current(run: Run) -> Iterator[None]:
    before = CURRENT.set(run)
    try:
        yield
    finally:
        CURRENT.reset(before)


async def _awaited_in(run: Run, coroutine: Awaitable[T]) -> T:
    with _as_current(run):
        return await coroutine

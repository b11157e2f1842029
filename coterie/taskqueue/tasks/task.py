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
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, Protocol, Self, TypeVar, cast, overload
from uuid import UUID

from coterie.actors.errors import InvalidRequest, Retry
from coterie.actors.host_process import frozen_time
from coterie.actors.host_process.contexts import Assignment
from coterie.actors.runtime import LightFuture, clock, run_in_thread
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import seconds
from coterie.actors.sender import digest_of_caller
from coterie.actors.tracing import TRACING
from coterie.proto.call_digests import ID_LIFETIME
from coterie.sdk.actor_call import refuse_bypass
from coterie.sdk.calls import notes, wrappers
from coterie.sdk.calls.core import TaskOptions
from coterie.sdk.calls.hooks import INTEGRATIONS, Arguments, FailureCodec, Hooks, check_hook, fits, replaces
from coterie.sdk.calls.run import CURRENT, Run
from coterie.sdk.calls.signatures import body_runs, fingerprint, importable_module, name_of, signature_of
from coterie.sdk.holder import Flag, Item
from coterie.sdk.link import Link
from coterie.sdk.link.batching import Batcher, Combiner
from coterie.sdk.shared.number_checks import Numbers
from coterie.state import checks, work_origin
from coterie.state.messages import random_id
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import HOOK_PREFIX, MAX_HOOKS, MAX_PRIORITY, MAX_SHORT, Enqueue, TaskRecord, Work
from coterie.taskqueue.tasks import deferred, duplicates, eager_mode, task_spans, waits
from coterie.taskqueue.tasks.deferred import Deferred, adefer, defer, refusal
from coterie.taskqueue.tasks.options import DEFAULT_QUEUE, option_values, storable_seconds
from coterie.taskqueue.tasks.task_codec import TaskCodec
from coterie.taskqueue.tasks.task_results import TaskResult

P = ParamSpec("P")
T = TypeVar("T")  # `T` is the type of the task's result. For an `async` function, that is the type of the awaited value.

Duration = str | float | timedelta

_OF_FUNCTIONS: Final = frozenset({"__code__", "__defaults__", "__kwdefaults__", "__globals__", "__annotations__"})
HOOK_RETRIES: Final = 15  # An `on_task_failed` hook gets this many retries. With the usual back-off, they take about an hour.
_NO_HOOKS: Final = Hooks()


class _Using(NamedTuple):
    """The options that `using` sets on a copy of a task. Times are seconds."""

    id: str = ""
    key: str = ""
    delay: float = 0.0
    run_after: float = 0.0
    priority: int = 0
    timeout: float = 0.0
    expires: float = 0.0  # The task expires this many seconds after `enqueue`. With 0, it never does.
    expires_at: float = 0.0  # The task expires at this time, in seconds since the epoch.
    label: str = ""  # `Enqueue` documents this field.
    first: tuple[None, ...] = ()  # These arguments precede the caller's arguments. See `_Method`.


class StepCodec(Protocol):
    """Encodes the outcome of a run for the step of an actor."""

    def encode_result(self, value: object) -> bytes:
        """Raises InvalidRequest or PayloadTooLarge."""

    def encode_error(self, error: BaseException) -> bytes:
        """Return a deliberate error, or b"" for an unexpected one."""


def options_of(name: str, **given: object) -> TaskOptions:
    """Check the arguments of the decorator. Raises InvalidRequest."""
    options = TaskOptions(plain(name), **option_values(name, given))
    checks.check(Work(options.name, "node", "process", options.concurrency, options.ttl))
    return options


def options_for(function: Callable[..., object], name: str | None, keep: Duration | None, **given: object) -> TaskOptions:
    """Like `options_of`, with the defaults for a name and a `keep` that are None."""
    if keep is not None:
        given["keep"] = keep
    options = options_of(name or getattr(function, "__name__", type(function).__name__), **given)
    module = "" if name else importable_module(function)[-MAX_SHORT:]
    return options._replace(module=module, id_lifetime=ID_LIFETIME if keep is None else 0)


class Task[**P, R, T]:
    """A function that can run in the background, somewhere in the cluster.

    Create it with `@cluster.task`. A plain call still runs the function here.

    Attributes:
        name: The name under which the cluster knows it.
        defined: The application's function.
        hooks: Those of the cluster object that has the task.
    """

    def __init__(
        self,
        function: Callable[P, R],
        options: TaskOptions,
        node: Callable[[], Link],
        names: Mapping[str, object],
        on_commit: bool | None = None,
    ) -> None:
        signature_of(function)
        if on_commit is not None and not isinstance(on_commit, bool):
            raise InvalidRequest(f"task {options.name!r}: on_commit={on_commit!r:.80}: give True, False or None")
        functools.update_wrapper(self, function, updated=())
        shared = options.shared and (options.process or not any(map(inspect.iscoroutinefunction, wrappers.layers(function))))
        self.options = options._replace(shared=shared, function=fingerprint(function)[:MAX_SHORT])
        self.defined, self.function, self.name = function, body_runs(function), options.name
        self._is_async = inspect.iscoroutinefunction(function)
        self._given = options  # These are the options without the additions of this class and the hooks.
        self.hooks: Hooks | None = None
        self._node, self._on_commit = node, on_commit
        self.codec = functools.cache(lambda: TaskCodec(options.name, function, names))
        self.step_codec: Callable[[], StepCodec] | None = None  # Only a task with `@cluster.task` can run for a step.
        self._origin = self  # Copies made by `using` keep this reference to the task that the decorator returned.
        self._using = _Using()
        # `Enqueue` documents this value of the queue.
        self._queue = "" if options.queue == DEFAULT_QUEUE or options.name.startswith("django:") else options.queue
        self._combiner = Combiner(node)
        self._batcher = Batcher(node)

    def __str__(self) -> str:
        return f"the task {name_of(self.defined)}"

    def __repr__(self) -> str:
        return f"Task({self.name!r})"

    if not TYPE_CHECKING:  # Type checkers don't see `__getattr__`, so a misspelt attribute stays an error for them.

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
        return self  # Copying a task returns the task itself, as copying a function does.

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the task by its place in its module, as for a function."""
        module, path = self.__module__, getattr(self, "__qualname__", "")
        paths = [path, *(name for name, each in vars(sys.modules.get(module, sys)).items() if each is self._origin)]
        for path in paths:
            with contextlib.suppress(AttributeError, ImportError):
                if _at(module, path) is self._origin:
                    return _at, (module, path, self._using if self is not self._origin else None)
        raise pickle.PicklingError(f"{self} is no variable of its module; define it at the top level")

    def _with(self, using: _Using) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self), _using=using)
        return other

    @property
    def around(self) -> list[Callable[[Run], object]]:
        """The `around_task` hooks of an attempt. An `on_task_failed` hook has none."""
        return [] if self.name.startswith(HOOK_PREFIX) else (self._origin.hooks or _NO_HOOKS).around_task

    @property
    def _failure_hooks(self) -> list[str]:
        """The names of the tasks that call the `on_task_failed` hooks."""
        return list((self._origin.hooks or _NO_HOOKS).on_task_failed)

    def _arguments(self, data: bytes) -> Arguments:
        """Return the arguments that `TaskFailure` shows."""
        return self.codec().decode(data)

    def _notes(self, record: TaskRecord, error: BaseException) -> bytes:
        """Return what the task keeps of an attempt that has raised. See `EndAttempt`."""
        return b"" if isinstance(error, Retry) else notes.encode(record.attempt, error)

    def _failed_outside(self, record: TaskRecord, error: str) -> None:
        """Learn that a timeout or a crash has failed a task for good. Must not block."""

    def _numbers(self, may_import: bool = False) -> Numbers:
        codec = self.codec()
        numbering = codec.numbering(may_import) if isinstance(codec, TaskCodec) else ""  # A hook has a codec of another kind.
        return Numbers("task", self.name, numbering)

    def _pending_check(self, link: Link) -> LightFuture[None] | None:
        """Check the numbers before an attempt, without blocking. See `Numbers.pending`."""
        numbers = self._numbers()
        if getattr(self.codec(), "may_lack_numbers", False):  # An import may take long, so it needs another thread.
            return run_in_thread("numbers", lambda: self._numbers(may_import=True).check(lambda: link))
        return numbers.pending(lambda: link) if numbers.numbering else None

    def _eager(self) -> eager_mode.EagerMode | None:
        return eager_mode.mode_of(self._node)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function here, without the cluster. `current_run()` works in it."""
        run = CURRENT.get(None) or local_run(self.name)
        with Assignment(CURRENT, run):
            result = cast("Callable[..., R]", self.defined)(*self._using.first, *args, **kwargs)
        return _awaited_in(run, result) if inspect.iscoroutine(result) else result  # type: ignore[return-value]

    def using(
        self,
        *,
        id: str | int | UUID | None = None,  # noqa: A002 - `django.tasks` uses this name.
        key: str | int | UUID | None = None,
        delay: Duration | None = None,
        run_after: datetime | None = None,
        priority: int | None = None,
        timeout: Duration | None = None,
        expires: Duration | datetime | None = None,
    ) -> Self:
        """Return this task with options for `enqueue`.

        Args:
            id: Makes `enqueue` safe to repeat. The same call returns the existing task for 20 hours, or as the function's `keep` says.
            key: Tasks with the same key run one at a time and in order, even if their functions differ.
            delay: The time after `enqueue` at which the task is due, such as "24h".
            run_after: The same as a moment, with a time zone.
            priority: From -100 to 100. A task with a higher one starts first, unless the order of a key says otherwise.
            timeout: Time for each attempt, in place of the function's `timeout`.
            expires: The time after `enqueue`, or the moment, at which the task is cancelled if it has not started.
        """
        if delay is not None and run_after is not None:
            raise InvalidRequest(f"task {self.name!r} has delay={delay!r} and run_after={run_after!r}; use one of them")
        now = self._using
        changes: dict[str, Any] = {"id": self._text("id", id, now.id), "key": self._text("key", key, now.key)}
        if run_after is not None:
            changes |= {"delay": 0.0, "run_after": self._moment("run_after", run_after, "delay")}
        elif delay is not None:
            changes |= {"delay": self._seconds("delay", delay, may_be_zero=True), "run_after": 0.0}
        if isinstance(expires, datetime):
            changes |= {"expires": 0.0, "expires_at": max(self._moment("expires", expires, "a duration"), 0.001)}
        elif expires is not None:
            changes |= {"expires": self._seconds("expires", expires), "expires_at": 0.0}
        if timeout is not None:
            changes["timeout"] = self._seconds("timeout", timeout)
        if priority is not None:
            if not isinstance(priority, int) or isinstance(priority, bool) or abs(priority) > MAX_PRIORITY:
                raise InvalidRequest(
                    f"task {self.name!r}: priority={priority!r:.80}: give a whole number from -{MAX_PRIORITY} to {MAX_PRIORITY}"
                )
            changes["priority"] = int(priority)
        return self._with(now._replace(**changes))

    def _moment(self, option: str, value: object, instead: str) -> float:
        if not isinstance(value, datetime) or value.utcoffset() is None:
            raise InvalidRequest(f"task {self.name!r}: {option}={value!r}: give a datetime with a time zone, or use {instead}")
        return value.timestamp() - frozen_time.shift()

    def _seconds(self, option: str, value: Duration, may_be_zero: bool = False) -> float:
        try:
            found = seconds(value) if option == "timeout" else storable_seconds(value)
            if not found and not may_be_zero:
                raise ValueError("give a time above zero")
        except ValueError as error:
            raise InvalidRequest(f"task {self.name!r}: {option}={value!r}: {error}") from None
        return found

    def _text(self, option: str, value: object, default: str) -> str:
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
            HookFailed: A `before_enqueue` hook has raised.
            IdConflict: The `id` belongs to a task with other arguments, or of another function.
            NoQuorum, Overloaded, DiskFull: The task was not enqueued.
            Indeterminate: The task may or may not run. With `using(id=…)`, you can safely enqueue it again.
        """
        self._refuse_bypass()
        with self._command(args, kwargs) as command:
            if (eager := self._eager()) is not None:
                eager.run(self, command)
                return self.get_result(command.id)
            if (numbers := self._numbers()).numbering:
                numbers.check_briefly(self._node, is_sender=True)  # A batch or a transaction needs no quorum yet.
            if (held := self._deferred(command)) is not None:
                return held
            numbers.check(self._node)
            outcome = self._combiner.apply(command)
            if outcome == duplicates.UNCHANGED:
                deferred.run(self._reporting_duplicate(command))
            return self._enqueued(command, outcome)

    @inspect.markcoroutinefunction
    def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, TaskResult[T]]:
        """Let the cluster run the function, from asyncio. See `enqueue`."""
        # Synchronous code may pass the coroutine to the loop of another thread, where nothing leads back to the transaction.
        if deferred.joins_transaction(self._on_commit) and self._eager() is None:
            return _returning(self.enqueue(*args, **kwargs))
        return self._aenqueue(args, kwargs)

    async def _aenqueue(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> TaskResult[T]:
        self._refuse_bypass()
        with self._command(args, kwargs) as command:
            if (eager := self._eager()) is not None:
                await eager.arun(self, command)
                return self.get_result(command.id)
            numbers = self._numbers()
            await numbers.acheck_briefly(self._node, is_sender=True)
            if (held := await adefer(lambda: self._deferred(command), self._on_commit)) is not None:
                return held
            await numbers.acheck(self._node)
            outcome = await self._batcher.apply(command, None)
            if outcome == duplicates.UNCHANGED:
                await deferred.arun(self._reporting_duplicate(command))
            return self._enqueued(command, outcome)

    def _refuse_bypass(self) -> None:
        if not self._using.id:
            refuse_bypass("a task's own enqueue", "self.node.enqueue(task, …)")

    def _reporting_duplicate(self, command: Enqueue) -> deferred.Steps:
        name = command.label or self.name
        return duplicates.reporting([duplicates.Duplicate(name, command.id, self._node, duplicates.is_caller(command.id))])

    def get_result(self, id: str) -> TaskResult[T]:  # noqa: A002
        """Return an earlier task of this function. Like `Cluster.task_result`, but typed."""
        return TaskResult(id, self._node, self._decode)

    def _decode(self, name: str, data: bytes) -> Any:
        value = self.codec().decode_result(data)
        if self._eager() is None:
            self._numbers().check_briefly(self._node)
        return value

    def _deferred(self, command: Enqueue) -> TaskResult[T] | None:
        """Leave the task to the caller's batch or transaction, if there is one."""
        task = defer(lambda: Deferred(command, self._node, self._stamped, bool(self._using.id)), self._on_commit)
        return None if task is None else TaskResult(task, self._node, self._decode)

    def _stamped(self, command: Enqueue) -> Enqueue:
        """Return the command with the times for sending it now."""
        return self._created(command.id, command.arguments, command.call, command.trace, command.headers)

    def _created(self, task_id: str, arguments: bytes, call: bytes, trace: str, headers: dict[str, str] | None) -> Enqueue:
        now, using = int(time.time() * 1000), self._using
        due = max(now + math.ceil(using.delay * 1000), math.ceil(using.run_after * 1000))
        expires = now + math.ceil(using.expires * 1000) if using.expires else math.ceil(using.expires_at * 1000)
        later = using.label, headers, using.priority, expires, using.timeout, self._queue, work_origin.of_caller()
        newest = self.options.module, work_origin.is_accepted(), call, self.options.id_lifetime if call else 0
        return Enqueue(task_id, self.name, arguments, using.key, due, now, trace, *later, *newest)

    def _command(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> contextlib.AbstractContextManager[Enqueue]:
        """Create the command, and trace the block that sends it."""
        using = self._using
        arguments, task_id = self.codec().encode(using.first + args, kwargs), using.id or random_id()
        waits.wants(CURRENT.get(None), task_id)
        call = digest_of_caller(self.codec().meaning(using.first + args, kwargs, arguments)) if using.id else b""
        if TRACING.refresh():
            return self._traced(task_id, arguments, call)
        return contextlib.nullcontext(self._created(task_id, arguments, call, "", self._headers()))

    @contextlib.contextmanager
    def _traced(self, task_id: str, arguments: bytes, call: bytes) -> Iterator[Enqueue]:
        with task_spans.enqueuing(self.name, self._using.label, task_id) as context:
            yield self._created(task_id, arguments, call, context, self._headers())

    def _headers(self) -> dict[str, str] | None:
        """Return the application's headers, and those for tracing that fit beside them."""
        hooks = self._origin.hooks
        headers = hooks.headers() if hooks is not None and hooks.before_enqueue else {}
        for optional in (task_spans.headers(), *[each.headers() for each in INTEGRATIONS]):
            if optional and fits(both := {**optional, **headers}):
                headers = both
        return headers or None

    def _enqueued(self, command: Enqueue, outcome: bytes | BaseException) -> TaskResult[T]:
        if (error := refusal(self.name, command.id, outcome)) is not None:
            raise error
        return self.get_result(command.id)


AnyTask = Task[..., Any, Any]  # This alias matches a task with any parameters and any result.


class _Method:
    """A task in the body of a class, whose function takes `self` without using it."""

    def __init__(self, task: AnyTask) -> None:
        self._task, self._bound = task, task._with(task._using._replace(first=(None,)))

    def __get__(self, instance: object, owner: type | None = None) -> AnyTask:
        return self._task if instance is None else self._bound


def _at(module: str, path: str, using: _Using | None = None) -> object:
    """Return the object with a dotted path in a module. This unpickles a `Task`."""
    found: Any = functools.reduce(getattr, path.split("."), importlib.import_module(module))
    return found if using is None else found._with(using)


def failure_task(hook: Callable[..., object], node: Callable[[], Link], tasks: Mapping[str, AnyTask], hooks: Hooks) -> AnyTask:
    """Return the task that calls an `on_task_failed` hook. Raises InvalidRequest."""
    check_hook("on_task_failed", hook)
    name = HOOK_PREFIX + fingerprint(hook).partition("(")[0][-200:]
    if name in hooks.on_task_failed and not replaces(hook, hooks.on_task_failed[name]):
        raise InvalidRequest(f"two on_task_failed hooks have the name {name_of(hook)}; define each as a function with its own name")
    if name not in hooks.on_task_failed and len(hooks.on_task_failed) >= MAX_HOOKS:
        raise InvalidRequest(f"there are {MAX_HOOKS} on_task_failed hooks, which is the limit; combine some")
    task = AnyTask(hook, TaskOptions(name, retries=HOOK_RETRIES, keep=0.0), node, {})
    codec: Any = FailureCodec(lambda name: tasks[name]._arguments if name in tasks else None)
    task.codec = functools.cache(lambda: codec)
    return task


class TaskDecorator(Protocol):
    """What `cluster.task(…)` returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...

    @overload
    def __call__(self, function: Callable[P, T], /) -> Task[P, T, T]: ...


def local_run(name: str) -> Run:
    """Return the run of a function that its caller runs itself. It is never lost."""
    item = Item(Owned("task", random_id(), ""), 1.0, clock.now, Flag())
    run = Run(item.owned.name, 1, 0, item, lambda item: True)
    run.due = datetime.now(UTC)
    run.name = name
    return run


async def _awaited_in[T](run: Run, coroutine: Awaitable[T]) -> T:
    with Assignment(CURRENT, run):
        return await coroutine


async def _returning[R](value: R) -> R:
    return value

"""Calls a job or a task, and turns whatever happens into an `Ending`.

It needs no runner and no node, so a child process can use it too.
"""

from __future__ import annotations

import contextlib
import contextvars
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from coterie.actors.errors import FINAL_FOR_TASKS, CoterieError, Retry, RunLost, UndecodablePayload, describe, meaning
from coterie.actors.host_process import forks
from coterie.actors.orm.databases import FreshConnections, like_a_request
from coterie.actors.runtime.durations import seconds
from coterie.actors.sender import Attempt
from coterie.actors.tracing import TRACING
from coterie.sdk.calls import hooks, signals
from coterie.sdk.calls.core import Call, Ending
from coterie.sdk.calls.interruptions import LoopEnded
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.places import Following
from coterie.sdk.calls.run import CURRENT, Run, due_of
from coterie.sdk.holder import Item
from coterie.state.commands import MAX_TEXT
from coterie.state.tasks.commands import Outcome
from coterie.state.tasks.steps import STEP_PREFIX, without_step
from coterie.taskqueue.jobs.job import Job
from coterie.taskqueue.tasks import task_spans
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.taskqueue.tasks.task import AnyTask, StepCodec

START_PAUSE: Final = 1.0  # A task that could not be called is tried again after this many seconds.
_RETURNED: Final = Ending(Outcome.SUCCEEDED)

type Definition = Job | AnyTask
Judge = Callable[[Ending], Ending | None]  # A `Judge` works like `Execution.judge`.


class HandBack(Retry):
    """This process lacks the code for a task, but another one may have it."""


class _Unwrap:
    """Raises a signal such as `Retry` in place of the task group that has wrapped it."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and (meant := meaning(error)) is not error:
            raise meant from None


_UNWRAP: Final = _Unwrap()


class Scope:
    """The integrations, the span and the hooks of one call, from the outside in."""

    def __init__(self, call: Call, run: Run, around: Sequence[Callable[[Run], object]]) -> None:
        self._call, self._run, self._around = call, run, around
        # These are the context variables at the moment when the call raised. The log record of the failure uses them.
        self.failed_in: contextvars.Context | None = None

    def entered(self) -> contextlib.AbstractContextManager[None]:
        """Surround the function. An exception of a hook fails the call."""
        task = self._call.task
        is_traced = task is not None and bool(task.headers or TRACING.refresh())
        # Most calls can skip the slow stack of observers.
        return self._observers(is_traced) if is_traced or self._around or hooks.INTEGRATIONS else _UNWRAP

    @contextlib.contextmanager
    def _observers(self, is_traced: bool) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for integration in hooks.INTEGRATIONS:
                stack.enter_context(integration.around(self._run, self._call.kind))
            if is_traced and self._call.task is not None:
                stack.enter_context(task_spans.running(self._call.task))
            for hook in self._around:
                stack.push(self._note)
                stack.enter_context(hooks.around(hook, self._run))
            stack.push(self._note)
            with _UNWRAP:
                yield

    def _note(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and self.failed_in is None:
            self.failed_in = contextvars.copy_context()


class Invocation:
    """One call of a function.

    Args:
        item: Its lease. In a child process, a stand-in whose `lost` the parent controls.
        confirm: See `holder.LostFlag`.
    """

    def __init__(self, definition: Definition, call: Call, item: Item, confirm: Callable[[Item], bool], judge: Judge, log: Log) -> None:
        self.definition = definition
        self.call = call
        self._log = log
        self.following: Following = _nothing_follows
        self._forks = forks.count
        self._undecodable: UndecodablePayload | None = None
        # The function sees this `Run`.
        # `stopping.set` asks the function to end soon, `_cancel` also cancels a coroutine, and `_on_progress` gets its reports.
        run = self.run = Run(call.id, call.attempt, call.token, item, confirm)
        run.name = (call.task and call.task.label) or call.name
        run._call = call
        run._judge = partial(_ask, judge, self._forks)
        if isinstance(definition, Job):
            run.due = due_of(call).astimezone(definition.tz)
            self.is_async = inspect.iscoroutinefunction(definition.defined)
            self._scope = Scope(call, run, ())
            return
        self.is_async = definition._is_async
        self._scope = Scope(call, run, definition.around)
        run._usage = signals.subprocess_usage()
        if call.task is not None and call.task.headers:
            run.headers = MappingProxyType(call.task.headers)

    @property
    def _step_codec(self) -> StepCodec | None:
        """The codec of the outcome, if the task runs for a step."""
        if not self.call.id.startswith(STEP_PREFIX) or isinstance(self.definition, Job) or self.definition.step_codec is None:
            return None
        return self.definition.step_codec()

    def perform(self, loop: EventLoop) -> Ending:
        """Call the function from this thread, and wait. Raises only after a fork."""
        return contextvars.Context().run(self._perform, loop)  # With a new context, no call sees the variables of an earlier call.

    def _perform(self, loop: EventLoop) -> Ending:
        run = self.run
        CURRENT.set(run)
        try:
            loop.wait_until_open()
            if self.is_async:
                return loop.coroutines().run(self.perform_async(loop), run._began_async)
            with FreshConnections(last=self.call.kind == "job", shared=True), Attempt(self.call.describe_sender), self._scope.entered():
                try:
                    value = loop.resolve(self._call(), run._began_async, run.name)  # A plain wrapper may return a coroutine.
                except BaseException as error:
                    self._conclude(error)
                    raise
                self._conclude(None)
        except BaseException as error:
            if forks.count != self._forks:  # This is a copy of the thread in a forked child, which must not report for its parent.
                raise
            return self.failed(error)
        return self._succeeded(value)

    def _call(self) -> object:
        try:
            return self._bound()()
        except SystemExit as error:
            if forks.count != self._forks:  # The function has forked, and outside the main thread `sys.exit` would end no process.
                _exit(error.code)
            raise

    async def perform_async(self, loop: EventLoop) -> Ending:
        """Call an `async` function in this asyncio task, which has a context of its own."""
        CURRENT.set(self.run)
        task = loop.coroutines().current_task()
        try:
            with Attempt(self.call.describe_sender):
                value = await like_a_request(self._await(loop), self.run.name)
        except BaseException as error:  # A cancellation is caught too, because the asyncio task ends here anyway.
            if loop.coroutines().current_task() is not task:  # The garbage collector closes the coroutine of a loop that has ended.
                raise
            if loop.coroutines().is_closing():  # The loop is closing, so the call ends with LoopEnded.
                raise
            return self.failed(error)
        return self._succeeded(value)

    async def _await(self, loop: EventLoop) -> object:
        import asyncio  # The import is local, so that a service without coroutines never loads asyncio.

        with self._scope.entered():
            try:
                value = await self._bound()()
            except GeneratorExit:  # No `await` may follow a GeneratorExit.
                raise
            except BaseException as error:
                # The pause is awaited here, so that it doesn't block the loop.
                if _is_failure(error) and (pause := self.run._take_pause()):
                    await asyncio.sleep(pause)
                self._conclude(error, loop.coroutines().is_closing())
                raise
            self._conclude(None, loop.coroutines().is_closing())
            return value

    def _conclude(self, error: BaseException | None, loop_ends: bool = False) -> None:
        """Raise the ending into hooks, spans and Sentry, unless it is the function's own."""
        if not loop_ends and self.run._conclude(error is not None and _is_failure(error)):
            return
        if (ending := self.run._overruled) is not None and ending.outcome is Outcome.RAISED:
            raise RunLost(f"{self.run.id} is lost: {ending.error}") from error
        raise Retry("it was interrupted or cancelled") from error  # Hooks, spans and Sentry don't count `Retry` as an error.

    def _bound(self) -> Callable[[], Any]:
        definition = self.definition
        if isinstance(definition, Job):
            return partial(definition.function, self.run) if definition.wants_run else definition.function
        assert self.call.task is not None
        arguments = self.call.task.arguments
        try:
            args, kwargs = definition.codec().decode(arguments if self._step_codec is None else without_step(arguments))
        except UndecodablePayload as error:  # Another process may have a version of the function that fits.
            self._undecodable = error
            raise Retry(str(error)) from error  # Hooks, spans and Sentry don't count `Retry` as an error.
        return partial(definition.function, *args, **kwargs)

    def _succeeded(self, value: object) -> Ending:
        definition = self.definition
        try:
            data = b"" if isinstance(definition, Job) else (self._step_codec or definition.codec()).encode_result(value)
            return Ending(Outcome.SUCCEEDED, data)
        except BaseException as error:  # noqa: BLE001 - The result's own methods run here.
            # The work is done, so a retry would repeat it.
            text = _storable(str(error) if isinstance(error, CoterieError) else describe(error))
            self._log.warning("%s has succeeded, but its result is not stored: %s", str(self.call), text)
            return Ending(Outcome.SUCCEEDED, error=text)

    def crashed(self, error: Exception) -> Ending:
        """Like `failed`, but report a dead child process to spans and Sentry."""

        def report() -> Ending:
            self._scope = Scope(self.call, self.run, ())  # The hooks have run in the child.
            with contextlib.suppress(Exception), self._scope.entered():
                self._conclude(error)
                raise error
            return self.failed(error.with_traceback(None))  # The traceback is dropped, because the worker's frames would only mislead.

        ending = contextvars.Context().run(report)
        task, options = self.call.task, self.call.options
        if task is not None and options is not None and not isinstance(self.definition, Job):
            is_own = ending.outcome is Outcome.RAISED and self.run._overruled is None  # The runner reports a timeout itself.
            if is_own and task.failures >= options.retries:
                self.definition._failed_outside(task, ending.error)
        return ending._replace(data=b"")  # The ending has no notes of an exception, because the function has raised nothing.

    def not_started(self, error: Exception) -> Ending:
        """Like `failed`, if this process could not call the function. That uses no retry."""
        if self.call.task is None:
            return self.failed(error)
        text = _storable(f"its function could not be called: {explain(error)}")
        self._log.warning("%s is handed back, because %s", str(self.call), text)
        # An uncallable task can still expire. But format 6 skips its pause, so a task without a deadline might be retried forever.
        return Ending(Outcome.UNCALLABLE if self.call.task.expires else Outcome.POSTPONED, error=text, after=START_PAUSE)

    def refused(self, error: Exception) -> Ending:
        """Like `failed`, if this process would misread the task. Another one may fit."""
        return self._failed(HandBack(str(error)))

    def failed(self, error: BaseException) -> Ending:
        """Log an error of the call, and return its ending. Never raises."""
        with contextlib.suppress(BaseException):  # The methods of the error are application code too.
            if not self.run._conclude(_is_failure(error)):
                assert self.run._overruled is not None
                return self.run._overruled
            # In this context, the log record has the variables that the hooks have set.
            context = self._scope.failed_in or contextvars.copy_context()
            return context.run(self._failed, error)._replace(data=context.run(self._notes, error))
        return Ending(Outcome.RAISED, error=f"{type(error).__name__}: (no text, because describing it raises an error)")

    def _notes(self, error: BaseException) -> bytes:
        if isinstance(self.definition, Job) or self.call.task is None:
            return b""
        if (codec := self._step_codec) is not None:
            return codec.encode_error(error)
        return self.definition._notes(self.call.task, error)

    def _failed(self, error: BaseException) -> Ending:
        call = self.call
        text = _storable(explain(error))
        if isinstance(error, LoopEnded):
            if not self.run.stopping:
                self._log.warning("%s is cut off: %s. Stop the cluster first, to give it its grace period", str(call), str(error))
            return Ending(Outcome.CUT_OFF)
        if call.task is None or call.options is None:
            self._log.error("%s failed: %s", call.id, text, exc_info=error)
            return Ending(Outcome.RAISED, error=text)
        if self._undecodable is not None or isinstance(error, HandBack):
            text = _storable(describe(self._undecodable) if self._undecodable else str(error))
            if not call.task.declined:
                self._log.warning("%s is handed back, because this process can't decode it: %s", str(call), text)
            return Ending(Outcome.UNDECODABLE, error=text)
        if isinstance(error, Retry):
            try:
                return Ending(Outcome.POSTPONED, error=text, after=None if error.after is None else seconds(error.after))
            except ValueError as invalid:
                text = _storable(f"Retry(after={error.after!r}): {invalid}")
        if (codec := self._step_codec) is not None:
            if not codec.encode_error(error):
                self._log.warning("%s failed, which counts as a try of its step: %s", str(call), text, exc_info=error)
            return Ending(Outcome.REJECTED, error=text)
        last = isinstance(error, FINAL_FOR_TASKS) or call.task.failures >= call.options.retries
        then = "it is kept for `coterie tasks retry`" if last else "it will be retried"
        log = self._log.error if last else self._log.warning
        log("%s failed in attempt %d, and %s: %s", str(call), call.attempt, then, text, exc_info=error)
        return Ending(Outcome.REJECTED if isinstance(error, FINAL_FOR_TASKS) else Outcome.RAISED, error=text)


def _nothing_follows(ending: Ending) -> None:
    return None


def _is_failure(error: BaseException) -> bool:
    return not isinstance(meaning(error), (Retry, LoopEnded))


def _ask(judge: Judge, forks_before: int, raised: bool, warned: bool) -> Ending | None:
    if forks.count != forks_before:  # The function has forked, and the attempt belongs to the parent.
        return None
    return judge(Ending(Outcome.RAISED if raised else Outcome.SUCCEEDED, warned=warned) if raised or warned else _RETURNED)


def _exit(code: object) -> NoReturn:
    """End a forked child like `sys.exit`, but without its parent's exit handlers."""
    with contextlib.suppress(Exception):
        if code is not None and not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code & 0xFF if isinstance(code, int) else int(code is not None))


def explain(error: BaseException, depth: int = 4) -> str:
    """Describe an exception with the chain of its causes."""
    text = describe(error)
    if depth and (cause := error.__cause__) is not None:
        more = explain(cause, depth - 1)
        if (more.partition(": ")[2] or more) not in text:  # Many wrappers quote their cause.
            text += f" (caused by {more})"
    return text


def _storable(text: str) -> str:
    return text[:MAX_TEXT].encode(errors="replace").decode()

"""What surrounds each call of a job or a task, in its own thread or coroutine."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator, Sequence

from coterie.actors.errors import meaning
from coterie.actors.service.runners import hooks
from coterie.actors.service.runners.core import Call
from coterie.actors.service.runners.definitions import task_spans
from coterie.actors.service.runners.run import Run
from coterie.actors.tracing import TRACING


class _Unwrap(contextlib.AbstractContextManager[None]):
    """Raises a signal such as `Retry` in place of the task group that has wrapped it."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and (meant := meaning(error)) is not error:
            raise meant from None


class Scope:
    """The integrations, the span and the hooks of one call, from the outside in.

    Attributes:
        failed_in: The context variables at the moment when the call raised. The log record of the failure needs them.
    """

    def __init__(self, call: Call, run: Run, around: Sequence[Callable[[Run], object]]) -> None:
        self._call, self._run, self._around = call, run, around
        self.failed_in: contextvars.Context | None = None

    def entered(self) -> contextlib.AbstractContextManager[None]:
        """Surround the function. An exception of a hook fails the call."""
        task = self._call.task
        is_traced = task is not None and bool(task.headers or TRACING.refresh())
        return self._observers() if is_traced or self._around or hooks.INTEGRATIONS else _Unwrap()  # most calls need no slow stack

    @contextlib.contextmanager
    def _observers(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for integration in hooks.INTEGRATIONS:
                stack.enter_context(integration.around(self._run, self._call.kind))
            if self._call.task is not None:
                stack.enter_context(task_spans.running(self._call.task))
            for hook in self._around:
                stack.push(self._note)
                stack.enter_context(hooks.around(hook, self._run))
            stack.push(self._note)
            with _Unwrap():
                yield

    def _note(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and self.failed_in is None:
            self.failed_in = contextvars.copy_context()

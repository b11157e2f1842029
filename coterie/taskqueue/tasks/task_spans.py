"""The spans and baggage of tasks, by OpenTelemetry's messaging conventions."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Final

from opentelemetry import baggage, context, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.trace import SpanKind

from coterie.actors.errors import Retry
from coterie.actors.tracing import TRACING, from_text, to_text
from coterie.state.tasks.commands import TaskRecord
from coterie.transport.interruptions import ignoring_errors

_BAGGAGE: Final = W3CBaggagePropagator()


def _attributes(operation: str, kind: str, name: str, label: str, task_id: str) -> dict[str, object]:
    return {
        "messaging.system": "coterie",
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
        "messaging.destination.name": name,
        "messaging.message.id": task_id,
        **({"code.function.name": label} if label else {}),
    }


def headers() -> Mapping[str, str]:
    """Return the header with the caller's baggage, if it has any."""
    found: dict[str, str] = {}
    if context.get_current() and baggage.get_all():
        _BAGGAGE.inject(found)
    return found


@contextlib.contextmanager
def enqueuing(name: str, label: str, task_id: str) -> Iterator[str]:
    """Trace the block that enqueues a task. Yields the span's context, or ""."""
    span = TRACING.start(f"enqueue {label or name}", SpanKind.PRODUCER, None, _attributes("enqueue", "send", name, label, task_id))
    with _current(span):
        found = span.get_span_context()
        yield to_text(found) if found.is_valid else ""


@contextlib.contextmanager
def running(task: TaskRecord) -> Iterator[None]:
    """Trace an attempt, and give it the baggage of its caller."""
    with contextlib.ExitStack() as stack:
        if task.headers and "baggage" in task.headers:
            stack.callback(context.detach, context.attach(_BAGGAGE.extract(task.headers)))
        if TRACING.refresh():
            parent = from_text(task.trace) if task.trace else None
            attributes = _attributes("run", "process", task.name, task.label, task.id) | {"coterie.attempt": task.attempt}
            parents = [parent] if parent is not None else []
            span = TRACING.start(f"run {task.label or task.name}", SpanKind.CONSUMER, parents, attributes, base=context.get_current())
            stack.enter_context(_current(span))
        yield


@contextlib.contextmanager
def _current(span: trace.Span) -> Iterator[None]:
    """Like `Tracing.current`, but record the exception. `Retry` is no error."""
    failure: BaseException | None = None
    try:
        with trace.use_span(span, record_exception=False, set_status_on_exception=False):
            yield
    except Retry:
        raise
    except BaseException as error:
        failure = error
        with ignoring_errors():  # The `__str__` of the error is application code.
            span.record_exception(error)
        raise
    finally:
        TRACING.finish(span, failure)

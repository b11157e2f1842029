"""What surrounds each call of a job or a task, in its own thread or coroutine."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from opentelemetry.trace import SpanKind

from coterie.actors.service.run import Run
from coterie.actors.service.runners.core import Call
from coterie.actors.tracing import TRACING, from_text

if TYPE_CHECKING:
    from coterie.actors.service.runners.calls import Definition


def scope(definition: Definition, call: Call, run: Run) -> contextlib.AbstractContextManager[object]:
    """Return the context in which the arguments are decoded and the function runs.

    It sees the function's exception. An exception of its own fails the call.
    """
    if call.task is None or not TRACING.refresh():
        return contextlib.nullcontext()
    from coterie.actors.service.task import attributes

    parent = from_text(call.task.trace) if call.task.trace else None
    more = attributes(call.name, call.id) | {"coterie.attempt": call.attempt}
    return TRACING.current(TRACING.start(f"run {call.name}", SpanKind.CONSUMER, [parent] if parent is not None else [], more))

"""Passes log records and spans of the node's process to the service.

There they reach the application's log handlers and exporters.
In the other direction, processes report their losses for the node's metrics.
"""

from __future__ import annotations

import collections
import logging
from collections.abc import Callable
from typing import Any, Final

import attrs
from opentelemetry import trace
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode

from coterie.actors.host_process import forks
from coterie.actors.tracing import TRACING
from coterie.transport import logs
from coterie.transport.quota import Quota

MAX_WAITING: Final = 1000  # At most this many log records wait for a process.
MAX_WAITING_BYTES: Final = 8 << 20
_SIMPLE: Final = (str, int, float, bool, type(None))
_FORMATTER: Final = logging.Formatter()
# The lock is needed because each connected process has a thread, and OpenTelemetry warns of a second provider.
_SETTING_PROVIDER: Final = forks.ProcessLock()


@attrs.define(eq=False)
class Logged:
    """A log record of the node.

    Attributes:
        fields: The attributes of the record, with its final text.
    """

    fields: dict[str, Any]


@attrs.define(eq=False)
class Spanned:
    """A finished span of the node.

    Attributes:
        start, end: Nanoseconds since the epoch.
        links: (context, attributes) of each link.
    """

    name: str
    context: SpanContext
    parent: SpanContext | None
    kind: str
    start: int
    end: int
    attributes: dict[str, Any]
    links: tuple[tuple[SpanContext, dict[str, Any]], ...]
    status: str
    description: str | None


@attrs.define(eq=False)
class Losses:
    """Failed publishes and missed events of a process, since its last report.

    Attributes:
        publishes: {reason: number of failed publishes that were sent with `tell`}.
        events: Number of events that its listeners have missed.
    """

    publishes: dict[str, int] = attrs.field(factory=dict)
    events: int = 0


# -- in the node's process ------------------------------------------------------------------------------------------------------------


class LogForwarder(logging.Handler):
    """Passes log records to the service.

    Records from before `start` are kept, and forwarded first.

    Args:
        otherwise: The fallback handler. It gets the records from before `start`, which may explain a failed start.
            When the node ends, it also gets the records that no process of the service has received.
    """

    def __init__(self, otherwise: logging.Handler) -> None:
        super().__init__()
        self._otherwise = otherwise
        self._forward: Callable[[Any], bool] | None = None
        # Each entry holds the message, its log record and its size in bytes.
        self._waiting: collections.deque[tuple[Logged, logging.LogRecord, int]] = collections.deque()
        self._quota = Quota(MAX_WAITING, MAX_WAITING_BYTES)

    def start(self, forward: Callable[[Any], bool]) -> None:
        """Forward records with `forward` from now on.

        `forward` returns False while no process can take them.
        """
        self._forward = forward
        self.flush()

    def emit(self, record: logging.LogRecord) -> None:
        fields = {name: value for name, value in vars(record).items() if isinstance(value, _SIMPLE)}
        fields |= {"msg": record.getMessage(), "args": None, "exc_info": None}
        if record.exc_info:
            fields["exc_text"] = _FORMATTER.formatException(record.exc_info)
        size = logs.RECORD_BYTES + sum(len(value) for value in fields.values() if isinstance(value, str))
        while not self._quota.take(size):  # A full queue drops its oldest records.
            self._quota.release(self._waiting.popleft()[2])
        self._waiting.append((Logged(fields), record, size))
        if self._forward is None:
            self._otherwise.emit(record)
            return
        self.flush()

    def flush(self) -> None:
        """Forward the waiting records, if a process can take them now."""
        self.acquire()
        try:
            while self._forward is not None and self._waiting and self._forward(self._waiting[0][0]):
                self._quota.release(self._waiting.popleft()[2])
        finally:
            self.release()

    def close(self) -> None:
        while self._waiting:
            _, record, size = self._waiting.popleft()
            self._quota.release(size)
            self._otherwise.emit(record)
        super().close()


def forward_spans(forward: Callable[[Any], object]) -> None:
    """Trace this process from now on, and pass its spans to `forward`.

    Does nothing if the process has a tracer provider.
    """
    from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider

    class Forwarder(SpanProcessor):
        def on_end(self, span: ReadableSpan) -> None:
            links = tuple((link.context, dict(link.attributes or {})) for link in span.links)
            attributes, status = dict(span.attributes or {}), span.status
            assert span.start_time is not None and span.end_time is not None
            forward(
                Spanned(
                    span.name,
                    span.context,
                    span.parent,
                    span.kind.name,
                    span.start_time,
                    span.end_time,
                    attributes,
                    links,
                    status.status_code.name,
                    status.description,
                )
            )

    with _SETTING_PROVIDER():
        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            provider = TracerProvider(shutdown_on_exit=False)
            provider.add_span_processor(Forwarder())
            trace.set_tracer_provider(provider)


# -- in the service's process ---------------------------------------------------------------------------------------------------------


def log(message: Logged) -> None:
    """Pass a record of the node to the loggers of this process.

    Their levels and handlers work as usual.
    """
    logger = logging.getLogger(message.fields["name"])
    if logger.isEnabledFor(message.fields["levelno"]):
        logs.backlog.put((logger, logging.makeLogRecord(message.fields)))


def export(message: Spanned) -> None:
    """Pass a span of the node to the span processors of this process."""
    TRACING.finished.put(_RecordedSpan(message))  # type: ignore[arg-type]


class _RecordedSpan:
    """A span that another process has recorded, for `Tracing.finished`."""

    def __init__(self, message: Spanned) -> None:
        self._message, self.name, self.attributes = message, message.name, message.attributes

    def is_recording(self) -> bool:
        return True

    def end(self, when: int) -> None:
        provider, message = trace.get_tracer_provider(), self._message
        processor = getattr(provider, "_active_span_processor", None)  # The SDK has no public way to export a span of another process.
        if processor is None:
            return
        from opentelemetry.sdk.trace import ReadableSpan
        from opentelemetry.sdk.util.instrumentation import InstrumentationScope

        processor.on_end(
            ReadableSpan(
                name=message.name,
                context=message.context,
                parent=message.parent,
                resource=provider.resource,  # type: ignore[attr-defined]
                attributes=message.attributes,
                links=[Link(context, attributes) for context, attributes in message.links],
                kind=SpanKind[message.kind],
                status=Status(StatusCode[message.status], message.description),
                start_time=message.start,
                end_time=message.end,
                instrumentation_scope=InstrumentationScope("coterie"),
            )
        )

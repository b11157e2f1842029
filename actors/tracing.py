"""OpenTelemetry spans for requests and records.

The spans are publish, forward, propose, commit, apply and deliver. This module relies only on OpenTelemetry's API. The application, or
`coterie run --trace`, installs a tracer provider. Inside a process, we pass a span's context as a `SpanContext`. Everywhere else we use
W3C's `traceparent` and `tracestate`: in gRPC metadata, in the headers of HTTP requests and records, in forwarded batches, and in the
extensions of Raft entries.
"""

from __future__ import annotations

import atexit
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import attrs
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from coterie.actors.errors import loggable
from coterie.actors.host_process.forks import reset_after_fork
from coterie.actors.messages import Apply, Here, Join, Leave, Publish, Published, PublishMany, Read, TransferLeadership, Write
from coterie.actors.runtime import LightFuture, Ref
from coterie.transport.background import Background
from coterie.transport.interruptions import ignoring_errors, raise_if_interrupted
from coterie.transport.logs import Log

LOG: Final = Log("coterie.tracing")
COUNT: Final = "messaging.batch.message_count"  # This span attribute holds the number of records.
MAX_LINKS: Final = 128  # A span has at most this many links. SDKs drop further links by default.
MAX_WAITING: Final = 10_000  # At most this many finished spans may wait to be ended.
SPAN_BYTES: Final = 2048  # A span takes this many bytes of memory besides its name and its `op`.
MAX_TEXT: Final = 700  # A context has at most this many characters: 55 for traceparent, 512 for tracestate, and some reserve.
EXIT_TIMEOUT: Final = 1.0  # An exiting process waits this many seconds for the last spans.
HEADER_RESERVE: Final = 1024  # A record gets no context if this many extra bytes would make it larger than `max_payload`.
MAX_HEADERS: Final = 62  # A record with more headers than this gets no context, since a publish may have only 64 headers.

_PROPAGATOR: Final = TraceContextTextMapPropagator()
_NO_PROVIDER: Final = (trace.ProxyTracerProvider, trace.NoOpTracerProvider)


class Tracing:
    """Starts and finishes spans. The process has one instance, `TRACING`.

    Attributes:
        on: Whether a tracer provider is installed. If not, no spans, contexts or headers are created.
    """

    def __init__(self) -> None:
        self.on = False
        self.finished = _FinishedSpans()
        self._provider: Any = None
        self._unusable = False
        self._tracer: trace.Tracer = trace.NoOpTracer()

    def refresh(self) -> bool:
        """Check for a tracer provider, update `on`, and return its value.

        The application may install a provider at any time.
        """
        if self._unusable:
            return False
        try:
            provider = trace.get_tracer_provider()
        except Exception as error:  # noqa: BLE001
            # OTEL_PYTHON_TRACER_PROVIDER names an unusable provider. We don't retry, since OpenTelemetry logs each attempt.
            raise_if_interrupted(error)
            self._unusable = True
            LOG.warning("tracing is off, because the tracer provider can't be loaded: %r; correct OTEL_PYTHON_TRACER_PROVIDER", error)
            return False
        if provider is not self._provider:
            self._provider = provider
            self._tracer = provider.get_tracer("coterie")
            self.on = not isinstance(provider, _NO_PROVIDER)
        return self.on

    def start(
        self,
        name: str,
        kind: SpanKind,
        parents: Iterable[SpanContext] | None,
        attributes: Mapping[str, Any],
        links: Iterable[SpanContext] = (),
        base: Context | None = None,
    ) -> Span:
        """Start a span. It does not become the current span.

        This runs the application's sampler and span processors. If one raises an error, the result is a span that records nothing.

        Args:
            parents: None: the current span is the parent. If all contexts belong to one trace, the first one is the parent, and the new
                span links to the others. If they belong to several traces, the new span starts a new trace and links to all of them.
                An empty list also starts a new trace.
            base: With `parents`, the context whose baggage the sampler and the span processors see.
        """
        context = None
        if parents is not None:
            context = Context() if base is None else trace.set_span_in_context(trace.INVALID_SPAN, base)
            parents = list(parents)
            if parents and all(parent.trace_id == parents[0].trace_id for parent in parents):
                context = trace.set_span_in_context(trace.NonRecordingSpan(parents.pop(0)), context)
            links = [*parents, *links]
        try:
            return self._tracer.start_span(name, context, kind, dict(attributes), [Link(link) for link in links][:MAX_LINKS])
        except Exception as error:  # noqa: BLE001
            # The tracer is application code, and may raise anything.
            raise_if_interrupted(error)
            self.finished.failed(error)
            return trace.INVALID_SPAN

    def finish(self, span: Span, error: BaseException | None = None) -> None:
        """End a span now, and mark it as failed if there is an `error`. Never blocks."""
        if error is not None and span.is_recording():
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(Status(StatusCode.ERROR, loggable(error)))
        self.finished.put(span)

    @contextlib.contextmanager
    def current(self, span: Span) -> Iterator[Span]:
        """Make `span` the current span during a `with` block, and then finish it."""
        try:
            with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                yield span
        except BaseException as error:
            self.finish(span, error)
            raise
        self.finish(span)

    @contextlib.contextmanager
    def calling(self, span: Span, blame: Callable[[BaseException], BaseException | None] = lambda error: error) -> Iterator[None]:
        """Like `current`, for the application's code, whose exception the span records.

        Args:
            blame: Returns the failure for which the block's exception stands, or None if it is no failure.
        """
        try:
            with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                yield
        except BaseException as error:
            if (failure := blame(error)) is not None:
                with ignoring_errors():  # The `__str__` of the error is application code.
                    span.record_exception(failure)
            self.finish(span, failure)
            raise
        self.finish(span)


class _FinishedSpans:
    """Ends spans in a separate thread.

    `Span.end` runs the application's span processors. A `SimpleSpanProcessor` exports the span immediately, and would block an actor until
    the collector answers.
    """

    def __init__(self) -> None:
        self._queue: Background[tuple[Span, int]] = Background("coterie/trace", _end, MAX_WAITING, self._lost, self.failed, _size)
        self.drain = self._queue.drain
        self._failures = 0
        self._at_exit = False

    @property
    def dropped(self) -> int:
        return self._queue.dropped

    def put(self, span: Span) -> None:
        if not span.is_recording():
            return
        self._queue.put((span, time.time_ns()))
        if not self._at_exit:  # The provider has already registered its shutdown, so `atexit` runs our function before that shutdown.
            self._at_exit = True
            atexit.register(lambda: self.drain(EXIT_TIMEOUT))

    def _lost(self, count: int) -> None:
        LOG.warning("%d spans were dropped, because the span processors are too slow; use a BatchSpanProcessor", count)

    def failed(self, error: BaseException) -> None:
        """Count an error of a sampler or span processor."""
        self._failures += 1
        if self._failures in (1, 1000) or self._failures % 100_000 == 0:
            LOG.warning("%d spans have been lost so far, because a sampler or span processor raised an error: %r", self._failures, error)


def _size(item: tuple[Span, int]) -> int:
    """Estimate the bytes of a span. The application sets the lengths of its texts."""
    attributes = getattr(item[0], "attributes", None) or {}
    events = sum(len(str(value)) for event in getattr(item[0], "events", ()) for value in (event.attributes or {}).values())
    return SPAN_BYTES + events + len(str(attributes.get("coterie.op", ""))) + len(getattr(item[0], "name", ""))


def _end(item: tuple[Span, int]) -> None:
    span, when = item
    span.end(when)


TRACING: Final = Tracing()


def _after_fork() -> None:
    TRACING.finished = _FinishedSpans()  # The thread that ends the spans does not survive a fork.


reset_after_fork(_after_fork)


def attributes_of(node: str, operation: str, topic: str = "", kind: str = "", more: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return a span's attributes, named by OpenTelemetry's messaging conventions.

    Args:
        topic: "" if the span is about several topics.
        kind: The value of messaging.operation.type, "" for none.
    """
    optional = {"messaging.destination.name": topic, "messaging.operation.type": kind}
    return {
        "messaging.system": "coterie",
        "messaging.operation.name": operation,
        "messaging.client.id": node,
        "coterie.node": node,
        **{name: value for name, value in optional.items() if value},
        **(more or {}),
    }


# -- contexts as text -------------------------------------------------------------------------------------------------------------


def context_of(headers: Mapping[str, str] | None) -> SpanContext | None:
    """Return the span context in `headers`, or None if there is no valid one."""
    if headers is None or "traceparent" not in headers:
        return None
    parent, state = headers["traceparent"], headers.get("tracestate") or ""
    if parent.__class__ is not str or state.__class__ is not str or len(parent) + len(state) > MAX_TEXT:
        return None
    found = trace.get_current_span(_PROPAGATOR.extract({"traceparent": parent, "tracestate": state})).get_span_context()
    return found if found.is_valid else None


def headers_of(context: SpanContext) -> dict[str, str]:
    """Return the header `traceparent`, and also `tracestate` unless it is empty."""
    found = {"traceparent": f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"}
    if context.trace_state:
        found["tracestate"] = context.trace_state.to_header()
    return found


def to_text(context: SpanContext) -> str:
    """Encode a context as `traceparent`, plus a space and any `tracestate`."""
    return " ".join(headers_of(context).values())


def from_text(text: str) -> SpanContext | None:
    """Return the context that `to_text` encoded, or None for any other text."""
    parent, _, state = text.partition(" ")
    return context_of({"traceparent": parent, "tracestate": state})


def current_context() -> SpanContext | None:
    """Return the current span's context, or None without a span or tracing."""
    if not TRACING.on:
        return None
    context = trace.get_current_span().get_span_context()
    return context if context.is_valid else None


# -- publishes --------------------------------------------------------------------------------------------------------------------


class TracedPublisher:
    """Starts a span for each publish, and stores the span's context in the record.

    It replaces the publisher in a `ClusterRef` while tracing is on.
    """

    def __init__(self, publisher: Ref[Publish | PublishMany], node: str, max_payload: int) -> None:
        self.publisher, self._node, self._max_size = publisher, node, max_payload - HEADER_RESERVE
        self.actor_stopped = publisher.actor_stopped

    def tell(self, message: Publish | PublishMany) -> None:
        span, message = self._start_span(message)
        with TRACING.current(span):
            self.publisher.tell(message)

    def ask(self, message: Publish | PublishMany, *, block: bool = False) -> LightFuture:
        future = LightFuture()
        self.ask_for(message, future)
        return future

    def ask_for(self, message: Publish | PublishMany, reply: LightFuture) -> None:
        span, message = self._start_span(message)
        self.publisher.ask_for(message, reply)
        reply.on_done(lambda: _finish_publish(span, reply))

    def _start_span(self, message: Publish | PublishMany) -> tuple[Span, Publish | PublishMany]:
        """Start a span, and return it with a message that contains its context.

        Ignores invalid values, which the publisher refuses later.
        """
        topic = message.topic if isinstance(message.topic, str) else ""
        given: SpanContext | None = None
        more: dict[str, Any] = {}
        if isinstance(message, PublishMany):
            more[COUNT] = len(message.data) if isinstance(message.data, list) else 0
        else:
            given = context_of(message.headers) if isinstance(message.headers, dict) else None
            if isinstance(message.message_id, str):
                more["messaging.message.id"] = message.message_id
        attributes = attributes_of(self._node, "publish", topic, "send", more)
        span = TRACING.start(f"publish {topic}", SpanKind.PRODUCER, [given] if given is not None else None, attributes)
        context = span.get_span_context()
        if context.is_valid:
            message = self._with_context(message, headers_of(context))
        return span, message

    def _with_context(self, message: Publish | PublishMany, trace_headers: dict[str, str]) -> Publish | PublishMany:
        if isinstance(message, PublishMany):
            first = message.data[0] if isinstance(message.data, list) and message.data else None  # Only the first record gets the context.
            fits = isinstance(first, bytes) and len(first) <= self._max_size
            return attrs.evolve(message, trace=trace_headers) if fits else message
        return with_context(message, trace_headers, self._max_size)


def with_context(message: Publish, trace_headers: dict[str, str], max_size: int) -> Publish:
    """Add `trace_headers` to a publish, unless the record could exceed a limit."""
    headers = message.headers if message.headers is not None else {}
    if not isinstance(headers, dict) or len(headers) > MAX_HEADERS or not isinstance(message.data, bytes):
        return message
    # UTF-8 needs up to 4 bytes per character.
    size = len(message.data) + 4 * sum(len(str(name)) + len(str(value)) for name, value in headers.items())
    if size > max_size:
        return message
    others = {name: value for name, value in headers.items() if name not in ("traceparent", "tracestate")}
    return attrs.evolve(message, headers={**others, **trace_headers})


def _finish_publish(span: Span, future: LightFuture) -> None:
    if future.error is None and span.is_recording():
        done = future.get(timeout=0)
        seq = done.seq if isinstance(done, Published) else done.first_seq
        span.set_attributes({"coterie.seq": seq, "coterie.index": done.index})
    TRACING.finish(span, future.error)


# -- other requests ---------------------------------------------------------------------------------------------------------------

_NAMES: Final[dict[type, str]] = {
    Apply: "apply",
    Write: "write",
    Read: "read",
    Join: "join",
    Leave: "leave",
    TransferLeadership: "transfer",
}


class Traced:
    """A request with its span context."""

    __slots__ = ("context", "message")

    def __init__(self, message: Any, context: SpanContext) -> None:
        self.message, self.context = message, context

    @contextlib.contextmanager
    def attached(self) -> Iterator[Any]:
        """Yield the request, and make its context the current one of this thread."""
        with trace.use_span(trace.NonRecordingSpan(self.context)):
            yield self.message


def ask_traced(ask: Callable[[Any], LightFuture], message: Any, node: str) -> LightFuture:
    """Send a request within a new span.

    A request that another node has forwarded belongs to the current span instead.
    """
    if message.__class__ not in _NAMES:
        context = current_context() if message.__class__ is Here else None
        return ask(Traced(message, context) if context is not None else message)
    span = _request_span(message, node)
    future = ask(Traced(message, span.get_span_context()))
    future.on_done(lambda: TRACING.finish(span, future.error))
    return future


def tell_traced(tell: Callable[[Any], object], message: Apply, node: str) -> None:
    with TRACING.current(_request_span(message, node)) as span:
        tell(Traced(message, span.get_span_context()))


def _request_span(message: Any, node: str) -> Span:
    if isinstance(message, (Apply, Write, Read)):
        detail = {"coterie.op": message.op if isinstance(message.op, str) else ""}
    else:
        detail = {"coterie.member": str(message.id or "")}
    return TRACING.start(_NAMES[message.__class__], SpanKind.CLIENT, None, {"coterie.node": node, **detail})

"""Tracing: contexts, spans, and no cost without a tracer."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import SpanContext, TraceFlags, TraceState

from coterie import AsyncCluster, Cluster, Config, HandlerActor, HandlerFailed, InvalidRequest, Publish, PublishMany
from coterie.actors import tracing
from coterie.actors.handler_messages import Deliver
from coterie.actors.management.spans import keep_trace
from coterie.actors.replication import spans
from coterie.actors.replication.chunks import Chunk, ForwardedChunk, Ticket
from coterie.actors.tracing import TRACING, TracedPublisher, context_of, from_text, headers_of, to_text
from coterie.node.reference import ClusterRef
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import encode_batch
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 20.0
PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Traces:
    """A tracer provider of an application, and its exported spans."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.set = False

    @property
    def all(self) -> list[ReadableSpan]:
        assert TRACING.finished.drain(WAIT)
        return list(self.exporter.get_finished_spans())

    def named(self, name: str) -> list[ReadableSpan]:
        return [span for span in self.all if span.name == name]

    def wait(self, name: str, count: int = 1) -> list[ReadableSpan]:
        eventually(lambda: len(self.named(name)) >= count, f"{count} × {name}", within=WAIT)
        return self.named(name)


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> Iterator[Traces]:
    """Return traces whose provider becomes active once `set` is true."""
    traces, nobody = Traces(), trace.ProxyTracerProvider()
    with monkeypatch.context() as patch:
        patch.setattr(trace, "get_tracer_provider", lambda: traces.provider if traces.set else nobody)
        patch.setattr(TRACING, "finished", tracing._FinishedSpans())
        TRACING.refresh()
        yield traces
        TRACING.finished.drain(WAIT)
    TRACING.refresh()


@pytest.fixture
def traces(later: Traces) -> Traces:
    later.set = True
    TRACING.refresh()
    return later


class Handler(HandlerActor):
    strict = False

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[tuple[bytes, Any, dict[str, str] | None]] = []
        self.fail = 0

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        self.seen.append((data, trace.get_current_span().get_span_context(), record.headers))
        if self.fail:
            self.fail -= 1
            raise ValueError("not today")

    def handle_write(self, op: str, request: bytes) -> bytes:
        if op == "fail":
            raise ValueError("not today")
        return f"{trace.get_current_span().get_span_context().span_id}".encode()


class TracedNode:
    def __init__(self, **config: Any) -> None:
        anywhere = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
        ref = Handler.start()
        self.handler: Handler = actor_of(ref)
        self.cluster = Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **{**anywhere, **config}), ref).start()
        self.stop = lambda: (self.cluster.stop(), ref.stop())

    def delivered(self, count: int) -> list[Any]:
        eventually(lambda: len(self.handler.seen) >= count, f"{count} deliveries", within=WAIT)
        return self.handler.seen


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[TracedNode]:
    node = TracedNode(**getattr(request, "param", {"repl_retry": 0.05}))
    yield node
    node.stop()


# -- contexts as text -------------------------------------------------------------------------------------------------------------

contexts = st.builds(
    lambda t, s, flags, state: SpanContext(t, s, True, TraceFlags(flags), TraceState(list(state.items()))),
    st.integers(1, (1 << 128) - 1),
    st.integers(1, (1 << 64) - 1),
    st.integers(0, 255),
    st.dictionaries(st.from_regex(r"[a-z][a-z0-9]{0,9}", fullmatch=True), st.from_regex(r"[!-+\--<>-~]{1,20}", fullmatch=True), max_size=5),
)


@given(contexts)
def test_context_survives_encoding_as_text_and_headers(context: SpanContext) -> None:
    assert from_text(to_text(context)) == context
    assert context_of(headers_of(context)) == context


@pytest.mark.parametrize(
    "text", ["", " ", "x", PARENT[:-1], PARENT + "x", PARENT.replace("00-", "ff-", 1), "00-" + "0" * 32 + PARENT[35:], PARENT * 20]
)
def test_malformed_context_is_ignored(text: str) -> None:
    assert from_text(text) is None
    assert context_of({"traceparent": text}) is None


def test_headers_of_other_types_are_ignored() -> None:
    assert context_of({"traceparent": b"x"}) is None  # type: ignore[dict-item]
    assert context_of({"traceparent": PARENT, "tracestate": 1}) is None  # type: ignore[dict-item]
    assert context_of(None) is None


# -- spans of batches -------------------------------------------------------------------------------------------------------------


def record(trace_id: int, span_id: int, sampled: bool = True) -> list[Any]:
    return [b"x", None, headers_of(SpanContext(trace_id, span_id, True, TraceFlags(int(sampled))))]


def chunk(*records: Any, ticket: Any = None) -> Chunk:
    made = Chunk("t", 0.0, "quorum")
    if ticket is not None:
        made = ForwardedChunk("t", 0.0, "quorum")
        made.ticket = ticket
    made.records = list(records)
    return made


def forwarded(span: Any) -> ReadableSpan:
    assert span is not None
    return span  # type: ignore[no-any-return]


def test_batch_of_one_trace_is_its_child_and_links_the_other_spans(traces: Traces) -> None:
    span = forwarded(spans.forward("n2", "n1", "t", [chunk(record(7, 1), b"plain", record(7, 2)), chunk(record(7, 1))]))
    assert span.parent is not None
    assert (span.parent.trace_id, span.parent.span_id) == (7, 1)
    assert [link.context.span_id for link in span.links] == [2]
    assert (span.attributes or {})["messaging.batch.message_count"] == 4


def test_batch_of_several_traces_starts_its_own_trace_and_links_them(traces: Traces) -> None:
    span = forwarded(spans.forward("n2", "n1", "t", [chunk(record(7, 1), record(8, 2), record(9, 3, sampled=False))]))
    assert span.parent is None
    assert [link.context.span_id for link in span.links] == [1, 2]


def test_number_of_links_is_limited(traces: Traces) -> None:
    span = forwarded(spans.forward("n2", "n1", "t", [chunk(*(record(n, n) for n in range(1, 1000)))]))
    assert len(span.links) == spans.MOST_PARENTS


def test_batch_without_sampled_records_has_no_span(traces: Traces) -> None:
    assert spans.forward("n2", "n1", "t", [chunk(b"plain", record(7, 1, sampled=False))]) is None
    batch = encode_batch("t", 1, [b"plain"])
    assert spans.entry("n1", [batch], [[chunk(b"plain")]], 1) is None


def test_apply_spans_of_all_nodes_are_children_of_the_commit_span(traces: Traces) -> None:
    text = to_text(SpanContext(7, 5, True, TraceFlags(1)))
    batch = encode_batch("t", 1, [record(7, 1)])
    entry = spans.entry("n1", [batch], [[chunk(record(7, 1), ticket=Ticket("s", 1, 1, lambda *_: None, text))]], 3)
    assert entry is not None
    committed = LogEntry(9, 3, COMMAND, b"", entry.extensions)
    applied = [spans.apply(node, committed) for node in ("n1", "n2")]
    entry.ended(None)  # the quorum stored it before the leader's own disk
    entry.appended(9)
    (commit,), (propose,) = traces.wait("commit"), traces.wait("propose")
    assert (propose.parent.span_id, propose.kind.name) == (5, "SERVER")  # type: ignore[union-attr]
    assert commit.parent.span_id == propose.context.span_id  # type: ignore[union-attr]
    assert {span.parent.span_id for span in applied if span is not None} == {commit.context.span_id}  # type: ignore[attr-defined]


@pytest.mark.parametrize("extensions", [b"", b"\xff\xfe", b"chunk", PARENT[:-2].encode() + b"00"])
def test_extensions_of_other_programs_are_ignored(traces: Traces, extensions: bytes) -> None:
    assert spans.apply("n1", LogEntry(9, 3, COMMAND, b"", extensions)) is None


# -- a node -----------------------------------------------------------------------------------------------------------------------


def test_handler_runs_inside_the_deliver_span(traces: Traces, node: TracedNode) -> None:
    with traces.provider.get_tracer("app").start_as_current_span("asking") as asking:
        place = node.cluster.publish("t", b"x", message_id="m1", headers={"a": "b"})
    ((_, current, headers),) = node.delivered(1)
    (deliver,), (publish,), (apply,) = traces.wait("deliver t"), traces.wait("publish t"), traces.wait("apply")
    assert current == deliver.context
    assert headers == {"a": "b", **headers_of(publish.context)}
    assert publish.parent == asking.get_span_context()
    assert deliver.parent == apply.context
    found = dict(publish.attributes or {})
    assert (found["messaging.message.id"], found["coterie.seq"], found["coterie.index"]) == ("m1", place.seq, place.index)
    assert found["messaging.operation.type"] == "send"
    assert dict(deliver.attributes or {})["messaging.operation.type"] == "process"


def test_publish_many_has_one_span_and_its_first_record_the_context(traces: Traces, node: TracedNode) -> None:
    with traces.provider.get_tracer("app").start_as_current_span("asking") as asking:
        place = node.cluster.publish_many("t", [b"a", b"b"])
    seen = node.delivered(2)
    (publish,), delivers, (apply,) = traces.wait("publish t"), traces.wait("deliver t", 2), traces.wait("apply")
    assert publish.parent == asking.get_span_context()
    found = dict(publish.attributes or {})
    assert (found["messaging.batch.message_count"], found["coterie.seq"], found["coterie.index"]) == (2, place.first_seq, place.index)
    assert [headers for _, _, headers in seen] == [headers_of(publish.context), None]
    assert [deliver.parent for deliver in delivers] == [apply.context] * 2
    node.cluster.ref.tell(PublishMany("t", [b"c"]))
    assert node.delivered(3)[2][0] == b"c"


def test_provider_that_is_set_after_the_start_is_used(later: Traces, node: TracedNode) -> None:
    node.cluster.publish("t", b"before")
    assert node.delivered(1)[0][2] is None
    later.set = True
    eventually(lambda: TRACING.on and isinstance(node.cluster.ref.publisher, TracedPublisher), "the provider is found", within=WAIT)
    node.cluster.publish("t", b"after")
    later.wait("deliver t")
    assert [span.name for span in later.all if span.name.startswith("publish")] == ["publish t"]


def test_failed_delivery_and_the_next_attempt_have_spans(traces: Traces, node: TracedNode) -> None:
    node.handler.fail = 1
    node.cluster.publish("t", b"x")
    first, second = traces.wait("deliver t", 2)
    assert (first.status.status_code.name, dict(first.attributes or {})["error.type"]) == ("ERROR", "ValueError")
    assert [dict(span.attributes or {})["coterie.attempt"] for span in (first, second)] == [1, 2]
    assert second.status.status_code.name == "UNSET"


def test_trace_headers_of_the_caller_override_the_current_span(traces: Traces, node: TracedNode) -> None:
    message = Publish("t", b"x", headers={"traceparent": PARENT, "tracestate": "a=b"})
    with traces.provider.get_tracer("app").start_as_current_span("asking"):
        node.cluster.ref.ask(message)
    (publish,) = traces.wait("publish t")
    assert publish.parent is not None
    assert to_text(publish.parent) == f"{PARENT} a=b"
    assert message.headers == {"traceparent": PARENT, "tracestate": "a=b"}  # it belongs to the caller
    assert node.delivered(1)[0][2] == {**headers_of(publish.context), "tracestate": "a=b"}


def test_tell_and_refused_publish_have_spans(traces: Traces, node: TracedNode) -> None:
    node.cluster.ref.tell(Publish("told", b"x"))
    traces.wait("publish told")
    with pytest.raises(InvalidRequest):
        node.cluster.publish("refused", b"x", headers=["no dict"])  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest):
        node.cluster.publish(7, b"x")  # type: ignore[arg-type]
    (refused,) = traces.wait("publish refused")
    assert dict(refused.attributes or {})["error.type"] == "InvalidRequest"


@pytest.mark.parametrize("node", [{"max_payload": 4096}], indirect=True)
def test_record_of_maximal_size_is_published_without_its_context(traces: Traces, node: TracedNode) -> None:
    node.cluster.publish("t", b"x" * 4096)
    node.cluster.publish("t", b"x" * 100, headers={str(n): "" for n in range(64)})
    assert [headers and "traceparent" in headers for _, _, headers in node.delivered(2)] == [None, False]
    assert len(traces.wait("publish t", 2)) == 2


def test_write_and_its_failure_have_spans(traces: Traces, node: TracedNode) -> None:
    inside = int(node.cluster.write("op", b""))
    (handle,), (write,) = traces.wait("handle write"), traces.wait("write")
    assert (handle.context.span_id, handle.parent) == (inside, write.context)
    with pytest.raises(HandlerFailed):
        node.cluster.write("fail", b"")
    eventually(
        lambda: [s.status.status_code.name for s in traces.named("write")] == ["UNSET", "ERROR"], "the failed write's span", within=WAIT
    )


def test_blocked_span_processor_blocks_no_caller(traces: Traces, node: TracedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    free = threading.Event()
    blocked = TracerProvider()
    exporter = InMemorySpanExporter()
    blocked.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(exporter, "export", lambda spans: free.wait())
    traces.provider = blocked
    TRACING.finished._queue._quota.most = 5
    TRACING.refresh()
    try:
        for n in range(20):
            node.cluster.publish("t", b"%d" % n)
        node.delivered(20)
        assert TRACING.finished.dropped > 0
        assert any("spans were dropped" in warning for warning in node.cluster.status().warnings)
    finally:
        free.set()
    assert TRACING.finished.drain(WAIT)


def test_node_stops_while_the_exporter_hangs(traces: Traces, monkeypatch: pytest.MonkeyPatch) -> None:
    free, asked, stopped = threading.Event(), threading.Event(), threading.Event()
    monkeypatch.setattr(traces.exporter, "export", lambda spans: (asked.set(), free.wait()))
    node = TracedNode()
    try:
        node.cluster.publish("t", b"x")
        assert asked.wait(WAIT)
        threading.Thread(target=lambda: (node.stop(), stopped.set()), daemon=True).start()
        assert stopped.wait(3 * WAIT)
    finally:
        free.set()


def test_unsampled_spans_are_not_exported_but_their_context_is(traces: Traces, node: TracedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    traces.provider = TracerProvider(sampler=ALWAYS_OFF)
    traces.provider.add_span_processor(SimpleSpanProcessor(traces.exporter))
    monkeypatch.setattr(traces.exporter, "export", asked.append)
    TRACING.refresh()
    for n in range(3):
        node.cluster.publish("t", b"%d" % n)
    seen = node.delivered(3)
    assert TRACING.finished.drain(WAIT)
    assert (asked, TRACING.finished.dropped) == ([], 0)
    flags = [int((headers or {})["traceparent"][-2:], 16) for _, _, headers in seen]
    assert [flag & TraceFlags.SAMPLED for flag in flags] == [0, 0, 0]


def test_span_processor_that_raises_on_the_end_of_a_span_is_tolerated(
    traces: Traces, node: TracedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimpleSpanProcessor, "on_end", lambda *_: 1 / 0)
    node.cluster.publish("t", b"x")
    assert TRACING.finished.drain(WAIT)
    monkeypatch.undo()
    node.cluster.publish("t", b"y")
    node.delivered(2)


def test_processor_or_sampler_that_raises_on_the_start_of_a_span_is_tolerated(
    traces: Traces, node: TracedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimpleSpanProcessor, "on_start", lambda *_, **__: 1 / 0)
    node.cluster.publish("t", b"x")
    node.delivered(1)
    monkeypatch.undo()
    span_of_the_publish_only = traces.provider.get_tracer("app").start_as_current_span("asking")
    with span_of_the_publish_only, monkeypatch.context() as patch:
        begin = traces.provider.sampler.should_sample

        def odd(context: Any, trace_id: int, name: str, *more: Any, **options: Any) -> Any:
            return begin(context, trace_id, name, *more, **options) if name.startswith("publish") else 1 / 0

        patch.setattr(traces.provider.sampler, "should_sample", odd)
        node.cluster.publish("t", b"y")
        node.delivered(2)
    node.cluster.publish("t", b"z")
    node.delivered(3)
    assert not node.cluster.status().warnings


# -- without a tracer -------------------------------------------------------------------------------------------------------------


def test_without_a_tracer_no_span_is_created(later: Traces, node: TracedNode, monkeypatch: Any) -> None:
    def refuse(*_: Any, **__: Any) -> Any:
        raise AssertionError("a span was created")

    monkeypatch.setattr(trace.NoOpTracer, "start_span", refuse)
    monkeypatch.setattr(type(TRACING), "start", refuse)
    assert isinstance(node.cluster.ref.link, ClusterRef)
    assert type(node.cluster.ref.publisher).__name__ == "Ref"
    node.cluster.publish("t", b"x")
    node.cluster.write("op", b"")
    assert node.delivered(1) == [(b"x", trace.INVALID_SPAN_CONTEXT, None)]


def test_trace_headers_are_passed_on_without_a_tracer(later: Traces, node: TracedNode) -> None:
    node.cluster.publish("t", b"x", headers={"traceparent": PARENT})
    assert node.delivered(1)[0][2] == {"traceparent": PARENT}
    found = keep_trace(Publish("t", b"x"), {"traceparent": PARENT, "tracestate": "a=b", "cookie": "secret"})
    assert found.headers == {"traceparent": PARENT, "tracestate": "a=b"}
    assert keep_trace(Publish("t", b"x"), {"traceparent": "garbage"}).headers is None
    assert keep_trace(Publish("t", b"x"), {}).headers is None


# -- deliver spans without an apply span, and other cases -----------------------------------------------------------------------------


def deliver(batch: Deliver) -> list[SpanContext]:
    """Return the current span of the handler for each record."""
    seen: list[SpanContext] = []

    class Handler(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            seen.append(trace.get_current_span().get_span_context())

    handler = Handler.start()
    assert handler.ask(batch, timeout=WAIT).count == len(batch.records)
    handler.stop()
    return seen


def test_record_without_its_entry_is_delivered_as_a_child_of_its_publish(traces: Traces) -> None:
    """This happens with streams, and with the buffer after a restart."""
    seen = deliver(Deliver("t", 1, [record(7, 1), b"y"], 9, 0.0, 3, "n4"))
    first, second = traces.wait("deliver t", 2)
    assert first.parent is not None
    assert (first.parent.trace_id, first.parent.span_id) == (7, 1)
    assert second.parent is None
    assert [span.context for span in (first, second)] == seen
    assert [dict(span.attributes or {})["coterie.attempt"] for span in (first, second)] == [3, 1]


def test_record_of_another_trace_than_its_entry_links_the_apply_span(traces: Traces) -> None:
    applied = SpanContext(8, 5, False, TraceFlags(1))
    deliver(Deliver("t", 1, [record(7, 1)], 9, 0.0, 1, "n1", applied))
    (span,) = traces.wait("deliver t")
    assert span.parent is not None
    assert (span.parent.trace_id, [link.context.span_id for link in span.links]) == (7, [5])


def test_awaited_publish_belongs_to_the_trace_of_its_task(traces: Traces) -> None:
    async def publish() -> None:
        anywhere = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
        async with AsyncCluster(Config(node_id="n1", in_memory=True, bootstrap=True, **anywhere)) as cluster:

            async def one(name: str) -> None:
                with traces.provider.get_tracer("app").start_as_current_span(f"asking {name}"):
                    await cluster.publish(name, b"x")

            await asyncio.gather(one("a"), one("b"))

    asyncio.run(publish())
    for name in ("a", "b"):
        (publish_span,), (asking,) = traces.wait(f"publish {name}"), traces.wait(f"asking {name}")
        assert publish_span.parent == asking.context


@pytest.mark.parametrize("node", [{"repl_retry": 0.01, "repl_attempts": 2}], indirect=True)
def test_dead_letter_belongs_to_the_trace_of_its_record(traces: Traces, node: TracedNode) -> None:
    seen = []
    node.handler.handle_dead_letter = lambda letter: seen.append(trace.get_current_span().get_span_context())  # type: ignore[method-assign]
    node.handler.fail = 2
    node.cluster.publish("t", b"x")
    eventually(lambda: bool(seen), "the dead letter is handled", within=WAIT)
    (publish,) = traces.wait("publish t")
    assert seen[0].trace_id == publish.context.trace_id
    assert seen[0].span_id in {span.context.span_id for span in traces.all if span.name.startswith("deliver")}


def test_provider_that_fails_to_load_is_logged_once_and_the_node_continues(later: Traces, monkeypatch: Any, caplog: Any) -> None:
    asked = []

    def broken() -> Any:
        asked.append(1)
        raise RuntimeError("no such entry point")

    monkeypatch.setattr(trace, "get_tracer_provider", broken)
    monkeypatch.setattr(TRACING, "_unusable", False)
    assert [TRACING.refresh(), TRACING.refresh()] == [False, False]
    assert len(asked) == 1
    assert caplog.text.count("OTEL_PYTHON_TRACER_PROVIDER") == 1

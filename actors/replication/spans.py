"""Creates the trace spans of a sampled batch between publish and delivery.

forward   from a follower to the leader and back
propose   from packing the entry until it is on the leader's disk
commit    from packing the entry until a quorum has it. The context of this span is stored with the entry
apply     on each node: assigning sequence numbers, and passing the records to the buffer and to delivery. A child of commit
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from opentelemetry.trace import Span, SpanContext, SpanKind

from coterie.actors.buffer.messages import NewBatch
from coterie.actors.replication.chunks import Chunk
from coterie.actors.tracing import COUNT, TRACING, attributes_of, context_of, from_text, to_text
from coterie.proto.raft_messages import LogEntry
from coterie.proto.record_batch import Batch

MOST_PARENTS: Final = 128


def contexts(chunks: Iterable[Chunk]) -> list[SpanContext]:
    """Return the distinct sampled trace contexts of the records in these chunks."""
    found: dict[int, SpanContext] = {}
    for chunk in chunks:
        forwarded = chunk.ticket.trace if chunk.ticket is not None else ""
        for context in [from_text(forwarded)] if forwarded else map(_of_record, chunk.records):
            if context is not None and context.trace_flags.sampled:
                found.setdefault(context.span_id, context)
                if len(found) == MOST_PARENTS:
                    return list(found.values())
    return list(found.values())


def _of_record(record: Any) -> SpanContext | None:
    return None if record.__class__ is bytes else context_of(record[2])


def forward(node: str, leader: str, topic: str, chunks: list[Chunk]) -> Span | None:
    """Start the span of a forwarded batch. Return None if no record is sampled."""
    parents = contexts(chunks)
    if not parents:
        return None
    attributes = attributes_of(node, "forward", topic, "send", {COUNT: sum(len(c.records) for c in chunks), "coterie.leader": leader})
    return TRACING.start(f"forward {topic}", SpanKind.CLIENT, parents, attributes)


def text_of(span: Span | None) -> str:
    """Return the trace context to send with a batch, "" if there is none."""
    return to_text(span.get_span_context()) if span is not None and span.is_recording() else ""


class EntrySpans:
    """The propose and commit spans of one entry."""

    __slots__ = ("_commit", "_propose")

    def __init__(self, propose: Span, commit: Span) -> None:
        self._propose: Span | None = propose
        self._commit = commit

    @property
    def extensions(self) -> bytes:
        return to_text(self._commit.get_span_context()).encode()

    def appended(self, index: int) -> None:
        """End the propose span, since the entry is on the leader's disk."""
        if self._propose is not None:
            self._propose.set_attribute("coterie.index", index)
            TRACING.finish(self._propose)
            self._propose = None

    def ended(self, error: Exception | None) -> None:
        """End both spans, since the entry is committed or has failed.

        The propose span may still be open, because a quorum may store an entry before the leader's own disk does.
        """
        if self._propose is not None:
            TRACING.finish(self._propose, error)
            self._propose = None
        TRACING.finish(self._commit, error)


def entry(node: str, batches: list[Batch], chunks: list[list[Chunk]], term: int) -> EntrySpans | None:
    """Start the spans of a new entry. Returns None if no record is sampled."""
    parents = contexts(chunk for of_batch in chunks for chunk in of_batch)
    if not parents:
        return None
    forwarded = all(chunk.ticket is not None for of_batch in chunks for chunk in of_batch)
    topic = batches[0].topic if len(batches) == 1 else ""
    count = sum(len(batch.records) for batch in batches)
    more = {COUNT: count, "coterie.term": term}
    kind = SpanKind.SERVER if forwarded else SpanKind.INTERNAL
    propose = TRACING.start("propose", kind, parents, attributes_of(node, "propose", topic, more=more))
    commit = TRACING.start("commit", SpanKind.INTERNAL, [propose.get_span_context()], attributes_of(node, "commit", topic, more=more))
    return EntrySpans(propose, commit) if propose.is_recording() else None


def apply(node: str, committed: LogEntry) -> Span | None:
    """Start a committed entry's span. Return None if its leader did not trace it."""
    try:
        context = from_text((committed.extensions or b"").decode())
    except UnicodeDecodeError:
        return None
    if context is None or not context.trace_flags.sampled:
        return None
    attributes = attributes_of(node, "apply", more={"coterie.index": committed.index, "coterie.term": committed.term})
    return TRACING.start("apply", SpanKind.INTERNAL, [context], attributes)


def marked(fresh: list[NewBatch], applied: dict[int, Span]) -> list[NewBatch]:
    """Return the batches with their apply spans' contexts, and end these spans."""
    found: list[NewBatch] = []
    sizes: dict[int, list[int]] = {}
    for batch in fresh:
        span = applied.get(batch.index)
        if span is not None:
            batch = batch._replace(trace=span.get_span_context())
            sizes.setdefault(batch.index, []).append(len(batch.records))
        found.append(batch)
    for index, span in applied.items():
        span.set_attribute(COUNT, sum(sizes.get(index, ())))
        TRACING.finish(span)
    return found

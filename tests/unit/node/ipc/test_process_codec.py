"""Messages, replies, errors and events are the same on the other side of the socket between a node and its service."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgpack
import pytest
from opentelemetry.trace import SpanContext, TraceFlags

import coterie
from coterie.actors.handler_messages import Deliver, Delivered, HandleReads
from coterie.actors.state_file import StateFile
from coterie.actors.tracing import Traced
from coterie.node.ipc.codec import MAX_TRACEBACK, Unreadable, decode, encode
from coterie.transport.bugs import bug_of

CONTEXT = SpanContext(1 << 127, 1 << 63, is_remote=True, trace_flags=TraceFlags(1))
MESSAGES = [
    coterie.Publish("orders", b"42", "all", "id", {"a": "b"}, 1.5),
    coterie.Apply("add", b"1", "session", 1),
    coterie.Status(local=True),
    coterie.SetRetention(coterie.Retention("logs.*", records=5)),
    coterie.Join("n2", "10.0.0.2:9520", by="test"),
    coterie.LeaderChanged(1.0, 2, "n1", "10.0.0.1:17946", current=True),
    coterie.ClusterStatus(True, 1, "n1", "", (coterie.MemberStatus("n1", "", {"a": "b"}),), dropped={"x": 1}),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_are_the_same_after_decoding(message: Any) -> None:
    assert decode(encode(message)) == message


def test_calls_of_handlers_keep_records_and_trace_contexts() -> None:
    records = [b"1", (b"2", {"a": "b"})]
    assert decode(encode(Deliver("t", 1, records, 2, 3.0, trace=CONTEXT))).trace == CONTEXT
    assert decode(encode(Deliver("t", 1, records, 2, 3.0))).records == tuple(records)
    assert decode(encode(HandleReads([("get", b"", CONTEXT)], "n1"))).reads == (("get", b"", CONTEXT),)
    traced = decode(encode(Traced(coterie.Status(), CONTEXT)))
    assert (traced.message, traced.context) == (coterie.Status(), CONTEXT)


def test_errors_keep_their_class_text_and_attributes() -> None:
    refused = decode(encode(coterie.NotLeader("n2", "10.0.0.2:17946")))
    assert (type(refused), refused.leader_id, str(refused)) == (coterie.NotLeader, "n2", str(coterie.NotLeader("n2", "10.0.0.2:17946")))
    late = decode(encode(coterie.NotDelivered("late", "t", 1, 2, 3, ("n2",))))
    assert (late.seq, late.missing) == (2, ("n2",))


def test_errors_of_the_application_keep_their_name_text_and_traceback() -> None:
    class OutOfStock(KeyError):
        pass

    try:
        raise OutOfStock("pen")
    except OutOfStock as error:
        found = decode(encode(Delivered(3, error))).error
    assert isinstance(found, KeyError)
    assert (type(found).__name__, str(found)) == ("OutOfStock", "'pen'")
    assert "test_process_codec.py" in found.__notes__[0]


def read_price(error: Exception) -> None:
    raise error


def read_address(error: Exception) -> None:
    raise error


def delivered_error(bug: Callable[[Exception], None], form: str, size: int) -> Any:
    try:
        try:
            bug(coterie.InvalidRequest(str(size)) if form == "own" else KeyError(size))
        except KeyError as error:
            if form == "cause":
                raise RuntimeError(size) from error
            if form == "group":
                raise ExceptionGroup("tasks", [error] * size) from None
            raise RuntimeError(size)  # noqa: B904 - the form "context"
    except (RuntimeError, ExceptionGroup, coterie.InvalidRequest) as error:
        error.add_note(f"order {size}")
        return decode(encode(Delivered(0, error))).error


@pytest.mark.parametrize("form", ["cause", "context", "group", "own"])
def test_the_node_tells_the_bugs_of_a_handler_apart(form: str) -> None:
    price = delivered_error(read_price, form, 1)
    assert bug_of(price) != bug_of(delivered_error(read_address, form, 1))
    assert bug_of(price) == bug_of(delivered_error(read_price, form, 2))
    assert "in read_price" in price.__notes__[0]


def test_bugs_differ_even_in_the_cut_part_of_a_traceback() -> None:
    def library(error: Exception, depth: int = 100) -> None:
        if depth % 2:  # Python would fold the repeats of one line
            library(error, depth - 1)
        if depth:
            library(error, depth - 1)
        raise error

    first = delivered_error(lambda error: library(error, 100), "cause", 1)
    second = delivered_error(lambda error: library(error, 102), "cause", 1)
    assert bug_of(first) != bug_of(second)
    assert len(first.__notes__[0].partition("\n")[2]) == MAX_TRACEBACK


def test_fields_and_classes_of_later_versions_are_tolerated() -> None:
    later = msgpack.packb(("Status", {"local": True, "depth": 3}))
    assert decode(msgpack.packb(msgpack.ExtType(1, later))) == coterie.Status(local=True)
    assert isinstance(decode(msgpack.packb(msgpack.ExtType(1, msgpack.packb(("Teleport", {}))))), Unreadable)


def test_other_objects_are_refused() -> None:
    for value in (object(), 1 << 70, lambda: None):
        with pytest.raises(TypeError, match="can't be sent to another process"):
            encode([value])


def test_a_state_file_changes_hands(tmp_path: Path) -> None:
    file = StateFile(tmp_path, named=True)
    for block in (b"one", b"two"):
        file.append(block)
    taken = decode(encode(file))
    assert (list(taken), taken.blocks) == ([b"one", b"two"], 2)
    assert list(tmp_path.iterdir()) == [], "the file has lost its name"
    taken.close()
    lost = StateFile(tmp_path, named=True)
    data = encode(lost)
    next(tmp_path.iterdir()).unlink()
    assert isinstance(decode(data), Unreadable)
    StateFile(tmp_path, named=True).close()
    assert list(tmp_path.iterdir()) == [], "nothing is left of a file that was not given away"

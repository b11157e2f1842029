"""No single input may block the interpreter for more than 50 ms.

A leader that is blocked for longer than its lease is deposed.
"""

from __future__ import annotations

import base64
import contextlib
import io
import json
import struct
import time
import weakref
import zlib

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.requests import OPERATIONS, parse_object
from coterie.actors.management.standard_services import HealthBoard, health_service, reflection_service
from coterie.actors.messages import Publish
from coterie.actors.replication.publish_checks import enriched
from coterie.proto import cluster_json, snapshot
from coterie.proto.command import decode_command, encode_command
from coterie.proto.command_state import decode_block
from coterie.proto.errors import WireError
from coterie.proto.forwarding import decode_forward, encode_forward
from coterie.proto.generated import client_pb2, cluster_pb2, node_pb2
from coterie.proto.gossip_codec import decode_packet, encode_packet
from coterie.proto.gossip_messages import ALIVE, Err, NodeState, PushPull, User
from coterie.proto.gossip_stream import StreamDecoder, encode_stream
from coterie.proto.grpc_standard import REFLECTION, message
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import AppendRequest, Header, LogEntry, PreVoteRequest
from coterie.proto.raft_stream import RequestDecoder, ResponseDecoder
from coterie.proto.record_batch import decode_timed, encode_batch, encode_entry, visible
from coterie.proto.untrusted import dump_json, parse_protobuf
from coterie.transport.grpc_server import CallRefused
from tests.support.holds import LISTS, array, check_holds, in_append, lists_in_lists
from tests.support.speed import scaled
from tests.support.wire.go_gossip import compressed_stream, encode_compressed

MIB = 1 << 20
MEMBER = NodeState("n1", "10.0.0.1", 7946, b"", 1, ALIVE)
TIME = b"\x01" + bytes(14)


def by_grpc(body):
    return lambda: cluster_json.read(client_pb2.PublishRequest, body)


def by_http(body):
    return lambda: OPERATIONS["publish"].parse(parse_object(body))


def by_node(kind, body):
    return lambda: parse_protobuf(kind, body)


def by_forward(batch):
    data = encode_forward(batch, False, 1, 1.0)
    return lambda: decode_forward(data)


def by_log(*batches):
    data = encode_entry(batches)
    return lambda: decode_timed(data)[1]


def by_raft(data):
    """Return a function that reads `data` like a connection does."""

    def read():
        decoder = RequestDecoder()
        return [item for start in range(0, len(data), 256 << 10) for item in decoder.feed(data[start : start + (256 << 10)])]

    return read


def by_answer(data):
    """Return a function that reads `data` like the response of a Raft server."""

    def read():
        decoder = ResponseDecoder()
        decoder.expect(PreVoteRequest)
        return [item for start in range(0, len(data), 256 << 10) for item in decoder.feed(data[start : start + (256 << 10)])]

    return read


def by_packet(data):
    return lambda: decode_packet(data)


def by_stream(data):
    return lambda: StreamDecoder().feed(data)


def by_snapshot(*frames):
    return lambda: list(snapshot.read(io.BytesIO(snapshot.MAGIC + b"".join(frames))))


def frame(body):
    """Frame any bytes like `encode_frame` does."""
    return struct.pack(">II", len(body), zlib.crc32(body)) + body


def by_command(data):
    return lambda: decode_command(data)


def by_publish(**fields):
    """Return a function that checks a publish like the publisher does."""
    message = Publish("t", b"", **fields)
    return lambda: enriched(message, b"")


def by_request(method, field):
    """Return a function that serves a request with control characters.

    Their `repr` is four times as long.
    """
    body = REFLECTION_REQUEST(**{field: long_text()}) if field != "service" else HEALTH_REQUEST(service=long_text())
    data = body.SerializeToString()
    return lambda: list(method.serve(iter([data]), None)) if method.kind == "bidi" else method.serve(data, None)


def long_text():
    """Return 31 MiB, only when a test runs: in memory, such inputs would slow down all other tests."""
    return "\x01" * (31 * MIB)


def packed_text():
    return b"\xdb" + struct.pack(">I", 31 * MIB) + long_text().encode()


def packed_extension():
    return b"\xc9" + struct.pack(">I", 31 * MIB) + b"\x07" + long_text().encode()


def empty_acks():
    return bytes((node_pb2.AckBatch.DESCRIPTOR.fields_by_name["acks"].number << 3 | 2, 0)) * (15 * MIB)


def unknown_fields():
    return b"\x78\x00" * (15 * MIB)  # field 15, a number


HEALTH_REQUEST, REFLECTION_REQUEST = message("grpc.health.v1.HealthCheckRequest"), message("grpc.reflection.v1.ServerReflectionRequest")
ASK_HEALTH = health_service(HealthBoard())["Check"]
ASK_REFLECTION = reflection_service(REFLECTION[0], ["a"])["ServerReflectionInfo"]

ODD_BYTES = b"\xdb" + struct.pack(">I", 1_000_000) + b"\xff" * 1_000_000

HOSTILE = {
    "JSON of empty lists over gRPC": lambda: by_grpc(b'{"data":' + LISTS + b"}"),
    "JSON of empty lists over HTTP": lambda: by_http(b'{"data":' + LISTS + b"}"),
    "JSON of lists without an end": lambda: by_grpc(b'{"data":' + b"[" * (16 * MIB)),
    "JSON of many strings": lambda: by_grpc(b'{"data":[' + b'"ab",' * (3 * MIB) + b'"ab"]}'),
    "JSON of many keys": lambda: by_grpc(b'{"headers":{' + b",".join(b'"%d":""' % n for n in range(MIB)) + b"}}"),
    "JSON of a long number": lambda: by_grpc(b'{"data":' + b"9" * (16 * MIB) + b"}"),
    "JSON of escapes alone": lambda: by_grpc(b'{"topic":"a","data":"' + rb"\u0041" * (5 * MIB) + b'"}'),
    "JSON of backslashes alone": lambda: by_grpc(b'{"topic":"a","data":"' + rb"\\" * (15 * MIB) + b'"}'),
    "JSON with a topic of 30 MiB": lambda: by_http(b'{"topic":"' + b"x" * (30 * MIB) + b'"}'),
    "JSON with headers that are a long list": lambda: by_http(b'{"topic":"a","headers":["' + b"x" * (30 * MIB) + b'"]}'),
    "protobuf of unknown fields": lambda: by_grpc(unknown_fields()),
    "protobuf of unknown fields in a header": lambda: by_grpc(b"\x22\x80\x80\x80\x0f" + unknown_fields()),
    "protobuf of many headers": lambda: by_grpc(
        client_pb2.PublishRequest(headers={str(n): "" for n in range(MIB // 2)}).SerializeToString()
    ),
    "protobuf of empty acknowledgements": lambda: by_node(node_pb2.AckBatch, empty_acks()),
    "a forwarded batch of lists in lists": lambda: by_forward(b"\x93\xa1t\x01" + lists_in_lists(100)),
    "a forwarded batch of empty maps": lambda: by_forward(b"\x93\xa1t\x01" + array(60_000, b"\x80" * 100)),
    "a forwarded batch of many headers": lambda: by_forward(
        encode_batch("t", 1, [[b"", None, {str(n): "" for n in range(60_000)}]] * 20).data
    ),
    "a log entry of lists in lists": lambda: by_log(b"\x93\xa1t\x01" + lists_in_lists(100)),
    "a log entry of two such batches": lambda: by_log(*[b"\x93\xa1t\x01" + lists_in_lists(100)] * 2),
    "a log entry whose format is a list": lambda: lambda: decode_timed(b"\x92" + lists_in_lists(100))[1],
    "a command of lists": lambda: lambda: decode_command(b"\x96\x01\xa1o" + lists_in_lists(100)),
    "a Raft message with an unknown list": lambda: by_raft(in_append(b"Unknown", array(16 * MIB, b"\x90"))),
    "a Raft message of lists in lists": lambda: by_raft(in_append(b"Entries", lists_in_lists(200))),
    "an entry that is a list of nothing": lambda: by_raft(in_append(b"Entries", b"\x91" + array(8 * MIB, b"\xc0"))),
    "an entry whose data are a list": lambda: by_raft(in_append(b"Entries", b"\x91\x81\xa4Data" + array(16 * MIB, b"\x90"))),
    "a gossip packet that expands": lambda: by_packet(encode_compressed(b"\x08" + bytes(8 * MIB))),
    "a gossip packet of many messages": lambda: by_packet(encode_compressed(encode_packet([encode_packet([b"\x08"] * 255)] * 80))),
    "a gossip stream of many members": lambda: by_stream(compressed_stream(PushPull(False, (MEMBER,) * 60_000))),
    "a gossip error that is no text": lambda: by_stream(encode_stream(Err("\\"), answer=True)[:1] + b"\x81\xa5Error" + ODD_BYTES),
    "an error of a Raft server that is no text": lambda: by_answer(ODD_BYTES + b"\xc0"),
    "a gossip stream that expands": lambda: by_stream(compressed_stream(User(bytes(20 * MIB)))),
    "a health check with a long name": lambda: by_request(ASK_HEALTH, "service"),
    "reflection of a long name": lambda: by_request(ASK_REFLECTION, "file_by_filename"),
    "a long message id": lambda: by_publish(message_id=long_text()),
    "a command whose format is a text": lambda: by_command(b"\x96" + packed_text() + b"\xa1o\xa1x\xa1x\x01\x01"),
    "a Raft message whose term is a text": lambda: by_raft(in_append(b"Term", packed_text())),
    "a Raft message whose term is an extension": lambda: by_raft(in_append(b"Term", packed_extension())),
    "a snapshot frame of lists in lists": lambda: by_snapshot(frame(b"\x92\x04" + lists_in_lists(100))),
    "a snapshot block of lists in lists": lambda: lambda: decode_block(b"\x92\x02" + lists_in_lists(100)),
}
# Most of these inputs have tens of megabytes, and take long to make. `make test` tries one for each kind of input.
SAMPLE = {
    "JSON of empty lists over gRPC",
    "JSON of empty lists over HTTP",
    "protobuf of unknown fields",
    "a forwarded batch of lists in lists",
    "a log entry of lists in lists",
    "a command of lists",
    "a Raft message of lists in lists",
    "a gossip packet of many messages",
    "a gossip error that is no text",
    "a long message id",
    "a snapshot frame of lists in lists",
}


@pytest.mark.parametrize("name", [name if name in SAMPLE else pytest.param(name, marks=pytest.mark.long) for name in HOSTILE])
def test_hostile_input_is_refused_before_it_blocks_the_interpreter(name):
    read = HOSTILE[name]()

    def refused():
        with contextlib.suppress(WireError, InvalidRequest, CallRefused):
            read()

    check_holds(refused)


@pytest.mark.parametrize("kind", [RequestDecoder, ResponseDecoder, StreamDecoder])
def test_a_refused_message_is_freed_without_the_garbage_collector(kind):
    """Otherwise each one needs new memory, whose page faults block the interpreter."""
    decoder = kind()
    for _ in range(2):
        with pytest.raises(WireError):
            decoder.feed(b"\xc1" * 100)
    reference = weakref.ref(decoder)
    del decoder
    assert reference() is None


PAYLOAD = bytes(range(256)) * (16 * MIB // 256)
TEXT = base64.b64encode(PAYLOAD).decode()


def wrapped(text):
    """Break the text into lines like the command `base64`."""
    return "\r\n".join(text[start : start + 76] for start in range(0, len(text), 76))


def test_server_with_an_overlong_name_is_refused():
    """The name would appear in responses and in the log."""
    with pytest.raises(WireError, match="ID: the name has"):
        by_raft(in_append(b"ID", packed_text()))()


@pytest.mark.parametrize("by", [by_grpc, by_http])
@pytest.mark.parametrize("broken", [str, wrapped], ids=["one line", "many lines"])
@pytest.mark.ci
def test_payload_of_16_mib_is_read_in_slices(by, broken):
    read = by(json.dumps({"topic": "größe", "data": broken(TEXT)}).encode())
    found = read()
    assert (found.topic, found.data) == ("größe", PAYLOAD)
    check_holds(read)


@pytest.mark.parametrize("size", [0, 1, 200_000, 16 * MIB])
def test_response_is_written_in_slices(size):
    """Over HTTP, and over gRPC together with another JSON field."""
    data = PAYLOAD[:size]
    writers = {
        "data": lambda: dump_json(OPERATIONS["read"].answer(data)),
        "result": lambda: cluster_json.write(client_pb2.ApplyReply(index=7, result=data), True),
    }
    for name, write in writers.items():
        document = json.loads(write())
        assert base64.b64decode(document.pop(name)) == data
        assert document == ({"index": 7} if name == "result" else {})
        check_holds(write)


def test_escaped_slash_is_accepted():
    """PHP escapes slashes."""
    read = by_grpc(json.dumps({"topic": "a", "data": TEXT}).replace("/", "\\/").encode())
    assert read().data == PAYLOAD


@pytest.mark.parametrize("ascii_only", [True, False])
def test_long_texts_with_any_characters_are_read(ascii_only):
    text = 'aß漢😀\\"\n' * 50_000
    document = {"topic": "t", "headers": {"long": text, "short": "x"}, "messageId": "m"}
    found = by_http(json.dumps(document, ensure_ascii=ascii_only).encode())()
    assert visible(found.headers) == {"long": text, "short": "x"}
    assert found.message_id == "m"


@pytest.mark.parametrize(
    "broken", [b"NaN", b"-Infinity", b'"' + b"x" * 70_000, b'"%b\x01"' % (b"x" * 70_000), b'"%b\\q"' % (b"x" * 70_000)]
)
def test_long_text_that_is_not_json_is_refused(broken):
    with pytest.raises(InvalidRequest, match="not JSON"):
        parse_object(b'{"data":"%b","more":%b}' % (b"x" * 70_000, broken))


@pytest.mark.parametrize(("first", "last", "instead"), [(len(TEXT) - 1, len(TEXT), ""), (100_000, 100_001, "*"), (65_532, 65_536, "QQ==")])
def test_invalid_base64_at_any_position_is_refused(first, last, instead):
    text = TEXT[:first] + instead + TEXT[last:]
    with pytest.raises(InvalidRequest, match="not base64"):
        by_http(json.dumps({"topic": "a", "data": text}).encode())()


HEADER = Header("n1", "127.0.0.1:1")


@pytest.mark.parametrize(
    "entries",
    [
        [LogEntry(n, 1, 0, b"x" * 100, b"", TIME) for n in range(1, 4097)],
        [LogEntry(n, 1, 0, b"x" * MIB, None, TIME) for n in range(1, 61)],
        [LogEntry(1, 1, 0, b"x" * (16 * MIB + 9000), b"", TIME)],
    ],
    ids=["4096 small entries", "60 entries of 1 MiB", "one entry of 16 MiB"],
)
def test_largest_requests_of_a_leader_are_read_in_slices(entries):
    read = by_raft(encode_request(AppendRequest(HEADER, 1, 0, 0, 0, tuple(entries))))
    (found,) = read()
    assert found.entries == tuple(entries)
    check_holds(read)


@pytest.mark.parametrize(
    "records",
    [
        [b"x" * 16] * 65_536,
        [b"x" * 1000] * 16_000,
        [PAYLOAD],
        [[PAYLOAD, "id", {"a": "b"}]],
        [[b"x" * 50, f"m{n}", {"a": "b"}] for n in range(20_000)],
    ],
    ids=["the most records", "16 MB of records", "one large record", "one with an id", "many with ids"],
)
def test_large_batches_are_read_in_slices(records):
    batch = encode_batch("t", 1, records)
    assert decode_forward(encode_forward(batch.data, False, 1, 1.0)).batch == batch
    assert decode_timed(encode_entry([batch.data]))[1] == [batch]
    assert decode_timed(encode_entry([batch.data] * 2))[1] == [batch] * 2
    check_holds(by_log(batch.data))


def test_limits_for_new_records_do_not_apply_to_the_log():
    """An earlier version may have written a record with more headers.

    It must stay readable, but new ones are refused.
    """
    batch = encode_batch("t", 1, [[b"", None, {str(n): "" for n in range(60_000)}]])
    assert decode_timed(encode_entry([batch.data]))[1] == [batch]
    with pytest.raises(WireError):
        decode_forward(encode_forward(batch.data, False, 1, 1.0))


def test_large_command_is_read():
    command = decode_command(encode_command("o", PAYLOAD, b"12345678", 7))
    assert command.data == PAYLOAD


def test_large_request_between_nodes_is_read():
    request = node_pb2.FollowRequest(cursors=[node_pb2.TopicCursor(topic=f"topic-{n}" * 4, next_seq=n) for n in range(50_000)])
    assert parse_protobuf(node_pb2.FollowRequest, request.SerializeToString()) == request
    assert cluster_pb2.AppSyncRequest(topic="t", data=PAYLOAD) == cluster_json.read(
        cluster_pb2.AppSyncRequest, cluster_pb2.AppSyncRequest(topic="t", data=PAYLOAD).SerializeToString()
    )


def test_expanding_datagram_costs_little_time():
    """A datagram of 2,780 bytes once took 0.1 s."""
    for packet in (
        encode_compressed(b"\x08" + bytes(8 * MIB)),
        encode_compressed(encode_packet([encode_packet([b"\x02\x80"] * 255)] * 80)),
    ):
        times = []
        for _ in range(5):
            began = time.thread_time()
            with contextlib.suppress(WireError):
                decode_packet(packet)
            times.append(time.thread_time() - began)
        assert min(times) < scaled(0.025)

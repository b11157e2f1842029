"""The Raft codec: round trips, any chunk sizes, and random input."""

from __future__ import annotations

import random
from unittest import mock

import attrs
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from coterie.proto import raft_codec
from coterie.proto.errors import WireError
from coterie.proto.gomsgpack import StructReader, pack, time_from_unix
from coterie.proto.raft_codec import (
    _decode_entry,
    _decode_usual,
    decode_configuration,
    decode_entries,
    decode_request,
    decode_response,
    encode_configuration,
    encode_request,
    encode_response,
    entry_structs,
)
from coterie.proto.raft_messages import (
    COMMAND,
    AppendRequest,
    AppendResponse,
    Configuration,
    Header,
    LogEntry,
    PreVoteRequest,
    PreVoteResponse,
    RpcError,
    Server,
    SnapshotRequest,
    SnapshotResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)
from coterie.proto.raft_stream import RequestDecoder, ResponseDecoder, SnapshotData
from tests.support.campaigns import share
from tests.support.wire.random_input import decode_or_refuse, mutated
from tests.support.wire.vectors import RAFT

uints = st.integers(0, 2**64 - 1)
texts = st.text(max_size=40)
blobs = st.none() | st.binary(max_size=300)
times = st.just(b"") | st.integers(-(2**62), 2**62).map(time_from_unix)
headers = st.builds(Header, texts, texts, st.integers(0, 3))
entries = st.builds(LogEntry, uints, uints, st.integers(0, 255), blobs, blobs, times)
servers = st.builds(Server, texts, texts, st.integers(-(2**63), 2**63 - 1))

append_requests = st.builds(AppendRequest, headers, uints, uints, uints, uints, st.none() | st.lists(entries, max_size=20).map(tuple))
other_requests = st.one_of(
    st.builds(VoteRequest, headers, uints, uints, uints, st.booleans()),
    st.builds(PreVoteRequest, headers, uints, uints, uints),
    st.builds(TimeoutNowRequest, headers, uints),
)
conflicts = st.none() | st.tuples(uints, uints)
responses = {
    AppendRequest: st.builds(AppendResponse, headers, uints, uints, st.booleans(), st.booleans(), conflicts, uints, uints),
    VoteRequest: st.builds(VoteResponse, headers, uints, st.booleans()),
    PreVoteRequest: st.builds(PreVoteResponse, headers, uints, st.booleans()),
    TimeoutNowRequest: st.builds(TimeoutNowResponse, headers),
    SnapshotRequest: st.builds(SnapshotResponse, headers, uints, st.booleans()),
}


@st.composite
def snapshots(draw):
    data = draw(st.binary(max_size=200))
    peers = draw(st.none() | st.lists(st.binary(max_size=20), max_size=3).map(tuple))
    request = SnapshotRequest(
        draw(headers), draw(uints), draw(uints), draw(uints), draw(st.binary(max_size=60)), draw(uints), len(data), peers
    )
    return [request, SnapshotData(data, last=True)]


@st.composite
def answers(draw):
    kind = draw(st.sampled_from(list(responses)))
    body = draw(responses[kind])
    return kind, draw(st.sampled_from([body, RpcError("refused", body), RpcError("refused")]))


def cut(data: bytes, seed: int) -> list[bytes]:
    """Split the data into pieces of random sizes, some of them empty."""
    chance = random.Random(seed)
    marks = sorted(chance.randrange(len(data) + 1) for _ in range(chance.randrange(1, 30)))
    return [data[start:end] for start, end in zip([0, *marks], [*marks, len(data)], strict=True)]


def joined(messages):
    """Join the pieces of each snapshot, which the network may split anywhere."""
    whole, pending = [], b""
    for message in messages:
        if isinstance(message, SnapshotData):
            pending += message.chunk
            if not message.last:
                continue
            message, pending = SnapshotData(pending, last=True), b""
        whole.append(message)
    return whole


def encoded(messages) -> bytes:
    return b"".join(m.chunk if isinstance(m, SnapshotData) else encode_request(m) for m in messages)


def encode_entries(entries):
    return pack(entry_structs(entries))


@settings(deadline=None)
@given(st.lists(st.one_of(append_requests.map(lambda r: [r]), other_requests.map(lambda r: [r]), snapshots()), max_size=4), st.integers())
@pytest.mark.ci
def test_requests_are_decoded_from_chunks_of_any_size(runs, seed):
    sent = [message for run in runs for message in run]
    decoder = RequestDecoder()
    assert joined(message for chunk in cut(encoded(sent), seed) for message in decoder.feed(chunk)) == sent


@settings(deadline=None)
@given(st.lists(answers(), max_size=5), st.integers())
def test_responses_are_decoded_in_order_from_chunks_of_any_size(sent, seed):
    decoder = ResponseDecoder()
    for kind, _ in sent:
        decoder.expect(kind)
    data = b"".join(encode_response(answer) for _, answer in sent)
    assert [answer for chunk in cut(data, seed) for answer in decoder.feed(chunk)] == [answer for _, answer in sent]


@settings(deadline=None)
@given(st.lists(servers, max_size=20).map(tuple).map(Configuration))
def test_configurations_survive_encoding_and_decoding(configuration):
    assert decode_configuration(encode_configuration(configuration)) == configuration


@settings(deadline=None)
@given(append_requests)
def test_a_request_contains_its_entries_as_one_array(request):
    assert b"\xa7Entries" + encode_entries(request.entries) + b"\xa2ID" in encode_request(request)


@settings(deadline=None)
@given(
    st.lists(
        st.builds(LogEntry, uints, uints, st.integers(0, 5), blobs, blobs, st.integers(0, 2**62).map(time_from_unix)),
        min_size=1,
        max_size=30,
    )
)
def test_fast_decoder_of_entries_agrees_with_the_general_one(batch):
    # A field with the name of the time needs the general decoder. The next test covers that.
    assume(not any(b"AppendedAt" in (field or b"") for entry in batch for field in (entry.data, entry.extensions)))
    segment = encode_entries(batch)
    fast = _decode_usual(segment, len(batch))
    assert fast is not None
    assert all(type(entry) is LogEntry for entry in fast)
    reader = StructReader(segment, "entries")
    assert fast == tuple(batch) == tuple(_decode_entry(reader) for _ in range(reader.array(b"")))


def test_name_of_the_time_inside_the_data_does_no_harm():
    batch = (
        LogEntry(1, 1, 0, b"AppendedAt", None, time_from_unix(1)),
        LogEntry(2, 1, 0, b"AppendedAt\xc4\x0f", b"AppendedAt\xaf", time_from_unix(2)),
    )
    assert decode_entries(encode_entries(batch)) == batch


@pytest.mark.parametrize("hint", [b"\xc0", b"\x05", b"\x91\x01", b"\x93\x01\x02\x03", b"\x92\x01\xff", b"\x92\x01\x90", b"\xa2no", b"\x80"])
def test_malformed_conflict_hint_is_ignored(hint):
    decoder = ResponseDecoder()
    decoder.expect(AppendRequest)
    (answer,) = decoder.feed(b"\xa0\x82\xafCoterieConflict" + hint + b"\xa4Term\x07")
    assert answer == AppendResponse(Header("", "", 0), 7, 0, success=False)


def test_keys_are_sorted_like_those_of_go():
    answer = encode_response(AppendResponse(Header("a", "b"), 1, 2, success=False, conflict=(3, 4)))
    names = [b"Addr", b"CoterieConflict", b"ID", b"LastLog", b"NoRetryBackoff", b"ProtocolVersion", b"Success", b"Term"]
    places = [answer.index(name) for name in names]
    assert names == sorted(names)
    assert places == sorted(places)


def test_unexpected_response_is_refused():
    decoder = ResponseDecoder()
    decoder.expect(VoteRequest)
    answer = RAFT["rv_response"].raw
    assert len(decoder.feed(answer)) == 1
    with pytest.raises(WireError, match="without a request"):
        decoder.feed(answer)


@pytest.mark.parametrize("empty", [b"\xa0\xc0", b"\xc0\xc0", b"\xc4\x00\xc0", b"\xd9\x00\xc0"])
def test_nil_response_is_read_as_zeros(empty):
    decoder = ResponseDecoder()
    decoder.expect(TimeoutNowRequest)
    assert decoder.feed(empty) == [TimeoutNowResponse(Header("", "", 0))]


REQUEST_BYTES = [vector.raw for vector in RAFT.values() if vector.direction.startswith("request")]
RESPONSE_BYTES = [vector.raw for vector in RAFT.values() if vector.direction == "response"]


@settings(deadline=None, max_examples=share(400))
@given(st.binary(max_size=300) | mutated(REQUEST_BYTES))
def test_random_requests_raise_only_wire_error(data):
    decode_or_refuse(RequestDecoder().feed, data)


@settings(deadline=None, max_examples=share(400))
@given(st.binary(max_size=300) | mutated(RESPONSE_BYTES), st.sampled_from(list(responses)))
def test_random_responses_raise_only_wire_error(data, kind):
    decoder = ResponseDecoder()
    for _ in range(4):
        decoder.expect(kind)
    decode_or_refuse(decoder.feed, data)


@settings(deadline=None, max_examples=share(200))
@given(st.binary(max_size=200))
def test_random_configurations_raise_only_wire_error(data):
    decode_or_refuse(decode_configuration, data)


def decoded(decode, *arguments):
    """Return the decoded value, or "refused"."""
    try:
        return decode(*arguments)
    except WireError:
        return "refused"


@settings(deadline=None, max_examples=share(600))
@given(mutated([data[1:] for data in REQUEST_BYTES if data[0] == 0]))
def test_fast_decoder_of_requests_agrees_with_the_general_one(body):
    fast = decoded(decode_request, 0, body)
    with mock.patch.object(raft_codec, "SMALL", -1):
        assert fast == decoded(decode_request, 0, body)


LARGE_ENTRY = AppendRequest(Header("n1", "h:1"), 2, 6, 2, 5, (LogEntry(7, 2, COMMAND, b"Data" * 100, None, time_from_unix(1)),))


@settings(deadline=None, max_examples=share(600))
@given(mutated([encode_request(LARGE_ENTRY)[1:]]))
def test_fast_decoder_of_large_entries_agrees_with_the_general_one(body):
    with mock.patch.object(raft_codec, "SMALL", 300):
        fast = decoded(decode_request, 0, body)
    with mock.patch.object(raft_codec, "SMALL", -1):
        assert fast == decoded(decode_request, 0, body)


def test_request_with_a_large_entry_takes_the_fast_decoder():
    for size in (5000, 100_000):
        request = attrs.evolve(LARGE_ENTRY, entries=(LogEntry(7, 2, COMMAND, b"x" * size, b"extension", time_from_unix(1)),))
        body = encode_request(request)[1:]
        with mock.patch.object(raft_codec, "StructReader", side_effect=AssertionError):
            assert decode_request(0, body) == decode_request(0, bytearray(body)) == request


@settings(deadline=None, max_examples=share(600))
@given(mutated([data[1:] for data in RESPONSE_BYTES if data[:1] == b"\xa0"]))
def test_fast_decoder_of_responses_agrees_with_the_general_one(body):
    fast = decoded(decode_response, AppendRequest, body)
    with mock.patch.object(raft_codec, "SMALL", -1):
        assert fast == decoded(decode_response, AppendRequest, body)


def test_usual_messages_take_the_fast_decoder():
    entry = LogEntry(7, 2, COMMAND, b"x", None, time_from_unix(1))
    for entries in ((entry,), (), None):
        assert raft_codec.usual_append_request(encode_request(AppendRequest(Header("n1", "h:1"), 2, 6, 2, 5, entries))[1:]) is not None
    assert raft_codec.usual_append_response(encode_response(AppendResponse(Header("n1", "h:1"), 2, 6, True))[1:]) is not None

"""The Raft codec, compared with messages of running Go nodes."""

from __future__ import annotations

import pytest

from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration, encode_configuration, encode_request, encode_response
from coterie.proto.raft_messages import AppendRequest
from coterie.proto.raft_stream import RequestDecoder, ResponseDecoder, SnapshotData
from tests.support.wire.vectors import RAFT, Vector, asked, configuration, request, response

CONFIGURATIONS = [v for v in RAFT.values() if v.name.startswith("configuration")]
RESPONSES = [v for v in RAFT.values() if v.direction == "response"]
REQUESTS = [v for v in RAFT.values() if v.direction.startswith("request")]

# Go's decoder accepts a nil entry, and then its node crashes. Coterie refuses it.
NIL_ENTRY = {"ae_nil_entry_request", "tolerance_entry_nil", "CRASH_nil_entry"}
REFUSED = [v for v in REQUESTS if "connection closed" in v.note or v.name in NIL_ENTRY]
TAKEN = [v for v in REQUESTS if v not in REFUSED]
# Messages whose encoding equals Go's. Excluded are those that Go only reads, and an optional format of the time.
WRITTEN = [v for v in TAKEN if not v.name.startswith("tolerance") and not ("newtimeformat" in v.name and "zero" not in v.name)]


def by_name(vector: Vector) -> str:
    return vector.name


def whole(vector: Vector) -> list[object]:
    decoded = vector.decoded if isinstance(vector.decoded, list) else [vector.decoded]
    expected: list[object] = [request(one) for one in decoded]
    if "stream" in decoded[0]:
        expected.append(SnapshotData(bytes.fromhex(decoded[0]["stream"][4:]), last=True))
    return expected


def test_all_vectors_are_present():
    assert (len(REFUSED), len(TAKEN), len(RESPONSES), len(CONFIGURATIONS)) == (18, 100, 33, 10)


@pytest.mark.parametrize("vector", TAKEN, ids=by_name)
def test_requests_that_go_accepts_are_decoded_the_same(vector):
    assert RequestDecoder().feed(vector.raw) == whole(vector)


@pytest.mark.parametrize("vector", REFUSED, ids=by_name)
def test_input_that_go_refuses_or_crashes_on_is_refused(vector):
    decoder = RequestDecoder()
    with pytest.raises(WireError) as refusal:
        decoder.feed(vector.raw)
    with pytest.raises(WireError, match="^" + str(refusal.value).split("(")[0].split("[")[0]):
        decoder.feed(RAFT["ae_heartbeat_request"].raw)


@pytest.mark.parametrize("vector", WRITTEN, ids=by_name)
def test_encoded_requests_equal_those_of_go(vector):
    messages = RequestDecoder().feed(vector.raw)
    assert b"".join(m.chunk if isinstance(m, SnapshotData) else encode_request(m) for m in messages) == vector.raw


@pytest.mark.parametrize("vector", RESPONSES, ids=by_name)
def test_responses_are_decoded_and_encoded_like_go(vector):
    kind = asked(vector)
    decoded = vector.decoded if isinstance(vector.decoded, list) else [vector.decoded]
    decoder = ResponseDecoder()
    for _ in decoded:
        decoder.expect(kind)
    answers = decoder.feed(vector.raw)
    assert answers == [response(kind, one) for one in decoded]
    assert b"".join(map(encode_response, answers)) == vector.raw


@pytest.mark.parametrize("vector", CONFIGURATIONS, ids=by_name)
def test_configurations_are_decoded_and_encoded_like_go(vector):
    found = decode_configuration(vector.raw)
    assert found == configuration(vector.decoded)
    if vector.name != "configuration_empty_slice":  # an empty slice means the same as nil, which coterie writes
        assert encode_configuration(found) == vector.raw


@pytest.mark.parametrize("name", ["CRASH_configuration_garbage", "CRASH_configuration_nil_data"])
def test_configuration_that_crashes_a_go_follower_is_refused(name):
    (append,) = RequestDecoder().feed(RAFT[name].raw)
    assert isinstance(append, AppendRequest)
    assert append.entries is not None
    with pytest.raises(WireError, match="configuration"):
        decode_configuration(append.entries[0].data or b"")


@pytest.mark.parametrize("rpc", [5, 6, 127, 244, 255])
def test_unknown_rpc_closes_the_connection(rpc):
    with pytest.raises(WireError, match=f"RPC byte {rpc}"):
        RequestDecoder().feed(bytes((rpc,)))

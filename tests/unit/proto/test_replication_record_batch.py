"""The codecs of record batches and forwarded batches."""

from __future__ import annotations

import contextlib

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import Publish
from coterie.actors.replication.publish_checks import check_data, check_topic, enriched
from coterie.proto.errors import WireError
from coterie.proto.forwarding import decode_answer, decode_forward, encode_answer, encode_forward
from coterie.proto.record_batch import decode_batch, decode_patiently, decode_timed, encode_batch, encode_entry, kind_of

names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=60)
headers = st.none() | st.dictionaries(names, names, max_size=3)
rich = st.tuples(st.binary(max_size=40), st.none() | names, headers).map(list)
records = st.lists(st.binary(max_size=300) | rich, min_size=1, max_size=20)
batches = st.builds(encode_batch, names, st.integers(0, 2**63 - 1), records)


@given(st.lists(batches, min_size=1, max_size=20))
def test_entry_decodes_to_the_packed_batches_with_their_bytes(made):
    data = encode_entry([batch.data for batch in made])
    assert kind_of(data) == "batch"
    assert decode_timed(data)[1] == made
    assert [decode_batch(batch.data) for batch in made] == made


@given(st.lists(batches, min_size=1, max_size=20), st.none() | st.integers(0, 2**63 - 1))
def test_entry_with_commands_of_the_shared_state_keeps_its_log_time(made, log_time):
    data = encode_entry([batch.data for batch in made], log_time, shared=True)
    assert (kind_of(data), data[0] == 0xDC or data[1] == 4) == ("batch", True)
    assert decode_timed(data) == (log_time, made)


@given(st.integers(-(2**70), 2**70), st.lists(st.binary(max_size=9), min_size=1, max_size=3))
def test_wrong_clock_still_makes_a_valid_batch(time, made):
    batch = encode_batch("t", time, made)
    assert decode_batch(batch.data) == batch
    assert batch.time == sorted((0, time, 2**63 - 1))[1]


anything = st.text(max_size=300) | st.integers() | st.none() | st.binary(max_size=3)


@given(anything, st.binary(max_size=9), anything, st.none() | st.dictionaries(anything, anything, max_size=70), st.integers())
def test_every_accepted_publish_makes_a_valid_batch(topic, data, message_id, some, time):
    with contextlib.suppress(InvalidRequest):
        record, _ = enriched(Publish(topic, data, message_id=message_id, headers=some), check_data(data))
        batch = encode_batch(check_topic(topic), time, [record])
        assert decode_batch(batch.data) == batch


def test_format_matches_the_documentation():
    plain = encode_batch("t", 7, [b"ab"])
    assert encode_entry([plain.data]) == bytes.fromhex("92 01 93 a1 74 07 91 c4 02 6162")
    whole = encode_batch("t", 7, [[b"ab", "id", {"k": "v"}]])
    assert whole.data == bytes.fromhex("93 a1 74 07 91 93 c4 02 6162 a2 6964 81 a1 6b a1 76")
    assert encode_entry([plain.data], shared=True) == bytes.fromhex("93 04 c0 93 a1 74 07 91 c4 02 6162")
    many = encode_entry([plain.data] * 15)
    assert many[:4] == bytes.fromhex("dc 0010 01") and len(decode_timed(many)[1]) == 15


@pytest.mark.parametrize(
    "value",
    [
        [], [1], [2, ["t", 0, [b""]]], [True, ["t", 0, [b""]]], ["1", ["t", 0, [b""]]], {"a": 1}, [1, "t"], [1, ["t", 0]], [1, ["t", 0, []]],
        [1, ["", 0, [b""]]], [1, ["x" * 256, 0, [b""]]], [1, [b"t", 0, [b""]]], [1, ["t", -1, [b""]]], [1, ["t", 1.5, [b""]]], [1, ["t", True, [b""]]],
        [1, ["t", 2**63, [b""]]], [1, ["t", 0, ["text"]]], [1, ["t", 0, [None]]], [1, ["t", 0, [[b"x"]]]], [1, ["t", 0, [["x", None, None]]]],
        [1, ["t", 0, [[b"x", b"id", None]]]], [1, ["t", 0, [[b"x", "", None]]]], [1, ["t", 0, [[b"x", "i" * 256, None]]]],
        [4, ["t", 0, [b""]]], [4, -1, ["t", 0, [b""]]], [2, None, ["t", 0, [b""]]], [4, None],
        [1, ["t", 0, [[b"x", None, {"a": 1}]]]], [1, ["t", 0, [[b"x", None, [1]]]]], [1, ["t", 0, [b"x"], 0]],
    ],
)  # fmt: skip
def test_malformed_entry_is_refused(value):
    with pytest.raises(WireError):
        decode_timed(msgpack.packb(value))[1]


@pytest.mark.parametrize("tail", [b"\x00", b"\xc1", b"\x92"])
def test_trailing_bytes_are_refused(tail):
    data = encode_entry([encode_batch("t", 0, [b"x"]).data])
    with pytest.raises(WireError):
        decode_timed(data + tail)[1]
    with pytest.raises(WireError):
        decode_batch(encode_batch("t", 0, [b"x"]).data + tail)


def test_claimed_length_reserves_no_memory():
    for bomb in (
        b"\xdd\xff\xff\xff\xff\x01",
        b"\x92\x01\xdd\xff\xff\xff\xff",
        b"\x92\x01\x93\xa1t\x00\xdd\x7f\xff\xff\xff",
        b"\x92\x01" + b"\xdd\x00\x00\xff\xff" * 600,
    ):
        with pytest.raises(WireError):
            decode_timed(bomb)[1]


@pytest.mark.parametrize(
    ("data", "kind"), [(b"", "unknown"), (b'{"Op":"AddNode"}', "roster"), (b"\x00", "unknown"), (b"\xc1", "unknown"), (b"\xdd", "batch")]
)
def test_first_byte_determines_the_kind(data, kind):
    assert kind_of(data) == kind


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_wire_error(data):
    for decode in (decode_timed, decode_batch, decode_forward, decode_answer):
        with contextlib.suppress(WireError):
            decode(data)


@given(st.lists(batches, min_size=1, max_size=3), st.data())
def test_mutated_entry_is_valid_or_raises_wire_error(made, data):
    entry = bytearray(encode_entry([batch.data for batch in made]))
    for _ in range(data.draw(st.integers(1, 4))):
        entry[data.draw(st.integers(0, len(entry) - 1))] = data.draw(st.integers(0, 255))
    try:
        found = decode_timed(bytes(entry))[1]
    except WireError:
        return
    assert b"".join(batch.data for batch in found) == bytes(entry[-sum(len(b.data) for b in found) :])


def decoded_or_none(decode, data):
    try:
        return decode(data)
    except WireError:
        return None


@given(batches, st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), max_size=4), st.binary(max_size=3), st.integers(0, 9))
def test_fast_decoder_agrees_with_the_general_one(batch, changes, tail, cut):
    data = bytearray(encode_entry([batch.data]))
    for at, value in changes:
        data[2 + at % (len(data) - 2)] = value
    whole = bytes(data[: len(data) - cut] + tail if cut else data + tail)
    assert decoded_or_none(decode_timed, whole) == decoded_or_none(decode_patiently, whole)
    if whole.startswith(b"\x92\x01"):
        found = decoded_or_none(decode_timed, whole)
        assert decoded_or_none(decode_batch, whole[2:]) == (found[1][0] if found else None)


@pytest.mark.parametrize(
    "value",
    ["t", 7, None, b"t", msgpack.ExtType(5, b"x"), msgpack.Timestamp(1), {"a": 1}, {1: 2}, ["t", 0, [b"x"] * 65_536], ["t", 0, [b"x"] * 65_537]],
)  # fmt: skip
def test_fast_decoder_agrees_on_unusual_values(value):
    data = b"\x92\x01" + msgpack.packb(value)
    assert decoded_or_none(decode_timed, data) == decoded_or_none(decode_patiently, data)


@given(batches, st.booleans(), st.integers(0, 2**32 - 1), st.floats(0, 4_000_000))
def test_forwarded_batch_survives_encoding_and_decoding(batch, early, epoch, wait):
    found = decode_forward(encode_forward(batch.data, early, epoch, wait))
    assert (found.batch, found.early, found.epoch) == (batch, early, epoch)
    assert abs(found.wait - wait) <= 0.002


@given(
    st.integers(0, 2**63),
    st.integers(0, 2**63),
    st.dictionaries(st.integers(0, 65_535), st.tuples(st.integers(1, 2**63), st.integers(1, 2**63)), max_size=9),
)
def test_response_survives_encoding_and_decoding(index, first_seq, duplicates):
    assert decode_answer(encode_answer(index, first_seq, duplicates)) == (index, first_seq, duplicates)


@pytest.mark.parametrize("value", [1, [1, 2], [1, 2, 3], [1, 2, [[1, 2]]], ["1", 2, []], [1, -2, []], [1, 2, [[0, "1", 1]]], [1, True, []]])
def test_malformed_response_is_refused(value):
    with pytest.raises(WireError):
        decode_answer(msgpack.packb(value))


def test_error_about_an_invalid_format_lists_all_formats_of_batches() -> None:
    with pytest.raises(WireError, match="format 0; this version can read batches of the formats 1, 2, 4 and 15"):
        decode_timed(b"\x92\x00\x90")


def test_error_about_a_forward_lists_all_its_formats() -> None:
    forward = encode_forward(encode_batch("orders", 0, [b"42"]).data, False, 0, 0.0)
    with pytest.raises(WireError, match="forward: format 9, flags 0; this version supports only the formats 1, 3 and 5, and their flags"):
        decode_forward(b"\x09" + forward[1:])

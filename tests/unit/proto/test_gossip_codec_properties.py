"""The gossip codec: round trips, any chunk sizes, limits, and random input."""

from __future__ import annotations

import ipaddress
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.proto.errors import WireError
from coterie.proto.gossip_codec import COMPOUND_PARTS, decode_packet, encode_message, encode_packet
from coterie.proto.gossip_messages import Ack, Alive, Dead, Err, IndirectPing, Nack, NodeState, Ping, PushPull, Suspect, User
from coterie.proto.gossip_security import PLAIN, Security
from coterie.proto.gossip_stream import StreamDecoder, encode_stream
from tests.support.campaigns import share
from tests.support.wire.go_gossip import compressed_packet, compressed_stream, encode_compressed
from tests.support.wire.random_input import decode_or_refuse, mutated
from tests.support.wire.vectors import MEMBERLIST

KEY = b"0123456789abcdef"
RINGS = [PLAIN, Security(b"blue"), Security(b"", (KEY,)), Security(b"blue", (KEY, b"x" * 32))]

uint32 = st.integers(0, 2**32 - 1)
ports = st.integers(0, 2**16 - 1)
names = st.text(max_size=30)
ips = st.ip_addresses().filter(lambda ip: ip.version == 4 or ip.ipv4_mapped is None).map(str)
sources = ips | st.just("")
metas = st.binary(max_size=600)
vsns = st.binary(min_size=6, max_size=6)
packet_messages = st.one_of(
    st.builds(Ping, uint32, names, sources, ports, names),
    st.builds(IndirectPing, uint32, ips, ports, names, st.booleans(), sources, ports, names),
    st.builds(Ack, uint32, st.binary(max_size=100)),
    st.builds(Nack, uint32),
    st.builds(Suspect, uint32, names, names),
    st.builds(Alive, uint32, names, ips, ports, metas, vsns),
    st.builds(Dead, uint32, names, names),
    st.builds(User, st.binary(max_size=300)),
)
nodes = st.builds(NodeState, names, ips, ports, metas, uint32, st.integers(0, 3), vsns)
stream_messages = st.one_of(
    st.builds(PushPull, st.booleans(), st.lists(nodes, max_size=6).map(tuple), st.binary(max_size=300)),
    st.builds(Ping, uint32, names, sources, ports, names),
    st.builds(Ack, uint32, st.binary(max_size=100)),
    st.builds(User, st.binary(max_size=300)),
    st.builds(Err, names),
)
rings = st.sampled_from(RINGS)


@settings(deadline=None)
@given(st.lists(packet_messages, min_size=1, max_size=8), st.booleans(), rings, st.booleans())
def test_packets_survive_encoding_and_decoding(sent, crc, security, compress):
    packet = decode_packet((compressed_packet if compress else encode_packet)(sent, crc, security), security)
    assert list(packet.messages) == sent
    assert packet.errors == ()


def test_packet_with_more_than_255_messages_is_refused():
    sent = [Nack(number) for number in range(COMPOUND_PARTS + 1)]
    with pytest.raises(ValueError, match="got 256"):
        encode_packet(sent)


def test_message_above_64_kib_raises_value_error():
    with pytest.raises(ValueError, match="got 65537"):
        encode_packet([User(bytes(65_536)), Nack(1)])


@settings(deadline=None)
@given(stream_messages, rings, st.booleans(), st.booleans(), st.integers())
def test_streams_are_decoded_from_chunks_of_any_size(sent, security, answer, compress, seed):
    data = (compressed_stream if compress else encode_stream)(sent, security, answer)
    decoder, chance, found = StreamDecoder(security, answer), random.Random(seed), None
    while data:
        assert found is None
        with pytest.raises(WireError, match="cut off"):
            decoder.finish()
        size = chance.choice((0, 1, 2, 7, 64, len(data)))
        found, data = decoder.feed(data[:size]), data[size:]
    assert found == sent
    decoder.finish()
    assert decoder.feed(b"whatever comes after it") == sent


@given(st.integers(0, 2**32 - 1))
def test_ipv4_address_in_16_bytes_is_read_as_ipv4(number):
    text = str(ipaddress.IPv4Address(number))
    usual = encode_message(Alive(1, "a", text, 1))
    assert encode_message(Alive(1, "a", f"::ffff:{text}", 1)) == usual
    mapped = usual.replace(
        b"\xa4Addr\xa4" + number.to_bytes(4, "big"), b"\xa4Addr\xb0" + bytes(10) + b"\xff\xff" + number.to_bytes(4, "big")
    )
    assert decode_packet(mapped).messages == (Alive(1, "a", text, 1),)


@pytest.mark.parametrize("size", [0, 1, 3, 5, 7, 12])
def test_version_array_of_another_length_is_refused_with_the_member(size):
    with pytest.raises(ValueError, match="exactly 6"):
        encode_message(Alive(1, "a", "10.0.0.1", 1, b"", bytes(size)))
    good = encode_message(Alive(1, "short", "10.0.0.1", 1))
    bad = good.replace(b"\xa3Vsn\xa6" + bytes((1, 5, 2, 0, 0, 0)), b"\xa3Vsn" + bytes((0xA0 + size,)) + bytes(size))
    with pytest.raises(WireError, match=f"member 'short': {size} bytes"):
        decode_packet(bad)
    packet = decode_packet(encode_packet([Nack(7), bad]))
    assert packet.messages == (Nack(7),)
    assert "short" in packet.errors[0]


def test_version_array_of_integers_is_accepted():
    good = encode_message(Alive(1, "a", "10.0.0.1", 1))
    assert decode_packet(good.replace(b"\xa3Vsn\xa6", b"\xa3Vsn\x96")).messages == (Alive(1, "a", "10.0.0.1", 1),)


@pytest.mark.parametrize(("label", "keys"), [(b"x" * 256, ()), (b"", (b"short",)), (b"", (KEY, b"x" * 33))])
def test_invalid_label_or_key_is_refused(label, keys):
    with pytest.raises(ValueError, match=r"got 256|keys"):
        Security(label, keys)


def test_keys_are_not_in_the_repr():
    assert "0123" not in repr(Security(b"blue", (KEY,)))


PACKETS = [vector.raw for vector in MEMBERLIST.values() if vector.transport == "udp"]
STREAMS = [vector.raw for vector in MEMBERLIST.values() if vector.transport == "tcp"]


@settings(deadline=None, max_examples=share(400))
@given(st.binary(max_size=300) | mutated(PACKETS), rings)
def test_random_packets_raise_only_wire_error(data, security):
    decode_or_refuse(decode_packet, data, security)


@settings(deadline=None, max_examples=share(200))
@given(st.binary(max_size=300) | mutated(PACKETS), rings)
def test_random_encrypted_packets_raise_only_wire_error(data, security):
    sealed = security.seal(data, security.label) if security.encrypts else data
    decode_or_refuse(decode_packet, security.header() + sealed, security)
    decode_or_refuse(decode_packet, encode_compressed(data))


@settings(deadline=None, max_examples=share(400))
@given(st.binary(max_size=300) | mutated(STREAMS), rings, st.booleans())
def test_random_streams_raise_only_wire_error(data, security, answer):
    decode_or_refuse(StreamDecoder(security, answer).feed, data)

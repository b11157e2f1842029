"""The gossip codec, compared with packets and streams of running Go nodes."""

from __future__ import annotations

import pytest

from coterie.proto import lzw
from coterie.proto.errors import WireError
from coterie.proto.gossip_codec import decode_compressed, decode_packet, encode_packet
from coterie.proto.gossip_messages import Alive, Ping, PushPull, User
from coterie.proto.gossip_security import Security
from coterie.proto.gossip_stream import StreamDecoder, encode_stream
from tests.support.wire.go_gossip import compressed_packet, compressed_stream, encode_compressed, seal
from tests.support.wire.vectors import MEMBERLIST, Vector, messages

KEY = b"0123456789abcdef"
SEALED = [v for v in MEMBERLIST.values() if v.name.startswith("encrypt_")]
COMPRESSED = [v for v in MEMBERLIST.values() if v.name.startswith("compress_")]
PACKETS = [v for v in MEMBERLIST.values() if v.direction == "go->go" and v.transport == "udp"]
STREAMS = [v for v in MEMBERLIST.values() if v.direction == "go->go" and v.transport == "tcp"]
UNUSUAL = [v for v in MEMBERLIST.values() if v.name.startswith("unusual_")]

# Go sends these, and coterie only reads them: an IPv4 address in 16 bytes, and encryption version 0.
ONLY_READ = "ffff7f000001", "enc0"


def by_name(vector: Vector) -> str:
    return vector.name


def security(vector: Vector, nonce: bytes = bytes(12)) -> Security:
    """Return the label and keys that the vector's name implies."""
    label = b"lbl" if "label" in vector.name else b""
    keys = (KEY,) if vector.name.startswith(("enc0", "enc1")) else ()
    return Security(label, keys, nonce=lambda size: nonce[:size])


def writable(vector: Vector) -> bool:
    return not any(mark in vector.name or mark in str(vector.decoded) for mark in ONLY_READ)


def test_all_vectors_are_present():
    assert [len(group) for group in (SEALED, COMPRESSED, PACKETS, STREAMS, UNUSUAL)] == [10, 5, 80, 31, 51]
    assert sum(map(writable, PACKETS)) == 70
    assert sum(map(writable, STREAMS)) == 25


@pytest.mark.parametrize("vector", PACKETS, ids=by_name)
def test_packets_of_go_are_decoded(vector):
    packet = decode_packet(vector.raw, security(vector))
    assert list(packet.messages) == messages(vector.decoded)
    assert packet.errors == ()


@pytest.mark.parametrize("vector", [v for v in PACKETS if writable(v)], ids=by_name)
def test_encoded_packets_equal_those_of_go(vector):
    label = 5 if "label" in vector.name else 0
    guard = security(vector, nonce=vector.raw[label + 1 : label + 13])
    encode = compressed_packet if "+compress" in vector.name else encode_packet
    written = encode(messages(vector.decoded), "hasCrc" in vector.name, guard)
    assert written == vector.raw


@pytest.mark.parametrize("vector", STREAMS, ids=by_name)
def test_streams_of_go_are_decoded(vector):
    decoder = StreamDecoder(security(vector), answer="reply" in vector.name)
    found = [decoder.feed(bytes((byte,))) for byte in vector.raw]
    assert found[:-1] == [None] * (len(found) - 1)
    assert [found[-1]] == messages(vector.decoded)
    decoder.finish()


@pytest.mark.parametrize("vector", [v for v in STREAMS if writable(v)], ids=by_name)
def test_encoded_streams_equal_those_of_go(vector):
    answer = "reply" in vector.name
    start = 6 + (5 if "label" in vector.name and not answer else 0)
    guard = security(vector, nonce=vector.raw[start : start + 12])
    encode = compressed_stream if vector.name.startswith(("compressed", "extra", "enc1_label_comp")) else encode_stream
    (message,) = messages(vector.decoded)
    assert encode(message, guard, answer) == vector.raw


@pytest.mark.parametrize("vector", SEALED, ids=by_name)
def test_encryption_equals_that_of_go(vector):
    fields = {name: bytes.fromhex(value) if isinstance(value, str) else value for name, value in vector.decoded.items()}
    guard = Security(fields["aad"], (fields["key"],), nonce=lambda size: fields["nonce"][:size])
    assert seal(guard, fields["plain"], fields["aad"], fields["version"]) == vector.raw
    assert guard.open(vector.raw, fields["aad"]) == fields["plain"]
    with pytest.raises(WireError, match="none of 1 keys"):
        guard.open(vector.raw, b"another label")


@pytest.mark.parametrize("vector", COMPRESSED, ids=by_name)
def test_compression_equals_that_of_go(vector):
    plain = b"memberlist " * 3000 if "table_full" in vector.name else bytes.fromhex(vector.decoded["plain"])
    assert encode_compressed(plain) == vector.raw
    assert lzw.decompress(decode_compressed(vector.raw[1:]), len(plain)) == plain


@pytest.mark.parametrize("name", ["compound_1", "compound_2"])
def test_compound_messages_of_go_are_decoded(name):
    vector = MEMBERLIST[name]
    assert list(decode_packet(vector.raw).messages) == messages(vector.decoded)


def test_label_without_a_message_is_refused():
    with pytest.raises(WireError, match="type 128"):
        decode_packet(MEMBERLIST["label_packet"].raw, Security(b"lbl"))


# Unusual packets that Go accepts, and the result of coterie.
TAKEN = {
    "unusual_ping_wrong_node": Ping(7, "other"),
    "unusual_ping_bin_and_str8": Ping(7, "g1", "127.0.0.1", 44107),
    "unusual_compound_truncated_last": Ping(7, "g1"),
    "unusual_compound_nested": Ping(7, "g1"),
    "unusual_compound_empty_part": Ping(7, "g1"),
    "unusual_alive_vsn_zero": Alive(1, "xz", "127.0.0.1", 44107, b"m", bytes(6)),
    "unusual_enc_v0_to_v1_node": Ping(7, "ge"),
}
COUNTED = {
    "unusual_compound_truncated_last": "the last 1 of 2 parts are cut off",
    "unusual_compound_empty_part": "a part without a type byte",
}
# Packets that Go refuses or crashes on, and the error of coterie. Go accepts the two with a comment.
REFUSED = {
    "unusual_bad_crc": "the CRC is 30efcc4c, but the packet says 00000000",
    "unusual_crc_nested": "type 12",
    "unusual_unknown_type_14": "type 14",
    "unusual_pushpull_on_udp": "type 6",
    "unusual_truncated_msgpack": "ping: cut off",
    "unusual_compound_truncated_lengths": "lengths of its 5 parts",
    "unusual_compress_bad_algo": "algorithm 1",
    "unusual_compress_truncated_lzw": "LZW: cut off",
    "unusual_compress_of_empty": "without a type byte",
    "unusual_label_unexpected": "this node has no label",
    "unusual_label_empty": "empty label",
    "unusual_label_truncated": "cut off",
    "unusual_encrypted_to_plain_node": "looks encrypted",
    "unusual_alive_no_vsn": "Vsn of member 'xnv': 0 bytes",  # Go accepts it, and breaks its push/pull
    "unusual_alive_vsn_3": "Vsn of member 'x3': 3 bytes",  # Go 0.7.0 accepts it too, and 0.5.1 crashes
    "unusual_enc_wrong_key": "none of 1 keys",
    "unusual_enc_wrong_aad": "none of 1 keys",
    "unusual_enc_plain_ping": "probably not encrypted",
    "unusual_enc_version_2": "version 2",
    "unusual_enc_too_short": "28 bytes, but an encrypted message has at least 29",
    "unusual_enc_bit_flip": "none of 1 keys",
    "unusual_crc_outside_enc": "version 12",
    "unusual_label_missing": "the peer sent b'', and this node expects b'lbl'",
    "unusual_label_other": "the peer sent b'abc'",
    "unusual_label_double": "type 244",
    "unusual_CRASH_enc_v0_bad_padding_255": "255 bytes of padding",
    "unusual_pp_negative_nodes": "Nodes: -1",
    "unusual_pp_too_many_nodes": "Nodes: 1048577",
    "unusual_pp_user_state_too_large": "UserStateLen: 20971521",
    "unusual_pp_no_vsn": "Vsn of member 'ynv'",
    "unusual_tcp_user_too_long": "UserMsgLen: 20971521",
    "unusual_tcp_encrypted_to_plain": "the message is encrypted, but this node has no encryption key",
    "unusual_tcp_compress_bad_algo": "algorithm 7",
    "unusual_tcp_compress_empty": "compressed message is empty",
    "unusual_tcp_crc_not_known": "type 12",
    "unusual_tcp_enc_wrong_key": "none of 1 keys",
    "unusual_tcp_plain_to_encrypted": "the message is not encrypted, but this node requires encryption",
    "unusual_tcp_enc_oversize_len": "20971521 encrypted bytes",
    "unusual_tcp_enc_udp_style_aad": "none of 1 keys",
    "unusual_CRASH_tcp_enc_empty_plain": "compressed message is empty",
}
CUT = {"unusual_pp_truncated_nodes", "unusual_pp_user_state_short"}
# Decoded unchanged. The node decides whether to merge it.
MERGED_LATER = {"unusual_pp_bad_version"}
# Encrypted with a second key of the receiver, which isn't in the vector.
UNKNOWN_KEY = {"unusual_enc_second_key"}


def configured(name: str) -> Security:
    """Return the settings of the real node that received the vector."""
    if name in ("unusual_label_missing", "unusual_label_other", "unusual_label_double"):
        return Security(b"lbl")
    keyed = "_enc_" in name or name in ("unusual_crc_outside_enc", "unusual_tcp_plain_to_encrypted")
    return Security(b"", (KEY,) if keyed else ())


def test_every_unusual_vector_is_tested():
    assert set(TAKEN) | set(REFUSED) | CUT | MERGED_LATER | UNKNOWN_KEY == {vector.name for vector in UNUSUAL}


@pytest.mark.parametrize("name", TAKEN)
def test_unusual_packets_that_go_accepts_are_accepted(name):
    packet = decode_packet(MEMBERLIST[name].raw, configured(name))
    assert packet.messages == (TAKEN[name],)
    assert len(packet.errors) == (name in COUNTED)
    assert COUNTED.get(name, "") in "".join(packet.errors)


@pytest.mark.parametrize("name", REFUSED)
def test_input_that_go_refuses_or_crashes_on_is_refused(name):
    vector = MEMBERLIST[name]
    with pytest.raises(WireError) as refusal:
        if vector.transport == "udp":
            decode_packet(vector.raw, configured(name))
        else:
            StreamDecoder(configured(name)).feed(vector.raw)
    assert REFUSED[name] in str(refusal.value)
    if vector.transport == "tcp":
        answer = "err" in str(vector.decoded["answer"]) or "CRASH" in name
        assert refusal.value.answerable == answer


@pytest.mark.parametrize("name", sorted(CUT))
def test_truncated_streams_are_refused(name):
    decoder = StreamDecoder()
    assert decoder.feed(MEMBERLIST[name].raw) is None
    with pytest.raises(WireError, match="cut off"):
        decoder.finish()


def test_member_with_another_protocol_version_is_decoded():
    found = StreamDecoder().feed(MEMBERLIST["unusual_pp_bad_version"].raw)
    assert isinstance(found, PushPull)
    assert found.nodes[0].vsn == bytes((6, 7, 6, 0, 0, 0))


def test_second_key_decrypts_and_the_first_encrypts():
    old, new = Security(b"lbl", (KEY,)), Security(b"lbl", (b"x" * 32, KEY))
    assert decode_packet(encode_packet([User(b"hi")], security=old), new).messages == (User(b"hi"),)
    with pytest.raises(WireError, match="none of 1 keys"):
        decode_packet(encode_packet([User(b"hi")], security=new), old)
    with pytest.raises(WireError, match="none of 1 keys"):
        decode_packet(MEMBERLIST["unusual_enc_second_key"].raw, Security(b"", (KEY,)))

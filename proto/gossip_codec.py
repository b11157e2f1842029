"""Encodes and decodes memberlist's messages and UDP packets, byte for byte.

A packet has these layers, from the outside: label, encryption, CRC, compression, and one message or a compound of several. Compounds and
compressed messages can contain each other, so the limits below apply to all layers of a packet together. If a part of a packet is invalid,
we still use the other parts.
"""

from __future__ import annotations

import ipaddress
import zlib
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coterie.proto import lzw
from coterie.proto.errors import Stranger, WireError
from coterie.proto.gomsgpack import Schema, StructReader, pack
from coterie.proto.gossip_messages import Ack, Alive, Dead, IndirectPing, Message, Nack, NodeState, Ping, Suspect, User
from coterie.proto.gossip_security import OVERHEAD, PLAIN, SECRET_VERSION, Security, check_label, split_label

PING: Final = 0
INDIRECT_PING: Final = 1
ACK: Final = 2
SUSPECT: Final = 3
ALIVE: Final = 4
DEAD: Final = 5
PUSH_PULL: Final = 6
COMPOUND: Final = 7
USER: Final = 8
COMPRESS: Final = 9
ENCRYPT: Final = 10
NACK: Final = 11
HAS_CRC: Final = 12
ERR: Final = 13

VSN_SIZE: Final = 6

COMPOUND_PARTS: Final = 255
COMPOUND_HEADER: Final = 2
COMPOUND_PART: Final = 2
CRC_SIZE: Final = 5

# Limits for one packet. A Go node compresses at most one datagram of data, and sends at most one compound of 255 messages in a packet.
PACKET_EXPANDED: Final = 128 << 10
PACKET_COMPRESSED: Final = 64 << 10
PACKET_MESSAGES: Final = 512
PACKET_DEPTH: Final = 8

_COMPRESS: Final[Schema] = {b"Algo": StructReader.uint8, b"Buf": StructReader.blob}


class Packet(NamedTuple):
    """The messages of a packet, in order.

    Attributes:
        errors: A text for each part that could not be decoded.
    """

    messages: tuple[Message, ...]
    errors: tuple[str, ...]


def encode_packet(messages: Sequence[Message | bytes], crc: bool = False, security: Security | None = None) -> bytes:
    """Encode a packet. If there are several messages, combines them in a compound.

    Args:
        messages: 1 to 255 messages. Messages that are already encoded can be given as bytes.
        crc: Whether to add a checksum. Only receivers whose highest protocol version is 5 understand it.

    Raises:
        ValueError: There are no messages or too many, or a message in a compound has more than 65,535 bytes.
    """
    guard = security or PLAIN
    parts = [part if isinstance(part, bytes) else encode_message(part) for part in messages]
    plain = parts[0] if len(parts) == 1 else _compound(parts)
    if crc:
        plain = bytes((HAS_CRC,)) + zlib.crc32(plain).to_bytes(4, "big") + plain
    if guard.encrypts:
        plain = guard.seal(plain, guard.label)
    return guard.header() + plain


def _compound(parts: Sequence[bytes]) -> bytes:
    if not 1 <= len(parts) <= COMPOUND_PARTS:
        raise ValueError(f"a packet has 1 to {COMPOUND_PARTS} messages, got {len(parts)}: send several packets")
    longest = max(map(len, parts))
    if longest > 0xFFFF:
        raise ValueError(
            f"a message in a compound has at most 65535 bytes, got {longest}: send the message in its own packet, or on a stream"
        )
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return b"".join((bytes((COMPOUND, len(parts))), lengths, *parts))


def decode_packet(data: bytes, security: Security | None = None) -> Packet:
    """Decode a datagram.

    Raises WireError if the label, the key or the CRC is wrong, or if no message is valid.
    """
    guard = security or PLAIN
    split = split_label(data)
    if split is None:
        raise WireError("packet: empty" if not data else "label: cut off")
    label, rest = split
    check_label(label, guard.label)
    if guard.encrypts:
        rest = guard.open(rest, guard.label)
    if rest[:1] == bytes((HAS_CRC,)) and len(rest) >= CRC_SIZE:
        expected, rest = int.from_bytes(rest[1:CRC_SIZE], "big"), rest[CRC_SIZE:]
        if (found := zlib.crc32(rest)) != expected:
            raise WireError(f"packet: the CRC is {found:08x}, but the packet says {expected:08x}")
    unpacking = _Unpacking()
    unpacking.part(rest, PACKET_DEPTH)
    if unpacking.errors and not unpacking.messages:
        if not guard.encrypts and _looks_sealed(rest):
            raise Stranger(
                "encrypted",
                "packet: it looks encrypted, but this node has no encryption key: "
                "if the sender belongs to this cluster, give this node the same secret or gossip_key",
            )
        raise WireError("; ".join(unpacking.errors[:3]))
    return Packet(tuple(unpacking.messages), tuple(unpacking.errors))


def _looks_sealed(data: bytes) -> bool:
    """Return whether a packet that could not be decoded looks encrypted.

    In such a packet, the first byte is a valid encryption version, and no msgpack map follows.
    """
    if len(data) < OVERHEAD:
        return False
    if data[0] == SECRET_VERSION:
        return True
    return data[0] <= 1 and not (0x80 <= data[1] <= 0x8F or data[1] in (0xDE, 0xDF))


class _Unpacking:
    """Decodes one packet.

    Contains the messages and errors so far, and how much of each limit is left.
    """

    __slots__ = ("_compressed_left", "_expanded_left", "errors", "messages")

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.errors: list[str] = []
        self._compressed_left = PACKET_COMPRESSED
        self._expanded_left = PACKET_EXPANDED

    def part(self, data: bytes, depth: int) -> None:
        """Decode one message or layer.

        If it is invalid, adds an error instead of raising it, so that the other parts are still decoded.
        """
        try:
            if not data:
                raise WireError("packet: a part without a type byte")
            if data[0] in (COMPOUND, COMPRESS) and depth == 0:
                raise WireError(f"packet: more than {PACKET_DEPTH} layers")
            if data[0] == COMPOUND:
                self._compound(data, depth - 1)
            elif data[0] == COMPRESS:
                self.part(self._expand(data), depth - 1)
            else:
                self.messages.append(decode_message(data))
        except WireError as error:
            self.errors.append(str(error))

    def _compound(self, data: bytes, depth: int) -> None:
        count = data[1] if len(data) > 1 else 0
        start = COMPOUND_HEADER + COMPOUND_PART * count
        if len(data) < 2 or len(data) < start:
            raise WireError(f"compound: cut off in the list with the lengths of its {count} parts")
        for number in range(count):
            at = COMPOUND_HEADER + COMPOUND_PART * number
            end = start + int.from_bytes(data[at : at + 2], "big")
            if end > len(data):
                raise WireError(f"compound: the last {count - number} of {count} parts are cut off")
            if len(self.messages) + len(self.errors) >= PACKET_MESSAGES:
                raise WireError(f"packet: more than {PACKET_MESSAGES} messages")
            self.part(data[start:end], depth)
            start = end

    def _expand(self, data: bytes) -> bytes:
        packed = decode_compressed(data[1:])
        self._compressed_left -= len(packed)
        if self._compressed_left < 0:
            raise WireError(f"compress: more than {PACKET_COMPRESSED} compressed bytes in one packet")
        plain = lzw.decompress(packed, self._expanded_left)
        self._expanded_left -= len(plain)
        return plain


def decode_compressed(body: bytes) -> bytes:
    """Return the compressed data in a compress message.

    Raises WireError for an algorithm other than LZW.
    """
    fields = StructReader(body, "compress").struct(_COMPRESS)
    if fields.get(b"Algo", 0) != 0:
        raise WireError(f"compress: algorithm {fields[b'Algo']} is unknown; only 0 (LZW) is supported")
    return fields.get(b"Buf") or b""


# -- single messages, in packets and on streams ----------------------------------------------------------------------------------------


def encode_message(message: Message) -> bytes:
    """Encode a message with its type byte.

    Raises ValueError for an invalid IP address.
    """
    if isinstance(message, User):
        return bytes((USER,)) + message.data
    return _TYPE_BYTE[type(message)] + _encode(message)


def encode_node_state(node: NodeState) -> bytes:
    """Encode one member of a push/pull."""
    return _encode(node)


def _encode(message: Message | NodeState) -> bytes:
    values = {key: field.write(getattr(message, field.attribute)) for key, field in _FIELDS[type(message)].items()}
    return pack({key: value for key, value in values.items() if value or not key.startswith("Source")})


def decode_message(data: bytes) -> Message:
    """Decode a message that begins with its type byte.

    Compounds and compressed messages are not supported. Raises WireError.
    """
    if data[0] == USER:
        return User(data[1:])
    kind = _KINDS.get(data[0])
    if kind is None:
        raise WireError(f"message type {data[0]} is not valid in a packet")
    message: Message = _decode(kind, data[1:])
    return message


def decode_node_state(data: bytes) -> NodeState:
    """Decode one member of a push/pull. Raises WireError."""
    node: NodeState = _decode(NodeState, data)
    return node


def _decode(kind: type[Any], data: bytes) -> Any:
    name, schema = _SCHEMAS[kind]
    found = StructReader(data, name).struct(schema)
    values = {field.attribute: found.get(key.encode(), field.zero) for key, field in _FIELDS[kind].items()}
    # A Go node accepts a shorter `Vsn`, but then refuses every push/pull while that member exists. So we refuse such a message.
    if len(values.get("vsn", bytes(VSN_SIZE))) != VSN_SIZE:
        raise WireError(f"Vsn of member {values.get('node') or values.get('name')!r}: {len(values['vsn'])} bytes instead of {VSN_SIZE}")
    if None in values.values():
        raise WireError(f"{name}: the address is missing")
    return kind(**values)


# -- values -------------------------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def _pack_ip(text: str) -> bytes:
    """Encode an IP address. Returns b"" for "". Raises ValueError.

    An IPv4 address always takes 4 bytes. If a Go node received the same address in 4 and in 16 bytes, it would report a conflict between
    two nodes.
    """
    if not text:
        return b""
    address = ipaddress.ip_address(text)
    return ((address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None) or address).packed


@lru_cache(maxsize=4096)
def _unpack_ip(raw: bytes) -> str:
    address = ipaddress.ip_address(raw)
    return str((address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None) or address)


def _ip(reader: StructReader, name: bytes) -> str | None:
    """Read an IP address. Returns None if it is empty."""
    raw = reader.blob(name)
    if not raw:
        return None
    if len(raw) not in (4, 16):
        raise WireError(f"{name.decode()}: an IP address has 4 or 16 bytes, got {len(raw)}")
    return _unpack_ip(raw)


def _bytes(reader: StructReader, name: bytes) -> bytes:
    return reader.blob(name) or b""


def _check_vsn(vsn: bytes) -> bytes:
    if len(vsn) != VSN_SIZE:
        raise ValueError(f"vsn must have exactly {VSN_SIZE} bytes, got {len(vsn)}: older Go nodes crash if there are fewer")
    return vsn


# -- fields -------------------------------------------------------------------------------------------------------------------------


class _Field(NamedTuple):
    """A field of a message.

    Attributes:
        zero: The value if the field is missing, or None if the field is required.
        write: Converts the value for `pack`.
    """

    attribute: str
    read: Callable[[StructReader, bytes], Any]
    zero: Any = 0
    write: Callable[[Any], Any] = lambda value: value


def _text(attribute: str) -> _Field:
    return _Field(attribute, StructReader.text, "")


def _blob(attribute: str) -> _Field:
    return _Field(attribute, _bytes, b"", lambda value: value or None)


_SEQ_NO: Final = _Field("seq_no", StructReader.uint32)
_INCARNATION: Final = _Field("incarnation", StructReader.uint32)
_PORT: Final = _Field("port", StructReader.uint16)
_ADDRESS: Final = _Field("ip", _ip, None, _pack_ip)
_VSN: Final = _Field("vsn", _bytes, b"", _check_vsn)
_SOURCE: Final = {
    "SourceAddr": _Field("source_ip", lambda reader, name: _ip(reader, name) or "", "", _pack_ip),
    "SourceNode": _text("source_node"),
    "SourcePort": _Field("source_port", StructReader.uint16),
}
_ACCUSATION: Final = {"From": _text("accuser"), "Incarnation": _INCARNATION, "Node": _text("node")}
_ALIVE: Final = {"Addr": _ADDRESS, "Incarnation": _INCARNATION, "Meta": _blob("meta"), "Node": _text("node"), "Port": _PORT, "Vsn": _VSN}

# The fields of each message, sorted by the bytes of their keys. Go omits empty `Source` fields.
_FIELDS: Final[dict[type[Any], dict[str, _Field]]] = {
    Ping: {"Node": _text("node"), "SeqNo": _SEQ_NO, **_SOURCE},
    IndirectPing: {
        "Nack": _Field("nack", StructReader.boolean, False),
        "Node": _text("node"),
        "Port": _PORT,
        "SeqNo": _SEQ_NO,
        **_SOURCE,
        "Target": _Field("target_ip", _ip, None, _pack_ip),
    },
    Ack: {"Payload": _blob("payload"), "SeqNo": _SEQ_NO},
    Nack: {"SeqNo": _SEQ_NO},
    Suspect: _ACCUSATION,
    Dead: _ACCUSATION,
    Alive: _ALIVE,
    NodeState: {
        "Addr": _ADDRESS,
        "Incarnation": _INCARNATION,
        "Meta": _blob("meta"),
        "Name": _text("name"),
        "Port": _PORT,
        "State": _Field("state", StructReader.signed),
        "Vsn": _VSN,
    },
}
_KINDS: Final[dict[int, type[Any]]] = {
    PING: Ping,
    INDIRECT_PING: IndirectPing,
    ACK: Ack,
    SUSPECT: Suspect,
    ALIVE: Alive,
    DEAD: Dead,
    NACK: Nack,
}
_TYPE_BYTE: Final = {kind: bytes((number,)) for number, kind in _KINDS.items()}
# For each message, its name in errors and its schema.
_SCHEMAS: Final[dict[type[Any], tuple[str, Schema]]] = {
    kind: (kind.__name__[0].lower() + kind.__name__[1:], {key.encode(): field.read for key, field in fields.items()})
    for kind, fields in _FIELDS.items()
}

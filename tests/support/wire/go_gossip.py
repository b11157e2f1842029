"""Encodes gossip in forms that only Go nodes send."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.proto.gomsgpack import pack
from coterie.proto.gossip_codec import COMPRESS, encode_packet
from coterie.proto.gossip_messages import Message, StreamMessage
from coterie.proto.gossip_security import BLOCK_SIZE, Security
from coterie.proto.gossip_stream import encode_stream

_CLEAR, _END, _FIRST_WIDTH, _TABLE_SIZE = 256, 257, 9, 1 << 12


def compressed_packet(messages: Sequence[Message | bytes], crc: bool = False, security: Security | None = None) -> bytes:
    """Encode a packet, and compress it if that makes it smaller."""
    plain = encode_packet(messages)
    return encode_packet([min(encode_compressed(plain), plain, key=len)], crc, security)


def compressed_stream(message: StreamMessage, security: Security | None = None, answer: bool = False) -> bytes:
    """Encode a message for a stream, compressed even if that makes it longer."""
    return encode_stream(encode_compressed(encode_stream(message)), security, answer)


def encode_compressed(plain: bytes) -> bytes:
    """Compress a message and return the compress message that contains it."""
    return bytes((COMPRESS,)) + pack({"Algo": 0, "Buf": compress(plain)})


def seal(security: Security, plain: bytes, associated: bytes, version: int) -> bytes:
    """Encrypt `plain`. Version 0 pads it."""
    if version == 0:
        padding = BLOCK_SIZE - len(plain) % BLOCK_SIZE
        plain += bytes((padding,)) * padding
    return bytes((version,)) + security.seal(plain, associated)[1:]


def compress(data: bytes) -> bytes:
    """Compress `data` to the same bytes as Go's `lzw.Writer`."""
    out = bytearray()
    table: dict[int, int] = {}
    width, last, full = _FIRST_WIDTH, _END, 1 << _FIRST_WIDTH
    bits, held = _CLEAR, _FIRST_WIDTH
    code = -1
    for byte in data:
        if code < 0:
            code = byte
            continue
        longer = code << 8 | byte
        known = table.get(longer)
        if known is not None:
            code = known
            continue
        bits |= code << held
        held += width
        while held >= 8:
            out.append(bits & 0xFF)
            bits >>= 8
            held -= 8
        code = byte
        last += 1
        if last == full:
            width += 1
            full <<= 1
        if last == _TABLE_SIZE - 1:
            bits |= _CLEAR << held
            held += width
            table.clear()
            width, last, full = _FIRST_WIDTH, _END, 1 << _FIRST_WIDTH
        else:
            table[longer] = last
    if code >= 0:
        bits |= code << held
        held += width
        last += 1
        if last == _TABLE_SIZE - 1:
            bits |= _CLEAR << held
            held += width
            width = _FIRST_WIDTH
        elif last == full:
            width += 1
    bits |= _END << held
    held += width
    out += bits.to_bytes((held + 7) // 8, "little")
    return bytes(out)

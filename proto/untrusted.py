"""Decodes JSON, base64 and protobuf from clients without stalling other threads.

The usual decoders are C functions, and no other thread can run until they return. So this module refuses large requests with too many parts
before it decodes them, and decodes long strings in slices. It also encodes answers.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from coterie.proto.errors import WireError

SLICE: Final = 64 << 10  # bytes to decode in one call
LONG: Final = 16 << 10  # bytes; longer JSON strings are decoded separately

# Limits for JSON texts with more than SLICE bytes.
MAX_STRINGS: Final = 4096
MAX_BESIDE: Final = 64 << 10  # bytes outside of strings
MAX_SHORT: Final = 4 << 20  # total bytes of all strings with up to LONG bytes

# Maximum number of fields in a protobuf message with more than SLICE bytes, including nested fields.
# In small nested messages, 32 bytes count as one field.
MAX_FIELDS: Final = 1 << 18

_CONSTANT: Final = re.compile(rb"NaN|Infinity")
# Matches characters of a JSON string. The match never ends inside an escape sequence.
_CHARACTERS: Final = re.compile(rb"(?:[^\\]+|\\u[0-9a-fA-F]{4}|\\[^u])*+", re.DOTALL)
_SHOWN: Final = 80


def parse_json(body: bytes) -> Any:
    """Decode a JSON value. Raises ValueError, RecursionError."""
    if len(body) <= SLICE:
        return json.loads(body, parse_constant=_no_constant)
    pieces: list[bytes] = []
    long: list[tuple[int, int]] = []
    taken = before = beside = short = 0
    for count, (start, end) in enumerate(_strings(body), 1):
        beside += start - before
        if count > MAX_STRINGS or beside > MAX_BESIDE:
            break
        _check_gap(body[before:start])
        before = end
        if end - start <= LONG:
            short += end - start
            continue
        # Replace each long string with NaN, for which the parser calls `parse_constant`. `_check_gap` has already refused any real NaN.
        pieces += (body[taken:start], b"NaN")
        long.append((start + 1, end - 1))
        taken = end
    beside += len(body) - before
    if beside > MAX_BESIDE or short > MAX_SHORT:
        raise ValueError(
            f"{len(body)} bytes with too many parts: above {SLICE} bytes, JSON can have at most {MAX_STRINGS} strings, {MAX_BESIDE} bytes outside of strings, "
            f"and {MAX_SHORT} bytes in strings of up to {LONG}; send a larger value in base64, as the field data"
        )
    _check_gap(body[before:])
    strings = iter(long)
    return json.loads(b"".join((*pieces, body[taken:])), parse_constant=lambda _: _long_string(body, *next(strings)))


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not valid JSON")


def _check_gap(gap: bytes) -> None:
    found = _CONSTANT.search(gap)
    if found is not None:
        _no_constant(found[0].decode())


def _strings(body: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each string, including its quotes.

    Ignores a string that does not end.
    """
    end = 0
    while (start := body.find(b'"', end)) >= 0:
        end = body.find(b'"', start + 1)
        while end >= 0 and _escaped(body, start + 1, end):
            end = body.find(b'"', end + 1)
        if end < 0:
            return
        end += 1
        yield start, end


def _escaped(body: bytes, start: int, at: int) -> bool:
    """Return whether the character at `at` is escaped.

    This is so if an odd number of backslashes precedes it.
    """
    run, window = 0, 64
    while True:
        before = body[max(start, at - run - window) : at - run]
        found = len(before) - len(before.rstrip(b"\\"))
        run += found
        if found < window:
            return run % 2 == 1
        window = SLICE


def _long_string(body: bytes, start: int, end: int) -> str:
    """Decode the JSON string whose characters are `body[start:end]`."""
    parts: list[str] = []
    escapes = body.find(b"\\", start, end) >= 0
    while start < end:
        cut = min(start + SLICE, end)
        if escapes:
            found = _CHARACTERS.match(body, start, cut)
            cut = found.end() if found is not None and found.end() > start else end
        for _ in range(3):  # don't cut inside a UTF-8 character
            if cut < end and body[cut] & 0xC0 == 0x80:
                cut -= 1
        part: str = json.loads(b'"%b"' % body[start:cut])
        if parts and "\ud800" <= parts[-1][-1:] <= "\udbff" and "\udc00" <= part[:1] <= "\udfff":
            pair = (parts[-1][-1] + part[0]).encode("utf-16-le", "surrogatepass").decode("utf-16-le")
            parts[-1], part = parts[-1][:-1] + pair, part[1:]
        parts.append(part)
        start = cut
    return "".join(parts)


def decode_base64(text: str) -> bytes:
    """Decode padded base64 in the standard alphabet.

    Ignores line breaks. Raises ValueError.
    """
    parts: list[bytes] = []
    rest, padded = "", False
    for start in range(0, len(text), SLICE):
        piece = rest + text[start : start + SLICE].replace("\n", "").replace("\r", "")
        end = len(piece) if start + SLICE >= len(text) else len(piece) & ~3
        piece, rest = piece[:end], piece[end:]
        if piece and padded:
            raise binascii.Error("Excess data after padding")
        padded = padded or piece.endswith("=")
        parts.append(base64.b64decode(piece, validate=True))
    return b"".join(parts)


class Base64(str):
    """A string in base64, which contains no characters that JSON must escape."""

    __slots__ = ()


def encode_base64(data: bytes) -> Base64:
    """Encode bytes as base64. Returns a type that `dump_json` can write quickly."""
    view = memoryview(data)
    pieces = [base64.b64encode(view[start : start + 3 * SLICE]) for start in range(0, len(data), 3 * SLICE)]
    return Base64(b"".join(pieces), "ascii")


def dump_json(document: dict[str, Any]) -> bytes:
    """Encode a document as compact JSON.

    Puts long `Base64` values at the end, and skips the slow search for characters to escape in them.
    """
    long = {name: value for name, value in document.items() if isinstance(value, Base64) and len(value) > SLICE}
    rest = {name: value for name, value in document.items() if name not in long} if long else document
    text = json.dumps(rest, ensure_ascii=False, separators=(",", ":")).encode()
    if not long:
        return text
    pieces = [text[:-1]]
    for name, value in long.items():
        pieces += [b"," if rest or len(pieces) > 1 else b"", json.dumps(name).encode(), b':"', value.encode("ascii"), b'"']
    return b"".join((*pieces, b"}"))


def shown(value: object) -> str:
    """Return a JSON value for an error message, shortened to 80 characters."""
    text = json.dumps(_beginning(value))
    return text if len(text) <= _SHOWN else text[: _SHOWN - 3] + "…"


def json_type(value: object) -> str:
    """Return the name of a value's type in JSON, for an error message."""
    if value is None:
        return "null"
    names: dict[type, str] = {bool: "boolean", int: "number", float: "number", str: "string", list: "array", dict: "object"}
    return names[type(value)]


def _beginning(value: object) -> object:
    if isinstance(value, str):
        return value[:_SHOWN]
    if isinstance(value, list):
        return [_beginning(item) for item in value[:_SHOWN]]
    if isinstance(value, dict):
        return {_beginning(key): _beginning(value[key]) for key in islice(value, _SHOWN)}
    return value


def parse_protobuf[M: Message](kind: type[M], body: bytes) -> M:
    """Decode a protobuf message. Raises WireError."""
    if len(body) > SLICE and _weight(kind.DESCRIPTOR, body, 0, len(body), MAX_FIELDS) > MAX_FIELDS:
        raise WireError(
            f"{kind.DESCRIPTOR.full_name}: the message has {len(body)} bytes and too many fields; the limit is {MAX_FIELDS} fields"
        )
    try:
        return kind.FromString(body)
    except DecodeError as error:
        raise WireError(f"this is not a valid {kind.DESCRIPTOR.full_name}: {error}") from None


def _weight(message: Any, body: bytes, at: int, end: int, most: int) -> int:
    """Return how many fields are in `body[at:end]`.

    Stops after about `most` fields, or at a malformed field.

    Args:
        message: The descriptor of the message.
    """
    weight = 0
    while at < end and weight <= most:
        tag, at = _varint(body, at)
        weight += 1
        form = tag & 7
        if form == 0:
            _, at = _varint(body, at)
        elif form == 1:
            at += 8
        elif form == 5:
            at += 4
        elif form == 2:
            length, at = _varint(body, at)
            field = message.fields_by_number.get(tag >> 3)
            if field is not None and field.message_type is not None:
                small = length <= SLICE
                weight += length >> 5 if small else _weight(field.message_type, body, at, min(at + length, end), most - weight)
            at += length
        elif form > 5:
            break
    return weight


def _varint(body: bytes, at: int) -> tuple[int, int]:
    """Decode the number at `at`.

    Returns the number and the position after it. If the number is invalid, returns 0 and the end of `body`.
    """
    value = 0
    for shift, byte in enumerate(body[at : at + 10]):
        value |= (byte & 0x7F) << 7 * shift
        if byte < 0x80:
            return value, at + shift + 1
    return 0, len(body)

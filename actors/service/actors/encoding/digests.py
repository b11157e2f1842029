"""Recognizes an equal message in another process, where sets have another order."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from coterie.actors.service.actors.encoding.methods import MethodCall
from coterie.actors.service.payloads.shapes import has_fields
from coterie.actors.service.payloads.writing import parts, write
from coterie.proto.packing import pack

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def digest_of(content: object, data: bytes) -> bytes:
    """Return 16 bytes that stand for a message or a `MethodCall`, given its encoding."""
    try:
        in_order = _in_order((content.args, content.kwargs) if isinstance(content, MethodCall) else content)
    except RecursionError:
        in_order = data
    # Only `data` has all details, such as the name of a time zone.
    return blake2b(in_order + bytes(sorted(data)), digest_size=16).digest()


def _in_order(value: object) -> bytes:
    if type(value) in _SCALARS:
        return write(value)
    if has_fields(type(value)):
        return pack([_in_order(part) for _, part in parts(value)])
    if isinstance(value, Mapping):
        return pack(sorted((_in_order(key), _in_order(each)) for key, each in value.items()))
    if isinstance(value, (set, frozenset)):
        return pack(sorted(map(_in_order, value)))
    if isinstance(value, (list, tuple, deque)):
        return pack(list(map(_in_order, value)))
    with contextlib.suppress(TypeError, ValueError):  # only its own serializer can write it
        return write(value)
    return b""

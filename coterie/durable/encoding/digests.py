"""Recognizes an equal message in another process, where sets have another order."""

from __future__ import annotations

import contextlib
import inspect
from collections import deque
from collections.abc import Callable, Mapping
from functools import lru_cache
from hashlib import blake2b
from types import MethodType

from coterie.durable.encoding.methods import MethodCall
from coterie.proto.packing import pack
from coterie.sdk.calls.signatures import signature_of
from coterie.sdk.payloads.meaning import FOR_JOURNALS, SCALARS, meaning_of_call, meaning_of_value
from coterie.sdk.payloads.shapes import has_fields
from coterie.sdk.payloads.writing import parts, write
from coterie.transport.interruptions import ignoring_errors


def digest_of(content: object, data: bytes) -> bytes:
    """Return 16 bytes that stand for a message or a `MethodCall`, given its encoding."""
    try:
        in_order = _in_order((content.args, content.kwargs) if isinstance(content, MethodCall) else content)
    except RecursionError:
        in_order = data
    # The digest also covers the sorted bytes of `data`, because only `data` has all details, such as the name of a time zone.
    return blake2b(in_order + bytes(sorted(data)), digest_size=16).digest()


def _in_order(value: object) -> bytes:
    if type(value) in SCALARS:
        return write(value)
    if has_fields(type(value)):
        return pack([_in_order(part) for _, part in parts(value)])
    if isinstance(value, Mapping):
        return pack(sorted((_in_order(key), _in_order(each)) for key, each in value.items()))
    if isinstance(value, (set, frozenset)):
        return pack(sorted(map(_in_order, value)))
    if isinstance(value, (list, tuple, deque)):
        return pack(list(map(_in_order, value)))
    with contextlib.suppress(TypeError, ValueError):  # A value that only its own serializer can write adds nothing here.
        return write(value)
    return b""


def meaning_of(content: object, digest: bytes) -> bytes:
    """Like `digest_of`, but of the arguments by name, and without defaults.

    Returns `digest` for a value that it can't take apart.
    """
    with ignoring_errors():
        return blake2b(_of_call(content) if isinstance(content, MethodCall) else FOR_JOURNALS.of_value(content), digest_size=16).digest()
    return digest


def meaning_for_id(content: object, data: bytes) -> bytes:
    """Return what the id of a message or `MethodCall` stands for, given its encoding."""
    if isinstance(content, MethodCall):
        return meaning_of_call(content.method.__name__, _signature_of(content.method), content.args, content.kwargs, data)
    return meaning_of_value(content, data)


@lru_cache(maxsize=4096)
def _signature_of(method: Callable[..., object]) -> inspect.Signature:
    return signature_of(MethodType(method, object))


def _of_call(call: MethodCall) -> bytes:
    return FOR_JOURNALS.of_arguments(_signature_of(call.method), call.args, call.kwargs)

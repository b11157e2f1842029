"""Recognizes an equal message in another process, where sets have another order."""

from __future__ import annotations

import contextlib
import inspect
import pickle
from collections import deque
from collections.abc import Callable, Mapping
from datetime import date
from enum import Enum
from functools import lru_cache
from hashlib import blake2b
from types import MethodType
from typing import Final
from uuid import UUID

from coterie.durable.encoding.methods import MethodCall
from coterie.proto.packing import pack
from coterie.sdk.calls.signatures import signature_of
from coterie.sdk.payloads.defaults import CONTAINERS, Default, defaults_of
from coterie.sdk.payloads.shapes import has_fields
from coterie.sdk.payloads.writing import parts, write
from coterie.transport.interruptions import ignoring_errors

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def digest_of(content: object, data: bytes) -> bytes:
    """Return 16 bytes that stand for a message or a `MethodCall`, given its encoding."""
    try:
        in_order = _in_order((content.args, content.kwargs) if isinstance(content, MethodCall) else content)
    except RecursionError:
        in_order = data
    # The digest also covers the sorted bytes of `data`, because only `data` has all details, such as the name of a time zone.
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
    with contextlib.suppress(TypeError, ValueError):  # A value that only its own serializer can write adds nothing here.
        return write(value)
    return b""


def meaning_of(content: object, digest: bytes) -> bytes:
    """Like `digest_of`, but of the arguments by name, and without defaults.

    Returns `digest` for a value that it can't take apart.
    """
    with ignoring_errors():
        return blake2b(_of_call(content) if isinstance(content, MethodCall) else _of_value(content), digest_size=16).digest()
    return digest


@lru_cache(maxsize=4096)
def _signature_of(method: Callable[..., object]) -> inspect.Signature:
    return signature_of(MethodType(method, object))


def _of_call(call: MethodCall) -> bytes:
    signature = _signature_of(call.method)
    arguments = signature.bind(*call.args, **call.kwargs).arguments
    return _of_fields(arguments, {name: Default(signature.parameters[name].default, None) for name in arguments})


def _of_fields(values: Mapping[str, object], defaults: Mapping[str, Default]) -> bytes:
    meanings = {name: _of_value(value) for name, value in values.items()}
    return pack(sorted(each for each in meanings.items() if each[1] != _of_default(defaults[each[0]], values[each[0]])))


def _of_default(default: Default, value: object) -> bytes:
    with ignoring_errors():  # An error here means that the field has no default, or that its factory needs arguments.
        if default.factory is None:
            return _of_value(default.value) if type(default.value) is type(value) or type(default.value) in _SCALARS else b""
        # A factory of ids or times is not called: it may count its calls, and its values are part of what the message means.
        if not (value and isinstance(value, (int, str, UUID, date))) or isinstance(value, (bool, Enum)):
            return _of_value(default.factory())
    return b""


def _of_value(value: object) -> bytes:
    cls: type = type(value)
    if cls in _SCALARS:
        return write(value)
    if has_fields(cls):
        defaults = defaults_of(cls)
        extra = _of_value(getattr(value, "__pydantic_extra__", None) or None)
        return pack((cls.__name__, _of_fields({name: getattr(value, name, None) for name in defaults}, defaults), extra))
    if isinstance(value, Mapping):
        return pack(dict(sorted((_of_value(key), _of_value(each)) for key, each in value.items())))
    if isinstance(value, CONTAINERS):
        return pack((sorted if isinstance(value, (set, frozenset)) else list)(map(_of_value, value)))
    with contextlib.suppress(TypeError, ValueError):  # A value that only its own serializer can write is pickled below instead.
        return write(value) + str(getattr(getattr(value, "tzinfo", None), "key", "")).encode()
    return pickle.dumps(value, 4)  # The pickle is only hashed, and never loaded.

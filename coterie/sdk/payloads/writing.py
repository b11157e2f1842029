"""Writes values as JSON, without checking what a reader would get."""

from __future__ import annotations

import dataclasses
import datetime as dt
import functools
import ipaddress
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePath
from typing import Any, Final

import msgspec

from coterie.sdk.payloads.shapes import has_fields, is_model, is_table, keys_of, unfrozen
from coterie.transport.interruptions import raise_if_interrupted

# These classes are written as `str(value)` and read as `cls(text)`.
AS_TEXT: Final = (PurePath, ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network)
SEQUENCES: Final = (list, tuple, set, frozenset)
# This table converts subclasses such as Django's SafeString and NumPy's float64. Their own conversion methods may return the same object.
_BASES: Final[tuple[tuple[type, Callable[[Any], Any]], ...]] = ((str, str.__str__), (int, int.__int__), (float, float.__float__))
_MANY_DIGITS: Final = re.compile(rb"\d{64}")
_STRIDE: Final = 64  # Samples are this many bytes apart. The readers accept numbers of 4,300 characters, which span more than 64 samples.


def may_have_long_number(data: bytes) -> bool:
    """Return whether JSON may have an integer that is too long for the readers."""
    return len(data) > 64 * _STRIDE and _MANY_DIGITS.search(data[::_STRIDE]) is not None


def plain(value: Any) -> Any:
    """Return the built-in value for a NumPy scalar, lazy text or a subclass.

    Other values stay unchanged.
    """
    for base, convert in _BASES:
        if issubclass(type(value), base):
            return value if type(value) is bool else convert(value)
    if (real := unfrozen(type(value))) is not type(value):
        return real.combine(value, value.timetz()) if hasattr(real, "combine") else real(value.year, value.month, value.day)
    if _is_a(value, "numpy", "generic"):
        item = value.item()
        # For nanoseconds, `item` is a bare count.
        return item if value.dtype.kind in "biuf" or isinstance(item, (dt.date, dt.timedelta)) else value
    if _is_a(value, "django.utils.functional", "Promise"):
        return str.__str__(value + "")  # Unlike `str`, the addition fails if the lazy value is not text.
    return value


def _is_a(value: Any, module: str, cls: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), cls, ()))  # No instance can exist before the application imports the module.


def _other(value: Any) -> Any:
    """Return a replacement for a value that msgspec or pydantic can't write."""
    if isinstance(value, AS_TEXT):
        return str(value)
    if type(replacement := plain(value)) is not type(value):
        return replacement
    if value is None or type(value) in (bool, *SEQUENCES):  # These types can be written anywhere except as the key of a dict.
        raise TypeError(f"it contains a dict with a key of the type {type(value).__name__}")
    raise TypeError(f"it contains a value of the type {type(value).__name__}")


def _model_or_other(value: Any) -> Any:
    return msgspec.Raw(_dump(value)) if is_model(type(value)) else _other(value)


def _dump(model: Any, **options: Any) -> bytes:
    if is_table(type(model)):
        for name in type(model).model_fields:
            getattr(model, name)  # A commit expires the attributes of a row, and pydantic would leave them out.
    try:
        text: str = model.model_dump_json(by_alias=True, round_trip=True, **options)
    except ValueError as error:  # The serializer is only the second choice, because a model may override `model_dump_json`.
        raise_if_interrupted(error)
        return bytes(model.__pydantic_serializer__.to_json(model, by_alias=True, round_trip=True, fallback=_other, **options))
    return str.encode(text)


write: Final = msgspec.json.Encoder(enc_hook=_model_or_other).encode


def writer(cls: Any) -> Callable[[Any], bytes]:
    """Return the fastest writer for instances of exactly this class.

    It writes the same as `write`, but may fail where `write` wouldn't.
    """
    if not is_model(cls) or is_table(cls) or cls.model_dump_json.__module__ != "pydantic.main":
        return write
    return functools.partial(cls.__pydantic_serializer__.to_json, by_alias=True, round_trip=True)


def fixed_fields(cls: Any) -> list[str]:
    """Return the fields of a dataclass whose value only the class has."""
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    return [field.name for field in fields if not field.init and field.compare and field.default is not dataclasses.MISSING]


def set_fixed_fields(value: Any) -> None:
    """Copy fixed fields from the class to each instance.

    msgspec would leave them out, although one may be the tag of a union.
    """
    for name in fixed_fields(type(value)):
        object.__setattr__(value, name, getattr(value, name))
    for _, part in parts(value):
        set_fixed_fields(part)


def unwritable_part(value: Any) -> str:
    """Return the path to the part that `write` fails on, such as `.lines[...]`."""
    for step, part in parts(value):
        try:
            _dump(value, include={step[1:]}) if is_model(type(value)) else write(part)
        except Exception as error:  # noqa: BLE001 - The application's serializers can raise anything.
            raise_if_interrupted(error)
            return step + unwritable_part(part)
    return ""


def parts(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields or items of a value, each with its step in a path."""
    if has_fields(type(value)):
        yield from ((f".{name}", getattr(value, name, None)) for name in keys_of(type(value)))
    elif isinstance(value, (Mapping, *SEQUENCES)):
        yield from (("[...]", part) for part in (value.values() if isinstance(value, Mapping) else value))


def every_part(value: Any) -> Iterator[Any]:
    """Yield a value and its parts at any depth, apart from text and numbers."""
    seen: dict[int, Any] = {}  # This dict keeps each part alive, so that no other part gets its id.
    waiting = [value]
    while waiting:
        if type(part := waiting.pop()) in (str, int, float, bool) or id(part) in seen:
            continue
        yield seen.setdefault(id(part), part)
        waiting += [each for _, each in parts(part)]
        if isinstance(part, (Mapping, deque)):
            waiting += part

"""Recognizes equal plain data in another process, at a low cost.

Plain data is a scalar, a time, a `Decimal`, a `UUID` or an enum, or a built-in container or an instance with fields that has only such
values. Nothing else is examined, so no lazy object runs, and no iterator is used up.
"""

from __future__ import annotations

import marshal
import time
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from itertools import islice
from typing import Any, Final
from uuid import UUID

from coterie.sdk.payloads.defaults import Default, defaults_of
from coterie.sdk.payloads.shapes import has_fields
from coterie.transport.interruptions import raise_if_interrupted

SCALARS: Final = frozenset({str, int, float, bool, type(None), bytes})
MAX_PARTS: Final = 16
_NAMING: Final = frozenset({str, int, bytes})  # The items of a set have the form of bytes.
_SEQUENCES: Final = frozenset({list, tuple, deque})
_MAPPINGS: Final = frozenset({dict, defaultdict, OrderedDict, Counter})
_TEXTUAL: Final = (date, time_of_day, timedelta, Decimal, UUID)
_CLOCKS: Final = (time.time, time.time_ns, time.monotonic)
_SHORT: Final = 64  # A form of up to this many bytes is its own fingerprint, which saves a hash.
# Later versions of `marshal` mark shared objects, so equal values could differ. The bytes are only compared, and never loaded.
_VERSION: Final = 2


class _NotPlain(Exception):
    pass


def fingerprint_of(value: Any, parts: list[bytes] | None = None) -> bytes | None:
    """Return a few bytes that stand for plain data, or None for any other value.

    Args:
        parts: Gets the fingerprints of the first texts and whole numbers directly inside a container or an instance.
    """
    try:
        form = value if type(value) in SCALARS else _canonical(value)
        if parts is not None and type(form) in (list, dict):
            first = islice(form.values() if type(form) is dict else form, MAX_PARTS)
            parts += [_shortened(marshal.dumps(each, _VERSION)) for each in first if type(each) in _NAMING]
        return _shortened(marshal.dumps(form, _VERSION))
    except Exception as error:  # noqa: BLE001 - A value may contain itself, and a field of the application may raise.
        raise_if_interrupted(error)
        return None


def _shortened(form: bytes) -> bytes:
    return form if len(form) <= _SHORT else sha256(form).digest()


def _canonical(value: Any) -> Any:
    """Return a value as scalars, lists and dicts, in the same order in each process."""
    cls = type(value)
    if cls in SCALARS:
        return value
    if cls in _SEQUENCES:
        return [each if type(each) in SCALARS else _canonical(each) for each in value]
    if cls in _MAPPINGS:
        if cls is defaultdict:  # A read adds an empty entry.
            value = {key: each for key, each in value.items() if each}
        if all(type(key) is str for key in value):
            return {key: each if type(each := value[key]) in SCALARS else _canonical(each) for key in sorted(value)}
        return sorted(marshal.dumps(_canonical(each), _VERSION) for each in value.items())
    if cls is set or cls is frozenset:
        return sorted(marshal.dumps(_canonical(each), _VERSION) for each in value)
    if cls is bytearray:
        return bytes(value)
    if issubclass(cls, Enum):
        return value.name
    if issubclass(cls, _TEXTUAL):
        return str(value)
    return _of_fields(value, cls)


def _of_fields(value: object, cls: Any) -> dict[str, object]:
    if (fields := _fields_of(cls)) is None:
        raise _NotPlain
    found = {name: _canonical(each) for name, default in fields if not _is_left_out(each := getattr(value, name, None), default)}
    if extra := getattr(value, "__pydantic_extra__", None):
        found[""] = _canonical(extra)
    return found


@lru_cache(maxsize=4096)
def _fields_of(cls: Any) -> list[tuple[str, Default]] | None:
    # An instance that equals only itself is no value. One that SQLAlchemy maps loads its fields from the database.
    is_value = has_fields(cls) and cls.__eq__ is not object.__eq__ and not hasattr(cls, "__mapper__")
    return sorted(defaults_of(cls).items()) if is_value else None


def _is_left_out(value: object, default: Default) -> bool:
    """Return whether a field has its default, or the time of its creation."""
    cls = type(value)
    if default.factory is None:
        return cls is type(default.value) and (cls in SCALARS or cls is tuple or issubclass(cls, Enum)) and value == default.value
    is_empty = (cls in _SEQUENCES or cls in _MAPPINGS or cls is set) and not value
    return is_empty or issubclass(cls, datetime) or default.factory in _CLOCKS

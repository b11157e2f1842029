"""Encodes the attributes of errors, which have no declared types.

Each value names its own class. Only classes that this process has imported are found.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

import msgspec

from coterie import stored_paths
from coterie.actors.errors import UndecodablePayload
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.shapes import has_fields
from coterie.transport.interruptions import ignoring_errors

MAX_VALUE: Final = 64 << 10  # One attribute of an error may take this many bytes.
# This attribute marks a subclass that coterie has generated to stand in for an error's class, under the same name.
STAND_IN: Final = "_coterie_stand_in"
_AS_JSON: Final = (type(None), bool, int, str)
_CONTAINERS: Final[dict[str, type]] = {each.__name__: each for each in (list, tuple, set, frozenset)}
_AS_TEXT: Final[dict[type, tuple[Callable[[Any], str], Callable[[str], object]]]] = {
    float: (repr, float),
    bytes: (bytes.hex, bytes.fromhex),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
    date: (date.isoformat, date.fromisoformat),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (lambda span: str(span // timedelta.resolution), lambda text: int(text) * timedelta.resolution),
}
_TIMES: Final = ExactCodec(datetime | time, "time")
_READERS: Final = {kind.__name__: read for kind, (_, read) in _AS_TEXT.items()} | {"zoned": lambda text: _TIMES.decode(text.encode())}


class Forms(enum.IntEnum):
    """The forms that a reader knows. Each includes the earlier ones."""

    PLAIN = enum.auto()
    ZONED = enum.auto()  # This form adds times with their zones. Readers know it since 0.8.0.
    TYPED = enum.auto()  # This form adds enums and instances with fields. Readers know it since 0.10.0.


def write_values(values: dict[str, object], forms: Forms, room: int = sys.maxsize) -> dict[str, object]:
    """Return the form for JSON of each value that can travel, within `room` bytes."""
    result = {}
    for name, value in values.items():
        with ignoring_errors():  # A value that can't be encoded is left out, and the caller reports what is missing.
            size = len(msgspec.json.encode(written := _write(value, forms)))
            total = size + len(msgspec.json.encode(name)) + len(":,")
            if size <= MAX_VALUE and total <= room:
                result[name] = written
                room -= total
    return result


def _write(value: Any, forms: Forms) -> object:
    kind: Any = type(value)
    if kind in _AS_JSON:
        return value
    if forms >= Forms.ZONED and kind in (datetime, time):
        return ["zoned", _TIMES.unchecked(value).decode()]
    if kind is dict:
        return ["dict", [[_write(key, forms), _write(each, forms)] for key, each in value.items()]]
    if kind in _CONTAINERS.values():
        return [kind.__name__, [_write(each, forms) for each in value]]
    if forms >= Forms.TYPED and isinstance(value, enum.Enum):
        # An enum member is stored by name, which outlasts a deploy that renumbers `auto()`. Combined flags have no name, so their value is
        # stored.
        is_named = kind.__members__.get(value._name_) is value
        return ["member" if is_named else "enum", [*path_of(kind), value._name_ if is_named else _write(value._value_, forms)]]
    if forms >= Forms.TYPED and has_fields(kind):
        return ["instance", [*path_of(kind), _codec(kind).write(value).data.decode()]]
    return [kind.__name__, _AS_TEXT[kind][0](value)]


def read_value(written: Any) -> Any:
    """Raises UndecodablePayload, and the errors of the application's classes."""
    if not isinstance(written, list):
        return written
    match written:
        case ["dict", pairs]:
            return {read_value(key): read_value(each) for key, each in pairs}
        case ["member", [module, name, member]]:
            return required(enum.Enum, module, name)[member]
        case ["enum", [module, name, value]]:
            return required(enum.Enum, module, name)(read_value(value))
        case ["instance", [module, name, text]]:
            cls: type = required(object, module, name)
            if not has_fields(cls):
                raise UndecodablePayload(f"the class {module}.{name} has no fields")
            return renames.read(_codec(cls).shape, _codec(cls).decode, text.encode())
    name, content = written
    return _CONTAINERS[name](map(read_value, content)) if name in _CONTAINERS else _READERS[name](content)


@lru_cache(maxsize=256)
def _codec(cls: type) -> ExactCodec:
    return ExactCodec(cls, "attribute")


def path_of(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__qualname__


def required[T](base: type[T], module: str, name: str) -> type[T]:
    """Like `imported`, but raises UndecodablePayload."""
    if (cls := imported(base, module, name)) is None:
        raise UndecodablePayload(f"this process has not imported the class {module}.{name}")
    return cls


def imported[T](base: type[T], module: str, name: str) -> type[T] | None:
    """Return a module's class with this name, or else the latest such class."""
    module = stored_paths.PRESENT.get((module, name), module)
    found: object = sys.modules.get(module)
    for part in name.split("."):
        # The lookup uses `__dict__`, because a module's `__getattr__` could import something.
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type) and issubclass(found, base):
        return found
    same = [each for each in _subclasses(base, set()) if each.__qualname__ == name and STAND_IN not in vars(each)]
    exact = [each for each in same if each.__module__ == module]
    # The program's main module has two names: it is `__mp_main__` in a child of `multiprocessing`.
    of_program = [each for each in same if {"__main__", "__mp_main__"} & {module, each.__module__}]
    return next(reversed(exact or of_program), None)


def _subclasses[T](cls: type[T], seen: set[int]) -> Iterator[type[T]]:
    each: type[T]
    for each in type.__subclasses__(cls):
        if id(each) not in seen:
            seen.add(id(each))
            yield each
            yield from _subclasses(each, seen)

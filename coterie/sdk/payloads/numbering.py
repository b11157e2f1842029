"""Finds the numbers that stand for names in a type's JSON, and compares them.

JSON has a member of an enum as its value, and a field of a named tuple at its place. Words say what they mean, so they are left out.
Each class counts under its own name, and under its path in the type. So a deploy may move the class or rename the field.
"""

from __future__ import annotations

import enum
import hashlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, Union

from coterie.sdk.payloads import class_name
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.shapes import Shape, has_fields, is_struct
from coterie.transport.interruptions import ignoring_errors

Places = dict[str, dict[str, int]]  # {the name or the path of a class: {name: number}}

BY_CLASS: Final = ""  # Values with this root carry the name of their class, so their paths begin with that name.
NO_PATHS: Final = "<no paths>"  # Values with this root have no lasting place, so only the names of their classes count.
_LIBRARIES: Final = ("pydantic", "msgspec", "sqlmodel")  # Every model of a process is a subclass of their base classes.


class Change(NamedTuple):
    """A recorded name has another number in the code."""

    place: str
    name: str
    recorded: int
    own: int
    code: str  # An operator accepts the change with this text, which stands for all numbers of the class.


def numbering_of(hints: Mapping[str, object], subclasses: bool = False) -> str:
    """Return the `Places` of some types as JSON, or "" if they have no numbers.

    Args:
        hints: The types, by the roots of their paths.
        subclasses: Whether a value may be an instance of an imported subclass, as in the values of actors.
    """
    found: Places = {}
    disputed = set()
    for root, hint in hints.items():
        with ignoring_errors():  # The codec of a type reports what is wrong with it.
            for path, cls in _classes(Shape(hint), root, set(), subclasses):
                numbers = _numbers(cls)
                own_name = f"{cls.__module__}.{cls.__qualname__}"
                places = () if not numbers else (own_name,) if root == NO_PATHS else (own_name, path)
                disputed |= {place for place in places if found.setdefault(place, numbers) != numbers}
    # Two classes with one name, such as those of a factory, tell nothing about each other.
    places_left = {place: numbers for place, numbers in found.items() if place not in disputed}
    return json.dumps(places_left) if places_left else ""


def numbering_at(root: str, hint: object, subclasses: bool = False) -> str:
    """Like `numbering_of` for one type, but remember the result."""
    try:
        return _remembered(root, hint, subclasses)
    except TypeError:  # `Annotated` may contain objects without a hash.
        return numbering_of({root: hint}, subclasses)


@lru_cache(maxsize=4096)
def _remembered(root: str, hint: object, subclasses: bool) -> str:
    return numbering_of({root: hint}, subclasses)


def numbering_of_value(value: object, root: str = BY_CLASS) -> str:
    """Return the numbering of a value that travels with the name of its class."""
    if type(value) in (list, tuple, set, frozenset):
        assert isinstance(value, Collection)
        return numbering_of_classes(frozenset(map(type, value)), root)
    return numbering_at(root, type(value))


@lru_cache(maxsize=4096)
def numbering_of_classes(classes: frozenset[type], root: str = BY_CLASS) -> str:
    named = tuple(sorted(filter(class_name, classes), key=class_name))
    return numbering_of({root: Union[named]}) if named else ""  # noqa: UP007 - The members are known only now.


@lru_cache(maxsize=4096)
def joined(first: str, second: str) -> str:
    """Return one numbering with the places of two."""
    return json.dumps(json.loads(first) | json.loads(second)) if first and second else first or second


def _numbers(cls: Any) -> dict[str, int]:
    if issubclass(cls, enum.Enum):
        # The loop skips aliases and combined flags, such as `LATEST` and `ALL`, which change when a member is appended.
        return {member.name: int(member.value) for member in cls if _is_number(member.value)}
    if issubclass(cls, tuple):
        return {name: place for place, name in enumerate(getattr(cls, "_fields", ()))}
    if is_struct(cls) and cls.__struct_config__.array_like:
        return {name: place for place, name in enumerate(cls.__struct_fields__)}
    return {}


def _is_number(value: object) -> bool:
    if isinstance(value, str):  # In a `class Status(str, Enum)`, `auto()` gives "1", "2" and so on.
        return value.isdecimal()
    return isinstance(value, int) and not isinstance(value, bool)


def _classes(shape: Shape, path: str, seen: set[Shape], subclasses: bool) -> Iterator[tuple[str, type]]:
    """Yield each class in a type with its path."""
    members = [each for each in shape.members if each.cls is not type(None)]
    if shape.cls is Union:
        for each in members:
            name = getattr(each.cls, "__name__", "")
            yield from _classes(each, f"{path}({name})" if path and len(members) > 1 else path, seen, subclasses)
        return
    own = list(dict.fromkeys(map(type, shape.choices))) or ([shape.cls] if shape.is_class else [])
    for cls in own:
        yield (f"{path}({cls.__name__})" if len(own) > 1 else path) if path else class_name(cls), cls
    if shape in seen or not shape.is_class:
        return
    seen.add(shape)
    inner = path or class_name(shape.cls)
    for name, field in shape.fields.items():
        yield from _classes(field.shape, f"{inner}.{name}", seen, subclasses)
    for place, each in enumerate(() if shape.fields else shape.args):
        yield from _classes(each, path and f"{path}[{place if len(shape.args) > 1 else ''}]", seen, subclasses)
    if subclasses and has_fields(shape.cls) and shape.cls.__module__.partition(".")[0] not in _LIBRARIES:
        for cls in tags.subclasses(shape.cls):
            yield from _classes(tags.shape_of(cls), path and f"{path}({cls.__name__})", seen, subclasses)


def changes_in(recorded: Places, own: Places) -> list[Change]:
    """Return the first change of each class that gives a name another number."""
    changes = []
    for place, numbers in own.items():
        before = recorded.get(place, {})
        if name := next((name for name, number in numbers.items() if before.get(name, number) != number), ""):
            code = hashlib.sha256(json.dumps(numbers, sort_keys=True).encode()).hexdigest()[:8]
            changes.append(Change(place, name, before[name], numbers[name], code))
    return changes


def merged(recorded: Places, own: Places, may_change: Callable[[list[Change]], None]) -> Places:
    """Return the record with all names of the code.

    Args:
        may_change: Raises unless an operator has accepted these changes.
    """
    changes = changes_in(recorded, own)
    if changes:
        may_change(changes)
    # The names that the code has dropped stay, since stored values and a rollback may still have them.
    added = {place: recorded.get(place, {}) | numbers for place, numbers in own.items()}
    return recorded | added | {change.place: own[change.place] for change in changes}

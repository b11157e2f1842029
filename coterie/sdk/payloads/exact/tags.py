"""The tags in JSON, and the classes that they name.

An instance with fields has `$coterie` beside them. Any other tagged value is an object with `$coterie` and `$value`.
Stored states have these forms, so they can't change.
"""

from __future__ import annotations

import datetime as dt
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import combinations
from typing import Final

import msgspec

from coterie.proto.tagged_json import TAG_KEY
from coterie.sdk.payloads import class_name
from coterie.sdk.payloads.reading import _array, _object, read_json
from coterie.sdk.payloads.shapes import Shape, has_fields, is_model, is_struct, tag_of

CLASS: Final = TAG_KEY  # The value of this key names the class. Applications use keys such as `$class` and `$type` in their own data.
VALUE: Final = "$value"
MAXLEN: Final = "$maxlen"  # This key holds the `maxlen` of a deque.
# If this key is true, a defaultdict has the factory of its annotation, not the factory of its field's default.
DECLARED: Final = "$declared"
ZONE: Final = "$zone"  # This key holds the `key` of a ZoneInfo.
ZONE_NAME: Final = "$zone_name"  # This key holds the name of a fixed offset.
FOLD: Final = "$fold"

_MARK: Final = f'"{CLASS}"'.encode()


def is_tagged(data: bytes) -> bool:
    """Return whether JSON may have a tag at any depth."""
    return b"$" in data and _MARK in data  # The search for one byte comes first, because it is much faster.


def count(data: bytes) -> int:
    return data.count(_MARK)


def without_tags(data: bytes) -> bytes:
    """Return JSON without its tags. Only the parts that have one are decoded."""
    return msgspec.json.encode(_untagged(msgspec.Raw(data)))


def _untagged(part: msgspec.Raw, is_inside_tag: bool = False) -> object:
    if _MARK not in (data := bytes(part)):
        return part
    if data[:1] == b"[":
        return [_untagged(each) for each in _array(data)]
    if data[:1] != b"{":
        return part
    parts = _object(data)
    if not is_inside_tag and parts.pop(CLASS, None) is not None and VALUE in parts:
        return _untagged(parts[VALUE], is_inside_tag=True)
    return {key: _untagged(each) for key, each in parts.items()}


def name_of(cls: type) -> str:
    return class_name(cls) or cls.__name__


def names_of(cls: type) -> set[str]:
    former = vars(cls).get("__former_names__", ())  # A subclass doesn't inherit the former names.
    return {name_of(cls), *([former] if isinstance(former, str) else former)}


@lru_cache(maxsize=4096)
def shape_of(cls: type) -> Shape:
    return Shape(cls)


def classes_of(shape: Shape) -> list[Shape]:
    """Return the members of a union that are classes."""
    return [each for each in shape.members if isinstance(each.cls, type) and each.cls not in (type(None), object)]


@lru_cache(maxsize=4096)
def lookalikes(shape: Shape) -> frozenset[type]:
    """Return the classes that only their fields tell from others in a union.

    A deploy that changes those fields could turn a stored instance into another member.
    """
    found: set[type] = set()
    for union in shape.walk():
        rivals = [each for each in classes_of(union) if each.fields or has_fields(each.cls) or issubclass(each.cls, Mapping)]
        for pair in combinations(rivals, 2):
            have_own_tags = all(is_struct(each.cls) and each.cls.__struct_config__.tag is not None for each in pair)
            if not have_own_tags and tag_of(list(pair)) is None:
                found.update(each.cls for each in pair if has_fields(each.cls))
    return frozenset(found)


def takes_moment(shape: Shape, cls: type) -> bool:
    """Return whether a type takes a `datetime` or `time`, as `AwareDatetime` does."""
    return any(
        each.cls is cls or (cls is dt.datetime and each.cls.__module__ == "pydantic.types" and each.cls.__name__.endswith("Datetime"))
        for each in classes_of(shape)
    )


def subclasses(cls: type) -> Iterator[type]:
    """Yield the imported subclasses that have fields."""
    if cls.__module__ not in ("builtins", "collections", "collections.abc"):
        each: type
        for each in type.__subclasses__(cls):
            if has_fields(each) and not (is_model(each) and vars(each)["__pydantic_generic_metadata__"]["origin"]):
                yield each
            yield from subclasses(each)


def named(shape: Shape, name: str) -> list[Shape]:
    """Return the members of a union with this name, or else such a subclass.

    Raises:
        ValueError: No class has the name, or several have it.
    """
    members = classes_of(shape)
    found = {cls for member in members for cls in (member.cls, *subclasses(member.cls)) if name in names_of(cls)}
    found = {cls for cls in found if any(cls is member.cls for member in members) or not _is_replaced(cls, found)}
    if not found:
        raise ValueError(f"no class named {name!r:.80} fits {shape}; import it, or list that name in `__former_names__` of its successor")
    if len(found) > 1:
        places = " and ".join(sorted(f"{cls.__module__}.{cls.__qualname__}" for cls in found))
        raise ValueError(f"the name {name!r:.80} is ambiguous, because {places} have it; rename one")
    cls = found.pop()
    return [member for member in members if member.cls is cls] or [shape_of(cls)]


def _is_replaced(cls: type, others: set[type]) -> bool:
    """Return whether a class lingers after `slots=True` or a notebook made it again."""
    twins = [each for each in others if each is not cls and (each.__module__, each.__name__) == (cls.__module__, cls.__name__)]
    if "__slots__" not in vars(cls) and any("__slots__" in vars(twin) for twin in twins):
        return True
    return getattr(sys.modules.get(cls.__module__), cls.__qualname__, None) in twins


def lost_paths(before: bytes, after: bytes) -> list[str]:
    """Return the places in JSON that decoding and encoding have dropped."""
    return list(Counter(_paths(read_json(before))) - Counter(_paths(read_json(after))))


def _paths(value: object, path: str = "") -> Iterator[str]:
    """Yield the place of each part of JSON, without tags or positions."""
    if isinstance(value, dict) and CLASS in value and VALUE in value:
        value = value[VALUE]
    yield path
    if isinstance(value, dict):
        for key, part in value.items():
            if key != CLASS:
                yield from _paths(part, f"{path}.{key}")
    elif isinstance(value, list):
        for part in value:
            yield from _paths(part, f"{path}[]")

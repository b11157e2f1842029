"""Gives the fields of JSON the names that their classes have today.

A class lists its earlier fields in `__former_fields__`. The JSON is changed before it is read, so the rule holds for every library.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import repeat
from typing import Any

import msgspec

from coterie.actors.errors import UndecodablePayload
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.reading import read_exactly
from coterie.sdk.payloads.shapes import Shape, has_fields, is_struct, keys_of
from coterie.sdk.payloads.unknown_fields import has_records, is_record, known_keys, members_for
from coterie.sdk.payloads.writing import write

# This maps each earlier key to its successor. None drops the key.
Former = Mapping[str, str | None]


@lru_cache(maxsize=4096)
def former_keys(cls: Any) -> Former:
    """Return what the `__former_fields__` of a class and its bases do to its JSON."""
    if not has_fields(cls):
        return {}
    keys = keys_of(cls)
    declared = {old: new for base in reversed(cls.__mro__) for old, new in _declared_by(base).items()}
    former: dict[str, str | None] = {}
    for old in declared:
        new = declared[old]
        for _ in declared:  # The field may have been renamed again. The bound ends a circle.
            if new is not None and new not in keys:
                new = declared.get(new, new)
        former[old] = None if new is None else keys.get(new, new)
    for old in [key for key in keys.values() if key in former]:
        # A key that the class writes today is never renamed. So its earlier values would pass for those of the field that has it now.
        if former.pop(old) != old and (other := next((key for key in former if former[key] == old), None)) is not None:
            raise UndecodablePayload(
                f"{cls.__name__}.__former_fields__ gives the key {old!r} to the field that was {other!r}, while earlier data has that key "
                f"for another field; give the field another name, or remove the entry {old!r} once no such data exists"
            )
    # If the data has several earlier names of one field, the one that is listed last wins.
    return {old: former[old] for old in reversed(declared) if old in former}


def _declared_by(cls: type) -> Former:
    given = vars(cls).get("__former_fields__", {})
    if not isinstance(given, Mapping) or not all(isinstance(old, str) and isinstance(new, str | None) for old, new in given.items()):
        remedy = 'give a dict such as {"cents": "amount", "coupon": None}'
        raise UndecodablePayload(f"{cls.__name__}.__former_fields__ is {given!r:.80}; {remedy}")
    return given


def renamed(shape: Shape, data: bytes, former: Callable[[Any], Former] = former_keys) -> bytes:
    """Return JSON with today's keys. Data that needs no change stays as it is.

    Args:
        former: Returns the changes for a class.
    """
    try:
        plain = read_exactly(data)
        changes = list(_changes(shape, plain, former))
    except ValueError, msgspec.DecodeError, RecursionError:  # The reader reports what is wrong with such data.
        return data
    for given, current in changes:
        given.clear()
        given.update(current)
    # A leading space marks a state with tags.
    return b" " * (data[:1] == b" ") + write(plain) if changes else data


def _changes(shape: Shape, part: object, former: Callable[[Any], Former]) -> Iterator[tuple[dict[str, object], dict[str, object]]]:
    """Yield each object that has a former key, with its new content."""
    if not isinstance(part, (dict, list)) or not has_records(shape):
        return
    members, part = members_for(shape, part)
    if (member := _best_member(members, part)) is None:
        return
    if isinstance(part, dict) and is_record(member) and not _is_root(member):
        given, part = part, _with_keys(part, former(member.cls))
        if part is not given:
            yield given, part
    for inner, each in _parts(member, part):
        yield from _changes(inner, each, former)


def _with_keys(given: dict[str, object], former: Former) -> dict[str, object]:
    if given.keys().isdisjoint(former):
        return given
    current = {key: part for key, part in given.items() if key not in former}
    for old, new in former.items():
        if old in given and new is not None:
            current.setdefault(new, given[old])
    return current


def _is_root(shape: Shape) -> bool:
    return bool(getattr(shape.cls, "__pydantic_root_model__", False))


def _parts(shape: Shape, part: object) -> Iterable[tuple[Shape, object]]:
    """Return the fields or items of an object or array, each with its type."""
    if _is_root(shape):
        return [(shape.fields["root"].shape, part)]
    if isinstance(part, dict):
        if not is_record(shape):
            return zip(repeat(shape.arg(1)), part.values())
        known = known_keys(shape)
        return [(known[key], each) for key, each in part.items() if key in known]
    if not isinstance(part, list):
        return ()
    if is_record(shape):
        has_tag = is_struct(shape.cls) and shape.cls.__struct_config__.tag is not None
        return zip((field.shape for field in shape.fields.values()), part[has_tag:], strict=False)
    if issubclass(shape.cls, Mapping):  # A mapping whose keys have no text form is stored as a list of pairs.
        return [each for pair in part if isinstance(pair, list) for each in zip(shape.args, pair, strict=False)]
    return zip(shape.args if shape.is_row else repeat(shape.arg(0)), part, strict=False)


def _best_member(members: list[Shape], part: object) -> Shape | None:
    """Return the member of a union that a part was written as, if that is clear."""
    if len(members) == 1:
        return members[0]
    # The reader can't be asked, since it may refuse the part until its keys are changed.
    ranks = {each: rank for each in members if (rank := _rank(each, part)) is not None}
    best = [each for each, rank in ranks.items() if rank == min(ranks.values())]
    return best[0] if len(best) == 1 else None


def _rank(member: Shape, part: object) -> tuple[int, int] | None:
    """Count the unknown and the former keys of a part. None: it is no such value."""
    cls = member.cls
    if _is_root(member):
        return min((rank for each in member.fields["root"].shape.members if (rank := _rank(each, part)) is not None), default=None)
    is_array = issubclass(cls, tuple) or (is_struct(cls) and cls.__struct_config__.array_like)
    if not is_record(member) or is_array:
        return (0, 0) if has_records(member) and isinstance(part, dict if issubclass(cls, Mapping) else list) else None
    if not isinstance(part, dict):
        return None
    current = _with_keys(part, former_keys(cls))
    marks = {field.key: field.shape.choices for field in member.fields.values() if field.shape.choices}
    if is_struct(cls) and (config := cls.__struct_config__).tag is not None:
        marks[config.tag_field] = (config.tag,)
    if any(key in current and write(current[key]) not in map(write, choices) for key, choices in marks.items()):
        return None
    return len(current.keys() - known_keys(member).keys() - {tags.CLASS}), len(part.keys() - current.keys())

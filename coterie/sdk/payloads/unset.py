"""Leaves the unset fields of models out of JSON, so that they arrive unset.

Only a field at a constant default is left out, since the reader fills it in again. So earlier releases read such JSON too.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from coterie.sdk.payloads.defaults import defaults_of, is_constant_default
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.exact.differences import Differences
from coterie.sdk.payloads.reading import read_exactly
from coterie.sdk.payloads.shapes import Shape, has_fields, is_model, is_struct, tag_of
from coterie.sdk.payloads.unknown_fields import has_records
from coterie.sdk.payloads.writing import SEQUENCES, write
from coterie.transport.interruptions import ignoring_errors


class _Type(NamedTuple):
    """The facts about a type that decide which fields are left out."""

    has_models: bool
    shapes: Mapping[type, Shape]  # These are its classes, with their type arguments.
    tags: frozenset[tuple[type, str]]  # Each of these fields tells its class from the other members of a union.


@lru_cache(maxsize=4096)
def _type_of(shape: Shape) -> _Type:
    shapes = {each.cls: each for each in shape.walk() if has_fields(each.cls)}
    unions = [[member for member in each.members if member.fields] for each in shape.walk()]
    found = {(member.cls, name) for members in unions if len(members) > 1 and (name := tag_of(members)) for member in members}
    return _Type(any(map(is_model, shapes)), shapes, frozenset(found))


def without_unset(shape: Shape, decode: Callable[[bytes], object], value: object, data: bytes) -> bytes:
    """Return the JSON of a value without its unset fields, or else `data` itself.

    Args:
        decode: Reads the JSON as the receiver does.
        data: The whole JSON of the value.
    """
    if "pydantic" not in sys.modules or not (_type_of(shape).has_models or tags.is_tagged(data)):
        return data
    with ignoring_errors():  # The application's type can raise anything, and the whole JSON is known to be readable.
        if _leave_out(_type_of(shape), value, plain := read_exactly(data)):
            # A union or a validator may need a field that was left out.
            back = decode(shorter := write(plain))
            if back == value or not Differences(decode(data), back, "").loss:
                return shorter
    return data


def _leave_out(kind: _Type, value: Any, part: object) -> bool:
    """Remove the unset fields from the JSON of a value. Returns whether it had any."""
    if isinstance(part, dict) and tags.CLASS in part:
        part = part.get(tags.VALUE, part)
    if not isinstance(part, (dict, list)):
        return False
    cls: Any = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        return _leave_out(kind, value.root, part)
    has_removed = False
    if is_model(cls) and isinstance(part, dict):
        for name, field in _shape_of(kind, cls).fields.items():
            is_tag = len(field.shape.choices) == 1 or (cls, name) in kind.tags
            if name not in value.model_fields_set and not is_tag and is_constant_default(getattr(value, name), defaults_of(cls)[name]):
                has_removed |= part.pop(field.key, ...) is not ...
    for inner, written in _pairs(kind, value, part):
        has_removed |= _leave_out(kind, inner, written)
    return has_removed


def _shape_of(kind: _Type, cls: type) -> Shape:
    return kind.shapes.get(cls) or tags.shape_of(cls)


def _pairs(kind: _Type, value: Any, part: dict[str, object] | list[object]) -> Iterable[tuple[object, object]]:
    """Return the fields or items of a value, each with its JSON."""
    cls: Any = type(value)
    if has_fields(cls):
        fields = _shape_of(kind, cls).fields
        if isinstance(part, list):
            has_tag = is_struct(cls) and cls.__struct_config__.tag is not None
            part = dict(zip((field.key for field in fields.values()), part[has_tag:], strict=False))
        # A model in a field without a declared class arrives as a dict, which needs all its keys.
        return [(getattr(value, name), part[field.key]) for name, field in fields.items() if field.key in part and has_records(field.shape)]
    if isinstance(value, Mapping):
        if isinstance(part, dict):
            return zip(value.values(), part.values(), strict=False)
        return zip(value.items(), part, strict=False)  # A mapping whose keys have no text form is stored as a list of pairs.
    return zip(value, part, strict=False) if isinstance(value, (*SEQUENCES, deque)) and isinstance(part, list) else ()

"""Names the fields that JSON has and its reader's classes lack.

It needs nothing from the writer, so it also serves the data of earlier releases and of other languages.
The names reach the log. So they are few, and have neither the keys of dicts nor the places in lists.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

import msgspec

from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.exact.tag_reader import TagReader
from coterie.sdk.payloads.reading import _array, _object
from coterie.sdk.payloads.shapes import ANY, Shape, has_fields, is_model, is_struct, is_typed_dict
from coterie.sdk.payloads.writing import write
from coterie.transport.interruptions import ignoring_errors, raise_if_interrupted

MAX_NAMES: Final = 64  # A process names at most this many unknown fields of one class.
OTHER: Final = "<other>"  # This name stands for all fields beyond `MAX_NAMES`, and for keys that look like data.
_PLACE: Final = re.compile(r"<field \d{1,9}>")  # This names a field of an instance that travels as an array.
_FIELD_NAME: Final = re.compile(r"[$@]?[^\W\d][\w-]{0,63}")


class Dropped(NamedTuple):
    """A field that an instance has lost."""

    cls: type
    key: str
    missing: tuple[str, ...] = ()  # The JSON of that instance lacks these fields of the class.

    @property
    def name(self) -> str:
        """The key, unless it looks like data, which no log may quote."""
        return self.key if _FIELD_NAME.fullmatch(self.key) or _PLACE.fullmatch(self.key) else OTHER


def names_of_dropped(dropped: Collection[Dropped]) -> tuple[str, ...]:
    """Return names such as "Item.gift"."""
    return tuple(sorted({_name(each.cls, each.name) for each in dropped})) if dropped else ()


def dropped_fields(shape: Shape, data: bytes, value: object) -> Collection[Dropped]:
    """Return all that `value` has lost of `data`.

    Args:
        shape: The type as which `data` was decoded to `value`.
    """
    if type(value) is bytes or not has_records(shape):
        return ()
    try:
        again = write(value)
    except Exception as error:  # noqa: BLE001 - The application's serializers can raise anything.
        raise_if_interrupted(error)
        again = b"null"
    if again == data:
        return ()
    with contextlib.suppress(msgspec.DecodeError, ValueError, RecursionError):
        if tags.is_tagged(data):
            return set(_search(shape, _where_different(data, again)))
        # The bytes may differ although the JSON is equal, for example after 0 has become 0.0.
        if msgspec.json.decode(again) == msgspec.json.decode(data):
            return ()
    try:
        found = set(_search(shape, json.loads(data)))  # Unlike msgspec, `json` accepts a byte order mark and NaN, as some readers do.
        if found and not tags.is_tagged(data):  # `again` has no tags, so its subclasses would pass for their bases.
            written = {each[:2] for each in _search(shape, json.loads(again))}  # A serializer may write other keys than the fields.
            found = {each for each in found if each[:2] not in written}
    except ValueError, RecursionError:  # The data may be invalid JSON, because a reader doesn't check the parts that it skips.
        found = {Dropped(type(value), OTHER)}
    return found


def _where_different(data: bytes, again: bytes) -> object:
    """Decode JSON, but leave the parts raw that `again` has, so none is searched."""
    data = data.lstrip()
    start = data[:1]
    if start == b"[" and again[:1] == start:
        pairs = zip(_array(data), chain(_array(again), repeat(b"")), strict=False)
        return [
            part if part == other or _is_reordered(part, other) else _where_different(bytes(part), bytes(other)) for part, other in pairs
        ]
    if start == b"{" and again[:1] == start:
        others = _object(again)
        return {
            key: part if key != tags.CLASS and part == others.get(key) else _where_different(bytes(part), bytes(others.get(key, b"")))
            for key, part in _object(data).items()
        }
    return json.loads(data)


def _is_reordered(part: msgspec.Raw, other: msgspec.Raw | bytes) -> bool:
    return len(part) == len(other) and bool(msgspec.json.decode(part) == msgspec.json.decode(other))


def _name(cls: type, field: str) -> str:
    named = _named_fields(cls)
    if len(named) < MAX_NAMES:
        named.add(field)
    return f"{tags.name_of(cls)}.{field if field in named else OTHER}"


@lru_cache(maxsize=4096)
def _named_fields(cls: type) -> set[str]:
    return set()


def is_record(shape: Shape) -> bool:
    return bool(shape.fields) or has_fields(shape.cls) or is_typed_dict(shape.cls)


def is_recursion(shape: Shape) -> bool:
    """Return whether this may be an alias inside itself, which `Shape` leaves open."""
    return shape.cls is object and type(shape.hint).__name__ == "TypeAliasType"


@lru_cache(maxsize=4096)
def has_records(shape: Shape) -> bool:
    """Return whether a value of this type can contain anything with fields."""
    return any(is_record(each) or is_recursion(each) or _is_base(each.cls) for each in shape.walk())


def _is_base(cls: object) -> bool:
    return isinstance(cls, type) and (inspect.isabstract(cls) or any(tags.subclasses(cls)))


def _search(shape: Shape, part: object) -> Collection[Dropped]:
    if not isinstance(part, (dict, list)) or not has_records(shape):
        return ()
    members, part = members_for(shape, part)
    if len(members) > 1:
        members = _readers(tags.shape_of(shape.hint) if is_recursion(shape) else shape, members, write(part))
    return min((set(_in_member(each, part)) for each in members), key=len, default=())


def members_for(shape: Shape, part: object) -> tuple[list[Shape], object]:
    """Return the classes that may read a part of JSON, and what its tag holds."""
    if is_recursion(shape):
        shape = tags.shape_of(shape.hint)
    members = tags.classes_of(shape)
    if isinstance(part, dict) and isinstance(name := part.get(tags.CLASS), str):
        with contextlib.suppress(ValueError):  # The tag of a container may name another class than its annotation.
            members = tags.named(shape, name)
        part = part.get(tags.VALUE, part)
    return members, part


def _readers(union: Shape, members: list[Shape], data: bytes) -> list[Shape]:
    """Return the members of a union as which a part may have been read."""
    chosen = _class_read(union, data)
    if has_fields(chosen) and (same := [each for each in members if each.cls is chosen]):
        return same
    fitting = [each for each in members if _class_read(each, data) is not None]
    return fitting or [each for each in members if has_records(each)]


def _class_read(shape: Shape, data: bytes) -> type | None:
    with ignoring_errors():  # The application's type can raise anything.
        return type(TagReader().read(shape, None, data))
    return None


def _in_member(shape: Shape, part: object) -> Iterable[Dropped]:
    if getattr(shape.cls, "__pydantic_root_model__", False):
        return _search(shape.fields["root"].shape, part)
    if isinstance(part, dict):
        return _in_object(shape, part) if is_record(shape) else _in_items(repeat(shape.arg(1)), part.values())
    if not isinstance(part, list):
        return ()
    if is_record(shape):
        return _in_row(shape, part)
    if issubclass(shape.cls, Mapping):  # A mapping whose keys have no text form is stored as a list of pairs.
        return [each for pair in part if isinstance(pair, list) for each in _in_items(shape.args, pair)]
    return _in_items(shape.args if shape.is_row else repeat(shape.arg(0)), part)


def _in_items(shapes: Iterable[Shape], parts: Iterable[object]) -> Iterator[Dropped]:
    for shape, part in zip(shapes, parts, strict=False):
        yield from _search(shape, part)


def _in_row(shape: Shape, row: list[object]) -> Iterator[Dropped]:
    """Search an instance that travels as an array, whose fields have only numbers."""
    if is_struct(shape.cls) and shape.cls.__struct_config__.tag is not None:
        row = row[1:]
    if len(row) > len(shape.fields):
        yield Dropped(shape.cls, f"<field {len(shape.fields) + 1}>")
    yield from _in_items((field.shape for field in shape.fields.values()), row)


def _in_object(shape: Shape, given: dict[str, object]) -> Iterator[Dropped]:
    known = known_keys(shape)
    for key, part in given.items():
        if key in known:
            yield from _search(known[key], part)
        elif not (is_model(shape.cls) and _model_has(shape, given, key)):
            missing = tuple(name for name, keys in keys_by_field(shape).items() if given.keys().isdisjoint(keys))
            yield Dropped(shape.cls, key, missing)


def _model_has(shape: Shape, given: dict[str, object], key: str) -> bool:
    """Return whether a model keeps a key that is no field, or computes its value."""
    for name, info in getattr(shape.cls, "model_computed_fields", {}).items():
        if key in (name, info.alias):
            with ignoring_errors():  # The application's property can raise anything.
                model: Any = TagReader().read(shape, None, write(given))
                return bool(model.model_dump(mode="json", include={name}, by_alias=False)[name] == given[key])
            return False
    return bool(shape.cls.model_config.get("extra") == "allow")


@lru_cache(maxsize=4096)
def known_keys(shape: Shape) -> dict[str, Shape]:
    """Return the type for each key that a class reads."""
    cls = shape.cls
    known = {tags.CLASS: ANY}
    if is_struct(cls) and cls.__struct_config__.tag_field is not None:
        known[cls.__struct_config__.tag_field] = ANY
    for keys in keys_by_field(shape).values():
        known.update(keys)
    return known | {field.key: field.shape for field in shape.fields.values()}


@lru_cache(maxsize=4096)
def keys_by_field(shape: Shape) -> dict[str, dict[str, Shape]]:
    """Return the keys that fill each field of a class, each with its type."""
    cls = shape.cls
    found = {name: {field.key: field.shape} for name, field in shape.fields.items()}
    for name, info in (cls.model_fields if is_model(cls) else getattr(cls, "__pydantic_fields__", {})).items():
        inner = shape.fields[name].shape if name in shape.fields else ANY
        found[name] = {name: inner, info.serialization_alias or name: inner, **dict(_aliases(info.validation_alias or name, inner))}
    return found


def _aliases(alias: Any, inner: Shape) -> Iterator[tuple[str, Shape]]:
    """Yield the keys of pydantic's `AliasChoices`, `AliasPath` or plain alias."""
    for choice in getattr(alias, "choices", [alias]):
        key, *deeper = getattr(choice, "path", [choice])
        yield key, ANY if deeper else inner

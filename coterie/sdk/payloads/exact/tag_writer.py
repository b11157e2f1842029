"""Writes a value part by part, and tags the parts that JSON alone would change.

It checks nothing but what it needs to choose a tag. A part that doesn't fit its type is written as it is, and fails when it is read back.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import enum
import math
import uuid
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache, partial
from itertools import chain, repeat
from typing import Final, Union
from zoneinfo import ZoneInfo

import msgspec

from coterie.sdk.payloads.comparing import _is_left_out
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.exact.containers import (
    CONTAINERS,
    Container,
    declared,
    defaults_of,
    expected,
    holding,
    item_shapes,
    value_shape,
)
from coterie.sdk.payloads.exact.differences import Differences, own_name, same_factory
from coterie.sdk.payloads.exact.tag_reader import TagReader
from coterie.sdk.payloads.reading import MISMATCH, _object, _within
from coterie.sdk.payloads.shapes import ANY, Shape, has_fields, is_model, is_struct, is_typed_dict
from coterie.sdk.payloads.shortcuts import is_plain
from coterie.sdk.payloads.writing import AS_TEXT, _dump, write

_SCALARS: Final = frozenset({str, int, bool, type(None)})
_TEXT_KEYS: Final = (str, int, float, uuid.UUID, Decimal, dt.date, dt.time, dt.timedelta, enum.Enum, bytes, *AS_TEXT)

Shortcut = Callable[[Shape], Callable[[object], msgspec.Raw | None]]


class TagWriter:
    """Writes one value. Its methods return what `write` takes.

    Args:
        keeps_tags: The value may contain stored JSON, so a dict with `$coterie` has its tag already.
        shortcut: Returns a function that writes a part of a type whole, or gives None if that part may need a tag.
    """

    def __init__(self, keeps_tags: bool = False, shortcut: Shortcut | None = None) -> None:
        self._keeps_tags = keeps_tags
        self._shortcut = shortcut
        self._models = 0  # This many pydantic models enclose the current part.
        self._tags = 0

    def write(self, value: object, shape: Shape) -> bytes:
        return write(self._part(shape, None, value))

    def _tag(self, name: str, rest: Mapping[str, object]) -> dict[str, object]:
        self._tags += 1
        return {tags.CLASS: name, **rest}

    def _tag_fields(self, name: str, fields: Mapping[str, object]) -> dict[str, object]:
        """Put a tag beside fields, or around them if one has a key of tags."""
        return self._tag(name, {tags.VALUE: fields} if tags.CLASS in fields or tags.VALUE in fields else fields)

    def _at(self, step: str, shape: Shape, default: Container | None, value: object) -> object:
        if type(value) in _SCALARS and shape.cls is not Union:
            return value
        return _within(step, partial(self._part, shape, default), value)

    def _part(self, shape: Shape, default: Container | None, value: object) -> object:
        cls: type = type(value)
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError("JSON has no NaN or infinity, so use None or a Decimal")
        as_stored = self._keeps_tags and is_plain(value)  # A plain stored value may stand for any member of a union.
        if as_stored or cls in _SCALARS or cls is float:
            return self._tag("str", {tags.VALUE: value}) if cls is str and not as_stored and _has_other_text(shape) else value
        if self._keeps_tags and type(value) is dict and tags.CLASS in value:
            return self._already_tagged(shape, value)
        members = tags.classes_of(shape)
        in_union = sum(each.cls is not type(None) for each in shape.members) > 1
        if isinstance(value, (dt.datetime, dt.time)):
            base = dt.datetime if isinstance(value, dt.datetime) else dt.time
            if tags.takes_moment(shape, base) and ((extras := zone_of(value)) is not None or in_union):
                return self._tag(base.__name__, {tags.VALUE: value.isoformat(), **(extras or {})})
        elif has_fields(cls):
            if exact := [each for each in members if each.cls is cls]:
                return self._first_fitting(shape, value, [partial(self._instance, each, in_union, value) for each in exact])
            if any(each.cls in cls.__mro__ for each in members if each.cls is not tuple):
                return self._instance(tags.shape_of(cls), True, value)
        elif cls in CONTAINERS.values() and isinstance(value, Collection):
            holders = [ANY] if shape.cls is object and default is not None else holding(shape, cls)
            ways = [partial(self._container, each, default, in_union, value) for each in holders]
            if type(value) is dict:
                records = [each for each in members if is_typed_dict(each.cls) or (each.fields and not holders and not in_union)]
                ways += [partial(self._record, each, in_union, value) for each in records]
            if ways:
                return self._first_fitting(shape, value, ways, default)
            if alike := [each for each in members if (made := declared(each)) and issubclass(made.cls, dict) == isinstance(value, dict)]:
                return self._items(alike[0], default, value)  # For example, `migrate_state` may give a list for a deque.
        raw = msgspec.Raw(write(value))
        if in_union and (fitting := [each for each in members if each.cls is cls] or [e for e in members if e.cls in cls.__mro__]):
            return self._tag(tags.name_of(fitting[0].cls), {tags.VALUE: raw})
        return raw

    def _already_tagged(self, shape: Shape, value: Mapping[str, object]) -> object:
        """Write a part of a stored state, into which `migrate_state` may have put values."""
        with contextlib.suppress(ValueError):  # The reader reports an unknown name.
            if tags.VALUE not in value:
                return self._record(tags.named(shape, str(value[tags.CLASS]))[0], False, value)
        return value

    def _first_fitting(self, shape: Shape, value: object, ways: Sequence[Callable[[], object]], default: Container | None = None) -> object:
        """Choose between members that take the same class, such as two typed dicts."""
        for way in ways[:-1]:
            with contextlib.suppress(*MISMATCH):
                part = way()
                if not Differences(value, TagReader().read(shape, default, write(part)), "").loss:
                    return part
        return ways[-1]()

    def _instance(self, shape: Shape, needs_tag: bool, value: object) -> object:
        cls = shape.cls
        body: object
        # A field that has the tag's key remains data only inside another tag.
        needs_tag |= any(field.key == tags.CLASS for field in shape.fields.values())
        if is_model(cls):
            needs_tag |= tags.CLASS in (getattr(value, "__pydantic_extra__", None) or ())
            before = self._tags
            self._models += 1
            try:
                body = self._model(shape, value)
            finally:
                self._models -= 1
            needs_tag |= self._tags > before and cls.__pydantic_root_model__
            if needs_tag and isinstance(body, msgspec.Raw) and bytes(body)[:1] == b"{" and not cls.__pydantic_root_model__:
                body = _object(body)
        elif isinstance(value, tuple):
            body = [self._at(f".{name}", field.shape, None, getattr(value, name)) for name, field in shape.fields.items()]
        else:
            defaults = defaults_of(shape)
            fields = {
                field.key: self._at(f".{name}", field.shape, defaults.get(name), part)
                for name, field in shape.fields.items()
                if (part := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET
            }
            if is_struct(cls) and (config := cls.__struct_config__).tag is not None:
                fields = {config.tag_field: config.tag, **fields}
            body = fields
        if not needs_tag:
            return body
        if isinstance(body, dict) and not getattr(cls, "__pydantic_root_model__", False):
            return self._tag_fields(tags.name_of(cls), body)
        return self._tag(tags.name_of(cls), {tags.VALUE: body})

    def _model(self, shape: Shape, model: object) -> object:
        """Let pydantic write all fields that need no tag."""
        defaults = defaults_of(shape)
        tagged: dict[str, object] = {}
        for name, field in shape.fields.items():
            before = self._tags
            with contextlib.suppress(*MISMATCH):  # If this fails, pydantic writes the field, because it knows more types.
                if not _is_left_out(shape.cls, name):
                    part = self._at(f".{name}", field.shape, defaults.get(name), getattr(model, name))
                    if self._tags > before:
                        tagged[name] = part
                        continue
            self._tags = before
        if not tagged:
            return msgspec.Raw(write(model))
        if shape.cls.__pydantic_root_model__:
            return tagged["root"]
        return {**_object(_dump(model, exclude=set(tagged))), **{shape.fields[name].key: part for name, part in tagged.items()}}

    def _record(self, shape: Shape, needs_tag: bool, value: Mapping[str, object]) -> object:
        """Write a typed dict, or a dict that `migrate_state` gives for an instance."""
        shapes = {field.key: field.shape for field in shape.fields.values()}
        body = {key: self._at(f".{key}", shapes.get(key, ANY), None, part) for key, part in value.items()}
        needs_tag |= tags.CLASS in body and not self._keeps_tags
        return self._tag_fields(tags.name_of(shape.cls), body) if needs_tag else body

    def _container(self, member: Shape, default: Container | None, needs_tag: bool, value: Collection[object]) -> object:
        usual = expected(member, default)
        needs_tag |= usual is None or usual.cls is not type(value)
        extras: dict[str, object] = {}
        body = self._items(member, default, value)
        if isinstance(value, dict):
            if isinstance(value, defaultdict) and default is not None and not same_factory(value.default_factory, default.factory):
                needs_tag = extras[tags.DECLARED] = True
            if self._models and isinstance(value, OrderedDict):  # pydantic may ignore `move_to_end`.
                needs_tag |= list(value) != list(dict.keys(value))
            needs_tag |= isinstance(body, list) or tags.CLASS in value
        elif isinstance(value, deque):
            needs_tag |= usual is None or value.maxlen != usual.maxlen
            extras[tags.MAXLEN] = value.maxlen
        return self._tag(type(value).__name__, {tags.VALUE: body, **extras}) if needs_tag else body

    def _items(self, member: Shape, default: Container | None, value: Collection[object]) -> object:
        if isinstance(value, dict):
            return self._mapping(member, default, value)
        if not member.is_row:
            return self._each(member.arg(0), None, value)
        places = chain(item_shapes(member), repeat(ANY))
        return [self._at("[...]", place, None, part) for part, place in zip(value, places, strict=False)]

    def _each(self, shape: Shape, default: Container | None, parts: Collection[object]) -> list[object]:
        if self._shortcut is None or default is not None:
            return [self._at("[...]", shape, default, part) for part in parts]
        whole = self._shortcut(shape)
        return [raw if (raw := whole(part)) is not None else self._at("[...]", shape, None, part) for part in parts]

    def _mapping(self, member: Shape, default: Container | None, value: Mapping[object, object]) -> object:
        """Return an object, or pairs if the declared keys have no form as text."""
        key_shape = member.arg(0)
        item = value_shape(member)
        inner = default and default.default_of_items(item)
        parts = self._each(item, inner, value.values())
        if key_shape.cls is object or (len(key_shape.members) == 1 and all(map(_is_text_key, value))) or not value:
            return dict(zip(value, parts, strict=True))
        return [[self._at("[key]", key_shape, None, key), part] for key, part in zip(value, parts, strict=True)]


@lru_cache(maxsize=4096)
def _has_other_text(shape: Shape) -> bool:
    """Return whether a union has `str`, and another member that JSON has as text."""
    classes = [each.cls for each in tags.classes_of(shape)]
    return str in classes and any(issubclass(cls, _TEXT_KEYS) and cls not in (str, int, float, bool) for cls in classes)


def _is_text_key(key: object) -> bool:
    if isinstance(key, (dt.datetime, dt.time)):
        return zone_of(key) is None
    if isinstance(key, enum.Enum):
        return type(key.value) in (str, int)
    return isinstance(key, _TEXT_KEYS) and not isinstance(key, bool)


def zone_of(moment: dt.datetime | dt.time) -> dict[str, object] | None:
    """Return what a tag must add to the text of a time. None: it needs no tag."""
    zone = moment.tzinfo
    extras: dict[str, object] = {tags.FOLD: 1} if moment.fold else {}
    if isinstance(zone, ZoneInfo) and zone.key is not None:
        extras[tags.ZONE] = zone.key
    elif (name := own_name(zone)) is not None:
        extras[tags.ZONE_NAME] = name
    has_seconds = (moment.utcoffset() or dt.timedelta()) % dt.timedelta(minutes=1)
    return extras if extras or has_seconds else None

"""Reads JSON with tags.

A part without tags goes to the reader of `payloads` if that can read it, so a state of 0.6.0 opens as it did. No error quotes the data.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime as dt
import inspect
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Union
from zoneinfo import ZoneInfo

import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.exact.containers import (
    CONTAINERS,
    Container,
    declared,
    defaults_of,
    expected,
    has_defaults,
    holding,
    item_shapes,
    restore_field,
    restored,
    value_shape,
)
from coterie.sdk.payloads.exact.untagged import bare_reader, untagged_reader
from coterie.sdk.payloads.reading import (
    MISMATCH,
    _array,
    _by_name,
    _maker,
    _object,
    _other,
    _renamed,
    _within,
    _without_input,
    read_json,
)
from coterie.sdk.payloads.shapes import ANY, Shape, has_fields, is_model, is_pydantic, is_struct, is_table, is_typed_dict
from coterie.sdk.payloads.writing import write

_MOMENTS: Final[dict[str, type[dt.datetime | dt.time]]] = {"datetime": dt.datetime, "time": dt.time}
_text: Final = msgspec.json.Decoder(str).decode
_bound: Final = msgspec.json.Decoder(int | None).decode
_pairs: Final = msgspec.json.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode

Parts = Mapping[str, msgspec.Raw]


def check_readable(shape: Shape, path: str, seen: frozenset[Shape] = frozenset()) -> None:
    """Raise InvalidRequest if no value of a type can be read."""
    cls = shape.cls
    if shape in seen or is_pydantic(cls) or is_typed_dict(cls) or declared(shape) is not None:
        return
    if has_fields(cls):
        unset = {field.name for field in dataclasses.fields(cls) if not field.init} if dataclasses.is_dataclass(cls) else set()
        for name in shape.fields.keys() - unset if not is_struct(cls) or not cls.__struct_config__.omit_defaults else ():
            check_readable(shape.fields[name].shape, f"{path}.{name}", seen | {shape})
    elif shape.is_class and bare_reader(shape) is None and not any(tags.subclasses(cls)):
        may_get_subclasses = inspect.isabstract(cls) and cls.__module__ != "collections.abc"
        if not may_get_subclasses:
            raise InvalidRequest(f"{path} has the type {shape}, which does not describe JSON; use a dataclass, or plain data such as text")


class TagReader:
    """Reads one value. Raises the errors of `MISMATCH`, and those of the type."""

    def __init__(self, has_tags: bool = True) -> None:
        self._has_tags = has_tags  # If this is false, the key of a tag is data like any other key.
        self._named: dict[tuple[Shape, str], list[Shape]] = {}  # This cache lasts for one value only, because an import may add a subclass.

    def read(self, shape: Shape, default: Container | None, given: bytes | msgspec.Raw) -> object:
        data = bytes(given).strip()
        is_tagged = self._has_tags and tags.is_tagged(data)
        is_plain = shape.cls is object and default is None
        if (is_plain or not is_tagged) and (untagged := untagged_reader(shape)) is not None:
            try:
                return restored(untagged(data), shape, default)
            except MISMATCH:
                if is_model(shape.cls):
                    raise
        if is_tagged and data[:1] == b"{" and tags.CLASS in (parts := _object(data)) and self._is_tag(shape, parts):
            return self._tagged(shape, default, data, parts)
        return self._union(shape, default, data) if shape.cls is Union else self._member(shape, default, data)

    @staticmethod
    def _is_tag(shape: Shape, parts: Parts) -> bool:
        """Tell a tag from the key of a dict that 0.6.0 has stored."""
        if tags.VALUE in parts and bytes(parts[tags.CLASS]).strip(b'"').decode() in CONTAINERS:
            return True
        if tags.VALUE in parts and any(each.cls is str for each in shape.members) and bytes(parts[tags.CLASS]) == b'"str"':
            return True
        return any(declared(each) is None for each in tags.classes_of(shape) if each.cls is not str)

    def _at(self, step: str, shape: Shape, default: Container | None, data: msgspec.Raw) -> object:
        return _within(step, partial(self.read, shape, default), data)

    def _tagged(self, shape: Shape, default: Container | None, data: bytes, parts: Parts) -> object:
        name = _text(parts[tags.CLASS])
        if tags.VALUE in parts:
            data = bytes(parts[tags.VALUE])
            if not all(key.startswith("$") for key in parts):
                raise ValueError(f"an object with `{tags.VALUE}` has further fields")
            if name in _MOMENTS and tags.takes_moment(shape, _MOMENTS[name]):
                return _moment(_MOMENTS[name], parts)
            if name in CONTAINERS and (members := [ANY] if shape.cls is object else holding(shape, CONTAINERS[name])):
                for member in members[:-1]:
                    with contextlib.suppress(*MISMATCH):
                        return self._container(member, _container_of(member, default, parts), default, data)
                return self._container(members[-1], _container_of(members[-1], default, parts), default, data)
        else:
            data = write({key: part for key, part in parts.items() if key != tags.CLASS})
        if (shape, name) not in self._named:
            self._named[shape, name] = tags.named(shape, name)
        *others, last = self._named[shape, name]
        for member in others:
            with contextlib.suppress(*MISMATCH):
                return self._body(member, data)
        return self._body(last, data)

    def _body(self, member: Shape, data: bytes) -> object:
        """Read what a tag holds. A tag at its top belongs to the root of a model."""
        return self._member(member, None, data) if tags.is_tagged(data) else self.read(member, None, data)

    def _union(self, shape: Shape, default: Container | None, data: bytes) -> object:
        """Read a value without a tag, which must fit exactly one member."""
        members = [each for each in shape.members if each.cls is not type(None)]
        if data == b"null" and len(members) < len(shape.members):
            return None
        if len(members) == 1:
            return self.read(members[0], default, data)
        plain = read_json(data)
        values = []
        for member in members:
            keys = {field.key for field in member.fields.values()}
            if not (member.fields or has_fields(member.cls)) or not isinstance(plain, dict) or plain.keys() <= keys:
                with contextlib.suppress(*MISMATCH):
                    values.append(self.read(member, default, data))
        if not isinstance(plain, (dict, list)):
            values = [value for value in values if type(value) is type(plain)][:1] or values
        if len(values) != 1:
            raise ValueError(f"it fits {len(values) or 'none'} of the types {shape}, and has no `{tags.CLASS}` that names one")
        return values[0]

    def _member(self, shape: Shape, default: Container | None, data: bytes) -> object:
        if is_model(shape.cls):
            return self._model(shape, data)
        if has_fields(shape.cls) or is_typed_dict(shape.cls):
            return self._instance(shape, data)
        if (container := expected(shape, default)) is not None:
            return self._container(shape, container, default, data)
        if (untagged := bare_reader(shape)) is None:
            raise TypeError(f"a value of the type {shape} can't be decoded from JSON")
        return untagged(data)

    def _container(self, member: Shape, container: Container, default: Container | None, data: bytes) -> object:
        items: list[object] | dict[object, object]
        if issubclass(container.cls, dict):
            item = value_shape(member)
            inner = default and default.default_of_items(item)
            read = self._item_reader(item, inner)
            items = {key: read(part) for key, part in self._entries(member.arg(0), data)}
        elif not member.is_row:
            items = list(map(self._item_reader(member.arg(0), None), _array(data)))
        else:
            parts = _array(data)
            if len(parts) != len(member.args):
                raise ValueError(f"Expected `array` of length {len(member.args)}, got {len(parts)}")
            items = [self._at("[...]", place, None, part) for part, place in zip(parts, item_shapes(member), strict=False)]
        for note in member.notes:
            least = getattr(note, "min_length", None) or 0
            most = getattr(note, "max_length", None)
            if len(items) < least or (most is not None and len(items) > most):
                raise ValueError(f"a length of {len(items)} breaks the constraint of its annotation")
        return container.of(items)

    def _item_reader(self, shape: Shape, default: Container | None) -> Callable[[msgspec.Raw], object]:
        """Return a reader that is quick for the many items without a tag."""
        carefully = partial(self._at, "[...]", shape, default)
        if default is not None or has_defaults(shape) or (untagged := untagged_reader(shape)) is None:
            return carefully

        def read(part: msgspec.Raw) -> object:
            try:
                return carefully(part) if b"$" in (data := bytes(part)) else untagged(data)
            except MISMATCH:
                if b"$" in data:
                    raise
            return carefully(part)  # It knows more forms, and names the place.

        return read

    def _entries(self, key: Shape, data: bytes) -> list[tuple[object, msgspec.Raw]]:
        if data[:1] == b"[" and key.cls is not object and (pairs := _pairs(data)):
            return [(self._at("[key]", key, None, first), second) for first, second in pairs]
        if (parts := _object(data)) and key.hint is not str:
            parts = msgspec.json.decode(data, type=dict[key.hint, msgspec.Raw], dec_hook=_other)  # type: ignore[name-defined]
        return list(parts.items())

    def _instance(self, shape: Shape, data: bytes) -> object:
        cls = shape.cls
        if issubclass(cls, tuple):
            if len(row := _array(data)) > len(shape.fields):
                raise ValueError(f"Expected `array` of length {len(shape.fields)}, got {len(row)}")
            parts = dict(zip(shape.fields, row, strict=False))
        else:
            parts = _object(data)
        names = {field.key: name for name, field in shape.fields.items()}
        defaults = defaults_of(shape)
        values = {
            name: self._at(f".{key}", shape.fields[name].shape, defaults.get(name), part)
            for key, part in parts.items()
            if (name := names.get(key)) is not None
        }
        if is_pydantic(cls):
            return _validated(shape, values)
        if is_struct(cls) and (config := cls.__struct_config__).tag_field in parts and read_json(parts[config.tag_field]) != config.tag:
            raise ValueError(f"Invalid value - at `$.{config.tag_field}`")
        make = None if issubclass(cls, tuple) else _maker(cls)
        return cls(**values) if make is None else make(values)

    def _model(self, shape: Shape, data: bytes) -> object:
        """Read the fields with tags, and let pydantic read and validate the rest."""
        is_root = shape.cls.__pydantic_root_model__
        names = {field.key: name for name, field in shape.fields.items()}
        defaults = defaults_of(shape)
        values: dict[str, object] = {}
        tagged: dict[str, object] = {}
        for key, part in ({"root": msgspec.Raw(data)} if is_root else _object(data)).items():
            if (name := names.get(key)) is None:
                values[key] = read_json(part)
            elif tags.is_tagged(bytes(part)):
                tagged[name] = self._at(f".{key}", shape.fields[name].shape, defaults.get(name), part)
                values[name if _by_name() else key] = tagged[name]
            else:
                values[name if _by_name() else key] = read_json(write(_renamed(shape.fields[name].shape, part)))
        model = _validated(shape, values["root"] if is_root else values)
        for name in shape.fields:
            if name not in tagged:
                restore_field(model, shape, name)
            elif getattr(model, name) == tagged[name]:  # The tagged value is put back, because validation makes plain copies of containers.
                vars(model)[name] = tagged[name]
        return model


def _validated(shape: Shape, values: object) -> object:
    from pydantic import ValidationError

    try:
        if is_table(shape.cls):
            return shape.cls.model_validate(values)
        return shape.cls.__pydantic_validator__.validate_python(values, strict=False, **_by_name())
    except ValidationError as error:
        raise ValueError(_without_input(shape, error)) from None


def _container_of(member: Shape, default: Container | None, parts: Parts) -> Container:
    """Return the container that a tag describes."""
    cls = CONTAINERS[_text(parts[tags.CLASS])]
    if cls is not defaultdict:
        return Container(cls, maxlen=_bound(parts.get(tags.MAXLEN, b"null")))
    usual = expected(member, None if tags.DECLARED in parts else default)
    return Container(cls, None if usual is None else usual.factory)


def _moment(cls: type[dt.datetime | dt.time], parts: Parts) -> object:
    """Keep the time on the wall, as Python's arithmetic in a zone does."""
    try:
        moment = cls.fromisoformat(_text(parts[tags.VALUE]))
    except ValueError:
        raise ValueError(f"Expected a `{cls.__name__}` in ISO 8601") from None
    zone = moment.tzinfo
    if tags.ZONE in parts:
        try:
            zone = ZoneInfo(key := _text(parts[tags.ZONE]))
        except KeyError:
            raise ValueError(f"this host lacks the time zone {key!r:.80}, so install the package tzdata") from None
    elif tags.ZONE_NAME in parts:
        zone = dt.timezone(moment.utcoffset() or dt.timedelta(), _text(parts[tags.ZONE_NAME]))
    return moment.replace(tzinfo=zone, fold=int(tags.FOLD in parts))

"""Finds every way in which a copy would behave unlike its value.

The comparison takes all values of one place at once, such as one field of all items of a list. So its loops run in C.
No text quotes a value.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import gc
import uuid
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from itertools import chain
from operator import attrgetter, is_
from types import FunctionType
from typing import Any, Final, NamedTuple, cast
from zoneinfo import ZoneInfo

import attrs

from coterie.sdk.payloads.comparing import _PRIVATE, Loss, _lacks_equality, refuse_masked
from coterie.sdk.payloads.shapes import has_fields, is_model, is_struct, keys_of
from coterie.sdk.payloads.writing import AS_TEXT, write

_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes, Decimal, uuid.UUID, dt.date, dt.timedelta})
_IMMUTABLE: Final = (enum.Enum, dt.datetime, dt.time, *AS_TEXT)
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_FACTORY: Final = "would come back with another default_factory; give its field a default with this factory, or use a plain dict"
_ZONE: Final = "comes back with a fixed offset in place of its zone and fold; use a ZoneInfo"

Column = Sequence[object]


class Snapshot:
    """Tells whether a value still consists of the very same objects.

    It keeps them alive, so a new object can't take the identity of an old one.
    """

    __slots__ = ("_containers", "_dicts", "_holders", "_keys", "_lengths", "_parts", "_value", "times")

    def __init__(
        self,
        value: object,
        instances: list[object],
        containers: list[Collection[object]],
        dicts: list[Collection[object]],
        times: dict[int, object],
    ) -> None:
        self.times = times  # This maps the `id` of each datetime that needs a tag to its tagged JSON.
        self._value = value
        self._containers = containers
        self._dicts = dicts
        self._holders = [*instances, *containers]
        # The referents are each holder's direct parts, its class and its default factory. A dict may leave out keys that are text.
        self._parts = gc.get_referents(*self._holders)
        self._keys = list(chain.from_iterable(dicts))
        self._lengths = list(map(len, containers))

    def matches(self, value: object) -> bool:
        return (
            value is self._value
            and list(map(len, self._containers)) == self._lengths
            and len(parts := gc.get_referents(*self._holders)) == len(self._parts)
            and all(map(is_, parts, self._parts, strict=False))
            and all(map(is_, chain.from_iterable(self._dicts), self._keys, strict=False))
        )


class Written(NamedTuple):
    """The checked JSON of a value.

    Attributes:
        value: The value, or a copy if it has one object in two places, since a reader gets two.
        snapshot: While a state matches it, `data` stays its JSON.
        needs_tags: Whether the value is known not to come back equal without its tags.
    """

    data: bytes
    value: object
    snapshot: Snapshot | None
    needs_tags: bool = False


class Differences:
    """The result of one comparison. Raises the errors of the application's types.

    Attributes:
        loss: The first difference that must be refused, or "".
        conversions: Text by path, for the parts that come back equal but not the same.
        mendable: How many of those a tag might prevent.
        classes: Those of the value's parts that have fields.
        unset: Each instance and field whose value only the class has. msgspec neither sets nor writes such a default.
        has_shared_parts: Whether the value has one object in two places, where its copy has two.
    """

    def __init__(self, value: object, copy: object, path: str) -> None:
        self.loss = ""
        self.conversions: dict[str, str] = {}
        self.mendable = 0
        self.unset: list[tuple[object, str]] = []
        self.classes: set[type] = set()
        self._value = value
        self._instances: list[object] = []
        self._containers: list[Collection[object]] = []  # These are the mutable containers, including the `__dict__` of each instance.
        self._dicts: list[Collection[object]] = []
        self._is_opaque = False  # This is true if a part can change in a way that a snapshot can't detect.
        try:
            self._column([value], [copy], path)
        except Loss as loss:
            self.loss = str(loss)
        self.has_shared_parts = any(len(set(map(id, each))) < len(each) for each in (self._instances, self._containers))

    def snapshot(self) -> Snapshot | None:
        return None if self._is_opaque else Snapshot(self._value, self._instances, self._containers, self._dicts, {})

    def add_holders(self, instances: list[object], lists: list[Collection[object]], dicts: list[Collection[object]]) -> bool:
        """Add the parts that can change. Returns False if a snapshot could miss a change."""
        are_dicts = set(map(id, self._dicts))
        instances += self._instances
        lists += [each for each in self._containers if id(each) not in are_dicts]
        dicts += self._dicts
        return not self._is_opaque

    def _column(self, values: Column, copies: Column, path: str) -> None:
        classes = set(map(type, values))
        if len(classes) == 1 and len(others := set(map(type, copies))) == 1:
            self._alike(classes.pop(), others.pop(), values, copies, path)
        elif not (classes <= _PLAIN and values == copies and all(map(is_, map(type, values), map(type, copies), strict=False))):
            groups: dict[tuple[type, type], tuple[list[object], list[object]]] = {}
            for value, copy in zip(values, copies, strict=True):
                group = groups.get(key := (type(value), type(copy))) or groups.setdefault(key, ([], []))
                group[0].append(value)
                group[1].append(copy)
            for key, group in groups.items():
                self._alike(*key, *group, path)

    def _alike(self, cls: type, other: type, values: Column, copies: Column, path: str) -> None:
        """Compare values of one class with copies of one class."""
        fields = fields_of(cls)
        if issubclass(cls, (dt.datetime, dt.time)) and issubclass(other, (dt.datetime, dt.time)):
            self._moments(cast("Sequence[dt.datetime]", values), cast("Sequence[dt.datetime]", copies), path)
        elif fields is None and not issubclass(cls, _CONTAINERS if cls is other else (dict, list, tuple, set)):
            self._leaves(cls, other, values, copies, path)
        elif cls is not other:
            raise Loss(_changed(cls, other, path))
        elif fields is not None:
            self._objects(cls, fields, values, copies, path)
        else:
            self._collections(cls, cast("Sequence[Collection[object]]", values), cast("Sequence[Collection[object]]", copies), path)

    def _leaves(self, cls: type, other: type, values: Column, copies: Column, path: str) -> None:
        # Decimals are also compared as text, because NaN equals nothing.
        if values != copies and not (cls is other is Decimal and list(map(str, values)) == list(map(str, copies))):
            for value in values:
                refuse_masked(value, path)
            raise Loss(_changed(cls, other, path))
        self._watch(cls)
        if cls is not other:
            text = f"is a {cls.__name__}, but comes back as the declared type {other.__name__}; declare the type that you use"
            self._convert(path, text, mendable=other is not float)

    def _watch(self, *classes: type) -> None:
        """Note values whose contents aren't compared."""
        for cls in classes:
            self._is_opaque |= not (cls in _PLAIN or issubclass(cls, _IMMUTABLE) or cls.__module__ == "pydantic.networks")

    def _convert(self, path: str, text: str, mendable: bool = True) -> None:
        self.mendable += mendable
        self.conversions[path] = text

    def _equal_parts(self, values: Column, copies: Column, path: str) -> None:
        """Compare parts that need only come back equal, such as keys."""
        try:
            self._column(values, copies, path)
        except Loss:
            self._is_opaque = True
            self._convert(path, "comes back as another type; declare the type that you use")

    def _moments(self, values: Sequence[dt.datetime], copies: Sequence[dt.datetime], path: str) -> None:
        for value, copy in zip(values, copies, strict=True):
            same_zone = value.tzinfo is copy.tzinfo or _zone(value.tzinfo) == _zone(copy.tzinfo)
            if value != copy and not _is_same_instant(value, copy):
                raise Loss(_changed(type(value), type(copy), path))
            if not same_zone or value.fold != copy.fold:
                self._convert(path, _ZONE)
        if type(values[0]) is not type(copies[0]):
            self._convert(path, f"is a {type(values[0]).__name__}, but comes back as a {type(copies[0]).__name__}; convert it", False)

    def _collections(self, cls: type, values: Sequence[Collection[object]], copies: Sequence[Collection[object]], path: str) -> None:
        if not issubclass(cls, (tuple, frozenset)):
            self._containers += values
        if issubclass(cls, dict):
            self._mappings(cast("Sequence[Mapping[object, object]]", values), cast("Sequence[Mapping[object, object]]", copies), path)
        elif list(map(len, values)) != list(map(len, copies)):
            raise Loss(_changed(cls, cls, path))
        elif issubclass(cls, (set, frozenset)):
            self._sets(cls, values, copies, path)
        else:
            if issubclass(cls, deque) and _attribute("maxlen", values) != _attribute("maxlen", copies):
                self._convert(path, "comes back with another maxlen; give its field a default with this bound")
            self._column(_flat(values), _flat(copies), f"{path}[…]")

    def _sets(self, cls: type, values: Sequence[Collection[object]], copies: Sequence[Collection[object]], path: str) -> None:
        if values != copies:
            raise Loss(_changed(cls, cls, path))
        partners: list[object] = []
        for value, copy in zip(values, copies, strict=True):
            partners += map(dict(zip(copy, copy, strict=True)).__getitem__, value)
        self._equal_parts(_flat(values), partners, f"{path}[…]")

    def _mappings(self, values: Sequence[Mapping[object, object]], copies: Sequence[Mapping[object, object]], path: str) -> None:
        self._dicts += values
        factories = [_attribute("default_factory", each) if hasattr(values[0], "default_factory") else [] for each in (values, copies)]
        if not all(map(same_factory, *factories, strict=False)):
            raise Loss(f"{path} {_FACTORY}")
        keys = _flat(values)
        if keys != _flat(copies) or list(map(len, values)) != list(map(len, copies)):
            if any(value.keys() != copy.keys() for value, copy in zip(values, copies, strict=True)):
                raise Loss(f"{path} would come back with other keys; declare their type, as in dict[int, str]")
            if isinstance(values[0], OrderedDict):
                raise Loss(f"{path} would come back in another order; declare it as an OrderedDict, without a serializer")
            self._convert(path, "comes back with its keys in another order; add them in the order of their declaration")
            copies = [{key: copy[key] for key in value} for value, copy in zip(values, copies, strict=True)]
        self._equal_parts(keys, _flat(copies), f"{path}[key]")
        self._column(_flat(each.values() for each in values), _flat(each.values() for each in copies), f"{path}[…]")

    def _objects(self, cls: type, fields: _Fields, values: Column, copies: Column, path: str) -> None:
        self.classes.add(cls)
        if not issubclass(cls, tuple):
            self._instances += values
            self._is_opaque |= fields.hides_parts
        for name in fields.compared:
            self._column(_attribute(name, values), _attribute(name, copies), f"{path}.{name}")
        for name in fields.derived:
            self._watch(*{type(getattr(value, name, None)) for value in values})
        if hasattr(values[0], "__dict__"):
            dicts = list(map(vars, values))
            self._containers += dicts
            self._dicts += dicts
            for name in fields.with_class_default:
                self.unset += [(value, name) for value, own in zip(values, dicts, strict=True) if name not in own]
            for name in set(chain.from_iterable(dicts)) - fields.known:
                for value, own, copy in zip(values, dicts, copies, strict=True):
                    if name in own and (copy is value or not hasattr(copy, name) or own[name] != getattr(copy, name)):
                        raise Loss(f"{path}.{name} is no field of {cls.__name__}, so it would be lost; declare it with a type")
                    self._watch(type(own.get(name)))
        if is_model(cls):
            self._extras(values, copies, path)
            self._private(values, copies, path)

    def _extras(self, values: Column, copies: Column, path: str) -> None:
        extras = _attribute("__pydantic_extra__", values)
        if extras.count(None) == len(extras):
            return
        others = _attribute("__pydantic_extra__", copies)
        try:
            self._column(extras, others, path)
        except Loss:
            if write([each or None for each in extras]) != write([each or None for each in others]):
                raise
            self._is_opaque = True
            self._convert(path, "has an extra field that comes back as plain JSON; declare it with a type", mendable=False)

    def _private(self, values: Column, copies: Column, path: str) -> None:
        if not getattr(type(values[0]), "__private_attributes__", None):
            return
        for value, copy in zip(values, copies, strict=True):
            own = getattr(value, "__pydantic_private__", None) or {}
            others = getattr(copy, "__pydantic_private__", None) or {}
            self._containers.append(own)
            self._dicts.append(own)
            for name, part in own.items():
                if _lacks_equality(type(part)) and type(part) is type(others.get(name)):  # Some objects, such as locks, can't be compared.
                    continue
                if name not in others or part != others[name]:
                    raise Loss(f"{path}.{name} {_PRIVATE}")
                self._watch(type(part))


def _flat(containers: Iterable[Iterable[object]]) -> list[object]:
    return list(chain.from_iterable(containers))


def _attribute(name: str, values: Column) -> list[object]:
    return list(map(attrgetter(name), values))


def _changed(cls: type, other: type, path: str) -> str:
    if cls is other:
        return f"{path} would not come back with its value; declare the types that it holds, and let no validator or serializer change it"
    return f"{path} is a {cls.__name__}, and would come back as a different {other.__name__}; declare its type, or convert it"


def _is_same_instant(value: dt.datetime, copy: dt.datetime) -> bool:
    """In the hour that a change of the clocks repeats, `==` is false between zones."""
    are_aware = all(isinstance(each, dt.datetime) and each.utcoffset() is not None for each in (value, copy))
    return are_aware and not value - copy


def own_name(zone: dt.tzinfo | None) -> str | None:
    """Return the name that a fixed offset was given, as by `astimezone()`."""
    if not isinstance(zone, dt.timezone):
        return None
    arguments = zone.__reduce__()[1]
    return str(arguments[1]) if len(arguments) > 1 else None


def is_fixed_offset(zone: dt.tzinfo | None) -> bool:
    return isinstance(zone, dt.timezone) or type(zone).__module__.startswith("pydantic_core")


def _zone(zone: dt.tzinfo | None) -> object:
    """Return what decides the behaviour of a zone."""
    if isinstance(zone, ZoneInfo):
        return zone.key or zone
    if zone is not None and is_fixed_offset(zone):
        return zone.utcoffset(None), own_name(zone)
    return zone


def same_factory(one: object, other: object) -> bool:
    """Return whether two factories make the same. Each default makes new lambdas."""
    if isinstance(one, FunctionType) and isinstance(other, FunctionType) and one is not other:
        parts = attrgetter("__defaults__", "__kwdefaults__", "__closure__")
        return one.__code__ is other.__code__ and bool(parts(one) == parts(other))
    if isinstance(one, partial) and isinstance(other, partial):
        same_arguments = len(one.args) == len(other.args) and all(map(same_factory, one.args, other.args, strict=False))
        return same_factory(one.func, other.func) and same_arguments and one.keywords == other.keywords
    return one is other or (type(one) is type(other) and one == other)


class _Fields(NamedTuple):
    compared: tuple[str, ...]
    derived: tuple[str, ...]  # These fields, such as caches, may differ between a value and its copy.
    known: frozenset[str]  # An instance may have only these attributes.
    hides_parts: bool  # This is true if the class hides its parts from the garbage collector.
    with_class_default: tuple[str, ...]


@lru_cache(maxsize=4096)
def fields_of(cls: Any) -> _Fields | None:
    if not has_fields(cls):
        return None
    hides_parts = is_struct(cls) and not cls.__struct_config__.gc
    cached = {name for base in cls.__mro__ for name, each in vars(base).items() if isinstance(each, cached_property)}
    derived: tuple[str, ...] = ()
    if dataclasses.is_dataclass(cls):
        derived = tuple(field.name for field in dataclasses.fields(cls) if not (field.init or field.compare))
    elif attrs.has(cls):
        derived = tuple(field.name for field in attrs.fields(cls) if not (field.init or field.eq))
    names = keys_of(cls)
    compared = tuple(name for name in names if name not in cached and name not in derived)
    attributes = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}
    with_class_default = tuple(name for name in compared if name in attributes and not hasattr(type(attributes[name]), "__get__"))
    return _Fields(compared, derived, frozenset({*names, *cached, "__orig_class__", "_sa_instance_state"}), hides_parts, with_class_default)

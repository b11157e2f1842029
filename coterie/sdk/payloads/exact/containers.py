"""Derives the class, bound and factory of a container from its field.

JSON has none of them. A container without a tag is rebuilt like the default of its field, or else as its annotation says.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import repeat
from typing import Any, Final, NamedTuple

import attrs
import msgspec

from coterie.sdk.payloads.exact.tags import classes_of, shape_of
from coterie.sdk.payloads.shapes import ANY, Shape, has_fields, is_pydantic, is_struct
from coterie.transport.interruptions import ignoring_errors

CONTAINERS: Final[dict[str, type]] = {
    cls.__name__: cls for cls in (list, dict, set, frozenset, tuple, deque, OrderedDict, Counter, defaultdict)
}
_SPECIAL: Final = (deque, OrderedDict, Counter, defaultdict)


class Container(NamedTuple):
    """All that a container has besides its items."""

    cls: type
    factory: Callable[[], object] | None = None
    maxlen: int | None = None

    def of(self, items: Any) -> object:
        """Make one from a dict or a list."""
        if self.cls is defaultdict:
            return defaultdict(self.factory, items)
        if self.cls is deque:  # The bound grows to keep items that were stored under a larger bound.
            return deque(items, None if self.maxlen is None else max(self.maxlen, len(items)))
        return self.cls(items)

    def default_of_items(self, shape: Shape) -> Container | None:
        """Return what the factory makes, if that is a special container."""
        return _made_by(self.factory) if self.factory is not None and (shape.cls is object or _may_be_special(shape)) else None


def holding(shape: Shape, cls: type) -> list[Shape]:
    """Return the members of a type that take a container, the closest first."""
    members = [each for each in classes_of(shape) if each.cls in CONTAINERS.values() or each.cls.__module__ == "collections.abc"]
    return sorted((each for each in members if issubclass(cls, each.cls)), key=lambda each: each.cls is not cls)


def declared(member: Shape) -> Container | None:
    """Return the container that an annotation names, if it names one."""
    if member.cls is defaultdict:
        item = member.arg(1)
        return Container(defaultdict, item.cls if item.is_class and item.cls is not object else None)
    if member.cls in CONTAINERS.values():
        return Container(member.cls)
    if member.cls is abc.Set:
        return Container(set)
    if isinstance(member.cls, type) and member.cls.__module__ == "collections.abc":
        return next((Container(cls) for cls in (list, dict, set) if issubclass(cls, member.cls)), None)
    return None


def expected(member: Shape, default: Container | None) -> Container | None:
    """Return the container that JSON without a tag stands for."""
    return default if default is not None and (member.cls is object or holding(member, default.cls)) else declared(member)


def item_shapes(member: Shape) -> Iterable[Shape]:
    """Return the type of each place in a sequence."""
    return member.args if member.is_row else repeat(member.arg(0))


def value_shape(member: Shape) -> Shape:
    return shape_of(int) if member.cls is Counter and member.args else member.arg(1)


def _may_be_special(shape: Shape) -> bool:
    return any(holding(shape, cls) for cls in _SPECIAL)


def _special(value: object) -> Container | None:
    if type(value) not in _SPECIAL:
        return None
    return Container(type(value), getattr(value, "default_factory", None), getattr(value, "maxlen", None))


@lru_cache(maxsize=4096)
def _made_by(factory: Callable[[], object]) -> Container | None:
    made = None
    with ignoring_errors():  # The factory belongs to the application, and may need arguments.
        made = factory()
    return _special(made)


@lru_cache(maxsize=4096)
def defaults_of(shape: Shape) -> dict[str, Container]:
    """Return the fields of a class whose default is a special container."""
    fields = shape.fields if has_fields(shape.cls) else {}
    found = {name: _default(shape.cls, name) for name, field in fields.items() if _may_be_special(field.shape)}
    return {name: container for name, container in found.items() if container is not None}


def _default(cls: Any, name: str) -> Container | None:
    if is_pydantic(cls):
        field = (getattr(cls, "__pydantic_fields__", None) or cls.model_fields)[name]
    elif dataclasses.is_dataclass(cls):
        field = cls.__dataclass_fields__[name]
    elif attrs.has(cls):
        field = attrs.fields_dict(cls)[name]
    elif is_struct(cls):
        field = next(each for each in msgspec.structs.fields(cls) if each.name == name)
    else:
        return None
    factory = getattr(field, "default_factory", None) or getattr(field.default, "factory", None)
    return _made_by(factory) if factory is not None and callable(factory) else _special(field.default)


@lru_cache(maxsize=4096)
def has_defaults(shape: Shape) -> bool:
    """Return whether a type has a field with a special default, at any depth."""
    return any(map(defaults_of, shape.walk()))


def restored(value: object, shape: Shape, default: Container | None) -> object:
    """Rebuild the containers of a new value like the defaults of their fields."""
    if default is None and not has_defaults(shape):
        return value
    cls: type = type(value)
    if has_fields(cls):
        member = next((each for each in shape.members if each.cls is cls), None) or shape_of(cls)
        for name in member.fields:
            restore_field(value, member, name)
        return value
    member = next(iter(holding(shape, cls)), ANY)
    if isinstance(value, dict):
        item = value_shape(member)
        inner = default and default.default_of_items(item)
        fields = {name: field.shape for each in shape.members if not has_fields(each.cls) for name, field in each.fields.items()}
        for key, part in value.items():
            value[key] = restored(part, fields.get(key, item), inner)
    elif isinstance(value, (list, tuple, deque)):
        for part, place in zip(value, item_shapes(member), strict=False):
            restored(part, place, None)
    else:
        return value
    fits = default is not None and expected(member, default) is default and isinstance(value, dict) != (default.cls is deque)
    return default.of(value) if default is not None and fits else value


def restore_field(instance: Any, shape: Shape, name: str) -> None:
    old = getattr(instance, name, None)
    if (new := restored(old, shape.fields[name].shape, defaults_of(shape).get(name))) is not old:
        (msgspec.structs.force_setattr if is_struct(shape.cls) else object.__setattr__)(instance, name, new)

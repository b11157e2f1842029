"""Finds the fields of a value that are at the defaults of its class."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import attrs
import msgspec

from coterie.sdk.payloads.shapes import has_fields, is_model, is_struct, keys_of

CONTAINERS: Final = (list, tuple, set, frozenset, dict, deque)


class Default(NamedTuple):
    """The default of a field. Without one, `value` is its library's marker."""

    value: object
    factory: Callable[[], object] | None


@lru_cache(maxsize=4096)
def defaults_of(cls: Any) -> dict[str, Default]:
    """Return the default of each field of a class."""
    fields: dict[str, Any]
    if is_model(cls):
        fields = cls.model_fields
    elif dataclasses.is_dataclass(cls):
        fields = getattr(cls, "__pydantic_fields__", cls.__dataclass_fields__)
    elif attrs.has(cls):
        fields = attrs.fields_dict(cls)
    elif is_struct(cls):
        fields = {each.name: each for each in msgspec.structs.fields(cls)}
    else:
        return {name: Default(cls._field_defaults.get(name, ...), None) for name in cls._fields}
    return {name: _default_of(fields[name]) for name in keys_of(cls)}


def _default_of(field: Any) -> Default:
    factory = getattr(field, "default_factory", None) or getattr(field.default, "factory", None)
    return Default(field.default, factory if callable(factory) else None)


def is_constant(state: object) -> bool:
    """Return whether a type's first state is certainly the same each time."""
    if not has_fields(type(state)):
        return not state
    cls: type = type(state)
    return all(is_constant_default(getattr(state, name, None), default) for name, default in defaults_of(cls).items())


def is_constant_default(value: object, default: Default) -> bool:
    """Return whether a field's value is its default, which is the same each time."""
    # Only a factory that is a class can count as constant. Any other factory may give another value tomorrow, even if it gives the same
    # value twice today.
    return is_constant(value) if isinstance(default.factory, type) else value is default.value or bool(value == default.value)

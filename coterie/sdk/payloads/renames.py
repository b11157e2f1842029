"""Reads values, and refuses those in which a field seems renamed.

Data doesn't fit if one instance drops a stored field while another of its fields takes its default. The rule needs nothing from the
writer, so it also serves the data of earlier releases. Every feature that stores values reads them through this module.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache, partial
from typing import Any, NamedTuple

from coterie.actors.errors import UndecodablePayload
from coterie.sdk import payloads
from coterie.sdk.payloads.comparing import _is_derived, _writes_itself
from coterie.sdk.payloads.defaults import defaults_of, is_constant_default
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.former_fields import former_keys, renamed
from coterie.sdk.payloads.reading import read_json
from coterie.sdk.payloads.shapes import Shape, has_fields, is_model, is_pydantic
from coterie.sdk.payloads.unknown_fields import Dropped, dropped_fields, has_records, is_recursion, names_of_dropped
from coterie.sdk.payloads.writing import every_part, write

Decode = Callable[[bytes], Any]


class _Classes(NamedTuple):
    """The classes in a type, without their subclasses."""

    classes: frozenset[type]
    former: frozenset[bytes]  # These are the former keys of the classes, in UTF-8.
    has_fields: bool


def decoder(kind: Any = None, is_lenient: bool = False) -> Decode:
    """Return `payloads.decoder(kind)` with the rules for renamed fields.

    Args:
        is_lenient: See `read`.
    """
    decode = payloads.decoder(kind)
    return decode if kind in (None, bytes) else partial(read, Shape(kind), decode, is_lenient=is_lenient)


def read(shape: Shape, decode: Decode, data: bytes, is_lenient: bool = False) -> Any:
    """Decode data whose fields may have been renamed. Raises UndecodablePayload.

    Args:
        is_lenient: The data carries no class, so another program may have written it. Only `__former_fields__` applies to it.
    """
    if not _classes_in(shape).classes:
        return decode(data)
    data = with_current_fields(shape, data)
    value = decode(data)
    if not is_lenient:
        refuse_renamed(shape, decode, data, value)
    return value


def unknown_fields(shape: Shape, data: bytes, value: object) -> tuple[str, ...]:
    """Return names such as "Item.gift" for the unknown fields that `read` dropped."""
    if not has_records(shape):
        return ()
    return names_of_dropped(dropped_fields(shape, with_current_fields(shape, data), value))


def with_current_fields(shape: Shape, data: bytes) -> bytes:
    """Apply the `__former_fields__` of the classes in a type to its JSON."""
    found = _classes_in(shape)
    former = _former_with_subclasses(found) if found.classes and tags.is_tagged(data) else found.former
    # Another writer may have escaped the letters of a key.
    return renamed(shape, data) if former and any(key in data for key in (*former, b"\\u")) else data


@lru_cache(maxsize=4096)
def _classes_in(shape: Shape) -> _Classes:
    shapes = [*shape.walk()]
    shapes += [inner for each in shapes if is_recursion(each) for inner in tags.shape_of(each.hint).walk()]
    classes = frozenset(each.cls for each in shapes if each.is_class and each.cls.__module__ != "builtins")
    return _Classes(classes, frozenset(key.encode() for cls in classes for key in former_keys(cls)), any(map(has_fields, classes)))


def _former_with_subclasses(found: _Classes) -> set[bytes]:
    """Return the former keys of all classes that a tag can name at present."""
    former = set(found.former)
    seen = set(found.classes)
    waiting = list(seen)
    while waiting:
        for cls in tags.subclasses(waiting.pop()):
            inner = _classes_in(tags.shape_of(cls))
            former |= inner.former
            waiting += inner.classes - seen
            seen |= inner.classes
    return former


def refuse_renamed(shape: Shape, decode: Decode, data: bytes, value: object) -> None:
    """Raise UndecodablePayload if a field of `value` seems to have been renamed.

    Args:
        data: The JSON from which `decode` has made the value, after `with_current_fields`.
    """
    if not (_classes_in(shape).has_fields or tags.is_tagged(data)):
        return
    for dropped in sorted(dropped_fields(shape, data, value), key=lambda each: (each.key, each.missing)):
        if (defaulted := _defaulted(dropped, value)) and not _is_read_by_validator(shape, decode, data, dropped):
            name, old = tags.name_of(dropped.cls), dropped.name
            fields = " and ".join(f"{name}.{each}" for each in defaulted[:3])
            raise UndecodablePayload(
                f"it would lose the field {old!r}, while {fields} would take a default; "
                f"give {name} `__former_fields__ = {{{old!r}: {defaulted[0]!r}}}` if the field was renamed, "
                f"or {{{old!r}: None}} if {name} doesn't need it"
            )


def _defaulted(dropped: Dropped, value: object) -> list[str]:
    """Return the fields beside a dropped one that have taken their defaults."""
    cls: Any = dropped.cls
    if not has_fields(cls):  # A typed dict has no defaults.
        return []
    names = [name for name in dropped.missing if name in defaults_of(cls) and not _is_derived(cls, name)]
    if not is_pydantic(cls):
        return names
    instances = _instances(cls, value)
    # A serializer may write a key that is no field. `dropped_fields` notices that only in JSON without tags.
    if _writes_itself(cls) and any(isinstance(own := read_json(write(each)), dict) and dropped.key in own for each in instances):
        return []
    fields = cls.model_fields if is_model(cls) else cls.__pydantic_fields__
    return [name for name in names if not fields[name].exclude and not all(_is_filled(each, name) for each in instances)]


def _instances(cls: type, value: object) -> list[Any]:
    return [part for part in every_part(value) if type(part) is cls]


def _is_filled(instance: Any, name: str) -> bool:
    """Return whether a validator of pydantic has given a field its value."""
    cls: type = type(instance)
    default = defaults_of(cls)[name]
    if is_model(cls) and name in instance.model_fields_set:
        # An assignment such as `self.amount = max(self.amount, 0)` marks a field as set, although it has taken its default.
        return not (_may_assign(cls) and is_constant_default(getattr(instance, name), default))
    return default.factory is None and bool(getattr(instance, name, default.value) != default.value)


def _may_assign(model: Any) -> bool:
    """Return whether a model runs code on an instance whose fields have their values."""
    validators = model.__pydantic_decorators__.model_validators.values()
    return bool(model.__pydantic_post_init__) or any(each.info.mode != "before" for each in validators)


def _is_read_by_validator(shape: Shape, decode: Decode, data: bytes, dropped: Dropped) -> bool:
    """Return whether a validator fills a field from a key that is no field."""
    if not is_pydantic(dropped.cls):
        return False
    without = renamed(shape, data, lambda cls: {dropped.key: None} if cls is dropped.cls else {})
    try:
        first, second, other = (_filled(_instances(dropped.cls, decode(each)), dropped.missing) for each in (data, data, without))
    except UndecodablePayload:  # The class can't do without the key.
        return True
    # A value that differs between two reads of the same data is generated, and says nothing about the key.
    return any(one == again != changed for one, again, changed in zip(first, second, other, strict=False))


def _filled(instances: Iterable[Any], names: Collection[str]) -> list[list[object]]:
    return [[getattr(each, name)] if _is_filled(each, name) else [] for each in instances for name in names]

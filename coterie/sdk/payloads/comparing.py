"""Compares a value with what a reader gets for it.

A difference is either a loss, which is refused, or a conversion to the declared type, which is logged once.
Neither quotes the value.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime as dt
import enum
import math
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from itertools import repeat
from typing import Any, Final, get_args

import attrs
import msgspec

from coterie.sdk.payloads.reading import MISMATCH, read_json
from coterie.sdk.payloads.shapes import ANY, Open, Shape, has_fields, is_model, is_pydantic, is_typed_dict, keys_of
from coterie.sdk.payloads.writing import SEQUENCES, parts, plain, write
from coterie.transport.interruptions import ignoring_errors
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
_ATOMS: Final = frozenset({str, int, bool, type(None)})
_SCALARS: Final = _ATOMS | {float}
_BYTES: Final = (bytes, bytearray, memoryview)
_SEQUENCES: Final = (*SEQUENCES, deque)
_SETS: Final = (set, frozenset)
_ABSENT: Final = object()
_NOT_FINITE: Final = "can't be encoded as JSON: Out of range float values, such as NaN and infinity; use None or a Decimal"
_SECRET: Final = "is a secret, which pydantic writes as asterisks; use `str`, or add a `field_serializer` that returns `get_secret_value()`"
_PRIVATE: Final = "is a private attribute, which pydantic doesn't write; make it a field, or leave it at its default"
_LEFT_OUT: Final = (
    "is excluded or changed by its model's serializer, so readers get another value; make it an ordinary field if they need it"
)


class Loss(Exception):
    """A part of a value would not come back. The text starts with its path."""


def refuse_masked(value: Any, path: str) -> None:
    """Raise Loss for NaN, infinity and secrets, which become null or asterisks."""
    if hasattr(type(value), "get_secret_value"):
        raise Loss(f"{path} {_SECRET}")
    if isinstance(number := plain(value.value if isinstance(value, enum.Enum) else value), float) and not math.isfinite(number):
        raise Loss(f"{path} {_NOT_FINITE}")
    for step, part in parts(value):
        refuse_masked(part, path + step)


def covers(got: Any, sent: Any) -> bool:
    """Return whether plain JSON has all of other JSON, and possibly more keys."""
    if isinstance(got, dict) and isinstance(sent, dict):
        return all(key in got and covers(got[key], part) for key, part in sent.items())
    if isinstance(got, list) and isinstance(sent, list):
        return len(got) == len(sent) and all(map(covers, got, sent, strict=False))
    return bool(got == sent)


class Comparison:
    """The checks for the values of one type.

    Args:
        check_instance: Checks an instance of a class with fields against its own class.
        any_reader: Readers may take another type, as those of a topic do. So a difference is a loss only if data goes missing
            that the class doesn't leave out on purpose.
    """

    def __init__(self, shape: Shape, check_instance: Callable[[Any], object], any_reader: bool = False) -> None:
        self._any_reader = any_reader
        self._shape, self._name, self._check_instance = shape, str(shape), check_instance
        self._logged: set[str] = set()

    def check(self, sent: Any, back: Any) -> None:
        """Raise Loss unless `back` has all that `sent` has."""
        self._item(sent, back, self._shape, self._name)

    def check_written(self, sent: Any, caveat: str = "") -> None:
        """Raise Loss unless the JSON of an instance has all its data.

        Args:
            caveat: A warning about the readers that may not get this data.
        """
        cls = type(sent)
        written = read_json(write(sent))
        for name, key in keys_of(cls).items():
            part, path = getattr(sent, name, None), f"{self._name}.{name}"
            if _is_left_out(cls, name) or _is_derived(cls, name):
                continue
            self.untyped(part, path)
            if attrs.has(cls) and name.startswith("_") and not _equal(part, attrs.fields_dict(cls)[name].default):
                raise Loss(_changed(path))
            if is_model(cls) and isinstance(written, dict) and key in written and _lacks_fields(written[key], part):
                raise Loss(f"{path} holds a subclass, but pydantic writes only the fields of the declared class; declare the subclass")
        if caveat:
            self._warn(self._name, caveat)

    def untyped(self, sent: Any, path: str) -> None:
        """Check that an untyped value loses nothing but its type in JSON."""
        cls = type(sent)
        if cls in _ATOMS:
            return
        if isinstance(sent, Mapping):
            if any(type(key) is not str for key in sent) and len(set(map(_key, sent))) < len(sent):
                raise Loss(f"{path} has keys that are the same in JSON, such as 1 and '1'; use keys of one type")
            self._all_untyped(sent.values(), path)
        elif cls is not float and has_fields(cls):
            self._check_instance(sent)
        elif isinstance(sent, _SEQUENCES):
            self._all_untyped(sent, path)
        else:
            refuse_masked(sent, path)

    def _all_untyped(self, items: Iterable[Any], path: str) -> None:
        for part in items:
            if type(part) not in _ATOMS:
                self.untyped(part, f"{path}[...]")

    def _item(self, sent: Any, back: Any, shape: Shape, path: str) -> None:
        """Compare a value that is not itself a field."""
        if shape.cls is not object:
            self._compare(sent, back, shape, path)
            return
        self.untyped(sent, path)
        if "." in path[len(self._name) :].replace("[...]", "") and not _equal(sent, back):
            self._converted(path, "has no declared type, so readers get plain JSON for it, such as text for a datetime")

    def _compare(self, sent: Any, back: Any, shape: Shape, path: str) -> None:
        cls = type(sent)
        if cls in _SCALARS and cls is type(back) and sent == back:
            return
        if any(member.cls is Open for member in shape.members):
            self.untyped(sent, path)
        elif self._any_reader and _loses_only_its_type(sent, back, shape):
            self.untyped(sent, path)
            if not _equal(sent, back):
                self._converted(path, f"is written as {cls.__name__}, but a reader with this annotation gets it as plain JSON")
        elif has_fields(cls) and _origin(cls) is _origin(type(back)):
            self._fields(sent, back, _member(shape, back), path)
        elif isinstance(sent, Mapping) and isinstance(back, Mapping):
            self._mapping(sent, back, _member(shape, back), path)
        elif isinstance(sent, Mapping) and has_fields(type(back)) and not _declares(shape, sent):
            self._mapping_as_instance(sent, back, _member(shape, back), path)
        elif isinstance(sent, _SEQUENCES) and isinstance(back, _SEQUENCES):
            self._sequence(sent, back, shape, path)
        elif has_fields(cls):
            raise Loss(_retyped(sent, back, shape, path))
        elif not _equal(sent, back):
            self._unequal(sent, back, shape, path)

    def _fields(self, sent: Any, back: Any, shape: Shape, path: str) -> None:
        for name, field in shape.fields.items():
            one, other = getattr(sent, name, _ABSENT), getattr(back, name, _ABSENT)
            if one is other:
                continue
            try:
                self._compare(one, other, field.shape, f"{path}.{name}")
            except Loss:
                if self._any_reader and _is_left_out(type(sent), name):
                    self._warn(f"{path}.{name}", _LEFT_OUT)
                elif self._any_reader and _writes_itself(type(sent)):
                    refuse_masked(one, f"{path}.{name}")
                    self._warn(f"{path}.{name}", _LEFT_OUT)
                elif not _is_derived(type(sent), name):
                    raise
        if not is_model(type(sent)):
            return
        extras = back.__pydantic_extra__ or {}
        for name, one in (getattr(sent, "__pydantic_extra__", None) or {}).items():
            self._compare(one, extras.get(name, _ABSENT), ANY, f"{path}.{name}")
        private = getattr(back, "__pydantic_private__", None) or {}
        for name, one in (getattr(sent, "__pydantic_private__", None) or {}).items():
            other = private.get(name, _ABSENT)
            # Some objects, such as locks, can't be compared.
            if _equal(one, other) or (type(one) is type(other) and _lacks_equality(type(one))):
                continue
            if not self._any_reader:
                raise Loss(f"{path}.{name} {_PRIVATE}")
            self._warn(f"{path}.{name}", _PRIVATE)

    def _mapping(self, sent: Mapping[Any, Any], back: Mapping[Any, Any], shape: Shape, path: str) -> None:
        if is_typed_dict(shape.cls):
            for key, one in sent.items():
                if key not in back or key not in shape.fields:
                    self._compare(one, back.get(key, _ABSENT), ANY, f"{path}.{key}")
                else:
                    self._compare(one, back[key], shape.fields[key].shape, f"{path}.{key}")
            return
        if isinstance(back, OrderedDict) and list(sent) != list(back) and sent.keys() == back.keys():  # msgspec ignores `move_to_end`.
            raise Loss(f"{path} would come back in another order; write a copy of it")
        if len(sent) != len(back):
            self.untyped(dict.fromkeys(sent), path)
            raise Loss(_changed(path))
        same_keys, inner = sent.keys() == back.keys(), f"{path}[...]"
        for key, other in zip(sent, sent if same_keys else back, strict=True):
            if not same_keys:
                self._item(key, other, shape.arg(0), f"{path}[key]")
            self._item(sent[key], back[other], shape.arg(1), inner)

    def _mapping_as_instance(self, sent: Mapping[Any, Any], back: Any, shape: Shape, path: str) -> None:
        if getattr(back, "__pydantic_root_model__", False):
            self._compare(sent, back.root, shape.fields["root"].shape, path)
            return
        names = {field.key: name for name, field in shape.fields.items()}
        for name, info in getattr(shape.cls, "model_fields", {}).items():
            aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
            names.update((alias, name) for alias in aliases if isinstance(alias, str))
        tag = getattr(getattr(back, "__struct_config__", None), "tag_field", None)
        for key, one in sent.items():
            name = names.get(key, key)
            if name in shape.fields:
                self._compare(one, getattr(back, name), shape.fields[name].shape, f"{path}.{name}")
            elif key != tag and key not in (getattr(back, "__pydantic_extra__", None) or ()):
                raise Loss(f"{path} has no field {key!r:.80}, so it would be dropped; remove it, or add the field")

    def _sequence(self, sent: Any, back: Any, declared: Shape, path: str) -> None:
        if not any(isinstance(sent, each) and isinstance(back, each) for each in (list, tuple, _SETS, deque)):
            if _declares(declared, sent) and not self._any_reader:
                raise Loss(_retyped(sent, back, declared, path))
            self._converted(path, _as_declared(sent, back))
        if len(sent) != len(back):
            raise Loss(_changed(path))
        shape, inner = _member(declared, back), f"{path}[...]"
        if isinstance(back, _SETS):
            if sent == back:
                return
            sent, back = sorted(sent, key=_order), sorted(back, key=_order)
        places = [field.shape for field in shape.fields.values()] or (shape.args if shape.is_row else repeat(shape.arg(0)))
        for one, other, place in zip(sent, back, places, strict=False):
            if type(one) not in _SCALARS or type(one) is not type(other) or one != other:
                self._item(one, other, place, inner)

    def _unequal(self, sent: Any, back: Any, shape: Shape, path: str) -> None:
        refuse_masked(sent, path)
        if back is _ABSENT or back is None or type(sent) is type(back):
            raise Loss(_changed(path))
        if (_declares(shape, sent) and not (self._any_reader and type(back) is str)) or not _converts(sent, back):
            raise Loss(_retyped(sent, back, shape, path))
        self._converted(path, _as_declared(sent, back))

    def _converted(self, path: str, text: str) -> None:
        self._warn(path, f"{text}; declare the type that you write")

    def _warn(self, path: str, text: str) -> None:
        if path not in self._logged and len(self._logged) < 100:  # The warnings are limited, because a recursive type has endless paths.
            self._logged.add(path)
            _log.warning("%s %s", path, text)


def _as_declared(sent: Any, back: Any) -> str:
    return f"is written as {type(sent).__name__}, but readers get the declared type {type(back).__name__}"


def _changed(path: str) -> str:
    return (
        f"{path} would not come back with its value; "
        "check that the field is declared, is not private or excluded, and that no serializer, validator or `__post_init__` changes it"
    )


def _retyped(sent: Any, back: Any, shape: Shape, path: str) -> str:
    if sent is None or back is None or back is _ABSENT:
        return _changed(path)
    name = type(sent).__name__
    if has_fields(type(back)):
        remedy = f"declare {name}, or a union of classes that a `Literal` field tells apart"
    elif shape.cls is type(sent):
        remedy = "its class is read without validation, as a table of SQLModel is inside a model; use a class that validates"
    else:
        remedy = f"declare {name} instead of {shape}, or convert the value"
    return f"{path} has the type {name}, but would come back as {type(back).__name__}; {remedy}"


def _origin(cls: Any) -> Any:
    """Return the class without type arguments. pydantic makes a subclass for them."""
    return (is_model(cls) and cls.__pydantic_generic_metadata__["origin"]) or cls


def _member(shape: Shape, back: Any) -> Shape:
    """Return the member of a union that a reader has chosen."""
    cls = type(back)
    exact = [each for each in shape.members if each.cls is cls]
    if not exact and has_fields(cls):
        return Shape(cls)
    if cls is dict:
        exact = [each for each in shape.members if is_typed_dict(each.cls) and _has_keys(each, back)] or exact
    related = (each for each in shape.members if each.args and each.cls.__module__ == "collections.abc" and isinstance(back, each.cls))
    return exact[0] if exact else next(related, ANY)


def _has_keys(shape: Shape, back: dict[Any, Any]) -> bool:
    tags = [back[name] in field.shape.choices for name, field in shape.fields.items() if field.shape.choices and name in back]
    return all(tags) and back.keys() <= shape.fields.keys()


def _declares(shape: Shape, value: Any) -> bool:
    """Return whether an annotation names the class of a value, or a base of it.

    `Sequence` and its kin name no class.
    """
    return any(member.cls in type(value).__mro__ for member in shape.members)


def _is_derived(cls: type, name: str) -> bool:
    """Return whether a class computes a field itself and leaves it out of `==`."""
    if dataclasses.is_dataclass(cls):
        field = cls.__dataclass_fields__[name]
        return not field.init and not field.compare
    return attrs.has(cls) and not (attribute := attrs.fields_dict(cls)[name]).init and not attribute.eq


def _is_left_out(cls: Any, name: str) -> bool:
    """Return whether a model excludes a field, or writes it in a way of its own."""
    if not is_pydantic(cls) or (info := getattr(cls, "__pydantic_fields__", {}).get(name)) is None:
        return False
    own = cls.__pydantic_decorators__
    return bool(
        info.exclude
        or getattr(info, "exclude_if", None)
        or any({name, "*"} & set(each.info.fields) for each in own.field_serializers.values())
        or any(map(_has_serializer, (info.annotation, *info.metadata)))
    )


def _writes_itself(cls: Any) -> bool:
    """Return whether a model has a serializer for all its fields."""
    return is_model(cls) and bool(
        cls.__pydantic_decorators__.model_serializers
        or cls.model_config.get("json_encoders")
        or cls.model_dump_json.__module__ != "pydantic.main"
    )


def _has_serializer(hint: Any) -> bool:
    return type(hint).__name__ in ("PlainSerializer", "WrapSerializer") or any(map(_has_serializer, get_args(hint)))


def _lacks_fields(written: Any, sent: Any) -> bool:
    """Return whether JSON lacks a field of an instance, or of one in a container."""
    if has_fields(cls := type(sent)):
        return isinstance(written, dict) and any(
            name not in written and key not in written and name != "root" and not _is_left_out(cls, name)
            for name, key in keys_of(cls).items()
        )
    if isinstance(sent, Mapping) and isinstance(written, dict):
        return any(map(_lacks_fields, written.values(), sent.values(), strict=False))
    return isinstance(sent, _SEQUENCES) and isinstance(written, list) and any(map(_lacks_fields, written, sent, strict=False))


def _loses_only_its_type(sent: Any, back: Any, shape: Shape) -> bool:
    """Return whether `back` is the whole JSON of a value, without its type."""
    if back is _ABSENT or not (shape.cls is object or (has_fields(type(sent)) and type(back) is dict)):
        return False
    # The two writers encode bytes and durations differently.
    writers = [write, getattr(sys.modules.get("pydantic_core"), "to_json", write)]
    for writer in writers:
        with contextlib.suppress(*MISMATCH):
            if read_json(writer(sent)) == read_json(write(back)):
                return True
    return False


def _lacks_equality(cls: Any) -> bool:
    return cls.__eq__ is object.__eq__ and not issubclass(cls, enum.Enum)


def _equal(sent: Any, back: Any) -> bool:
    cls = type(sent)
    if isinstance(sent, dt.datetime) and isinstance(back, dt.datetime) and sent.tzinfo and back.tzinfo:
        # Subtraction is needed, because `==` is false between zones in the hour that repeats when the clocks go back.
        return not sent - back
    if cls is type(back) and cls in (float, Decimal) and str(sent) == str(back):  # Comparing the text makes NaN equal to itself.
        return True
    if cls is type(back) and _lacks_equality(cls):  # A class with its own serializer may have no `__eq__`.
        return sent is back or (hasattr(sent, "__dict__") and _equal(vars(sent), vars(back)))
    try:
        same = plain(sent) == back
        return bool(same.all() if hasattr(same, "all") else same)  # Arrays compare element by element.
    except TypeError, ValueError, ArithmeticError:
        return False


def _converts(sent: Any, back: Any) -> bool:
    """Return whether `back` is `sent` in another type, such as a UUID as text."""
    if isinstance(sent, _BYTES) or isinstance(back, _BYTES):  # One of the two values is the base64 text of the other.
        return False
    if isinstance(plain(sent), (int, float)) and type(back) in (int, float):  # A number that differs from the sent number was rounded.
        return False
    attempts: tuple[Callable[[], Any], ...] = (
        lambda: write(sent) == write(back),
        lambda: msgspec.convert(plain(sent), type(back), strict=False) == back,
        lambda: type(back) is not bool and type(back)(sent if isinstance(sent, str) else str(sent)) == back,
    )
    for attempt in attempts:
        with ignoring_errors():  # The constructor belongs to the application.
            if attempt():
                return True
    return False


def _key(key: Any) -> str:
    """Return the text that a key of a dict becomes."""
    try:
        return str(next(iter(read_json(write({key: None})))))
    except TypeError:  # Only pydantic can write such a key.
        return str(key)


def _order(value: Any) -> str:
    try:
        return write(value).decode()
    except TypeError:
        return str(value)

"""Decides once per type which values need not be read back.

A shortcut is a generated expression that checks the exact class of each part. It takes a fraction of the time of a loop over the fields.
If it is false, the value gets the full comparison. So this module may leave out any type, but must never accept too much.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import uuid
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any, Final, Literal, Union

import attrs
import msgspec

from coterie.sdk.payloads.shapes import Shape, has_fields, is_model, is_pydantic, is_table
from coterie.sdk.payloads.writing import fixed_fields, may_have_long_number, writer
from coterie.transport.interruptions import raise_if_interrupted

JSON_LEAVES: Final[frozenset[type]] = frozenset({str, int, bool, type(None)})
_EXACT: Final = (str, int, bool, dt.date, uuid.UUID, Decimal)
# Plain data may be nested this many levels deep. pydantic reads about 200 levels, including those of the enclosing models.
_SHALLOW: Final = 64
_HOOKS: Final = ("__post_init__", "__attrs_pre_init__", "__attrs_post_init__")
_LIMITS: Final = {"gt": "{} >", "ge": "{} >=", "lt": "{} <", "le": "{} <=", "min_length": "len({}) >=", "max_length": "len({}) <="}
_MODEL_METHODS: Final = ("model_dump_json", "model_validate_json")
_ENCODER: Final = """
def encode(value):
    try:
        if {test} and not may_have_long_number(data := write(value)):
            return data
    except Exception as error:  # `careful` finds the cause, and names the field
        raise_if_interrupted(error)
    return careful(value)
"""

# These parts of pydantic's core schema change no value. Each is listed with the keys that it may have.
_HARMLESS: Final = {
    **dict.fromkeys(("any", "none", "bool", "int", "float", "str", "date", "uuid", "decimal"), ""),
    "datetime": "microseconds_precision",
    "literal": "expected",
    "enum": "cls members sub_type",
    "list": "items_schema",
    "dict": "keys_schema values_schema",
    "nullable": "schema",
    "default": "schema default default_factory default_factory_takes_data",
    "definitions": "schema definitions",
    "definition-ref": "schema_ref",
    "model": "cls schema config generic_origin",
    "model-fields": "fields model_name computed_fields",
    "model-field": "schema validation_alias serialization_alias frozen",
}
_HARMLESS_CONFIG: Final = frozenset(
    ("title", "extra_fields_behavior", "from_attributes", "validate_by_name", "validate_by_alias", "serialize_by_alias")
)


class _NoShortcut(Exception):
    pass


def with_shortcut(shape: Shape, careful: Callable[[Any], bytes]) -> Callable[[Any], bytes]:
    """Return an encoder that passes only unusual values to `careful`."""
    source = _Source(for_pydantic=any(is_pydantic(each.cls) for each in shape.walk()))
    source.names.update(may_have_long_number=may_have_long_number)
    source.names.update(careful=careful, raise_if_interrupted=raise_if_interrupted, write=writer(shape.cls))
    exec(_ENCODER.format(test=source.test(shape, "value")), source.names)
    encoder: Callable[[Any], bytes] = source.names["encode"]
    return encoder


def is_plain(value: Any, leaves: frozenset[type] = JSON_LEAVES) -> bool:
    """Return whether a value has only lists, dicts, finite floats and `leaves`.

    The keys of dicts must be text.
    """
    cls = type(value)
    if cls is dict:
        for key in value:
            if type(key) is not str:
                return False
        value = value.values()
    elif cls is not list:
        return cls in leaves or (cls is float and value - value == 0)
    for part in value:  # noqa: SIM110 - `all` with a generator would be slower.
        if type(part) not in leaves and not is_plain(part, leaves):
            return False
    return True


def _is_plain_and_shallow(value: Any, depth: int = _SHALLOW) -> bool:
    cls = type(value)
    if cls is dict:
        for key in value:
            if type(key) is not str:
                return False
        value = value.values()
    elif cls is not list:
        return is_plain(value)
    for part in value:  # noqa: SIM110 - `all` with a generator would be slower.
        if type(part) not in JSON_LEAVES and not (depth and _is_plain_and_shallow(part, depth - 1)):
            return False
    return True


def trusts_equality(shape: Shape) -> bool:
    """Return whether `==` compares every field of every class in a type."""
    return all(_compares_all(each.cls) for each in shape.walk() if has_fields(each.cls))


def _compares_all(cls: type) -> bool:
    code = getattr(cls.__eq__, "__code__", None)
    generated = "__eq__" in vars(cls) and code is not None and code.co_filename.startswith("<")
    if dataclasses.is_dataclass(cls):
        return generated and all(field.compare for field in dataclasses.fields(cls))
    if attrs.has(cls):
        return generated and all(field.eq and not field.eq_key for field in attrs.fields(cls))
    return code is None or cls.__eq__.__module__ == "pydantic.main"


class _Source:
    """Writes the expression. Only the names of fields become source text.

    Args:
        for_pydantic: Exclude values that pydantic writes but doesn't read.
    """

    def __init__(self, for_pydantic: bool = False) -> None:
        self._for_pydantic = for_pydantic
        self.names: dict[str, Any] = {"UTC": dt.UTC, "MINUTE": dt.timedelta(minutes=1)}
        self.names["is_plain"] = _is_plain_and_shallow if for_pydantic else is_plain
        self.accepted: set[Shape] = set()  # These shapes have a test.
        self._entered: list[Any] = []
        self._count = 0

    def _name(self, value: Any = None) -> str:
        self._count += 1
        self.names[name := f"_{self._count}"] = value
        return name

    def test(self, shape: Shape, value: str) -> str:
        try:
            test = f"({' and '.join([f'({self._test(shape, value)})', *self._limits(shape, value)])})"
        except _NoShortcut:
            return "False"
        self.accepted.add(shape)
        return test

    def _limits(self, shape: Shape, value: str) -> Iterator[str]:
        for note in shape.notes:
            if isinstance(note, msgspec.Meta) and (note.pattern, note.multiple_of, note.tz) != (None, None, None):
                raise _NoShortcut
            for name, comparison in _LIMITS.items():
                if (limit := getattr(note, name, None)) is not None:
                    yield f"({value} is None or {comparison.format(value)} {self._name(limit)})"

    def _test(self, shape: Shape, value: str) -> str:
        cls = shape.cls
        if self._count > 500:
            raise _NoShortcut
        if cls is Union:  # Only an optional type has a shortcut. In any other union, a reader may choose another member.
            if len(shape.args) > 2 or not any(each.cls is type(None) for each in shape.args):
                raise _NoShortcut
            return " or ".join(self.test(each, value) for each in sorted(shape.args, key=lambda each: each.cls is not type(None)))
        if cls is type(None):
            return f"{value} is None"
        if cls is Literal:
            return f"type({value}) is str and {value} in {self._name({each for each in shape.choices if type(each) is str})}"
        if cls is object and shape.hint in (Any, object):
            return self._plain(value)
        if cls is float:
            return f"type({value}) is float and {value} - {value} == 0 or type({value}) is int and abs({value}) < 2**53"
        exact = f"type({value}) is {self._name(cls)}"
        if cls is Decimal and self._for_pydantic:
            return f"{exact} and {value}.is_finite()"
        if cls in _EXACT:
            return exact
        if cls is dt.datetime:  # Offsets are written in whole minutes.
            return f"{exact} and ({value}.tzinfo is None or {value}.tzinfo is UTC or not {value}.utcoffset() % MINUTE)"
        if issubclass(cls, enum.Enum) and not issubclass(cls, enum.Flag) and {type(each.value) for each in cls} in ({str}, {int}):
            return exact
        return f"{exact} and {self._parts(shape, value)}"

    def _parts(self, shape: Shape, value: str) -> str:
        cls = shape.cls
        if cls in (list, dict) and all(each.hint in (Any, str) for each in shape.args) and (not shape.args or shape.args[-1].hint is Any):
            return self._plain(value)
        key, item = self._name(), self._name()
        if cls is list or (cls is tuple and shape.args and not shape.is_row):
            if shape.args[0].hint in _EXACT and not (shape.args[0].cls is Decimal and self._for_pydantic):
                return f"{self._name(frozenset({shape.args[0].cls}).issuperset)}(map(type, {value}))"
            return f"(not {value} or not [0 for {item} in {value} if not {self.test(shape.args[0], item)}])"
        if cls is dict and shape.args[0].hint in (str, int):
            both = f"{self.test(shape.args[0], key)} and {self.test(shape.args[1], item)}"
            return f"(not {value} or not [0 for {key}, {item} in {value}.items() if not ({both})])"
        if fixed_fields(cls) or cls in self._entered or not has_fields(cls) or not self._is_simple(shape):
            raise _NoShortcut
        self._entered.append(cls)
        try:
            return " and ".join(self._fields(shape, value)) or "True"
        finally:
            self._entered.pop()

    def _fields(self, shape: Shape, value: str) -> list[str]:
        return [self.test(field.shape, f"{value}.{name}") for name, field in shape.fields.items()]

    def _plain(self, value: str) -> str:
        return f"is_plain({value})"

    def _is_simple(self, shape: Shape) -> bool:
        """Return whether all fields travel, and no code of the application runs."""
        cls = shape.cls
        if any(name.startswith("_") or not name.isidentifier() for name in shape.fields):
            return False
        if is_model(cls):
            own = any(name in vars(base) for base in cls.__mro__ if base.__module__ != "pydantic.main" for name in _MODEL_METHODS)
            return not own and not is_table(cls) and _is_harmless(cls.__pydantic_core_schema__)
        if is_pydantic(cls) or any(map(is_model, self._entered)) or any(hasattr(cls, hook) for hook in _HOOKS):
            return False
        if any(
            isinstance(getattr(cls, name, None), property) or hasattr(getattr(cls, name, None), "__set_name__") for name in shape.fields
        ):
            return False  # A field is a descriptor, which runs the application's code.
        return not attrs.has(cls) or not any(field.validator for field in attrs.fields(cls))


def _is_harmless(schema: Any) -> bool:
    if (allowed := _HARMLESS.get(schema["type"])) is None:
        return False
    if any(value is not False for key, value in schema.items() if key not in ("type", "ref", "metadata", *_LIMITS, *allowed.split())):
        return False
    config = schema.get("config", {})
    if config.keys() - _HARMLESS_CONFIG or config.get("extra_fields_behavior") == "allow":
        return False
    fields = schema.get("fields", {})
    keys = {name: field.get("serialization_alias", name) for name, field in fields.items()}
    if any(field.get("validation_alias", name) != keys[name] for name, field in fields.items()) or len(set(keys.values())) < len(keys):
        return False
    inner = [schema[key] for key in ("schema", "items_schema", "keys_schema", "values_schema") if key in schema]
    return all(map(_is_harmless, [*inner, *fields.values(), *schema.get("definitions", ())]))

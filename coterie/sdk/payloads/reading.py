"""Builds functions that read JSON as a type.

msgspec and pydantic read all that they can. This module assembles the rest from parts, such as unions of dataclasses.
No error of a reader quotes the data, because the errors reach the log.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime as dt
import enum
import functools
import re
import sys
from collections import Counter, OrderedDict, abc, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, Literal, Union, get_args, get_origin

import attrs
import msgspec

from coterie.actors.errors import describe
from coterie.sdk.payloads.shapes import (
    Shape,
    has_fields,
    is_model,
    is_pydantic,
    is_struct,
    is_table,
    is_typed_dict,
    tag_of,
    unfrozen,
)
from coterie.sdk.payloads.writing import AS_TEXT, write

Reader = Callable[[Any], Any]  # A reader takes bytes or `msgspec.Raw`.

MISMATCH: Final = (ValueError, TypeError)  # The `DecodeError` of msgspec is a ValueError.

read_json: Final = msgspec.json.Decoder().decode
# This reader leaves fractions as they were written, since a `Decimal` may have more digits than a float.
read_exactly: Final = msgspec.json.Decoder(float_hook=lambda text: msgspec.Raw(text.encode())).decode
_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_array: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_QUOTED: Final = re.compile(r"(Invalid (?:enum )?value) (?!- at ).*?((?: - at (?:`key` in )?`\$[\w.\[\]]*`)?)$", re.DOTALL)
_ARRAYS: Final[dict[Any, Any]] = {list: list, tuple: tuple, set: set, frozenset: frozenset, abc.Sequence: list, abc.Set: frozenset}
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)


def reader(shape: Shape) -> Reader:
    """Return a function that reads JSON as a type.

    Raises:
        TypeError, RuntimeError: The type does not describe JSON.
        NameError: An annotation names a class that doesn't exist.
    """
    if shape.cls is not object and isinstance(shape.hint, type) and not has_fields(shape.cls) and not _from_plain(shape.cls):
        with contextlib.suppress(NameError):
            if _is_unknown(shape.hint):  # An unknown class is refused now, because it would otherwise fail on its first value.
                raise TypeError("use a dataclass, or an attrs, pydantic or msgspec type")
    return _Readers().of(shape)


def _is_unknown(cls: type) -> bool:
    if unfrozen(cls) in (unfrozen(dt.date), unfrozen(dt.datetime)):  # Under freezegun, `type_info` doesn't know these two classes.
        return False
    return not issubclass(cls, (enum.Enum, dict)) and isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType)


def explain(error: Exception) -> str:
    """Return why a reader failed, without the data."""
    if not isinstance(error, (*MISMATCH, RecursionError)):  # The application's type has raised this error, for example in `__post_init__`.
        return describe(error)
    if isinstance(error, UnicodeDecodeError):
        return "the data are not UTF-8"
    return " ".join(_QUOTED.sub(r"\1\2", str(error)).split())


# -- types that msgspec lacks -----------------------------------------------------------------------------------------------------


def _from_plain(cls: Any) -> tuple[type, ...]:
    """Return the types in JSON from which `cls(value)` makes an instance."""
    if not isinstance(cls, type):
        return ()
    numpy = sys.modules.get("numpy")
    if issubclass(cls, (str, *AS_TEXT)):
        return (str,)
    if issubclass(cls, (int, numpy.integer) if numpy else int):
        return (int,)
    if issubclass(cls, (float, numpy.floating) if numpy else float):
        return (int, float)
    return (bool,) if numpy and cls is numpy.bool_ else ()


def _other(cls: Any, value: Any) -> Any:
    if cls is object:
        return value
    if is_model(cls):
        return _model_reader(cls)(write(value))
    if (get_origin(cls) or cls) in (OrderedDict, Counter, defaultdict):
        return _dict_reader(cls)(write(value))
    if (real := unfrozen(cls)) is not cls:  # The annotation was resolved while a test had frozen the time.
        return msgspec.convert(value, real)
    name = getattr(cls, "__name__", cls)
    if not (sources := _from_plain(cls)):
        raise TypeError(f"a value of the type {name} can't be decoded from JSON")
    if type(value) in sources:
        with contextlib.suppress(ValueError, OverflowError):
            return cls(value)
    raise ValueError(f"Expected `{name}`, got another `{type(value).__name__}`")


@functools.lru_cache(maxsize=1024)
def _dict_reader(hint: Any) -> Reader:
    shape = Shape(hint)
    key, item = shape.arg(0), Shape(int) if shape.cls is Counter else shape.arg(1)
    read = reader(Shape(dict[key.hint, item.hint]))  # type: ignore[name-defined]
    if shape.cls is not defaultdict:
        return lambda data: shape.cls(read(data))
    if item.cls not in (list, set, dict, int, float, str):
        raise TypeError(f"the default of {shape} is unknown; declare a dict")
    return lambda data: defaultdict(item.cls, read(data))


class _Readers:
    """Builds the readers of one type and its parts."""

    def __init__(self) -> None:
        self._made: dict[Shape, Reader] = {}

    def of(self, shape: Shape) -> Reader:
        if shape not in self._made:
            self._made[shape] = lambda data: self._made[shape](data)  # noqa: PLW0108 - This placeholder serves a type that contains itself.
            self._made[shape] = self._whole(shape)
        return self._made[shape]

    def _whole(self, shape: Shape) -> Reader:
        if is_model(shape.hint):
            return _model_reader(shape.hint)
        of_pydantic = [part for part in _arguments(shape.hint) if is_pydantic(part)]
        try:
            if all(map(is_model, of_pydantic)):  # msgspec would ignore the validators and some defaults of pydantic's dataclasses.
                return msgspec.json.Decoder(shape.hint, dec_hook=_other).decode
        except TypeError:
            # pydantic reads a union of models, but wouldn't validate tables.
            if not of_pydantic or any(map(is_table, of_pydantic)):
                if (assembled := self._assembled(shape)) is None:
                    raise
                return assembled
        from pydantic import TypeAdapter

        return _validating(shape, functools.partial(TypeAdapter(shape.hint).validate_json, **_by_name()))

    def _assembled(self, shape: Shape) -> Reader | None:
        cls = shape.cls
        if cls is Union:
            return self._union(shape)
        if cls is Literal or issubclass(cls, enum.Enum):
            return _choice({write(choice): choice for choice in shape.choices or cls})
        if any(isinstance(each, msgspec.Meta) for each in shape.notes):
            return None  # An assembled reader would ignore the constraints of `msgspec.Meta`.
        if shape.is_row or (issubclass(cls, tuple) and shape.fields):
            return self._row(shape)
        if cls in _ARRAYS:
            item = self.of(shape.arg(0))
            return lambda data: _ARRAYS[cls](_within("[...]", item, each) for each in _array(data))
        if cls in _MAPPINGS:
            keyed = msgspec.json.Decoder(dict[shape.arg(0).hint, msgspec.Raw], dec_hook=_other).decode  # type: ignore[misc]
            value = self.of(shape.arg(1))
            return lambda data: {key: _within("[...]", value, each) for key, each in keyed(data).items()}
        return self._instance(shape) if shape.fields else None

    def _row(self, shape: Shape) -> Reader:
        places = [self.of(each) for each in (shape.args if shape.is_row else [field.shape for field in shape.fields.values()])]

        def read(data: Any) -> Any:
            parts = _array(data)
            if len(parts) > len(places) or (shape.is_row and len(parts) < len(places)):
                raise ValueError(f"Expected `array` of length {len(places)}, got {len(parts)}")
            values = [_within(f"[{place}]", places[place], part) for place, part in enumerate(parts)]
            return tuple(values) if shape.is_row else shape.cls(*values)

        return read

    def _instance(self, shape: Shape) -> Reader | None:
        if (make := _maker(shape.cls)) is None:
            return None
        fields = [(name, field.key, self.of(field.shape)) for name, field in shape.fields.items()]

        def read(data: Any) -> Any:
            given = _object(data)
            return make({name: _within(f".{key}", part, given[key]) for name, key, part in fields if key in given})

        return read

    def _union(self, shape: Shape) -> Reader | None:
        """Read a union whose members differ in their JSON type, or in a `Literal` field."""
        objects = [each for each in shape.args if each.cls in _MAPPINGS or (each.fields and not issubclass(each.cls, tuple))]
        arrays = [each for each in shape.args if each.cls in _ARRAYS or (each.fields and each not in objects)]
        rest = [each for each in shape.args if each not in objects and each not in arrays]
        if len(arrays) > 1:
            return None
        by_start = {b"[": self.of(arrays[0])} if arrays else {}
        if objects:
            by_start[b"{"] = self._tagged(objects) if len(objects) > 1 else self.of(objects[0])
        if len(present := [each for each in rest if each.cls is not type(None)]) > 1:
            # The union is computed at run time.
            other = msgspec.json.Decoder(Union[tuple(each.hint for each in rest)], dec_hook=_other).decode  # noqa: UP007
        else:
            other = self.of((present or rest or objects)[0])
        optional = len(present) < len(rest)

        def read(data: Any) -> Any:
            data = bytes(data).strip()
            return None if optional and data == b"null" else by_start.get(data[:1], other)(data)

        return read

    def _tagged(self, members: list[Shape]) -> Reader:
        if (tag := tag_of(members)) is None:
            names = " and ".join(map(str, members))
            raise TypeError(f'JSON can\'t tell {names} apart; give each a field such as `kind: Literal["card"]`, with a value of its own')
        key = members[0].fields[tag].key
        choose = _choice({write(choice): self.of(each) for each in members for choice in each.fields[tag].shape.choices})

        def read(data: Any) -> Any:
            if (given := _object(data).get(key)) is None:
                raise ValueError(f"Object missing required field `{key}`")
            return _within(f".{key}", choose, given)(data)

        return read


def _arguments(hint: Any) -> Iterator[Any]:
    """Yield a type and its arguments, such as those of a list or a union."""
    yield hint
    for part in get_args(hint):
        yield from _arguments(part)


def _choice(by_json: dict[bytes, Any]) -> Reader:
    def read(data: Any) -> Any:
        if (given := write(read_json(data))) not in by_json:
            raise ValueError(f"Expected one of {b', '.join(by_json).decode()}")
        return by_json[given]

    return read


def _within(step: str, read: Reader, data: Any) -> Any:
    """Read a part, and add `step` to the path in its error."""
    try:
        return read(data)
    except MISMATCH as error:
        text, _, path = explain(error).partition(" - at `$")
        raise ValueError(f"{text} - at `${step}{path or '`'}") from None


def _maker(cls: Any) -> Callable[[dict[str, Any]], Any] | None:
    """Return a function that makes an instance from its fields, as msgspec does."""
    if is_typed_dict(cls):
        return lambda values: _complete(values, dict.fromkeys(cls.__required_keys__))
    if is_struct(cls):
        config = cls.__struct_config__
        return None if config.array_like or config.forbid_unknown_fields else lambda values: cls(**values)
    defaults: dict[str, Callable[[], Any] | None] = {}
    if attrs.has(cls):
        for each in attrs.fields(cls):
            if getattr(each.default, "takes_self", False):
                return None
            defaults[each.name] = getattr(each.default, "factory", None) or _constant(each.default, attrs.NOTHING)
    elif any("InitVar" in str(each.type) for each in cls.__dataclass_fields__.values()):
        return None
    else:
        for each in dataclasses.fields(cls):
            factory = each.default_factory
            defaults[each.name] = factory if factory is not dataclasses.MISSING else _constant(each.default, dataclasses.MISSING)

    def make(values: dict[str, Any]) -> Any:
        instance = object.__new__(cls)  # `__init__` would convert the values again, and doesn't take all fields.
        for name, value in _complete(values, defaults).items():
            object.__setattr__(instance, name, value)
        if attrs.has(cls):
            attrs.validate(instance)
        if after := getattr(instance, "__attrs_post_init__" if attrs.has(cls) else "__post_init__", None):
            after()
        return instance

    return make


def _constant(default: Any, missing: Any) -> Callable[[], Any] | None:
    return None if default is missing else lambda: default


def _complete(values: dict[str, Any], defaults: dict[str, Callable[[], Any] | None]) -> dict[str, Any]:
    for name, default in defaults.items():
        if name not in values:
            if default is None:
                raise ValueError(f"Object missing required field `{name}`")
            values[name] = default()
    return values


# -- pydantic ---------------------------------------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=1024)
def _model_reader(cls: Any) -> Reader:
    if is_table(cls):
        return _validating(Shape(cls), functools.partial(_read_row, cls))
    return _validating(Shape(cls), functools.partial(cls.model_validate_json, **_by_name()))


def _read_row(cls: Any, data: bytes) -> Any:
    """Read a table of SQLModel, whose `model_validate_json` validates nothing."""
    from pydantic import TypeAdapter, ValidationError

    try:
        return cls.model_validate(read_json(data))
    except ValidationError as error:
        if not all(each["loc"] and (each["type"] == "missing" or each["input"] is None) for each in error.errors()):
            raise
    # A row may lack values that the database fills in, such as its id. The constructor of a table accepts that.
    given, row = read_json(data), cls()
    for name, info in cls.model_fields.items():
        for key in given.keys() & {name, info.alias}:
            setattr(row, name, None if given[key] is None else TypeAdapter(info.annotation).validate_python(given[key]))
    return row


@functools.cache
def _by_name() -> dict[str, Any]:
    """Return the options that let pydantic find fields by name as well as by alias.

    Aliases that are only for validation are not written. Before version 2.11, pydantic lacks these options.
    """
    from pydantic import ConfigDict

    return {"by_alias": True, "by_name": True} if "validate_by_name" in ConfigDict.__annotations__ else {}


def _validating(shape: Shape, validate: Reader) -> Reader:
    from pydantic import ValidationError

    @functools.cache  # The check runs on first use, because a model may name classes that are defined later.
    def has_renames() -> bool:
        return any(map(_renames, shape.walk()))

    def read(data: Any) -> Any:
        try:
            return validate(write(_renamed(shape, data)) if has_renames() else bytes(data))
        except ValidationError as error:
            raise ValueError(_without_input(shape, error)) from None

    return read


def _without_input(shape: Shape, error: Any) -> str:
    known = {str(each) for each in shape.walk()}
    known.update(name for each in shape.walk() for field in each.fields.items() for name in (field[0], field[1].key))
    problems = []
    for problem in error.errors()[:5]:
        about_field = problem["type"] in ("missing", "extra_forbidden")
        # The keys of a dict are hidden, because they are data.
        steps = [str(step) if step in known or isinstance(step, int) else "[...]" for step in problem["loc"]]
        if about_field and steps:
            steps[-1] = str(problem["loc"][-1])
        text, context = problem["msg"], problem.get("ctx", {})
        if "tag" in context:
            text = f"{context['discriminator']} should be one of {context['expected_tags']}"
        elif problem["type"].endswith("_parsing"):
            text = text.partition(",")[0]
        problems.append(f"{'.'.join(steps)} {text}".strip())
    return f"{error.title}: {'; '.join(problems)}"


@functools.lru_cache(maxsize=4096)
def _renames(shape: Shape) -> dict[str, str]:
    """Map the keys that pydantic only writes to those that it reads."""
    renames = {}
    for name, info in (shape.cls.model_fields if is_model(shape.cls) else getattr(shape.cls, "__pydantic_fields__", {})).items():
        read = info.validation_alias if isinstance(info.validation_alias, str) else name
        # If two fields share a key, the value under that key may belong to the other field.
        is_shared = sum(field.key == info.serialization_alias for field in shape.fields.values()) > 1
        if info.serialization_alias not in (None, read) and not is_shared:
            renames[info.serialization_alias] = read
    return renames


def _renamed(shape: Shape, data: Any) -> Any:
    """Replace each `serialization_alias` in JSON.

    The other parts stay raw, so that no number is rounded.
    """
    start = bytes(data).lstrip()[:1]
    members = [each.fields["root"].shape if getattr(each.cls, "__pydantic_root_model__", False) else each for each in shape.members]
    members = [member for each in members for member in each.members]
    if start == b"[":
        for each in members:
            places = each.args if each.is_row else [field.shape for field in each.fields.values()]
            if places and issubclass(each.cls, tuple):
                return [_renamed(places[min(place, len(places) - 1)], part) for place, part in enumerate(_array(data))]
            if len(each.args) == 1 and not each.fields:
                return [_renamed(each.args[0], part) for part in _array(data)]
    elif start == b"{":
        given = _object(data)
        if classes := [each for each in members if each.fields]:
            best = max(classes, key=lambda each: _fit(each, given))
            renames = _renames(best)
            shapes = {key: field.shape for name, field in best.fields.items() for key in (name, field.key)}
            return {renames.get(key, key): _renamed(shapes[key], part) if key in shapes else part for key, part in given.items()}
        for each in members:
            if len(each.args) == 2 and issubclass(each.cls, abc.Mapping):
                return {key: _renamed(each.args[1], part) for key, part in given.items()}
    return msgspec.Raw(bytes(data))


def _fit(shape: Shape, given: dict[str, msgspec.Raw]) -> tuple[bool, int]:
    """Rank a member of a union by its `Literal` fields, then by its keys."""
    present = [field for field in shape.fields.values() if field.key in given]
    tags = [write(read_json(given[field.key])) in map(write, field.shape.choices) for field in present if field.shape.choices]
    return all(tags), len(present)

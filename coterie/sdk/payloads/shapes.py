"""Describes annotations and classes in one form, whichever library defines them.

This module never imports pydantic, which is optional and slow to import.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, Union, get_args, get_origin

import attrs

from coterie.actors.host_process.annotations import written_annotations


class Open:
    """Stands for a type argument that only the reader of a value knows."""


class Field(NamedTuple):
    shape: Shape
    key: str  # The field has this key in JSON.


class Shape:
    """An annotation without its aliases and wrappers.

    Attributes:
        hint: The annotation as it was written.
        cls: Its class, `Union` or `Literal`. It is `object` if the annotation allows any value.
        args: The members of a union, or the type arguments of a class.
        choices: The values of a `Literal`.
        notes: The other arguments of `Annotated`, such as constraints.
    """

    def __init__(self, hint: Any, known: dict[Any, Shape] | None = None, aliases: tuple[Any, ...] = ()) -> None:
        self.hint = hint
        self.notes: list[Any] = []
        self._fields: dict[str, Field] | None = None
        self._known = {} if known is None else known  # The classes seen so far are remembered, so that a recursive type has a finite shape.
        hint, aliases = self._unwrapped(hint, aliases)
        origin = get_origin(hint) or hint
        self.choices: tuple[Any, ...] = get_args(hint) if origin is Literal else ()
        self._arguments = () if self.choices else get_args(hint)
        self.args: list[Shape] = [self._part(each, aliases) for each in self._arguments if each is not ...]
        self.cls: Any = origin if origin is Literal or (isinstance(origin, type) and origin is not Any) else object
        if origin in (Union, types.UnionType):
            self.notes += [note for each in self.args if each.cls is Union for note in each.notes]
            self.args = [member for each in self.args for member in each.members]
            self.cls = object if any(each.cls is object for each in self.args) else Union
        if self.cls is object:
            self.args = []

    def _unwrapped(self, hint: Any, aliases: tuple[Any, ...]) -> tuple[Any, tuple[Any, ...]]:
        while True:
            origin = get_origin(hint) or hint
            if origin in _WRAPPERS and get_args(hint):
                self.notes += [note for each in get_args(hint)[1:] for note in _notes(each)]
                hint = get_args(hint)[0]
            elif isinstance(hint, typing.NewType):
                hint = hint.__supertype__
            elif type(origin).__name__ == "TypeAliasType" and origin not in aliases:
                aliases = (*aliases, origin)
                hint = _substituted(origin.__value__, dict(zip(origin.__type_params__, get_args(hint), strict=False)))
            elif isinstance(hint, TypeVar):
                hint = hint.__bound__ or Any
            else:
                return type(None) if hint is None else hint, aliases

    def _part(self, hint: Any, aliases: tuple[Any, ...] = ()) -> Shape:
        try:
            if hint not in self._known:
                self._known[hint] = Shape(hint, self._known, aliases)
        except TypeError:  # `Annotated` may contain objects without a hash.
            return Shape(hint, self._known, aliases)
        return self._known[hint]

    @property
    def members(self) -> list[Shape]:
        """The members of a union. Any other shape is its own only member."""
        return self.args if self.cls is Union else [self]

    @property
    def is_class(self) -> bool:
        return self.cls is not Union and isinstance(self.cls, type)  # `Union` is a class too.

    @property
    def is_row(self) -> bool:
        """Whether this is a tuple with a type for each place."""
        return self.cls is tuple and bool(self.args) and ... not in self._arguments

    def arg(self, place: int) -> Shape:
        return self.args[place] if place < len(self.args) else ANY

    @property
    def fields(self) -> dict[str, Field]:
        """The fields of a class or TypedDict, by name.

        They are resolved on first use, because they may name classes that are defined later.
        """
        if self._fields is None:  # `cached_property` takes a lock, which a fork could leave locked.
            self._fields = self._resolve_fields()
        return self._fields

    def _resolve_fields(self) -> dict[str, Field]:
        cls = self.cls
        if not (has_fields(cls) or is_typed_dict(cls)):
            return {}
        if is_model(cls):
            if not cls.__pydantic_complete__:
                cls.model_rebuild(raise_errors=False)
            bound = dict(zip(cls.__pydantic_generic_metadata__["parameters"], self._arguments, strict=False))
            return {
                name: Field(self._part(_annotation(info, bound)), info.serialization_alias or name)
                for name, info in cls.model_fields.items()
            }
        hints = _hints(cls, self._arguments)
        return {name: Field(self._part(hints.get(name, Any)), key) for name, key in keys_of(cls).items()}

    def walk(self) -> Iterator[Shape]:
        """Yield this shape and all shapes in it, each once."""
        seen, waiting = set[Shape](), [self]
        while waiting:
            if (shape := waiting.pop()) not in seen:
                seen.add(shape)
                waiting += [*shape.args, *(field.shape for field in shape.fields.values())]
                yield shape

    def __str__(self) -> str:
        hint = get_args(self.hint)[0] if get_origin(self.hint) is Annotated else self.hint
        return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")


def unfrozen(cls: Any) -> Any:
    """Return the real class for freezegun's `date` or `datetime`, else `cls` itself."""
    if getattr(cls, "__module__", "") == "freezegun.api":
        return next((base for base in cls.__mro__ if base.__module__ == "datetime"), cls)
    return cls


def own_shape(cls: type) -> Shape:
    """Return the shape of a value's own class, whose type arguments are open."""
    parameters = cls.__pydantic_generic_metadata__["parameters"] if is_model(cls) else getattr(cls, "__parameters__", ())  # type: ignore[attr-defined]
    shape = Shape(cls)
    shape._arguments = (Open,) * len(parameters)
    return shape


def is_model(cls: Any) -> bool:
    """Return whether a class is a pydantic model."""
    return hasattr(cls, "model_validate_json")


def is_pydantic(cls: Any) -> bool:
    """Return whether a class is a model or a dataclass of pydantic."""
    return hasattr(cls, "__pydantic_validator__")


def is_table(cls: Any) -> bool:
    """Return whether a class is a table of SQLModel."""
    return is_model(cls) and bool(cls.model_config.get("table"))


def is_struct(cls: Any) -> bool:
    return hasattr(cls, "__struct_fields__")  # `defstruct` can make a struct that doesn't extend `msgspec.Struct`.


def is_typed_dict(cls: Any) -> bool:
    return hasattr(cls, "__required_keys__")  # `typing.is_typeddict` doesn't recognize the TypedDict of typing_extensions.


def has_fields(cls: Any) -> bool:
    """Return whether the instances of a class have declared fields."""
    if not isinstance(cls, type):
        return False
    if issubclass(cls, tuple):
        return hasattr(cls, "_fields") and any(written_annotations(base) for base in cls.__mro__)
    return dataclasses.is_dataclass(cls) or attrs.has(cls) or is_struct(cls) or is_model(cls)


def keys_of(cls: Any) -> dict[str, str]:
    """Return the key in JSON for each field of a class."""
    if is_model(cls):
        return {name: info.serialization_alias or name for name, info in cls.model_fields.items()}
    if is_struct(cls):
        return dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    if dataclasses.is_dataclass(cls):
        return {field.name: field.name for field in dataclasses.fields(cls)}
    if attrs.has(cls):
        return {field.name: field.name for field in attrs.fields(cls)}
    return {name: name for name in (written_annotations(cls) if is_typed_dict(cls) else cls._fields)}


def tag_of(members: list[Shape]) -> str | None:
    """Return the name of a `Literal` field whose values tell these classes apart."""
    for name, first in members[0].fields.items():
        fields = [member.fields.get(name) for member in members]
        if all(field and field.shape.choices and field.key == first.key for field in fields):
            values = [getattr(choice, "value", choice) for field in fields if field for choice in field.shape.choices]
            if len(set(values)) == len(values):
                return name
    return None


def _notes(note: Any) -> list[Any]:
    return note.metadata if type(note).__name__ == "FieldInfo" else [note]


def _annotation(info: Any, bound: dict[Any, Any]) -> Any:
    """Return the annotation of a field of pydantic, with its constraints."""
    hint = _substituted(info.annotation, bound)
    return Annotated[hint, *info.metadata] if info.metadata else hint


def _hints(cls: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotations of a class, with all type arguments filled in."""
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except NameError, TypeError:  # The names may be local to a function, where only pydantic finds them.
        return {}
    if attrs.has(cls):
        # attrs also takes types from `field(type=...)`.
        hints = {field.name: field.type for field in attrs.fields(cls) if field.type} | hints
    bound = {cls: dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))}
    done = set[str]()
    for owner in cls.__mro__:
        own = bound.get(owner, {})
        for base in vars(owner).get("__orig_bases__", ()):
            given = [_substituted(each, own) for each in get_args(base)]
            bound.setdefault(get_origin(base), dict(zip(getattr(get_origin(base), "__parameters__", ()), given, strict=False)))
        for name in written_annotations(owner).keys() - done:
            hints[name] = _substituted(hints.get(name, Any), own)
            done.add(name)
    return hints


def _substituted(hint: Any, bound: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return bound.get(hint, hint)
    if bound and get_origin(hint) and (parameters := getattr(hint, "__parameters__", ())):
        return hint[tuple(bound.get(each, each) for each in parameters)]
    if bound and is_model(hint) and (parameters := hint.__pydantic_generic_metadata__["parameters"]):
        given = tuple(bound.get(each, each) for each in parameters)
        return Open if Open in given else hint[given]
    return hint


_WRAPPERS: Final = (Annotated, Final, typing.Required, typing.NotRequired)
ANY: Final = Shape(Any)

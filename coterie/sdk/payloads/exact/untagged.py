"""Reads and writes the JSON of `payloads`, which has no tags."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Annotated, Any, Literal

from coterie.sdk.payloads.reading import Reader, _by_name, _validating, reader
from coterie.sdk.payloads.shapes import Shape, is_model, is_table
from coterie.sdk.payloads.writing import fixed_fields, set_fixed_fields, write

if TYPE_CHECKING:
    from pydantic import TypeAdapter


@lru_cache(maxsize=4096)
def untagged_reader(shape: Shape) -> Reader | None:
    """Return None if `payloads` can't read the type. Raises NameError."""
    if (adapter := _list_adapter(shape)) is not None:
        return _validating(shape, partial(adapter.validate_json, **_by_name()))
    try:
        return reader(shape)
    except TypeError, RuntimeError:
        return None


@lru_cache(maxsize=4096)
def bare_reader(shape: Shape) -> Reader | None:
    """Return the reader of a single value, through aliases and `Required`."""
    hint = Any if shape.cls is object else Literal[shape.choices] if shape.choices else shape.cls
    return untagged_reader(Shape(Annotated[hint, *shape.notes] if shape.notes else hint))


@lru_cache(maxsize=4096)
def untagged_writer(shape: Shape) -> Callable[[object], bytes]:
    adapter = _list_adapter(shape)
    has_fixed = any(fixed_fields(each.cls) for each in shape.walk())

    def written(value: object) -> bytes:
        if has_fixed:
            set_fixed_fields(value)
        if adapter is not None and type(value) is list and set(map(type, value)) == {shape.args[0].cls}:
            with contextlib.suppress(ValueError):  # If the adapter fails, `write` takes over, because it knows more types.
                return adapter.dump_json(value, by_alias=True, round_trip=True)
        return write(value)

    return written if has_fixed or adapter is not None else write


@lru_cache(maxsize=4096)
def _list_adapter(shape: Shape) -> TypeAdapter[object] | None:
    """Return an adapter for a list of models, which saves a call for each item."""
    if shape.cls is not list or shape.notes or not is_model(cls := shape.arg(0).hint):
        return None
    is_overridden = {cls.model_dump_json.__module__, cls.model_validate_json.__module__} != {"pydantic.main"}
    if is_overridden or is_table(cls) or not cls.__pydantic_complete__:
        return None
    from pydantic import TypeAdapter

    return TypeAdapter(shape.hint)

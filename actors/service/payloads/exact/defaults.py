"""Finds the values of a state that only its classes have, and its JSON lacks.

A deploy could change such a value in all stored states at once.
"""

from __future__ import annotations

from collections.abc import MutableMapping, MutableSequence, MutableSet
from functools import lru_cache
from typing import Any, Final

from coterie.actors.runtime.annotations import written_annotations
from coterie.actors.service.payloads.exact.tags import subclasses
from coterie.actors.service.payloads.reading import read_json
from coterie.actors.service.payloads.shapes import Shape, has_fields, is_struct, keys_of
from coterie.actors.service.payloads.writing import write
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
_OF_LIBRARIES: Final = ("__", "_field_defaults", "_sa_", "model_config", "model_fields", "model_computed_fields")  # prefixes

Added = dict[tuple[str, ...], object]  # values by path, without the positions in lists


def omits_defaults(cls: Any) -> bool:
    return is_struct(cls) and bool(cls.__struct_config__.omit_defaults)


def warn_of_shared_attributes(shape: Shape) -> None:
    """Warn once of each mutable class attribute in a state that is no field."""
    for part in shape.walk():
        if has_fields(part.cls):
            for cls in (part.cls, *subclasses(part.cls)):
                _check_attributes(cls)


def _check_attributes(cls: type) -> None:
    intended = set(keys_of(cls))
    for base in cls.__mro__:
        intended.update(name for name, hint in written_annotations(base).items() if "ClassVar" in str(hint))
    for base in cls.__mro__:
        for name, value in list(vars(base).items()):
            if name not in intended and not name.startswith(_OF_LIBRARIES) and _is_mutable(type(value)):
                _warn_once(base, name)


def _is_mutable(cls: Any) -> bool:
    return issubclass(cls, (MutableSequence, MutableMapping, MutableSet)) or (has_fields(cls) and cls.__hash__ is None)


@lru_cache(maxsize=4096)
def _warn_once(cls: type, name: str) -> None:
    _log.warning(
        "%s.%s is no field, so all states in a process share it, and none stores it; "
        "declare it with a type and a default_factory, or as a ClassVar if it is a constant",
        cls.__name__,
        name,
    )


def without_added(data: bytes, stored: bytes, loaded: bytes) -> bytes:
    """Remove from JSON the fields and values that `loaded` has beyond `stored`."""
    added: Added = {}
    _find_added(read_json(stored), read_json(loaded), (), added)
    return write(_without(read_json(data), (), added))


def _find_added(stored: object, loaded: object, path: tuple[str, ...], added: Added) -> None:
    if isinstance(stored, list) and isinstance(loaded, list):
        for before, after in zip(stored, loaded, strict=False):
            _find_added(before, after, path, added)
    elif isinstance(stored, dict) and isinstance(loaded, dict):
        for key, part in loaded.items():
            if key in stored:
                _find_added(stored[key], part, (*path, key), added)
            else:
                added[*path, key] = part


def _without(value: object, path: tuple[str, ...], added: Added) -> object:
    if isinstance(value, list):
        return [_without(part, path, added) for part in value]
    if isinstance(value, dict):
        return {key: _without(part, (*path, key), added) for key, part in value.items() if added.get((*path, key), ...) != part}
    return value

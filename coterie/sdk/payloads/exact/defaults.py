"""Finds the values of a state that only its classes have, and its JSON lacks.

A deploy could change such a value in all stored states at once.
"""

from __future__ import annotations

from collections.abc import MutableMapping, MutableSequence, MutableSet
from functools import lru_cache
from typing import Any, Final

from coterie.actors.host_process.annotations import written_annotations
from coterie.sdk.payloads.exact.tags import subclasses
from coterie.sdk.payloads.shapes import Shape, has_fields, is_struct, keys_of
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
# Attributes with these prefixes belong to Python or to libraries.
_OF_LIBRARIES: Final = ("__", "_field_defaults", "_sa_", "model_config", "model_fields", "model_computed_fields")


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
    if hasattr(cls, "__get__"):  # A descriptor is behaviour and not data, even if it is a dataclass, as pydantic's validators are.
        return False
    return issubclass(cls, (MutableSequence, MutableMapping, MutableSet)) or (has_fields(cls) and cls.__hash__ is None)


@lru_cache(maxsize=4096)
def _warn_once(cls: type, name: str) -> None:
    _log.warning(
        "%s.%s is no field, so all states in a process share it, and none stores it; "
        "declare it with a type and a default_factory, or as a ClassVar if it is a constant",
        cls.__name__,
        name,
    )

"""Finds the values of a state that only its classes have, and its JSON lacks.

A deploy could change such a value in all stored states at once.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, MutableMapping, MutableSequence, MutableSet
from functools import lru_cache
from typing import Any, Final

from coterie.actors.host_process.annotations import written_annotations
from coterie.sdk.payloads.exact.tags import subclasses
from coterie.sdk.payloads.shapes import Shape, has_fields, is_struct, keys_of
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
# Attributes with these prefixes belong to Python or to libraries.
_OF_LIBRARIES: Final = ("__", "_field_defaults", "_sa_", "model_config", "model_fields", "model_computed_fields")
_CONSTANT: Final = re.compile(r"\b(ClassVar|Final)\b")


def omits_defaults(cls: Any) -> bool:
    return is_struct(cls) and bool(cls.__struct_config__.omit_defaults)


def classes_in(shape: Shape) -> Iterator[type]:
    """Yield the classes with fields that a value may have."""
    for part in shape.walk():
        if has_fields(part.cls):
            yield from (part.cls, *subclasses(part.cls))


def warn_of_shared_attributes(shape: Shape) -> None:
    """Warn once of each mutable class attribute in a state that is no field."""
    for cls in classes_in(shape):
        for base, name in shared_attributes(cls):
            _warn_once(base, name)


def shared_attributes(cls: type) -> Iterator[tuple[type, str]]:
    """Yield the owner and name of each class attribute that instances could change."""
    skipped = set(keys_of(cls) if has_fields(cls) else ())
    for base in cls.__mro__:
        skipped.update(name for name, hint in written_annotations(base).items() if _CONSTANT.search(str(hint)))
    for base in cls.__mro__:
        for name, value in list(vars(base).items()):
            if not (name in skipped or name.isupper() or name.startswith(_OF_LIBRARIES)) and is_mutable(type(value)):
                yield base, name
            skipped.add(name)  # It hides the attributes of later bases.


def is_mutable(cls: Any) -> bool:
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

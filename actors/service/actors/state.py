"""Encodes the state of an actor, so that a successor gets exactly the same.

Other features convert a value with a warning, and leave out attributes that are no fields. An actor would notice that only after a
takeover. So each state is read back, and any difference fails the message that made it.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any, Final, Protocol

import attrs

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.actors.service import payloads
from coterie.actors.service.actors.codec import ANY_JSON, limited, lost_paths
from coterie.actors.service.payloads.shapes import Shape, has_fields, keys_of

_LEAVES: Final = frozenset({type(None), bool, int, float, str, bytes})


class KnowsFormat(Protocol):
    has_format_10: bool


class StateMemory:
    """What the codec remembers of one instance's state.

    Args:
        cluster: The engine. None: no node of 0.6.0 remains.
    """

    def __init__(self, cluster: KnowsFormat | None = None) -> None:
        self.cluster = cluster


def encode_given(codec: StateCodec | None, state: object) -> bytes:
    """Encode a state, or the plain JSON of one, for `StateCodec.load`."""
    return payloads.encode(state)


class StateCodec:
    """The codec for one type of state. Raises InvalidRequest."""

    def __init__(self, hint: object) -> None:
        self._shape = Shape(hint)
        self._encode = payloads.encoder(hint)
        self.decode = payloads.decoder(hint)

    def first(self) -> Any:
        """Return the state of a new actor. Raises InvalidRequest."""
        if any(member.cls is type(None) for member in self._shape.members):
            return None
        try:
            return self._shape.cls()
        except (TypeError, ValueError) as error:
            raise InvalidRequest(
                f"{self._shape}() gives no first state: {error}; give each field a default, or set self.state in the constructor"
            ) from None

    def encode(self, state: object, memory: StateMemory | None = None) -> tuple[bytes, Any]:
        """Return the JSON, and the state with which the actor continues.

        That is a copy if the state has one object in two places, since a successor has two. Raises InvalidRequest or PayloadTooLarge.
        """
        data = limited("state", self._encode(state))
        copy = self.decode(data)
        seen: list[int] = []
        if difference := _difference(state, copy, seen):
            raise InvalidRequest(f"state{difference}")
        return data, state if len(set(seen)) == len(seen) else copy

    def load(self, data: bytes, migrate: Callable[[Any], Any]) -> Any:
        """Read a stored state. Raises UndecodablePayload, and the errors of `migrate`."""
        with contextlib.suppress(UndecodablePayload):
            return self._whole(data)
        migrated = payloads.encode(migrate(ANY_JSON(data)))
        try:
            return self._whole(migrated)
        except UndecodablePayload as error:
            raise UndecodablePayload(
                f"the stored state doesn't fit {self._shape}: {error}; deploy the code that wrote it, or convert it in migrate_state"
            ) from None

    def _whole(self, data: bytes) -> Any:
        state = self.decode(data)
        if (again := self._encode(state)) != data and (lost := lost_paths(data, again)):
            raise UndecodablePayload(f"it would lose the field {lost[0].removeprefix('.')!r:.200}")
        return state


def _difference(value: Any, copy: Any, seen: list[int]) -> str:
    """Return the place and the kind of a difference, or "". Notes objects in `seen`."""
    cls: Any = type(value)
    fields = _fields_of(cls)
    if fields is None and not isinstance(value, (dict, list, tuple, set)):
        return "" if value == copy else _changed(value, copy)
    if cls is not type(copy):
        return _changed(value, copy)
    if not isinstance(value, tuple):
        seen.append(id(value))
    if fields is not None:
        return _in_object(value, copy, *fields, seen)
    if isinstance(value, set):
        return "" if value == copy else _changed(value, copy)
    if isinstance(value, dict):
        if getattr(value, "default_factory", None) is not getattr(copy, "default_factory", None):
            return " would come back with another default_factory; use a dict, with get or setdefault"
        if value.keys() != copy.keys():
            return " would come back with other keys; declare their type, as in dict[int, str]"
        value, copy = list(value.values()), list(map(copy.get, value))
    if _LEAVES.issuperset(map(type, value)) and value == copy:
        return ""
    return next((f"[…]{found}" for pair in zip(value, copy, strict=True) if (found := _difference(*pair, seen))), "")


def _in_object(value: object, copy: object, compared: tuple[str, ...], known: frozenset[str], seen: list[int]) -> str:
    for name in compared:
        if found := _difference(getattr(value, name), getattr(copy, name), seen):
            return f".{name}{found}"
    for name in getattr(value, "__dict__", {}).keys() - known:
        if not hasattr(copy, name) or getattr(value, name) != getattr(copy, name):
            return f".{name} is no field of {type(value).__name__}, so it would be lost; declare it with a type"
    return ""


def _changed(value: object, copy: object) -> str:
    return f" is a {type(value).__name__}, and would come back as a different {type(copy).__name__}; declare the types that it holds"


@lru_cache(maxsize=4096)
def _fields_of(cls: Any) -> tuple[tuple[str, ...], frozenset[str]] | None:
    """Return the fields that must come back, and those together with the caches."""
    if not has_fields(cls):
        return None
    caches = {name for base in cls.__mro__ for name, each in vars(base).items() if isinstance(each, cached_property)}
    if dataclasses.is_dataclass(cls):
        caches |= {field.name for field in dataclasses.fields(cls) if not (field.init or field.compare)}
    elif attrs.has(cls):
        caches |= {field.name for field in attrs.fields(cls) if not (field.init or field.eq)}
    names = keys_of(cls)
    return tuple(name for name in names if name not in caches), frozenset({*names, *caches, "__orig_class__", "_sa_instance_state"})

"""Decides which types of an annotation take a value of a named class.

Actors and topic functions share this rule. The names are those of `payloads.name_of`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from types import NoneType
from typing import Final

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.sdk import payloads
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.exact.tags import lost_paths
from coterie.sdk.payloads.reading import read_json
from coterie.sdk.payloads.shapes import Shape, has_fields
from coterie.sdk.payloads.writing import write

# A mailbox labels raw bytes with this class name. On a topic, bytes have no class, because Go and HTTP clients send JSON as bytes.
BYTES: Final = "bytes"
BINARY: Final = (bytes, bytearray, memoryview)
SCALARS: Final = (bool, int, float, str)
MAX_NAMES: Final = 256  # A reader remembers its decision for this many names, because a publisher can send any name.


def label_of(value: object) -> str:
    """Return the class name of a value in a mailbox."""
    return BYTES if isinstance(value, BINARY) else payloads.name_of(value)


def _names_of(cls: object) -> set[str]:
    if not isinstance(cls, type):
        return set()
    # The lookup uses `vars`, so that a subclass doesn't inherit the former names of its base.
    former = vars(cls).get("__former_names__", ())
    return {BYTES if cls is bytes else payloads.class_name(cls), *([former] if isinstance(former, str) else former)}


def names_taken_by(member: Shape) -> set[str]:
    """Return the classes that one type of a union takes. "" stands for plain data."""
    return {label_of(choice) for choice in member.choices} if member.choices else _names_of(member.cls)


def _item_classes(member: Shape) -> list[object]:
    return [each.cls for part in member.args for each in part.members]


def holds(member: Shape, name: str) -> bool:
    """Return whether a type is a container for all classes in a name such as "[A B]"."""
    return {each for cls in _item_classes(member) for each in _names_of(cls)}.issuperset(name[1:-1].split())


def other_class(name: str, reader: str, listed: object) -> UndecodablePayload:
    """Return the error for a class that the annotation of `reader` doesn't list."""
    remedy = "add the class to that annotation, or after a rename list the old name in `__former_names__` of the new class"
    return UndecodablePayload(f"its class is {name!r:.80}, but {reader} lists {listed}; {remedy}")


class Member:
    """One type of a union. A type that only timers send needs no JSON form."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        # `decode` and `encode` replace themselves on first use, because a model may name classes that are defined later.
        self.decode: Callable[[bytes], object] = self._first_decode
        self.encode: Callable[[object], bytes] = self._first_encode

    def _first_decode(self, data: bytes) -> object:
        try:
            self.decode = payloads.decoder(self.shape.hint or type(None))
        except InvalidRequest as error:
            raise UndecodablePayload(str(error)) from None
        return self.decode(data)

    def _first_encode(self, value: object) -> bytes:
        self.encode = payloads.encoder(self.shape.hint or type(None))
        return self.encode(value)


def only_fitting(members: Sequence[Member], listed: object, data: bytes) -> object:
    """Decode data as the only type that fits. Errors show the annotation `listed`."""
    if len(members) == 1:
        return members[0].decode(data)
    values = []
    for member in members:
        with contextlib.suppress(UndecodablePayload):
            values.append(member.decode(data))
    # A class that would drop fields of the data is ruled out. Otherwise a class without fields would fit everything.
    if sum(has_fields(member.shape.cls) for member in members) > 1:
        values = [value for value in values if not (has_fields(type(value)) and lost_paths(data, write(value)))]
    # If several scalar types fit, the type in the JSON decides, since JSON tells 1 from 1.0.
    if len(values) > 1 and all(type(value) in SCALARS for value in values):
        values = [value for value in values if type(value) is type(read_json(data))][:1]
    if not values or any(value != values[0] for value in values[1:]):
        raise UndecodablePayload(f"it has no class, and fits {len(values) or 'none'} of the types {listed}; send an instance of one")
    return values[0]


class RecordReader:
    """Decodes the records of a topic function. Raises InvalidRequest.

    Unlike in an actor, a type without a class of its own, such as `dict`, takes each class that no other type lists.

    Attributes:
        decoder_for: Returns the decoder for the name of a record's class, or for "". Raises UndecodablePayload.
    """

    def __init__(self, hint: object) -> None:
        self._shape = Shape(hint)
        self._members = [Member(each) for each in self._shape.members]
        self._whole: renames.Decode
        try:
            self._whole = payloads.decoder(hint)
        except InvalidRequest:
            # JSON alone may not tell the types of a union apart, but the class of a record does. Each type must still describe JSON.
            for member in self._members:
                member.decode = payloads.decoder(member.shape.hint or NoneType)
            self._whole = partial(only_fitting, self._members, self._shape)
        self.decoder_for = lru_cache(MAX_NAMES)(self._choose)

    def _choose(self, name: str) -> renames.Decode:
        members = self._members
        if name:
            members = [each for each in members if _lists(each.shape, name)] or [each for each in members if _is_plain(each.shape, name)]
        if not members:
            raise other_class(name, "its parameter", self._shape)
        if len(members) == len(self._members):
            return partial(renames.read, self._shape, self._whole, is_lenient=not name)
        shape = members[0].shape if len(members) == 1 else self._shape
        return partial(renames.read, shape, partial(only_fitting, members, self._shape))


def _lists(member: Shape, name: str) -> bool:
    names = names_taken_by(member)
    return "" in names and holds(member, name) if name.startswith("[") else name in names


def _is_plain(member: Shape, name: str) -> bool:
    """Return whether a type has no class of its own, so that it takes any class."""
    if member.cls is NoneType or not names_taken_by(member) <= {"", BYTES}:
        return False
    return not (name.startswith("[") and any(map(has_fields, _item_classes(member))))

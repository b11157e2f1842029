"""Decides which types of an annotation take a message or a record of a named class.

Actors and topic functions share this rule. The names are those of `payloads.name_of`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, lru_cache, partial
from types import NoneType
from typing import Final, Union

from coterie.actors.errors import UndecodablePayload
from coterie.sdk import payloads
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.shapes import Shape, has_fields

# A mailbox labels raw bytes with this class name. On a topic, bytes have no class, because Go and HTTP clients send JSON as bytes.
BYTES: Final = "bytes"
BINARY: Final = (bytes, bytearray, memoryview)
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


class RecordReader:
    """Decodes the records of a topic function. Raises InvalidRequest.

    Unlike in an actor, a type without a class of its own, such as `dict`, takes each class that no other type lists.

    Attributes:
        decoder_for: Returns the decoder for the name of a record's class, or for "". Raises UndecodablePayload.
    """

    def __init__(self, hint: object) -> None:
        self._shape = Shape(hint)
        self._whole = payloads.decoder(hint)
        self._decoder_of = cache(self._make_decoder)
        self.decoder_for = lru_cache(MAX_NAMES)(self._choose)

    def _choose(self, name: str) -> renames.Decode:
        members = self._shape.members
        if name:
            members = [each for each in members if _lists(each, name)] or [each for each in members if _is_plain(each, name)]
        if not members:
            raise other_class(name, "its parameter", self._shape)
        return self._decoder_of(tuple(members), not name)

    def _make_decoder(self, members: Sequence[Shape], is_lenient: bool) -> renames.Decode:
        if len(members) == len(self._shape.members):
            return partial(renames.read, self._shape, self._whole, is_lenient=is_lenient)
        return renames.decoder(Union[*(each.hint for each in members)], is_lenient)


def _lists(member: Shape, name: str) -> bool:
    names = names_taken_by(member)
    return "" in names and holds(member, name) if name.startswith("[") else name in names


def _is_plain(member: Shape, name: str) -> bool:
    """Return whether a type has no class of its own, so that it takes any class."""
    if member.cls is NoneType or not names_taken_by(member) <= {"", BYTES}:
        return False
    return not (name.startswith("[") and any(map(has_fields, _item_classes(member))))

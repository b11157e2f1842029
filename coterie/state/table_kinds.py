"""The declarations of the shared state's tables.

Snapshots, the deletion of an actor, `coterie check` and `coterie recover` find the tables here. docs/internals/recipes.md says how to add one.
A declaration stands beside the rules of its table, so `KINDS` is complete once `state.state` is imported.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

DIGEST_BYTES: Final = 16  # of a `text_key`
KINDS: Final[dict[bytes, Kind[Any]]] = {}  # by letter


class Scope(Enum):
    """Whose rows a table has."""

    ACTOR = auto()  # its name begins with the actor's `text_key`. Snapshots have its rows, which must not outlast the actor
    ALL_ACTORS = auto()  # snapshots have its rows
    OTHER = auto()  # of tasks, stores or maps, whose own rules write their snapshots


class Copied(NamedTuple):
    """A salvage copies the intact rows, and reports how many are lost."""

    title: str  # of the table in that report


class Rebuilt:
    """A `Part` of the salvage fills the table, since its rows must agree with others."""


REBUILT: Final = Rebuilt()


@dataclass(frozen=True, eq=False)
class Kind[V]:
    """Declares a table, or one for each name. See docs/internals/formats.md.

    Raises:
        ValueError: The declaration is invalid, or its keys could be those of another table.
    """

    letter: bytes  # one or two, which begin the keys in the storage
    encode: Callable[[V], bytes] = msgspec.msgpack.encode
    decode: Callable[[bytes], V] = msgspec.msgpack.decode  # the check calls it for each row
    _: KW_ONLY
    scope: Scope
    salvage: Copied | Rebuilt
    name_bytes: int = 0  # the length of each table's name, without the digest of its actor
    ordered: bool = True  # False: only `get` reads it, which saves sorting
    compared: bool = True  # False: replicas may differ in its rows, so `digests` leaves them out
    index_of: tuple[Kind[Any], ...] = ()  # the check demands one row for each row of these

    def __post_init__(self) -> None:
        # No key may sort before `A`, from which the storage reads its format, or after `z`, from which the maps are loaded.
        if not re.fullmatch(rb"[A-Za-z]{1,2}", self.letter):
            raise ValueError(f"a table needs one or two ASCII letters, got {self.letter!r}")
        for other in KINDS:
            if other.startswith(self.letter) or self.letter.startswith(other):
                raise ValueError(f"the table {self.letter!r} clashes with the table {other!r}; neither may begin with the other")
        if not self.ordered and self.scope is not Scope.OTHER:
            raise ValueError(f"the table {self.letter!r} must be ordered, because snapshots list the rows of actors")
        KINDS[self.letter] = self

    @cached_property
    def prefix_bytes(self) -> int:
        """The length of the letter and the name together."""
        return len(self.letter) + (DIGEST_BYTES if self.scope is Scope.ACTOR else 0) + self.name_bytes

    def actor_in(self, key: bytes) -> bytes:
        """Return the digest of the actor that owns a stored key or a prefix, or b""."""
        return key[len(self.letter) : len(self.letter) + DIGEST_BYTES] if self.scope is Scope.ACTOR else b""


def kind_at(key: bytes) -> Kind[Any] | None:
    """Return the declaration for a stored key or a prefix, if there is one."""
    return KINDS.get(key[:1]) or KINDS.get(key[:2])


def prefix_of(key: bytes) -> bytes:
    """Return the part of a stored key that names its table, or else its first byte."""
    kind = kind_at(key)
    return key[: 1 if kind is None else kind.prefix_bytes]


def table_name(key: bytes) -> str:
    """Return how a message names the table of a stored key or a prefix."""
    if (kind := kind_at(key)) is None:
        return f"an unknown table that begins with {key[:1].decode('latin-1')!a}"
    return f"the table {kind.letter.decode()!r}"

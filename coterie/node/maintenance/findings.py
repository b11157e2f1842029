"""The findings of a check of stored data.

A check continues after damage if possible, so that one run finds all problems.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import attrs

from coterie.actors.disk.lmdb_format import unpack_sealed
from coterie.actors.disk.remedies import REPLACE

T = TypeVar("T")

Tell = Callable[[str, int, int], object]  # The arguments are the name of a part, the number of its records that are done, and their total.


@attrs.define(frozen=True)
class Finding:
    """One problem that a check has found.

    Attributes:
        where: The part of the stored data.
        kind: A name for findings of the same sort.
        damage: Whether this is damage. False for a note.
    """

    where: str
    kind: str
    what: str
    remedy: str = ""
    damage: bool = True

    @property
    def may_be_bug(self) -> bool:
        """Whether intact rows are wrong, which a bug would cause in every copy."""
        return self.kind in ("reference", "count", "unknown table")


class Reporter:
    """Reports the findings and the progress of one part."""

    def __init__(self, where: str, add: Callable[[Finding], object], tell: Tell) -> None:
        self._where, self._add, self._tell = where, add, tell
        self.damaged = False

    def damage(self, kind: str, what: str, remedy: str = REPLACE) -> None:
        self.damaged = True
        self._add(Finding(self._where, kind, what, remedy))

    def note(self, kind: str, what: str, remedy: str = "") -> None:
        self._add(Finding(self._where, kind, what, remedy, damage=False))

    def progress(self, done: int, total: int) -> None:
        self._tell(self._where, done, total)

    def unpack(self, kind: str, what: str, key: bytes, value: bytes | None, unpack: Callable[[bytes], T]) -> T | None:
        """Check and unpack a value. Return None if it is missing or damaged.

        Damage is reported as a finding.
        """
        if value is None:
            return None
        try:
            return unpack_sealed(key, value, unpack)
        except ValueError as error:
            self.damage(kind, f"{what} is damaged: {error}")
            return None

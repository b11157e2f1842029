"""Remembers which handlers of this node hold their records while they don't run.

These are the main handler and the functions with `each="node"`. The list shares the file of their positions, under a name of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from coterie.actors.buffer.messages import HandlerHolds
from coterie.actors.delivery.additional import HandlerCursors
from coterie.actors.errors import StorageError
from coterie.actors.runtime import Ref

# In place of topics, this entry has the keys "NAME\0PATTERN". The value is 1 while that position holds its records, and 0 afterwards.
HOLDERS: Final = "\0holders"


class Holders:
    """Only the `Delivery` actor uses this.

    Args:
        stored: The entry `HOLDERS` of `cursors`.

    Attributes:
        unstored: The changes that `store` has yet to write.
    """

    def __init__(self, cursors: HandlerCursors, stored: Mapping[str, int], writer: Ref[HandlerHolds]) -> None:
        self._cursors = cursors
        self._writer = writer
        self._patterns = {key.partition("\0")[0]: key.partition("\0")[2] for key, holds in stored.items() if holds}
        self.unstored: dict[str, int] = {}
        for name, pattern in self._patterns.items():
            writer.send(HandlerHolds(name, pattern))

    def __contains__(self, name: str) -> bool:
        return name in self._patterns

    def set(self, name: str, pattern: str | None) -> None:
        """Let a handler hold the topics of a pattern. None: it holds nothing."""
        before = self._patterns.get(name)
        if pattern == before:
            return
        if before is not None:
            del self._patterns[name]
            self.unstored[f"{name}\0{before}"] = 0
        if pattern is not None:
            self._patterns[name] = pattern
            self.unstored[f"{name}\0{pattern}"] = 1
        self._writer.send(HandlerHolds(name, pattern))
        self.store()

    def store(self) -> None:
        """Write the changes. On a full disk they stay in `unstored`, and apply anyway."""
        try:
            if self.unstored:
                self._cursors.keep(HOLDERS, self.unstored)
        except StorageError:
            return
        self.unstored = {}

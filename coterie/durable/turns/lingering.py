"""Limits the calls that stay in a worker only to spare their replays. Pure code.

`idling` decides for how long such a call wants to stay. Beyond these limits it leaves, and its next outcome replays it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

MAX_LINGERING: Final = 32  # At most this many calls of one class stay in one process. Each plain one keeps its thread.
MAX_LINGERING_BYTES: Final = 32 << 20  # Their waits and results may take this much memory. The call that exceeds it still stays.


class Lingering[Turn]:
    """The turns that have a place. They keep it while their calls work."""

    def __init__(self) -> None:
        self._sizes: dict[Turn, int] = {}

    def __iter__(self) -> Iterator[Turn]:
        return iter(self._sizes)

    def admit(self, turn: Turn, size: int) -> bool:
        """Give a turn a place for so many bytes. Returns False if it has none now."""
        self.release(turn)
        has_room = len(self._sizes) < MAX_LINGERING and sum(self._sizes.values()) < MAX_LINGERING_BYTES
        if has_room:
            self._sizes[turn] = size
        return has_room

    def release(self, turn: Turn) -> None:
        self._sizes.pop(turn, None)

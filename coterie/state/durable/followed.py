"""Notes which followed actors a command has changed. It is no part of the state."""

from __future__ import annotations

from collections.abc import Container


class Followed:
    def __init__(self) -> None:
        self.parties: Container[tuple[str, str]] = ()  # The (actor, key) pairs for whose changes reads wait on this node.
        # The followed pairs that have changed. The node clears this after it has woken their reads.
        self.changed: dict[tuple[str, str], None] = {}

    def note_change(self, actor: str, key: str) -> None:
        if (actor, key) in self.parties:
            self.changed[actor, key] = None

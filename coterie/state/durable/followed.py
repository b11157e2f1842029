"""Notes which followed actors a command has changed. It is no part of the state."""

from __future__ import annotations

from collections.abc import Container


class Followed:
    def __init__(self) -> None:
        self.parties: Container[tuple[str, str]] = ()  # the actors and keys for which reads wait on this node
        self.changed: dict[tuple[str, str], None] = {}  # the node empties it

    def note_change(self, actor: str, key: str) -> None:
        if (actor, key) in self.parties:
            self.changed[actor, key] = None

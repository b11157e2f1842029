"""A stand-in for a node's buffer, on which the real `commits` stores and loads the state."""

from __future__ import annotations

from typing import NamedTuple

import attrs

from coterie.actors.buffer.contract import StateHead
from coterie.actors.buffer.messages import KeepState
from coterie.actors.buffer.storage import MemoryStorage


class Image(NamedTuple):
    """A stored state. From format 8 on, it has rows."""

    head: StateHead
    blocks: list[bytes]
    storage: MemoryStorage | None = None

    def copy(self) -> Image:
        """Return an image that later commits don't change."""
        if self.storage is None:
            return self
        storage = MemoryStorage()
        storage.fill(self.storage.copy())
        return self._replace(storage=storage)

    # `stored_state` reads a buffer with the next three.

    def state_head(self, channel: str) -> StateHead:
        return self.head

    def block(self, index: int, number: int, channel: str) -> bytes:
        return self.blocks[number]

    def open_storage(self, index: int) -> MemoryStorage | None:
        return self.storage


@attrs.define
class Buffer:
    """The committed commands of a node. A crash keeps only the synced ones, and the image."""

    commands: list[bytes] = attrs.field(factory=list)
    index: int = 0  # of the last Raft entry
    synced: tuple[int, int] = (0, 0)  # that index, and the number of commands
    image: Image | None = None

    @property
    def covered(self) -> int:
        """The number of commands in the image."""
        return self.image.head.index if self.image is not None else 0

    def sync(self) -> int:
        self.synced = self.index, len(self.commands)
        return self.index

    def new_storage(self) -> MemoryStorage:
        return MemoryStorage()

    def ask(self, message: KeepState) -> bool:
        """Store a commit in one transaction, as the buffer writer does."""
        new = message.new
        if self.covered > new.head.index:
            return False
        self.sync()
        new.storage.change(new.changes)
        self.image = Image(new.head, list(new.blocks), new.storage)
        return True

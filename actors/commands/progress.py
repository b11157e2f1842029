"""Tracks how far a node's copy of a channel's state is behind the log."""

from __future__ import annotations

import math
from typing import Final

from coterie.actors.errors import CoterieError

STALL: Final = 2.0  # After this many seconds without progress, a node that lacks commands counts as unable to apply them.
QUIET: Final = 1.0  # After this many seconds without a command, a node without a quorum has replayed all that it has.
PATIENCE: Final = 10.0  # If no leader says how many commands exist, commands count as replayed for this many seconds after the start.


class CommandProgress:
    """The position of this node among the commands, as indexes and not revisions.

    Attributes:
        applied: The last finished command. Retries and invalid records count too.
        stored: The last command that this node has.
        committed: The last command that is known to be committed.
        confirmed_at: The latest time at which the copy certainly had all committed commands.
        is_new: The node has started without commands, and has not caught up yet.
        error: Why this node can apply no further command.
    """

    def __init__(self, now: float) -> None:
        self.applied = self.stored = self.committed = 0
        self.confirmed_at = -math.inf
        self.is_new = False
        self.error: CoterieError | None = None
        self._started = self._moved_at = self._behind_since = now

    def advance(self, index: int, now: float) -> None:
        self.applied, self._moved_at = index, now

    def exists(self, index: int, now: float) -> None:
        """Note that the command at `index` is committed."""
        if index > self.committed:
            if self.committed <= self.applied:
                self._behind_since = now
            self.committed = index

    def stalled(self, now: float) -> bool:
        """Return whether committed commands don't reach the copy, as on a full disk."""
        return self.committed > self.applied and now - max(self._moved_at, self._behind_since) > STALL

    def replaying(self, now: float) -> bool:
        """Return whether the copy passes through old states after the node's start."""
        if self.confirmed_at > -math.inf or self.error is not None:
            return False
        if self.applied < self.stored:
            return True
        return now < self._moved_at + QUIET and (self.applied < self.committed or now < self._started + PATIENCE)

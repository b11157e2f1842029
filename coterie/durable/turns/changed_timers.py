"""Recognizes the message of a timer that its own turn has replaced. Pure code.

The node leaves out the messages of timers whose change it has applied. But a turn may have fetched one before that, even in the same page
as the message that replaces it.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from coterie.state.durable.messages import Message, Tick, TimerChange


class Revision:
    """The revision number of a batch.

    The number is above those of all earlier batches. Once the batch is sent, it is at most the revision that the cluster assigns.
    """

    number: float = math.inf


class _Change(NamedTuple):
    digest: str
    # The revision at which the timer was last replaced or cancelled, or None if a repeating timer was only set again unchanged.
    replaced: Revision | None
    latest: Revision


class ChangedTimers(dict[str, _Change]):
    """The timers that one turn has changed, by name."""

    def note(self, change: TimerChange, revision: Revision) -> None:
        before = self.get(change.name, _Change(change.digest, None, revision))
        continues = change.digest and change.digest == before.digest
        self[change.name] = _Change(change.digest, before.replaced if continues else revision, revision)

    def has_replaced(self, message: Message) -> bool:
        if not self or (tick := Tick.of(message.headers)) is None or (change := self.get(tick.name)) is None:
            return False
        return tick.digest != change.digest or (change.replaced is not None and tick.generation < change.replaced.number)

    def forget(self, revision: int) -> None:
        """Forget the changes up to a revision, since no earlier message is left."""
        for name in [name for name, change in self.items() if change.latest.number <= revision]:
            del self[name]

"""Lets a local call leave at its waits, also that of a named actor.

The pacer alone decides when a call leaves. Its runner then drops the turn, as after a takeover, and `LocalNode.away` says when it returns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.durable.turns.idling import MANY_WAITS
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.turn import Turn
from coterie.durable.turns.waits import Waits
from coterie.state.durable.journal_values import Got

# A call lingers only if none of its timeouts ends within so many seconds, since the timer of an ask counts real time.
FAR: Final = 600.0


class Absence(NamedTuple):
    """A call returns with an outcome of these waits, or after so many seconds."""

    waiting: Got
    seconds: float


def should_linger(waits: Waits, absence: Absence) -> bool:
    """Return whether a call stays, so that its replays don't grow with its square.

    A call with many waits leaves only when their number has doubled.
    """
    return waits.replayed >= MANY_WAITS and waits.count < 2 * waits.replayed and absence.seconds > FAR


class LocalTurn(Turn):
    """The part of a turn that differs in a test."""

    absence: Absence | None = None
    on_dropped: Callable[[str], object]  # This function gets the description of each dropped signal.

    @property
    def may_leave(self) -> bool:
        return False

    @property
    def replayed(self) -> int:
        """The number of waits that the earlier attempts at its message have begun."""
        return 0 if self._cursor is None else self._cursor.count

    def leave(self, waiting: Got, seconds: float) -> None:
        self.note_waiting(waiting)
        self.absence = Absence(waiting, seconds)

    def note_dropped(self, text: str) -> None:
        self.on_dropped(text)


class LocalKeyTurn(LocalTurn, KeyTurn):
    pass


class LocalNamedTurn(LocalTurn, NamedTurn):
    pass

"""Lets a local call leave at each wait, also that of a named actor.

The pacer alone decides when a call leaves. Its runner then drops the turn, as after a takeover, and `LocalNode.away` says when it returns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.turn import Turn
from coterie.state.durable.journal_values import Got


class Absence(NamedTuple):
    """A call returns with an outcome of these waits, or after so many seconds."""

    waiting: Got
    seconds: float


class LocalTurn(Turn):
    """The part of a turn that differs in a test."""

    absence: Absence | None = None
    on_dropped: Callable[[str], object]  # This function gets the description of each dropped signal.

    @property
    def may_leave(self) -> bool:
        return False

    def leave(self, waiting: Got, seconds: float) -> None:
        self.note_waiting(waiting)
        self.absence = Absence(waiting, seconds)

    def note_dropped(self, text: str) -> None:
        self.on_dropped(text)


class LocalKeyTurn(LocalTurn, KeyTurn):
    pass


class LocalNamedTurn(LocalTurn, NamedTurn):
    pass

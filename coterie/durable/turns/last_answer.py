"""Reads the answer of an ask that was open when an error ended its method.

Pure code. The answer decides only whether the message needs a letter.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.deliberate import is_deliberate
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import Asked, Wait, error_for
from coterie.durable.turns.tracked_wait import Tracked
from coterie.state.durable.messages import Output

ANSWER_PATIENCE: Final = 1.0  # The error waits so many seconds for these answers. An ask without one may have had its effect.


class LastAnswer:
    """Notes in a wait whether its callee has refused.

    Attributes:
        request: The turn reads its outcome for as long as it is open.
    """

    def __init__(self, wait: Tracked, start: Asked) -> None:
        self._wait = wait
        self.arrived: LightFuture[None] = LightFuture()
        self.request = Asked(start.ask, start.meaning)
        self.request.is_open = True
        self.request.owner = self

    def answered(self, wait: Wait, outcome: Output) -> None:
        self.request.is_open = False
        self._wait.is_refused = outcome.kind == "error" and is_deliberate(error_for(self.request.ask, outcome))
        self.arrived.set(None)

    def has_woken(self, wait: Wait) -> None:
        """Do nothing, since no task awaits the request."""

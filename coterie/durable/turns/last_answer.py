"""Reads the outcome of an ask or a step that an error has kept from its method.

Pure code. The outcome decides only whether the message needs a letter or a warning.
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
    """Notes in a wait whether it has succeeded, or its callee has refused.

    Attributes:
        request: The turn reads its outcome for as long as it is open.
    """

    def __init__(self, wait: Tracked) -> None:
        self._wait = wait
        self.arrived: LightFuture[None] = LightFuture()
        self.request = wait.new_request()
        self.request.owner = self

    def answered(self, wait: Wait, outcome: Output) -> None:
        self.request.is_open = False
        self._wait.has_succeeded = outcome.kind != "error"
        if isinstance(self.request, Asked):
            self._wait.is_refused = outcome.kind == "error" and is_deliberate(error_for(self.request.ask, outcome))
        self.arrived.set(None)

    def has_woken(self, wait: Wait) -> None:
        """Do nothing, since no task awaits the request."""

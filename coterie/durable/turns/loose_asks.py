"""The asks of a call without a stored message, such as `on_start`. Pure code.

Such a call never runs again, so it has no journal and no steps, and it sees each error of a callee.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.durable.turns.asks import Abandoned, Asked, Beginning, Wait
from coterie.durable.turns.wait_limits import MAX_WAITING_BYTES
from coterie.durable.turns.wait_table import Waiter
from coterie.state.durable.journal_values import MAX_ASKS
from coterie.state.durable.messages import Output
from coterie.state.tables import text_key


class LooseAsks:
    """The asks of one call. The turn uses this object like `Waits`.

    Args:
        call: Makes the ids of the asks unique.
        blocks: False if the call is a coroutine.

    Attributes:
        open: The asks that lack an outcome.
        held: The outcomes that the call gets as soon as it has a slot.
    """

    # Only steps and retries need these parts of `Waits`.
    failure: Final = None
    has_withheld_step: Final = False
    running: Final = ()
    running_steps: Final = ()
    wake_at: Final = math.inf

    def __init__(self, turn: Waiter, now: Callable[[], float], call: tuple[str, ...], blocks: bool) -> None:
        self._turn = turn
        self._now = now
        self._call = call
        self.blocks = blocks
        self._count = 0  # The number of asks that the call has begun.
        self._open_bytes = 0  # The size of the open asks.
        self._freed = 0  # The size of the answered asks, which the cluster frees on its disks.
        self.open: dict[Wait, None] = {}
        self.held: dict[Wait, Output | BaseException] = {}
        self.since = self.released_at = math.inf

    @property
    def is_asking(self) -> bool:
        return bool(self.open)

    def needs_callee(self, wait: Beginning) -> bool:
        return True

    def add(self, wait: Beginning, is_limited: bool) -> None:
        """Send an ask with the next batch. Raises InvalidRequest or PayloadTooLarge."""
        assert isinstance(wait, Asked)  # `self.node` refuses all other waits in such a call.
        if is_limited and self._open_bytes + wait.size > MAX_WAITING_BYTES:
            raise PayloadTooLarge(f"the asks for which one call waits exceed {MAX_WAITING_BYTES:,} bytes; make fewer at once")
        if is_limited and self._count >= MAX_ASKS:
            raise InvalidRequest(f"one call has {MAX_ASKS:,} asks, which is the limit; divide the work among messages, or use tell")
        if not (self.open or self.held):
            self.since = self._now()
        self._count += 1
        self._open_bytes += wait.size
        wait.ask = wait.ask._replace(id=text_key(*self._call, str(self._count)))
        wait.is_open = True
        wait.owner = self
        self.open[wait] = None
        batch = self._turn.batch()
        batch.begun.append(wait)
        batch.size += wait.size

    def _hold(self, wait: Wait, outcome: Output | BaseException) -> None:
        del self.open[wait]
        self._open_bytes -= wait.size
        wait.is_open = False
        self.held[wait] = outcome
        self._turn.batch().withdrawn.append(wait.id)  # The call never runs again, so the cluster can drop the ask and its answer.

    def answered(self, wait: Wait, outcome: Output) -> None:
        self._freed += wait.size
        self._hold(wait, outcome)
        self._turn.follow_waits()

    def has_woken(self, wait: Wait) -> None:
        """Do nothing, since no later attempt needs the order of the outcomes."""

    def give_up(self, wait: Beginning, error: BaseException) -> None:
        """End an ask with its caller's own error, unless its answer has arrived."""
        if wait in self.open:
            self._hold(wait, error)

    def release(self) -> None:
        """Let the call continue with the held outcomes."""
        held = self.held
        self.held = {}
        self.released_at = self._now()
        for wait, outcome in held.items():
            wait.outcome = outcome
            wait.resolve(outcome)

    def end(self, error: BaseException) -> None:
        """Fail the open asks."""
        for wait in list(self.open):
            self._hold(wait, error)
        if isinstance(error, Abandoned):  # An abandoned call must not continue, even where an answer has already arrived.
            self.held = dict.fromkeys(self.held, error)
        self.release()
        self._turn.batch().growth -= self._freed

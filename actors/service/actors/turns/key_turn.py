"""The turn of a key: the messages that have come with one grant. Pure code."""

from __future__ import annotations

import math
from collections.abc import Callable

from coterie.actors.service.actors.turns.asks import Answers
from coterie.actors.service.actors.turns.suspects import Admission
from coterie.actors.service.actors.turns.turn import BATCH_TIME, Batch, Effects, Start, Turn
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import Delivery, Ending, KeyStep, Message
from coterie.actors.state.messages import DeliveryRules


class KeyTurn(Turn):
    """It ends soon after its first message, so that other keys get its slot.

    Args:
        opened: Called when it has something to store.
        waits_changed: Called when `waits` or `may_resume` may have changed. The worker calls `resume`.

    Attributes:
        state: The stored state, unless it has none or its instance is still here.
        version: That of the state, with the effects so far.
        outcome: How its last step ends the grant. "": it goes on.
        confirmed: Whether the cluster has stored that step.
    """

    def __init__(
        self,
        name: str,
        delivery: Delivery,
        node: str,
        rules: DeliveryRules,
        ports: HolderPorts,
        admit: Callable[[int], Admission],
        answers: Answers,
        opened: Callable[[KeyTurn], object],
        waits_changed: Callable[[KeyTurn], object],
    ) -> None:
        start = Start(name, delivery.key, delivery.token, delivery.state_bytes, delivery.fruitless, delivery.attempt)
        super().__init__(start, node, rules, ports, admit, answers)
        self.delivery = delivery._replace(state=None, messages=[])  # see `shed`
        self.state = delivery.state
        self.version = delivery.version
        self.outcome: Ending = ""
        self.confirmed = False
        self.attempt = delivery.failures + 1
        self.is_suspect = self._suspicion.is_active
        self._opened = opened
        self._tell_worker = waits_changed
        self._steps = 0
        self._retry_after = 0.0
        self._yield_at = math.inf
        self._moved_on = False
        self._take_page(delivery.messages[:1] if self.is_suspect else delivery.messages)
        if not self._messages:
            self.end("done")

    @property
    def is_last_resort(self) -> bool:
        """Whether all other workers have declined the next message."""
        return self.delivery.last and not self._moved_on

    def take(self) -> Message:
        self._yield_at = min(self._yield_at, self._ports.now() + BATCH_TIME)
        return super().take()

    def add(self, effects: Effects) -> None:
        super().add(effects)
        if self._abandoned:
            return
        if effects.deletes:
            self._open().growth -= self._state_bytes
            self.outcome = "delete"
        elif effects.state is not None:
            self.version = self.delivery.token

    def end(self, outcome: Ending, error: str = "") -> None:
        """End the grant. A call that has begun has no effect."""
        self.abandon_call()
        self.outcome = self.outcome or outcome
        self.close()
        batch = self._open()
        batch.error = error or batch.error

    def shed(self) -> int:
        """Drop the data of an ended turn, and return the bytes of the state.

        The idle instance keeps its turn.
        """
        self.state = None
        self._messages.clear()
        self._timers.clear()
        return self._state_bytes

    def _handled(self, message: Message) -> None:
        self._moved_on = True

    def _waits_changed(self) -> None:
        self._tell_worker(self)

    def _pause(self, seconds: float) -> None:
        self._retry_after = seconds
        self.outcome = "retry"

    def _end_call(self) -> None:
        if not self.outcome:
            super()._end_call()
        if self.outcome or not (self.accepts and self.has_message) or self._ports.now() >= self._yield_at:
            self.end("done")

    def _open(self) -> Batch:
        if self._batch is None:
            self._opened(self)
        return super()._open()

    def next_step(self) -> tuple[KeyStep, int]:
        """Begin to store the batch. Returns it, and the bytes that it adds to the disk."""
        batch = self._begin_storing()
        self._steps += 1
        step = KeyStep(
            key=self.key,
            grant=self.delivery.grant,
            number=self._steps,
            handled=batch.handled,
            state=batch.state,
            replies=batch.replies,
            outputs=batch.outputs,
            timers=tuple(batch.timers.values()),
            ending=self.outcome,
            error=batch.error,
            failures=self.attempt - 1,
            pause=round(self._retry_after * 1000),
            attempt=self._suspicion.announced,
            withdrawn=tuple(batch.withdrawn),
            asks=tuple(each.ask for each in batch.asks),
        )
        return step, batch.size + batch.growth

    def stored(self, step: KeyStep) -> None:
        if not self.lost:
            self.confirmed = bool(step.ending)
            self._end_storing()

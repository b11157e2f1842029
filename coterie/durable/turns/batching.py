"""Collects the effects of a turn's calls in batches. Pure code.

The cluster stores a batch only with the token of the turn. One batch is under way at a time, and the actor continues meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from coterie.durable.turns.changed_timers import ChangedTimers
from coterie.durable.turns.commits import Batch
from coterie.durable.turns.surroundings import Surroundings
from coterie.state.durable.messages import (
    Output,
    TimerChange,
    size_of,
)
from coterie.state.durable.replies import ActorRecord, GrantedKey
from coterie.state.durable.row_values import RowChanges


class Effects(NamedTuple):
    """The effects of one call of the actor."""

    state: bytes | None = None  # The new encoded state, or None if the state is unchanged.
    outputs: Sequence[Output] = ()
    reply: Output | None = None
    timers: Sequence[TimerChange] = ()
    deletes: bool = False  # Whether the call has deleted its key.
    broadcasts: Sequence[Callable[[], object]] = ()  # Each function sends one broadcast, and never blocks.
    rows: Sequence[RowChanges] = ()  # The call's changes to the rows of its key.


def _broadcast(send: Callable[[], object], is_stored: bool) -> None:
    if is_stored:  # A broadcast needs a confirmed commit, since the next turn may otherwise repeat the call.
        send()


class TurnPhase(Enum):
    """What a turn may still do. It never returns to an earlier phase."""

    OPEN = auto()  # Calls may begin, and their effects are stored.
    CLOSING = auto()  # No new call begins. The current call may end, and all effects are still stored.
    # Nothing further is stored, since another process may have the turn. A batch that was already sent may or may not commit.
    LOST = auto()


class Batching:
    """The lowest layer of a `Turn`: its right to store, and the effects that wait.

    Attributes:
        lost: Why the turn is LOST, or "".
    """

    def __init__(self, around: Surroundings, key: str, token: int, stored: ActorRecord | GrantedKey) -> None:
        self._around = around
        self._ports = around.ports
        self.key = key
        self.token = token
        self.phase = TurnPhase.OPEN
        self.lost = ""
        self._batch: Batch | None = None  # The batch that collects effects for the next commit.
        self._storing: Batch | None = None  # The batch that was sent, and waits for the cluster's confirmation.
        self._state_bytes = stored.state_bytes or 0
        self._timers = ChangedTimers()

    @property
    def is_closing(self) -> bool:
        return self.phase is TurnPhase.CLOSING

    @property
    def is_at_rest(self) -> bool:
        """Whether the cluster has all that the call has done."""
        return self._batch is None and self._storing is None

    def batch(self) -> Batch:
        """Return the batch that collects effects. From now on, it must be stored."""
        if self._batch is None:
            self._batch = Batch(self._ports.now())
            self._opened()
        self._batch.can_wait = False
        return self._batch

    def _opened(self) -> None:
        """Note that the turn has something to store."""

    def _when_stored(self, waiter: Callable[[bool], object]) -> None:
        if self.lost:
            waiter(False)
        else:
            self.batch().waiters.append(waiter)

    def _begin_storing(self) -> Batch:
        batch = self._storing = self.batch()
        self._batch = None
        return batch

    def _add(self, effects: Effects) -> None:
        """Take the effects of a call, apart from its reply."""
        for send in effects.broadcasts:
            self._when_stored(partial(_broadcast, send))
        if effects.state is not None:
            batch = self.batch()
            batch.state = effects.state
            batch.growth += len(effects.state) - self._state_bytes
            self._state_bytes = len(effects.state)
        if effects.outputs:
            self._send(effects.outputs)
        for change in effects.timers:
            batch = self.batch()
            before = batch.timers.get(change.name)
            # The cluster sees only a timer's last change in a batch. If a periodic timer was cancelled and then set again as before, it
            # would look unchanged, and keep its old due time. So `anew` tells the cluster to start the period again.
            batch.timers[change.name] = change._replace(anew=True) if before and (before.anew or before.period != change.period) else change
            batch.size += len(change.data or b"") - (len(before.data or b"") if before else -len(change.name))
            self._timers.note(change, batch.revision)

    def _send(self, outputs: Sequence[Output]) -> None:
        batch = self.batch()
        batch.outputs += outputs
        batch.size += sum(map(size_of, outputs))

    def note(self, error: str) -> None:
        """Store the actor's last error."""
        self.batch().error = error

"""A turn that replays one message, and then stops. Pure code.

Nobody stores its batches, and it withholds each wait that has no stored outcome. So it needs no grant, and only reads.
"""

from __future__ import annotations

from coterie.durable.turns.asks import Answers, Beginning, NodeWaitStart, SignalJudged, SignalUsed, WaitEvent
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.state.durable.journal_values import SIGNAL_ID, InputChanges
from coterie.state.durable.messages import Message
from coterie.state.durable.replies import GrantedKey


class _NoWorker:
    is_crowded = False

    def collect(self, turn: KeyTurn) -> None:
        """Do nothing, so that the batch is never stored."""

    def follow(self, turn: KeyTurn) -> None:
        if turn.may_resume:
            turn.resume()

    def may_linger(self, turn: KeyTurn, size: int) -> bool:
        return False

    def has_room_for(self, message: Message) -> bool:
        return False


class DryTurn(KeyTurn):
    """Its call has followed the whole path once `must_drop_call` is true.

    It serves a named actor too, with the key "".
    """

    def __init__(self, around: Surroundings, answers: Answers, stored: GrantedKey) -> None:
        super().__init__(around, answers, stored, _NoWorker())
        self.checked_signals: set[tuple[str, str]] = set()  # The name and the id of each value that has fitted the type of its wait.

    def note_event(self, wait: Beginning, event: WaitEvent) -> None:
        if isinstance(event, SignalUsed) or (isinstance(event, SignalJudged) and not event.is_unfit):
            assert isinstance(wait, NodeWaitStart)
            self.checked_signals.add((wait.name, (wait.reply.get().headers or {}).get(SIGNAL_ID, "")))
        super().note_event(wait, event)

    @property
    def is_closing(self) -> bool:
        """True, so that `Waits` begins nothing. The phase stays OPEN, for the reads."""
        return True

    def _has_begun(self, message: Message) -> bool:
        return True

    @property
    def unconfirmed_changes(self) -> InputChanges | None:
        """The changed inputs that a worker would store before it replays the call again."""
        notes = self.batch().notes().paths
        return next((each.changes for each in notes if each.changes is not None and not each.changes.is_confirmed), None)

"""Counts the waits and bytes of a message against its limits. Pure code.

A wait beyond the limit joins the path, and ends with a stored failure. So each attempt meets the limit at the same place, and `cancel` is
too late. The waits for the undo count from the first such failure that the method gets.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.errors import PayloadTooLarge
from coterie.durable.encoding.failures import unstorable
from coterie.durable.turns.asks import Beginning, StepStart
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.wait_errors import too_many_waits
from coterie.state.durable.journal_values import MAX_ASKS, UNDO_WAITS

# The asks for which one call waits may have this many bytes in all, because they must fit into one request.
MAX_WAITING_BYTES: Final = 12 << 20
MAX_RESULT_BYTES: Final = 64 << 20  # The results of one message's steps may have this many bytes in all.


class Allowance:
    """The limits on the further waits of one attempt. `Waits` updates the attributes.

    Attributes:
        open_bytes: The size of the open waits.
        ended_bytes: The size of the other waits, with their outcomes.
        result_bytes: The size of the results of the message's steps.
        has_met_limit: Whether the method has got `TooManyWaits`.
    """

    def __init__(self, cursor: Cursor) -> None:
        self._count = cursor.count  # The message's waits so far.
        self._undo_count = 0  # The waits for which this attempt has asked since it has met the limit.
        self.open_bytes = 0
        self.ended_bytes = 0
        self.result_bytes = sum([each.size for each in cursor.entries.values() if not each.callee])
        self.has_met_limit = False

    def note_replayed(self) -> None:
        """Count a wait that an earlier attempt has begun."""
        self._undo_count += self.has_met_limit

    def admit(self, start: Beginning, limits_asks: bool) -> bool:
        """Count a new wait. Returns False if it must end with `TooManyWaits`.

        Raises:
            PayloadTooLarge, TooManyWaits: The wait can't even join the path.
        """
        is_step = isinstance(start, StepStart)
        if limits_asks and self.open_bytes + start.size > MAX_WAITING_BYTES:
            raise PayloadTooLarge(f"the asks for which one call waits exceed {MAX_WAITING_BYTES:,} bytes; make fewer at once")
        if is_step and self.result_bytes >= MAX_RESULT_BYTES:
            text = f"the steps of this call have returned {self.result_bytes:,} bytes, and the limit is {MAX_RESULT_BYTES:,}"
            raise unstorable(PayloadTooLarge(f"{text}; return less, or divide the work among messages"))
        if self.has_met_limit:
            if self._undo_count >= UNDO_WAITS:
                raise too_many_waits(start)
            self._undo_count += 1
            return True
        if not (limits_asks or is_step):
            return True
        # A huge `gather` begins all its waits before it gets any outcome. They must not all fill the journal with failures.
        if self._count >= 2 * MAX_ASKS:
            raise too_many_waits(start)
        self._count += 1
        return self._count <= MAX_ASKS

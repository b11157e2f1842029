"""Explains the findings in `Notes.unused`, for the log and the status.

A note is the label of a message, one of these markers, and the asks and steps that it concerns. Notes are stored, so no marker may change.
"""

from __future__ import annotations

from typing import Final

from coterie.state.durable.journal_values import SAME_NAMES
from coterie.transport.escaping import as_argument

UNUSED: Final = " has ended without the outcome of "
REORDERED: Final = " has run again, and has got its outcomes in another order, beginning with "
DEADLOCKED: Final = " has ended with Deadlock after "
CANCELLED: Final = " has ended with CallCancelled after "
FORGOTTEN: Final = " keeps failing outside its asks and steps, so its next attempt forgets the failure of "
_MARKERS: Final = (UNUSED, REORDERED, DEADLOCKED, CANCELLED, FORGOTTEN)


def raises_warning(finding: str) -> bool:
    return any(marker in finding for marker in _MARKERS)


def where_to_look(actor: str) -> str:
    return f"; `coterie actors history {as_argument(actor)} --warned` lists each such message with its key"


def explain(note: str) -> str:
    """Return the risk and the remedy, as the rest of a sentence about the actor."""
    # `note` is the stored text of a warning, and a marker is the fixed phrase in it that shows the kind of warning. The first marker
    # counts, because a step's name later in the text may contain another.
    marker = min(_MARKERS, key=lambda each: (note + each).index(each))
    if marker == REORDERED:
        return f"may have decided a race anew: {note}; check its state, and move the waits of its tasks into steps"
    if marker == DEADLOCKED:
        return f"has left a message half done: {note}; check its state, and catch Deadlock, or let one actor of the circle use tell"
    if marker == CANCELLED:
        return f"has left a message half done: {note}; check those effects, and catch CallCancelled to undo them"
    if marker == FORGOTTEN:
        return f"may finish work that it has undone: {note}; check its effects, and undo work only after give_up_after"
    return f"may have repeated an effect: {note}, which an earlier attempt had begun; {SAME_NAMES}"

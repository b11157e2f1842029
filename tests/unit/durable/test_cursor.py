"""A cursor says which event of a stored path must come next, and what an attempt has missed."""

import pytest

from coterie.durable.turns.cursor import Cursor
from coterie.state.durable.journal_values import Departure, EventKind, JournalPage, MarkKind, PathEvent, Recorded, StoredPath
from coterie.state.durable.paths import failure_id
from coterie.state.tables import text_key

KINDS = {"+": EventKind.STEP, "=": EventKind.ENDED, "~": EventKind.WAIVED}


def cursor_after(path, asked, entries=()):
    """Each word of `path` is the sign of an event and the name of its step."""
    events = [PathEvent(KINDS[sign], text_key(name), label=name) for sign, name in path.split()]
    cursor = Cursor("order", JournalPage(list(entries), path=StoredPath(events, {}, {}, Departure(0), False, False)), 0.0)
    for name in asked:
        cursor.note_asked(text_key(name))
    return cursor


@pytest.mark.parametrize(
    ("path", "asked", "is_at_end"),
    [("+a +b ~a", "b", True), ("+a +b ~b", "a", False), ("+a +b ~b +c", "ac", False), ("+a +b ~b", "ab", True)],
)
def test_a_waived_step_is_passed_only_by_a_later_one_of_the_earlier_path(path, asked, is_at_end):
    cursor = cursor_after(path, asked)
    assert (cursor.is_done, cursor.owes_waits, cursor.is_at_end) == (True, False, is_at_end)


@pytest.mark.parametrize(("kind", "text"), [(MarkKind.INTERRUPTED, "stopped"), (MarkKind.RAISED, "got the outcome of")])
def test_a_departure_names_the_missed_end_before_the_missed_steps(kind, text):
    cursor = cursor_after("+a =a +b", "a", [Recorded(failure_id(text_key("a")), b"", kind.encode(), b"", "", "")])
    error = cursor.depart([PathEvent(EventKind.STEP, text_key("c"), label="c")])
    assert f"it waits for the step 'c', but they had {text} the step 'a'" in str(error)
    assert [(each.kind, each.label) for each in cursor.departure.expected] == [(EventKind.ENDED, "a"), (EventKind.STEP, "b")]

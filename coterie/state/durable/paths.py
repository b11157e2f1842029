"""Stores the path of a message in its journal. Pure code.

The path is one sequence of events: a wait began, or the method got its outcome. The process orders the events, and these rules only record
them. Each commit that begins work adds one entry of the kind PATH, whose `digest` has the events. Further entries of that kind count the
failures of a wait, describe the latest departure from the path, keep the timeouts of a call that has left its process, say which
inputs of its steps have changed, or list the failures that `allow_cancel` has lifted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from coterie.state.durable.journal_entries import Entry
from coterie.state.durable.journal_values import (
    NODE_WAITS,
    Departure,
    EventKind,
    InputChanges,
    MarkKind,
    PathEvent,
    PathNote,
    StoredPath,
    Tries,
    kind_of_wait,
    mark_of,
)
from coterie.state.tables import Table, pack, text_key

# The first events of a message have this id. A journal without that entry was written by the earlier rules, and needs `adoption`.
FIRST_ID: Final = text_key("path")
MEANING: Final = MarkKind.PATH.encode()  # Each entry of a path has this `meaning`.
ADOPTED: Final = "adopted"  # The first entry has this label if `adoption` has derived its events.
UNANSWERED: Final = "unanswered"  # The end of an adopted ask has this label if the method has gone on without the answer.
PACED: Final = "paced"  # The end of an adopted step has this label, since a replay may let that step last as long as it did.
ORPHANED: Final = "orphaned"  # The end of a wait has this label if the call has cancelled it after a failed `gather`.
LATE: Final = "late "  # The end of a step or an ask has this label and a number if so many of asyncio's timeouts have fired before it.
DEPARTURE_ID: Final = text_key("departure")
NEWER_ID: Final = text_key("newer")  # A journal has this entry if a process of 0.11.0 can't continue its message.
BEGINNINGS: Final = (EventKind.STEP, EventKind.ASK, EventKind.PATCH, *NODE_WAITS)
# These are the labels of the seven sorts of entries.
_EVENTS: Final = "events"
_TRIES: Final = "tries"
_DEPARTURE: Final = "departure"
_LEFT: Final = "left"
_CHANGES: Final = "changes"
_LIFTED: Final = "lifted"
_NEWER: Final = "newer"
_decode_lifted: Final = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_changes: Final = msgspec.msgpack.Decoder(InputChanges).decode
_decode_left: Final = msgspec.msgpack.Decoder(dict[bytes, float | None]).decode
_decode_events: Final = msgspec.msgpack.Decoder(list[PathEvent]).decode
_decode_tries: Final = msgspec.msgpack.Decoder(Tries).decode
_decode_departure: Final = msgspec.msgpack.Decoder(Departure).decode


def failure_id(wait: bytes) -> bytes:
    """Return the id of the mark that has the failure of a wait, if it has failed."""
    return text_key(wait.hex(), "failure")


def numbered(first_id: bytes, earlier: int) -> bytes:
    """Return the id of a wait whose name the method has used so many times before."""
    return text_key(first_id.hex(), str(earlier)) if earlier else first_id


def is_unordered(entry: Entry) -> bool:
    """Return whether an entry is an ask of 0.7.0, which stored no order or meaning."""
    return not entry.meaning and (entry.callee is not None or not entry.label)


def beginning_of(entry: Entry, wait: bytes) -> PathEvent:
    """Return the event that begins a wait whose entry has no event yet."""
    if entry.callee is not None:
        return PathEvent(EventKind.ASK, wait, label=entry.label, callee=entry.callee.actor)
    return PathEvent(kind_of_wait(entry) or EventKind.STEP, wait, label=entry.label)


def describe_event(event: PathEvent) -> str:
    """Name the wait that an event begins. The text has no key and no argument."""
    match event.kind:
        case EventKind.SIGNAL:
            return f"the signal {event.label!r:.200} to the actor {event.callee!r:.200}"
        case EventKind.CANCEL:
            return f"the cancel of a message of the actor {event.callee!r:.200}"
        case EventKind.SLEEP | EventKind.WAIT_FOR | EventKind.PATCH:
            return f"the {event.kind.value} {event.label!r:.200}"
    if event.callee:
        return f"the ask of {event.label or 'a value':.200} to the actor {event.callee!r:.200}"
    return f"the step {event.label!r:.200}"


def store_note(entries: Table[Entry], row: bytes, note: PathNote, count: int, now: float) -> None:
    """Add a note to the journal with this row. `count` is the journal's next number."""
    for entry in entries_for(note, entries.get(row + FIRST_ID) is not None, count, now):
        (entries.add if entries.get(row + entry.id) is None else entries.replace)(row + entry.id, entry)


def entries_for(note: PathNote, has_path: bool, count: int, now: float) -> list[Entry]:
    """Return the entries that a note adds or replaces. See `store_note`."""
    parts: list[tuple[bytes, str, object]] = []
    if note.events:
        parts.append((text_key("path", str(count)) if has_path else FIRST_ID, _EVENTS, note.events))
    if note.tries is not None:
        parts.append((text_key(note.tries.wait.hex(), _TRIES), _TRIES, note.tries))
    if note.departure is not None:
        parts.append((DEPARTURE_ID, _DEPARTURE, note.departure))
    if note.left is not None:
        parts.append((text_key(_LEFT), _LEFT, note.left))
    if note.changes is not None:
        parts.append((text_key(_CHANGES), _CHANGES, note.changes))
    return [Entry(entry_id, pack(value), MEANING, label=label, begun=count, since=now) for entry_id, label, value in parts]


def store_adopted(entries: Table[Entry], row: bytes, events: list[PathEvent], count: int, now: float) -> None:
    """Begin the path of the journal with this row with derived events."""
    entries.add(row + FIRST_ID, Entry(FIRST_ID, pack(events), MEANING, label=ADOPTED, begun=count, since=now))


def store_lifted(entries: Table[Entry], row: bytes, ids: list[bytes], count: int, now: float) -> None:
    """Replace the list of the failures that no longer refuse a cancel."""
    entry = Entry(text_key(_LIFTED), pack(ids), MEANING, label=_LIFTED, begun=count, since=now)
    (entries.add if entries.get(row + entry.id) is None else entries.replace)(row + entry.id, entry)


def mark_as_newer(entries: Table[Entry], row: bytes, count: int, now: float) -> None:
    if entries.get(row + NEWER_ID) is None:  # Its content is an empty list of events.
        entries.add(row + NEWER_ID, Entry(NEWER_ID, pack([]), MEANING, label=_NEWER, begun=count, since=now))


def read_lifted(entries: Table[Entry], row: bytes) -> set[bytes]:
    entry = entries.get(row + text_key(_LIFTED))
    return set() if entry is None else set(_decode_lifted(entry.digest))


def read_departure(entries: Table[Entry], row: bytes) -> Departure:
    """Return the latest departure of the journal with this row."""
    entry = entries.get(row + DEPARTURE_ID)
    return Departure(0) if entry is None else _decode_departure(entry.digest)


def read_tries(entries: Iterable[Entry]) -> dict[bytes, tuple[float, str]]:
    """Return the Unix time and the text of each wait's latest unexpected error."""
    counts = ((each.since, _decode_tries(each.digest)) for each in entries if mark_of(each) is MarkKind.PATH and each.label == _TRIES)
    return {tries.wait: (time, tries.error) for time, tries in counts}


def read_path(entries: Iterable[Entry], now: float, is_cancelled: bool, is_too_late: bool) -> StoredPath:
    """Return the path that the entries of a journal describe."""
    path = StoredPath([], {}, {}, Departure(0), is_cancelled, is_too_late)
    for entry in sorted((each for each in entries if mark_of(each) is MarkKind.PATH), key=lambda each: each.begun):
        if entry.label == _DEPARTURE:
            path.departure = _decode_departure(entry.digest)
        elif entry.label == _LEFT:
            passed = max(0.0, now - entry.since)
            path.left = {wait: None if seconds is None else seconds - passed for wait, seconds in _decode_left(entry.digest).items()}
        elif entry.label == _CHANGES:
            path.changes = _decode_changes(entry.digest)
        elif entry.label == _LIFTED:
            path.lifted = _decode_lifted(entry.digest)
        elif entry.label == _TRIES:
            tries = _decode_tries(entry.digest)
            path.tries[tries.wait] = tries
        else:
            for event in _decode_events(entry.digest):
                path.events.append(event)
                path.derived += entry.label == ADOPTED
                if event.kind in BEGINNINGS:
                    path.ages.setdefault(event.wait, max(0.0, now - entry.since))
                elif event.kind is EventKind.ENDED:
                    path.ages.pop(event.wait, None)
    return path

"""Lists the messages that have left their path, and those that lack a patch.

Each read is one bounded step through an actor's journals. The names of steps and the keys may be private.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from coterie.state.durable import paths
from coterie.state.durable.departures import Departed, Scan, ShownEvent, why_unknown
from coterie.state.durable.journal_values import MAX_SHOWN_EVENTS, NODE_WAITS, EventKind, PathEvent
from coterie.state.durable.messages import label_in
from coterie.state.durable.repairs import AnyKey, JournalRow, Rows, id_of_message
from coterie.state.durable.table import ActorTable

PATHS: Final = "departures"
PATCHES: Final = "patches"
QUERIES: Final = (PATHS, PATCHES)
MAX_KEYS: Final = 10  # A group names at most this many of its keys.
MAX_REACHED: Final = 20  # A group lists at most this many of the waits that are no part of its departure. They are the latest ones.

Fate = Literal["reached", "missed", "waived"]


class PathQuery(NamedTuple):
    actor: str
    key: AnyKey = ""  # The key whose messages are wanted, or "" for all keys.
    after: JournalRow = ""
    patch: str = ""  # Only the query `PATCHES` uses this field and the next one.
    is_marked: bool = False  # If this is true, the read selects the messages that have stored the patch, and otherwise the others.
    most: Rows = 4096


class Group(msgspec.Struct, array_like=True):
    """The messages of one page whose departures are equal."""

    id: str
    earlier: list[tuple[ShownEvent, Fate]]  # The stored path of the group's first message. Only its missed events are common to all.
    unlisted: int  # The number of waits that `earlier` leaves out.
    instead: list[ShownEvent]
    count: int = 0
    keys: list[str] = []
    ended: dict[int, str] = {}  # If an event of `earlier` ends one of the `NODE_WAITS`, this maps its place to the kind of that wait.


class BegunMessage(NamedTuple):
    key: str
    owner: Literal["message", "letter", "caller"]
    is_strict: bool
    message: str = ""  # The id of the message. It and the label are known only while the message is the first in its mailbox.
    label: str = ""


class PathPage(msgspec.Struct, array_like=True):
    groups: list[Group] = []
    messages: list[BegunMessage] = []
    next: str | None = None  # Pass this as `after` to read the next page, which may be empty.
    refusal: str = ""


decode_path_page: Final = msgspec.msgpack.Decoder(PathPage).decode
_QUERY: Final = msgspec.msgpack.Decoder(PathQuery)


def answer(table: ActorTable, op: str, data: bytes) -> PathPage:
    """Raises msgspec.DecodeError."""
    query = _QUERY.decode(data)
    if refusal := why_unknown(table, query.actor, query.key):
        return PathPage(refusal=refusal)
    scan = Scan(table, query.actor, query.key, query.after, query.most)
    page = PathPage(groups=_groups(table, scan)) if op == PATHS else PathPage(messages=_begun_messages(table, scan, query))
    page.next = scan.next
    return page


def _events(table: ActorTable, scan: Scan, actor: str, row: bytes) -> list[PathEvent]:
    entries = list(table.journals.entries(actor, row))
    scan.work += len(entries)
    return paths.read_path(entries, 0.0, is_cancelled=False, is_too_late=False).events


def _groups(table: ActorTable, scan: Scan) -> list[Group]:
    groups: dict[str, Group] = {}
    for departed in scan.departed():
        if (group := groups.get(path_id := departed.id)) is None:
            earlier, unlisted, ended = _earlier(departed, _events(table, scan, departed.party.actor, departed.row))
            group = groups[path_id] = Group(path_id, earlier, unlisted, list(map(departed.shown, departed.departure.instead)), ended=ended)
        group.count += 1
        if departed.party.key and len(group.keys) < MAX_KEYS:
            group.keys.append(departed.party.key)
    return list(groups.values())


def _earlier(departed: Departed, events: list[PathEvent]) -> tuple[list[tuple[ShownEvent, Fate]], int, dict[int, str]]:
    """Return the fields `earlier`, `unlisted` and `ended` of a `Group`."""
    expected = {(each.kind, each.wait): each for each in departed.departure.expected}
    # A wait begins again after a waiver, and ends again after its end was forgotten. Only the latest such event counts.
    places = {(each.kind, each.wait): place for place, each in enumerate(events)}
    missed = {places[name]: event for name, event in expected.items() if name in places}
    others = sorted(place for (kind, _), place in places.items() if kind in paths.BEGINNINGS and place not in missed)
    # A departure that is full doesn't say whether the attempt has reached the waits after its last event.
    known = [place for place in others if len(expected) < MAX_SHOWN_EVENTS or place < max(missed, default=0)][-MAX_REACHED:]
    listed: dict[int, tuple[ShownEvent, Fate]] = {place: (departed.shown(event), "missed") for place, event in missed.items()}
    for place in known:
        is_waived = places.get((EventKind.WAIVED, events[place].wait), -1) > place
        listed[place] = departed.shown(events[place]), "waived" if is_waived else "reached"
    kinds = {each.wait: each.kind.value for each in events if each.kind in NODE_WAITS}
    ends = {at: events[place].wait for at, place in enumerate(sorted(listed)) if events[place].kind is EventKind.ENDED}
    ended = {at: kinds[wait] for at, wait in ends.items() if wait in kinds}
    return [listed[place] for place in sorted(listed)], len(others) - len(known), ended


def _begun_messages(table: ActorTable, scan: Scan, query: PathQuery) -> list[BegunMessage]:
    found = []
    entries = table.journals[query.actor].entries
    for row, journal in scan.journals():
        is_strict = entries.get(row + paths.FIRST_ID) is not None
        events = _events(table, scan, query.actor, row) if is_strict else []
        if any(each.kind is EventKind.PATCH and each.label == query.patch for each in events) != query.is_marked:
            continue
        begun = BegunMessage(journal.key or "", "message" if journal.waits else "caller" if journal.holders else "letter", is_strict)
        if (message := scan.message_of(journal)) is not None:
            begun = begun._replace(message=id_of_message(message), label=label_in(message.headers))
        found.append(begun)
    return found

"""Reads one key, or a page of keys. They are often personal data."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from functools import cache, partial
from itertools import groupby, islice
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from coterie.proto.dead_letter import LETTER_ID
from coterie.state.commands import Progress
from coterie.state.durable import ask_queues, awaited_keys, paths, resting_callees, stuck_callees
from coterie.state.durable.asks import Party
from coterie.state.durable.grants import Grant
from coterie.state.durable.history_tables import Draft
from coterie.state.durable.history_waits import PastWaits
from coterie.state.durable.journal_entries import Journal, journal_key
from coterie.state.durable.journal_values import kind_of_wait, mark_of
from coterie.state.durable.key_tables import Head, row_key
from coterie.state.durable.keys import Keys
from coterie.state.durable.letters import place_of
from coterie.state.durable.mailbox import PAGE_BYTES
from coterie.state.durable.messages import OVERHEAD, UNTIL_RETRY, Identity, Message, size_of
from coterie.state.durable.operations import progress_of_first
from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.row_queries import PAGE_ROWS, RowPage, first_pages
from coterie.state.durable.shown import Labels, Shown
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import Timer, Timers, timer_key
from coterie.state.durable.wait_queries import ShownWait, some_waits
from coterie.state.durable.waiting_calls import WaitingCalls
from coterie.state.tables import END, text_key

_OF_CALLS: Final = (ask_queues.QUERY, awaited_keys.QUERY, resting_callees.QUERY, stuck_callees.QUERY)
QUERIES: Final = ("key", "key_details", "key_page", "labelled_keys", "unnumbered", *_OF_CALLS)
MAX_PAGE: Final = 1000  # One read scans at most this many keys.
MAX_TIMERS: Final = 1000  # One report lists at most this many timers.
FEW_TIMERS: Final = 8  # A page reads this many timers of a key at once, before it knows their size.
MAX_OUTCOMES: Final = 1000  # One report lists at most this many asks and steps.
MAX_MESSAGES: Final = 100  # One report lists at most this many waiting messages.
LATEST_ROWS: Final = 5  # A report shows this many of the latest rows of each collection.
MAX_CALLEES: Final = 16  # One report, or one row of the status, lists at most this many callees.
HUNG: Final = 30.0  # The status reports a grant or an ask that lasts this many seconds beyond any `timeout`.

Which = Literal["stored", "stuck", "all"]  # "all" includes the keys that have only mail so far. "stuck" includes the keys that hang.


class Callee(NamedTuple):
    """An actor or a key whose reply another one waits for."""

    actor: str
    key: str
    method: str  # The name of the called method, or "" for `on_receive`.
    since: float


class KeyReport(NamedTuple):
    """One key. A named actor has only its timers and callees here."""

    head: Head | None = None  # This is None if nothing is stored for the key.
    state: bytes | None = None
    timers: tuple[Timer, ...] = ()
    node: str = ""  # The node of the worker that has the key's grant.
    granted_at: float = 0.0
    refusal: str = ""
    unknown: bool = False  # This is true if nobody has registered the actor.
    next_timer: str = ""  # Pass this name as `after` to read the key's further timers. It is "" if there are none.
    callees: tuple[Callee, ...] = ()


class Outcome(NamedTuple):
    """An ask or a step of a message that can run again."""

    topic: str
    seq: int
    begun: int  # This number orders the asks and steps of one message by their beginning.
    owner: Literal["message", "letter", "caller"]
    callee: Party | None  # The asked actor. It is None for a step, and for an answer from format 10, which has no label either.
    label: str
    size: int  # The size of the result in bytes, or 0 if there is no result.
    failure: str = ""  # The `MarkKind` of the latest stored failure of this ask or step, or "".
    since: float = 0.0  # The ask or step last began at the Unix time `since`, and had its outcome `took` seconds later.
    took: float = 0.0
    has_ended: bool = False  # This is true for a step that has no result although its attempt is over.
    error: str = ""  # The error that the step has raised, if `has_ended` is true.
    node_wait: str = ""  # The `EventKind` of a sleep, a `wait_for`, a signal or a cancel. It is "" for an ask or a step.
    ending: str = ""  # How such a wait has ended, or "waiting", as in a history.


class Activity(NamedTuple):
    """The mailbox of a key or a named actor, and the process that has its turn."""

    messages: tuple[Message, ...] = ()  # The first messages of the mailbox.
    waiting: int = 0
    node: str = ""
    process: str = ""
    runs_first: bool = False
    is_paused: bool = False
    progress: Progress | None = None  # The asks and steps that the first message has finished or begun, or None if they are unknown.
    skips_by_id: bool = False


class KeyDetails(NamedTuple):
    """For operators. `KeyReport` can't grow, since the oldest peer would refuse it."""

    report: KeyReport
    outcomes: list[Outcome]
    has_more: bool
    activity: Activity
    rows: dict[str, RowPage] | None = None
    has_remains: bool = False  # This is true if the key still has deleted rows that await removal, or rows of an unfinished import.
    waits: tuple[ShownWait, ...] = ()
    shown: Shown | None = None
    signals: tuple[tuple[str, str], ...] = ()  # The name and the id of each value that the first message has not taken, oldest first.


class KeyPage(NamedTuple):
    keys: list[KeyReport]
    next: str = ""  # Pass this key as `after` to read the next page, which may be empty. It is "" if there is no next page.
    refusal: str = ""


class KeysWithRows(NamedTuple):
    """For operators. `KeyPage` can't grow either."""

    page: KeyPage
    # This maps a key and a collection's name to the rows. It has only the keys whose rows fit into one page.
    rows: dict[str, dict[str, RowPage]]
    shown: dict[str, Shown]  # This has what the keys show. Only a whole page has the values beside the labels.


class LabelQuery(NamedTuple):
    name: str
    labels: Labels
    prefix: str = ""
    after: str = ""
    most: Annotated[int, msgspec.Meta(ge=1, le=MAX_PAGE)] = MAX_PAGE


class LabelledKeys(NamedTuple):
    """A `KeyPage` that only reads the index of labels."""

    keys: list[str]
    next: str = ""
    refusal: str = ""


class _PageQuery(NamedTuple):
    name: str
    prefix: str
    after: str
    most: Annotated[int, msgspec.Meta(ge=1, le=MAX_PAGE)]
    which: Which
    whole: bool  # If this is true, the answer includes states and timers.
    with_rows: bool = False  # If this is true, the answer is a `KeysWithRows`.
    with_shown: bool = False  # Likewise.
    labels: Labels | None = None  # The page has only the keys with all these labels.


class _KeyQuery(NamedTuple):
    name: str
    key: str
    with_timers: bool
    after: str = ""  # The list of timers continues after the timer with this name.
    first_rows: bool = False  # If this is true, the details show the first page of rows instead of the latest few rows.


_KEY: Final = msgspec.msgpack.Decoder(_KeyQuery)
_PAGE: Final = msgspec.msgpack.Decoder(_PageQuery)
_LABELLED: Final = msgspec.msgpack.Decoder(LabelQuery)
_NUMBERS: Final = msgspec.msgpack.Decoder(list[tuple[int, str]])
Unnumbered = tuple[int, list[tuple[int, str]]]
decode_unnumbered: Final = msgspec.msgpack.Decoder(Unnumbered).decode
decode_key: Final = msgspec.msgpack.Decoder(KeyReport).decode
decode_key_details: Final = msgspec.msgpack.Decoder(KeyDetails).decode
decode_key_page: Final = msgspec.msgpack.Decoder(KeyPage).decode
decode_labelled_keys: Final = msgspec.msgpack.Decoder(LabelledKeys).decode
decode_keys_with_rows: Final = msgspec.msgpack.Decoder(KeysWithRows).decode


def answer(
    table: ActorTable, op: str, data: bytes, wall: float = 0.0
) -> (
    KeyReport
    | KeyDetails
    | KeyPage
    | KeysWithRows
    | LabelledKeys
    | Unnumbered
    | ask_queues.Queues
    | awaited_keys.Demand
    | list[str]
    | int
    | None
):
    """Raises msgspec.DecodeError."""
    if op == ask_queues.QUERY:
        return ask_queues.answer(table, data)
    if op == awaited_keys.QUERY:
        return awaited_keys.answer(table, data)
    if op == resting_callees.QUERY:
        return resting_callees.answer(table, data)
    if op == stuck_callees.QUERY:
        return stuck_callees.answer(table, data)
    if op == "unnumbered":
        return _unnumbered(table, _NUMBERS.decode(data))
    if op == "key_details":
        return _details(table, _KEY.decode(data))
    if op == "key":
        return _key(table, *_KEY.decode(data)[:4])
    if op == "labelled_keys":
        return _labelled(table, _LABELLED.decode(data))
    query = _PAGE.decode(data)
    shown: dict[str, Shown] = {}
    page = _page(table, wall, query, shown)
    if not (query.with_rows or query.with_shown):
        return page
    return KeysWithRows(page, dict(_rows_in(table, query.name, page)) if query.with_rows else {}, shown)


def needs_retry(head: Head) -> bool:
    """Return whether a key's pause lasts until an operator ends it."""
    # We compare with half of the pause, since the clock may have jumped.
    return (retry_time(head) - head.since) * 1000 > UNTIL_RETRY / 2


def retry_time(head: Head) -> float:
    """Return the Unix time of a failed call's next attempt, or 0."""
    return 0.0 if head.is_away and not head.error else head.retry_at / 1000


def patience_for(table: ActorTable, name: str) -> float:
    """Return the longest `timeout` among an actor and all that it waits for."""
    reached = {name}
    unvisited = [name]
    longest = 0.0
    while unvisited:
        if (record := table.get(unvisited.pop())) is not None:
            longest = max(longest, record.timeout)
            callees = table.asks.waiters[record.name].by_callee.keys() - reached
            reached |= callees
            unvisited += callees
    return longest


def _details(table: ActorTable, query: _KeyQuery) -> KeyDetails:
    report = _key(table, *query[:4])
    if report.refusal:
        return KeyDetails(report, [], False, Activity())
    if not query.key:
        report = report._replace(state=table.state_of(query.name))
    found = list(islice(_outcomes(table, query.name, query.key), MAX_OUTCOMES + 1))
    activity = _key_activity(table.keyed[query.name], report.head) if query.key else _named_activity(table, query.name)
    activity = activity._replace(
        is_paused=bool(table[query.name].paused_at),
        progress=progress_of_first(table, Party(query.name, query.key)),
        skips_by_id=not table[query.name].topics,
    )
    details = KeyDetails(report, sorted(found[:MAX_OUTCOMES], key=lambda each: each[:3]), len(found) > MAX_OUTCOMES, activity)
    details = details._replace(waits=tuple(some_waits(table, Party(query.name, query.key))), shown=table.shown[query.name].get(query.key))
    details = details._replace(signals=_queued_signals(table, Party(query.name, query.key)))
    if not query.key:
        return details
    user = table.keyed[query.name].rows.user
    shelves = {} if report.head is None else report.head.shelves
    pages = first_pages(user, shelves, PAGE_ROWS if query.first_rows else LATEST_ROWS, reverse=not query.first_rows)
    return details._replace(rows=pages, has_remains=user.has_remains(query.key))


def _queued_signals(table: ActorTable, party: Party) -> tuple[tuple[str, str], ...]:
    if not table.signals[party.actor] or (first := table.first_mail(party)) is None:
        return ()
    signals = table.signals.of(party.actor, journal_key(party.key, *Identity.of(first)[:2]))
    return tuple((each.name, each.id) for each in signals if each.fate in ("stored", "unfit"))


def _first(messages: Iterator[Message]) -> tuple[Message, ...]:
    found = []
    size = 0
    for message in messages:
        found.append(message)
        size += size_of(message)
        if len(found) == MAX_MESSAGES or size >= PAGE_BYTES:
            break
    return tuple(found)


def _key_activity(keys: Keys, head: Head | None) -> Activity:
    if head is None:
        return Activity()
    messages = _first(each.message for each in keys.rows.messages(head))
    if (grant := keys.grants.get(head.key)) is None:
        return Activity(messages, head.waiting)
    worker = keys.grants.workers[grant.lock]
    return Activity(messages, head.waiting, worker.node, worker.process, runs_first=True)


def _named_activity(table: ActorTable, name: str) -> Activity:
    actor = table[name]
    activity = Activity(_first(table.waiting_mail(name)), actor.received - actor.handled)
    if (holder := table.holder(name)) is None:
        return activity
    # An actor with topics may be handling a topic's record, which the shared state doesn't see.
    runs_first = table.runs(actor) and not actor.topics and not actor.paused_at and actor.retry is None
    return activity._replace(node=holder.node, process=holder.process, runs_first=runs_first)


def _unnumbered(table: ActorTable, copies: list[tuple[int, str]]) -> Unnumbered:
    """Return how many open letters lack a number, and which copies are of those."""
    rows = table.open_letters
    news = []
    for number, header in copies:
        place = place_of(number, {LETTER_ID: header})
        if place is not None and (letter := rows.find(*place)) is not None and not letter.number:
            news.append((number, header))
    return sum(map(len, rows.values())) - len(rows.numbers), news


def _outcomes(table: ActorTable, name: str, key: str) -> Iterator[Outcome]:
    prefix = text_key(key)
    # The latest message comes first, so that old letters don't push it beyond the limit.
    for row, journal in table.journals[name].journals.items(prefix, prefix + END, reverse=True):
        yield from outcomes_of(table, Party(name, key), row, journal)


def outcomes_of(table: ActorTable, party: Party, row: bytes, journal: Journal) -> Iterator[Outcome]:
    """Yield the asks and steps of one message."""
    entries = list(table.journals.entries(party.actor, row))
    marks = sorted((each for each in entries if each.size and mark_of(each)), key=lambda each: each.begun)
    failures = {each.digest: each.meaning.decode() for each in marks}
    draft = table.histories[party.actor].drafts.get(row) or Draft()
    tries = paths.read_tries(entries)
    errors = dict(draft.errors)
    last_attempt_ended = max((each.time for each in draft.attempts), default=-1.0)
    has_turn = party.key in table.keyed[party.actor].grants if party.key else table.runs(table[party.actor])
    waits = PastWaits(entries, None if journal.waits else table.time)
    for entry in entries:
        if mark_of(entry):
            continue
        # An ask goes on in its callee, but a step ends with its attempt. A strict step also ends with each try, while its attempt goes on.
        failed_at, error = tries.get(entry.id, (-1.0, ""))
        node_wait = kind_of_wait(entry)
        is_step = entry.callee is None and node_wait is None
        has_ended = is_step and not entry.size and (not has_turn or entry.since <= max(last_attempt_ended, failed_at))
        ending = "" if node_wait is None else waits.describe(node_wait, entry, table.asks.outcome(party, entry.id, b"")).outcome
        has_ended |= ending == "stopped"
        yield Outcome(
            topic=journal.topic,
            seq=journal.seq,
            begun=entry.begun,
            owner="message" if journal.waits else "caller" if journal.holders else "letter",
            callee=entry.callee,
            label=entry.label,
            size=entry.size,
            failure=failures.get(entry.id, ""),
            since=entry.since,
            took=entry.took,
            has_ended=has_ended,
            error=(error or errors.get(entry.id, "")) if has_ended else "",
            node_wait="" if node_wait is None else node_wait.value,
            ending=ending,
        )


def _key(table: ActorTable, name: str, key: str, with_timers: bool, after: str) -> KeyReport:
    if name not in table:
        return KeyReport(refusal=unknown_actor(name), unknown=True)
    if refusal := wrong_address(name, name in table.keyed, key):
        return KeyReport(refusal=refusal)
    head = table.keyed[name].rows.find(key) if key else None
    report = KeyReport() if head is None else _report(table.keyed[name], head, True)
    report = report._replace(callees=_callees(table, name, key))
    return _with_timers(report, table.timers[name], key, after) if with_timers else report


def _callees(table: ActorTable, name: str, key: str) -> tuple[Callee, ...]:
    asks = islice(table.asks.edges(Party(name, key)), MAX_CALLEES)
    return tuple(Callee(ask.callee.actor, ask.callee.key, ask.method, ask.since) for ask in asks)


def _report(keys: Keys, head: Head, with_state: bool, timers: tuple[Timer, ...] = ()) -> KeyReport:
    grant: Grant | None = keys.grants.get(head.key)
    report = KeyReport(head, keys.rows.state_of(head) if with_state else None, timers)
    return report if grant is None else report._replace(node=keys.grants.workers[grant.lock].node, granted_at=grant.since)


def _with_timers(report: KeyReport, timers: Timers, key: str, after: str = "") -> KeyReport:
    prefix = text_key(key)
    found: list[Timer] = []
    size = 0
    for _, timer in timers.rows.items(timer_key(key, after) + b"\0" if after else prefix, prefix + b"\xff" * 17):
        if len(found) == MAX_TIMERS or size >= PAGE_BYTES:
            return report._replace(timers=tuple(found), next_timer=found[-1].name)
        found.append(timer)
        size += _size_of(timer)
    return report._replace(timers=tuple(found))


def _whole_report(keys: Keys, head: Head) -> KeyReport:
    """Describe a key with its state and the first page of its timers."""
    if head.timers <= FEW_TIMERS:
        timers = tuple(keys.timers.counted(head.key, head.timers)) if head.timers else ()
        if sum(map(_size_of, timers)) < PAGE_BYTES:
            return _report(keys, head, True, timers)
    return _with_timers(_report(keys, head, True), keys.timers, head.key)


def _size_of(timer: Timer) -> int:
    return OVERHEAD + len(timer.key) + len(timer.name) + len(timer.data)


def _lacks_keys(table: ActorTable, name: str) -> str:
    return f'the actor {name!r} has no keys; it was not registered with each="key"' if name in table else unknown_actor(name)


def _labelled(table: ActorTable, query: LabelQuery) -> LabelledKeys:
    if (keys := table.keyed.get(query.name)) is None:
        return LabelledKeys([], refusal=_lacks_keys(table, query.name))
    if not query.labels:
        return LabelledKeys([], refusal="the search has no labels; give at least one")
    return LabelledKeys(*keys.shown.find(*query[1:]))


def _page(table: ActorTable, wall: float, query: _PageQuery, shown: dict[str, Shown]) -> KeyPage:
    """Read a page. With `with_shown`, also add what its keys show to `shown`."""
    name, prefix, after, most, which, whole, with_rows, with_shown, labels = query
    if (keys := table.keyed.get(name)) is None:
        return KeyPage([], refusal=_lacks_keys(table, name))
    found = []
    size = 0
    next_key = ""
    if which == "stuck":
        heads = _stuck(table, keys, prefix, after, wall)
    elif labels:
        matches, next_key = keys.shown.find(labels, prefix, after, most)
        heads = map(keys.rows.head, matches)
    else:
        heads = keys.rows.listed(prefix, after, False)
    for seen, head in enumerate(heads, 1):
        lacks_labels = which == "stuck" and labels and not keys.shown.has_labels(head.key, labels)
        if head.key.startswith(prefix) and (which != "stored" or head.is_stored) and not lacks_labels:
            if with_shown and head.shows and (stored := keys.shown.get(head.key)) is not None:
                shown[head.key] = stored if whole else Shown(labels=stored.labels)
                size += stored.size
            if whole:
                report = _whole_report(keys, head)
                size += len(report.state or b"") + sum(map(_size_of, report.timers))
            else:
                report = _report(keys, head, False)
            if (name, head.key) in table.asks.open:
                report = report._replace(callees=_callees(table, name, head.key))
                size += sum(OVERHEAD + len(each.actor) + len(each.key) for each in report.callees)
            size += len(head.error) + (_size_of_few_rows(head) if with_rows and head.shelves else 0)
            found.append(report)
        if seen == most or size >= PAGE_BYTES:
            return KeyPage(found, head.key)
    return KeyPage(found, next_key)


def _size_of_few_rows(head: Head) -> int:
    """Return what a key's rows add to a page of keys, or 0 if they stay out of it."""
    shelves = head.shelves.values()
    count = sum(shelf.rows for shelf in shelves)
    size = sum(shelf.size for shelf in shelves) + OVERHEAD * (count + len(shelves))
    return size if count < PAGE_ROWS and size < PAGE_BYTES else 0


def _rows_in(table: ActorTable, name: str, page: KeyPage) -> Iterator[tuple[str, dict[str, RowPage]]]:
    for report in page.keys:
        if (head := report.head) is not None and head.shelves and _size_of_few_rows(head):
            yield head.key, first_pages(table.keyed[name].rows.user, head.shelves, PAGE_ROWS, reverse=False)


def _stuck(table: ActorTable, keys: Keys, prefix: str, after: str, wall: float) -> Iterator[Head]:
    """Yield the keys that have an error or an old grant, in the order of their rows."""
    patience = cache(partial(patience_for, table))
    calls = WaitingCalls(table)

    def is_old(grant: Grant) -> bool:
        if wall - grant.since - HUNG < keys.record.timeout:
            return False
        party = Party(keys.record.name, grant.key)
        age = wall - max(grant.since, calls.waited_until(party)) - HUNG
        return age >= keys.record.timeout and all(age >= patience(ask.callee.actor) for ask in table.asks.edges(party))

    old = (key for key, grant in keys.grants.items() if is_old(grant) and key.startswith(prefix))
    hung = map(keys.rows.head, sorted((key for key in old if row_key(key) > row_key(after)), key=row_key))
    merged = heapq.merge(keys.rows.listed(prefix, after, True), hung, key=lambda head: row_key(head.key))
    return (next(same) for _, same in groupby(merged, lambda head: head.key))

"""Reads a page of a history. Its records are often personal data."""

from __future__ import annotations

import heapq
import json
import re
from collections.abc import Iterator
from itertools import groupby
from typing import Annotated, Final

import msgspec

from coterie.proto.shown_arguments import kept_arguments_text
from coterie.state.durable.findings import raises_warning
from coterie.state.durable.history_tables import HistoryRows, PastStep, Record
from coterie.state.durable.journal_values import HISTORY_BUDGET, KEPT_TEXT, TIMED_WAITS, Cut
from coterie.state.durable.messages import METHOD
from coterie.state.durable.replies import unknown_actor, wrong_address
from coterie.state.durable.table import ActorTable
from coterie.state.tables import Table, pack, text_key

QUERY: Final = "history"
PAGE_RECORDS: Final = 1000  # One read scans at most this many records, since the node does nothing else meanwhile.
PAGE_BYTES: Final = 1 << 20  # A read also stops once it has looked at this many bytes.

_ESCAPE: Final = re.compile(r'\\(?:["\\bfnrt]|u[0-9a-f]{4})')  # This pattern finds the escapes in a string of JSON.

_Place = Annotated[bytes, msgspec.Meta(max_length=17)]


class HistoryQuery(msgspec.Struct, array_like=True):
    """Selects the records with `low <= place < high`. An empty text matches all."""

    actor: str
    low: _Place = b""
    high: _Place = b"\xff"
    most: Annotated[int, msgspec.Meta(ge=1)] = 100
    oldest_first: bool = False
    key: str = ""
    message_id: str = ""
    method: str = ""
    outcome: str = ""
    call: str = ""
    sent_by: str = ""
    only_suspects: bool = False
    min_seconds: float = 0.0  # A record matches only if all its attempts together took at least this many seconds.
    only_errors: bool = False
    only_changes: bool = False
    contains: str = ""
    only_warned: bool = False

    def selects(self, record: Record) -> bool:
        """Return whether a record passes all filters but `contains`."""
        return (
            self.message_id in ("", record.message_id)
            and self.method in ("", record.label, record.label.removesuffix(METHOD), _counted_as(record))
            and self.outcome in ("", record.outcome)
            and self.call in ("", record.call)
            and self.sent_by in ("", record.sender and record.sender.step)
            and (bool(record.findings) or not self.only_suspects)
            and (not self.only_warned or any(map(raises_warning, record.findings)))
            and (not self.min_seconds or sum(each.seconds or 0 for each in record.attempts) >= self.min_seconds)
            and (not self.only_errors or _had_error(record))
            and (not self.only_changes or _may_have_changed(record))
        )


def _counted_as(record: Record) -> str:
    """Return the name under which the totals count a message without a method."""
    return "" if record.label.endswith(METHOD) or record.kind == "operator" else "on_receive"


def _may_have_changed(record: Record) -> bool:
    hides_state = not record.has_values and record.outcome == "succeeded"
    return hides_state or record.state is not None or record.rows != 0 or record.deletes


def _had_error(record: Record) -> bool:
    return (
        bool(record.error)
        or any(each.ending not in ("succeeded", "stopped") for each in record.attempts)
        or any(map(_has_failed, record.steps))
    )


def _has_failed(step: PastStep) -> bool:
    if step.kind in TIMED_WAITS and step.outcome in ("timed out", "stopped"):  # These are normal ends of a sleep or a `wait_for`.
        return False
    return bool(step.error) or step.outcome not in ("succeeded", "sent", "unknown", "signalled", "waiting")


def data_contains(data: bytes, text: str) -> bool:
    """Search for a text in any case, as it is and as it stands in a string of JSON."""
    forms = {text, json.dumps(text, ensure_ascii=False)[1:-1], json.dumps(text)[1:-1]}
    # Folding bytes is much faster than folding text, and is enough for ASCII.
    folded = data.lower() if text.isascii() else data.decode(errors="replace").casefold().encode()
    return any(form.casefold().encode() in folded for form in forms)


def _has(whole: str, text: str) -> bool:
    return text.casefold() in whole.casefold()


def arguments_contain(label: str, arguments: Cut, text: str) -> bool:
    """Search the stored bytes, and the shown form such as `cents=500`."""
    if data_contains(arguments.data, text):
        return True
    if "=" not in text or not label.endswith(METHOD):
        return False
    shown = kept_arguments_text(arguments.data, arguments.size)
    return _has(shown, text) or _has(_ESCAPE.sub(lambda found: json.loads(f'"{found[0]}"'), shown), text)


def _errors_of(record: Record) -> list[str]:
    return [record.error, *(each.error for each in record.attempts), *(each.error for each in record.steps)]


def _values_of(record: Record) -> list[Cut]:
    values = record.arguments, record.reply, record.state, *(each.result for each in record.steps)
    return [each for each in values if each is not None]


def _contains(record: Record, text: str) -> bool:
    if record.arguments is not None and arguments_contain(record.label, record.arguments, text):
        return True
    texts = [record.key, record.message_id, record.trace, *_errors_of(record), *record.findings]
    texts += (*(each.name for each in record.steps), *(name for name, _ in record.timers))
    return any(_has(each, text) for each in texts) or any(data_contains(each.data, text) for each in _values_of(record))


def _count_cut(record: Record) -> int:
    """Count the values and errors of which a record has only the beginning."""
    return sum(len(each.data) < each.size for each in _values_of(record)) + sum(len(each) >= KEPT_TEXT for each in set(_errors_of(record)))


class HistoryPage(msgspec.Struct, array_like=True):
    records: list[Record] = []
    # If more records follow, this is the `at` and the `number` of the last record that the read has looked at.
    next: tuple[int, int] | None = None
    age: int = 0  # The history keeps records for `age` milliseconds. `size` and `budget` are its current and its maximum size in bytes.
    size: int = 0
    budget: int = 0
    refusal: str = ""
    cut_values: int = 0  # The number of values and errors of which `contains` could search only the beginning.


decode_history_query: Final = msgspec.msgpack.Decoder(HistoryQuery).decode
decode_history_page: Final = msgspec.msgpack.Decoder(HistoryPage).decode


def answer(table: ActorTable, query: HistoryQuery, wall: float) -> HistoryPage:
    if (actor := table.get(query.actor)) is None:
        return HistoryPage(refusal=unknown_actor(query.actor))
    if query.key and (refusal := wrong_address(actor.name, actor.name in table.keyed, query.key)):
        return HistoryPage(refusal=refusal)
    rows = table.histories[actor.name]
    page = HistoryPage(age=actor.history, size=actor.history_bytes, budget=actor.history_budget or HISTORY_BUDGET)
    last = None
    size = 0
    for seen, (place, group) in enumerate(groupby(_candidates(rows, query), key=lambda each: (each[1].at, each[1].number))):
        if seen == PAGE_RECORDS or size >= PAGE_BYTES or len(page.records) == query.most:
            page.next = last
            break
        last = place
        copies = list(group)
        size += sum(len(pack(record)) for _, record in copies)
        live = [record for source, record in copies if record.kind and not rows.has_expired(source, record, wall * 1000)]
        if not live or not query.selects(best := max(live, key=lambda record: record.has_values)):
            continue
        if query.contains:
            page.cut_values += _count_cut(best)
        if not query.contains or _contains(best, query.contains):
            page.records.append(best)
    return page


def _candidates(rows: HistoryRows, query: HistoryQuery) -> Iterator[tuple[Table[Record], Record]]:
    """Yield the records in order. A suspect one is next to its copy."""
    reverse = not query.oldest_first

    def scan(table: Table[Record]) -> Iterator[tuple[Table[Record], Record]]:
        return ((table, record) for _, record in table.items(query.low, query.high, reverse))

    if query.key:
        digest = text_key(query.key)
        yield from filter(None, (rows.indexed(row) for row, _ in rows.index.items(digest + query.low, digest + query.high, reverse)))
    elif query.only_suspects or query.only_warned:
        for table, copy in scan(rows.suspects):
            yield table, copy
            if (whole := rows.records.get(copy.place)) is not None:
                yield rows.records, whole
    else:
        yield from heapq.merge(scan(rows.records), scan(rows.suspects), key=lambda each: each[1].place, reverse=reverse)

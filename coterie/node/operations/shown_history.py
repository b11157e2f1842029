"""Converts between a history and the query and the answer of GET /actor-history."""

from __future__ import annotations

import contextlib
import re
from datetime import datetime
from typing import Final

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.requests import Document, optional
from coterie.actors.runtime.arguments import switch
from coterie.actors.runtime.durations import seconds
from coterie.node.operations.actors_api import key_of, name_of, text_of
from coterie.proto.shown_arguments import kept_arguments_text, value_text
from coterie.proto.untrusted import shown
from coterie.state.durable.history_queries import HistoryPage, HistoryQuery
from coterie.state.durable.history_tables import PastAttempt, PastStep, Record, Sender
from coterie.state.durable.journal_values import NODE_WAITS, Cut
from coterie.state.durable.messages import METHOD
from coterie.state.tables import number_key

FIELDS: Final = ("key", "record", "messageId", "method", "outcome", "suspect", "since", "until", "call", "sentBy", "after", "oldestFirst")
SEARCH_FIELDS: Final = ("minDuration", "hadError", "changed", "contains", "warned")
OUTCOMES: Final = ("succeeded", "failed", "letter", "skipped", "cancelled", "unfinished", "unknown", "replaced", "imported", "deleted")
CLOCK_MARGIN: Final = 2.0  # A link looks this many seconds further back, since a new leader may have another time.
IS_OFF: Final = 'this actor records only messages that may have repeated an effect; register its class with history="7d" to record all'


def history_query(fields: Document, limit: int, now: float) -> HistoryQuery:
    def text(field: str) -> str:
        return text_of(fields, field, required=fields.get(field) is not None)

    if text("outcome") not in ("", *OUTCOMES):
        raise InvalidRequest(f"outcome={shown(fields['outcome'])}: use one of {', '.join(OUTCOMES)}")
    query = HistoryQuery(
        name_of(fields),
        low=_time_in(fields, "since", now) or b"",
        high=_time_in(fields, "until", now) or b"\xff",
        most=limit,
        oldest_first=bool(optional(fields, "oldestFirst", switch)),
        key=key_of(fields),
        message_id=text("messageId"),
        method=text("method"),
        outcome=text("outcome"),
        call=text("call"),
        sent_by=text("sentBy"),
        only_suspects=bool(optional(fields, "suspect", switch)),
        only_warned=bool(optional(fields, "warned", switch)),
        min_seconds=_duration_in(fields, "minDuration"),
        only_errors=bool(optional(fields, "hadError", switch)),
        only_changes=bool(optional(fields, "changed", switch)),
        contains=text("contains"),
    )
    if place := _place_in(fields, "record"):
        query.low = max(query.low, place)
        query.high = min(query.high, place + b"\xff")
    if (place := _place_in(fields, "after")) and query.oldest_first:
        query.low = max(query.low, place + b"\xff")
    elif place:
        query.high = min(query.high, place)
    return query


def _duration_in(fields: Document, field: str) -> float:
    if (given := fields.get(field)) is None:
        return 0.0
    with contextlib.suppress(ValueError, OverflowError):
        if (duration := seconds(str(given))) >= 0:
            return duration
    raise InvalidRequest(f"{field}={shown(given)}: give a duration such as '500ms' or '2s'")


def _place_in(fields: Document, field: str) -> bytes | None:
    if (given := fields.get(field)) is None:
        return None
    if (found := re.fullmatch(r"([0-9]{1,18})-([0-9]{1,18})", str(given))) is None:
        raise InvalidRequest(f"{field}={shown(given)}: give the id of a record, such as '1767225600000-7'")
    return number_key(int(found[1])) + number_key(int(found[2]))


def _time_in(fields: Document, field: str, now: float) -> bytes | None:
    if (given := fields.get(field)) is None:
        return None
    try:
        return number_key(max(0, round(_unix_time(str(given), now) * 1000)))
    except ValueError, OverflowError:
        forms = "an age such as '2h', Unix seconds, or a time with its zone such as '2026-03-01T12:00Z'"
        raise InvalidRequest(f"{field}={shown(given)}: give {forms}") from None


def _unix_time(text: str, now: float) -> float:
    if re.fullmatch(r"[0-9]{1,11}(\.[0-9]*)?", text):
        return float(text)
    if not text.isdigit():  # A longer number, such as a time in milliseconds, must not count as a duration.
        with contextlib.suppress(ValueError):
            return now - seconds(text)
    if (time := datetime.fromisoformat(text)).tzinfo is None:
        raise ValueError(text)
    return time.timestamp()


def history_document(page: HistoryPage) -> Document:
    return {
        "records": [_record(each) for each in page.records],
        "next": None if page.next is None else "{}-{}".format(*page.next),
        "history": page.age / 1000 or None,
        "bytes": page.size,
        "budget": page.budget,
        "cutValues": page.cut_values,
        "notice": None if page.age else IS_OFF,
    }


def _record(record: Record) -> Document:
    is_call = record.label.endswith(METHOD)
    return {
        "id": f"{record.at}-{record.number}",
        "time": record.at / 1000,
        "key": record.key or None,
        "kind": record.kind,
        "method": record.label.removesuffix(METHOD) or None,
        "outcome": record.outcome,
        "error": record.error or None,
        "traceback": record.traceback or None,
        "findings": list(record.findings),
        "call": record.call or None,
        "arrived": record.arrived or None,
        "sender": _sender(record.sender or Sender("unknown")),
        "messageId": record.message_id or None,
        "traceId": record.trace or None,
        "hasValues": record.has_values,
        "arguments": cut_document(record.arguments, is_call),
        "reply": cut_document(record.reply),
        "state": cut_document(record.state),
        "changedRows": record.rows,
        "timers": [{"name": name, "change": "set" if is_set else "cancelled"} for name, is_set in record.timers],
        "deletedKey": record.deletes,
        "attempts": [attempt_document(each) for each in record.attempts],
        "unlistedAttempts": record.unlisted_attempts,
        "steps": [_step(each, min(record.arrived, record.first_arrived)) for each in record.steps],
        "unlistedSteps": record.unlisted_steps,
    }


def _link(actor: str, key: str | None, since: float, **filters: str) -> Document | None:
    """Return the query that finds the record at the other end of a message."""
    if key is None or not actor or not all(filters.values()):
        return None
    return {"actor": actor, **({"key": key} if key else {}), **filters, "since": max(0.0, since - CLOCK_MARGIN), "oldestFirst": True}


def _sender(sender: Sender) -> Document:
    link = _link(sender.name, sender.key, sender.time, call=sender.call)
    return {"kind": sender.kind, "name": sender.name or None, "key": sender.key or None, "erased": sender.key is None, "link": link}


def attempt_document(attempt: PastAttempt) -> Document:
    return {
        "number": attempt.number,
        "outcome": "failed" if attempt.ending in ("retried", "letter") else attempt.ending,
        "time": attempt.time or None,
        "seconds": attempt.seconds,
        "node": attempt.node or None,
        "error": attempt.error or None,
    }


def _step(step: PastStep, arrived: float) -> Document:
    # A signal or a cancel is no message, so it has no record at its receiver.
    link = None if step.kind in NODE_WAITS else _link(step.actor, step.key, step.time if step.kind == "tell" else arrived, sentBy=step.id)
    return {
        "kind": step.kind,
        "name": (step.name.removesuffix(METHOD) if step.kind in ("ask", "tell") else step.name) or None,
        "actor": step.actor or None,
        "key": step.key or None,
        "erased": step.key is None,
        "began": step.time or None,
        "seconds": step.seconds,
        "outcome": step.outcome,
        "result": cut_document(step.result),
        "error": step.error or None,
        "starts": step.starts,
        "earlier": step.is_earlier,
        "link": link,
    }


def cut_document(value: Cut | None, is_call: bool = False) -> Document | None:
    if value is None:
        return None
    is_cut = len(value.data) < value.size
    text = kept_arguments_text(value.data, value.size) if is_call else value_text(value.data)
    return {"text": text, "bytes": value.size, "cut": is_cut}

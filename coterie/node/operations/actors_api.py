"""Converts between JSON documents and messages for the actions on actors.

A state travels in base64, so that no JSON library on the way rounds its numbers.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, RevisionConflict
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, optional, refusal_document
from coterie.actors.messages import Applied
from coterie.actors.runtime.arguments import switch
from coterie.node.operations.key_lines import usual_line
from coterie.node.operations.shown_rows import rows_document
from coterie.node.operations.shown_values import labels_in, shown_document
from coterie.node.operations.shown_waits import wait_document
from coterie.node.operations.state_api import revision_of
from coterie.proto.packing import pack
from coterie.proto.record_batch import CLASS_HEADER, EXACT_HEADER, UNPLANNED_HEADER, UNSET_HEADER, is_name
from coterie.proto.shown_arguments import arguments_document
from coterie.proto.tagged_json import marked
from coterie.proto.untrusted import decode_base64, encode_base64, shown
from coterie.state.codec import decode_result
from coterie.state.commands import Conflict, Counted, Progress, Stepped
from coterie.state.durable.commands import ChangeKey, ReplaceState
from coterie.state.durable.error_queries import GroupPage
from coterie.state.durable.key_queries import (
    MAX_PAGE,
    Activity,
    KeyReport,
    Outcome,
    decode_key_details,
    decode_keys_with_rows,
    needs_retry,
    retry_time,
)
from coterie.state.durable.messages import MAX_DATA, MAX_KEY, METHOD, NO_STATE, cron_in, method_in
from coterie.state.durable.repairs import CorrectState, id_of_message, revision_of_state
from coterie.state.durable.replies import decode_actor, lost_to_damage, unknown_actor
from coterie.state.durable.row_queries import RowPage
from coterie.state.durable.timers import Timer
from coterie.state.durable.tombstones import removed_at
from coterie.state.messages import StateCommand, StateRead, request
from coterie.state.tasks.warnings import pid_of
from coterie.transport.json_text import compact_json
from coterie.transport.tokens import Role


def name_of(document: Document) -> str:
    name = document.get("actor")
    if not (isinstance(name, str) and name.encode(errors="replace").decode() == name and is_name(name)):
        raise InvalidRequest(f"actor={shown(name)}: give the name of an actor, which GET /status lists")
    return name


def _whole_actor(document: Document) -> str:
    """Return the name. Ignoring a key would act on far more than the caller means."""
    if document.get("key") is not None:
        raise InvalidRequest("key: this route is about a whole actor; use /actor-key, /replace-key or /delete-key for one key")
    return name_of(document)


actor_name: Final = named("actor", "key", name="actor")(_whole_actor)


def text_of(document: Document, field: str, required: bool = False) -> str:
    """Return a key, or a part of one. The error doesn't quote it."""
    text = document.get(field)
    if text is None and not required:
        return ""
    if not (isinstance(text, str) and required <= len(encoded := text.encode(errors="replace")) <= MAX_KEY and encoded.decode() == text):
        raise InvalidRequest(f"{field}: give text of {int(required)} to {MAX_KEY} bytes of UTF-8")
    return text


def key_of(document: Document) -> str:
    """Return the key, or "" for none. An empty one is refused, as it means all."""
    return text_of(document, "key", required=document.get("key") is not None)


def refusal(text: str) -> InvalidRequest:
    return InvalidRequest(text.replace("pass key=… to actor_named", "name the key (coterie actors … --key)"))


def state_document(name: str, answer: bytes) -> Document:
    """Convert the read `actor` to the answer of GET /actor-state."""
    record, state = decode_actor(answer)
    if record is None:
        raise InvalidRequest(unknown_actor(name))
    if record.lost and not state:
        raise InvalidRequest(f"the actor {name!r} {lost_to_damage(record)}")
    return {"data": None if state is None else encode_base64(state)}


@named("actor", "key", "after", "firstRows", name="actor")
def read_key(query: Document) -> StateRead:
    """Convert the query of GET /actor-key."""
    key = text_of(query, "key", required="key" in query)
    return StateRead("key_details", pack((name_of(query), key, True, text_of(query, "after"), bool(optional(query, "firstRows", switch)))))


def key_document(answer: bytes) -> Document:
    report, outcomes, has_more, activity, pages, _, waits, showing, _ = decode_key_details(answer)
    if report.refusal:
        raise refusal(report.refusal)
    summary = _summary(report) if report.head is not None else {"key": None, "waitsFor": _callees(report)}
    details = {
        "outcomes": [outcome_document(each) for each in outcomes],
        "moreOutcomes": has_more,
        "revision": revision_of_state(report.state),
        "waits": [wait_document(each) for each in waits],
    }
    return summary | _rows(report, pages) | _contents(report) | _activity(activity) | details | shown_document(showing)


def _activity(activity: Activity) -> Document:
    messages = [
        {"id": id_of_message(each), "time": each.time, "ask": each.asks}
        | _call(each.data or b"", each.headers)
        | ({"cancelled": True, "arguments": []} if removed_at(each) else {})
        for each in activity.messages
    ]
    return {
        "waiting": activity.waiting,
        "messages": messages,
        "running": (messages[0]["method"] or "on_receive") if messages and activity.runs_first else None,
        "node": activity.node or None,
        "pid": pid_of(activity.process),
        "paused": activity.is_paused,
        "skipsById": activity.skips_by_id,
        **progress_document(activity.progress),
    }


def progress_document(progress: Progress | None) -> Document:
    """Describe the steps and asks of a message. Without any, it has no fields."""
    if progress is None:
        return {"finishedSteps": None}
    if progress == Progress():
        return {}
    return {"finishedSteps": list(progress.finished), "unfinishedSteps": list(progress.unfinished), "unlistedSteps": progress.unlisted}


def outcome_document(outcome: Outcome) -> Document:
    actor, key = outcome.callee or ("", "")
    is_running = outcome.owner == "message" and not outcome.failure and not outcome.has_ended
    under_way = "waiting" if outcome.node_wait else "running"
    return {
        "kind": outcome.node_wait or ("step" if outcome.label and not actor else "ask"),
        "name": outcome.label or None,
        "actor": actor or None,
        "key": key or None,
        "condition": "stored" if outcome.size else under_way if is_running else "unfinished",
        **({"outcome": outcome.ending} if outcome.ending else {}),
        **({"failure": outcome.failure} if outcome.failure else {}),
        **({"error": outcome.error} if outcome.error else {}),
        "began": outcome.since or None,
        "seconds": outcome.took if outcome.size else None,
        "bytes": outcome.size,
        "topic": outcome.topic or None,
        "seq": outcome.seq,
        "keptBy": outcome.owner,
    }


@named("actor", "prefix", "after", "limit", "stuck", "whole", "firstRows", "labels", name="actor")
def read_keys(query: Document) -> tuple[StateRead, bool]:
    """Convert the query of GET /actor-keys. Also returns `whole`."""
    limit = str(query.get("limit") or 100)
    if not (limit.isascii() and limit.isdigit() and len(limit) < 20 and 1 <= int(limit) <= MAX_PAGE):
        raise InvalidRequest(f"limit={shown(limit)}: give a whole number from 1 to {MAX_PAGE}")
    which = "stuck" if optional(query, "stuck", switch) else "all"
    whole = bool(optional(query, "whole", switch))
    with_rows = whole and bool(optional(query, "firstRows", switch))
    fields = name_of(query), text_of(query, "prefix"), text_of(query, "after"), int(limit), which, whole, with_rows, True, labels_in(query)
    return StateRead("key_page", pack(fields)), whole


def keys_document(answer: bytes, whole: bool, as_lines: bool) -> Document:
    """Convert a page of keys. With `as_lines`, a usual key is only its exported line."""
    page, rows, showing = decode_keys_with_rows(answer)
    if page.refusal:
        raise InvalidRequest(page.refusal)
    keys: list[Document] = []
    for report in page.keys:
        if not whole:
            key = _summary(report)
            keys.append(key | shown_document(showing.get(key["key"])))
        elif as_lines and (line := usual_line(report)) is not None:
            keys.append({"line": line})
        else:
            key = _summary(report)
            keys.append(key | _contents(report) | _rows(report, rows.get(key["key"])) | shown_document(showing.get(key["key"])))
    return {"keys": keys, "next": page.next or None}


def errors_document(page: GroupPage) -> Document:
    """Convert the read `stuck_groups` to the answer of GET /actor-errors."""
    if page.refusal:
        raise InvalidRequest(page.refusal)
    groups = [
        {"cause": each.cause, "step": each.step or None, "count": each.count, "keys": [_summary(KeyReport(head)) for head in each.heads]}
        for each in page.groups
    ]
    return {"groups": groups, "next": page.next or None}


def _rows(report: KeyReport, pages: dict[str, RowPage] | None) -> Document:
    if report.head is None or not pages:
        return {}
    return {"rows": [rows_document(name, report.head.shelves[name], page) for name, page in pages.items()]}


def _summary(report: KeyReport) -> Document:
    """Describe a key that has rows. Times are Unix seconds."""
    head = report.head
    assert head is not None
    is_held = bool(head.retry_at) and needs_retry(head)
    summary: Document = {
        "key": head.key,
        "stateBytes": head.state_bytes if head.version else None,
        "timerCount": head.timers,
        "waiting": head.waiting,
        "node": report.node or None,
        "activeSince": report.granted_at or None,
        "failures": head.failures,
        "retryAt": (retry_time(head) or None) if head.retry_at and not is_held else None,
        "needsRetry": is_held,
        "reason": head.error or None,  # The field can't be named `error`, which marks a refusal.
        "waitsFor": _callees(report) if report.callees else [],
    }
    if head.shelves:
        summary["rowCount"] = sum(shelf.rows for shelf in head.shelves.values())
        summary["rowBytes"] = sum(shelf.size for shelf in head.shelves.values())
    if head.is_away:
        summary["away"] = True
    return summary


def _callees(report: KeyReport) -> list[Document]:
    return [{"actor": each.actor, "key": each.key or None, "method": each.method or None, "since": each.since} for each in report.callees]


def _contents(report: KeyReport) -> Document:
    state: Document = {"data": None if report.state is None else encode_base64(report.state)}
    if report.state == NO_STATE:
        state = {"data": None, "lost": True}
    return state | {"timers": [_timer(each) for each in report.timers], "nextTimer": report.next_timer or None}


def _timer(timer: Timer) -> Document:
    return {
        "name": timer.name,
        "due": timer.due / 1000,
        "every": timer.every / 1000 or None,
        "digest": timer.digest or None,
        "inMailbox": bool(timer.seq),
        **_calendar(timer),
        **_call(timer.data, timer.headers),
        **({"exact": timer.headers[EXACT_HEADER]} if timer.headers and EXACT_HEADER in timer.headers else {}),
        **({"unset": timer.headers[UNSET_HEADER]} if timer.headers and UNSET_HEADER in timer.headers else {}),
    }


def _calendar(timer: Timer) -> Document:
    expression, _, tz = cron_in(timer.headers).removeprefix("cron ").rpartition(" ")
    return {"cron": expression, "tz": tz, "planned": UNPLANNED_HEADER not in (timer.headers or ())} if expression else {}


def _call(data: bytes, headers: dict[str, str] | None) -> Document:
    method = method_in(headers)
    return {
        "method": method or None,
        "class": None if method else (headers or {}).get(CLASS_HEADER),
        "arguments": arguments_document(data) if method else None,
        "data": encode_base64(data),
    }


@named("actor", "key", "data", "bytes", "ifRevision", name="actor")
def _replace(document: Document) -> StateCommand:
    return _replacement(document, _whole_actor(document), "")


@named("actor", "key", "data", "bytes", "ifRevision", name="actor")
def _replace_key(document: Document) -> StateCommand:
    return _replacement(document, name_of(document), text_of(document, "key", required=True))


def _replacement(document: Document, name: str, key: str) -> StateCommand:
    state = _state(document)
    if (revision := document.get("ifRevision")) is None:
        return request(ChangeKey(name, key, state) if key else ReplaceState(name, state))
    if revision.__class__ is not int or not 0 <= revision <= 1 << 53:
        raise InvalidRequest(f"ifRevision={shown(revision)}: give the revision that `coterie actors show` prints")
    return request(CorrectState(name, key, state, revision))


def _replaced(applied: Applied) -> Document:
    if isinstance(result := decode_result(applied.result), Conflict):
        cause = "the state has changed since that revision, or a call with asks or steps is under way"
        raise RevisionConflict(f"{cause}; read it again, and repeat the correction, or pause the actor first", result.revision)
    return {"replaced": revision_of(applied) > 0}


@named("actor", "key", name="actor")
def _delete_key(document: Document) -> StateCommand:
    return request(ChangeKey(name_of(document), text_of(document, "key", required=True)))


def _state(document: Document) -> bytes:
    data = optional(document, "data", decode_base64) or b""
    raw = optional(document, "bytes", decode_base64)  # This field carries the state of a `ClusterActor[bytes]`.
    if raw is not None and data:
        raise InvalidRequest("the request has both data and bytes; give one of them")
    try:
        state = marked(compact_json(data)) if raw is None else raw
    except ValueError as error:
        raise InvalidRequest(f"data is not JSON: {error}; give the JSON of the new state in base64") from None
    if len(state) > MAX_DATA:
        raise PayloadTooLarge(f"the state has {len(state)} bytes, but an actor takes up to {MAX_DATA}; make it smaller")
    return state


def skip_document(step: Stepped) -> Document:
    answer: Document = {"skipped": next(iter(step.counts), None), "method": step.text.removesuffix(METHOD) or None}
    return answer | progress_document(step.progress) if step.counts else answer


def deleted_key_document(applied: Applied) -> Document:
    if isinstance(result := decode_result(applied.result), Stepped):
        return {"deleted": True, **skip_document(result)}
    return {"deleted": revision_of(applied) > 0}


def deleted_document(applied: Applied) -> Document:
    if isinstance(result := decode_result(applied.result), Counted):
        return {"deleted": False, "left": result.count}
    return {"deleted": revision_of(applied) > 0, "left": 0}


ACTOR_OPERATIONS: Final[dict[str, Operation]] = {
    "replace-actor": Operation(Role.OPERATE, _replace, _replaced, refusal_document),
    "replace-key": Operation(Role.OPERATE, _replace_key, _replaced, refusal_document),
    "delete-key": Operation(Role.OPERATE, _delete_key, deleted_key_document, refusal_document),
}

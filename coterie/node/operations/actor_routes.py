"""The routes with which operators inspect and repair actors.

HTTP and `ActorOperator` both send an `Operate`, so they share the checks and the audit line. `actor_calls` has the callers' loops.
"""

from __future__ import annotations

import base64
import json
import re
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, Overloaded, PayloadTooLarge
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, letter_document, optional, parse_object
from coterie.actors.management.shown_letters import MAX_LETTERS, MAX_SEQ
from coterie.actors.messages import Applied, ArchiveStatus
from coterie.actors.messages.requests import Operate
from coterie.actors.replication.publish_checks import check_name, check_timeout
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.arguments import switch
from coterie.actors.runtime.procedures import Procedure
from coterie.node.operations import actors_api, shown_calls, shown_history, shown_paths, shown_waits
from coterie.node.operations.actor_letters import letter_of_row
from coterie.node.operations.actors_api import actor_name, key_of, name_of, text_of
from coterie.node.operations.audit import log_act
from coterie.node.operations.key_import import import_document, import_request
from coterie.node.operations.shown_rows import bound_in, rows_document
from coterie.node.operations.state_api import revision_of
from coterie.proto.call_digests import call_digest
from coterie.proto.packing import pack
from coterie.proto.untrusted import decode_base64, dump_json, shown
from coterie.state.codec import decode_result
from coterie.state.commands import Command, Refused, Stepped
from coterie.state.durable import call_queries, error_queries, history_queries, path_queries, row_queries, wait_queries
from coterie.state.durable.commands import ChangeKey, DeleteActor, DismissLetters
from coterie.state.durable.key_queries import decode_key, decode_key_details
from coterie.state.durable.letter_queries import LetterList, decode_letters
from coterie.state.durable.messages import MAX_SIGNAL, METHOD, ticket_of
from coterie.state.durable.repairs import (
    AcceptPath,
    CancelMessage,
    ChangeLetters,
    DiscardImport,
    EraseMentions,
    EraseRows,
    EraseTraces,
    PauseActor,
    RetryActor,
    SignalMessage,
    SkipMessage,
    TrimRows,
)
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.user_rows import TOP, read_id
from coterie.state.messages import StateCommand, StateRead, request
from coterie.transport.json_text import compact_json

# All times are in seconds.
BATCHES_END: Final = 0.25  # This is five times `BATCH_TIME`, for which a process may keep handled messages before it commits them.
ORDER_ARRIVES: Final = 0.5  # The long polls of all processes get this long to return.
SKIP_PATIENCE: Final = 3.0
SWEEP_TIME: Final = 1.0  # One request sweeps rows for this long.
DISCARD_STEP: Final = 1024  # One command discards this many letters. Closing a letter takes less time than requeueing it.
SEARCH_STEP: Final = 1024  # One command searches this many rows for an erased key.
SEARCH_PLACE: Final = re.compile(r"([0-9a-f]{2}){1,512}")  # This pattern matches a value of `EraseMentions.after`.
MESSAGE_ID: Final = re.compile(r"[0-9]{1,20}-[0-9]{1,20}")  # This pattern matches a result of `id_of_message`.
PATH_ID: Final = re.compile(r"[0-9a-f]{12}")  # This pattern matches a `Departed.id`.
JOURNAL_ROW: Final = re.compile(r"([0-9a-f]{80})?")  # This pattern matches a `JournalRow`.
WAIT_ROW: Final = re.compile(r"([0-9a-f]{2}){0,64}")  # This pattern matches an `OpenWait.row`.
REPLAY_QUERIES: Final = (path_queries.PATCHES, "key_details", "adopted_journal", "answers", row_queries.QUERY)


class Archive(NamedTuple):
    """This node's archive, which outlasts an erasure.

    Attributes:
        url: The setting `archive`.
        keep: Returns the seconds of `archive_keep`.
        ask_status: Asks for the `ClusterStatus`, since only the leader knows the lineages.
    """

    url: str
    keep: Callable[[], float]
    ask_status: Callable[[], LightFuture]


class Node:
    """The node, as one request uses it.

    Attributes:
        first: The first command that the request has sent, for its audit line.
    """

    def __init__(
        self, letter_topic: str, ask: Callable[[StateCommand | StateRead], LightFuture], timeout: float | None, archive: Archive | None
    ) -> None:
        self.letter_topic = letter_topic
        self.archive = archive
        self._ask = ask
        self._timeout = timeout
        self.first: StateCommand | None = None

    def read(self, query: StateRead) -> LightFuture:
        return self._ask(StateRead(query.op, query.data, timeout=self._timeout))

    def send(self, command: StateCommand) -> LightFuture:
        command.timeout = self._timeout
        self.first = self.first or command
        return self._ask(command)

    def step(self, command: Command) -> Procedure[Stepped]:
        applied: Applied = yield self.send(request(command))
        result = decode_result(applied.result)
        if isinstance(result, Refused):
            raise actors_api.refusal(result.text)
        assert isinstance(result, Stepped)
        return result

    def letters(self, name: str, key: str = "", method: str = "", after: int = 0, most: int = 1) -> Procedure[LetterList]:
        found = decode_letters((yield self.read(StateRead("open_letters", pack((name, key, method, after, most))))))
        if found.refusal:
            raise InvalidRequest(found.refusal)
        return found


def operate(
    node_id: str,
    letter_topic: str,
    ask: Callable[[StateCommand | StateRead], LightFuture],
    message: Operate,
    archive: Archive | None = None,
) -> Procedure[bytes]:
    """Carry out a request, and log it if it may have changed something."""
    route = (READS | CHANGES).get(message.route) if isinstance(message.route, str) else None
    if route is None or not isinstance(message.fields, bytes):
        raise InvalidRequest(f"this node has no route {message.route!r:.80} with such fields; upgrade the nodes before their clients")
    node = Node(letter_topic, ask, None if message.timeout is None else check_timeout(message.timeout, 0.0), archive)
    try:
        answer = yield from route(node, parse_object(message.fields))
    except Exception as error:
        # The failed request is logged, because it may have taken effect.
        log_act(node_id, message.route, node.first, message.by, {"error": str(error)})
        raise
    log_act(node_id, message.route, node.first, message.by, answer)
    if route is _keys:  # msgspec writes a long page several times as fast. The hook converts `Base64`.
        return msgspec.json.encode(answer, enc_hook=str)
    return dump_json(answer)


def _fields(document: Document, *names: str) -> Document:
    return named("actor", *names, name="actor")(lambda fields: fields)(document)


def _whole(fields: Document, field: str, default: int, least: int = 0, most: int = MAX_SEQ) -> int:
    """Return a number of a body or of a query."""
    value = fields.get(field)
    if value is None:
        return default
    text = str(value)
    if not (text.isascii() and text.isdigit() and len(text) < 20 and least <= int(text) <= most):
        raise InvalidRequest(f"{field}={shown(value)}: give a whole number from {least} to {most}")
    return int(text)


# -- states -------------------------------------------------------------------------------------------------------------------------


def _state(node: Node, query: Document) -> Procedure[Document]:
    name = actor_name(query)
    return actors_api.state_document(name, (yield node.read(StateRead("actor", pack([name])))))


def _keys(node: Node, query: Document) -> Procedure[Document]:
    read, whole = actors_api.read_keys(query)
    as_lines = bool(optional(_fields(query, "asLines"), "asLines", switch))
    page = actors_api.keys_document((yield node.read(read)), whole, as_lines)
    if whole and not optional(_fields(query, "knowsRows"), "knowsRows", switch) and any("rowCount" in key for key in page["keys"]):
        remedy = "use `coterie actors export`, or pass knowsRows=true and read /actor-rows"
        raise InvalidRequest(f"some keys have rows, which this export would leave out; {remedy}")
    # The export of 0.11.0 would drop these fields without a word.
    shows = whole and any("shown" in key or "labels" in key for key in page["keys"])
    if shows and not optional(_fields(query, "knowsShown"), "knowsShown", switch):
        remedy = "use `coterie actors export` of 0.12.0 or later, or pass knowsShown=true"
        raise InvalidRequest(f"some keys have shown values or labels, which this export would leave out; {remedy}")
    return page


def _key(node: Node, query: Document) -> Procedure[Document]:
    return actors_api.key_document((yield node.read(actors_api.read_key(query))))


def _rows(node: Node, query: Document) -> Procedure[Document]:
    fields = _fields(query, "key", "rows", "after", "before", "limit", "reverse")
    name = text_of(fields, "rows", required=True)
    limit = _whole(fields, "limit", 100, 1, row_queries.PAGE_ROWS)
    page = yield from _row_page(node, fields, row_queries.RowRange(name, high=b"\0"))  # This reads no row, only the type of the ids.
    if (shelf := page.shelves.get(name)) is not None:
        after = bound_in(fields, "after", shelf)
        low = b"" if after is None else after + b"\0"
        high = bound_in(fields, "before", shelf) or TOP
        page = yield from _row_page(node, fields, row_queries.RowRange(name, low, high, limit, bool(optional(fields, "reverse", switch))))
    if name not in page.shelves:
        return {"name": name, "count": 0, "edition": None, "items": [], "more": False, "next": None}
    return rows_document(name, page.shelves[name], page)


def _row_page(node: Node, fields: Document, wanted: row_queries.RowRange) -> Procedure[row_queries.RowPage]:
    query = row_queries.RowQuery(name_of(fields), text_of(fields, "key", required=True), wanted)
    page = row_queries.decode_row_page((yield node.read(StateRead(row_queries.QUERY, msgspec.msgpack.encode(query)))))
    if page.refusal:
        raise actors_api.refusal(page.refusal)
    return page


def _history(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "limit", *shown_history.FIELDS, *shown_history.SEARCH_FIELDS)
    query = shown_history.history_query(fields, _whole(fields, "limit", 100, 1, history_queries.PAGE_RECORDS), time.time())
    page = history_queries.decode_history_page((yield node.read(StateRead(history_queries.QUERY, msgspec.msgpack.encode(query)))))
    if page.refusal:
        raise actors_api.refusal(page.refusal)
    return shown_history.history_document(page)


def _calls(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "limit", "contains")
    limit = _whole(fields, "limit", 20, 1, call_queries.MAX_CALLS)
    query = call_queries.CallQuery(name_of(fields), key_of(fields), limit, text_of(fields, "contains"))
    page = call_queries.decode_calls((yield node.read(StateRead(call_queries.CALLS, pack(query)))))
    if page.refusal:
        raise actors_api.refusal(page.refusal)
    return shown_calls.calls_document(page, time.time())


def _errors(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "after")
    answer = yield node.read(StateRead(error_queries.QUERY, pack((name_of(fields), text_of(fields, "after")))))
    return actors_api.errors_document(error_queries.decode_groups(answer))


def _waits(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "after", "limit")
    if not WAIT_ROW.fullmatch(after := text_of(fields, "after")):
        raise InvalidRequest(f"after={shown(after)}: give the `next` of the previous answer")
    limit = _whole(fields, "limit", 100, 1, wait_queries.MAX_WAITS)
    query = wait_queries.WaitQuery(name_of(fields), key_of(fields), most=limit, after=bytes.fromhex(after))
    page = wait_queries.decode_waits((yield node.read(StateRead(wait_queries.PAGE, pack(query)))))
    if page.refusal:
        raise actors_api.refusal(page.refusal)
    return shown_waits.waits_document(page, time.time())


def _methods(node: Node, query: Document) -> Procedure[Document]:
    name = actor_name(query)
    tallies = call_queries.decode_methods((yield node.read(StateRead(call_queries.METHODS, pack(call_queries.CallQuery(name))))))
    if tallies is None:
        raise InvalidRequest(unknown_actor(name))
    return shown_calls.methods_document(tallies, time.time())


def _import(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "data", "overwrite", "dropRows", "importId", "discard")
    if optional(fields, "discard", switch):
        command = DiscardImport(name_of(fields), check_name("importId", fields.get("importId")))
        while (after := (yield from node.step(command)).next) is not None:
            command = command._replace(after=str(after))
        return {"discarded": True}
    lines = optional(fields, "data", decode_base64) or b""
    overwrite = bool(optional(fields, "overwrite", switch))
    drop_rows = bool(optional(fields, "dropRows", switch))
    stamp = None if fields.get("importId") is None else check_name("importId", fields["importId"])
    answer = import_document((yield node.send(import_request(name_of(fields), lines, overwrite, drop_rows, stamp))))
    if overwrite and answer["kept"] and stamp is None:
        cause = f"some keys ({len(answer['kept'])}) have rows, which their lines don't mention, so they were not overwritten"
        raise InvalidRequest(f"{cause}; use `coterie actors import`, which names them, or pass dropRows to delete their rows")
    return answer


def _trim(node: Node, document: Document) -> Procedure[Document]:
    """Take one step. Its answer has the bounds of the next one."""
    fields = _fields(document, "key", "rows", "after", "before")
    name = text_of(fields, "rows", required=True)
    if fields.get("after") is None and fields.get("before") is None:
        raise InvalidRequest("the range has no bound, so it would have all rows; give after, before or both")
    page = yield from _row_page(node, fields, row_queries.RowRange(name, high=b"\0"))  # This reads no row, only the type of the ids.
    if (shelf := page.shelves.get(name)) is None:
        raise InvalidRequest(f"this key has no rows {name!r:.80}; `coterie actors show` lists their names")
    after, before = (None if (row := bound_in(fields, field, shelf)) is None else read_id(row) for field in ("after", "before"))
    if isinstance(after, int) or isinstance(before, int):
        # The range ends with the present rows, or else a key that keeps appending could make the steps go on for ever.
        end = shelf.last + 1
        if end < 1 << 63:
            before = end if before is None else min(int(before), end)
    step = yield from node.step(TrimRows(name_of(fields), text_of(fields, "key", required=True), name, after, before))
    return {"deleted": step.counts["deleted"], "next": _as_text(step.next), "before": _as_text(before)}


def _as_text(row: int | str | None) -> str | None:
    return None if row is None else str(row)  # JSON would round a large number.


def _one_command(operation: Operation, node: Node, document: Document) -> Procedure[Document]:
    return operation.answer((yield node.send(operation.parse(document))))


def _delete(node: Node, document: Document) -> Procedure[Document]:
    command = DeleteActor(actor_name(document))
    applied: Applied = yield node.send(request(command._replace(history="some")))
    if not isinstance(decode_result(applied.result), Stepped):
        return actors_api.deleted_document(applied)
    return actors_api.deleted_document((yield node.send(request(command._replace(history="rest")))))


def _erase(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "stepwise", "after")
    is_stepwise = optional(fields, "stepwise", switch)
    name = name_of(fields)
    key = text_of(fields, "key", required=True)
    after = fields.get("after")
    if after is not None and not (isinstance(after, str) and SEARCH_PLACE.fullmatch(after)):
        raise InvalidRequest("after: give the `next` of the previous answer")
    try:
        answer = {} if after else (yield from _erase_key(node, name, key))
        answer |= yield from _erase_mentions(node, EraseMentions(name, key, after or "", SEARCH_STEP), bool(is_stepwise))
        while not after and (yield from _erase_rows(node, {"actor": name, "key": key}))["rowsLeft"]:
            if is_stepwise:
                return answer | {"rowsLeft": True}
        return answer
    except Indeterminate as error:
        raise Indeterminate(f"the erasure may be incomplete, so repeat it on a healthy node; it stopped at this step: {error}") from error


def _erase_key(node: Node, name: str, key: str) -> Procedure[Document]:
    # This step changes nothing. A node that can't apply commands fails here, before the key is gone.
    yield from node.step(ChangeLetters(name, "erase", 0, key=key))
    deleted = actors_api.deleted_key_document((yield node.send(request(ChangeKey(name, key)))))
    letters = yield from _all_steps(node, ChangeLetters(name, "erase", MAX_SEQ, key=key, most=DISCARD_STEP))
    yield from _all_steps(node, EraseTraces(name, key, letters=node.letter_topic))
    head = decode_key((yield node.read(StateRead("key", pack((name, key, False)))))).head
    answer = deleted | {"letters": letters, "waiting": 0 if head is None else head.waiting}
    if node.archive is not None:
        answer["archive"] = yield from _kept_in_archive(node.archive)
    return answer


def _kept_in_archive(archive: Archive) -> Procedure[Document]:
    """Describe where an erased key stays. `otherLineages` is None if unknown."""
    try:
        status: ArchiveStatus | None = (yield archive.ask_status()).archive
    except CoterieError:  # The key is erased all the same.
        status = None
    lineages = None
    if status is not None and status.lineage and status.url.rstrip("/") == archive.url.rstrip("/"):
        lineages = list(status.other_lineages)
    return {"url": archive.url, "keepSeconds": archive.keep(), "otherLineages": lineages}


def _erase_mentions(node: Node, command: EraseMentions, is_stepwise: bool) -> Procedure[Document]:
    """Erase a key from the data of other actors, and count what remains there."""
    remaining: Counter[str] = Counter()
    until = time.monotonic() + SWEEP_TIME
    while True:
        step = yield from node.step(command)
        remaining.update(step.counts)
        if step.next is None or (is_stepwise and time.monotonic() > until):
            return {field: value for field, value in (("remaining", dict(remaining)), ("next", step.next)) if value}
        command = command._replace(after=str(step.next))


def _erase_rows(node: Node, document: Document) -> Procedure[Document]:
    """Sweep the deleted and the staged rows of a key for a while."""
    fields = _fields(document, "key")
    command = EraseRows(name_of(fields), text_of(fields, "key", required=True))
    details = decode_key_details((yield node.read(actors_api.read_key(fields))))
    if details.report.refusal:
        raise actors_api.refusal(details.report.refusal)
    until = time.monotonic() + SWEEP_TIME
    # A key without rows needs no command.
    while details.has_remains and (yield from node.step(command)).next is not None:
        if time.monotonic() > until:
            return {"rowsLeft": True}
    return {"rowsLeft": False}


def _all_steps(node: Node, command: ChangeLetters | EraseTraces) -> Procedure[int]:
    count = 0
    while True:
        step = yield from node.step(command)
        count += sum(step.counts.values())
        if step.next is None:
            return count
        command = command._replace(after=int(step.next))


# -- letters ------------------------------------------------------------------------------------------------------------------------


def _method(fields: Document) -> str:
    method = text_of(fields, "method", required=fields.get("method") is not None)
    if method == METHOD:  # The bare suffix "()" would match every letter.
        raise InvalidRequest(f"method={method!r}: give the name of a method")
    return method


def _letters(node: Node, query: Document) -> Procedure[Document]:
    fields = _fields(query, "key", "method", "after", "limit")
    limit = _whole(fields, "limit", 100, 1, MAX_LETTERS)
    key = key_of(fields)
    method = _method(fields)
    found = yield from node.letters(name_of(fields), key, method, _whole(fields, "after", 0), MAX_LETTERS if key or method else limit)
    return {
        "letters": [{"id": row.id} | letter_document(letter) for row in found.letters[:limit] if (letter := letter_of_row(row))],
        "next": found.letters[limit - 1].id if len(found.letters) > limit else found.next,
        "total": found.total,
        "unkept": found.unkept,
        "lastId": found.last_id,
    }


def _selection(node: Node, fields: Document, action: Literal["requeue", "afresh", "dismiss"]) -> Procedure[tuple[ChangeLetters, int]]:
    """Return the command, and the number of all open letters.

    Without open letters, callers don't send it.
    """
    name = name_of(fields)
    found = yield from node.letters(name)
    through = _whole(fields, "through", found.last_id)
    return ChangeLetters(name, action, through, _whole(fields, "after", 0), key_of(fields), _method(fields)), found.total


def _requeue(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "method", "afresh", "after", "through")
    command, total = yield from _selection(node, fields, "afresh" if optional(fields, "afresh", switch) else "requeue")
    step = (yield from node.step(command)) if total else Stepped({})
    counts = {name: step.counts.get(name, 0) for name in ("requeued", "outdated", "refused")}
    return {**counts, "notice": step.text or None, "next": step.next, "through": command.through}


def _dismiss(node: Node, document: Document) -> Procedure[Document]:
    """Take one step if the request has `after`, and otherwise all."""
    fields = _fields(document, "key", "method", "after", "through", "onlyListed")
    only_listed = optional(fields, "onlyListed", switch)
    command, total = yield from _selection(node, fields, "dismiss")
    command = command._replace(most=DISCARD_STEP)
    is_step = fields.get("after") is not None
    if not total:
        step = Stepped({})
    elif is_step:
        step = yield from node.step(command)
    else:
        step = Stepped({"dismissed": (yield from _all_steps(node, command))})
    count = step.counts.get("dismissed", 0)
    answer: Document = {"dismissed": count > 0}
    if step.next is None and not (command.key or command.method or only_listed):
        answer["dismissed"] |= revision_of((yield node.send(request(DismissLetters(command.actor))))) > 0
    return answer | {"count": count, "total": total, "next": step.next, "through": command.through} if is_step else answer


# -- messages -----------------------------------------------------------------------------------------------------------------------


def _retry(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "after")
    step = yield from node.step(RetryActor(name_of(fields), key_of(fields), text_of(fields, "after")))
    return {"retried": step.counts["retried"], "next": step.next}


def _skip(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "message")
    if fields.get("message") is not None:
        raise InvalidRequest("message: this route skips the first message, whichever that is; use /skip-named-message")
    return _skip_first(node, SkipMessage(name_of(fields), key_of(fields)))


def _skip_named(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "message")
    return _skip_first(node, SkipMessage(name_of(fields), key_of(fields), _shown_id(fields)))


def _shown_id(fields: Document) -> str:
    message = fields.get("message")
    if not (isinstance(message, str) and MESSAGE_ID.fullmatch(message)):
        raise InvalidRequest(f"message={shown(message)}: give the id that `coterie actors show` prints, such as '7-120'")
    return message


def _skip_first(node: Node, command: SkipMessage) -> Procedure[Document]:
    yield BATCHES_END  # Without this pause, the first message might be one that has succeeded before the one that hangs.
    until = time.monotonic() + SKIP_PATIENCE
    # An error ends this loop, since a repeat after an unknown outcome could skip a second message.
    while "sending" in (step := (yield from node.step(command))).counts:
        if time.monotonic() > until:
            raise Overloaded("nothing was skipped: no message waits, but the actor keeps sending; pause it, skip again, and resume it")
        yield 0.01
    return actors_api.skip_document(step)


def _cancel(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "message", "messageId")
    return _reach_message(node, fields, CancelMessage(name_of(fields), key_of(fields)))


def _signal(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "message", "messageId", "signal", "data", "id")
    name = check_name("signal", fields.get("signal"))
    try:
        data = compact_json(optional(fields, "data", decode_base64) or b"")
        digest = call_digest(json.dumps(json.loads(data), sort_keys=True).encode())
    except ValueError as error:
        raise InvalidRequest(f"data is not JSON: {error}; give the JSON of the signal's value in base64") from None
    if len(data) > MAX_SIGNAL:
        raise PayloadTooLarge(f"the value has {len(data):,} bytes, and the limit is {MAX_SIGNAL:,}; send an id in place of the data")
    signal_id = "" if fields.get("id") in (None, "") else check_name("id", fields["id"])
    return _reach_message(node, fields, SignalMessage(name_of(fields), key_of(fields), name, data, digest=digest, id=signal_id))


def _reach_message[Search: (CancelMessage, SignalMessage)](node: Node, fields: Document, command: Search) -> Procedure[Document]:
    if (fields.get("message") is None) == (fields.get("messageId") is None):
        raise InvalidRequest("name the message once: by the message id of its sender, or by the id that `coterie actors show` prints")
    if fields.get("message") is None:
        command = command._replace(ticket=ticket_of(command.actor, check_name("messageId", fields["messageId"]), command.key))
    else:
        command = command._replace(message=_shown_id(fields))
    while (step := (yield from node.step(command))).next is not None:
        command = command._replace(after=int(step.next))
    return {"outcome": step.text}


def _pause(is_paused: bool, node: Node, document: Document) -> Procedure[Document]:
    changed = revision_of((yield node.send(request(PauseActor(actor_name(document), is_paused))))) > 0
    if is_paused:
        yield ORDER_ARRIVES
    return {"paused": is_paused, "changed": changed}


# -- the paths of messages ----------------------------------------------------------------------------------------------------------


def _journal_row(fields: Document) -> str:
    if not JOURNAL_ROW.fullmatch(after := text_of(fields, "after")):
        raise InvalidRequest(f"after={shown(after)}: give the `next` of the previous answer")
    return after


def _path_page(node: Node, op: str, query: path_queries.PathQuery) -> Procedure[path_queries.PathPage]:
    page = path_queries.decode_path_page((yield node.read(StateRead(op, pack(query)))))
    if page.refusal:
        raise actors_api.refusal(page.refusal)
    return page


def _paths(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "key", "after")
    query = path_queries.PathQuery(name_of(fields), key_of(fields), _journal_row(fields))
    return shown_paths.paths_document((yield from _path_page(node, path_queries.PATHS, query)))


def _patches(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "patch", "marked", "key", "after")
    patch = check_name("patch", fields.get("patch"))
    query = path_queries.PathQuery(name_of(fields), key_of(fields), _journal_row(fields), patch, bool(optional(fields, "marked", switch)))
    return shown_paths.patches_document((yield from _path_page(node, path_queries.PATCHES, query)))


def _replay(node: Node, document: Document) -> Procedure[Document]:
    """Pass on a read of `coterie actors verify`, which decodes it as a worker does."""
    fields = _fields(document, "query", "data")
    if (query := fields.get("query")) not in REPLAY_QUERIES:
        raise InvalidRequest(f"query={shown(query)}: give one of {', '.join(REPLAY_QUERIES)}")
    try:
        data = decode_base64(str(fields.get("data")))
    except ValueError:
        raise InvalidRequest("data: give the query's arguments in base64") from None
    answer: bytes = yield node.read(StateRead(query, data))
    return {"data": base64.b64encode(answer).decode()}


def _accept(node: Node, document: Document) -> Procedure[Document]:
    fields = _fields(document, "path", "key", "after")
    path = fields.get("path")
    if not (isinstance(path, str) and PATH_ID.fullmatch(path)):
        raise InvalidRequest(f"path={shown(path)}: give the id that `coterie actors paths` prints, such as '3f9c01b27a64'")
    step = yield from node.step(AcceptPath(name_of(fields), path, key_of(fields), _journal_row(fields)))
    return {"accepted": step.counts["accepted"], "next": step.next}


Route = Callable[[Node, Document], Procedure[Document]]
READS: Final[dict[str, Route]] = {
    "actor-state": _state,
    "actor-keys": _keys,
    "actor-key": _key,
    "actor-rows": _rows,
    "actor-history": _history,
    "actor-letters": _letters,
    "actor-calls": _calls,
    "actor-errors": _errors,
    "actor-waits": _waits,
    "actor-methods": _methods,
    "actor-paths": _paths,
    "actor-patches": _patches,
    "actor-replay": _replay,
}
TOTALS: Final = ("actor-methods",)  # These reads return no keys or values, so HTTP allows them to the role `read`.
CHANGES: Final[dict[str, Route]] = {
    **{name: partial(_one_command, operation) for name, operation in actors_api.ACTOR_OPERATIONS.items()},
    "delete-actor": _delete,
    "import-keys": _import,
    "erase-key": _erase,
    "erase-rows": _erase_rows,
    "trim-rows": _trim,
    "requeue-letters": _requeue,
    "dismiss-letters": _dismiss,
    "retry-actor": _retry,
    "skip-message": _skip,
    "skip-named-message": _skip_named,
    "cancel-message": _cancel,
    "signal-message": _signal,
    "accept-path": _accept,
    "pause-actor": partial(_pause, True),
    "resume-actor": partial(_pause, False),
}

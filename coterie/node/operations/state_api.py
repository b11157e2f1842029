"""Converts between JSON documents and messages for the maps and locks API.

A value is JSON in the field `value`, or base64 in the field `data` if it is not JSON.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgpack
import pykka

from coterie.actors.errors import InvalidRequest, RevisionConflict
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, optional, refusal_document
from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import LONGEST, seconds
from coterie.proto.packing import pack
from coterie.proto.untrusted import decode_base64, dump_json, encode_base64, shown
from coterie.state.codec import decode_result
from coterie.state.commands import BreakLock, Conflict, Delete, Done, PutKey, Refused, Result
from coterie.state.messages import MapChanges, StateCommand, StateRead, request
from coterie.transport.tokens import Role


def _text(document: Mapping[str, Any], field: str) -> str:
    text = document.get(field)
    if not isinstance(text, str) or not text:
        raise InvalidRequest(f"{field}={shown(text)}: give its name")
    return text


def _number(document: Mapping[str, Any], field: str) -> int | None:
    number = document.get(field)
    if number is not None and number.__class__ is not int:
        raise InvalidRequest(f"{field}={shown(number)}: give a whole number")
    return number


# -- maps -------------------------------------------------------------------------------------------------------------------------


@named("map", "key", "value", "data", "ifRevision", "ttl", name="map")
def _put(document: Document) -> StateCommand:
    value, ttl = _value(document), optional(document, "ttl", seconds)
    return request(PutKey(_text(document, "map"), _text(document, "key"), value, _number(document, "ifRevision"), ttl))


def _value(document: Document) -> bytes:
    if "value" not in document:
        if not isinstance(document.get("data"), str):
            raise InvalidRequest("value: give the value of the key, as JSON, or its bytes in base64 as data")
        return optional(document, "data", decode_base64) or b""
    if document.get("data") is not None:
        raise InvalidRequest("value and data: give only one of them")
    try:
        return json.dumps(document["value"], ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:
        raise InvalidRequest("value: it is not valid Unicode; remove the lone surrogates") from None
    except ValueError:
        raise InvalidRequest("value: a number is too large for JSON") from None


@named("map", "key", "ifRevision", name="map")
def _delete(document: Document) -> StateCommand:
    return request(Delete(_text(document, "map"), _text(document, "key"), _number(document, "ifRevision")))


def revision_of(applied: Applied) -> int:
    """Return the new revision, or 0 if nothing has changed."""
    result: Result = decode_result(applied.result)
    if isinstance(result, Conflict):
        now = f"has revision {result.revision}" if result.revision else "is absent"
        raise RevisionConflict(f"the key {now}; read it again, and repeat the change", result.revision)
    if isinstance(result, Refused):
        raise InvalidRequest(result.text)
    assert isinstance(result, Done)
    return result.revision


@named("map", "prefix", name="map")
def read_map(query: Mapping[str, str]) -> StateRead:
    """Convert the query of GET /map, with the fields `map` and `prefix`."""
    return StateRead("items", pack((_text(query, "map"), query.get("prefix", ""))))


def map_body(answer: bytes) -> bytes:
    """Convert the answer to the body of GET /map.

    We convert item by item, because no other thread can run during a call of msgpack or `json`.
    """
    unpacker = msgpack.Unpacker(max_buffer_size=0)
    unpacker.feed(answer)
    items = []
    for _ in range(unpacker.read_array_header()):
        key, (value, revision, ttl) = unpacker.unpack()
        items.append(dump_json(_item(key, value, revision) | ({"ttl": ttl} if ttl else {})))
    return b'{"items":[%b]}\n' % b",".join(items)


def _item(key: str, value: bytes, revision: int) -> Document:
    try:
        shown_value: Document = {"value": json.loads(value)}
    except ValueError, RecursionError:
        shown_value = {"data": encode_base64(value)}
    return {"key": key, **shown_value, "revision": revision}


READ_MAPS: Final = StateRead("maps", pack((False,)))
READ_LOCKS: Final = StateRead("locks", pack((False, True)))


def maps_document(answer: bytes) -> Document:
    return {"maps": [{"map": name, "keys": keys} for name, keys in sorted(msgpack.unpackb(answer).items())]}


def changes_lines(changes: MapChanges) -> Iterator[bytes]:
    """Convert changes to the lines of GET /map-changes."""
    if changes.snapshot:
        items = b",".join([dump_json(_item(key, value or b"", revision)) for key, value, revision, _ in changes.changes])
        yield b'{"event":"snapshot","items":[%b],"revision":%d}\n' % (items, changes.revision)
        return
    for key, value, revision, expired in changes.changes:
        if value is not None:
            document = {"event": "put", **_item(key, value, revision)}
        else:
            document = {"event": "expired" if expired else "deleted", "key": key, "revision": revision}
        yield dump_json(document) + b"\n"


class MapStream:
    """The changes of a map for one HTTP client.

    The node sends further changes only after the client has taken the previous ones.
    """

    missed = 0

    def __init__(self, on_close: Callable[[MapStream], object]) -> None:
        self._on_close = on_close
        self._waiting: tuple[MapChanges, LightFuture] | None = None
        self._closed = threading.Event()
        self._wake: Callable[[], object] = lambda: None

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def on_change(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        wake()

    def get(self, timeout: float | None = None) -> MapChanges | None:
        """Return the next changes, or None if there are none now. Never blocks."""
        waiting, self._waiting = self._waiting, None
        if waiting is None:
            return None
        waiting[1].set(None)
        return waiting[0]

    def end(self) -> None:
        self._closed.set()
        self._wake()

    def close(self) -> None:
        self.end()
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            waiting[1].fail(pykka.ActorDeadError("the client has disconnected"))
        self._on_close(self)

    # The node treats this stream like an actor reference, and calls these two methods.

    def ask(self, message: MapChanges, block: bool = False) -> LightFuture:
        answer = LightFuture()
        if self.closed:
            answer.fail(pykka.ActorDeadError("the client has disconnected"))
        else:
            self._waiting = message, answer
            self._wake()
        return answer

    def is_alive(self) -> bool:
        return not self.closed


# -- locks ------------------------------------------------------------------------------------------------------------------------


@named("lock", "token", name="lock")
def _break(document: Document) -> StateCommand:
    return request(BreakLock(_text(document, "lock"), _number(document, "token") or 0, int(time.time() * 1000)))


def locks_document(answer: bytes) -> Document:
    """Convert the locks to the answer of GET /locks. `since` is in Unix seconds."""
    locks = []
    for name, places in sorted(msgpack.unpackb(answer).items()):
        (node, process, _, ttl, _, token, since, *timing), *queue = places
        waiting = [{"node": place[0], "process": place[1]} for place in queue]
        timeout = timing[0] if timing and timing[0] < LONGEST else None  # A waiter without a timeout claims the longest timeout.
        holder = {"node": node, "process": process, "token": token, "since": since / 1000, "ttl": ttl, "timeout": timeout}
        locks.append({"lock": name, **holder, "queue": waiting})
    return {"locks": locks}


STATE_OPERATIONS: Final[dict[str, Operation]] = {
    "map-put": Operation(Role.OPERATE, _put, lambda applied: {"revision": revision_of(applied)}, refusal_document),
    "map-delete": Operation(Role.OPERATE, _delete, lambda applied: {"deleted": revision_of(applied) > 0}, refusal_document),
    "break-lock": Operation(Role.OPERATE, _break, lambda applied: {"broken": revision_of(applied) > 0}, refusal_document),
}

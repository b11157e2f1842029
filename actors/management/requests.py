"""Converts between JSON documents and messages of the management API.

Field names are the same as in go-cluster. On its routes we ignore unknown fields and the case of names, like Go's decoder.
`field_names` has the stricter rules of our own routes. Everywhere, `null` counts as a missing field.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from types import UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import attrs
from google.protobuf.message import Message

from coterie.actors.errors import InvalidRequest, NotDelivered, NotLeader
from coterie.actors.management.failures import kind_of, to_coterie_error
from coterie.actors.management.field_names import named
from coterie.actors.management.shown_letters import NotRequeued
from coterie.actors.messages import (
    Acks,
    Applied,
    Apply,
    ClusterStatus,
    Consistency,
    DeadLetter,
    DeadLetters,
    DeleteTopics,
    Join,
    Leave,
    LetterPage,
    Publish,
    Published,
    Read,
    Requeue,
    Retention,
    SetRetention,
    Status,
    TransferLeadership,
    Write,
)
from coterie.actors.raft.messages import RaftReport
from coterie.actors.runtime import arguments
from coterie.actors.runtime.durations import age_seconds, known_seconds
from coterie.proto import cluster_json
from coterie.proto.call_digests import call_digest
from coterie.proto.errors import WireError
from coterie.proto.generated import client_pb2 as client
from coterie.proto.generated import cluster_pb2 as cluster
from coterie.proto.generated import node_pb2 as node
from coterie.proto.record_batch import digest_header
from coterie.proto.shown_arguments import arguments_document
from coterie.proto.untrusted import dump_json, encode_base64, json_type, shown
from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError
from coterie.transport.tokens import Role

MAX_ID: Final = 128
MAX_TOPIC: Final = 255
MAX_OP: Final = 1024

Document = dict[str, Any]


class Operation(NamedTuple):
    """A POST endpoint.

    Attributes:
        role: The lowest role that may call the endpoint.
        parse: Converts a JSON object to a message. Raises InvalidRequest.
        answer, refuse: Convert the reply, or the error, to a JSON object.
    """

    role: Role
    parse: Callable[[Document], Any]
    answer: Callable[[Any], Document]
    refuse: Callable[[BaseException], Document]


def parse_object(body: bytes) -> Document:
    """Decode a JSON object. Raises InvalidRequest."""
    try:
        return cluster_json.parse_object(body)
    except WireError as error:
        raise InvalidRequest(f"bad request: {error}") from None


def _parser(kind: type[Message]) -> Callable[[Document], Any]:
    """Return a function that converts a JSON object to a message for the cluster.

    Args:
        kind: The protobuf request with the same fields.
    """

    def parse(document: Document) -> Any:
        try:
            request = cluster_json.from_document(kind, document)
        except WireError as error:
            raise InvalidRequest(str(error)) from None
        return to_message(request)

    return parse


def to_message(request: Message) -> Any:
    """Convert a protobuf request to a message for the cluster. Raises InvalidRequest."""
    match request:
        case cluster.GetStatusRequest():
            return Status()
        case cluster.JoinRequest():
            return Join(check_id(request.id), check_raft_addr(request.raft_addr) if request.raft_addr else "")
        case cluster.LeaveRequest():
            return Leave(check_id(request.id))
        case node.TransferRequest():
            return TransferLeadership(check_id(request.id) if request.id else None)
        case cluster.AppWriteRequest():
            return Write(check_op(request.op), request.data)
        case cluster.AppSyncRequest():
            return Publish(check_topic(request.topic), request.data)
        case client.PublishRequest():
            digest = digest_header(call_digest(request.data)) if request.message_id else {}
            return Publish(
                check_topic(request.topic),
                request.data,
                acks=_check_acks(request.acks),
                message_id=request.message_id or None,
                headers=dict(request.headers) | digest or None,
            )
        case client.ApplyRequest():  # The node checks the session and the number.
            number = request.number if request.HasField("number") else None
            return Apply(check_op(request.op), request.data, request.session or None, number)
        case client.ClientReadRequest():
            return Read(check_op(request.op), request.data, consistency=_check_consistency(request.consistency))
    raise TypeError(f"no message for {type(request).__name__}")


def check_id(text: str) -> str:
    """Check the id of a node. Raises InvalidRequest."""
    if not text:
        raise InvalidRequest("id='': give the id of a node")
    if len(text.encode()) > MAX_ID or any(ord(c) < 32 or ord(c) == 127 for c in text):
        raise InvalidRequest(f"id={shown(text)}: give at most {MAX_ID} bytes without control characters")
    return text


def check_raft_addr(text: str) -> str:
    """Check that other nodes can connect to a Raft address. Raises InvalidRequest."""
    try:
        address = parse_address(text)
    except AddressError as error:
        raise InvalidRequest(f"raftAddr: {error}") from None
    if not address.dialable:
        raise InvalidRequest(f"raftAddr={shown(text)}: give the host and port that other nodes connect to, such as 10.0.0.2:9520")
    return text


def check_topic(text: str) -> str:
    """Check the length of a topic's name.

    The name may contain any characters. Raises InvalidRequest.
    """
    if not 1 <= len(text.encode()) <= MAX_TOPIC:
        raise InvalidRequest(f"topic={shown(text)}: give 1 to {MAX_TOPIC} bytes of UTF-8")
    return text


def check_op(op: str) -> str:
    """Check the length of the name of a write or a read.

    The name may contain any characters. Raises InvalidRequest.
    """
    if len(op.encode()) > MAX_OP:
        raise InvalidRequest(f"op={shown(op)}: give at most {MAX_OP} bytes")
    return op


def _check_acks(acks: str) -> Acks:
    """Check the `acks` of a publish. "" means "quorum". Raises InvalidRequest."""
    known: dict[str, Acks] = {"": "quorum", "quorum": "quorum", "leader": "leader", "all": "all"}
    if acks not in known:
        raise InvalidRequest(f"acks={shown(acks)}: give quorum, leader or all")
    return known[acks]


def _check_consistency(consistency: str) -> Consistency | None:
    """Check the consistency of a read.

    "" means that the leader's handler answers the read. Raises InvalidRequest.
    """
    known: dict[str, Consistency | None] = {"": None, "linearizable": "linearizable", "lease": "lease", "local": "local"}
    if consistency not in known:
        raise InvalidRequest(
            f"consistency={shown(consistency)}: give linearizable, lease or local, or omit it to read from the leader's handler"
        )
    return known[consistency]


_transfer = named("id", member_id="id", any_of=("id",))(_parser(node.TransferRequest))
_publish = named("topic", "data", "messageId", "headers", "acks")(_parser(client.PublishRequest))
_apply = named("op", "data", "session", "number")(_parser(client.ApplyRequest))
_read = named("op", "data", "consistency")(_parser(client.ClientReadRequest))


@named("topics")
def _delete_topics(document: Document) -> DeleteTopics:
    topics = document.get("topics")
    if not isinstance(topics, list) or not topics or not all(isinstance(topic, str) for topic in topics):
        raise InvalidRequest(f"topics={shown(topics)}: give a list of names")
    return DeleteTopics(tuple(map(check_topic, topics)))


@named("pattern", "records", "bytes", "age", size="bytes", any_of=("records", "bytes", "age"))
def _set_retention(document: Document) -> SetRetention:
    pattern = document.get("pattern")
    if not isinstance(pattern, str):
        raise InvalidRequest(f"pattern={shown(pattern)}: give the name of a topic, or a pattern such as orders.*")
    records = _integer(document, "records") if document.get("records") is not None else None
    size, age = optional(document, "bytes", arguments.size), optional(document, "age", age_seconds)
    return SetRetention(Retention(check_topic(pattern), records, size, age))


def optional[T](document: Document, field: str, parse: Callable[[Any], T]) -> T | None:
    """Parse a field, or return None if it is missing. Raises InvalidRequest."""
    try:
        return None if document.get(field) is None else parse(document[field])
    except ValueError as error:
        raise InvalidRequest(f"{field}={shown(document[field])}: {error}") from None


@named("letter")
def _requeue(document: Document) -> Requeue:
    return Requeue(_integer(document, "letter"), explains=True)


def _integer(document: Document, field: str) -> int:
    value = document.get(field)
    if value.__class__ is not int:
        raise InvalidRequest(f"{field}={shown(value)}: this is a JSON {json_type(value)}; give a whole number")
    return int(value)


# -- answers ------------------------------------------------------------------------------------------------------------------------


def refusal_document(error: BaseException) -> Document:
    ours = to_coterie_error(error)
    document: Document = {"error": str(ours), "kind": kind_of(ours)}
    if isinstance(ours, NotDelivered):  # The record was published, so the answer includes its position.
        document |= {"topic": ours.topic, "seq": ours.seq, "index": ours.index, "missing": list(ours.missing)}
    return document


def _not_accepted(error: BaseException) -> Document:
    if isinstance(error, NotLeader):
        return {"accepted": False, "leader": error.leader_addr, "error": "not leader"}
    return {"accepted": False, **refusal_document(error)}


def _accepted(reply: object) -> Document:
    return {"accepted": True}


def _base64(data: bytes) -> Document:
    return {"data": encode_base64(data)}


def _published(published: Published) -> Document:
    return {"topic": published.topic, "seq": published.seq, "index": published.index}


def _requeued(published: Published) -> Document:
    return _published(published) | ({"notice": published.notice} if isinstance(published, NotRequeued) else {})


def _applied(applied: Applied) -> Document:
    return {"index": applied.index, "result": encode_base64(applied.result)}


GO_OPERATIONS: Final = frozenset({"join", "leave", "appwrite", "appsync"})
OPERATIONS: Final[dict[str, Operation]] = {
    "join": Operation(Role.ADMIN, _parser(cluster.JoinRequest), _accepted, _not_accepted),
    "leave": Operation(Role.ADMIN, _parser(cluster.LeaveRequest), _accepted, _not_accepted),
    "transfer": Operation(Role.ADMIN, _transfer, _accepted, _not_accepted),
    "delete-topics": Operation(Role.ADMIN, _delete_topics, _accepted, _not_accepted),
    "set-retention": Operation(Role.ADMIN, _set_retention, _accepted, _not_accepted),
    "appwrite": Operation(Role.OPERATE, _parser(cluster.AppWriteRequest), _base64, refusal_document),
    # This is go-cluster's endpoint for publishes. Our own endpoint, /publish, has more options and returns the record's position.
    "appsync": Operation(Role.OPERATE, _parser(cluster.AppSyncRequest), lambda _: {}, refusal_document),
    "requeue": Operation(Role.OPERATE, _requeue, _requeued, refusal_document),
    "publish": Operation(Role.OPERATE, _publish, _published, refusal_document),
    "apply": Operation(Role.OPERATE, _apply, _applied, refusal_document),
    "read": Operation(Role.READ, _read, _base64, refusal_document),
}


@named("topic", "limit", "before")
def parse_letters(query: Mapping[str, str]) -> DeadLetters:
    """Convert the query of GET /dead-letters to a message.

    Its fields are topic, limit and before. Raises InvalidRequest.
    """
    numbers: dict[str, int] = {}
    for field in ("limit", "before"):
        text = query.get(field, "")
        if text:
            if not (text.isascii() and text.isdigit() and len(text) < 20):
                raise InvalidRequest(f"{field}={shown(text)}: give a whole number")
            numbers[field] = int(text)
    topic = query.get("topic")
    return DeadLetters(check_topic(topic) if topic else None, **numbers)


@named("allow_stale")
def parse_allow_stale(query: dict[str, Any]) -> bool:
    """Return whether GET /backup accepts stale data. Raises InvalidRequest."""
    return bool(optional(query, "allow_stale", arguments.switch))


@named("follow")
def parse_follow(query: dict[str, Any]) -> bool:
    """Return whether GET /events waits for further events. Raises InvalidRequest."""
    return not query.get("follow") or bool(optional(query, "follow", arguments.switch))


@named("topic", "from")
def parse_tail(query: Mapping[str, str]) -> tuple[str, int | None]:
    """Parse the query of GET /records into (topic pattern, first record).

    Raises InvalidRequest.
    """
    first = query.get("from", "")
    if first and not (first.isascii() and first.removeprefix("-").isdigit() and len(first) < 20):
        raise InvalidRequest(f"from={shown(first)}: give a sequence number, or -10 for the last 10 records")
    return check_topic(query.get("topic", "")), int(first) if first else None


def letters_document(page: LetterPage) -> Document:
    """Convert a page of dead letters to the answer of GET /dead-letters."""
    return {"letters": [letter_document(letter) for letter in page.letters], "next": page.next}


def letter_document(letter: DeadLetter) -> Document:
    arguments = None if letter.arguments is None else arguments_document(letter.data)
    return attrs.asdict(letter) | _base64(letter.data) | {"arguments": arguments, "open": letter.is_open}


# -- status and Raft report ---------------------------------------------------------------------------------------------------------

_types: Final = functools.cache(get_type_hints)
_WORDS: Final = {"id": "ID", "http": "HTTP", "url": "URL", "size": "Bytes"}


@functools.cache
def _keys(kind: type) -> dict[str, str]:
    """Return the JSON key of each field, such as `LeaderID` for `leader_id`."""
    return {name: "".join(_WORDS.get(word, word.capitalize()) for word in name.split("_")) for name in attrs.fields_dict(kind)}


def _document(value: Any) -> Any:
    """Convert an object, and the objects in it, to JSON values.

    Rounds floats to six decimal places.
    """
    if hasattr(value, "__attrs_attrs__"):  # `attrs.has` would be slow for the many plain values.
        return {key: _document(getattr(value, name)) for name, key in _keys(value.__class__).items()}
    if isinstance(value, tuple):
        return [_document(item) for item in value]
    return round(value, 6) if isinstance(value, float) else value


def _parse(kind: Any, value: Any) -> Any:
    """Convert a JSON value to the type `kind`.

    Go writes null for an empty list or map. Ignores unknown keys. Raises TypeError if a required field is missing.
    """
    if isinstance(kind, type):
        if not attrs.has(kind):
            return value
        # `status_document` omits the pattern from the retention of a topic.
        given = {"Pattern": "", **value, "Age": known_seconds(value.get("Age"))} if kind is Retention else value or {}
        return kind(**{name: _parse(_types(kind)[name], given[key]) for name, key in _keys(kind).items() if key in given})
    if isinstance(kind, UnionType):  # The only unions here have the form `X | None`.
        return None if value is None else _parse(get_args(kind)[0], value)
    return tuple(_parse(get_args(kind)[0], item) for item in value or ()) if get_origin(kind) is tuple else value or {}


def status_document(status: ClusterStatus) -> Document:
    """Convert a status to the answer of GET /status.

    The answer of go-cluster has only the first six keys.
    """
    document: Document = _document(status)
    for topic in document["Topics"]:
        if topic["Retention"]:
            del topic["Retention"]["Pattern"]
    return document | {"Warnings": document["Warnings"] or None}


def status_json(status: ClusterStatus) -> bytes:
    return dump_json(status_document(status))


def parse_status(document: Document) -> ClusterStatus:
    """Convert the answer of GET /status to a ClusterStatus.

    The answer may come from coterie or go-cluster. Raises InvalidRequest.
    """
    try:
        status: ClusterStatus = _parse(ClusterStatus, document)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise InvalidRequest(
            f"the answer is not a status ({type(error).__name__}: {error}): check that the address belongs to a node of the cluster"
        ) from None
    return status


def raft_document(report: RaftReport) -> Document:
    """Convert a Raft report to the answer of GET /raft."""
    fsync = report.fsync
    # An unknown bound is infinite in the report. JSON has no infinity, so use null.
    median, p99 = (bound if math.isfinite(bound) else None for bound in (fsync.median, fsync.p99))
    document: Document = _document(report)
    return document | {"Fsync": {"Count": fsync.count, "Mean": round(fsync.mean, 6), "MedianBelow": median, "P99Below": p99}}

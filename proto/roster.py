"""Encodes and decodes go-cluster's roster of members.

Supports the log entries that add or remove a member, and the document in snapshots.

    entry     {"Op":"AddNode","Payload":P}             P is another JSON object, encoded in padded base64 because Go encodes []byte so:
              AddNode     {"ID":"n1","Addr":"10.0.0.1:7946","Meta":{"mgmt":"10.0.0.1:17946"}}
              RemoveNode  {"id":"n1"}
    document  {"version":1,"members":[member, …]}      sorted by the bytes of the ids; each member has the same fields as in AddNode

The encoder writes the same bytes as Go's encoding/json, and the decoder accepts everything that a Go node writes. All nodes, including
later versions, must agree which entries are valid. So the limits below are part of the format, and the code must not depend on the
interpreter's limits for nesting or digits.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

from coterie.proto.errors import WireError, brief

MAX_BYTES: Final = 65_536  # maximum size of an entry; a Go node has at most 512 bytes of metadata
MAX_DEPTH: Final = 32  # levels of nested objects and arrays
VERSION: Final = 1  # the version of the document

_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*+"?', re.DOTALL)  # this takes linear time, even if the string does not end
_BASE64: Final = re.compile("(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
# JSON does not require escapes for these characters, but Go writes them.
_ESCAPED: Final = {ord(c): f"\\u{ord(c):04x}" for c in "<>&\u2028\u2029"}


class RosterRow(NamedTuple):
    """A member of the roster.

    Attributes:
        addr: Its gossip address.
        meta: Its gossip metadata, or None for a nil map of Go.
    """

    id: str
    addr: str
    meta: Mapping[str, str] | None

    @classmethod
    def from_gossip(cls, member_id: str, addr: str, meta: Mapping[str, str]) -> RosterRow:
        """Create a row from gossip data.

        Replaces invalid Unicode, so that encoding and decoding do not change the row.
        """
        return cls(
            _valid_unicode(member_id), _valid_unicode(addr), {_valid_unicode(key): _valid_unicode(value) for key, value in meta.items()}
        )


class RosterCommand(NamedTuple):
    """Adds or removes a member.

    Attributes:
        op: "add" adds `row`, or replaces the row with the same id. "remove" removes the row with the id of `row`, and ignores its other
            fields.
    """

    op: Literal["add", "remove"]
    row: RosterRow


def removal(member_id: str) -> RosterCommand:
    return RosterCommand("remove", RosterRow(member_id, "", None))


class UnknownOp(WireError):
    """The command is valid, but has an unknown Op.

    Probably a later version of go-cluster wrote it.
    """


def decode_command(data: bytes) -> RosterCommand:
    """Decode a command.

    Raises WireError if it is invalid, and UnknownOp if its Op is unknown. Every node skips such entries.
    """
    command = _parse(data, "roster command")
    op, payload = _text(command, "Op"), _get(command, "Payload")
    if op not in ("AddNode", "RemoveNode"):
        raise UnknownOp(f"roster command: Op {brief(op)}; this version supports AddNode and RemoveNode")
    body = _parse(_decode_base64(payload), f"payload of {op}") if payload.__class__ is str else payload
    if body.__class__ is not _Object:
        raise WireError(f"payload of {op}: not a JSON object")
    if op == "RemoveNode":
        return removal(_id(body))
    return RosterCommand("add", _member(body))


def encode_command(command: RosterCommand) -> bytes:
    """Encode a command. Writes the same bytes as a Go node."""
    if command.op == "add":
        op, payload = "AddNode", _go_json(_as_go(command.row))
    else:
        op, payload = "RemoveNode", _go_json({"id": command.row.id})
    return _go_json({"Op": op, "Payload": base64.b64encode(payload).decode()})


def encode_document(members: Iterable[RosterRow]) -> bytes:
    """Encode the document with all members. Writes the same bytes as a Go node."""
    return _go_json({"version": VERSION, "members": [_as_go(member) for member in in_order(members)]})


def in_order(members: Iterable[RosterRow]) -> list[RosterRow]:
    """Sort members by the bytes of their ids, as Go does."""
    return sorted(members, key=lambda member: member.id.encode())


def decode_document(data: bytes) -> list[RosterRow]:
    """Return the members in a document.

    Raises WireError if the document is invalid, or its version is not 1.
    """
    document = _parse(data, "roster document", bounded=False)
    if _get(document, "version") != VERSION:
        raise WireError(f"roster document: the version is not {VERSION}")
    members = _get(document, "members")
    if members is None:
        return []
    if members.__class__ is not list or not all(member.__class__ is _Object for member in members):
        raise WireError("roster document: members is not an array of objects")
    return [_member(member) for member in members]


# -- reading ------------------------------------------------------------------------------------------------------------------------


class _Object(list[tuple[str, Any]]):
    """A JSON object as a list of (key, value).

    Keys may repeat, or differ only in case.
    """


def _parse(data: bytes, what: str, bounded: bool = True) -> _Object:
    if bounded and len(data) > MAX_BYTES:
        raise WireError(f"{what}: {len(data)} bytes, and the limit is {MAX_BYTES}")
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        raise WireError(f"{what}: {error}") from None
    depth = 0
    for bracket in _STRING.sub("", text):
        depth += (bracket in "[{") - (bracket in "]}")
        if depth > MAX_DEPTH:
            raise WireError(f"{what}: more than {MAX_DEPTH} levels of nesting")
    try:
        value = json.loads(text, object_pairs_hook=_Object, parse_int=_number, parse_float=_number, parse_constant=_no_constant)
    except ValueError as error:
        raise WireError(f"{what}: {error}") from None
    if value.__class__ is not _Object:
        raise WireError(f"{what}: not a JSON object")
    return value


def _number(digits: str) -> int:
    """Decode a number.

    Only the version of the document matters, so any other number becomes 0.
    """
    return VERSION if digits == str(VERSION) else 0


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def _get(pairs: _Object, name: str) -> Any:
    """Return the value of the last key that equals `name`.

    Like Go, ignores case and keys whose value is `null`.
    """
    found = None
    for key, value in pairs:
        if value is not None and key.lower() == name.lower():
            found = value
    return found


def _text(pairs: _Object, name: str) -> str:
    value = _get(pairs, name)
    if value is None:
        return ""
    if value.__class__ is not str:
        raise WireError(f"roster command: {name} is not a string")
    return _valid_unicode(value)


def _valid_unicode(text: str) -> str:
    """Replace each unpaired surrogate with U+FFFD, as Go does."""
    return _SURROGATE.sub("\ufffd", text)


def _id(body: _Object) -> str:
    found = _text(body, "ID")
    if not found:
        raise WireError("roster command: the ID is empty")
    return found


def _member(body: _Object) -> RosterRow:
    meta = _get(body, "Meta")
    if meta is not None and (meta.__class__ is not _Object or not all(value.__class__ is str or value is None for _, value in meta)):
        raise WireError("roster command: Meta is not an object of strings")
    values = None if meta is None else {_valid_unicode(key): _valid_unicode(value or "") for key, value in meta}
    return RosterRow(_id(body), _text(body, "Addr"), values)


def _decode_base64(text: str) -> bytes:
    text = text.replace("\n", "").replace("\r", "")
    if not _BASE64.fullmatch(text):
        raise WireError("roster command: the Payload is not valid base64")
    return base64.b64decode(text)


# -- writing ------------------------------------------------------------------------------------------------------------------------


def _as_go(member: RosterRow) -> dict[str, Any]:
    meta = member.meta
    ordered = None if meta is None else {key: meta[key] for key in sorted(meta, key=str.encode)}
    return {"ID": member.id, "Addr": member.addr, "Meta": ordered}


def _go_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).translate(_ESCAPED).encode()

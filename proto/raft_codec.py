"""Encodes and decodes the messages of hashicorp/raft's network transport.

A request is one byte for the type of the RPC, followed by a map. An answer is the error as a string, which is empty on success, followed by
a map. Messages contain no length and no id, so `raft_stream` separates them. Keys that begin with `Coterie` are our own, and Go ignores
them. docs/internals/formats.md lists them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

import msgpack

from coterie.proto.errors import WireError, error_text
from coterie.proto.gomsgpack import (
    MALFORMED,
    MAX_STRING,
    MAX_UINT8,
    Data,
    Schema,
    StructReader,
    pack,
    pack_array_header,
    pack_fields,
    pack_map,
    pack_signed,
    time_from_payload,
    time_from_unix,
)
from coterie.proto.raft_messages import (
    VOTER,
    AppendRequest,
    AppendResponse,
    Configuration,
    Header,
    LogEntry,
    Notes,
    PreVoteRequest,
    PreVoteResponse,
    Request,
    Response,
    RpcError,
    Seen,
    Server,
    SnapshotRequest,
    SnapshotResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)

_MAX_SERVERS: Final = 65_536
SMALL: Final = 4096  # bytes; for messages up to this size, the fast decoder is tried first
NO_ERROR: Final = b"\xa0"  # how an answer without an error begins


def encode_request(request: Request) -> bytes:
    """Encode a request.

    After a SnapshotRequest, the caller must also send the snapshot, as `size` raw bytes.
    """
    if isinstance(request, AppendRequest):
        return _encode_append(request)
    if isinstance(request, SnapshotRequest):
        return _encode_snapshot(request)
    return _RPC_BYTE[type(request)] + _encode(request)


def _encode_append(request: AppendRequest) -> bytes:
    header, notes = request.header, request.notes
    address = header.address or None
    fields: dict[str, object] = {"Addr": address}
    if notes is not None:
        fields |= {"CoterieDoubt": (notes.token, notes.settled_at), "CoterieSeen": notes.seen}
    if request.needed:
        fields["CoterieNeeded"] = True
    fields |= {
        "Entries": entry_structs(request.entries),
        "ID": header.id or None,
        "Leader": address,
        "LeaderCommitIndex": request.commit,
        "PrevLogEntry": request.prev_index,
        "PrevLogTerm": request.prev_term,
        "ProtocolVersion": header.version,
        "Term": request.term,
    }
    return _RPC_BYTE[AppendRequest] + pack(fields)


def _encode_snapshot(request: SnapshotRequest) -> bytes:
    address = request.header.address or None
    before = {
        "Addr": address,
        "Configuration": request.configuration,
        "ConfigurationIndex": request.configuration_index,
        "ID": request.header.id or None,
        "LastLogIndex": request.last_index,
        "LastLogTerm": request.last_term,
        "Leader": address,
        "Peers": None if request.peers is None else pack(request.peers),
        "ProtocolVersion": request.header.version,
    }
    size = b"\xa4Size" + pack_signed(request.size)
    after = {"SnapshotVersion": request.snapshot_version, "Term": request.term}
    return _RPC_BYTE[SnapshotRequest] + pack_map(pack_fields(before), size, pack_fields(after), fields=12)


def encode_response(response: Response | RpcError) -> bytes:
    """Encode an answer.

    If an error has no body, nil follows the error, because Go would interpret a missing body as a closed connection.
    """
    if isinstance(response, RpcError):
        return pack(response.error) + (b"\xc0" if response.body is None else _encode(response.body))
    return NO_ERROR + _encode(response)


def _encode(message: Request | Response) -> bytes:
    keys, values, not_sent = _LAYOUT[type(message)]
    # Like Go, encode an empty address or id as nil.
    return pack(
        {key: None if value == "" else value for key, value, zero in zip(keys, values(message), not_sent, strict=True) if value is not zero}
    )


def decode_request(rpc: int, body: bytes | bytearray) -> Request:
    """Decode a request from its RPC byte and its map.

    If the map is nil, all fields are zero. Raises WireError.
    """
    if rpc == 0:
        usual = usual_append_request(body) if len(body) <= SMALL else _request_with_large_entry(body)
        if usual is not None:
            return usual
    if rpc not in _REQUESTS:
        raise WireError(f"RPC byte {rpc} is unknown; valid bytes are 0 to {max(_REQUESTS)}")
    request: Request = _decode(_REQUESTS[rpc], StructReader(body, _REQUESTS[rpc].__name__))
    return request


def decode_response(request: type[Request], body: bytes | bytearray) -> Response | None:
    """Decode the answer to a request of this type.

    Returns None for nil. Raises WireError.
    """
    if request is AppendRequest and len(body) <= SMALL:
        usual = usual_append_response(body)
        if usual is not None:
            return usual
    reader = StructReader(body, f"answer to {request.__name__}")
    if reader.is_nil(b""):
        return None
    response: Response = _decode(_RESPONSES[request], reader)
    return response


def _decode(kind: type[Any], reader: StructReader) -> Any:
    return _build(kind, reader.struct(_SCHEMAS[kind]))


def _build(kind: type[Any], found: Mapping[bytes, Any]) -> Any:
    """Create a message from the decoded fields. Missing fields are zero."""
    address = found.get(b"Addr") or found.get(b"Leader") or found.get(b"Candidate") or ""
    values = {field.attribute: found.get(key.encode(), field.zero) for key, field in _FIELDS[kind].items()}
    if values.get("notes") is not None:
        token, settled_at = values["notes"]
        values["notes"] = Notes(token, settled_at, found.get(b"CoterieSeen", ()))
    return kind(Header(found.get(b"ID", ""), address, found.get(b"ProtocolVersion", 0)), **values)


def usual_append_request(body: bytes | bytearray) -> AppendRequest | None:
    """Decode a small request in one call.

    Returns None if the request does not have the usual form, so that `StructReader` must decode or refuse it.

    This fast path exists because a single publish waits for it twice. `StructReader` takes 20 µs, or 80 µs if its code is not in the processor's
    cache.
    """
    try:
        fields = msgpack.unpackb(body, raw=True)
        address, rows, name, leader, commit, prev, prev_term, version, term = _APPEND_REQUEST(fields)
        entries = None if rows is None else tuple(map(_new_entry, map(_columns, rows)))
        header = _usual_header(name, address, version)
    except (KeyError, AttributeError, *MALFORMED):
        return None
    count = 0 if entries is None else len(entries)
    if not (
        len(fields) == 9
        and body.count(b"AppendedAt") == count == body.count(b"AppendedAt\xaf\x01")
        and type(commit) is type(prev) is type(prev_term) is type(version) is type(term) is int
        and min(commit, prev, prev_term, version, term) >= 0
        and leader == address
        and all(map(_usual_entry, entries or ()))
    ):
        return None
    return AppendRequest(header, term, prev, prev_term, commit, entries)


def _request_with_large_entry(body: bytes | bytearray) -> AppendRequest | None:
    """Decode a request with one large entry, copying the entry's data only once.

    Such an entry contains many publishes. Returns None if the request does not have this form.
    """
    key = body.find(_DATA_KEY, 0, SMALL)
    length = _LENGTHS.get(body[key + len(_DATA_KEY)]) if key >= 0 else None
    if length is None:
        return None
    at = key + len(_DATA_KEY)
    start = at + 1 + length
    end = start + int.from_bytes(body[at + 1 : start], "big")
    if end > len(body) or len(body) - (end - start) > SMALL:
        return None
    request = usual_append_request(body[:at] + b"\xa0" + body[end:])  # with empty data
    if request is None or not request.entries or len(request.entries) > 1 or request.entries[0].data != b"":
        return None
    with memoryview(body) as view:
        entry = request.entries[0]._replace(data=bytes(view[start:end]))
    return AppendRequest(request.header, request.term, request.prev_index, request.prev_term, request.commit, (entry,))


def usual_append_response(body: bytes | bytearray) -> AppendResponse | None:
    """Decode a small answer in one call.

    Returns None if the answer does not have the usual form.
    """
    try:
        fields = msgpack.unpackb(body, raw=True)
        address, name, last, no_backoff, version, success, term = _APPEND_RESPONSE(fields)
        header = _usual_header(name, address, version)
    except (KeyError, AttributeError, *MALFORMED):
        return None
    if not (
        len(fields) == 7
        and type(no_backoff) is type(success) is bool
        and type(last) is type(version) is type(term) is int
        and min(last, version, term) >= 0
    ):
        return None
    return AppendResponse(header, term, last, success, no_backoff)


@lru_cache(maxsize=64, typed=True)
def _usual_header(name: bytes | None, address: bytes | None, version: int) -> Header:
    """Decode a header. Each peer sends the same one in all its messages."""
    return Header("" if name is None else name.decode(), "" if address is None else address.decode(), version)


_DATA_KEY: Final = b"\xa4Data"
_LENGTHS: Final = {0xDA: 2, 0xDB: 4}  # the bytes that the length of a long raw string takes
_APPEND_REQUEST: Final = itemgetter(
    b"Addr", b"Entries", b"ID", b"Leader", b"LeaderCommitIndex", b"PrevLogEntry", b"PrevLogTerm", b"ProtocolVersion", b"Term"
)
_APPEND_RESPONSE: Final = itemgetter(b"Addr", b"ID", b"LastLog", b"NoRetryBackoff", b"ProtocolVersion", b"Success", b"Term")


def empty_response(request: type[Request]) -> Response:
    """Return an answer whose fields are all zero.

    Go decodes a nil body to such an answer.
    """
    response: Response = _build(_RESPONSES[request], {})
    return response


def decode_error(data: bytes | bytearray) -> str:
    """Decode the error string before the body of an answer.

    Returns "" if there is no error.
    """
    if data == NO_ERROR:
        return ""
    return error_text(StructReader(data, "error of an answer").blob(b"") or b"")


# -- entries ------------------------------------------------------------------------------------------------------------------------
#
# This code runs for every log entry, so it must be fast. msgpack's C code decodes all entries in one call if they have the usual form.
# `StructReader` decodes or refuses entries in any other form, and is about four times slower. Go accepts only a short raw string as AppendedAt.
# msgpack does not report the type of a string, so the fast path checks the encoded bytes.

# Limits the memory that a request with tiny entries can use. Our leaders send at most 4096 entries per request, Go leaders at most 1024.
MAX_ENTRIES: Final = 16_384

_ENTRIES_OF: Final = "AppendEntries.Entries"
_NONE: Final = type(None)
_columns: Final = itemgetter(b"Index", b"Term", b"Type", b"Data", b"Extensions", b"AppendedAt")
_new_entry: Final = partial(tuple.__new__, LogEntry)
_ENTRY_FIELDS: Final = 6
_SLICE: Final = 64 << 10  # bytes to unpack in one call
_WINDOW: Final = 1 << 20  # bytes to search in one call
_TIME: Final = b"AppendedAt\xaf"
_SHORT_STRINGS: Final = range(0xA0, 0xC0)
_TIMESTAMPS: Final = {0xD6, 0xD7, 0xC7}


def entry_structs(entries: Sequence[LogEntry] | None) -> list[dict[str, object]] | None:
    """Return the entries in the form that `pack` encodes as Go does."""
    if entries is None:
        return None
    return [
        {"AppendedAt": appended_at or None, "Data": data, "Extensions": extensions, "Index": index, "Term": term, "Type": kind}
        for index, term, kind, data, extensions, appended_at in entries
    ]


def decode_entries(segment: Data) -> tuple[LogEntry, ...] | None:
    """Decode the array of entries. Returns None for nil.

    Raises:
        WireError: Go's decoder would refuse the data, an entry is nil (which would crash a Go node), or there are more than MAX_ENTRIES
            entries.
    """
    reader = StructReader(segment, _ENTRIES_OF)
    if reader.is_nil(b""):
        return None
    count = reader.array(b"")
    if count > MAX_ENTRIES:
        raise WireError(f"{_ENTRIES_OF}: {count} entries in one request, and the limit is {MAX_ENTRIES}")
    if count == 0:
        return ()
    usual = _decode_usual(segment, count)
    return usual if usual is not None else tuple(_decode_entry(reader) for _ in range(count))


class _Unusual(Exception):
    """The entries don't have the usual form, so `StructReader` must decode them."""


def _decode_usual(segment: Data, count: int) -> tuple[LogEntry, ...] | None:
    """Decode all entries in one call.

    Returns None if an entry does not have the usual form.
    """
    if not _times_are_usual(segment):
        return None
    try:
        rows = _rows(segment, count)
    except (KeyError, _Unusual, *MALFORMED):
        return None
    if set(map(type, rows)) != {tuple}:
        return None
    indexes, terms, kinds, data, extensions, times = zip(*rows, strict=True)
    numbers_fit = (
        set(map(type, indexes)) == set(map(type, terms)) == set(map(type, kinds)) == {int}
        and min(indexes) >= 0
        and min(terms) >= 0
        and min(kinds) >= 0
        and max(kinds) <= MAX_UINT8
    )
    strings_fit = set(map(type, data)) | set(map(type, extensions)) <= {bytes, _NONE}
    times_fit = set(map(type, times)) == {bytes} and set(map(len, times)) == {15} and b"".join(times)[::15] == b"\x01" * count
    return tuple(map(_new_entry, rows)) if numbers_fit and strings_fit and times_fit else None


def _times_are_usual(segment: Data) -> bool:
    """Return whether a short raw string of 15 bytes follows each "AppendedAt"."""
    for start in range(0, len(segment), _WINDOW):
        piece = bytes(segment[start : start + _WINDOW + len(_TIME)])
        if piece.count(_TIME[:-1], 0, len(piece) - 1) != piece.count(_TIME):
            return False
    return True


def _rows(segment: Data, count: int) -> list[Any]:
    """Unpack the fields of all entries.

    Raises KeyError, _Unusual and msgpack's errors.

    Unpacks one slice at a time, because no other thread can run during a call of msgpack.
    """
    # The hook refuses lists inside entries immediately, so that a small request cannot create many objects.
    if len(segment) <= _SLICE:

        def rows_only(rows: list[Any]) -> list[Any]:
            if len(rows) != count or type(rows[0]) is not tuple:
                raise _Unusual
            return rows

        unpacked: list[Any] = msgpack.unpackb(segment, raw=True, object_hook=_columns, list_hook=rows_only)
        return unpacked
    size = len(segment)
    unpacker = msgpack.Unpacker(
        raw=True,
        object_hook=_columns,
        max_buffer_size=size,
        read_size=size,
        max_array_len=0,
        max_map_len=_ENTRY_FIELDS,
        max_str_len=MAX_STRING,
        max_bin_len=MAX_STRING,
    )
    view, rows = memoryview(segment), []
    for start in range(len(pack_array_header(count)), size, _SLICE):
        unpacker.feed(view[start : start + _SLICE])
        rows.extend(unpacker)
    if len(rows) != count:
        raise _Unusual
    return rows


def _usual_entry(entry: LogEntry) -> bool:
    """Return whether all fields of a decoded entry have the usual types.

    The caller must also check the encoded type of the AppendedAt string.
    """
    index, term, kind, data, extensions, appended_at = entry
    return (
        type(index) is type(term) is type(kind) is int
        and index >= 0
        and term >= 0
        and 0 <= kind <= MAX_UINT8
        and (data is None or type(data) is bytes)
        and (extensions is None or type(extensions) is bytes)
        and type(appended_at) is bytes
        and len(appended_at) == 15
    )


def _decode_entry(reader: StructReader) -> LogEntry:
    if reader.is_nil(b""):
        raise WireError(f"{_ENTRIES_OF}: an entry is nil")
    fields = reader.struct(_ENTRY)
    return LogEntry(
        fields.get(b"Index", 0),
        fields.get(b"Term", 0),
        fields.get(b"Type", 0),
        fields.get(b"Data"),
        fields.get(b"Extensions"),
        fields.get(b"AppendedAt", b""),
    )


def _appended_at(reader: StructReader, name: bytes) -> bytes:
    if reader.is_nil(name):
        return b""
    form = reader.time_form(name)
    if form in _TIMESTAMPS:
        seconds, nanoseconds = reader.extension(name)
        return time_from_unix(seconds * 1_000_000_000 + nanoseconds)
    if form not in _SHORT_STRINGS:
        raise WireError(
            f"{_ENTRIES_OF}.AppendedAt: msgpack code {form:#04x} is invalid; Go accepts only a short raw string, a timestamp or nil"
        )
    return time_from_payload(reader.blob(name) or b"")


_ENTRY: Final = {
    b"AppendedAt": _appended_at,
    b"Data": StructReader.blob,
    b"Extensions": StructReader.blob,
    b"Index": StructReader.uint,
    b"Term": StructReader.uint,
    b"Type": StructReader.uint8,
}


# -- fields -------------------------------------------------------------------------------------------------------------------------


def _size(reader: StructReader, name: bytes) -> int:
    size = reader.signed(name)
    if size < 0:
        raise WireError(f"SnapshotRequest.Size: {size} is negative")
    return size


def _bytes(reader: StructReader, name: bytes) -> bytes:
    return reader.blob(name) or b""


def _peers(reader: StructReader, name: bytes) -> tuple[bytes, ...] | None:
    """Decode the deprecated list of voters.

    Returns None if the list is invalid, because protocol version 3 does not use it.
    """
    packed = reader.blob(name)
    if packed is None:
        return None
    try:
        peers = StructReader(packed, "SnapshotRequest.Peers")
        return tuple(peers.blob(b"") or b"" for _ in range(peers.array(b"")))
    except WireError:
        return None


def _entries(reader: StructReader, name: bytes) -> tuple[LogEntry, ...] | None:
    return decode_entries(reader.segment(name))


def _conflict(reader: StructReader, name: bytes) -> tuple[int, int] | None:
    """Decode the conflict in an answer.

    Returns None if the conflict is invalid, because it is only a hint.
    """
    hint = StructReader(reader.segment(name), "CoterieConflict")
    try:
        return _pair(hint, name)
    except WireError:
        return None


def _pair(reader: StructReader, name: bytes) -> tuple[int, int]:
    """Decode an array of two unsigned integers."""
    if reader.array(name) != 2:
        raise WireError(f"{name.decode()}: must be an array of two numbers")
    return reader.uint(name), reader.uint(name)


def _seen(reader: StructReader, name: bytes) -> tuple[Seen, ...]:
    """Decode an array of [id, term, index]."""
    found = []
    for _ in range(reader.array(name)):
        if reader.array(name) != 3:
            raise WireError(f"{name.decode()}: each element must be an array of an id and two numbers")
        found.append(Seen(reader.text(name), reader.uint(name), reader.uint(name)))
    return tuple(found)


class _Field(NamedTuple):
    """A field of a message.

    Attributes:
        zero: The value if the field is missing. Fields whose key begins with `Coterie` are omitted if they have this value.
    """

    attribute: str
    read: Callable[[StructReader, bytes], Any] = StructReader.uint
    zero: Any = 0


_TERM: Final = {"Term": _Field("term")}
_LAST_LOG: Final = {"LastLogIndex": _Field("last_index"), "LastLogTerm": _Field("last_term"), **_TERM}
_SEEN: Final = {"CoterieSeen": _Field("seen", _pair, None)}
_DOUBT: Final = {"CoterieDoubt": _Field("doubt")}
_GRANTED: Final = {"Granted": _Field("granted", StructReader.boolean, False), **_DOUBT, **_TERM}
_SUCCESS: Final = {"Success": _Field("success", StructReader.boolean, False), **_TERM}

# The fields of each message, except the fields of its header.
_FIELDS: Final[dict[type[Any], dict[str, _Field]]] = {
    AppendRequest: {
        "CoterieDoubt": _Field("notes", _pair, None),
        "CoterieNeeded": _Field("needed", StructReader.boolean, False),
        "Entries": _Field("entries", _entries, None),
        "LeaderCommitIndex": _Field("commit"),
        "PrevLogEntry": _Field("prev_index"),
        "PrevLogTerm": _Field("prev_term"),
        **_TERM,
    },
    VoteRequest: {"LeadershipTransfer": _Field("leadership_transfer", StructReader.boolean, False), **_LAST_LOG, **_SEEN},
    PreVoteRequest: {**_LAST_LOG, **_SEEN},
    TimeoutNowRequest: {"CoterieTerm": _Field("term")},
    SnapshotRequest: {
        "Configuration": _Field("configuration", _bytes, b""),
        "ConfigurationIndex": _Field("configuration_index"),
        "Peers": _Field("peers", _peers, None),
        "Size": _Field("size", _size),
        "SnapshotVersion": _Field("snapshot_version", StructReader.signed),
        **_LAST_LOG,
    },
    AppendResponse: {
        "CoterieConflict": _Field("conflict", _conflict, None),
        "CoterieRoom": _Field("room"),
        "CoterieSpent": _Field("spent", StructReader.boolean, False),
        "LastLog": _Field("last_index"),
        "NoRetryBackoff": _Field("no_retry_backoff", StructReader.boolean, False),
        **_DOUBT,
        **_SUCCESS,
    },
    VoteResponse: _GRANTED,
    PreVoteResponse: {**_GRANTED, **_SEEN},
    TimeoutNowResponse: {},
    SnapshotResponse: _SUCCESS,
}
_REQUESTS: Final[dict[int, type[Request]]] = {
    0: AppendRequest,
    1: VoteRequest,
    2: SnapshotRequest,
    3: TimeoutNowRequest,
    4: PreVoteRequest,
}
_RPC_BYTE: Final = {request: bytes((rpc,)) for rpc, request in _REQUESTS.items()}
_RESPONSES: Final[dict[type[Request], type[Response]]] = {
    AppendRequest: AppendResponse,
    VoteRequest: VoteResponse,
    SnapshotRequest: SnapshotResponse,
    TimeoutNowRequest: TimeoutNowResponse,
    PreVoteRequest: PreVoteResponse,
}

_HEADER: Final[Schema] = {b"Addr": StructReader.name, b"ID": StructReader.name, b"ProtocolVersion": StructReader.signed}
# Additional fields that the decoder reads. `Leader` and `Candidate` repeat the sender's address.
_MORE: Final[dict[type[Any], Schema]] = {
    AppendRequest: {b"Leader": StructReader.name, b"CoterieSeen": _seen},
    SnapshotRequest: {b"Leader": StructReader.name},
    VoteRequest: {b"Candidate": StructReader.name},
}
_SCHEMAS: Final[dict[type[Any], Schema]] = {
    kind: {**_HEADER, **{key.encode(): field.read for key, field in fields.items()}, **_MORE.get(kind, {})}
    for kind, fields in _FIELDS.items()
}


def _layout(kind: type[Any]) -> tuple[list[str], Callable[[Any], tuple[Any, ...]], list[object]]:
    """Return how to encode a message.

    The result contains the sorted keys, a function that returns their values, and for each key the value with which it is omitted.
    """
    always = object()  # never equals a value, so the key is never omitted
    rows: dict[str, tuple[str, object]] = {
        "Addr": ("header.address", always),
        "ID": ("header.id", always),
        "ProtocolVersion": ("header.version", always),
        **{key: (field.attribute, field.zero if key.startswith("Coterie") else always) for key, field in _FIELDS[kind].items()},
    }
    if kind is VoteRequest:
        rows["Candidate"] = ("header.address", always)
    if kind is VoteResponse:
        rows["Peers"] = ("peers", always)
    keys = sorted(rows)
    return keys, attrgetter(*(rows[key][0] for key in keys)), [rows[key][1] for key in keys]


_LAYOUT: Final = {kind: _layout(kind) for kind in _FIELDS}


# -- configurations, in log entries and in InstallSnapshot -----------------------------------------------------------------------------


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration as `{"Servers": [{"Address", "ID", "Suffrage"}…]}`.

    An empty list becomes nil.
    """
    if not configuration.servers:
        return b"\x81\xa7Servers\xc0"
    servers = (
        b"\x83" + pack_fields({"Address": server.address, "ID": server.id}) + b"\xa8Suffrage" + pack_signed(server.suffrage)
        for server in configuration.servers
    )
    return b"\x81\xa7Servers" + pack_array_header(len(configuration.servers)) + b"".join(servers)


def decode_configuration(data: bytes) -> Configuration:
    """Decode a configuration. Like Go, accepts unknown values of `suffrage`.

    Raises WireError for data that would crash a Go follower. To protect Go followers, decode each configuration entry before you append it
    to the log.
    """
    fields = StructReader(data, "configuration").struct(_CONFIGURATION)
    return Configuration(fields.get(b"Servers", ()))


def _servers(reader: StructReader, name: bytes) -> tuple[Server, ...]:
    if reader.is_nil(name):
        return ()
    count = reader.array(name)
    if count > _MAX_SERVERS:
        raise WireError(f"configuration.Servers: {count} servers, and the limit is {_MAX_SERVERS}")
    found = (reader.struct(_SERVER) for _ in range(count))
    return tuple(Server(fields.get(b"ID", ""), fields.get(b"Address", ""), fields.get(b"Suffrage", VOTER)) for fields in found)


_SERVER: Final = {b"Address": StructReader.text, b"ID": StructReader.text, b"Suffrage": StructReader.signed}
_CONFIGURATION: Final = {b"Servers": _servers}

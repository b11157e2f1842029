"""Encodes and decodes batches of records for the Raft log, buffer and streams.

A Raft entry contains all records that were published together, as msgpack with one batch for each topic:

    entry  = [1, batch...]                      1 is the version of the format
           | [2, log time, batch...]            log time: milliseconds, see `actors/replication/message_ids.py`
           | [4, log time | nil, batch...]      with commands for the shared state, which earlier versions would give to the application
           | [15, log time, batch...]           like 2 or 4, and the cluster remembers the digests of its message ids
    batch  = [topic, time, [record...]]         time: milliseconds since the epoch when the batch was created
    record = data | [data, message id | nil, headers | nil]

The first byte of an entry's data shows its kind: an array (`90`-`9f`, `dc`, `dd`) is a record batch or a topic command (format 3), and
`{` is a roster command. Nodes skip unknown kinds. All nodes must agree which entries are valid, because sequence numbers depend on that.
So the limits below are part of the format, and not settings.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

import msgpack

from coterie.proto import call_digests
from coterie.proto.errors import WireError, brief
from coterie.proto.formats import FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_15

RESERVED_TOPICS: Final = ("coterie.commands", "coterie.state")  # the channels of `command`
MAX_NAME: Final = 255  # bytes of UTF-8 in a topic, and in a message id
MAX_RECORDS: Final = 65_536  # records in a batch; this also limits the memory that the decoder reserves for a list
MAX_TIME: Final = (1 << 63) - 1
# Applications never see these headers. The control character keeps them apart from the names that applications choose.
CLASS_HEADER: Final = "\x1fc"  # the name of the class of the published value
ORDER_HEADER: Final = "\x1fo"  # the record's place among those that an actor has sent
KEY_HEADER: Final = "\x1fk"  # the key of the actor for which a message is meant
TIMER_HEADER: Final = "\x1ft"  # the timer that has sent a message
NUMBER_HEADER: Final = "\x1fn"  # the `seq` that an actor sees, if a restore has made it differ from the place in the mailbox
ERASES_HEADER: Final = "\x1ferases-the-letters-of"  # see `erasure`. Buffers search each batch for it, which is faster with a long name
CRON_HEADER: Final = "\x1fs"  # the schedule of a timer with `cron`, as that of a job
PLAN_HEADER: Final = "\x1fp"  # the note of that timer's latest `Plan`
UNPLANNED_HEADER: Final = "\x1fu"  # since when that timer has no next time. Its message only asks a process for one
REACHED_HEADER: Final = "\x1fw"  # the time that that timer had reached before the clock went back
RUNG_HEADER: Final = "\x1fr"  # the due time in milliseconds of a timer that a test has fired early
SHIFT_HEADER: Final = "\x1fz"  # the milliseconds by which a test's frozen clock was ahead when it set a timer
REMOVED_HEADER: Final = "\x1fx"  # the revision at which a cancel has removed a message. No call gets such a message
BUDGET_HEADER: Final = "\x1fb"  # the budget that the rows of its class had reached when an outside ask arrived
# The sending process, a line break and the `message_id`. In a command, the first message has the process for all. Every version hides
# this name, and no mailbox has another use for it. Only an actor with a history gets the next two in its place.
ORIGIN_HEADER: Final = ORDER_HEADER
# The `ChosenId` of a message with a `message_id`. It shares the name of a header of ticks, which have no id, so that 0.11.0 hides it too.
CALL_HEADER: Final = PLAN_HEADER
MESSAGE_ID_HEADER: Final = "\x1fi"  # the `message_id` of an actor's message, for its history
# No version copies these two into a dead letter, because they begin like `ORDER_HEADER`.
PROCESS_HEADER: Final = "\x1fop"  # the process that has sent a message
CALLER_HEADER: Final = "\x1foa"  # the JSON of the `Sender`, if that is an actor
# The JSON of an actor's message or reply with type tags. It is "" if the data of a reply already is that JSON. 0.11.0 doesn't hide it.
EXACT_HEADER: Final = "coterie-exact"
UNSET_HEADER: Final = "coterie-unset"  # This header names the unset fields of the models in a message. 0.11.0 doesn't hide it.
# A record with a message id has its `call_digests` digest here, in hex. 0.11.0 hides this name, and reads it only in a timer's message.
DIGEST_HEADER: Final = PLAN_HEADER
_UNHEARD: Final = "!"  # This follows the digest if no caller can get an error, so that a conflict must become a dead letter.
_OF_HISTORY: Final = (MESSAGE_ID_HEADER, PROCESS_HEADER, CALLER_HEADER)
_OF_TICKS: Final = (REACHED_HEADER, SHIFT_HEADER, CRON_HEADER, PLAN_HEADER, UNPLANNED_HEADER, RUNG_HEADER)
HIDDEN_HEADERS: Final = frozenset(
    (*_OF_TICKS, *_OF_HISTORY, CLASS_HEADER, ORDER_HEADER, KEY_HEADER, TIMER_HEADER, NUMBER_HEADER, ERASES_HEADER, BUDGET_HEADER)
) | {EXACT_HEADER, UNSET_HEADER}
IDENTITY_HEADER: Final = "dead-letter-identity"  # of an actor's message that runs again. A requeue publishes it, so it isn't hidden

EntryKind = Literal["batch", "roster", "topics", "unknown"]
Record = Any  # bytes, or [bytes, str | None, dict[str, str] | None]

_READABLE: Final = f"this version can read batches of the formats 1, {FORMAT_2}, {FORMAT_4} and {FORMAT_15}"
_ONE_BATCH: Final = bytes((0x92, 1))  # how an entry of format 1 with one batch begins
_ARRAY16: Final = struct.Struct(">BHB")
_PLAIN: Final = {bytes}
_ID: Final = itemgetter(1)
_BIN32: Final = 0xC6
_RECORDS: Final = {bytes, list}
_SLICE: Final = 64 << 10  # bytes to decode in one call
_HEAD: Final = 32  # bytes that are enough for an entry's length, format and time
_BROKEN: Final = (ValueError, TypeError, OverflowError, msgpack.OutOfData)


class UnknownFormat(WireError):
    """The entry has a format that this version cannot read."""


class Batch(NamedTuple):
    """The records of one topic in an entry.

    Attributes:
        data: The encoded batch.
        plain: Whether no record has a message id.
    """

    topic: str
    time: int
    records: list[Record]
    data: bytes
    plain: bool


def is_name(value: Any) -> bool:
    """Return whether a decoded value is valid as a topic or an id."""
    return value.__class__ is str and 1 <= len(value.encode()) <= MAX_NAME


def content_of(record: Record) -> tuple[bytes, dict[str, str] | None]:
    """Return the data and the headers of a record."""
    return (record, None) if record.__class__ is bytes else (record[0], record[2])


def visible(headers: dict[str, str] | None) -> dict[str, str] | None:
    """Return the headers that applications see, or None if there are none."""
    if not headers or HIDDEN_HEADERS.issuperset(headers):
        return None
    if HIDDEN_HEADERS.isdisjoint(headers):
        return headers
    return {name: value for name, value in headers.items() if name not in HIDDEN_HEADERS}


def digest_header(digest: bytes, is_unheard: bool = False) -> dict[str, str]:
    """Return the header that says what a record's message id stands for."""
    return {DIGEST_HEADER: digest.hex() + _UNHEARD * is_unheard}


def digest_in(headers: dict[str, str] | None) -> bytes:
    """Return the digest of a record with a message id. An invalid one is `UNKNOWN`."""
    if not headers or DIGEST_HEADER not in headers:
        return call_digests.UNKNOWN
    try:
        digest = bytes.fromhex(headers[DIGEST_HEADER].removesuffix(_UNHEARD))
    except ValueError:
        return call_digests.UNKNOWN
    return digest if len(digest) in call_digests.SIZES else call_digests.UNKNOWN


def is_unheard(headers: dict[str, str]) -> bool:
    """Return whether a conflict of a record with a digest must become a dead letter."""
    return headers[DIGEST_HEADER].endswith(_UNHEARD)


def has_digests(batch: Batch) -> bool:
    """Return whether a record has a message id with a digest."""
    return not batch.plain and any(each.__class__ is not bytes and each[1] and DIGEST_HEADER in (each[2] or ()) for each in batch.records)


def has_ids(records: Sequence[Record]) -> bool:
    """Return whether a record has a message id."""
    kinds = set(map(type, records))
    if bytes not in kinds:
        return any(map(_ID, records))
    return len(kinds) > 1 and any(record.__class__ is not bytes and record[1] for record in records)


def kind_of(data: bytes) -> EntryKind:
    """Return the kind of an entry from the first bytes of its data."""
    first = data[0] if data else 0
    if 0x90 <= first <= 0x9F and data[1:2] == bytes((FORMAT_3,)):
        return "topics"
    if 0x90 <= first <= 0x9F or first in (0xDC, 0xDD):
        return "batch"
    return "roster" if first == 0x7B else "unknown"


def is_shared(data: bytes) -> bool:
    """Return whether an entry has commands for the shared state."""
    if keeps_digests(data):
        with contextlib.suppress(WireError):  # Every node skips an invalid entry.
            return any(batch.topic == RESERVED_TOPICS[1] for batch in decode_timed(data)[1])
    return _has_format(data, FORMAT_4)


def keeps_digests(data: bytes) -> bool:
    """Return whether the cluster remembers the digests of an entry's message ids."""
    return _has_format(data, FORMAT_15)


def _has_format(data: bytes, form: int) -> bool:
    return kind_of(data) == "batch" and data[1 if data[0] <= 0x9F else 3 : 4][:1] == bytes((form,))


def encode_batch(topic: str, time: int, records: list[Record]) -> Batch:
    """Encode the records of one topic. The caller must have checked the records.

    Limits `time` to the valid range. Otherwise, other nodes would refuse a batch to which this node has already given sequence numbers.
    """
    time = min(max(time, 0), MAX_TIME)
    data: bytes = msgpack.packb([topic, time, records], use_bin_type=True)
    return Batch(topic, time, records, data, not has_ids(records))


def encode_entry(batches: Sequence[bytes], log_time: int | None = None, shared: bool = False, digests: bool = False) -> bytes:
    """Encode a Raft entry from 1 to 65,533 encoded batches.

    Args:
        log_time: If None, the entry has format 1, unless `shared` is set.
        shared: Whether a batch has commands for the shared state.
        digests: Whether the entry has format 15, which needs a `log_time`.
    """
    timed = log_time is not None or shared
    length, form = len(batches) + 1 + timed, FORMAT_15 if digests else FORMAT_4 if shared else FORMAT_2 if timed else 1
    head = bytes((0x90 | length, form)) if length < 16 else _ARRAY16.pack(0xDC, length, form)
    return head + (msgpack.packb(log_time) if timed else b"") + b"".join(batches)


def decode_timed(data: bytes) -> tuple[int | None, list[Batch]]:
    """Decode an entry.

    Returns its log time, which is None in format 1, and its batches. Raises WireError, and UnknownFormat for a newer format.
    """
    if data.startswith(_ONE_BATCH):  # a fast path for single publishes
        rest = data[len(_ONE_BATCH) :]
        try:
            value = _whole(rest)
        except _BROKEN:
            return decode_patiently(data)
        return None, [_checked(value, rest)]
    return decode_patiently(data)


def decode_patiently(data: bytes) -> tuple[int | None, list[Batch]]:
    """Decode any entry, without the fast path of `decode_timed`."""
    small = len(data) <= _SLICE
    head = _unpacker(data if small else data[:_HEAD])
    try:
        length = head.read_array_header()
        form = head.unpack() if length else None
        if form.__class__ is not int or form < 1:
            raise WireError(f"record batch: format {brief(form, 40)}; {_READABLE}")
        if form > FORMAT_2 and form not in (FORMAT_4, FORMAT_15):
            raise UnknownFormat(f"format {form}; {_READABLE}")
        timed = form >= FORMAT_2
        if length < 2 + timed:
            raise WireError("record batch: the entry contains no batch")
        time = head.unpack() if timed else None
        if timed and not (time is None and form == FORMAT_4) and (time.__class__ is not int or not 0 <= time <= MAX_TIME):
            raise WireError(f"record batch: log time {brief(time)}; must be in milliseconds")
        batches, start = [], head.tell()
        count = length - 1 - timed
        if small:
            for _ in range(count):
                value = head.unpack()
                end = head.tell()
                batches.append(_checked(value, data[start:end]))
                start = end
        else:
            for end in _ends(data, start, count):
                batches.append(decode_batch(data[start:end]))
                start = end
    except _BROKEN as error:
        raise WireError(f"record batch: {error or type(error).__name__}") from None
    if start != len(data):
        raise WireError(f"record batch: {len(data) - start} bytes follow its end")
    return time, batches


def _ends(data: bytes, start: int, count: int) -> Iterator[int]:
    """Yield the end of each of the `count` values that begin at `start`.

    Raises one of the exceptions in `_BROKEN`.
    """
    skipper, fed = msgpack.Unpacker(max_buffer_size=max(1, len(data))), start
    for _ in range(count):
        while True:
            try:
                skipper.skip()
                break
            except msgpack.OutOfData:
                if fed >= len(data):
                    raise
                skipper.feed(data[fed : fed + _SLICE])
                fed += _SLICE
        yield start + skipper.tell()


def decode_batch(data: bytes, most_headers: int = MAX_RECORDS) -> Batch:
    """Decode a single batch.

    Args:
        most_headers: The maximum number of headers of a record. Keep the default for batches from the log, because all nodes must agree
            which of them are valid.

    Raises:
        WireError: The data is not exactly one valid batch.
    """
    try:
        value = _whole(data, most_headers)
    except _BROKEN as error:
        raise WireError(f"record batch: {error or type(error).__name__}") from None
    return _checked(value, data)


def have_records(batches: Sequence[bytes], topic: str, counts: Sequence[int]) -> bool:
    """Return whether these are small, valid batches with this topic and counts.

    For many batches, this is several times as fast as `decode_batch`. Use that for a batch that may be large, or to learn what is wrong.
    """
    if max(map(len, batches)) > _SLICE or not is_name(topic):  # a small batch is also within the limits of `_whole`
        return False
    try:
        values = list(map(msgpack.unpackb, batches))
        topics, times, lists = zip(*values, strict=True)
        if set(map(type, values)) | set(map(type, lists)) != {list} or set(topics) != {topic} or set(map(type, times)) != {int}:
            return False
        for record in chain.from_iterable(lists):
            if record.__class__ is not bytes:
                _check_record(topic, record)
    except (*_BROKEN, WireError):
        return False
    return min(times) >= 0 and max(times) <= MAX_TIME and min(counts) >= 1 and list(map(len, lists)) == list(counts)


def time_of(data: bytes) -> int:
    """Return the time of a batch, in milliseconds since the epoch.

    Does not decode the records. The batch must be valid.
    """
    head = _unpacker(data[: MAX_NAME + _HEAD])
    head.read_array_header()
    head.skip()
    return int(head.unpack())


def _whole(data: bytes, most_headers: int = MAX_RECORDS) -> Any:
    """Unpack a single value.

    This is much faster than `_unpacker`, and has the same limits. Raises one of the exceptions in `_BROKEN`.
    """
    if len(data) > _SLICE:
        return _in_slices(data, most_headers)
    return msgpack.unpackb(data, raw=False, strict_map_key=True, max_array_len=MAX_RECORDS, max_map_len=most_headers)


def _in_slices(data: bytes, most_headers: int) -> list[Any]:
    """Unpack a large batch one slice at a time.

    No other thread can run during a call of msgpack. Raises one of the exceptions in `_BROKEN`.
    """
    head = _unpacker(data[: MAX_NAME + 32])
    if head.read_array_header() != 3:
        raise ValueError("a batch must be [topic, time, records]")
    topic, time, count = head.unpack(), head.unpack(), head.read_array_header()
    start = head.tell()
    if count == 1 and data[start] == _BIN32 and int.from_bytes(data[start + 1 : start + 5], "big") == len(data) - start - 5:
        return [topic, time, [data[start + 5 :]]]  # there is only one large record, and it can be copied without decoding
    # A record is a list of at most three items, so the unpacker can refuse a longer list before it creates the list.
    unpacker = msgpack.Unpacker(
        raw=False, strict_map_key=True, max_buffer_size=len(data), read_size=len(data), max_array_len=3, max_map_len=most_headers
    )
    view = memoryview(data)
    records: list[Any] = []
    for at in range(start, len(data), _SLICE):
        before = len(records)
        unpacker.feed(view[at : at + _SLICE])
        records.extend(unpacker)
        if len(records) > count or not set(map(type, records[before:])) <= _RECORDS:
            raise ValueError("a record must be data or [data, message id, headers]")
    if len(records) != count or start + unpacker.tell() != len(data):
        raise ValueError(f"the {len(data)} bytes do not contain exactly {count} records")
    return [topic, time, records]


def _unpacker(data: bytes) -> Any:
    unpacker = msgpack.Unpacker(
        raw=False, strict_map_key=True, max_buffer_size=max(1, len(data)), max_array_len=MAX_RECORDS, max_map_len=MAX_RECORDS
    )
    unpacker.feed(data)
    return unpacker


def _checked(value: Any, data: bytes) -> Batch:
    if value.__class__ is not list or len(value) != 3:
        raise WireError("record batch: a batch must be [topic, time, records]")
    topic, time, records = value
    if not is_name(topic):
        raise WireError(f"record batch: topic {brief(topic)}; a topic must have 1 to {MAX_NAME} bytes of UTF-8")
    if time.__class__ is not int or not 0 <= time <= MAX_TIME:
        raise WireError(f"record batch: time {brief(time)} of {topic!r}; the time must be in milliseconds since the epoch")
    if records.__class__ is not list or not records:
        raise WireError(f"record batch: no records for {topic!r}")
    plain = set(map(type, records)) == _PLAIN
    return Batch(topic, time, records, data, plain or _check_records(topic, records))


def _check_records(topic: str, records: list[Any]) -> bool:
    """Raise WireError for an invalid record. Return whether none has a message id."""
    plain = True
    valid = None  # the latest headers. Records of one class repeat them, and a comparison is faster than a check
    for record in records:
        if record.__class__ is list and len(record) == 3:
            data, message_id, headers = record
            if message_id is None and headers == valid and data.__class__ is bytes:
                continue
        elif record.__class__ is bytes:
            continue
        _check_record(topic, record)
        plain = plain and record[1] is None
        valid = record[2]
    return plain


def _check_record(topic: str, record: Any) -> None:
    if record.__class__ is not list or len(record) != 3 or record[0].__class__ is not bytes:
        raise WireError(f"record batch: a record of {topic!r} must be data or [data, message id, headers]")
    _, message_id, headers = record
    if message_id is not None and not is_name(message_id):
        raise WireError(f"record batch: message id {brief(message_id)} of {topic!r}; a message id must have 1 to {MAX_NAME} bytes of UTF-8")
    if headers is not None and (
        headers.__class__ is not dict or not all(k.__class__ is str and v.__class__ is str for k, v in headers.items())
    ):
        raise WireError(f"record batch: headers of a record of {topic!r} are not a map of strings")

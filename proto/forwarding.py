"""Encodes and decodes the messages with which a follower forwards publishes.

A forward is a header of 10 bytes (big-endian), followed by a record batch (`record_batch`) for one topic:

    format (1) | flags (1) | epoch (4) | wait (4, milliseconds)

    format: 1, 3 for commands of the shared state, or 5 for the first ones for tasks, so that a leader of an earlier version refuses them.
    flags: Bit 0 tells the leader to answer as soon as it has appended the records. Bit 1 lets commands of the shared state use the disk
        reserve. A leader of version 0.1.0 refuses it. Bit 2 marks a batch with a handler's tells, and needs version 0.6.0.
    epoch: After the leader has refused a batch, it refuses all later batches of that topic until the follower increases the epoch. This
        keeps records in order.
    wait: How long the leader may hold the batch if too many records of the topic are unacknowledged.

`ForwardAnswer` describes the leader's reply, and `Question` the extra request for a publish with acks="all".
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coterie.proto.errors import WireError
from coterie.proto.packing import pack, unpack
from coterie.proto.record_batch import MAX_RECORDS, Batch, decode_batch, is_name

FORMAT: Final = 1
SHARED: Final = 3  # the format of a batch with commands for the shared state
NEWER: Final = 5  # A follower of the oldest peer uses this instead of `SHARED` for the first tasks.
MAX_MEMBERS: Final = 4096  # members in a question
MAX_HEADERS: Final = 1024  # headers of a record; publishers allow far fewer
MAX_WAIT: Final = 0xFFFF_FFFF  # milliseconds

_HEAD: Final = struct.Struct(">BBII")
_EARLY: Final = 1
_FORCED: Final = 2
_TOLD: Final = 4
_QUESTION: Final = b"\x02"  # the format byte of a question

Duplicates = dict[int, tuple[int, int]]  # {position in the batch: (seq, index) of the earlier record with the same message id}
# A duplicate has this in place of the index if its digest conflicts with the earlier record's. 0.11.0 sends no digests, so never gets it.
CONFLICT: Final = 0


class Forward(NamedTuple):
    batch: Batch
    early: bool
    epoch: int
    wait: float  # seconds
    forced: bool = False
    told: bool = False


class ForwardAnswer(NamedTuple):
    """The leader's answer to a forward.

    It is msgpack `[index, first seq, [[position, seq, index]...]]`.

    Attributes:
        first_seq: The records have consecutive sequence numbers, starting here. 0 if bit 0 of the forward's flags is set.
        duplicates: The records whose message id was published before. They get no new number. Maps each one's position in the batch to
            the seq and index of the earlier record.
    """

    index: int  # type: ignore[assignment]  # the Raft index; the field hides tuple.index(), which nobody calls here
    first_seq: int
    duplicates: Duplicates


class Question(NamedTuple):
    """Asks the leader which members have acknowledged a record, for acks="all".

    The leader answers when all these members have acknowledged `seq`, or after `wait`.

        question: format (the byte 2) | msgpack [topic, seq, wait (milliseconds), [member id…]]
        answer:   msgpack [seq…], the last record that each member has acknowledged, or 0 if there is none
    """

    topic: str
    seq: int
    members: tuple[str, ...]
    wait: float  # seconds


def encode_forward(
    batch: bytes, early: bool, epoch: int, wait: float, shared: bool = False, forced: bool = False, told: bool = False
) -> bytes:
    milliseconds = min(MAX_WAIT, max(0, int(wait * 1000)))
    flags = _EARLY * early | _FORCED * forced | _TOLD * told
    return _HEAD.pack(SHARED if shared else FORMAT, flags, epoch & 0xFFFF_FFFF, milliseconds) + batch


def decode_forward(data: bytes) -> Forward:
    """Decode a forward. Raises WireError."""
    if len(data) <= _HEAD.size:
        raise WireError(f"forward: {len(data)} bytes are too few for a batch")
    form, flags, epoch, wait = _HEAD.unpack_from(data)
    if form not in (FORMAT, SHARED, NEWER) or flags & ~(_EARLY | _FORCED | (_TOLD if form == FORMAT else 0)):
        raise WireError(
            f"forward: format {form}, flags {flags}; this version supports only the formats {FORMAT}, {SHARED} and {NEWER}, and their flags"
        )
    return Forward(
        decode_batch(data[_HEAD.size :], MAX_HEADERS),
        bool(flags & _EARLY),
        epoch,
        wait / 1000,
        bool(flags & _FORCED),
        bool(flags & _TOLD),
    )


def encode_answer(index: int, first_seq: int, duplicates: Duplicates | None) -> bytes:
    rows = [[position, seq, first] for position, (seq, first) in duplicates.items()] if duplicates else []
    return pack([index, first_seq, rows])


def decode_answer(data: bytes) -> ForwardAnswer:
    """Decode the answer to a forward. Raises WireError."""
    value = unpack(data, "answer to a forward", min(len(data), MAX_RECORDS))
    try:
        index, first_seq, rows = value
        duplicates = {position: (seq, first) for position, seq, first in rows}
        numbers = [index, first_seq, *duplicates, *(n for pair in duplicates.values() for n in pair)]
    except (ValueError, TypeError) as error:
        raise WireError(f"answer to a forward: {error}") from None
    if not all(_is_number(number) for number in numbers):
        raise WireError("answer to a forward: must be an index, a seq and rows of three numbers")
    return ForwardAnswer(index, first_seq, duplicates)


def is_question(data: bytes) -> bool:
    return data[:1] == _QUESTION


def encode_question(topic: str, seq: int, members: Sequence[str], wait: float) -> bytes:
    return _QUESTION + pack([topic, seq, min(MAX_WAIT, max(0, int(wait * 1000))), list(members)])


def decode_question(data: bytes) -> Question:
    """Decode a question. Raises WireError."""
    value = unpack(data[1:], "question about acknowledgements", MAX_MEMBERS)
    try:
        if not is_question(data):
            raise ValueError("it does not begin with the format byte of a question")
        topic, seq, wait, members = value
        if not (isinstance(members, list) and all(map(is_name, members)) and is_name(topic) and _is_number(seq) and _is_number(wait)):
            raise ValueError("it must contain a topic, a seq, a wait and a list of ids")
    except (ValueError, TypeError) as error:
        raise WireError(f"question about acknowledgements: {error}") from None
    return Question(topic, seq, tuple(members), min(wait, MAX_WAIT) / 1000)


def encode_acked(acked: Sequence[int]) -> bytes:
    return pack(list(acked))


def decode_acked(data: bytes, count: int) -> list[int]:
    """Decode the answer to a question about `count` members. Raises WireError."""
    acked = unpack(data, "answer to a question", MAX_MEMBERS)
    if not isinstance(acked, list) or len(acked) != count or not all(map(_is_number, acked)):
        raise WireError(f"answer to a question: must be a list of {count} numbers")
    return acked


def _is_number(value: Any) -> bool:
    return value.__class__ is int and value >= 0

"""The file format of snapshots (docs/internals/formats.md, "Snapshot").

A snapshot contains the replicated state up to a log entry, as a sequence of frames.

    1 head    [1, Raft index, term]                              first, once
    2 topic   [2, name, next seq, first retained seq]            before the batches of the topic
    3 batch   [3, topic, first seq, count, Raft index, data]     in order and without gaps, up to the topic's next seq
    4 ids     [4, [[message id, topic, seq, Raft index], …]]     the recent message ids, oldest first
    5 roster  [5, document]
    6 end     [6, frames before it]                              last, once; a file without this frame is incomplete
    7 state   [7, command index, Raft index, blocks, bytes]      the handler's state, if there is one
    8 block   [8, block]                                         a block of the handler's state, in order (`command_state`)
    9 ids     [9, generation, since, until, rows]                the recent message ids since format 2, oldest first; replaces kind 4
    10 rules  [10, document]                                     the retention rules; only after the first topic command (`topic_command`)
    11, 12    as 7 and 8                                         the shared state, if there is one
    13 rows   [13, block]                                        its rows (`state_rows`), after the topics and kind 11, before the batches
    14 ids    as 9                                               a block in which some ids have digests, since format 15

Read all frames before you use any of them, because only the last frame proves that the snapshot is complete.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgpack

from coterie.proto.frames import FileFormat, Frame, ReadAhead, Source
from coterie.proto.packing import pack

MAGIC: Final = b"coterie snapshot\x01\n"
HEAD, TOPIC, BATCH, IDS, ROSTER, END, STATE, BLOCK, ID_BLOCK, RETENTION, SHARED_STATE, SHARED_BLOCK, SHARED_ROWS = range(1, 14)
DIGEST_BLOCK: Final = 14
MAX_IDS: Final = 1024  # message ids in one frame

_FORMAT: Final = FileFormat(
    "snapshot",
    MAGIC,
    first=HEAD,
    last=END,
    shapes={
        HEAD: (int, int),
        TOPIC: (str, int, int),
        BATCH: (str, int, int, int, bytes),
        IDS: (list,),
        ROSTER: (bytes,),
        END: (int,),
        STATE: (int, int, int, int),
        BLOCK: (bytes,),
        ID_BLOCK: (int, int, int, bytes),
        DIGEST_BLOCK: (int, int, int, bytes),
        RETENTION: (bytes,),
        SHARED_STATE: (int, int, int, int),
        SHARED_BLOCK: (bytes,),
        SHARED_ROWS: (bytes,),
    },
)
read = _FORMAT.read


def read_runs(stream: Source, batches: bool = True) -> Iterator[Frame]:
    """Like `read`, but join consecutive batches of a topic, which is faster.

    The values of a `BATCH` are (topic, first seqs, counts, Raft indexes, data), where all but the topic are tuples of the same length.

    Args:
        batches: False leaves the batches out, and does not decode most of them.
    """
    ahead = ReadAhead(stream)
    for frame in _FORMAT.read(ahead, lambda: ahead.skipped):
        if frame.kind != BATCH:
            yield frame
            continue
        topic, *values = frame.values
        if batches:
            yield Frame(BATCH, (topic, *zip(values, strict=True)))
        prefix = pack([BATCH, topic, 0, 0, 0, 0])[:-4]
        while bodies := ahead.peek(prefix):
            if batches:
                columns = _columns(bodies)
                if not columns:
                    break
                yield Frame(BATCH, (topic, *columns))
            ahead.skip(bodies)


def _columns(bodies: list[bytes]) -> list[tuple[Any, ...]]:
    """Decode the batches of one topic.

    Returns nothing if one is malformed, so that `read` reaches it and names the fault.
    """
    try:
        _, _, *numbers, data = zip(*map(msgpack.unpackb, bodies), strict=True)
    except ValueError, TypeError, OverflowError, msgpack.UnpackException:
        return []
    valid = all(set(map(type, column)) == {int} and min(column) >= 0 and max(column) < 1 << 63 for column in numbers)
    return [*numbers, data] if valid and set(map(type, data)) == {bytes} else []

"""The replication buffer's interface, and the code its implementations share.

`LmdbBuffer` (on disk) and `MemoryBuffer` store the latest records of each topic, in the batches in which they were committed, without gaps.
Sequence numbers begin at 1:

    first_seq            cursor                    next_seq
        | batch | batch | batch | batch | batch | batch |

Each `write` is one transaction, because after a crash the state machine continues from the stored `applied`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple, Protocol

import attrs

from coterie.actors.buffer.storage import Row, RowChange, Storage
from coterie.actors.messages import Retention
from coterie.actors.runtime.durations import LONGEST, Seconds
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.record_batch import time_of
from coterie.proto.topic_command import NO_SETTINGS, Rule, StoredSettings

MAX_TOPIC_BYTES: Final = 255
MAX_MESSAGE_ID_BYTES: Final = 0xFFFF
ID_BYTES: Final = 32  # Each row of an `IdBlock` has this size. That of an id has 16 bytes for its key, 8 for the seq, and 8 for the index.
# The row of a digest has the digest's size at this place. In the row of an id, the byte is the highest of the Raft index, and so is 0.
DIGEST_SIZE_AT: Final = 24
MOST_TRIMMED: Final = 8192  # One write can remove at most this many batches.
MOST_TRIMMED_BYTES: Final = 64 << 20
UNBOUNDED: Final = (1 << 64) - 1


class StoredBatch(NamedTuple):
    """`count` records of `topic` from `first_seq` on, from the Raft entry `index`.

    `data` is the encoded record batch.
    """

    topic: str
    first_seq: int
    # This field holds the number of records. It hides `tuple.count()`, which no caller needs.
    count: int  # type: ignore[assignment]
    # This field holds the Raft index. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    data: bytes


class TopicState(NamedTuple):
    """The position of a topic.

    Attributes:
        next_seq: The sequence number of the next record. 0 if only the cursor is known.
        first_seq: The sequence number of the first retained record, or `next_seq` if there is none.
        cursor: The sequence number of the next record for this node's handler. 0 if none was stored.
        batches, size: The number of retained batches, and their size in bytes.
    """

    next_seq: int = 0
    first_seq: int = 0
    cursor: int = 0
    batches: int = 0
    size: int = 0


class StateHead(NamedTuple):
    """Describes a stored snapshot of the handler's state (see proto.command_state).

    Attributes:
        index: The last command whose effects the state contains.
        log_index: The Raft entry of that command.
        blocks, size: The number of blocks, and their size in bytes. Blocks are numbered from 0.
    """

    # This field holds the index of the state's last command. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    log_index: int
    blocks: int
    size: int


class NewState(NamedTuple):
    """A handler state to replace the stored one. `blocks` can be iterated repeatedly."""

    head: StateHead
    blocks: Iterable[bytes]
    # This storage holds the rows of the shared state, from format 8 on. It becomes `current`, and stays open.
    storage: Storage | None = None
    # These changes to `storage` are sorted by key. They are written in the transaction that stores `head`.
    changes: Sequence[RowChange] = ()


class Trim(NamedTuple):
    """Removes batches from the beginning of a topic.

    Batches whose records are all below the sequence number `below` are removed. Further batches, up to `ceiling`, are removed while the
    topic has more than `size` bytes, or if they are older than `since` (milliseconds since the epoch).
    """

    topic: str
    below: int
    ceiling: int = 0
    size: int = UNBOUNDED
    since: int = 0


class KnownMessageId(NamedTuple):
    """A remembered message id of format 1, and the position of its record."""

    message_id: bytes
    topic: str
    seq: int
    # This field holds the Raft index. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]


class IdBlock(NamedTuple):
    """Message ids of format 2 (see `replication.message_ids.MessageIds`).

    Attributes:
        generation: The number of the generation. All its ids are forgotten together.
        since, until: The log time of the first and the last id.
        rows: 32 bytes for each id. From format 15 on, the row of an id may be followed by one with its digest.
    """

    generation: int
    since: int
    until: int
    rows: bytes

    @property
    def ids(self) -> int:
        """The number of ids."""
        return self.rows[DIGEST_SIZE_AT::ID_BYTES].count(0)

    @property
    def has_digests(self) -> bool:
        return self.ids * ID_BYTES != len(self.rows)


@attrs.define(frozen=True)
class BufferWrite:
    """The changes of one transaction, which are applied in the order of this list.

    Attributes:
        restart: {topic: seq}: remove the retained records of the topic, and continue at `seq`, which must not be lower than its next seq.
        batches: New batches. Each must continue its topic without a gap. A new topic can begin at any seq. `batches` can be iterated
            several times. An erasure record in them blanks earlier letters of its topic (see `erasures`).
        topics: {topic: next seq} after this write. If that is higher than the stored next seq, the retained records of the topic are
            removed.
        cursors: The next record for this node's handler. It may be ahead of the stored records, since delivery does not wait for this
            buffer.
        trim: Batches to remove, as `Trim` or (topic, below). One write removes at most `MOST_TRIMMED` batches and about
            `MOST_TRIMMED_BYTES`. On a full disk, a write without other changes may remove fewer.
        applied: The (index, term) of the last applied entry. It never decreases.
        dedupe_add, dedupe_drop: Message ids of format 1 to add and to remove. The removal comes first.
        dedupe_limit: The maximum number of message ids of format 1. The oldest ids beyond it are removed. None: no limit.
        id_blocks: New blocks of message ids of format 2.
        ids_anew: Remove all earlier blocks first.
        first_generation: Remove the blocks of all generations before this one.
        roster, retention: The new documents, as of the entry `applied`. None: unchanged.
        deleting: {topic: seq}: the records below `seq` are deleted, but some are not removed from the disk yet. None: unchanged.
        mark: The position and configuration of an installed snapshot, for the Raft log. None: unchanged.
        states: The new states of the handlers, by command channel. The others are unchanged.
        results: Rows of the sessions of the application's commands, by index. None removes a row.
        results_anew: Remove all earlier rows first.
        reached: {topic: next seq} as of the stored `applied`. It must be stored before later batches replace the ones from which it can be
            derived.
    """

    batches: Iterable[StoredBatch] = ()
    topics: Mapping[str, int] = attrs.field(factory=dict)
    cursors: Mapping[str, int] = attrs.field(factory=dict)
    applied: tuple[int, int] | None = None
    dedupe_add: Sequence[KnownMessageId] = ()
    dedupe_drop: Sequence[bytes] = ()
    dedupe_limit: int | None = None
    trim: Sequence[Trim | tuple[str, int]] = ()
    roster: bytes | None = None
    restart: Mapping[str, int] = attrs.field(factory=dict)
    mark: bytes | None = None
    states: Mapping[str, NewState] = attrs.field(factory=dict)
    results: Mapping[int, bytes | None] = attrs.field(factory=dict)
    results_anew: bool = False
    id_blocks: Sequence[IdBlock] = ()
    first_generation: int = 0
    ids_anew: bool = False
    retention: bytes | None = None
    deleting: Mapping[str, int] | None = None
    reached: Mapping[str, int] | None = None


@attrs.define(frozen=True)
class BufferState:
    """The content of the buffer without the batches.

    Attributes:
        applied: The (index, term) of the last applied entry. (0, 0) if there is none.
        dedupe, id_blocks: The remembered message ids of format 1 and of format 2, oldest first.
        roster: The document of the roster. None if none was stored.
        states: The stored states of the handlers, by command channel.
        reached: See `BufferWrite`. None if it can be derived from the batches.
    """

    topics: Mapping[str, TopicState]
    applied: tuple[int, int]
    dedupe: tuple[KnownMessageId, ...]
    roster: bytes | None = None
    states: Mapping[str, StateHead] = attrs.field(factory=dict)
    id_blocks: tuple[IdBlock, ...] = ()
    retention: bytes | None = None
    deleting: Mapping[str, int] = attrs.field(factory=dict)
    reached: Mapping[str, int] | None = None


class Anew[T]:
    """An iterable that calls `begin` for a new iterator each time it is iterated."""

    def __init__(self, begin: Callable[[], Iterator[T]]) -> None:
        self._begin = begin

    def __iter__(self) -> Iterator[T]:
        return self._begin()


class FrozenRows(NamedTuple):
    """The `number` rows of a shared state, by rising key, in about `size` bytes."""

    number: int
    size: int
    rows: Iterable[Row]
    copied_bytes: int = 0  # The copies of the keys (see `copied_keys`) take this many extra bytes in a buffer, but none in a snapshot.


class Frozen(NamedTuple):
    """A consistent view of a buffer. The iterables can be used several times.

    Attributes:
        batches: All batches, ordered by topic.
        blocks: The blocks of the handlers' states, by channel.
        rows: The rows of the shared state. None if it has no storage.
    """

    state: BufferState
    batches: Iterable[StoredBatch]
    blocks: Mapping[str, Iterable[bytes]]
    rows: FrozenRows | None = None


class StaleStorage(ValueError):
    """The storage of a new state is closed, and its rows are deleted or opened again."""


class Gap(KeyError):
    """The requested records were removed. The topic now begins at `first_retained`."""

    def __init__(self, topic: str, seq: int, first_retained: int) -> None:
        super().__init__(f"{topic!r}: seq {seq} is no longer retained; the first is {first_retained}")
        self.topic, self.seq, self.first_retained = topic, seq, first_retained


class ReplicationBuffer(Protocol):
    """Stores records and their positions. One thread writes, and any thread may read."""

    @property
    def applied(self) -> tuple[int, int]:
        """The same as `BufferState.applied`, without a read of the buffer."""
        ...

    def load(self) -> BufferState: ...

    def state(self, topic: str) -> TopicState:
        """Return the position of a topic, an empty one if the topic is unknown."""
        ...

    @property
    def size(self) -> int:
        """The size of all retained batches in bytes."""
        ...

    def states(self, topics: Iterable[str]) -> dict[str, TopicState]:
        """Return the positions of several topics."""
        ...

    def topics(self, after: str, most: int) -> list[tuple[str, TopicState]]:
        """Return up to `most` topics that sort after `after`, ordered by UTF-8 bytes."""
        ...

    def write(self, change: BufferWrite) -> bool:
        """Apply the changes in one transaction.

        Returns:
            True if another write must finish the removals in `trim`.

        Raises:
            ValueError: The changes contradict the stored state. Nothing was changed.
            StorageError: The disk failed.
        """
        ...

    def read(self, topic: str, seq: int, max_bytes: int, max_batches: int) -> list[StoredBatch]:
        """Return stored batches of a topic, beginning with the one that contains `seq`.

        Reads at least one batch, and stops when `max_bytes` or `max_batches` is reached. Returns [] if the record is not stored yet.

        Raises:
            Gap: The record is no longer retained.
        """
        ...

    def frozen(self, end: Callable[[], object] | None = None) -> AbstractContextManager[Frozen]:
        """Return a view of the buffer that later writes do not change.

        Reading batches or blocks raises Overloaded or StorageError if the buffer must wait until all readers have ended.

        Args:
            end: Called in another thread when the buffer waits for this reader. It must leave the context. Required for readers that pause.
        """
        ...

    def state_head(self, channel: str = COMMANDS_TOPIC) -> StateHead | None:
        """Return the description of the stored handler state of a command channel."""
        ...

    def block(self, index: int, number: int, channel: str = COMMANDS_TOPIC) -> bytes | None:
        """Return a block of the state as of command `index`, or None if it was replaced."""
        ...

    def open_storage(self, index: int) -> Storage | None:
        """Open the rows of the shared state as of command `index`.

        Returns None if that state was replaced, or has no rows.
        """
        ...

    def new_storage(self, yields: bool = False) -> Storage:
        """Open an empty storage, which any thread may fill. A crash discards it.

        This waits until the rows of an earlier one are deleted.

        Args:
            yields: A later call without this may close the storage, unless it has become current.

        Raises:
            Overloaded: Another storage that is not current is still open.
        """
        ...

    def require_room(self, size: int) -> None:
        """Raise DiskFull if a state of `size` bytes would use the disk's reserve."""
        ...

    def results(self) -> list[tuple[int, bytes]]:
        """Return the session rows of the application's commands, ordered by index."""
        ...

    def mark(self) -> bytes | None:
        """Return the mark of the last installed snapshot."""
        ...

    def sync(self) -> None:
        """Make all earlier writes survive a power failure."""
        ...

    def close(self) -> None: ...


def check_state(before: StateHead | None, change: NewState) -> StateHead:
    """Return a new state's head. Raise ValueError if it is invalid or stale."""
    head = change.head
    if head.index < 1 or head.blocks < 1 or (before is not None and head.index < before.index):
        raise ValueError(f"state={head}: it is older than the stored state {before}, or it has no command or no blocks")
    return head


def check_topic(topic: str) -> bytes:
    """Return a topic's name as UTF-8. Raise ValueError unless it has 1 to 255 bytes."""
    name = topic.encode()
    if not 1 <= len(name) <= MAX_TOPIC_BYTES:
        raise ValueError(f"topic={topic!r}: {len(name)} bytes of UTF-8; valid are 1 to {MAX_TOPIC_BYTES}")
    return name


def extended(state: TopicState, batch: StoredBatch) -> TopicState:
    """Return the position after another batch."""
    if batch.count < 1 or batch.first_seq < 1:
        raise ValueError(
            f"{batch.topic!r}: invalid batch of {batch.count} records at seq {batch.first_seq}; both numbers must be at least 1"
        )
    next_seq = state.next_seq or batch.first_seq
    if batch.first_seq != next_seq:
        raise ValueError(f"{batch.topic!r}: expected a batch at seq {next_seq}, got one at seq {batch.first_seq}")
    first_seq = state.first_seq or batch.first_seq
    return TopicState(next_seq + batch.count, first_seq, state.cursor, state.batches + 1, state.size + len(batch.data))


def restarted(topic: str, state: TopicState, seq: int) -> TopicState:
    """Return the position of a topic that drops its records and continues at `seq`."""
    if seq < max(1, state.next_seq):
        raise ValueError(f"{topic!r}: cannot restart at seq {seq}, because the stored next seq is {state.next_seq}")
    return TopicState(seq, seq, state.cursor)


def declared(topic: str, state: TopicState, next_seq: int, has_batches: bool) -> TopicState:
    """Return the position with this `next_seq`. Raising it drops all records."""
    if next_seq == state.next_seq:
        return state
    if next_seq < max(1, state.next_seq) or has_batches:
        raise ValueError(
            f"{topic!r}: next_seq={next_seq} is not allowed: the stored one is {state.next_seq}, and the write must not contain batches of the topic"
        )
    return TopicState(next_seq, next_seq, state.cursor)


def moved(topic: str, state: TopicState, cursor: int) -> TopicState:
    if cursor < 1:
        raise ValueError(f"{topic!r}: cursor={cursor}; sequence numbers begin at 1")
    return state._replace(cursor=cursor)


def trimmed(state: TopicState, dropped: Iterable[tuple[int, int]]) -> TopicState:
    """Return the position without the first batches, each given as (count, bytes)."""
    for count, size in dropped:
        state = state._replace(first_seq=state.first_seq + count, batches=state.batches - 1, size=state.size - size)
    return state


class Trimming:
    """Limits the removals of one write, and sets `more` if some are left over."""

    def __init__(self, batches: int = MOST_TRIMMED) -> None:
        self._batches, self._bytes, self.more = min(batches, MOST_TRIMMED), MOST_TRIMMED_BYTES, False

    def leaving(self, state: TopicState, trim: Trim, batches: Iterable[StoredBatch]) -> Iterator[StoredBatch]:
        """Yield the batches that `trim` removes, within the limits."""
        size = state.size
        for batch in batches:
            end = batch.first_seq + batch.count
            if end > trim.below and (end > trim.ceiling or not (size > trim.size or (trim.since and time_of(batch.data) < trim.since))):
                return
            if self._batches <= 0 or self._bytes <= 0:
                self.more = True
                return
            self._batches -= 1
            self._bytes -= len(batch.data)
            size -= len(batch.data)
            yield batch


def check_applied(before: tuple[int, int], after: tuple[int, int]) -> tuple[int, int]:
    if after[0] < before[0] or after[1] < before[1]:
        raise ValueError(f"applied={after} is lower than the stored {before}")
    return after


def remembered_blocks(change: BufferWrite) -> list[IdBlock]:
    """Return the new blocks of message ids, without those of forgotten generations."""
    return [block for block in change.id_blocks if block.generation >= change.first_generation]


def window_change(known: Collection[bytes], change: BufferWrite) -> tuple[list[bytes], list[KnownMessageId]]:
    """Return the message ids of format 1 to remove and to add.

    Args:
        known: The stored ids, oldest first.
    """
    leaving = list(change.dedupe_drop)
    gone, added = set(leaving), {remembered.message_id for remembered in change.dedupe_add}
    if len(gone) < len(leaving) or not all(message_id in known for message_id in leaving):
        raise ValueError(f"dedupe_drop={leaving}: some ids are unknown or repeated")
    if len(added) < len(change.dedupe_add) or any(message_id in known and message_id not in gone for message_id in added):
        raise ValueError(f"dedupe_add={sorted(added)}: some ids are already stored or repeated")
    for remembered in change.dedupe_add:
        check_topic(remembered.topic)
        if not 1 <= len(remembered.message_id) <= MAX_MESSAGE_ID_BYTES:
            raise ValueError(
                f"message_id={remembered.message_id!r}: {len(remembered.message_id)} bytes; valid are 1 to {MAX_MESSAGE_ID_BYTES}"
            )
    if change.dedupe_limit is None:
        return leaving, list(change.dedupe_add)
    surplus = len(known) - len(gone) + len(added) - change.dedupe_limit
    oldest = (message_id for message_id in known if message_id not in gone)
    leaving += islice(oldest, max(0, surplus))
    return leaving, list(change.dedupe_add[max(0, len(added) - change.dedupe_limit) :])


REMEMBERED: Final = 1024  # The limits of this many topics are cached.


class TopicLimits(NamedTuple):
    """The retention limits of a topic. `size` is in bytes, `age` in seconds.

    An `age` of 0 means no limit.
    """

    records: int
    size: int
    age: float


DEFAULT: Final = TopicLimits(100_000, 256 << 20, 0.0)


class RetentionPolicy:
    """Returns the retention limits of each topic.

    Args:
        kept: The limits of topics without a matching rule.
        rules: The rules of this node's `Config`.
        total: The limit for all topics together, in bytes. 0: no limit.
        explicit: The settings that were given to this node. For the others, a stored value replaces the arguments above.
            None: the node doesn't wait for stored values.

    Attributes:
        is_known: The node has the stored values. Until then it removes no records, since those on its disk may be stale.
        settings: The explicit values, and the stored ones where there is none.
    """

    def __init__(
        self, kept: TopicLimits = DEFAULT, rules: Iterable[Retention] = (), total: int = 0, explicit: StoredSettings | None = None
    ) -> None:
        self._configured = kept, tuple(rules), total
        self.explicit = explicit or NO_SETTINGS
        self.is_known = explicit is None
        self._of = lru_cache(REMEMBERED)(self._find)
        self.set_overrides(())

    def set_overrides(self, overrides: Iterable[Retention], stored: StoredSettings = NO_SETTINGS) -> None:
        """Set the cluster's stored settings, and its rules, which override all settings."""
        kept, rules, total = self._configured
        self.settings = given = self.explicit.over(stored)
        age = kept.age if given.retain_age is None else given.retain_age / 1000
        self._kept = TopicLimits(given.retain_records or kept.records, given.retain_bytes or kept.size, age)
        self._rules = _longest_first(rules if given.retain_topics is None else map(as_retention, given.retain_topics))
        self.total = total if given.retain_total_bytes is None else given.retain_total_bytes
        self._overrides = _longest_first(overrides)
        self._of.cache_clear()
        self.ages = bool(self._kept.age) or any(rule.age for rule in (*self._overrides, *self._rules))

    def of(self, topic: str) -> TopicLimits:
        return self._of(topic)

    def _find(self, topic: str) -> TopicLimits:
        rules = [rule for rule in (*self._overrides, *self._rules) if fnmatchcase(topic, rule.pattern)]
        return TopicLimits(
            next((rule.records for rule in rules if rule.records is not None), self._kept.records),
            next((rule.size for rule in rules if rule.size is not None), self._kept.size),
            next((rule.age for rule in rules if rule.age is not None), self._kept.age),
        )


def as_retention(rule: Rule) -> Retention:
    return Retention(rule.pattern, rule.records, rule.size, None if rule.age is None else Seconds(rule.age / 1000))


def as_rule(retention: Retention) -> Rule:
    age = None if retention.age is None else int(min(retention.age, LONGEST) * 1000)
    return Rule(retention.pattern, retention.records, retention.size, age)


def _longest_first(rules: Iterable[Retention]) -> Sequence[Retention]:
    return sorted(rules, key=lambda rule: (-len(rule.pattern), rule.pattern))


def level(sizes: list[int], room: int) -> int:
    """Return the size limit per topic at which all topics fit into `room` bytes."""
    for at, size in enumerate(sorted(sizes)):
        others = len(sizes) - at
        if size * others > room:
            return room // others
        room -= size
    return UNBOUNDED

"""The replicated state machine that numbers the records of each topic.

It is a pure function of the log, so all nodes give a record the same sequence number. Nothing here may depend on a setting, a clock or the
node. `StateMachine` lists the rules. If you change a rule, old logs get another meaning, so the change needs a new format number in the
record batch.
"""

from __future__ import annotations

import contextlib
import struct
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import attrs

from coterie.actors.buffer.contract import BufferState, BufferWrite, IdBlock, KnownMessageId, ReplicationBuffer, StoredBatch, TopicState
from coterie.actors.errors import CoterieError, InvalidRequest, NoQuorum, Overloaded, StorageError
from coterie.actors.replication.messages import NewBatch, Topology
from coterie.proto.command import STATE_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.forwarding import Duplicates
from coterie.proto.raft_messages import COMMAND, Entry
from coterie.proto.record_batch import (
    FORMAT,
    SHARED,
    TIMED,
    TOPICS,
    Batch,
    Record,
    UnknownFormat,
    decode_batch,
    decode_timed,
    encode_batch,
    kind_of,
)
from coterie.proto.roster import RosterCommand, RosterRow, UnknownOp, decode_command, decode_document, encode_document, in_order
from coterie.proto.topic_command import Rule, TopicCommand, decode_rules, decode_topics, encode_rules
from coterie.transport.logs import Log

DEDUPE_WINDOW: Final = 65_536  # message ids that format 1 remembers


class Placed(NamedTuple):
    """The sequence numbers of a batch.

    Attributes:
        first_seq: The number of the first new record. The other new records follow it. If all records are duplicates, the next sequence
            number of the topic.
        duplicates: {position of a duplicate in the batch: (seq, index) of the record that it repeats}.
    """

    first_seq: int
    duplicates: Duplicates | None


class Changes:
    """What some log entries have changed, for the buffer writer and for delivery.

    Attributes:
        applied: The (index, term) of the last of these entries. None for batches from a leader's stream.
        batches: Batches to store, in order.
        fresh: The same batches, decoded for delivery.
        next_seqs: The next sequence number of each changed topic.
        ids: Message ids of format 1 in order: (key, KnownMessageId) if they are new, (key, None) if they are forgotten.
        id_blocks, first_generation: Changed message ids of format 2. See `BufferWrite`.
        roster, retention: The new document. None if it has not changed.
        deleted: {topic: seq}: the records of the topic below this sequence number are deleted.
    """

    __slots__ = ("applied", "batches", "deleted", "first_generation", "fresh", "id_blocks", "ids", "next_seqs", "retention", "roster")

    def __init__(self, batches: list[StoredBatch] | None = None, fresh: list[NewBatch] | None = None) -> None:
        self.applied: tuple[int, int] | None = None
        self.batches, self.fresh = batches or [], fresh or []
        self.next_seqs: dict[str, int] = {}
        self.ids: list[tuple[bytes, KnownMessageId | None]] = []
        self.id_blocks: list[IdBlock] = []
        self.first_generation = 0
        self.roster: bytes | None = None
        self.retention: bytes | None = None
        self.deleted: dict[str, int] = {}


def dedupe_key(topic: str, message_id: str) -> bytes:
    """Return the key of a message id: the topic's length, the topic, and the id.

    Different pairs have different keys.
    """
    name = topic.encode()
    return bytes((len(name),)) + name + message_id.encode()


class Roster:
    """The cluster's members, as the log's AddNode and RemoveNode entries define them.

    The leader proposes these entries (`gocluster/quorum`).

    Args:
        document: The stored document. None if there is none, as in the data directories of early versions.

    Raises:
        WireError: The document is not valid.
    """

    __slots__ = ("_changed", "_rows")

    def __init__(self, document: bytes | None = None) -> None:
        self._rows: dict[str, RosterRow] = {}
        self.become(document)

    def become(self, document: bytes | None) -> None:
        """Replace the content with `document`. On WireError, nothing has changed."""
        rows = {row.id: row for row in decode_document(document)} if document is not None else {}
        self._rows.clear()
        self._rows.update(rows)
        self._changed = document is None  # so that `take_changed` returns the document, and it is stored

    @property
    def rows(self) -> Mapping[str, RosterRow]:
        """The rows by id."""
        return self._rows

    def sorted(self) -> list[RosterRow]:
        """The rows in the order of the document."""
        return in_order(self._rows.values())

    def apply(self, command: RosterCommand) -> None:
        row = command.row
        before = self._rows.get(row.id)
        if command.op == "add":
            self._rows[row.id] = row
            self._changed = self._changed or row != before
        elif before is not None:
            del self._rows[row.id]
            self._changed = True

    def document(self) -> bytes:
        return encode_document(self._rows.values())

    def take_changed(self) -> bytes | None:
        """Return the document if it has changed since the last call."""
        if not self._changed:
            return None
        self._changed = False
        return self.document()


def _rules(document: bytes | None) -> dict[str, Rule] | None:
    """Decode the retention rules, by pattern. Raises WireError."""
    return None if document is None else {rule.pattern: rule for rule in decode_rules(document)}


class StateMachine:
    """The state after the entry `applied`.

    These rules are part of the log's format:

    - The records of a topic are numbered from 1, in the order of the log and of the batches in an entry.
    - A record whose message id is remembered for its topic is a duplicate. It gets no number, and its publisher gets the position of the
      first record with that id.
    - The last `DEDUPE_WINDOW` message ids are remembered until the first entry of format 2 with a message id. That entry moves them to
      `MessageIds`, which decides from then on which ids are remembered.
    - The roster is the state that go-cluster replicates. Its document has the same bytes on all nodes.
    - An entry at or below `applied` changes nothing.
    - A topic command deletes records or changes the retention. It does not change the next sequence numbers or the message ids.

    Args:
        next_seqs: The next sequence number of each topic.
        applied: (index, term) of the last applied entry.
        window, id_blocks: The remembered message ids of format 1 and of format 2, oldest first.

    Attributes:
        retention: The retention rules of the cluster, by pattern. None before the first topic command.
    """

    def __init__(
        self,
        next_seqs: Mapping[str, int] | None = None,
        applied: tuple[int, int] = (0, 0),
        window: Iterable[KnownMessageId] = (),
        window_size: int = DEDUPE_WINDOW,
        roster: Roster | None = None,
        id_blocks: Iterable[IdBlock] = (),
        retention: bytes | None = None,
    ) -> None:
        self.retention = _rules(retention)
        self.roster = roster if roster is not None else Roster()
        self.next_seqs: dict[str, int] = dict(next_seqs or {})
        self.applied = applied
        self._recent_ids: dict[bytes, tuple[int, int]] = {r.message_id: (r.seq, r.index) for r in window}
        self._window_size = window_size
        self.ids = MessageIds(id_blocks)
        self._log_time: int | None = None  # of the entry that is being applied
        self._changes = Changes()

    def become(
        self,
        next_seqs: Mapping[str, int],
        applied: tuple[int, int],
        window: Iterable[KnownMessageId],
        roster: bytes | None,
        id_blocks: Iterable[IdBlock] = (),
        retention: bytes | None = None,
    ) -> None:
        """Replace the state with that of a snapshot. On WireError, nothing has changed."""
        rules = _rules(retention)
        self.roster.become(roster)
        self.retention = rules
        self.next_seqs = dict(next_seqs)
        self.applied = applied
        self._recent_ids = {r.message_id: (r.seq, r.index) for r in window}
        self.ids = MessageIds(id_blocks)
        self._changes = Changes()

    def check_id_room(self, spare: int) -> None:
        """See `MessageIds.check_room`."""
        self.ids.check_room(spare)

    def last_seq(self, topic: str) -> int:
        """The last sequence number of `topic`, 0 if it has no records."""
        return self.next_seqs.get(topic, 1) - 1

    def apply(
        self,
        index: int,
        term: int,
        batches: Sequence[Batch],
        command: RosterCommand | None = None,
        log_time: int | None = None,
        topics: TopicCommand | None = None,
    ) -> list[Placed]:
        """Apply the entry at `index`: batches, a roster command or a topic command.

        Args:
            log_time: None in format 1.

        Returns:
            The sequence numbers of each batch.
        """
        if index <= self.applied[0]:
            return []
        self._log_time = log_time
        self.applied = (index, term)
        if command is not None:
            self.roster.apply(command)
        if topics is not None:
            self._change_topics(topics)
        return [self._place(index, batch) for batch in batches]

    def _change_topics(self, command: TopicCommand) -> None:
        before = self.retention
        self.retention = rules = dict(before or {})
        if command.rule is not None:
            rules.pop(command.rule.pattern, None)
            if not command.rule.empty:
                rules[command.rule.pattern] = command.rule
        self._changes.deleted.update((topic, self.next_seqs[topic]) for topic in command.delete if topic in self.next_seqs)
        if rules != before:
            self._changes.retention = encode_rules(rules.values())

    def take_changes(self) -> Changes:
        """Return the changes since the last call."""
        changes, self._changes = self._changes, Changes()
        changes.applied = self.applied
        changes.roster = self.roster.take_changed()
        return changes

    def _place(self, index: int, batch: Batch) -> Placed:
        topic = batch.topic
        first = self.next_seqs.get(topic, 1)
        duplicates: Duplicates | None = None
        if not batch.plain:
            records, duplicates = self._unique(topic, batch.records, first, index)
            if duplicates:
                if not records:
                    return Placed(first, duplicates)
                batch = encode_batch(topic, batch.time, records)
        count = len(batch.records)
        self.next_seqs[topic] = first + count
        changes = self._changes
        changes.next_seqs[topic] = first + count
        changes.batches.append(StoredBatch(topic, first, count, index, batch.data))
        changes.fresh.append(NewBatch(topic, first, index, batch.time / 1000, batch.records, len(batch.data)))
        return Placed(first, duplicates)

    def _unique(self, topic: str, records: list[Record], first: int, index: int) -> tuple[list[Record], Duplicates]:
        """Return the records that are not duplicates, and the duplicates as in `Placed`."""
        if self._log_time is not None or self.ids.count:
            return self._unique_in_time(topic, records, first, index)
        unique: list[Record] = []
        duplicates: Duplicates = {}
        for position, record in enumerate(records):
            message_id = None if record.__class__ is bytes else record[1]
            if message_id is not None:
                key = dedupe_key(topic, message_id)
                known = self._recent_ids.get(key)
                if known is not None:
                    duplicates[position] = known
                    continue
                self._remember(key, topic, first + len(unique), index)
            unique.append(record)
        return unique, duplicates

    def _unique_in_time(self, topic: str, records: list[Record], first: int, index: int) -> tuple[list[Record], Duplicates]:
        """Do the work of `_unique` from the first entry of format 2 with a message id on."""
        unique: list[Record] = []
        duplicates: Duplicates = {}
        fresh: dict[bytes, int] = {}
        changes, time = self._changes, self._log_time or 0
        for position, record in enumerate(records):
            message_id = None if record.__class__ is bytes else record[1]
            if message_id is not None:
                if self._recent_ids:
                    changes.id_blocks.append(self.ids.take_over(time, self._recent_ids.items()))
                    changes.ids += [(key, None) for key in self._recent_ids]
                    self._recent_ids = {}
                digest = digest_of(dedupe_key(topic, message_id))
                known = (fresh[digest], index) if digest in fresh else self.ids.find(digest)
                if known is not None:
                    duplicates[position] = known
                    continue
                fresh[digest] = first + len(unique)
            unique.append(record)
        if fresh:
            changes.id_blocks.append(self.ids.remember(time, index, fresh.items()))
            changes.first_generation = self.ids.first_generation
        return unique, duplicates

    def _remember(self, key: bytes, topic: str, seq: int, index: int) -> None:
        window, ids = self._recent_ids, self._changes.ids
        window[key] = (seq, index)
        ids.append((key, KnownMessageId(key, topic, seq, index)))
        if len(window) > self._window_size:
            oldest = next(iter(window))
            del window[oldest]
            ids.append((oldest, None))


# Message ids are remembered for at least this time, in milliseconds of log time, and at least this many of them.
MIN_REMEMBERED_MS: Final = 60_000
MIN_REMEMBERED_IDS: Final = 65_536
MAX_REMEMBERED_IDS: Final = 1 << 23  # publishes with an id are refused above this number of remembered ids, which take about 320 MB
GENERATIONS_PER_WINDOW: Final = 4  # each generation spans at least a quarter of MIN_REMEMBERED_MS and of MIN_REMEMBERED_IDS
CHUNKS: Final = 1 << 14  # buckets in the hash table of a generation

_ROW = struct.Struct(">16sQQ")  # digest of topic and id, seq, Raft index
ROW_BYTES: Final = _ROW.size
_PLACE = struct.Struct(">QQ")


def digest_of(key: bytes) -> bytes:
    """Return the digest of a `dedupe_key`."""
    return blake2b(key, digest_size=16).digest()


class _Generation:
    """A group of message ids that are forgotten together.

    Attributes:
        since, until: The log time of the first and the last id.
    """

    __slots__ = ("chunks", "count", "number", "since", "until")

    def __init__(self, number: int, since: int) -> None:
        self.number, self.since, self.until = number, since, since
        self.count = 0
        self.chunks = [b""] * CHUNKS

    def add(self, rows: bytes, until: int) -> None:
        chunks = self.chunks
        for at in range(0, len(rows), ROW_BYTES):
            chunks[(rows[at] << 8 | rows[at + 1]) % CHUNKS] += rows[at : at + ROW_BYTES]
        self.count += len(rows) // ROW_BYTES
        self.until = until


class MessageIds:
    """Remembers the message ids of format 2.

    It keeps each id for at least `MIN_REMEMBERED_MS` of log time, and keeps at least the last `MIN_REMEMBERED_IDS`.

    Args:
        blocks: The blocks that `remember` and `take_over` have returned, in order, without the forgotten generations.
    """

    min_ms, min_ids, max_ids = MIN_REMEMBERED_MS, MIN_REMEMBERED_IDS, MAX_REMEMBERED_IDS

    def __init__(self, blocks: Iterable[IdBlock] = ()) -> None:
        self._generations: deque[_Generation] = deque()
        self.count = 0
        for block in blocks:
            if not self._generations or self._generations[-1].number != block.generation:
                self._generations.append(_Generation(block.generation, block.since))
            self._generations[-1].add(block.rows, block.until)
            self.count += len(block.rows) // ROW_BYTES

    @property
    def time(self) -> int:
        """The log time of the latest ids, 0 if there are none."""
        return self._generations[-1].until if self._generations else 0

    @property
    def first_generation(self) -> int:
        """The number of the oldest remembered generation, 0 if there is none."""
        return self._generations[0].number if self._generations else 0

    def check_room(self, spare: int = 0) -> None:
        """Raise Overloaded if the limit of remembered ids is reached.

        Args:
            spare: Ids allowed beyond the limit, for publishes that another node has already accepted.
        """
        if self.count >= self.max_ids + spare:
            raise Overloaded(
                f"the node remembers {self.count} message ids of the last {self.min_ms // 1000} s, which is the limit: publish more slowly, or without message_id",
                reason="too_many_message_ids",
            )

    def find(self, digest: bytes) -> tuple[int, int] | None:
        """Return the (seq, Raft index) of the record with this id, or None if unknown."""
        at = (digest[0] << 8 | digest[1]) % CHUNKS
        for generation in reversed(self._generations):
            chunk = generation.chunks[at]
            found = chunk.find(digest)
            while found > 0 and found % ROW_BYTES:
                found = chunk.find(digest, found + 1)  # this match spans two fields, so continue the search
            if found >= 0:
                seq, index = _PLACE.unpack_from(chunk, found + 16)
                return seq, index
        return None

    def remember(self, time: int, index: int, fresh: Iterable[tuple[bytes, int]]) -> IdBlock:
        """Remember new ids from the entry `index`, and return the block to store.

        Args:
            fresh: At least one (digest, seq).
        """
        return self._add(time, b"".join([_ROW.pack(digest, seq, index) for digest, seq in fresh]))

    def take_over(self, time: int, window: Iterable[tuple[bytes, tuple[int, int]]]) -> IdBlock:
        """Remember the ids of format 1, and return the block to store.

        Args:
            window: At least one (key, (seq, Raft index)).
        """
        return self._add(time, b"".join([_ROW.pack(digest_of(key), *place) for key, place in window]))

    def _add(self, time: int, rows: bytes) -> IdBlock:
        generations = self._generations
        time = max(time, self.time)
        last = generations[-1] if generations else None
        if last is None or (
            time - last.since >= self.min_ms // GENERATIONS_PER_WINDOW and last.count >= self.min_ids // GENERATIONS_PER_WINDOW
        ):
            last = _Generation(last.number + 1 if last is not None else 1, time)
            generations.append(last)
        last.add(rows, time)
        self.count += len(rows) // ROW_BYTES
        while time - generations[0].until > self.min_ms and self.count - generations[0].count >= self.min_ids:
            self.count -= generations.popleft().count
        return IdBlock(last.number, time, time, rows)


class LogClock:
    """Calculates the log time on a leader, in milliseconds.

    The log time continues from the latest time in the log, at the speed of this node's monotonic clock. So it never runs faster than real
    time, even if the leader changes or wall clocks jump.
    """

    def __init__(self) -> None:
        self._term, self._offset = -1, 0

    def read(self, now: float, term: int, reached: int) -> int:
        """Return the log time.

        Args:
            now: The monotonic time in seconds.
            term: The term of this leadership.
            reached: The log time of the last applied ids.
        """
        milliseconds = int(now * 1000)
        if term != self._term or milliseconds + self._offset < reached:
            self._term, self._offset = term, reached - milliseconds
        return milliseconds + self._offset


class EntryContent(NamedTuple):
    """A decoded log entry: batches, a roster command, a topic command, or nothing."""

    batches: list[Batch]
    command: RosterCommand | None = None
    log_time: int | None = None
    topics: TopicCommand | None = None


NOTHING: Final = EntryContent([])


class EntryReader:
    """Decodes log entries that other nodes proposed, and batches from a stream.

    Skips invalid entries, and counts them with `count(reason, n)`. All nodes skip the same entries, since only the bytes of the entry
    decide.
    """

    def __init__(self, count: Callable[[str, int], None], log: Log) -> None:
        self._count, self._log = count, log

    def read(self, entry: Entry) -> EntryContent:
        """Return the content of an entry.

        Raises:
            StorageError: The entry has a later format. Newer nodes give its records sequence numbers, so this node must not skip it.
        """
        if entry.kind != COMMAND or not entry.data:
            return NOTHING
        kind = kind_of(entry.data)
        try:
            if kind == "batch":
                log_time, batches = decode_timed(entry.data)
                return EntryContent(batches, None, log_time)
            if kind == "roster":
                return EntryContent([], decode_command(entry.data))
            if kind == "topics":
                return EntryContent([], topics=decode_topics(entry.data))
            self._count("entries_unknown", 1)
        except UnknownFormat as error:
            raise StorageError(f"entry {entry.index} of the log was written by a later version ({error}): upgrade this node") from None
        except UnknownOp:
            self._count("entries_unknown", 1)
        except WireError as error:
            self._count("entries_malformed", 1)
            self._log.error("skipped entry %d of the log, as every node does, because it is not valid: %s", entry.index, error)
        return NOTHING

    def streamed(self, batches: list[StoredBatch], known: dict[str, int]) -> tuple[list[StoredBatch], list[NewBatch]]:
        """Return the batches that this node lacks. Delivery reports gaps between them.

        Args:
            known: The next sequence number of each topic. This method updates the dict.

        Returns:
            The batches encoded for the buffer, and decoded for delivery.
        """
        stored, fresh = [], []
        for batch in batches:
            next_seq = known.get(batch.topic, 1)
            if batch.first_seq + batch.count <= next_seq:
                continue
            opened = self._streamed(batch, next_seq)
            if opened is None:
                self._count("stream_malformed", 1)
                continue
            known[batch.topic] = batch.first_seq + batch.count
            stored.append(batch)
            fresh.append(NewBatch(batch.topic, batch.first_seq, batch.index, opened.time / 1000, opened.records, len(batch.data)))
        return stored, fresh

    def _streamed(self, batch: StoredBatch, next_seq: int) -> Batch | None:
        try:
            opened = decode_batch(batch.data)
        except WireError as error:
            self._log.warning(
                "dropped an invalid batch from the leader's stream (topic %r, seq %d): %s", batch.topic, batch.first_seq, error
            )
            return None
        if opened.topic != batch.topic or len(opened.records) != batch.count or batch.first_seq < next_seq:
            self._log.warning(
                "dropped a batch from the leader's stream, because it contradicts its header (topic %r, seq %d)",
                batch.topic,
                batch.first_seq,
            )
            return None
        return opened


class Formats:
    """Decides in which format the leader writes log entries.

    Attributes:
        writes: The newest format that all servers can read.
    """

    def __init__(self, node: str, machine: StateMachine) -> None:
        self._node, self._machine = node, machine
        self._topology = Topology()
        self._reads: dict[str, int] = {}  # the newest format that each member can read, as reported since the last change of leader
        self._clock = LogClock()
        self.writes = 1

    def new_leadership(self) -> None:
        """Forget the reports that members sent before the change of leader."""
        self._reads.clear()
        self._look()

    def set_topology(self, topology: Topology) -> None:
        """Forget the formats of absent members, which may return with another version.

        Every member repeats its report regularly.
        """
        self._topology = topology
        heard = topology.live - topology.silent
        self._reads = {node: reads for node, reads in self._reads.items() if node in heard}
        self._look()

    def heard(self, node: str, reads: int) -> None:
        """Store the newest format that `node` can read, as it has reported."""
        if node != self._node:
            self._reads[node] = max(1, reads)
            self._look()

    def log_time(self, now: float, term: int) -> int | None:
        """Return the log time for an entry with message ids, None if it needs format 1.

        Args:
            now: The monotonic time in seconds.
        """
        ids = self._machine.ids
        return self._clock.read(now, term, ids.time) if ids.count or self.writes >= TIMED else None

    def reads_log(self, node: str) -> bool:
        """Return False if `node` has reported that it cannot read all of the log.

        Any thread may call this.
        """
        return self._reads.get(node, FORMAT) >= self._written

    @property
    def _written(self) -> int:
        """The newest format in the log, according to the state machine."""
        if STATE_TOPIC in self._machine.next_seqs:
            return SHARED
        return TOPICS if self._machine.retention is not None else TIMED if self._machine.ids.count else 1

    def check_topic_commands(self) -> None:
        """Raise an error if a server may be unable to read a topic command.

        Raises:
            InvalidRequest: Some servers can't read it.
            NoQuorum: Some servers have not reported their format yet.
        """
        if max(self.writes, self._written) >= TOPICS:
            return
        others = sorted(node for node in self._servers() if self._reads.get(node, TOPICS) < TOPICS)
        if others:
            raise InvalidRequest(f"{', '.join(others)} cannot read this command yet: upgrade every server of the quorum, then repeat it")
        raise self._unheard(self._servers())

    def refusal_to_share(self) -> CoterieError | None:
        """Return why this leader may not write commands of the shared state, or None.

        The first command waits until all running members can read it. A server of an earlier version that is down now can't start after
        that.

        Returns:
            InvalidRequest if some members can't read such commands. NoQuorum if some have not reported their format yet.
        """
        if self._written >= SHARED:
            return None
        topology = self._topology
        members = {*self._servers(), *(topology.live - topology.foreign - {self._node})} - topology.silent
        if others := sorted(node for node in members if self._reads.get(node, SHARED) < SHARED):
            return too_old(others)
        return None if members <= self._reads.keys() else self._unheard(members)

    def _unheard(self, members: Iterable[str]) -> NoQuorum:
        unheard = ", ".join(sorted(node for node in members if node not in self._reads)) or self._node
        return NoQuorum(
            f"this node does not know which version {unheard} runs: start that node or remove it from the quorum, then repeat this command"
        )

    def warnings(self) -> tuple[str, ...]:
        """Return warnings about servers of the quorum that cannot read all of the log."""
        behind = sorted(node for node in self._topology.servers if not self.reads_log(node))
        return tuple(f"{node} runs a version that cannot read format {self._written} of the log: upgrade that node" for node in behind)

    def _look(self) -> None:
        told = [self._reads.get(node, 1) for node in self._servers()]
        self.writes = min([FORMAT, *told]) if self._topology.servers else 1

    def _servers(self) -> list[str]:
        """Return the quorum's other servers, except go-cluster nodes: they skip records."""
        return [node for node in self._topology.servers if node != self._node and self._topology.makes.get(node) is not False]


def too_old(nodes: Sequence[str]) -> InvalidRequest:
    """Return the error for a shared-state command while `nodes` run older versions."""
    return InvalidRequest(
        f"some nodes run a version of coterie without maps, locks and jobs ({', '.join(nodes)}); nothing was changed: upgrade all nodes first"
    )


Past = Callable[[int], Iterable[Entry]]


def recovered(buffer: ReplicationBuffer, past: Past = lambda index: ()) -> tuple[StateMachine, BufferState]:
    """Return the state machine as of the buffer's last entry, and the buffer's state.

    Args:
        past: Takes an index, and returns the entries of the log up to it.

    Raises:
        StorageError: The state cannot be derived from the retained records.
    """
    state = buffer.load()
    index, next_seqs = state.applied[0], reached(buffer, state)
    roster = _roster(state, past)
    if state.roster is None and index > 0:
        # Store it now, since the log entries that it was made from may be compacted later.
        buffer.write(BufferWrite(roster=roster.document()))
    machine = StateMachine(next_seqs, state.applied, state.dedupe, roster=roster, id_blocks=state.id_blocks, retention=state.retention)
    return machine, attrs.evolve(state, id_blocks=())  # the blocks may be large, and the caller keeps the state


def _roster(state: BufferState, past: Past) -> Roster:
    try:
        roster = Roster(state.roster)
    except WireError as error:
        raise StorageError(
            f"the roster in the replication buffer cannot be read ({error}); remove this node's data directory and let it join again"
        ) from None
    if state.roster is None and state.applied[0] > 0:
        for entry in past(state.applied[0]):
            if entry.kind == COMMAND and entry.data and kind_of(entry.data) == "roster":
                with contextlib.suppress(WireError):  # every node skips it
                    roster.apply(decode_command(entry.data))
    return roster


def reached(buffer: ReplicationBuffer, state: BufferState) -> dict[str, int]:
    """Return the next seq of each topic after the applied entry.

    Raises:
        StorageError: The retained records no longer show it.
    """
    if state.reached is not None:
        return dict(state.reached)
    if not state.applied[0]:
        return {}
    topics = state.topics.items()
    return {topic: next_seq_at(buffer, topic, stored, state.applied[0]) for topic, stored in topics if stored.next_seq > 1}


def next_seq_at(buffer: ReplicationBuffer, topic: str, stored: TopicState, index: int) -> int:
    """Return the next seq of a topic after the entry `index`.

    Raises:
        StorageError: The retained records do not show it.
    """
    if stored.batches == 0:
        return stored.next_seq
    last = buffer.read(topic, stored.next_seq - 1, 1, 1)[0]
    if last.index <= index:
        return stored.next_seq
    seq, passed = stored.first_seq, stored.first_seq == 1
    while seq < stored.next_seq:
        for batch in buffer.read(topic, seq, 1 << 20, 256):
            if batch.index > index:
                if passed:
                    return batch.first_seq
                raise StorageError(
                    f"the replication buffer contains {topic!r} only from seq {batch.first_seq} (Raft index {batch.index}) on, beyond its applied index {index}, "
                    "so the next sequence number in the log is unknown; remove this node's data directory and let it join again"
                )
            passed, seq = True, batch.first_seq + batch.count
    return stored.next_seq

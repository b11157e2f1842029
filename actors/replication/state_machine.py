"""The replicated state machine that numbers the records of each topic.

It is a pure function of the log, so all nodes give a record the same sequence number. Nothing here may depend on a setting, a clock or the
node. `StateMachine` lists the rules. If you change a rule, old logs get another meaning, so the change needs a new format number in the
record batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import attrs

from coterie.actors.buffer.contract import BufferState, BufferWrite, IdBlock, KnownMessageId, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.messages import Changes, NewBatch
from coterie.actors.buffer.recovery import reached
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError
from coterie.actors.replication.message_ids import (
    DEDUPE_WINDOW,
    FirstUse,
    MessageIds,
    dedupe_key,
    digest_of,
)
from coterie.actors.replication.roster import Roster
from coterie.proto.call_digests import UNKNOWN, conflicts
from coterie.proto.errors import WireError
from coterie.proto.forwarding import CONFLICT, Duplicates
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import (
    Batch,
    Record,
    digest_in,
    encode_batch,
    is_unheard,
    kind_of,
)
from coterie.proto.roster import RosterCommand, decode_command
from coterie.proto.topic_command import Rule, TopicCommand, decode_rules, decode_settings, encode_rules


class Placed(NamedTuple):
    """The sequence numbers of a batch.

    Attributes:
        first_seq: The number of the first new record. The other new records follow it. If all records are duplicates, the next sequence
            number of the topic.
        duplicates: {position of a duplicate in the batch: (seq, index) of the record that it repeats}. The index is `CONFLICT` if the
            duplicate is another publish.
    """

    first_seq: int
    duplicates: Duplicates | None


class Conflict(NamedTuple):
    """A record that was refused for its message id, and whose sender gets no error."""

    topic: str
    record: Record
    entry: int  # This is the Raft index of the entry that has the record.
    first_seq: int  # The record with this number has used the id first.


def _rules(document: bytes | None) -> dict[str, Rule] | None:
    """Decode the retention rules, by pattern. Raises WireError."""
    return None if document is None else {rule.pattern: rule for rule in decode_rules(document)}


class StateMachine:
    """The state after the entry `applied`.

    These rules are part of the log's format:

    - The records of a topic are numbered from 1, in the order of the log and of the batches in an entry.
    - A record whose message id is remembered for its topic is a duplicate. It gets no number, and its publisher gets the position of the
      first record with that id.
    - An entry of format 15 also makes the cluster remember the digests of its ids. A duplicate whose digest conflicts with that of the
      first record gets no number either. Only its publisher's answer differs.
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
        settings: The settings that the cluster has stored.
        unheard_conflicts: The publisher takes these, and makes dead letters of them.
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
        self.settings = decode_settings(retention)
        self.roster = roster if roster is not None else Roster()
        self.next_seqs: dict[str, int] = dict(next_seqs or {})
        self.applied = applied
        self._recent_ids: dict[bytes, tuple[int, int]] = {r.message_id: (r.seq, r.index) for r in window}
        self._window_size = window_size
        self.ids = MessageIds(id_blocks)
        self._log_time: int | None = None  # This is the log time of the entry that is being applied.
        self._keeps_digests = False  # This is true if that entry has format 15.
        self.unheard_conflicts: list[Conflict] = []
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
        self.settings = decode_settings(retention)
        self.next_seqs = dict(next_seqs)
        self.applied = applied
        self._recent_ids = {r.message_id: (r.seq, r.index) for r in window}
        self.ids = MessageIds(id_blocks)
        self._changes = Changes()

    def check_id_room(self, spare: int) -> None:
        """See `MessageIds.check_room`."""
        self.ids.check_room(spare)

    def remembers(self, topic: str, message_id: str) -> bool:
        """Return whether a record with this id would be dropped as a repeat."""
        key = dedupe_key(topic, message_id)
        return key in self._recent_ids or self.ids.find(digest_of(key)) is not None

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
        keeps_digests: bool = False,
    ) -> list[Placed]:
        """Apply the entry at `index`: batches, a roster command or a topic command.

        Args:
            log_time: None in format 1.
            keeps_digests: Whether the entry has format 15.

        Returns:
            The sequence numbers of each batch.
        """
        # An entry can arrive although its effects are here already. For example, a snapshot up to entry 90 is installed while Raft has
        # handed out only the entries up to 80. If its log has entry 90 by then, Raft keeps the log and continues with 81. Applying
        # those entries would give their records a second sequence number, and all later numbers would differ from those of the other
        # nodes. So the publisher skips such entries, and this check holds for every other caller.
        if index <= self.applied[0]:
            return []
        self._log_time = log_time
        self._keeps_digests = keeps_digests
        self.applied = (index, term)
        if command is not None:
            self.roster.apply(command)
        if topics is not None:
            self._change_topics(topics)
        return [self._place(index, batch) for batch in batches]

    def _change_topics(self, command: TopicCommand) -> None:
        before = self.retention, self.settings
        self.retention = rules = dict(self.retention or {})
        if command.settings is not None:
            self.settings = command.settings.over(self.settings)
        if command.rule is not None:
            rules.pop(command.rule.pattern, None)
            if not command.rule.empty:
                rules[command.rule.pattern] = command.rule
        self._changes.deleted.update((topic, self.next_seqs[topic]) for topic in command.delete if topic in self.next_seqs)
        if (rules, self.settings) != before:
            self._changes.retention = encode_rules(rules.values(), self.settings)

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
        changes.fresh.append(NewBatch(topic, first, index, batch.time / 1000, batch.records, len(batch.data), None, len(changes.fresh)))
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
        fresh: dict[bytes, FirstUse] = {}
        changes, time = self._changes, self._log_time or 0
        for position, record in enumerate(records):
            message_id = None if record.__class__ is bytes else record[1]
            if message_id is not None:
                if self._recent_ids:
                    changes.id_blocks.append(self.ids.take_over(time, self._recent_ids.items()))
                    changes.ids += [(key, None) for key in self._recent_ids]
                    self._recent_ids = {}
                digest = digest_of(dedupe_key(topic, message_id))
                call = digest_in(record[2])
                known = fresh.get(digest) or self.ids.find(digest)
                if known is not None:
                    is_conflict = conflicts(known.call, call)
                    duplicates[position] = known.seq, CONFLICT if is_conflict else known.index
                    if is_conflict and is_unheard(record[2]):
                        self.unheard_conflicts.append(Conflict(topic, record, index, known.seq))
                    continue
                fresh[digest] = FirstUse(first + len(unique), index, call if self._keeps_digests else UNKNOWN)
            unique.append(record)
        if fresh:
            changes.id_blocks.append(self.ids.remember(time, fresh.items()))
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


Past = Callable[[int], Iterable[LogEntry]]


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
    return machine, attrs.evolve(state, id_blocks=())  # The blocks are dropped, since they may be large and the caller keeps the state.


def _roster(state: BufferState, past: Past) -> Roster:
    try:
        roster = Roster(state.roster)
    except WireError as error:
        raise StorageError(f"the roster in the replication buffer cannot be read ({error}). {REPLACE}") from None
    if state.roster is None and state.applied[0] > 0:
        for entry in past(state.applied[0]):
            if entry.kind == COMMAND and entry.data and kind_of(entry.data) == "roster":
                with contextlib.suppress(WireError):  # Every node skips an invalid entry.
                    roster.apply(decode_command(entry.data))
    return roster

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
from coterie.actors.buffer.messages import Changes as Changes
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.recovery import reached
from coterie.actors.errors import CoterieError, InvalidRequest, NoQuorum, StorageError
from coterie.actors.replication.entries import EntryReader as EntryReader
from coterie.actors.replication.message_ids import (
    DEDUPE_WINDOW,
    LogClock,
    MessageIds,
    dedupe_key,
    digest_of,
)
from coterie.actors.replication.message_ids import MIN_REMEMBERED_MS as MIN_REMEMBERED_MS
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.roster import Roster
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
    encode_batch,
    kind_of,
)
from coterie.proto.roster import RosterCommand, decode_command
from coterie.proto.topic_command import Rule, TopicCommand, decode_rules, encode_rules


class Placed(NamedTuple):
    """The sequence numbers of a batch.

    Attributes:
        first_seq: The number of the first new record. The other new records follow it. If all records are duplicates, the next sequence
            number of the topic.
        duplicates: {position of a duplicate in the batch: (seq, index) of the record that it repeats}.
    """

    first_seq: int
    duplicates: Duplicates | None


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
        members = self._running()
        if others := sorted(node for node in members if self._reads.get(node, SHARED) < SHARED):
            return too_old(others)
        return None if members <= self._reads.keys() else self._unheard(members)

    def heard_all(self) -> bool:
        """Return whether all running members have reported their format."""
        return self._running() <= self._reads.keys()

    def all_read(self, form: int, also_absent: bool = True) -> bool:
        """Return whether all members have reported this format. Any thread may call this.

        Args:
            also_absent: Whether members that are down count. They may return with an earlier version.
        """
        known = [*self._servers(), *(node for node, ours in self._topology.makes.items() if ours and node != self._node)]
        return all(self._reads.get(node, 1) >= form for node in (*self._running(), *(known if also_absent else ())))

    def _running(self) -> set[str]:
        topology = self._topology
        return {*self._servers(), *(topology.live - topology.foreign - {self._node})} - topology.silent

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

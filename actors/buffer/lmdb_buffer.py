"""The replication buffer on disk, in LMDB. See docs/internals/formats.md.

LMDB's metasync is off, so that a commit needs only one sync. A power failure can therefore lose the last transactions. The node then reads
their content from the Raft log, which is only compacted up to the last `sync`. The remembered message ids of format 1 are also kept in
memory. Topics are not, so an idle topic takes no memory.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import chain, groupby, islice, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs

from coterie.actors.buffer.contract import (
    MOST_TRIMMED,
    Anew,
    BufferState,
    BufferWrite,
    Frozen,
    FrozenRows,
    Gap,
    IdBlock,
    KnownMessageId,
    NewState,
    StateHead,
    StoredBatch,
    TopicState,
    Trim,
    Trimming,
    check_applied,
    check_state,
    check_topic,
    declared,
    extended,
    moved,
    remembered_blocks,
    restarted,
    trimmed,
    window_change,
)
from coterie.actors.buffer.erasures import ERASURE_SIGN, Erasures, blanked
from coterie.actors.buffer.format import (
    KEY_APPLIED,
    KEY_DELETING,
    KEY_MARK,
    KEY_REACHED,
    KEY_RETENTION,
    KEY_ROSTER,
    KEY_SHARED,
    KEY_STATE,
    KEY_TABLES,
    ROW_TABLES,
    batch_key,
    block_key,
    order_key,
    order_of,
    pack_applied,
    pack_deleting,
    pack_document,
    pack_id_block,
    pack_reached,
    pack_remembered,
    pack_state,
    pack_topic,
    result_key,
    sealed_batches,
    unpack_applied,
    unpack_batch,
    unpack_batch_key,
    unpack_deleting,
    unpack_document,
    unpack_id_block,
    unpack_reached,
    unpack_remembered,
    unpack_state,
    unpack_topic,
    unsealed_batches,
)
from coterie.actors.buffer.lmdb_storage import RowTables
from coterie.actors.buffer.storage import Storage
from coterie.actors.disk import lmdb_search
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import META, Layout, seal
from coterie.actors.disk.lmdb_meta import Reach
from coterie.actors.disk.lmdb_store import LmdbStore
from coterie.actors.disk.removal import remove_what_fits
from coterie.actors.errors import DiskFull
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.formats import FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_15, NEWEST_FORMAT

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Database, Transaction
from coterie.proto.topic_command import NO_SETTINGS, decode_settings

T = TypeVar("T")

MOST_RECENT: Final = 1024  # The positions of this many topics stay in memory after a write.

LAYOUT: Final = Layout(
    kind="coterie replication buffer",
    format=1,
    newest=NEWEST_FORMAT,
    databases=("topics", "batches", "dedupe"),
    later=("blocks", "results"),
    optional=("shared", *ROW_TABLES, *KEY_TABLES.values()),
    large={"batches": Reach.BRANCHES, **dict.fromkeys((*ROW_TABLES, *KEY_TABLES.values()), Reach.NOTHING)},
    metasync=False,
    remedy=(
        "start the node again if it has stopped, and follow `coterie status`. If that fails and the others have a quorum, "
        "remove this server from the quorum, move its data directory (and its repl_buffer_dir) away, and join it again: the leader sends it everything"
    ),
)

STEP_BLOCKS: Final = 8  # One transaction writes this many blocks of a large state.

# This maps each command channel to the key of its state's head and the table of its state's blocks.
STATES: Final = {COMMANDS_TOPIC: (KEY_STATE, "blocks"), STATE_TOPIC: (KEY_SHARED, "shared")}


@attrs.define
class _Mirror:
    """The content that is also kept in memory, as of the last transaction."""

    size: int = 0  # This is the size of all retained batches, in bytes.
    applied: tuple[int, int] = (0, 0)
    states: dict[str, StateHead] = attrs.field(factory=dict)
    window: OrderedDict[bytes, int] = attrs.field(factory=OrderedDict)
    next_order: int = 1
    id_blocks: deque[tuple[int, int]] = attrs.field(factory=deque)  # Each item is the (generation, position) of one block.


class LmdbBuffer(LmdbStore):
    """A `ReplicationBuffer` on disk. One thread calls `write`, any thread reads."""

    layout = LAYOUT

    def __init__(self, environment: LmdbEnvironment) -> None:
        super().__init__(environment)
        self._meta, self._topics, self._batches, self._dedupe, self._results = (
            environment.database(name) for name in (META, "topics", "batches", "dedupe", "results")
        )
        self._mirror = _Mirror()
        self._rows = RowTables(environment)
        # This dict holds the topics of the latest writes. It is replaced and never changed, so that any thread may read it.
        self._recent: dict[str, TopicState] = {}

    def _load(self) -> None:
        with self._environment.read() as transaction:
            self._mirror = self._read_all_of(transaction)[0]
            shared = self.state_head(STATE_TOPIC)
            self._rows.load(transaction, shared.index if shared is not None else 0)

    @property
    def applied(self) -> tuple[int, int]:
        return self._mirror.applied

    def load(self) -> BufferState:
        with self.frozen() as frozen:
            return frozen.state

    @property
    def size(self) -> int:
        return self._mirror.size

    def state(self, topic: str) -> TopicState:
        return self.states([topic])[topic]

    def states(self, topics: Iterable[str]) -> dict[str, TopicState]:
        topics, recent = list(topics), self._recent
        if all(topic in recent for topic in topics):
            return {topic: recent[topic] for topic in topics}
        with self._environment.read() as transaction:
            return {topic: self._topic(transaction, topic, check_topic(topic))[1] for topic in topics}

    def topics(self, after: str, most: int) -> list[tuple[str, TopicState]]:
        found: list[tuple[str, TopicState]] = []
        with self._environment.read() as transaction:
            cursor = transaction.cursor(db=self._topics)
            start = after.encode()
            if not lmdb_search.seek(self._environment, cursor, start) or (cursor.key() == start and not cursor.next()):
                return found
            for name, value in cursor:
                topic = name.decode(errors="replace")
                found.append((topic, self._environment.unpack(f"topic {topic!r}", name, value, unpack_topic)[1]))
                if len(found) == most:
                    break
        return found

    def _topic(self, transaction: Transaction, topic: str, name: bytes) -> tuple[int, TopicState]:
        """Return the number and state of a topic. The number of an unknown topic is 0."""
        value = lmdb_search.find(self._environment, transaction, self._topics, name)
        return (0, TopicState()) if value is None else self._environment.unpack(f"topic {topic!r}", name, value, unpack_topic)

    def write(self, change: BufferWrite) -> bool:
        shared = change.states.get(STATE_TOPIC)
        with self._rows.committing(shared) if shared is not None else nullcontext():
            more = self._write(change)
        self._rows.sweep_soon()
        return more

    def _write(self, change: BufferWrite) -> bool:
        if len(change.states) == 1 and change == BufferWrite(states=change.states):
            ((channel, new),) = change.states.items()
            stored = self.state_head(channel)
            if new.head.blocks > STEP_BLOCKS and (stored is None or stored.index < new.head.index):
                self._keep_in_steps(channel, new)
                return False

        def write(most_trimmed: int) -> _Writer:
            return self._environment.write(lambda transaction: _Writer(self, transaction, change, most_trimmed).run())

        only_removes = bool(change.trim) and change == BufferWrite(trim=change.trim)
        outcome = remove_what_fits(write, MOST_TRIMMED) if only_removes else write(MOST_TRIMMED)
        outcome.adopt(self._mirror)
        recent = self._recent | outcome.states
        self._recent = next((states for states in (recent, outcome.states) if len(states) <= MOST_RECENT), {})
        return outcome.trimming.more

    def read(self, topic: str, seq: int, max_bytes: int, max_batches: int) -> list[StoredBatch]:
        name = check_topic(topic)
        with self._environment.read() as transaction:
            topic_id, state = self._topic(transaction, topic, name)
            if seq >= state.next_seq:
                return []
            if seq < state.first_seq:
                raise Gap(topic, seq, state.first_seq)
            return _first_batches(self._stored(transaction, topic, topic_id, seq, state.next_seq), max_bytes, max_batches)

    @contextmanager
    def frozen(self, end: Callable[[], object] | None = None) -> Iterator[Frozen]:
        with self._environment.read(end) as transaction:
            mirror, topics, dedupe, id_blocks = self._read_all_of(transaction)
            roster = self._get(transaction, "the roster", KEY_ROSTER, unpack_document)
            states = {topic: stored for topic, (_, stored) in topics.items() if stored != TopicState()}
            retention = self._get(transaction, "the retention of the cluster", KEY_RETENTION, unpack_document)
            state = BufferState(
                states,
                mirror.applied,
                tuple(dedupe),
                roster,
                mirror.states,
                tuple(id_blocks),
                retention,
                self._get(transaction, "the topics that are being deleted", KEY_DELETING, unpack_deleting) or {},
                self._reached(transaction, mirror.applied[0]),
            )

            def batches() -> Iterator[StoredBatch]:
                for topic, (topic_id, stored) in topics.items():
                    if stored.batches:
                        yield from self._stored(transaction, topic, topic_id, stored.first_seq, stored.next_seq)

            def blocks(channel: str, head: StateHead) -> Anew[bytes]:
                return Anew(lambda: self._unhurried(self._block(transaction, channel, head.index, n) for n in range(head.blocks)))

            states_blocks = {channel: blocks(channel, head) for channel, head in mirror.states.items()}
            yield Frozen(state, Anew(lambda: self._unhurried(batches())), states_blocks, self._frozen_rows(transaction))

    def _frozen_rows(self, transaction: Transaction) -> FrozenRows | None:
        head = self._rows.head(transaction)
        if head is None:
            return None
        rows = Anew(lambda: self._unhurried(self._rows.rows(transaction, head)))
        copied_bytes = self._environment.size_of(transaction, KEY_TABLES[head.table])
        return FrozenRows(self._rows.number(transaction, head), self._environment.size_of(transaction, head.table), rows, copied_bytes)

    def _unhurried(self, items: Iterator[T]) -> Iterator[T]:
        give_way = self._environment.give_way
        for item in items:
            give_way()
            yield item

    def _keep_in_steps(self, channel: str, new: NewState) -> None:
        """Replace a large state in several transactions.

        LMDB keeps all that one transaction writes in memory.
        Readers find blocks through the head, so they see the old state until the last transaction.
        """
        stored, write = self.state_head(channel), self._environment.write
        head, blocks, count = check_state(stored, new), iter(new.blocks), 0
        try:
            write(partial(self._drop_other_blocks, channel, stored))  # A crash may have left blocks of another state.
            while some := list(islice(blocks, STEP_BLOCKS)):
                if new.storage is None:
                    self._environment.require_room(sum(map(len, some)), head.size)
                write(partial(self._put_blocks, channel, head.index, count, some))
                count += len(some)
            if count != head.blocks:
                raise ValueError(f"state={head}: got {count} blocks")
            write(partial(self._use_state, channel, new))
        except DiskFull, ValueError:
            with suppress(DiskFull):
                write(partial(self._drop_other_blocks, channel, stored))
            raise
        self._mirror.states = self._mirror.states | {channel: head}

    def _put_blocks(self, channel: str, index: int, first: int, blocks: Iterable[bytes], transaction: Transaction) -> int:
        """Append blocks of the state as of command `index`. Returns their number."""
        count = 0
        for count, block in enumerate(blocks, 1):
            key = block_key(index, first + count - 1)
            transaction.put(key, seal(key, pack_document(block)), db=self._blocks(channel), append=True)
        return count

    def _use_state(self, channel: str, new: NewState, transaction: Transaction) -> None:
        self._drop_other_blocks(channel, new.head, transaction)
        key_of_head = STATES[channel][0]
        transaction.put(key_of_head, seal(key_of_head, pack_state(new.head)), db=self._meta)
        if channel == STATE_TOPIC:
            self._rows.put(transaction, new)

    def _drop_other_blocks(self, channel: str, head: StateHead | None, transaction: Transaction) -> None:
        """Remove the blocks of all states but one. The stored head stays as it is."""
        table = self._blocks(channel)
        own = {block_key(head.index, number) for number in range(head.blocks)} if head is not None else set()
        for key in set(map(bytes, transaction.cursor(db=table).iternext(values=False))) - own:
            transaction.delete(key, db=table)

    def state_head(self, channel: str = COMMANDS_TOPIC) -> StateHead | None:
        return self._mirror.states.get(channel)

    def block(self, index: int, number: int, channel: str = COMMANDS_TOPIC) -> bytes | None:
        with self._environment.read() as transaction:
            head = self._state_head(transaction, channel)
            if head is None or head.index != index or number >= head.blocks:
                return None
            return self._block(transaction, channel, index, number)

    def _block(self, transaction: Transaction, channel: str, index: int, number: int) -> bytes:
        key = block_key(index, number)
        what = f"block {number} of the handler's state ({channel}) at command {index}"
        return self._environment.unpack(what, key, transaction.get(key, db=self._blocks(channel)), unpack_document)

    def _blocks(self, channel: str) -> Any:
        return self._environment.database(STATES[channel][1])

    def _state_head(self, transaction: Transaction, channel: str) -> StateHead | None:
        return self._get(transaction, f"the head of the handler's state ({channel})", STATES[channel][0], unpack_state)

    def open_storage(self, index: int) -> Storage | None:
        return self._rows.open(index)

    def new_storage(self, yields: bool = False) -> Storage:
        return self._rows.new(yields)

    def require_room(self, size: int) -> None:
        self._environment.require_room(size)

    @property
    def row_tables(self) -> RowTables:
        return self._rows

    def delete_unused_rows(self) -> None:
        """Delete an unfinished or replaced copy of the rows, as a running node does."""
        self._rows.sweep()

    def results(self) -> list[tuple[int, bytes]]:
        with self._environment.read() as transaction:
            return [
                (order_of(key), self._environment.unpack("a row of the commands' sessions", key, value, unpack_document))
                for key, value in transaction.cursor(db=self._results)
            ]

    def mark(self) -> bytes | None:
        with self._environment.read() as transaction:
            return self._get(transaction, "the mark of a snapshot", KEY_MARK, unpack_document)

    def sync(self) -> None:
        """Make all earlier writes survive a power failure."""
        self._environment.sync()

    def _stored(self, transaction: Transaction, topic: str, topic_id: int, seq: int, next_seq: int) -> Iterator[StoredBatch]:
        """Yield the batches of a topic from the one with `seq` on, without a gap."""
        cursor = transaction.cursor(db=self._batches)
        wanted = batch_key(topic_id, seq)
        if not cursor.set_key(wanted):
            lmdb_search.seek_below(self._environment, cursor, wanted)
        for batch in unsealed_batches(topic, topic_id, cursor):
            end = batch.first_seq + batch.count
            if not batch.first_seq <= seq < end:
                break
            seq = end
            yield batch
        if seq == next_seq:
            return
        key, value = cursor.item()  # The key and the value are empty after the last row.
        if key:
            found_id, first_seq = unpack_batch_key(key)
            if found_id == topic_id:  # If the row is damaged, this raises the reason.
                self._environment.unpack(
                    f"topic {topic!r}: the batch at seq {first_seq}", key, value, partial(unpack_batch, topic, first_seq)
                )
            # The missing batch may be this row, with a damaged key.
            self._environment.unpack(f"the batch after those of topic {topic!r}", key, value, len)
        raise self._environment.damaged(f"topic {topic!r}: the batch of seq {seq} is missing, it")

    def _reached(self, transaction: Transaction, applied: int) -> dict[str, int] | None:
        index, reached = self._get(transaction, "where the topics stood", KEY_REACHED, unpack_reached) or (None, None)
        return reached if index == applied else None

    def _get(self, transaction: Transaction, what: str, key: bytes, unpack: Callable[[bytes], T]) -> T | None:
        """Return a record of the table `meta`, or None if it is absent."""
        value = lmdb_search.find(self._environment, transaction, self._meta, key)
        return None if value is None else self._environment.unpack(what, key, value, unpack)

    def _read_all_of(
        self, transaction: Transaction
    ) -> tuple[_Mirror, dict[str, tuple[int, TopicState]], list[KnownMessageId], list[IdBlock]]:
        """Return the mirror, {topic: (number, position)}, and the ids of formats 1 and 2."""
        mirror = _Mirror()
        topics: dict[str, tuple[int, TopicState]] = {}
        dedupe: list[KnownMessageId] = []
        id_blocks: list[IdBlock] = []
        names: dict[int, str] = {}
        window = "the window of message ids"
        mirror.applied = self._get(transaction, "the applied index", KEY_APPLIED, unpack_applied) or (0, 0)
        heads = {channel: self._state_head(transaction, channel) for channel in STATES}
        mirror.states = {channel: head for channel, head in heads.items() if head is not None}
        for name, value in transaction.cursor(db=self._topics):
            topic = name.decode("utf-8", "replace")
            topic_id, state = topics[topic] = self._environment.unpack(f"topic {topic!r}", name, value, unpack_topic)
            names[topic_id] = topic
            mirror.size += state.size
        for key, value in transaction.cursor(db=self._dedupe):
            mirror.next_order = order_of(key) + 1
            block = self._environment.unpack(window, key, value, unpack_id_block)
            if block is not None:
                mirror.id_blocks.append((block.generation, order_of(key)))
                id_blocks.append(block)
                continue
            topic_id, seq, index, message_id = self._environment.unpack(window, key, value, unpack_remembered)
            if topic_id not in names:
                raise self._environment.damaged(f"{window}: topic number {topic_id} is missing, it")
            mirror.window[message_id] = order_of(key)
            dedupe.append(KnownMessageId(message_id, names[topic_id], seq, index))
        return mirror, topics, dedupe, id_blocks


def _first_batches(batches: Iterable[StoredBatch], max_bytes: int, max_batches: int) -> list[StoredBatch]:
    found: list[StoredBatch] = []
    size = 0
    for batch in batches:
        found.append(batch)
        size += len(batch.data)
        if size >= max_bytes or len(found) >= max_batches:
            break
    return found


class _Writer:
    """Applies a `BufferWrite` to a transaction.

    It may run several times, since LMDB repeats the transaction if the map is full. So it changes nothing outside the transaction.
    `adopt` updates the mirror afterwards.
    """

    def __init__(self, buffer: LmdbBuffer, transaction: Transaction, change: BufferWrite, most_trimmed: int) -> None:
        self._buffer, self._transaction, self._change = buffer, transaction, change
        self._mirror = buffer._mirror
        self._topics = transaction.stat(buffer._topics)["entries"]  # Topics are never removed, so their count only grows.
        self._ids: dict[str, int] = {}
        self.states: dict[str, TopicState] = {}
        self._before: dict[str, TopicState] = {}
        self._size = self._mirror.size
        self.trimming = Trimming(most_trimmed)
        self._erasures = Erasures()
        self._applied = self._mirror.applied
        self._leaving: list[bytes] = []
        self._entering: list[tuple[bytes, int]] = []
        self._blocks_left = 0
        self._blocks: list[tuple[int, int]] = []
        self._heads = dict(self._mirror.states)

    def run(self) -> _Writer:
        change, put = self._change, self._transaction.put
        for topic, seq in change.restart.items():
            before = self._state(topic)
            self.states[topic] = restarted(topic, before, seq)
            self._drop_below(topic, before, seq)
        self._change_batches()
        for topic in self._erasures:
            self._erase(topic)
        self._window()
        for topic, state in self.states.items():
            name = topic.encode()
            self._size += state.size - self._before[topic].size
            put(name, seal(name, pack_topic(self._id(topic), state)), db=self._buffer._topics)
        if change.applied is not None:
            self._applied = check_applied(self._applied, change.applied)
            put(KEY_APPLIED, seal(KEY_APPLIED, pack_applied(self._applied)), db=self._buffer._meta)
        self._put_documents()
        if change.reached is not None:
            put(KEY_REACHED, seal(KEY_REACHED, pack_reached(self._applied[0], change.reached)), db=self._buffer._meta)
        for channel, new in change.states.items():
            self._keep(channel, new)
        self._put_results()
        return self

    def _change_batches(self) -> None:
        """Add the new batches, move the positions, and remove what the trims name."""
        change = self._change
        appended = set()
        # LMDB never writes the pages of a value that its own transaction removes. They stay as holes in the file, which count as free
        # although a full disk can't write them. So the new batches of a topic with a trim are put after it.
        held: dict[str, deque[StoredBatch]] = {trim[0]: deque() for trim in change.trim}
        rows = self._transaction.cursor(db=self._buffer._batches)  # A cursor stays on its page, which saves a search for each batch.
        for topic, batches in groupby(change.batches, itemgetter(0)):
            appended.add(topic)
            if topic in held:
                held[topic].extend(self._extending(topic, batches))
            else:
                rows.putmulti(sealed_batches(self._id(topic), self._extending(topic, batches)))
        for topic, next_seq in change.topics.items():
            before = self._state(topic)
            self.states[topic] = after = declared(topic, before, next_seq, topic in appended)
            if after.batches < before.batches:
                self._drop_below(topic, before, next_seq)
        for topic, cursor in change.cursors.items():
            self.states[topic] = moved(topic, self._state(topic), cursor)
        for trim in change.trim:
            topic = trim[0]
            state = self._state(topic)
            if state.batches:
                self.states[topic] = trimmed(state, self._drop(topic, state, Trim(*trim), held[topic]))
        for topic, rest in held.items():
            rows.putmulti(sealed_batches(self._id(topic), rest))

    def _extending(self, topic: str, batches: Iterator[StoredBatch]) -> Iterator[StoredBatch]:
        """Yield one or more batches of a topic, and move its position behind them."""
        first = next(batches)
        next_seq, first_seq, cursor, number, size = extended(self._state(topic), first)
        if ERASURE_SIGN in first.data:
            self._erasures.note(first)
        yield first
        for batch in batches:
            _, seq, count, _, data = batch
            if seq != next_seq or count < 1:
                extended(TopicState(next_seq), batch)  # This call raises an error that says why the batch doesn't fit.
            next_seq += count
            number += 1
            size += len(data)
            if ERASURE_SIGN in data:
                self._erasures.note(batch)
            yield batch
        self.states[topic] = TopicState(next_seq, first_seq, cursor, number, size)

    def _erase(self, topic: str) -> None:
        state = self.states[topic]
        if not state.batches:
            return
        changed = list(blanked(self._retained(topic, state), self._erasures[topic]))  # The list ends the read before the rows change.
        for key, value in sealed_batches(self._id(topic), (batch for batch, _ in changed)):
            self._transaction.put(key, value, db=self._buffer._batches)
        self.states[topic] = state._replace(size=state.size - sum(lost for _, lost in changed))

    def _put_documents(self) -> None:
        change, put = self._change, self._transaction.put
        if change.roster is not None:
            put(KEY_ROSTER, seal(KEY_ROSTER, pack_document(change.roster)), db=self._buffer._meta)
        if change.retention is not None:
            form = FORMAT_3 if decode_settings(change.retention) == NO_SETTINGS else FORMAT_15
            self._buffer._environment.raise_format(self._transaction, form)
            put(KEY_RETENTION, seal(KEY_RETENTION, pack_document(change.retention)), db=self._buffer._meta)
        if change.deleting is not None:
            put(KEY_DELETING, seal(KEY_DELETING, pack_deleting(change.deleting)), db=self._buffer._meta)
        if change.mark is not None:
            put(KEY_MARK, seal(KEY_MARK, pack_document(change.mark)), db=self._buffer._meta)

    def _keep(self, channel: str, new: NewState) -> None:
        """Replace the stored handler state of a channel."""
        transaction, buffer = self._transaction, self._buffer
        self._heads[channel] = head = check_state(self._mirror.states.get(channel), new)
        key_of_head, blocks = STATES[channel][0], buffer._blocks(channel)
        transaction.drop(blocks, delete=False)
        count = buffer._put_blocks(channel, head.index, 0, new.blocks, transaction)
        if count != head.blocks:
            raise ValueError(f"state={head}: got {count} blocks")
        transaction.put(key_of_head, seal(key_of_head, pack_state(head)), db=buffer._meta)
        if channel == STATE_TOPIC:
            buffer._rows.put(transaction, new)

    def _put_results(self) -> None:
        if self._change.results_anew:
            self._transaction.drop(self._buffer._results, delete=False)
        for index, row in self._change.results.items():
            key = result_key(index)
            if row is None:
                self._remove(self._buffer._results, key)
            else:
                self._transaction.put(key, seal(key, pack_document(row)), db=self._buffer._results)

    def adopt(self, mirror: _Mirror) -> None:
        mirror.size = self._size
        mirror.applied = self._applied
        mirror.states = self._heads
        for message_id in self._leaving:
            del mirror.window[message_id]
        for message_id, order in self._entering:
            mirror.window[message_id] = order
            mirror.next_order = order + 1
        for _ in range(self._blocks_left):
            mirror.id_blocks.popleft()
        for generation, order in self._blocks:
            mirror.id_blocks.append((generation, order))
            mirror.next_order = order + 1

    def _state(self, topic: str) -> TopicState:
        self._id(topic)
        return self.states[topic]

    def _id(self, topic: str) -> int:
        """Return the number that stands for a topic in the keys of its batches.

        A new topic gets the next number.
        """
        known = self._ids.get(topic)
        if known is None:
            known, state = self._buffer._topic(self._transaction, topic, check_topic(topic))
            if not known:
                if topic == STATE_TOPIC:
                    self._buffer._environment.raise_format(self._transaction, FORMAT_4)
                self._topics += 1
                known = self._topics
            self._ids[topic], self.states[topic], self._before[topic] = known, state, state
        return known

    def _drop_below(self, topic: str, state: TopicState, below: int) -> None:
        """Remove all batches that end below this seq."""
        if state.batches:
            self._delete(topic, takewhile(lambda batch: batch.first_seq + batch.count <= below, self._retained(topic, state)))

    def _drop(self, topic: str, state: TopicState, trim: Trim, held: deque[StoredBatch]) -> list[tuple[int, int]]:
        """Remove batches within one write's limits. Return the (count, bytes) of each.

        Args:
            held: The last batches of `state`, which are not in the table yet.
        """
        count = state.batches - len(held)
        stored = islice(self._retained(topic, state), count)
        leaving = self.trimming.leaving(state, trim, chain(stored, tuple(held)))
        dropped = self._delete(topic, islice(leaving, count))
        for batch in leaving:
            held.popleft()
            dropped.append((batch.count, len(batch.data)))
        return dropped

    def _retained(self, topic: str, state: TopicState) -> Iterator[StoredBatch]:
        return self._buffer._stored(self._transaction, topic, self._id(topic), state.first_seq, state.next_seq)

    def _delete(self, topic: str, batches: Iterable[StoredBatch]) -> list[tuple[int, int]]:
        dropped = [(batch.first_seq, batch.count, len(batch.data)) for batch in batches]
        for first_seq, _, _ in dropped:
            self._remove(self._buffer._batches, batch_key(self._id(topic), first_seq))
        return [(count, size) for _, count, size in dropped]

    def _remove(self, table: Database, key: bytes) -> None:
        lmdb_search.delete(self._buffer._environment, self._transaction, table, key)

    def _window(self) -> None:
        self._leaving, entering = window_change(self._mirror.window.keys(), self._change)
        for message_id in self._leaving:
            self._remove(self._buffer._dedupe, order_key(self._mirror.window[message_id]))
        for order, remembered in enumerate(entering, self._mirror.next_order):
            key = order_key(order)
            body = pack_remembered(self._id(remembered.topic), remembered)
            self._transaction.put(key, seal(key, body), db=self._buffer._dedupe, append=True)
            self._entering.append((remembered.message_id, order))
        self._put_id_blocks(self._mirror.next_order + len(entering))

    def _put_id_blocks(self, first: int) -> None:
        """Remove forgotten blocks of message ids, and add new ones from position `first`."""
        change, transaction, buffer = self._change, self._transaction, self._buffer
        for generation, position in self._mirror.id_blocks:
            if generation >= change.first_generation and not change.ids_anew:
                break
            self._remove(buffer._dedupe, order_key(position))
            self._blocks_left += 1
        blocks = remembered_blocks(change)
        if blocks and not self._mirror.id_blocks:
            buffer._environment.raise_format(transaction, FORMAT_2)
        if any(block.has_digests for block in blocks):  # 0.11.0 would count the digests as ids, and so forget ids too soon.
            buffer._environment.raise_format(transaction, FORMAT_15)
        for order, block in enumerate(blocks, first):
            key = order_key(order)
            transaction.put(key, seal(key, pack_id_block(block)), db=buffer._dedupe, append=True)
            self._blocks.append((block.generation, order))

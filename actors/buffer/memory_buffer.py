"""The replication buffer in memory, for nodes without a data directory."""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from heapq import nsmallest
from itertools import chain, islice

from coterie.actors.buffer.contract import (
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
from coterie.actors.buffer.storage import MemoryStorage, Storage
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC


class MemoryBuffer:
    """A `ReplicationBuffer` in memory. It checks a whole write before applying it."""

    def __init__(self) -> None:
        self._topics: dict[str, TopicState] = {}
        self._size = 0
        self._batches: dict[str, list[StoredBatch]] = {}
        self._applied = (0, 0)
        self._roster: bytes | None = None
        self._retention: bytes | None = None
        self._deleting: dict[str, int] = {}
        self._mark: bytes | None = None
        self._reached: Mapping[str, int] | None = None
        # This maps each command channel to the head and the blocks of its state.
        self._states: dict[str, tuple[StateHead, list[bytes]]] = {}
        self._storage: MemoryStorage | None = None
        self._results: dict[int, bytes] = {}
        # Unlike a dict, an OrderedDict removes its first item in constant time.
        self._window: OrderedDict[bytes, KnownMessageId] = OrderedDict()
        self._id_blocks: list[IdBlock] = []
        self._lock = threading.Lock()

    @property
    def applied(self) -> tuple[int, int]:
        return self._applied

    def load(self) -> BufferState:
        with self._lock:
            return self._all()

    def _all(self) -> BufferState:
        return BufferState(
            dict(self._topics),
            self._applied,
            tuple(self._window.values()),
            self._roster,
            {channel: head for channel, (head, _) in self._states.items()},
            tuple(self._id_blocks),
            self._retention,
            self._deleting,
            self._reached,
        )

    def state(self, topic: str) -> TopicState:
        return self._topics.get(topic, TopicState())

    @property
    def size(self) -> int:
        return self._size

    def states(self, topics: Iterable[str]) -> dict[str, TopicState]:
        return {topic: self.state(topic) for topic in topics}

    def topics(self, after: str, most: int) -> list[tuple[str, TopicState]]:
        with self._lock:
            names = nsmallest(most, (topic for topic in self._topics if topic.encode() > after.encode()), key=str.encode)
            return [(topic, self._topics[topic]) for topic in names]

    def write(self, change: BufferWrite) -> bool:
        with self._lock:
            trimming = Trimming()
            topics, dropped = self._changed(change, trimming)
            applied = check_applied(self._applied, change.applied) if change.applied is not None else self._applied
            leaving, entering = window_change(self._window.keys(), change)
            states = {channel: (check_state(self.state_head(channel), new), list(new.blocks)) for channel, new in change.states.items()}
            # All changes are checked. Nothing below raises.
            self._states.update(states)
            if STATE_TOPIC in states:
                self._keep_rows(change.states[STATE_TOPIC])
            if change.results_anew:
                self._results.clear()
            for index, row in change.results.items():
                if row is None:
                    self._results.pop(index, None)
                else:
                    self._results[index] = row
            for topic in change.restart:
                self._batches.pop(topic, None)
            erasures = Erasures()
            for batch in change.batches:
                self._batches.setdefault(batch.topic, []).append(batch)
                if ERASURE_SIGN in batch.data:
                    erasures.note(batch)
            for topic, count in dropped.items():
                del self._batches.get(topic, [])[:count]
            for topic, erased in erasures.items():
                topics[topic] = self._erase(topic, topics[topic], erased)
            self._mark = change.mark if change.mark is not None else self._mark
            self._size += sum(state.size - self.state(topic).size for topic, state in topics.items())
            self._topics.update(topics)
            self._reached = change.reached if change.reached is not None else self._reached if applied == self._applied else None
            self._applied = applied
            self._roster = change.roster if change.roster is not None else self._roster
            self._retention = change.retention if change.retention is not None else self._retention
            self._deleting = dict(change.deleting) if change.deleting is not None else self._deleting
            kept = () if change.ids_anew else (block for block in self._id_blocks if block.generation >= change.first_generation)
            self._id_blocks = [*kept, *remembered_blocks(change)]
            for message_id in leaving:
                del self._window[message_id]
            for remembered in entering:
                self._window[remembered.message_id] = remembered
            return trimming.more

    def _erase(self, topic: str, state: TopicState, erased: Mapping[str, int]) -> TopicState:
        stored = self._batches[topic]
        for batch, lost in blanked(stored, erased):
            stored[bisect_right(stored, batch.first_seq, key=lambda each: each.first_seq) - 1] = batch
            state = state._replace(size=state.size - lost)
        return state

    def _keep_rows(self, new: NewState) -> None:
        storage = new.storage
        assert storage is None or isinstance(storage, MemoryStorage)
        if self._storage is not None and self._storage is not storage:
            self._storage.current = False
        self._storage = storage
        if storage is not None:
            storage.change(new.changes)
            storage.current = True

    def open_storage(self, index: int) -> Storage | None:
        with self._lock:
            head = self.state_head(STATE_TOPIC)
            return self._storage if head is not None and head.index == index else None

    def new_storage(self, yields: bool = False) -> Storage:
        return MemoryStorage()

    def require_room(self, size: int) -> None:
        """Nothing to do."""

    def read(self, topic: str, seq: int, max_bytes: int, max_batches: int) -> list[StoredBatch]:
        with self._lock:
            state = self._topics.get(topic)
            if state is None or seq >= state.next_seq:
                return []
            if seq < state.first_seq:
                raise Gap(topic, seq, state.first_seq)
            stored = self._batches[topic]
            at = bisect_right(stored, seq, key=lambda batch: batch.first_seq) - 1
            found = stored[at : at + max_batches]
        size = 0
        for count, batch in enumerate(found, 1):
            size += len(batch.data)
            if size >= max_bytes:
                return found[:count]
        return found

    @contextmanager
    def frozen(self, end: Callable[[], object] | None = None) -> Iterator[Frozen]:
        with self._lock:
            batches = [batch for topic in self._topics for batch in self._batches.get(topic, ())]
            state, blocks = self._all(), {channel: blocks for channel, (_, blocks) in self._states.items()}
            rows = self._storage.copy() if self._storage is not None else None
        size = sum(len(key) + len(value) for key, value in rows or ())
        yield Frozen(state, batches, blocks, None if rows is None else FrozenRows(len(rows), size, rows))

    def state_head(self, channel: str = COMMANDS_TOPIC) -> StateHead | None:
        return self._states.get(channel, (None, ()))[0]

    def block(self, index: int, number: int, channel: str = COMMANDS_TOPIC) -> bytes | None:
        head, blocks = self._states.get(channel, (None, ()))
        return blocks[number] if head is not None and head.index == index and number < len(blocks) else None

    def results(self) -> list[tuple[int, bytes]]:
        with self._lock:
            return sorted(self._results.items())

    def mark(self) -> bytes | None:
        return self._mark

    def sync(self) -> None:
        """Nothing to do."""

    def close(self) -> None:
        """Nothing to do."""

    def _changed(self, change: BufferWrite, trimming: Trimming) -> tuple[dict[str, TopicState], dict[str, int]]:
        """Return each changed topic's new position, and its number of removed batches."""
        changed: dict[str, TopicState] = {}
        appended: dict[str, list[StoredBatch]] = {}
        dropped: dict[str, int] = {}

        def state(topic: str) -> TopicState:
            check_topic(topic)
            return changed.get(topic) or self._topics.get(topic) or TopicState()

        for topic, seq in change.restart.items():
            changed[topic] = restarted(topic, state(topic), seq)
        for batch in change.batches:
            changed[batch.topic] = extended(state(batch.topic), batch)
            appended.setdefault(batch.topic, []).append(batch)
        for topic, next_seq in change.topics.items():
            before = state(topic)
            changed[topic] = after = declared(topic, before, next_seq, topic in appended)
            dropped[topic] = before.batches - after.batches
        for topic, cursor in change.cursors.items():
            changed[topic] = moved(topic, state(topic), cursor)
        for trim in change.trim:
            topic = trim[0]
            held = chain(() if topic in change.restart else self._batches.get(topic, ()), appended.get(topic, ()))
            whole = list(trimming.leaving(state(topic), Trim(*trim), islice(held, dropped.get(topic, 0), None)))
            changed[topic] = trimmed(state(topic), ((batch.count, len(batch.data)) for batch in whole))
            dropped[topic] = dropped.get(topic, 0) + len(whole)
        return changed, dropped

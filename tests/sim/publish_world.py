"""Publishing on the simulated Raft.

The state machine, message ids and buffer of each node, under the same faults.

A client publishes batches, half of the records with a message id, and retries those without a result. A crash loses unwritten parts of the buffer.

- Every (topic, seq) has the same record on every node, for ever.
- An acknowledged record is at the acknowledged seq, and a message id has one seq, however often it was retried.
- Each node delivers each topic in order and without gaps, and repeats only what came after its last buffer write.

In half of the runs, the log begins with entries of format 1, as stored logs may. Few message ids are kept beyond `COVERED`.
"""

from __future__ import annotations

import io
from random import Random
from typing import Any, NamedTuple

from coterie.actors.buffer.contract import BufferWrite, KnownMessageId
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import check, dump, restore
from coterie.actors.raft.log import SnapshotMark
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.refusals import Refusal
from coterie.actors.replication.message_ids import LogClock
from coterie.actors.replication.state_machine import StateMachine, recovered
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import Batch, decode_batch, decode_timed, encode_batch, encode_entry
from tests.sim.application import Application
from tests.sim.handler_writes import HandlerWrite
from tests.sim.node import SimNode

TOPICS = ("orders", "a/b", "a_b")
COVERED = 2.0  # how long a message id is remembered, in seconds of log time
LEAST = 4  # number of ids that are remembered longer
TIMEOUT = COVERED / 1.4  # how long a client retries; clocks may be too fast by a factor of 1.3


class Packed(NamedTuple):
    """The contents of one proposed entry, used as its context.

    asked: when a client first sent each record with an id.
    """

    log_time: int | None
    batches: list[Batch]
    asked: dict[str, float]


def identity(record: Any) -> tuple[bytes, str | None]:
    return (record, None) if isinstance(record, bytes) else (record[0], record[1])


class PublishState:
    """The state of one node. Only `buffer` survives a crash."""

    def __init__(self, buffer: MemoryBuffer) -> None:
        self.buffer = buffer
        self.machine: StateMachine
        self.cursors: dict[str, int]
        self.restart()

    def restart(self) -> None:
        self.machine, state = recovered(self.buffer)
        self._limit_ids()
        self.cursors = {topic: stored.cursor or 1 for topic, stored in state.topics.items()}

    def become(self, snapshot: io.BytesIO) -> None:
        """Replace the contents of the buffer and the state machine by the snapshot."""
        content = check(snapshot, self.buffer)
        restore(self.buffer, snapshot, content, b"mark")
        self.machine.become(
            {topic: next_seq for topic, (next_seq, _) in content.topics.items()},
            content.applied,
            content.ids,
            content.roster,
            content.id_blocks,
        )
        self._limit_ids()
        for topic, (next_seq, _) in content.topics.items():
            # Later records are delivered from the buffer, where they are retained
            self.cursors[topic] = max(next_seq, self.cursors.get(topic, 1))
        self.buffer.write(BufferWrite(cursors=dict(self.cursors)))

    def _limit_ids(self) -> None:
        self.machine.ids.min_ms, self.machine.ids.min_ids = int(COVERED * 1000), LEAST

    @property
    def index(self) -> int:
        return self.machine.applied[0]

    def write(self) -> None:
        """Write the changes to the buffer in one transaction."""
        changes = self.machine.take_changes()
        entered: dict[bytes, KnownMessageId] = {}
        left = []
        for key, remembered in changes.ids:
            if remembered is not None:
                entered[key] = remembered
            elif entered.pop(key, None) is None:
                left.append(key)
        self.buffer.write(
            BufferWrite(
                changes.batches,
                {},
                dict(self.cursors),
                self.machine.applied,
                list(entered.values()),
                left,
                id_blocks=changes.id_blocks,
                first_generation=changes.first_generation,
            )
        )


class Publishing(Application):
    """The application of the `publish` world, without acks="all"."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.proposed = 0
        self.acknowledged: dict[tuple[bytes, str | None], tuple[str, int, int]] = {}
        self.places: dict[tuple[str, int], tuple[bytes, str | None]] = {}
        self.place_of_id: dict[str, tuple[str, int]] = {}
        self.retries: list[tuple[float, str, Any]] = []  # (when it was first sent, topic, record)
        self.written_in = 0  # the term of the last write that a handler ran
        self.mixed = world.kernel.chance(0.5)
        self.clocks: dict[str, LogClock] = {}
        self.switched = False

    def start(self, node: SimNode) -> int:
        if node.state is None:
            node.state = PublishState(MemoryBuffer())
        node.state.restart()
        self.clocks[node.id] = LogClock()
        return node.state.index

    def read(self, random: Random, lease: bool) -> None:
        """Not needed: the `raft` world tests reads."""

    def durable(self, node: SimNode) -> int:
        return int(recovered(node.state.buffer)[0].applied[0])

    def sync(self, node: SimNode) -> int:
        node.state.write()
        return int(node.state.index)

    def snapshot(self, node: SimNode) -> tuple[int, bytes]:
        """Return a snapshot of the buffer, which is behind the applied index."""
        out = io.BytesIO()
        index, _ = dump(node.state.buffer, out)
        return index, out.getvalue()

    def restore(self, node: SimNode, mark: SnapshotMark, content: bytes) -> None:
        node.state.write()
        node.state.become(io.BytesIO(content))
        self.world.kernel.require(node.state.index == mark.index, f"{node.id}: the snapshot of {mark.index} ends at {node.state.index}")
        for topic, stored in node.state.buffer.load().topics.items():
            for batch in node.state.buffer.read(topic, stored.first_seq, 1 << 40, 1 << 20) if stored.batches else ():
                for offset, record in enumerate(decode_batch(batch.data).records):
                    self._holds(node, topic, batch.first_seq + offset, identity(record))

    def apply(self, node: SimNode, entry: LogEntry, context: Any) -> None:
        require = self.world.kernel.require
        state: PublishState = node.state
        log_time, batches = decode_timed(entry.data) if entry.kind == COMMAND else (None, [])
        if context is not None:
            require(context[:2] == (log_time, batches), f"{node.id}: the entry at {entry.index} is not what was packed for it")
        require(entry.index == state.index + 1, f"{node.id}: entry {entry.index} after {state.index}")
        self.world.kernel.seen["proposals acknowledged"] += context is not None
        for batch, placed in zip(batches, state.machine.apply(entry.index, entry.term, batches, None, log_time), strict=True):
            self._placed(node, batch, placed, entry.index, own=context is not None)
        if self.world.kernel.chance(0.3):
            state.write()

    def _placed(self, node: SimNode, batch: Batch, placed: Any, index: int, own: bool) -> None:
        seq, cursors = placed.first_seq, node.state.cursors
        for position, record in enumerate(batch.records):
            known = (placed.duplicates or {}).get(position)
            place = known or (seq, index)
            self._holds(node, batch.topic, place[0], identity(record))
            if own:
                self.world.kernel.seen["duplicates found"] += known is not None
                self.acknowledged[identity(record)] = (batch.topic, *place)
                self.acknowledged_at = self.world.kernel.now
            if known is None:
                if cursors.get(batch.topic, 1) != seq:
                    self.world.kernel.fail(f"{node.id} delivers {batch.topic} {seq} at cursor {cursors.get(batch.topic, 1)}")
                cursors[batch.topic] = seq + 1
                seq += 1

    def _holds(self, node: SimNode, topic: str, seq: int, record: tuple[bytes, str | None]) -> None:
        fail = self.world.kernel.fail
        before = self.places.setdefault((topic, seq), record)
        if before != record:
            fail(f"{node.id}: {topic} {seq} is {record}; elsewhere it is {before}")
        if record[1] is not None:
            place = self.place_of_id.setdefault(record[1], (topic, seq))
            if place != (topic, seq):
                fail(f"{node.id}: {record} is at {topic} {seq} and at {place}")

    def abandoned(self, node: SimNode, context: Packed) -> None:
        """Retry the records with an id, because the outcome is unknown."""
        self.retries += [
            (context.asked[record[1]], batch.topic, record)
            for batch in context.batches
            for record in batch.records
            if not isinstance(record, bytes)
        ]

    def client(self) -> None:
        kernel, world = self.world.kernel, self.world
        up = [node for node in world.nodes.values() if node.reachable()]
        if not up:
            return
        leaders = [node for node in up if node.core.role is RaftRole.LEADER]
        node = kernel.random.choice(leaders if leaders and kernel.chance(0.9) else up)
        if world.mood.leases and kernel.chance(0.2):
            HandlerWrite(node).ask()
        packed = self._packed(node)
        try:
            node.core.propose([encode_entry([batch.data for batch in packed.batches], packed.log_time)], [packed], node.now())
        except Refusal:
            self.abandoned(node, packed)
            return
        batches = packed.batches
        kernel.note(node.id, "publish", [(batch.topic, len(batch.records)) for batch in batches])
        if kernel.chance(0.1):  # the connection breaks before the response: publish again, although the entry may be in the log
            self.abandoned(node, packed)
        node.step()

    def _packed(self, node: SimNode) -> Packed:
        """Pack batches into an entry, like the publisher of a leader."""
        kernel = self.world.kernel
        asked: dict[str, float] = {}
        batches = self._batches(int(node.clock.wall(kernel.now) * 1000), asked)
        if asked and not self.switched and (not self.mixed or kernel.chance(0.05)):
            self.switched = True
            kernel.seen["formats switched"] += self.mixed
        log_time = self.clocks[node.id].read(node.now(), node.core.term, node.state.machine.ids.time) if asked and self.switched else None
        return Packed(log_time, batches, asked)

    def _batches(self, time: int, asked: dict[str, float]) -> list[Batch]:
        random, now = self.world.kernel.random, self.world.kernel.now
        waiting: dict[str, list[Any]] = {}
        self.retries = [retry for retry in self.retries if now - retry[0] < TIMEOUT]
        for _ in range(random.randint(1, 6)):
            if self.retries and random.random() < 0.4:
                first, topic, record = self.retries.pop(random.randrange(len(self.retries)))
                asked[record[1]] = first
                self.world.kernel.seen["records published again"] += 1
            else:
                self.proposed += 1
                data = b"r%d" % self.proposed
                topic, record = random.choice(TOPICS), [data, f"id{self.proposed}", None] if random.random() < 0.5 else data
                if record is not data:
                    asked[record[1]] = now
            waiting.setdefault(topic, []).append(record)
        return [encode_batch(topic, time, records) for topic, records in waiting.items()]

    def finish(self, members: list[SimNode]) -> None:
        """Check that replaying every log from its beginning gives the same records."""
        fail = self.world.kernel.fail
        checked: list[LogEntry] | None = None
        for node in members:
            name, log = node.id, node.disk.log[: node.core.commit]
            if log == checked:
                continue
            checked = log
            machine = PublishState(MemoryBuffer()).machine
            replayed: dict[tuple[str, int], tuple[bytes, str | None]] = {}
            for entry in log:
                log_time, batches = decode_timed(entry.data) if entry.kind == COMMAND else (None, [])
                machine.apply(entry.index, entry.term, batches, None, log_time)
                for batch in machine.take_changes().fresh:
                    replayed |= {(batch.topic, batch.first_seq + n): identity(record) for n, record in enumerate(batch.records)}
            for place, record in self.places.items():
                if replayed.get(place) != record:
                    fail(f"{name}: {place} was {record}; its log gives {replayed.get(place)}")
            for record, (topic, seq, _) in self.acknowledged.items():
                if replayed.get((topic, seq)) != record:
                    fail(f"{name}: {record} was acknowledged at {topic} {seq} and is not there")

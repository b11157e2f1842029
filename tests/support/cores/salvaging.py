"""Builds the directory of a sole voter with every kind of row, and reads it back."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.commands.sessions import StateSessions
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import HardState
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.pending import replayed
from coterie.node.maintenance.salvage.build import build
from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.stopped import stopped_node
from coterie.proto.command import STATE_TOPIC, decode_command, encode_command, encode_packed
from coterie.proto.command_state import chunk_blocks
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import COMMAND, CONFIGURATION, Configuration, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry
from coterie.state.codec import decode, decode_result
from coterie.state.commands import Acquire, Command, PutKey, Refused
from coterie.state.durable.commands import Checkpoint, RegisterActor, SendMail
from coterie.state.durable.messages import Mail, Output, ticket_of
from coterie.state.durable.outbox import OutboxSender
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from coterie.state.stores.commands import AddPart, ExpectParts, PutStored
from coterie.state.tasks.commands import EndAttempt, Enqueue, Work
from tests.support.cores.stored import SERVERS, change, rows
from tools.earlier_formats import encode_in_earliest_format

NOW = int(time.time() * 1000)
LATER = NOW + 86_400_000
BUDGET = 1 << 20


class History:
    """The commands of a used cluster. Further ones follow its stored state."""

    def __init__(self, receiver: str = "billing", ticket: bytes = b"", last: Sequence[Output] = ()) -> None:
        self.now = NOW
        self.state = SharedState()
        self.batches: list[StoredBatch] = []
        self.do(SetLimits())
        for number in range(1, 5):
            self._add("orders", number, b"order-%d" % number)
            self.do(Enqueue(f"mail-{number}", "mail", b"body-%d" % number, time=NOW))
            self.do(Enqueue(f"keyed-{number}", "keyed", b"line-%d" % number, "customer", time=NOW))
            self.do(Enqueue(f"job-{number}", "job", bytes(5000), time=NOW, priority=-number))
            self.do(PutKey("flags", f"flag-{number}", b"on"), PutStored("results", f"count-{number}", b"7", BUDGET, 3600))
        self.do(Enqueue("late", "mail", b"late", due=LATER, time=NOW, expires=LATER + 1))
        self.do(Work("job", "n1", "p", 1, 10.0, time=NOW))
        self.end("job-1", "succeeded")
        self.end("job-2", "rejected")
        self.end("job-3", "postponed", cause="undecodable", due=LATER)
        self.do(ExpectParts("results", "chord", "", 3, BUDGET), *(AddPart("results", "chord", part, b"1", BUDGET) for part in "ab"))
        self.do(RegisterActor("billing"), Acquire("coterie.on/billing", "n1", "p", 1, 10))
        mail = [Mail(b"%d" % 10**number, None, ticket_of("billing", str(number)), 600, True) for number in range(4)]
        self.do(SendMail("billing", mail))
        self.checkpoint(b'{"total":1}', 1)
        self.checkpoint(b'{"total":11}', 2, Output("publish", "totals", b"11"), Output("tell", receiver, b"50000", ticket=ticket), *last)
        self.before_commit()
        chunks, changes = self.state.begin_commit()
        self._blocks = [*StateSessions().blocks(), *chunk_blocks(chunks)]
        self._changes = list(changes)
        self._head = StateHead(self.state.index, len(self.batches) + 1, len(self._blocks), sum(map(len, self._blocks)))
        self.state.end_commit(None)

    def before_commit(self) -> None:
        """Add further commands to the stored state."""

    def _add(self, topic: str, seq: int, record: bytes) -> None:
        self.batches.append(StoredBatch(topic, seq, 1, len(self.batches) + 2, encode_batch(topic, self.now, [record]).data))

    def do(self, *commands: Command) -> None:
        for command in commands:
            index = self.state.index + 1
            self._add(STATE_TOPIC, index, encode_command(*encode_in_earliest_format(command), bytes(8), 0))
            self.state.actors.clock.entry = self.batches[-1].index
            self.state.actors.clock.time = self.now / 1000
            assert not isinstance(result := decode_result(self.state.apply(index, *encode_in_earliest_format(command))), Refused), result

    def do_packed(self, *commands: Command) -> None:
        """Like `do`, for commands of one kind that share a record."""
        index = self.state.index + 1
        ops, items = zip(*map(encode_in_earliest_format, commands), strict=True)
        self._add(STATE_TOPIC, index, encode_packed(ops[0], items, bytes(8), 1, f"session-{index}"))
        self.state.apply_all(index, ops[0], items)

    def end(self, task: str, ending: str, **more: Any) -> None:
        self.do(EndAttempt(task, self.state.tasks.running[task].run.token, ending, b"result", time=NOW, **more))

    def checkpoint(self, state: bytes | None, handled: int, *outputs: Output, topics: str = "") -> None:
        actors = self.state.actors
        token = actors.holder("billing").token
        replies = {handled: Output("reply", "", b"%d" % handled)}
        positions = {"orders": 3} if handled == 1 else {}
        command = Checkpoint("billing", token, actors["billing"].revision, state, handled, positions, replies, list(outputs), "letters")
        self.do(command._replace(topics=topics))

    def send_outbox(self) -> None:
        """Apply the commands with which a leader empties the outbox."""
        entries = []
        sender = OutboxSender(SimpleNamespace(propose_entry=entries.append))
        while self.state.actors.outbox:
            sender.send(self.state.actors, 0.0)
            record = decode_command(entries.pop().records[STATE_TOPIC][0])
            command = decode(record.op, record.data)
            self.do(command)
            sender.applied(command)

    def store(self, path: Path, first_command: int = 2, first_entry: int = 30, unapplied: int = 0, voters: int = 1) -> Path:
        servers = encode_configuration(Configuration(SERVERS.servers[:voters]))
        entries = [LogEntry(each.index, 1, COMMAND, encode_entry([each.data], shared=True)) for each in self.batches]
        applied = self.batches[: len(self.batches) - unapplied]
        with (
            closing(DataDir.open(path, "n1")) as directory,
            closing(LmdbLog.open(path / "raft", directory.identity)) as log,
            closing(LmdbBuffer.open(path / "buffer", directory.identity)) as buffer,
        ):
            log.append([LogEntry(1, 1, CONFIGURATION, servers), *entries], HardState(1, "n1"))
            if first_entry > 1:
                log.compact(first_entry - 1)
            buffer.write(BufferWrite(batches=applied, applied=(applied[-1].index, 1), cursors={"orders": 1}))
            state = NewState(self._head, self._blocks, buffer.new_storage(), self._changes)
            buffer.write(BufferWrite(states={STATE_TOPIC: state}, trim=[(STATE_TOPIC, first_command)]))
        return path


def flipped(data: bytes, rng: random.Random) -> bytes:
    return (int.from_bytes(data) ^ 1 << rng.randrange(8 * len(data))).to_bytes(len(data))


def damage(path: Path, prefix: bytes, text: bytes = b"", table: str = "rows 0", part: str = "buffer") -> None:
    """Change the last byte of the first row with this prefix and this text."""
    key, value = next(row for row in rows(path, part, table) if row[0].startswith(prefix) and text in row[1])
    change(path, part, table, key, value[:-1] + bytes([value[-1] ^ 1]))


def salvaged(path: Path) -> tuple[Path, list[Loss]]:
    (new := path.with_name("new")).mkdir()
    losses = build(path, path / "buffer", new)
    assert not inspect(new).damage
    return new, losses


def remove(path: Path, letters: bytes, text: bytes = b"") -> None:
    for key, value in list(rows(path, "buffer", "rows 0")):
        if key[0] in letters and text in value:
            change(path, "buffer", "rows 0", key, None)


@contextmanager
def state_in(path: Path) -> Iterator[SharedState]:
    with stopped_node(path, None) as node:
        state = replayed(node.buffer, ())
        with closing(state.tables):
            yield state


def contents(state: SharedState) -> dict[tuple[str, str, str], object]:
    """Return all data of a state, under the names that a report of losses uses."""
    found: dict[tuple[str, str, str], object] = {("tasks", task.name, task.id): task for task in state.tasks.records.values()}
    found |= {("maps", name, key): value for name in state.maps for key, value in state.items(name) if not name.startswith("coterie.")}
    for name, store in state.stores.items():
        found |= {("stores", name, value.key): state.stores.value(name, value.key) for value in store.values}
        found |= {("stores", name, group.key): (group.missing, list(state.stores.parts.read(group.id, 0))) for group in store.groups}
    actors = state.actors
    found["actors", "billing", ""] = actors.state_of("billing")
    found["actors", "billing", "orders"] = state.maps.entry("coterie.on/billing", "next:orders")
    found |= {("mailboxes", "billing", str(each.seq)): each for each in actors.mail("billing", 0).messages}
    found |= {("outbox", "billing", str(int.from_bytes(key))): each for key, each in actors.outbox.items()}
    found["replies", "", ""] = actors.receipts.reply(ticket_of("billing", "0"))
    return found

"""The roster is the same on every node with the same log."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.buffer.contract import BufferState, BufferWrite, ReplicationBuffer
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.errors import StorageError
from coterie.actors.messages import RosterMember
from coterie.actors.raft.messages import Committed
from coterie.actors.replication.entries import NOTHING, EntryReader
from coterie.actors.replication.roster import Roster
from coterie.actors.replication.state_machine import StateMachine, recovered
from coterie.proto.raft_messages import COMMAND, NOOP, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry
from coterie.proto.roster import RosterCommand, RosterRow, encode_command, removal
from coterie.transport.logs import Log
from tests.support.cores.replication import cluster
from tests.support.cores.rosters import names, rows
from tests.support.waiting import eventually

commands = st.builds(lambda row: RosterCommand("add", row), rows) | st.builds(removal, names)
good = st.builds(encode_command, commands)
other = st.sampled_from(
    [
        b'{"Op":"AddNode","Payload":"e30="}',
        b'{"Op":"Rename","Payload":"eyJJRCI6Im4xIn0="}',
        b"{",
        b"\x00later",
        b"\x92\x01",
        encode_entry([encode_batch("t", 0, [b"x"]).data]),
        None,
        b"",
    ]
)
logs = st.lists(st.one_of(good, good, other), max_size=25)


class SimpleRoster:
    """Applies the commands to a dict."""

    def __init__(self) -> None:
        self.rows: dict[str, RosterRow] = {}

    def apply(self, command: RosterCommand) -> None:
        self.rows = {name: row for name, row in self.rows.items() if name != command.row.id}
        if command.op == "add":
            self.rows[command.row.id] = command.row


class Counting:
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.reader = EntryReader(self.count, Log("coterie.test"))

    def count(self, reason: str, n: int) -> None:
        self.counts[reason] = self.counts.get(reason, 0) + n


def entries_of(log: list[bytes | None]) -> list[LogEntry]:
    return [LogEntry(index, 1, COMMAND if data is not None else NOOP, data) for index, data in enumerate(log, 1)]


def save(buffer: ReplicationBuffer, machine: StateMachine) -> None:
    outcome = machine.take_changes()
    if machine.applied[0]:
        buffer.write(BufferWrite(batches=outcome.batches, applied=machine.applied, roster=outcome.roster))


@given(logs, st.data())
@pytest.mark.ci
def test_every_node_has_the_same_roster_wherever_it_restarts(log: list[bytes | None], data: st.DataObject) -> None:
    entries, simple, plain, counting = entries_of(log), SimpleRoster(), StateMachine(), Counting()
    restarting, buffer = StateMachine(), MemoryBuffer()
    cuts = data.draw(st.sets(st.integers(1, max(1, len(log)))))
    for entry in entries:
        batches, command, *_ = counting.reader.read(entry)
        plain.apply(entry.index, entry.term, batches, command)
        restarting.apply(entry.index, entry.term, batches, command)
        if command is not None:
            simple.apply(command)
        if entry.index in cuts:
            save(buffer, restarting)
            restarting, _ = recovered(buffer)
    assert plain.roster.rows == restarting.roster.rows == simple.rows
    assert plain.roster.document() == restarting.roster.document()
    assert plain.next_seqs == restarting.next_seqs
    skipped = [entry for entry in entries if entry.data and counting.reader.read(entry) == NOTHING]
    assert sum(counting.counts.values()) == 2 * len(skipped)


@given(logs)
def test_buffer_of_an_older_version_gets_its_roster_from_the_log(log: list[bytes | None]) -> None:
    entries, machine, reader = entries_of(log), StateMachine(), Counting().reader
    for entry in entries:
        machine.apply(entry.index, entry.term, *reader.read(entry))
    buffer = MemoryBuffer()
    if machine.applied[0]:
        buffer.write(BufferWrite(batches=machine.take_changes().batches, applied=machine.applied))  # like a version without a roster
    later = entries_of([*log, encode_command(removal("n1"))])[-1:]
    found, _ = recovered(buffer, lambda index: entries[:index])
    assert found.roster.document() == machine.roster.document()
    assert found.take_changes().roster == machine.roster.document()  # it is stored with the next write, so that the log is read only once
    found.apply(later[0].index, 1, *reader.read(later[0]))
    assert "n1" not in found.roster.rows


def test_log_is_not_read_if_a_roster_is_stored() -> None:
    buffer = MemoryBuffer()
    buffer.write(BufferWrite(applied=(7, 1), roster=Roster().document()))

    def past(index: int) -> list[LogEntry]:
        raise AssertionError("read")

    recovered(buffer, past)


@pytest.fixture(params=["lmdb", "memory"])
def buffer(request: pytest.FixtureRequest, tmp_path: Path) -> ReplicationBuffer:
    return LmdbBuffer.open(tmp_path, Identity("n1", "a" * 32)) if request.param == "lmdb" else MemoryBuffer()


def test_roster_is_stored_with_the_applied_index(buffer: ReplicationBuffer) -> None:
    assert buffer.load().roster is None
    buffer.write(BufferWrite(applied=(3, 1), roster=b"{}"))
    buffer.write(BufferWrite(applied=(4, 1)))
    assert buffer.load() == BufferState({}, (4, 1), (), b"{}")
    with pytest.raises(ValueError, match="lower than the stored"):
        buffer.write(BufferWrite(applied=(2, 1), roster=b"[]"))
    assert buffer.load().roster == b"{}"
    buffer.close()


def test_roster_of_another_version_stops_the_node() -> None:
    buffer = MemoryBuffer()
    buffer.write(BufferWrite(applied=(3, 1), roster=b'{"version":2,"members":[]}'))
    with pytest.raises(StorageError, match="roster"):
        recovered(buffer)


def test_roster_commands_of_a_go_leader_reach_the_buffer() -> None:
    buffer = MemoryBuffer()
    with cluster("n1", leader="", buffers={"n1": buffer}) as (n1, _):
        data = encode_command(RosterCommand("add", RosterRow("go1", "c:1", {})))
        n1.publisher.tell(Committed([(LogEntry(1, 1, COMMAND, data), None)]))
        eventually(lambda: buffer.load().roster == b'{"version":1,"members":[{"ID":"go1","Addr":"c:1","Meta":{}}]}')
        assert n1.view().roster == (RosterMember("go1", "c:1", {}),)

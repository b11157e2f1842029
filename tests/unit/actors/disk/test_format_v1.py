"""A data directory of format 1 still opens with the same content.

tests/data/data_dir_v1 was written by tools/make_data_dir_v1.py on a 64-bit little-endian machine, because LMDB's files depend on that. Never regenerate it.
"""

from __future__ import annotations

import shutil
import struct
import sys
from pathlib import Path

import pytest

from coterie.actors.buffer.contract import Gap, TopicState
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.raft_messages import COMMAND, Configuration, LogEntry
from tools.make_data_dir_v1 import HERE, Content, content, make

UNBOUNDED = 1 << 40


@pytest.fixture(params=["as released", "as written now"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    if request.param == "as written now":
        make(tmp_path / "n1")
    elif sys.byteorder != "little" or struct.calcsize("P") != 8:
        pytest.skip("the stored directory needs a 64-bit little-endian machine")
    else:
        shutil.copytree(HERE, tmp_path / "n1")
    return tmp_path / "n1"


@pytest.fixture
def given() -> Content:
    return content()


def test_node_file_keeps_the_identity(directory: Path, given: Content) -> None:
    data_dir = DataDir.open(directory, given.identity.node_id)
    assert (data_dir.identity, data_dir.created) == (given.identity, given.created)
    data_dir.close()


def test_raft_log_keeps_its_content_and_accepts_entries(directory: Path, given: Content) -> None:
    log = LmdbLog.open(directory / "raft", given.identity)
    assert (log.first_index, log.last_index, log.hard_state()) == (1, 8, given.hard_state)
    assert tuple(log.entries(1, 8, UNBOUNDED)) == given.entries
    assert [log.term(index) for index in range(9)] == [0, *(entry.term for entry in given.entries)]
    assert (log.configuration(), log.configuration_before(5)) == given.configurations[::-1]
    assert log.configuration_before(1) == (0, Configuration())
    log.append([LogEntry(9, 2**41, COMMAND, b"later")])
    log.close()
    log = LmdbLog.open(directory / "raft", given.identity)
    assert (log.last_index, log.term(9)) == (9, 2**41)
    log.close()


def test_buffer_keeps_its_content(directory: Path, given: Content) -> None:
    buffer = LmdbBuffer.open(directory / "buffer", given.identity)
    state = buffer.load()
    assert state.topics == {
        "a/b": TopicState(next_seq=1003, first_seq=3, cursor=4, batches=1, size=6),
        "a_b": TopicState(next_seq=2, first_seq=1, cursor=0, batches=1, size=0),
        "سفارش": TopicState(next_seq=2**33 + 1, first_seq=2**33, cursor=0, batches=1, size=256 * 12),
        "never seen": TopicState(cursor=9),
    }
    assert (state.applied, state.dedupe) == (given.applied, given.dedupe)
    assert state.roster is None  # the first release had no roster
    for stored in given.batches[1:]:
        assert buffer.read(stored.topic, stored.first_seq, UNBOUNDED, 10) == [stored]
    with pytest.raises(Gap):
        buffer.read("a/b", 1, UNBOUNDED, 10)
    buffer.close()


def test_read_only_open_of_an_old_directory_says_to_start_the_node(tmp_path: Path, given: Content) -> None:
    shutil.copytree(HERE / "buffer", tmp_path / "buffer")
    with pytest.raises(StorageError, match=r"written by an earlier version and has no table 'blocks' yet\. Start the node once"):
        LmdbBuffer.open_read_only(tmp_path / "buffer", given.identity)
    LmdbBuffer.open(tmp_path / "buffer", given.identity).close()
    LmdbBuffer.open_read_only(tmp_path / "buffer", given.identity).close()

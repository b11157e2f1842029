"""Pages that hide rows or are outdated, although each of their rows has a valid checksum."""

from __future__ import annotations

import errno
import os
import random
from contextlib import closing
from pathlib import Path

import pytest

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.format import batch_key
from coterie.actors.buffer.lmdb_buffer import LAYOUT, LmdbBuffer
from coterie.actors.disk.lmdb_format import Damaged, Identity
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import HardState
from coterie.proto.raft_messages import COMMAND, LogEntry
from tests.support.cores.hiding import hide, revive

ME = Identity("n1", "a" * 32)


def write(path: Path, **change) -> None:
    with closing(LmdbBuffer.open(path, ME)) as buffer:
        buffer.write(BufferWrite(**change))


def test_a_hidden_topic_is_not_absent(tmp_path):
    write(tmp_path, cursors={"audit": 7, "orders": 7, "refunds": 7})
    hide(tmp_path, b"orders")
    with pytest.raises(Damaged, match="has 2 of 3 rows"):
        LmdbBuffer.open(tmp_path, ME)


def test_an_outdated_position_is_refused(tmp_path):
    write(tmp_path, cursors={"orders": 7})
    revive(tmp_path, "topics", lambda: write(tmp_path, cursors={"orders": 8}))
    with pytest.raises(Damaged, match="listed twice"):
        LmdbBuffer.open(tmp_path, ME)


@pytest.mark.parametrize("seq", [1, 2, 3])
def test_a_hidden_batch_fails_a_read_and_a_snapshot(tmp_path, seq):
    write(tmp_path, batches=[StoredBatch("orders", each, 1, each, b"record") for each in (1, 2, 3)])
    hide(tmp_path, batch_key(1, seq))
    with closing(LmdbBuffer.open(tmp_path, ME)) as buffer:
        with pytest.raises(Damaged, match=f"seq {seq} is missing"):
            buffer.read("orders", 1, 1000, 10)
        with pytest.raises(Damaged, match=f"seq {seq} is missing"), buffer.frozen() as frozen:
            list(frozen.batches)


@pytest.mark.parametrize("table", ["log", "meta"])
def test_the_entry_and_the_vote_of_an_earlier_term_are_refused(tmp_path, table):
    def lead(term: int) -> None:
        with closing(LmdbLog.open(tmp_path, ME)) as log:
            log.append([LogEntry(1, term, COMMAND, b"command")], HardState(term, f"n{term}"), truncate_from=1)

    lead(1)
    revive(tmp_path, table, lambda: lead(2))
    with pytest.raises(Damaged, match="listed twice"):
        LmdbLog.open(tmp_path, ME)


def test_a_table_with_a_damaged_name_is_not_replaced_by_an_empty_one(tmp_path):
    write(tmp_path, results={1: b"a session"})
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"results", b"resultr"))
    with pytest.raises(Damaged, match="the name of the table 'results'"):
        LmdbBuffer.open(tmp_path, ME)


def test_trees_that_have_grown_and_shrunk_raise_no_alarm(tmp_path):
    rng = random.Random(1)
    stored: dict[int, bytes] = {}
    for turn in range(20):
        added = {rng.randrange(1 << 20): bytes(rng.choice((10, 1500, 9000))) for _ in range(600 if turn < 8 else 5)}
        removed = rng.sample(sorted(stored), len(stored) // (8 if turn < 8 else 2))
        write(tmp_path, results=added | dict.fromkeys(removed))
        stored |= added
        for index in removed:
            del stored[index]
    with closing(LmdbBuffer.open(tmp_path, ME)) as buffer:
        assert dict(buffer.results()) == stored


def test_a_file_that_cannot_be_opened_again_does_not_count_as_damaged(tmp_path):
    write(tmp_path, cursors={"orders": 7})
    with closing(LmdbView.open(tmp_path, LAYOUT)) as view:
        (tmp_path / "data.mdb").unlink()
        with pytest.raises(Inaccessible, match=os.strerror(errno.ENOENT)):
            view.count_pages()

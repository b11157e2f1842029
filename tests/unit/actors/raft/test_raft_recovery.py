"""At the start, log and state machine match, are repaired, or are refused."""

from __future__ import annotations

import pytest

from coterie.actors.errors import StorageError
from coterie.actors.raft.log import HardState, MemoryLog, SnapshotMark
from coterie.actors.raft.log_format import pack_mark
from coterie.actors.raft.recovery import check_start, finish_installation
from coterie.proto.raft_messages import COMMAND, Configuration, LogEntry, Server

MARK = SnapshotMark(9, 3, 2, Configuration((Server("n1", "n1:9520"),)))


def log_of(term: int, *terms: int) -> MemoryLog:
    log = MemoryLog()
    log.append([LogEntry(index, of, COMMAND, b"x") for index, of in enumerate(terms, 1)], HardState(term, "n2"))
    return log


def ends(log: MemoryLog) -> tuple[int, int]:
    return log.first_index, log.last_index


def test_start_without_a_mark_has_nothing_to_finish() -> None:
    log = log_of(3, 1, 1)
    assert not finish_installation(log, None)
    assert ends(log) == (1, 2)


def test_log_behind_the_snapshot_is_reset_to_it() -> None:
    log = log_of(3, 1, 1)
    assert finish_installation(log, pack_mark(MARK))
    assert (ends(log), log.term(9), log.configuration()) == ((10, 9), 3, (2, MARK.configuration))
    assert not finish_installation(log, pack_mark(MARK)), "a second call must do nothing"


def test_tail_that_contradicts_the_snapshot_is_removed_a_matching_one_is_kept() -> None:
    other = log_of(3, *[1] * 12)
    assert finish_installation(other, pack_mark(MARK))
    assert ends(other) == (10, 9)
    agrees = log_of(3, *[1] * 8, 3, 3)
    assert not finish_installation(agrees, pack_mark(MARK))
    assert ends(agrees) == (1, 10)


def test_log_compacted_up_to_another_entry_at_the_end_of_the_snapshot_is_reset() -> None:
    log = log_of(3, *[1] * 9)
    log.compact(9)
    assert finish_installation(log, pack_mark(MARK))
    assert (ends(log), log.term(9)) == ((10, 9), 3)


def test_empty_log_beside_a_snapshot_mark_is_refused() -> None:
    """A node that installs a snapshot has already stored the term of its sender.

    An empty log means that somebody deleted the log.
    """
    with pytest.raises(StorageError, match="removed or replaced"):
        finish_installation(MemoryLog(), pack_mark(MARK))


def test_state_machine_behind_the_start_of_the_log_is_refused() -> None:
    log = log_of(3, 1, 1, 1)
    log.compact(2)
    check_start(log, (2, 1))
    with pytest.raises(StorageError, match="the entries between are missing"):
        check_start(log, (1, 1))


def test_log_with_another_history_than_the_state_machine_is_refused() -> None:
    """The log was replaced by an older copy.

    The buffer's last entry was never committed in it.
    """
    with pytest.raises(StorageError, match="applied entry 2 of term 3, but in the Raft log that entry is of term 2"):
        check_start(log_of(3, 1, 2, 2), (2, 3))

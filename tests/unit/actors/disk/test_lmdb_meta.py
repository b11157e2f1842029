"""A flipped bit in a meta page never undoes a transaction silently."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from coterie.actors.disk.lmdb_format import Damaged, Identity
from coterie.actors.disk.lmdb_meta import damage
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import HardState, SnapshotMark
from coterie.proto.raft_messages import COMMAND, Configuration, LogEntry, Server

ME = Identity("n1", "a" * 32)
PAGE = 4096
TRANSACTION = 144  # offset of the transaction number in a meta page
USED = 152  # bytes of a meta page that LMDB uses


def command(index: int, term: int = 2, data: bytes = b"x" * 100) -> LogEntry:
    return LogEntry(index, term, COMMAND, data)


def state(log: LmdbLog) -> tuple[HardState, list[LogEntry]]:
    return log.hard_state(), log.entries(1, log.last_index, 1 << 30)


@pytest.fixture(params=[11, 12], ids=["newest on page 0", "newest on page 1"])
def stored(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """Return a log whose last transaction stored an entry and a vote."""
    log = LmdbLog.open(tmp_path / "raft", ME)
    for index in range(1, request.param):
        log.append([command(index)], HardState(2, "n1"))
    log.append([command(request.param)], HardState(2, "n3"))
    log.close()
    return tmp_path / "raft"


def flips(path: Path, first: int, last: int) -> Iterator[tuple[int, int, int]]:
    """Flip each bit in both meta pages, yield its place, and flip it back."""
    with (path / "data.mdb").open("r+b", buffering=0) as file:
        for page in (0, 1):
            for byte in range(first, last):
                file.seek(page * PAGE + byte)
                (value,) = file.read(1)
                for bit in range(8):
                    file.seek(page * PAGE + byte)
                    file.write(bytes((value ^ 1 << bit,)))
                    yield page, byte, bit
                file.seek(page * PAGE + byte)
                file.write(bytes((value,)))


@pytest.mark.long
def test_flipped_bit_in_a_meta_page_is_harmless_or_found(stored: Path) -> None:
    log = LmdbLog.open_read_only(stored, ME)
    wanted = state(log)
    log.close()
    found = 0
    for place in flips(stored, 0, USED):
        try:
            log = LmdbLog.open_read_only(stored, ME)
        except StorageError:
            found += 1
            continue
        assert state(log) == wanted, place
        log.close()
    assert found > 1000


def test_log_with_a_damaged_transaction_number_is_refused(stored: Path) -> None:
    """A few flips are harmless, because they only lower the older of the two numbers."""
    harmless = 0
    for place in flips(stored, TRANSACTION, USED):
        if not damage(stored / "data.mdb"):
            harmless += 1
            continue
        with pytest.raises(Damaged, match="last transaction may be missing"):
            LmdbLog.open(stored, ME)
        assert place
    assert harmless <= 3


def test_rest_of_the_meta_pages_is_not_used(stored: Path) -> None:
    log = LmdbLog.open_read_only(stored, ME)
    wanted = state(log)
    log.close()
    data = bytearray((stored / "data.mdb").read_bytes())
    for page in (0, PAGE):
        data[page + USED : page + PAGE] = bytes(byte ^ 0xFF for byte in data[page + USED : page + PAGE])
    (stored / "data.mdb").write_bytes(data)
    log = LmdbLog.open(stored, ME)
    assert state(log) == wanted
    log.close()


def test_intact_log_is_never_refused(tmp_path: Path) -> None:
    """Check after each random append, truncation, compaction and reset."""
    random = Random(1)
    log = LmdbLog.open(tmp_path / "raft", ME)
    term = 1
    for _ in range(400):
        last, chance = log.last_index, random.random()
        if chance < 0.7 or last < log.first_index + 3:
            size = random.choice((10, 5000, 50_000))
            log.append([command(last + n, term, b"x" * size) for n in range(1, random.randint(2, 12))])
        elif chance < 0.8:
            term += 1
            log.append([], HardState(term, ""), truncate_from=last - random.randint(0, 2))
        elif chance < 0.97:
            log.compact(random.randint(log.first_index, last))
        else:
            log.reset(SnapshotMark(last + 5, term, 1, Configuration((Server("n1", "n1:1"),))))
        assert damage(tmp_path / "raft" / "data.mdb") == ""
    log.close()

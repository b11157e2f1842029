"""Another thread may read the log while it is compacted."""

from contextlib import closing

import pytest

from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.raft_messages import COMMAND, LogEntry


@pytest.mark.parametrize("read", [lambda log: log.term(2), lambda log: log.entries(2, 8, 1 << 20)], ids=["term", "entries"])
def test_an_entry_that_was_just_compacted_is_no_damage(tmp_path, monkeypatch, read):
    write = LmdbEnvironment.write

    def write_and_read(*arguments, **keywords):
        result = write(*arguments, **keywords)
        with pytest.raises(KeyError):
            read(log)
        return result

    with closing(LmdbLog.open(tmp_path, Identity("n1", "1"))) as log:
        log.append([LogEntry(index, 1, COMMAND, b"data") for index in range(1, 9)])
        with monkeypatch.context() as patch:
            patch.setattr(LmdbEnvironment, "write", write_and_read)
            log.compact(4)
        assert log.first_index == 5

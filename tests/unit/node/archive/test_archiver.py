"""The leader uploads only entries that are both committed and on its own disk."""

from types import SimpleNamespace

import pytest

from coterie import Config, NotLeader
from coterie.actors.raft.log import MemoryLog
from coterie.actors.raft.messages import GetRaftReport
from coterie.node.archive.archiver import Archiver
from coterie.node.archive.lineage import Lineage, lineages
from coterie.node.archive.stores import open_store
from coterie.proto.raft_messages import COMMAND, LogEntry
from tests.support.waiting import eventually


class Leader:
    """Answers for the Raft node and the supervisor. It takes no backups."""

    def __init__(self):
        self.log = MemoryLog()
        self.report = None

    def advance(self, last, committed, stored):
        self.log.append([LogEntry(index, 1, COMMAND, b"payment") for index in range(self.log.last_index + 1, last + 1)])
        self.report = SimpleNamespace(term=1, commit_index=committed, stored_index=stored)

    def ask(self, message, timeout=None):
        if not isinstance(message, GetRaftReport):
            raise NotLeader
        return self.report

    def back_up(self):
        raise NotLeader


@pytest.mark.parametrize(("committed", "stored"), [(3, 5), (5, 3)], ids=["the quorum is behind", "the leader's disk is behind"])
def test_an_entry_waits_until_it_is_committed_and_stored(tmp_path, committed, stored):
    (archive := tmp_path / "archive").mkdir()
    store = open_store(archive.as_uri())

    def uploaded():
        return max((segment.last for name in lineages(store) for segment in Lineage(store, name, "").segments(0)), default=0)

    leader = Leader()
    leader.advance(2, committed=2, stored=2)
    config = Config(node_id="n1", data_dir=tmp_path, archive=archive.as_uri(), archive_interval=0.05)
    topology = SimpleNamespace(leads=True, term=1, leader_id="n1")
    archiver = Archiver(config, leader.log, leader, leader.back_up, lambda: topology, lambda: "cluster")
    archiver.start()
    try:
        eventually(lambda: uploaded() == 2)
        leader.advance(5, committed, stored)
        eventually(lambda: uploaded() > 2)
        assert uploaded() == 3
        leader.advance(5, committed=5, stored=5)
        eventually(lambda: uploaded() == 5)
    finally:
        archiver.close(finish=False)

"""The log and the status of a server around a snapshot."""

import io
import math
from types import SimpleNamespace

import pytest

from coterie.actors.errors import DiskFull, Overloaded
from coterie.actors.raft.log import MemoryLog
from coterie.actors.raft.messages import SnapshotArrived, SnapshotSent
from coterie.actors.raft.settings import Settings
from coterie.actors.raft.snapshot_manager import SnapshotManager
from coterie.actors.runtime.futures import refused, succeeded
from coterie.node.archive.dropped import LongerLog
from coterie.proto.raft_messages import NOOP, LogEntry, SnapshotResponse
from coterie.transport.logs import Log
from tests.support.cores.snapshot_requests import YOU, request


def ignore(*_):
    pass


def managing(log, answer, trailing=10, before_squeeze=ignore, **core):
    settings = Settings(trailing_entries=trailing)
    manager = SnapshotManager(
        "n1",
        log,
        settings,
        None,
        lambda _: answer,
        ignore,
        lambda done, call: call(done),
        Log("coterie.test"),
        None,
        before_squeeze=before_squeeze,
    )
    manager.core = SimpleNamespace(
        room=0, spent=False, log=SimpleNamespace(total_bytes=0), snapshot_sent=ignore, not_installed=ignore, **core
    )
    return manager


@pytest.mark.parametrize("end", [{"match": 95}, {"connected": False}], ids=["caught up", "gone"])
def test_the_log_keeps_the_entries_after_a_snapshot_for_its_follower(end):
    log = MemoryLog()
    log.append([LogEntry(index, 1, NOOP, None, None, b"") for index in range(1, 101)])
    follower = SimpleNamespace(match=20, connected=True)
    manager = managing(log, succeeded(100), last_index=100, commit=100, handed_out=100, followers={"n2": follower})
    manager.sent(SnapshotSent("n2", None, 20, SnapshotResponse(YOU, 1, True)))
    manager.look()
    manager.compact(math.inf)
    assert log.first_index <= 21
    vars(follower).update(end)
    manager.compact(math.inf)
    assert log.first_index == 91


@pytest.mark.parametrize("cause", ["a low disk", "a disk that was low", "a failed write"])
def test_the_archive_can_copy_all_entries_that_a_lack_of_room_removes(cause):
    log = MemoryLog()
    log.append([LogEntry(index, 1, NOOP, None, None, b"") for index in range(1, 101)])
    longer = LongerLog(log)
    manager = managing(log, succeeded(100), 1000, longer.keep, last_index=100, commit=100, handed_out=100, followers_have=lambda: 100)
    if cause == "a failed write":
        manager.make_room(serves_followers=True)
    else:
        manager.core.room = 1
        manager.look()
        if cause == "a disk that was low":
            manager.core.room = 0
            manager.look()
        manager.compact(math.inf)
    assert (log.first_index > 1, longer.first_index) == (True, 1)


def test_a_follower_says_that_a_snapshot_does_not_fit_until_it_has_caught_up():
    manager = managing(MemoryLog(), refused(DiskFull("it needs 9 MiB more")), commit=0, applied=0)
    manager.arrived(SnapshotArrived(None, request(1), io.BytesIO(b"x"), ""))
    assert "keeps its old state" in manager.waits_for and "9 MiB" in manager.waits_for
    manager.core.commit = request(1).last_index
    assert not manager.waits_for


@pytest.mark.parametrize(("error", "level"), [(Overloaded("a second copy is still in use"), "INFO"), (DiskFull("no room"), "ERROR")])
def test_a_failed_installation_is_an_error_unless_a_retry_is_enough(caplog, error, level):
    manager = managing(MemoryLog(), refused(error), commit=0, applied=0)
    with caplog.at_level("INFO", "coterie"):
        manager.arrived(SnapshotArrived(None, request(1), io.BytesIO(b"x"), ""))
    assert [record.levelname for record in caplog.records if str(error) in record.getMessage()] == [level]

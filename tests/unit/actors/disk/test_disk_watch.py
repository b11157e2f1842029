"""The disk watch, and how nodes with slow or full disks behave."""

from __future__ import annotations

import logging
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from coterie import ClusterSupervisor, Config, CoterieError, Publish, Status, StorageError
from coterie.actors.disk import disk_watch, lmdb_env
from coterie.actors.disk.disk_watch import DiskWatch, Reserve
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import META, Identity, Layout
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.proto.raft_messages import FULL, LOW
from coterie.transport.logs import Log
from tests.support.waiting import eventually

WAIT = 15.0
ANY = "127.0.0.1:0"


class Store:
    path = Path("/data/raft")
    full = False
    free = 0

    def reusable(self) -> int:
        return self.free

    def __init__(self) -> None:
        self.since: float | None = None
        self.last_commit = None

    def stalled(self, now: float) -> float:
        return 0.0 if self.since is None else now - self.since


@pytest.fixture
def watched():
    stores, reports = {"raft": Store(), "buffer": Store()}, []
    return stores, DiskWatch(stores, 1.5, lambda store, seconds: reports.append((store, seconds)), Log("coterie.test")), reports


def test_slow_write_is_reported_after_the_timeout_and_its_end_too(watched, caplog):
    caplog.set_level(logging.INFO)
    stores, watch, reports = watched
    stores["raft"].since = 100.0
    watch.look(101.4)
    assert watch.warnings == {} and watch.stalled == "" and reports == [("raft", 0.0), ("buffer", 0.0)]
    watch.look(101.6)
    watch.look(103.0)
    assert "Raft log does not answer" in watch.stalled and "3.0 s" in watch.stalled and "/data/raft" in watch.stalled
    assert reports[-2:] == [("raft", 3.0), ("buffer", 0.0)]
    assert watch.next_time > 103.0
    stores["raft"].since = None
    watch.look(104.0)
    assert watch.warnings == {} and watch.stalled == "" and reports[-2:] == [("raft", 0.0), ("buffer", 0.0)]
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"], "one log record at the start, one at the end"


def test_disk_warning_ends_only_with_some_space_above_the_reserve(tmp_path, monkeypatch, caplog):
    """Free pages inside the file count as free space.

    The reserve is at most an eighth of the file system.
    """
    store, free = Store(), 0
    store.path = tmp_path
    monkeypatch.setattr(disk_watch.os, "statvfs", lambda path: SimpleNamespace(f_frsize=1 << 20, f_blocks=800, f_bavail=free))
    reserve = Reserve({"raft": store}, 1 << 40)
    watch = DiskWatch({}, 1.5, lambda *_: None, Log("coterie.test"), reserve)
    levels = []
    for free, store.free in ((500, 0), (99, 0), (101, 0), (99, 30 << 20), (12, 0), (13, 0), (26, 0), (126, 0)):  # noqa: B007 - the patched statvfs reads it
        watch.look(0.0)
        levels.append(reserve.rooms["raft"].level)
        assert bool(watch.lacks_room) is (levels[-1] > 0)
    assert reserve.rooms["raft"].reserve == 100 << 20
    assert levels == [0, LOW, LOW, 0, FULL, FULL, LOW, 0]
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 4
    store.full = True
    assert reserve.look() == (FULL, 0), "a write waits for space"
    store.full = False
    assert Reserve({"raft": store}, 0).look() == (0, 63 << 20)


def test_slow_buffer_causes_only_a_warning(watched):
    stores, watch, _ = watched
    stores["buffer"].since = 100.0
    watch.look(110.0)
    assert watch.stalled == "" and "replication buffer does not answer" in watch.warnings["buffer"]


@pytest.mark.parametrize("began", [99.5, 100.1, 104.9])
def test_paused_process_does_not_report_its_disk_as_slow(watched, caplog, began):
    stores, watch, reports = watched
    watch.look(100.0)
    stores["raft"].since = began  # before, during or at the end of a pause from 100.2 to 105
    watch.look(105.0)
    watch.look(105.2)
    stores["raft"].since = None
    watch.look(105.5)
    assert watch.warnings == {} and not caplog.records
    assert {seconds for _, seconds in reports} == {0.0}


def test_hanging_disk_is_detected_after_a_pause_and_with_late_checks(watched):
    stores, watch, reports = watched
    watch.look(100.0)
    stores["raft"].since = 100.0
    for late in range(1, 7):
        watch.look(100.0 + late)
        assert bool(watch.stalled) is (late == 6), f"{late} late checks, each of which counts as a quarter of a second"
    assert reports[-2] == ("raft", pytest.approx(6.0))
    stores["raft"].since = 106.05  # the next write, which has just begun
    watch.look(106.25)
    assert watch.stalled == ""


class Hang:
    """Blocks every commit of one environment until `free` is set."""

    def __init__(self, monkeypatch, where):
        self.free = threading.Event()
        self.waits = threading.Event()
        write = LmdbEnvironment.write

        def slow(environment, work):
            if environment.path.name != where or self.free.is_set():
                return write(environment, work)

            def waits(transaction):
                result = work(transaction)
                self.waits.set()
                assert self.free.wait(60)
                return result

            return write(environment, waits)

        monkeypatch.setattr(LmdbEnvironment, "write", slow)


@pytest.mark.alone
def test_node_with_a_hanging_disk_steps_down_answers_and_recovers(tmp_path, monkeypatch):
    config = Config(
        node_id="n1", bootstrap=True, data_dir=tmp_path, isolation="thread", raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, store_timeout=0.3
    )
    node = ClusterSupervisor.start(config)
    try:
        assert node.ask(Publish("t", b"1")).seq == 1
        http = node.addresses()["http"]
        hang = Hang(monkeypatch, "raft")
        waiting = node.ask(Publish("t", b"2", timeout=60), block=False)
        assert hang.waits.wait(WAIT)
        eventually(lambda: httpx.get(f"http://{http}/readyz").status_code == 503, "it is not ready", within=WAIT)
        began = time.monotonic()
        status = node.ask(Status(), timeout=WAIT)
        assert time.monotonic() - began < 5
        assert any("the disk of the Raft log does not answer" in warning for warning in status.warnings)
        assert (status.role, status.leader_id, status.healthy) == ("follower", "", False)
        assert httpx.get(f"http://{http}/livez").status_code == 200
        assert "go_cluster_is_leader 0.0" in httpx.get(f"http://{http}/metrics").text
        with pytest.raises(CoterieError):
            node.ask(Publish("t", b"3", timeout=0.3), timeout=WAIT)
        hang.free.set()
        assert waiting.get(timeout=WAIT).seq == 2
        eventually(lambda: httpx.get(f"http://{http}/readyz").status_code == 200, "it is ready", within=WAIT)
        status = node.ask(Status())
        assert status.leader_id == "n1" and not any("disk" in warning for warning in status.warnings)
        assert node.ask(Publish("t", b"4")).seq == 3
    finally:
        node.stop()


def test_node_with_a_dead_disk_stops_and_keeps_its_directory_locked(tmp_path, monkeypatch):
    config = Config(node_id="n1", bootstrap=True, data_dir=tmp_path, isolation="thread", raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)
    node = ClusterSupervisor.start(config)
    monkeypatch.setattr(lmdb_env, "CLOSE_PATIENCE", 0.2)
    monkeypatch.setattr("coterie.node.start.STOP_PATIENCE", 0.3)
    monkeypatch.setattr("coterie.node.replication.STOP_PATIENCE", 0.3)
    node.ask(Publish("t", b"1"))
    hang = Hang(monkeypatch, "buffer")
    node.ask(Publish("t", b"2"))
    assert hang.waits.wait(WAIT)
    node.stop(timeout=WAIT)
    with pytest.raises(StorageError, match="in use by process"):
        ClusterSupervisor.start(config)
    hang.free.set()

    def again():
        try:
            return ClusterSupervisor.start(config)
        except StorageError:
            return None

    assert again() is None, "the process keeps the lock after the disk has recovered"


LAYOUT = Layout("coterie test", 1, ("things",), False, "none")


def test_a_second_close_waits_for_the_first_one(tmp_path, monkeypatch):
    monkeypatch.setattr(lmdb_env, "CLOSE_PATIENCE", WAIT)
    environment = LmdbEnvironment.open(tmp_path / "x", LAYOUT, Identity("n1", "a"))
    seen = []

    def close():
        environment.close()
        seen.append(environment.released)

    closers = [threading.Thread(target=close) for _ in range(2)]
    with environment.read():  # The files stay open for this reader.
        for closer in closers:
            closer.start()
            closer.join(0.1)
    for closer in closers:
        closer.join(WAIT)
    assert seen == [True, True]


def test_environment_reports_a_slow_write_and_closes_after_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(lmdb_env, "CLOSE_PATIENCE", 0.2)
    environment = LmdbEnvironment.open(tmp_path / "x", LAYOUT, Identity("n1", "a"))
    assert environment.stalled(time.monotonic()) == 0.0
    begun, free = threading.Event(), threading.Event()

    def work(transaction):
        transaction.put(b"k", b"v", db=environment.database("things"))
        begun.set()
        assert free.wait(60)

    writer = threading.Thread(target=lambda: environment.write(work))
    writer.start()
    assert begun.wait(WAIT)
    assert environment.stalled(time.monotonic() + 5.0) >= 5.0
    with pytest.raises(StorageError, match=r"has not answered for 0\.2 s"):
        environment.close()
    assert not environment.released
    free.set()
    writer.join(WAIT)
    eventually(lambda: environment.released, "closed after all", within=WAIT)
    environment = LmdbEnvironment.open(tmp_path / "x", LAYOUT, Identity("n1", "a"))
    with environment.read() as transaction:
        assert transaction.get(b"k", db=environment.database("things")) == b"v"
        assert transaction.get(b"format", db=environment.database(META)) is not None
    environment.close()
    assert environment.released


def test_lock_file_of_lmdb_is_not_in_the_data_directory(tmp_path):
    log = LmdbLog.open(tmp_path / "raft", Identity("n1", "a"))
    assert {path.name for path in (tmp_path / "raft").iterdir()} == {"data.mdb"}
    log.close()


@pytest.mark.parametrize(
    ("free", "in_buffer", "level"), [(90, 400, 0), (90, 0, LOW), (51, 99, 0), (49, 99, LOW), (13, 100, 0), (12, 400, FULL)]
)
def test_free_pages_of_the_buffer_count_for_the_logs_reserve(tmp_path, monkeypatch, free, in_buffer, level):
    log, buffer = Store(), Store()
    log.path = buffer.path = tmp_path
    buffer.free = in_buffer << 20
    monkeypatch.setattr(disk_watch.os, "statvfs", lambda path: SimpleNamespace(f_frsize=1 << 20, f_blocks=800, f_bavail=free))
    assert Reserve({"raft": log, "buffer": buffer}, 100 << 20).look()[0] == level


@pytest.mark.parametrize(("free", "trimmed", "is_spent"), [(49, 0, True), (49, 40, False), (24, 40, True), (24, 200, False)])
def test_pages_that_a_trim_has_freed_let_timers_fire_again(tmp_path, monkeypatch, free, trimmed, is_spent):
    """The reserve has 100 MiB."""
    log, buffer = Store(), Store()
    log.path = buffer.path = tmp_path
    buffer.free = trimmed << 20
    monkeypatch.setattr(disk_watch.os, "statvfs", lambda path: SimpleNamespace(f_frsize=1 << 20, f_blocks=800, f_bavail=free))
    reserve = Reserve({"raft": log, "buffer": buffer}, 1 << 40)
    reserve.look()
    assert reserve.is_spent() == is_spent

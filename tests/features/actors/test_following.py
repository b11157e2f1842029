"""A service follows the rows of a key, and watches states."""

import asyncio
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from urllib.parse import quote

import pytest

from coterie import AsyncCluster, Cluster, ClusterActor, InvalidRequest, NoQuorum, Rows, RowsReset, UndecodablePayload
from coterie.durable.following import positions
from coterie.state.durable.commands import ChangeKey
from coterie.state.messages import request as command_request
from coterie.testing import LocalCluster, in_memory
from tests.support.ports import free_address
from tests.support.processes.commands import ROOT
from tests.support.processes.services import ALONE, clusterctl
from tests.support.waiting import TIMEOUT


class Counter(ClusterActor[int]):
    def add(self) -> None:
        self.state += 1


class Log(Counter):
    lines = Rows[int, list[int]]()
    names = Rows[str, int]()

    def write(self, *numbers: int) -> None:
        for number in numbers:
            self.lines.append([number])

    def remove(self, row: int) -> None:
        self.lines.delete(row)

    def clear(self) -> None:
        self.lines.clear()

    def close(self) -> None:
        self.delete_key()


@pytest.fixture(autouse=True)
def only_changes_wake(monkeypatch):
    monkeypatch.setattr(positions, "WAIT", 60.0)


@pytest.fixture(scope="module")
def logs(cluster):
    cluster.register(Log, name="log", each="key")
    cluster.register(Counter, name="counter")


@pytest.fixture
def log(cluster, logs, request):
    return cluster.actor_named("log", Log, key=request.node.name)


def assert_quiet(follower):
    with pytest.raises(TimeoutError):
        follower.get(0.05)


@pytest.mark.smoke
def test_a_follower_waits_for_its_key_and_resumes_by_cursor(log):
    lines = log.rows(Log.lines)
    follower = lines.follow()
    assert_quiet(follower)
    log.ask(Log.write, 7)
    first = follower.get(TIMEOUT)
    assert (first.id, first.value, first.cursor) == (1, [7], quote(first.cursor, safe=""))

    log.ask(Log.write, *range(2, 2500))
    log.ask(Log.remove, 3)
    for each in (follower, lines.follow(after=first.cursor), lines.follow(after=1)):
        assert [row.id for row in islice(each, 2497)] == [2, *range(4, 2500)]
        assert_quiet(each)


@pytest.mark.parametrize("reset", [Log.clear, Log.close])
def test_a_cursor_never_skips_rows_that_began_anew(log, reset):
    lines = log.rows(Log.lines)
    log.ask(Log.write, 1)
    follower = lines.follow()
    cursor = next(follower).cursor
    assert_quiet(follower)
    log.ask(reset)
    with pytest.raises(RowsReset):
        follower.get(TIMEOUT)

    log.ask(Log.write, 2, 3)
    for each in (follower, lines.follow(after=cursor), lines.follow(after=9)):
        with pytest.raises(RowsReset, match="follow again"):
            each.get(TIMEOUT)
    assert next(lines.follow()).value == [2]


def test_mistakes_get_clear_errors(cluster, log):
    log.ask(Log.write, 1)
    cursor = next(log.rows(Log.lines).follow()).cursor
    for after in ("", "1", "\ud800", cursor + "\n", cursor + "9" * 5000, cursor[1:], cursor.encode(), True, 1.0):
        with pytest.raises(InvalidRequest, match="is no cursor"):
            log.rows(Log.lines).follow(after=after)
    with pytest.raises(InvalidRequest, match="another key"):
        cluster.actor_named("log", Log, key="other").rows(Log.lines).follow(after=cursor)
    with pytest.raises(InvalidRequest, match="type str"):
        log.rows(Log.names).follow()
    with pytest.raises(InvalidRequest, match="nobody has registered"):
        next(cluster.actor_named("nobody").watch())
    with pytest.raises(InvalidRequest, match="pass key="):
        next(cluster.actor_named("log").watch())


def test_an_unreadable_row_is_never_skipped(cluster, log):
    class Changed(ClusterActor[int]):
        lines = Rows[int, str]()

    log.ask(Log.write, 1, 2)
    follower = cluster.actor_named("log", Changed, key=log.key).rows(Changed.lines).follow()
    for _ in range(2):
        with pytest.raises(UndecodablePayload, match="the row 1 of"):
            next(follower)

    log.ask(Log.remove, 1)
    with pytest.raises(UndecodablePayload, match="the row 2 of"):
        next(follower)


def test_a_watch_yields_changes_and_skips_to_the_latest(cluster, log):
    for address in (cluster.actor_named("counter", Counter), log):
        address.ask(Counter.add)
        watch = address.watch()
        assert next(watch) == 1
        assert_quiet(watch)
        address.ask(Counter.add)
        assert watch.get(TIMEOUT) == 2
        address.ask(Counter.add)
        address.ask(Counter.add)
        assert next(watch) == 4

    log.ask(Log.write, 1)
    assert_quiet(watch)
    cluster.ref.ask(command_request(ChangeKey("log", log.key, b"77"), TIMEOUT))  # as an operator does
    assert watch.get(TIMEOUT) == 77
    assert_quiet(watch)
    log.ask(Log.close)
    assert watch.get(TIMEOUT) == 0


def test_a_loop_ends_with_its_follower_or_its_cluster():
    cluster = Cluster.from_env()
    cluster.actor(name="log", each="key")(Log)
    with ThreadPoolExecutor() as threads, in_memory(cluster):
        with cluster:
            watches = [cluster.actor_named("log", Log, key="a").watch() for _ in range(2)]
            assert [next(watch) for watch in watches] == [0, 0]
            loops = [threads.submit(list, watch) for watch in watches]
            watches[0].close()
            assert loops[0].result(TIMEOUT) == [] and not loops[1].done()
        assert loops[1].result(TIMEOUT) == []


def test_a_loop_that_was_busy_while_its_cluster_stopped_ends_too(config, log):
    with Cluster(config) as other:
        watch = other.actor_named("log", Log, key=log.key).watch()
        assert next(watch) == 0
    assert list(watch) == []


def test_cancelled_waits_lose_no_row_and_each_follower_has_its_own_copy():
    cluster = AsyncCluster.from_env()
    cluster.actor(name="log", each="key")(Log)

    async def collect(follower):
        found = []
        while len(found) < 20:
            try:
                found.append((await asyncio.wait_for(anext(follower), 0.002)).value.pop())
            except TimeoutError:
                continue
        return found

    async def main():
        async with cluster, asyncio.timeout(TIMEOUT):
            log = cluster.actor_named("log", Log, key="a")
            followers = asyncio.gather(*(collect(log.rows(Log.lines).follow()) for _ in range(5)))
            for number in range(20):
                await log.ask(Log.write, number)
            assert await followers == [list(range(20))] * 5
            assert await log.watch().get(TIMEOUT) == 0

    with in_memory(cluster):
        asyncio.run(main())


@pytest.mark.long
def test_a_follower_outlasts_its_leader_and_reports_a_lost_quorum(monkeypatch):
    monkeypatch.setattr(positions, "WAIT", 0.2)
    with LocalCluster(3) as cluster:
        cluster["n2"].register(Log, name="log", each="key")
        log = cluster.actor_named("log", Log, key="a")
        followers = [each.actor_named("log", Log, key="a").rows(Log.lines).follow() for each in (cluster, cluster["n3"])]
        log.using(timeout=TIMEOUT).ask(Log.write, 1)
        assert [each.get(TIMEOUT).value for each in followers] == [[1], [1]]
        assert_quiet(followers[0])
        cluster.kill("n1")
        log.using(timeout=TIMEOUT).ask(Log.write, 2)
        assert [each.get(TIMEOUT).value for each in followers] == [[2], [2]]

        monkeypatch.setattr(positions, "PATIENCE", 0)
        cluster.kill("n2")
        with pytest.raises(NoQuorum):
            followers[1].get(120)


@pytest.mark.long
def test_a_cursor_outlasts_a_restart_but_no_restore(tmp_path):
    data = tmp_path / "data"
    backup = str(tmp_path / "backup")
    address = free_address()

    def write_and_follow(after):
        with Cluster(**{**ALONE, "raft_addr": address, "data_dir": data}) as cluster:
            cluster.register(Log, name="log", each="key")
            log = cluster.actor_named("log", Log, key="a").using(timeout=TIMEOUT)
            log.ask(Log.write, 1, 2)
            return next(log.rows(Log.lines).follow(after=after))

    first = write_and_follow(None)
    clusterctl("backup", str(data), backup)
    row = write_and_follow(first.cursor)
    assert row.id == 2
    for _ in range(2):
        shutil.rmtree(data)
        clusterctl("restore", backup, str(data), "--id", "n1", "--raft-addr", address)
        with pytest.raises(RowsReset):
            write_and_follow(row.cursor)
        row = write_and_follow(None)


FORKING = """
import os
import pytest
from coterie import Cluster, ClusterActor, Rows
from tests.support.waiting import TIMEOUT

class Log(ClusterActor[None]):
    lines = Rows[int, list[int]]()

    def write(self, number: int) -> None:
        self.lines.append([number])

with Cluster.from_env() as cluster:
    cluster.register(Log, name="log", each="key")
    log = cluster.actor_named("log", Log, key="a").using(timeout=TIMEOUT)
    follower = log.rows(Log.lines).follow()
    with pytest.raises(TimeoutError):
        follower.get(0.05)
    if not (child := os.fork()):
        os._exit(follower.get(TIMEOUT).value[0])
    log.ask(Log.write, 7)
    assert follower.get(TIMEOUT).value == [os.WEXITSTATUS(os.waitpid(child, 0)[1])] == [7]
"""


@pytest.mark.long
def test_both_sides_of_a_fork_continue(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    subprocess.run([sys.executable, "-c", FORKING], cwd=tmp_path, check=True)

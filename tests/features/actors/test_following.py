"""A service follows the rows of a key, and watches states."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from urllib.parse import quote

import pytest

from coterie import AsyncCluster, Cluster, ClusterActor, InvalidRequest, Rows, RowsReset, UndecodablePayload
from coterie.actors.service.actors.following import positions
from coterie.testing import in_memory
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

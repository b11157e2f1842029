"""All views of a process share one thread, and one message that tells their age."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor, wait

import attrs
import pytest

from coterie import Cluster, CoterieError, InvalidRequest, Overloaded
from coterie.maps import Map, Maps, Put, Snapshot
from coterie.node.process import client_guard
from coterie.state import watches
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from tests.support.processes.relays import Roaming
from tests.support.waiting import eventually

WAIT = 60


@pytest.fixture(scope="module")
def nodes():
    with LocalCluster(2, client_addr="127.0.0.1:0") as cluster:
        yield cluster


def client_of(nodes: LocalCluster) -> Cluster:
    return Cluster(hosts=f"127.0.0.1:{parse_address(nodes['n1'].ref.addresses()['client']).port - 4}", request_timeout=WAIT)


def test_idle_views_need_no_thread_each_and_stay_current(nodes: LocalCluster) -> None:
    with client_of(nodes) as client:
        before = set(threading.enumerate())
        views = [client.map(f"tenant-{number}").view for number in range(50)]
        assert [len(view) for view in views] == [0] * 50
        assert [thread.name for thread in set(threading.enumerate()) - before if thread.name.startswith("map")] == ["maps"]
        revision = nodes["n1"].map("tenant-7").put("a", 1)
        eventually(lambda: all(view.revision >= revision and view.age == 0.0 for view in views))
        assert [dict(view) for view in views if view] == [{"a": 1}] == [dict(views[7])]


def test_a_client_gets_the_stated_number_of_views_and_an_error_for_the_next(nodes: LocalCluster, monkeypatch) -> None:
    monkeypatch.setattr(client_guard, "MAX_WATCHES", 3)
    with client_of(nodes) as client, client.lock("its watch does not count"):
        assert [len(client.map(f"few-{number}").view) for number in range(3)] == [0, 0, 0]
        further = client.map("further")
        with pytest.raises(Overloaded, match="3 views and watches"):
            further.view.get("a")
        with pytest.raises(Overloaded, match="3 views and watches"):
            further.watch().get(WAIT)
        assert further.put("a", 1) > 0
        monkeypatch.setattr(client_guard, "MAX_WATCHES", 4)
        assert further.view["a"] == 1


@pytest.mark.parametrize("count", [20, pytest.param(4096, marks=pytest.mark.long)])
def test_idle_views_and_watches_continue_on_another_node(nodes: LocalCluster, monkeypatch, count: int) -> None:
    """Other maps have had more changes than a node remembers, but none since the client's last confirmation."""
    monkeypatch.setattr(watches, "MAX_WAITING", 5)
    roaming = Roaming(nodes)
    try:
        client = roaming.client.start()
        maps = [client.map(f"moving-{count}-{number}") for number in range(count)]
        assert not any(each.view for each in maps)
        changes = maps[-1].watch()
        assert isinstance(changes.get(WAIT), Snapshot)
        with Cluster(hosts=f"127.0.0.1:{parse_address(nodes['n2'].ref.addresses()['client']).port - 4}", request_timeout=WAIT):
            revision = [nodes["n1"].map("busy").put("a", number) for number in range(10)][-1]
        eventually(lambda: all(each.view.revision >= revision for each in maps))
        roaming.move("n2")
        revision = nodes["n1"].map(maps[-1].name).put("a", 1)
        assert changes.get(WAIT) == Put("a", 1, revision)
        eventually(lambda: all(each.view.revision >= revision and each.view.age == 0.0 for each in maps))
    finally:
        roaming.close()


decoding, proceed = threading.Event(), threading.Event()


@attrs.define
class Slow:
    """A value whose decoding in a view waits for the test."""

    number: int

    def __attrs_post_init__(self) -> None:
        if self.number == 1 and threading.current_thread().name.startswith("map"):
            decoding.set()
            proceed.wait(WAIT)


def test_a_put_that_returns_during_a_stop_leaves_no_older_view(nodes: LocalCluster) -> None:
    maps = Maps(lambda: nodes["n1"].ref, Map)
    values = maps.get("stopping", Slow)
    values.put("a", Slow(0))
    assert values.view["a"] == Slow(0)
    nodes["n1"].map("stopping", Slow).put("a", Slow(1))
    assert decoding.wait(WAIT)

    def put_and_read() -> Slow | None:
        try:
            values.put("a", Slow(2))
            return values.view["a"]
        except CoterieError:
            return None

    with ThreadPoolExecutor() as threads:
        closing = threads.submit(maps.close)
        eventually(closing.running)
        seen = threads.submit(put_and_read)
        eventually(lambda: nodes["n1"].map("stopping", Slow).get("a") == Slow(2))
        wait([seen], 0.2)  # a put that does not wait for the view would return now
        proceed.set()
        assert seen.result(WAIT) in (Slow(2), None)
    maps.close()


def test_a_value_that_loads_another_view_gets_an_error_and_blocks_no_map(nodes: LocalCluster) -> None:
    errors = []

    @attrs.define
    class Curious:
        number: int

        def __attrs_post_init__(self) -> None:
            try:
                client.map("never read").view.get("a")
            except InvalidRequest as error:
                errors.append(str(error))

    nodes["n1"].map("curious").put("a", {"number": 1})
    with client_of(nodes) as client:
        assert client.map("curious", Curious).view["a"].number == 1
    assert "read the view earlier" in errors[0]

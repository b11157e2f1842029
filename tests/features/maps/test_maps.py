"""Maps: what an application sees, on one node, on three, and in several processes."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gc
import json
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from operator import methodcaller
from typing import Any

import httpx
import msgpack
import pykka
import pytest

from coterie import AsyncCluster, Cluster, Config, CoterieError, InvalidRequest, NoQuorum, RevisionConflict, UndecodablePayload
from coterie.actors.runtime import LightFuture
from coterie.maps import Deleted, Expired, Map, Maps, Put, Snapshot, Watch
from coterie.sdk.shared import map_copy
from coterie.state.messages import MapChanges, StateRead, WatchMap
from coterie.testing import FREE_PORT, LocalCluster, in_memory
from tests.support.waiting import PATIENT, eventually

HERE: dict[str, Any] = {"bootstrap": True, "raft_addr": FREE_PORT, "mem_bind": FREE_PORT, "mgmt_addr": FREE_PORT}


@dataclass
class Flag:
    on: bool
    share: float = 1.0


@pytest.fixture(scope="module")
def three() -> Iterator[LocalCluster]:
    with LocalCluster(**PATIENT) as cluster:
        yield cluster


@pytest.fixture
def flags(three: LocalCluster, request: pytest.FixtureRequest) -> Map[Flag]:
    return three["n1"].map(request.node.name, Flag)


@pytest.mark.smoke
def test_a_value_is_stored_with_its_type_and_a_revision(flags: Map[Flag]) -> None:
    assert flags.get("checkout") is None
    assert flags.get("checkout", Flag(False)) == Flag(False)
    first = flags.put("checkout", Flag(True))
    assert flags.get("checkout") == Flag(True)
    assert flags.put("checkout", Flag(True, 0.5)) > first
    entry = flags.entry("checkout")
    assert entry is not None and entry.value == Flag(True, 0.5) and entry.revision > first
    flags.put("beta", Flag(False))
    assert flags.keys() == ["beta", "checkout"] and flags.keys("ch") == ["checkout"]
    assert dict(flags.items()) == {"beta": Flag(False), "checkout": Flag(True, 0.5)}
    assert flags.delete("beta") and not flags.delete("beta")
    assert flags.keys() == ["checkout"]


@pytest.mark.smoke
def test_a_change_depends_on_the_revision(flags: Map[Flag]) -> None:
    revision = flags.put("a", Flag(True), if_revision=0)
    with pytest.raises(RevisionConflict, match=f"has revision {revision}; read it again") as raised:
        flags.put("a", Flag(False), if_revision=0)
    assert raised.value.revision == revision
    with pytest.raises(RevisionConflict, match="the key 'b' is absent"):
        flags.delete("b", if_revision=7)
    assert flags.put("a", Flag(False), if_revision=revision) > revision
    assert flags.get("a") == Flag(False)


def test_a_map_has_no_item_assignment(flags: Map[Flag]) -> None:
    """It could not be awaited or return a revision, and would invite `flags["a"].append(1)`, which would be lost."""
    for holder in (flags, flags.view):
        with pytest.raises(TypeError):
            holder["a"] = Flag(True)  # type: ignore[index]


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda flags: flags.put("a", 1), "Expected `object`, got `int`"),
        (lambda flags: flags.put("a", {"share": 1}), "missing required field `on`"),
        (lambda flags: flags.put("a", b"x"), r"use `cluster.map\(name, bytes\)`"),
        (lambda flags: flags.put("", Flag(True)), "key must have 1 to 1024 bytes"),
        (lambda flags: flags.get(1), "keys are strings"),
        (lambda flags: flags.get("\ud800"), "remove the lone surrogates"),
        (lambda flags: flags.put("a", Flag(True), if_revision=1 << 64), "more than 64 bits"),
        (lambda flags: flags.put("a", Flag(True), ttl="soon"), "ttl='soon': give a duration"),
        (lambda flags: flags.put("a", Flag(True), ttl=0), "ttl must be more than 0"),
    ],
)
def test_a_wrong_argument_is_named(flags: Map[Flag], call: Any, text: str) -> None:
    with pytest.raises(InvalidRequest, match=text):
        call(flags)
    assert flags.keys() == []


def test_other_types_of_values(three: LocalCluster) -> None:
    node = three["n2"]
    node.map("any").put("a", {"b": [1, None, "ü"]})
    assert node.map("any").get("a") == {"b": [1, None, "ü"]}
    node.map("bytes", bytes).put("a", b"\xff")
    with pytest.raises(InvalidRequest, match="this map has the type bytes"):
        node.map("bytes", bytes).put("a", {"not": "bytes"})  # type: ignore[arg-type]
    assert node.map("bytes", bytes).get("a") == b"\xff"
    assert node.map("ints", list[int]).put("a", [1, 2]) > 0
    assert node.map("ints", list[int]).view["a"] == [1, 2]


def test_a_value_of_another_type_is_reported_where_it_is_read(flags: Map[Flag], three: LocalCluster) -> None:
    """For example during an upgrade. Other keys work as before."""
    flags.put("good", Flag(True))
    three["n1"].map(flags.name).put("bad", {"off": True})
    text = f"map '{flags.name}', key 'bad': Object missing required field `on`"
    for read in (flags.get, flags.view.__getitem__, lambda key: dict(flags.items()), lambda key: dict(flags.view)):
        with pytest.raises(UndecodablePayload, match=text.replace("[", r"\[").replace("]", r"\]")):
            read("bad")
    assert flags.view["good"] == Flag(True) and "bad" in flags.view
    with flags.watch() as changes:
        first = next(changes)
        assert isinstance(first, Snapshot) and first.values["good"] == Flag(True)
        three["n1"].map(flags.name).put("worse", 1)
        change = next(changes)
        assert isinstance(change, Put) and change.key == "worse"
        with pytest.raises(UndecodablePayload):
            change.value  # noqa: B018 - reading it raises


@dataclass
class Limits:
    """Its check raises an error that is no ValueError."""

    by_name: dict[str, int]

    def __post_init__(self) -> None:
        self.total = self.by_name["total"]


def test_a_value_that_its_type_fails_to_check_leaves_other_keys_readable(three: LocalCluster) -> None:
    node = three["n1"]
    node.map("limits", Limits).put("good", Limits({"total": 1}))
    node.map("limits").put("bad", {"by_name": {}})
    reading = node.map("limits", Limits).watch()
    with reading as changes:
        first = changes.get(timeout=5)
        assert isinstance(first, Snapshot) and first.values["good"] == Limits({"total": 1})
        for read in (node.map("limits", Limits).get, node.map("limits", Limits).view.__getitem__):
            with pytest.raises(UndecodablePayload, match="KeyError: 'total'"):
                read("bad")


def test_the_management_api_shows_values_that_are_not_json(three: LocalCluster) -> None:
    node = three["n1"]
    deep = b"[" * 100_000
    revisions = [node.map("raw", bytes).put(key, value) for key, value in (("a/ü&?", b"1"), ("deep", deep))]
    items = [
        {"key": "a/ü&?", "value": 1, "revision": revisions[0]},
        {"key": "deep", "data": base64.b64encode(deep).decode(), "revision": revisions[1]},
    ]
    http = f"http://{node.ref.addresses()['http']}"
    assert httpx.get(f"{http}/map?map=raw").json() == {"items": items}
    wrong = httpx.post(
        f"{http}/map-put", content=rb'{"map": "raw", "key": "a", "value": "\ud800"}', headers={"content-type": "application/json"}
    )
    assert (wrong.status_code, "remove the lone surrogates" in wrong.text) == (400, True)
    with httpx.stream("GET", f"{http}/map-changes?map=raw") as answer:
        lines = (json.loads(line) for line in answer.iter_lines())
        first = next(line for line in lines if line["event"] != "heartbeat")
        assert (first["event"], first["items"]) == ("snapshot", items)
        node.map("raw", bytes).delete("deep")
        assert next(line["event"] for line in lines if line["event"] != "heartbeat") == "deleted"


def test_a_value_of_another_type_raises_even_with_a_default(
    flags: Map[Flag], three: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """An entry of a block list that doesn't fit must not look absent."""
    flags.put("good", Flag(True))
    three["n1"].map(flags.name).put("checkout", {"onn": True})
    with flags.watch() as changes:
        snapshot = next(changes)
    assert isinstance(snapshot, Snapshot)
    for values in (flags.view, flags.view.copy(), snapshot.values):
        for read in (methodcaller("get", "checkout"), methodcaller("get", "checkout", Flag(False))):
            with pytest.raises(UndecodablePayload, match="key 'checkout'"):
                read(values)
        for each in (values.items(), values.values()):
            with pytest.raises(UndecodablePayload, match="key 'checkout'"):
                list(each)
        assert (values.get("good"), values.get("absent", Flag(False))) == (Flag(True), Flag(False))
        assert set(values) == {"good", "checkout"}
        with pytest.raises(UndecodablePayload, match="correct it with `coterie map put`"):
            values["checkout"]
    logged = eventually(lambda: [record.getMessage() for record in caplog.records if "'checkout'" in record.getMessage()])
    assert len(logged) == 1 and f"map '{flags.name}', key 'checkout': Object missing required field `on`" in logged[0]
    flags.put("checkout", Flag(True))
    assert flags.view.get("checkout") == Flag(True)


class StartingNode:
    """The reference of a node without a quorum at first."""

    def __init__(self) -> None:
        self.has_quorum, self.streams = False, list[Any]()

    def ask(self, message: Any, **more: Any) -> LightFuture:
        answer = LightFuture()
        if isinstance(message, WatchMap) and message.map:  # The watch of the map "" carries only the ages.
            self.streams.append(message.ref)
        if isinstance(message, StateRead) and not self.has_quorum:
            answer.fail(NoQuorum("no leader"))
        else:
            answer.set(msgpack.packb(None))
        return answer


@pytest.mark.parametrize("early", [MapChanges("flags", (), 0, live=False), MapChanges("flags", (), 0, snapshot=True)])
def test_a_view_is_not_empty_because_its_node_has_just_started(early: MapChanges) -> None:
    """The connection to the node may end before the map arrives, and a new node has no data yet."""
    node, seen = StartingNode(), list[Any]()
    maps = Maps(lambda: node, Map)
    reader = threading.Thread(target=lambda: seen.append(maps.get("flags", None).view.get("a", "missing")), daemon=True)
    reader.start()
    first = eventually(lambda: node.streams)[0]
    first.ask(early).get(timeout=20)
    node.has_quorum = True
    whole = MapChanges("flags", (("a", b"1", 5, False),), 5, snapshot=True)
    if early.snapshot:
        eventually(lambda: len(node.streams) == 2)
    node.streams[-1].ask(whole).get(timeout=20)
    reader.join(20)
    assert seen == [1]
    maps.close()


@pytest.mark.parametrize(
    "early", [MapChanges("blocked", (), 0, snapshot=True), MapChanges("blocked", (), 3, snapshot=True, is_partial=True)]
)
def test_a_view_raises_until_its_node_has_had_the_maps(early: MapChanges, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(map_copy, "PATIENCE", 0.0)
    node = StartingNode()
    maps = Maps(lambda: node, Map)
    blocked = maps.get("blocked", None).view
    with ThreadPoolExecutor(1) as threads:
        read = threads.submit(lambda: "eve" in blocked)
        eventually(lambda: node.streams)[0].ask(early).get(timeout=20)
        with pytest.raises(NoQuorum, match="has never had the cluster's maps"):
            read.result(20)
        node.has_quorum = True
        eventually(lambda: len(node.streams) == 2)
        node.streams[-1].ask(MapChanges("blocked", (("eve", b"1", 5, False),), 5, snapshot=True)).get(timeout=20)
    assert "eve" in blocked
    maps.close()


def test_a_view_never_goes_back_when_its_node_restarts_twice() -> None:
    """The node that has caught up may end before it sends the map. The next one has an older state on its disk."""
    node = StartingNode()
    node.has_quorum = True
    maps = Maps(lambda: node, Map)
    flags = maps.get("flags", None)
    changes = flags.watch()

    def send(value: bytes, revision: int, stream: int) -> None:
        eventually(lambda: len(node.streams) > stream)
        node.streams[stream].ask(MapChanges("flags", (("a", value, revision, False),), revision, snapshot=True)).get(timeout=20)

    send(b"2", 9, stream=0)
    assert flags.view["a"] == 2
    send(b"1", 3, stream=0)  # it has restarted, so the map asks it to catch up, and opens another stream
    eventually(lambda: len(node.streams) == 2)
    node.streams[1].ask(MapChanges("flags", (), 0, live=False)).get(timeout=20)
    send(b"1", 4, stream=1)
    assert flags.view["a"] == 2
    send(b"3", 10, stream=2)
    assert flags.view["a"] == 3
    maps.close()
    assert [dict(change.values) for change in changes if isinstance(change, Snapshot)] == [{"a": 2}, {"a": 3}]


def test_a_view_says_that_it_is_old_until_its_restarted_node_has_caught_up() -> None:
    """The node may know the leader long before it has all changes, for example on a new disk."""
    node = StartingNode()
    node.has_quorum = True
    maps = Maps(lambda: node, Map)
    flags = maps.get("flags", None)
    with flags.watch():
        first = eventually(lambda: node.streams)[0]
        first.ask(MapChanges("flags", (("a", b"2", 9, False),), 9, snapshot=True, confirmed=60.0)).get(timeout=20)
        node.has_quorum = False
        first.ask(MapChanges("flags", (), 0, live=False)).get(timeout=20)
        first.ask(MapChanges("flags", (), 0, snapshot=True, live=True)).get(timeout=20)
        node.has_quorum = True  # from now on it answers probes, but it has sent no new snapshot
        assert flags.view["a"] == 2 and flags.view.age > 0
        eventually(lambda: len(node.streams) == 2)
        node.streams[1].ask(MapChanges("flags", (("a", b"3", 10, False),), 10, snapshot=True, confirmed=60.0)).get(timeout=20)
        assert flags.view["a"] == 3 and flags.view.age == 0
    maps.close()


def test_the_view_has_a_change_as_soon_as_put_returns(three: LocalCluster) -> None:
    """In this process. Other nodes get it soon."""
    for node in three.nodes.values():
        numbers = node.map("numbers", int)
        assert len(numbers.view) == len(numbers.keys())
        for number in range(20):
            revision = numbers.put("a", number)
            assert numbers.view["a"] == number and numbers.view.revision >= revision
        assert numbers.delete("a") and "a" not in numbers.view
    three["n1"].map("numbers", int).put("b", 1)
    eventually(lambda: all(node.map("numbers", int).view.get("b") == 1 for node in three.nodes.values()))


def test_the_view_has_a_change_that_was_put_while_it_was_loading(three: LocalCluster) -> None:
    loading, proceed = threading.Event(), threading.Event()

    @dataclass
    class Slow:
        number: int

        def __post_init__(self) -> None:
            if self.number == 1:
                loading.set()
                proceed.wait(20)

    node = three["n1"]
    node.map("loading").put("a", {"number": 1})
    slow, seen = node.map("loading", Slow), list[int]()

    def write() -> None:
        slow.put("a", Slow(2))
        seen.append(slow.view["a"].number)

    writer = threading.Thread(target=write)
    with slow.watch():  # it begins to load the view
        assert loading.wait(20)
        writer.start()
        eventually(lambda: node.map("loading").get("a") == {"number": 2})
        proceed.set()
        writer.join(20)
    assert seen == [2]


def test_the_view_is_a_mapping_that_changes_never_disturb(three: LocalCluster) -> None:
    numbers = three["n1"].map("busy", int)
    over = threading.Event()

    def write() -> None:
        for number in range(60):
            numbers.put(f"{number % 40}", number)
            numbers.delete(f"{(number + 20) % 40}")
        over.set()

    thread = threading.Thread(target=write)
    thread.start()
    while not over.is_set():
        for key, value in numbers.view.items():
            assert value % 40 == int(key)
        assert all(isinstance(value, int) for value in numbers.view.values())
        assert set(numbers.view) <= {str(number) for number in range(40)}
    thread.join()
    assert dict(numbers.view) == dict(numbers.items())


def test_a_watch_begins_with_the_map_and_continues_with_every_change(flags: Map[Flag], three: LocalCluster) -> None:
    with flags.watch() as empty:
        assert next(empty) == Snapshot(flags.view.copy(), flags.view.revision)
    before = flags.put("a", Flag(True))
    with flags.watch() as changes:
        first = next(changes)
        assert isinstance(first, Snapshot) and dict(first.values) == {"a": Flag(True)} and first.revision >= before
        there = three["n2"].map(flags.name, Flag)
        there.delete("a")
        put = there.put("b", Flag(False), ttl=0.3)
        deleted = next(changes)
        assert isinstance(deleted, Deleted) and deleted.key == "a" and first.revision < deleted.revision < put
        assert next(changes) == Put("b", Flag(False), put)
        expired = next(changes)
        assert isinstance(expired, Expired) and expired.key == "b" and expired.revision > put
        assert changes.get(timeout=0.05) is None
    assert list(changes) == []


def test_a_key_expires_once_on_every_node(three: LocalCluster) -> None:
    with contextlib.ExitStack() as stack:
        watches = [stack.enter_context(node.map("sessions").watch()) for node in three.nodes.values()]
        assert [next(changes).revision >= 0 for changes in watches] == [True] * 3
        three["n2"].map("sessions").put("a", 1, ttl=0.2)
        for changes in watches:
            assert [type(next(changes)) for _ in range(2)] == [Put, Expired]
        three["n3"].map("sessions").put("b", 1)
        for changes in watches:
            assert isinstance(next(changes), Put), "nothing has come in between"


def test_a_watch_that_is_read_too_slowly_gets_the_map_again(three: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.sdk.shared.views.MAX_WAITING", 10)
    numbers = three["n1"].map("slow", int)
    with numbers.watch() as changes:
        assert isinstance(next(changes), Snapshot)
        for number in range(50):
            numbers.put(f"{number:02}", number)
        seen, snapshots = follow(changes, lambda seen: len(seen) == 50)
        assert seen == dict(numbers.items()) and snapshots == 1


def test_closed_watches_are_freed_although_the_map_never_changes(flags: Map[Flag]) -> None:
    """A service may open a watch for each of its clients."""
    closed = weakref.WeakSet[Watch[Flag]]()
    for _ in range(100):
        with flags.watch() as changes:
            next(changes)
        closed.add(changes)
    gc.collect()
    assert len(closed) < 10


def test_watches_opened_during_writes_miss_no_change(three: LocalCluster) -> None:
    """Each applies its changes to a dict, and all get the same one in the end."""
    writers = [
        threading.Thread(
            target=lambda name=name: [three[name].map("many", int).put(f"{name} {number % 7}", number) for number in range(40)]
        )
        for name in three.names
    ]
    for writer in writers:
        writer.start()
    watches = []
    while any(writer.is_alive() for writer in writers):
        watches.append(three[three.names[len(watches) % 3]].map("many", int).watch())
        time.sleep(0.1)
    for writer in writers:
        writer.join()
    three["n1"].map("many", int).put("end", 0)
    expected = dict(three["n1"].map("many", int).items())
    assert len(expected) == 22
    for changes in watches:
        with changes:
            assert follow(changes, lambda seen: "end" in seen) == (expected, 1)


def follow(changes: Watch[int], enough: Any) -> tuple[dict[str, int], int]:
    """Apply the changes of a watch to a dict, until it is enough. Returns the dict and the number of snapshots."""
    seen: dict[str, int] = {}
    snapshots = revision = 0
    while not (snapshots and enough(seen)):
        change = changes.get(timeout=20)
        assert change is not None, f"no change after {revision}; seen: {seen}"
        assert change.revision > revision or isinstance(change, Snapshot)
        revision = change.revision
        if isinstance(change, Snapshot):
            seen, snapshots = dict(change.values), snapshots + 1
        elif isinstance(change, Put):
            seen[change.key] = change.value
        else:
            del seen[change.key]
    return seen, snapshots


def test_a_view_without_a_quorum_answers_and_says_how_old_it_is() -> None:
    with LocalCluster() as cluster:
        node = cluster["n1"]
        numbers = node.map("numbers", int)
        before = time.monotonic()
        numbers.put("a", 1)
        assert numbers.view["a"] == 1
        eventually(lambda: numbers.view.age == 0.0)
        cluster.kill("n2")
        cluster.kill("n3")
        eventually(lambda: numbers.view.age > 0)
        with pytest.raises(NoQuorum):
            numbers.get("a", timeout=0.5)
        assert numbers.view["a"] == 1 and 0 < numbers.view.age < time.monotonic() - before
        late = node.map("numbers", Any)  # the first use in this process can't wait for a quorum for ever
        assert late.view["a"] == 1 and late.view.age > 0


def test_a_stopped_cluster_ends_its_watches_and_loads_its_views_again(tmp_path: Any) -> None:
    cluster = Cluster(Config(node_id="n1", data_dir=str(tmp_path), isolation="thread", **HERE))
    numbers = cluster.map("numbers", int)
    view = numbers.view
    assert len(view) == 0
    changes = numbers.watch()
    numbers.put("a", 1)
    assert view["a"] == 1
    cluster.stop()
    assert [type(change) for change in changes] == [Snapshot, Put]
    cluster.start()
    try:
        assert view["a"] == 1 and numbers.get("a") == 1
        numbers.put("a", 2)
        assert view["a"] == 2
    finally:
        cluster.stop()


def test_maps_and_locks_continue_when_a_failed_cluster_starts_again(tmp_path: Any) -> None:
    cluster = Cluster(Config(node_id="n1", data_dir=str(tmp_path), isolation="thread", **HERE))
    numbers, lock = cluster.map("numbers", int), cluster.lock("l", wait=20)

    def use(number: int) -> None:
        with lock:
            numbers.put("a", number, timeout=5)
            assert numbers.view["a"] == number

    try:
        cluster.start()
        use(1)
        cluster.ref.stop()  # as after a full disk
        cluster.start()
        assert numbers.view["a"] == 1
        use(2)
        cluster.stop()
        for late in (lambda: numbers.view["a"], lock.__enter__):  # another thread does not know that the cluster is stopped
            with pytest.raises((CoterieError, pykka.ActorDeadError), match="stopped"):
                late()
        cluster.start()
        assert numbers.view["a"] == 2
        use(3)
    finally:
        cluster.stop()


def test_a_thread_that_uses_a_map_while_another_one_starts_the_cluster_keeps_its_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, opened = Cluster(node_id="n1"), LightFuture()
    other = threading.Thread(target=lambda: opened.set(cluster.map("numbers").watch()), daemon=True)
    cluster.map("flags")  # the start closes maps only if there are some
    close = Maps.close

    def closing(maps: Maps[Any]) -> None:
        if other.ident is None:
            other.start()
            other.join(0.5)
        close(maps)

    monkeypatch.setattr(Maps, "close", closing)
    with in_memory(cluster), cluster:
        watch = opened.get(timeout=20)
        assert isinstance(watch.get(timeout=20), Snapshot)
        assert not watch.closed


def test_async_maps_and_locks_continue_when_a_failed_cluster_starts_again(tmp_path: Any) -> None:
    async def story() -> None:
        cluster = AsyncCluster(Config(node_id="n1", data_dir=str(tmp_path), isolation="thread", **HERE))
        numbers = cluster.map("numbers", int)
        await cluster.start()
        try:
            for number in range(2):
                async with cluster.lock("l", wait=20):
                    await numbers.put("a", number, timeout=5)
                    assert (await numbers.view())["a"] == number
                if not number:
                    await asyncio.to_thread(cluster.ref.stop)
                    await cluster.start()
        finally:
            await cluster.stop()

    asyncio.run(story())


def test_a_watch_ends_with_its_cluster_although_its_reader_is_too_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.sdk.shared.views.MAX_WAITING", 3)
    cluster = Cluster(node_id="n1")
    with in_memory(cluster):
        with cluster:
            numbers = cluster.map("numbers", int)
            assert len(numbers.view) == 0
            behind = numbers.watch()
            for number in range(5):
                numbers.put("a", number)
        for changes, count in ((behind, 3), (numbers.watch(), 0)):
            seen: list[Any] = []
            reader = threading.Thread(target=lambda changes=changes, seen=seen: seen.extend(changes), daemon=True)
            reader.start()
            reader.join(20)
            assert (reader.is_alive(), len(seen)) == (False, count)


def test_asyncio_has_the_same_maps() -> None:
    async def story() -> None:
        async with AsyncCluster(Config(node_id="n1", in_memory=True, isolation="thread", **HERE)) as cluster:
            flags = cluster.map("flags", Flag)
            assert await flags.get("a", 7) == 7
            view = await flags.view()
            changes = flags.watch()
            revision = await flags.put("a", Flag(True), if_revision=0)
            assert view["a"] == Flag(True) and await flags.view() is view
            with pytest.raises(RevisionConflict):
                await flags.put("a", Flag(True), if_revision=0)
            entry = await flags.entry("a")
            assert entry is not None and entry.revision == revision
            assert await flags.keys() == ["a"] and await flags.items() == [("a", Flag(True))]
            assert isinstance(await anext(changes), Snapshot)
            await asyncio.gather(*(flags.put(str(number), Flag(False)) for number in range(100)))
            assert len(view) == 101
            assert {(await anext(changes)).key for _ in range(100)} == {str(number) for number in range(100)}  # type: ignore[union-attr]
            assert await flags.delete("a") and "a" not in view
            changes.close()

    asyncio.run(story())

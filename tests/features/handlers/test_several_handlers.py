"""A node delivers to several handlers, each at its own position: once on the node, or once in each process."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, Config, HandlerActor, InvalidRequest, NotDelivered, ReplicationGap
from tests.support.processes.services import Service, handled, kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

ANY = "127.0.0.1:0"


class Recorder(HandlerActor):
    """Remembers the records, and fails while `broken` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[bytes] = []
        self.broken = False

    def handle_sync(self, topic: str, data: bytes) -> None:
        if self.broken:
            raise ValueError("broken")
        self.records.append(data)


class Billing(Recorder):
    handler_name = "billing"


class View(Recorder):
    each = "process"
    start_at = "oldest"


@pytest.fixture(params=["thread", "process"])
def settings(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    fixed = {"node_id": "n1", "in_memory": True, "bootstrap": True, "raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY}
    return fixed | {"data_dir": str(tmp_path / "n1"), "isolation": request.param, "repl_retry": 0.05, "repl_attempts": 0}


@pytest.fixture
def start() -> Iterator[Callable[[type[HandlerActor]], Any]]:
    """A function that starts a handler actor. All are stopped after the test."""
    refs: list[Any] = []
    yield lambda kind: refs.append(kind.start()) or refs[-1]
    for ref in refs:
        ref.stop()


def has(handler: Any, *records: bytes) -> bool:
    return eventually(lambda: handler.actor.records == list(records), f"{handler} has {records}, not {handler.actor.records}")


def test_each_name_has_its_own_position_also_after_a_restart(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    main, billing = start(Recorder), start(Billing)
    with Cluster(Config(**settings), [main, billing]) as cluster:
        cluster.publish("orders", b"1", acks="all")
        assert has(main, b"1") and has(billing, b"1")
        billing.actor.broken = True
        with pytest.raises(NotDelivered):
            cluster.publish("orders", b"2", acks="all", timeout=3.0)
        assert has(main, b"1", b"2") and has(billing, b"1")
        eventually(lambda: any("billing" in warning for warning in cluster.status().warnings))
    main, billing = start(Recorder), start(Billing)
    with Cluster(Config(**settings), main) as cluster:
        cluster.publish("orders", b"3")
        assert has(main, b"3")
        cluster.register(billing)
        assert has(billing, b"2", b"3")


def test_a_new_handler_begins_now_or_at_the_oldest_record(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    with Cluster(Config(**settings)) as cluster:
        cluster.publish_many("orders", [b"1", b"2", b"3"])
        view, news, named = start(View), start(Recorder), start(Recorder)
        cluster.register(view)
        cluster.register(news, each="process", start_at="now")
        cluster.register(named, name="audit", start_at="oldest")
        assert has(view, b"1", b"2", b"3") and has(named, b"1", b"2", b"3")
        cluster.publish("orders", b"4")
        assert has(view, b"1", b"2", b"3", b"4") and has(news, b"4") and has(named, b"1", b"2", b"3", b"4")


def test_a_view_learns_that_its_first_records_are_gone(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    with Cluster(Config(**settings, retain_records=1), start(Recorder)) as cluster, cluster.events() as events:
        for data in (b"1", b"2", b"3"):
            cluster.publish("orders", data, acks="all")
        eventually(lambda: cluster.status().topics[0].retained_from == 3)
        view = start(View)
        cluster.register(view)
        assert has(view, b"3")
        gap = next(event for event in events if isinstance(event, ReplicationGap))
        assert (gap.topic, gap.first_missing, gap.last_missing) == ("orders", 1, 2)


class Prices:
    """A view that is a plain object."""

    each = "process"

    def __init__(self) -> None:
        self.records: list[bytes] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.records.append(data)


class Stock(Prices):
    """Another view."""


def test_views_of_different_classes_do_not_replace_each_other(settings: dict[str, Any]) -> None:
    prices, stock = Prices(), Stock()
    with Cluster(Config(**settings), [prices, stock]) as cluster:
        cluster.publish("orders", b"1")
        eventually(lambda: prices.records == stock.records == [b"1"], "both views have the record")


def test_a_view_never_holds_up_publishers(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    view = start(View)
    with Cluster(Config(**settings, repl_window=2), view) as cluster:
        view.actor.broken = True
        for _ in range(10):
            cluster.publish("orders", b"x", acks="all")


def test_the_status_names_a_handler_that_has_ended(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    billing = start(Billing)
    with Cluster(Config(**settings), billing) as cluster:
        billing.stop()
        cluster.publish("orders", b"1", acks="all")
        eventually(lambda: any("the handler 'billing' has ended on n1" in warning for warning in cluster.status().warnings))


def test_wrong_values_are_refused(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    with Cluster(Config(**settings)) as cluster:
        for wrong in ({"each": "thread"}, {"start_at": "yesterday"}, {"name": 7.5}):
            with pytest.raises(InvalidRequest, match=f"{next(iter(wrong))}="):
                cluster.register(start(Recorder), **wrong)  # type: ignore[arg-type]


class Unfinished(HandlerActor):
    def __init__(self) -> None:
        raise KeyError("no database")


class Concurrent(HandlerActor):
    """Fails like code that runs several tasks."""

    strict = False

    def handle_sync(self, topic: str, data: bytes) -> None:
        raise ExceptionGroup("two tasks failed", [ValueError("a"), KeyError("b")])


def test_a_handler_that_cannot_start_fails_the_start(settings: dict[str, Any]) -> None:
    with pytest.raises(KeyError, match="no database"):
        Cluster(Config(**settings), Unfinished).start()


def test_a_group_of_errors_becomes_a_dead_letter(settings: dict[str, Any]) -> None:
    with Cluster(Config(**settings | {"repl_attempts": 1}), Concurrent) as cluster:
        cluster.publish("orders", b"1")
        (letter,) = eventually(lambda: cluster.dead_letters().letters)
        assert letter.reason.startswith("ExceptionGroup: two tasks failed")


VIEW = """[setattr(App, "each", "process"), setattr(App, "start_at", "oldest"), cluster.start()] and 0"""


def test_a_view_gets_what_was_published_before_it_reached_the_next_node(tmp_path: Path) -> None:
    view, other = Service(tmp_path / "n1"), Service(tmp_path / "n1")
    try:
        view('[setattr(App, "each", "process"), cluster.start()] and 0')
        other("cluster.publish('old', b'1').seq")
        eventually(lambda: len(handled(tmp_path / "n1")) == 2)
        view.process.send_signal(signal.SIGSTOP)
        kill_node(tmp_path / "n1")
        assert other("[cluster.publish(topic, b'2', message_id=topic, timeout=60).seq for topic in ('old', 'new')]") == [2, 1]
        view.process.send_signal(signal.SIGCONT)

        def seen() -> list[list[str]]:
            return sorted([topic, seq] for pid, topic, seq, _ in handled(tmp_path / "n1") if pid == str(view.process.pid))

        eventually(lambda: seen() == [["new", "1"], ["old", "1"], ["old", "2"]])
    finally:
        for process in (view, other):
            process("cluster.stop()")
            process.kill()


def test_positions_survive_a_disk_that_is_full_for_a_while(settings: dict[str, Any], start: Callable[..., Any]) -> None:
    file = Path(settings["data_dir"], "handlers.jsonl")
    with Cluster(Config(**settings), start(Recorder)) as cluster:
        billing = start(Billing)
        cluster.register(billing)
        cluster.publish("orders", b"1", acks="all")
        eventually(file.exists)
        file.unlink()
        file.mkdir()  # so that writing to it fails
        cluster.publish("orders", b"2", acks="all")
        time.sleep(1.5)  # the node stores positions once a second
        file.rmdir()
        eventually(file.exists)
        cluster.publish("orders", b"3", acks="all")
        assert has(billing, b"1", b"2", b"3")


def test_every_process_has_its_view(tmp_path: Path) -> None:
    processes = [Service(tmp_path / "n1") for _ in range(2)]
    try:
        processes[0](VIEW)
        processes[0]("cluster.publish_many('t', [b'1', b'2']).count")
        processes[1](VIEW)
        processes[1]("cluster.publish('t', b'3').seq")
        eventually(lambda: len(handled(tmp_path / "n1")) == 6)
        for process in processes:
            assert [data for pid, *_, data in handled(tmp_path / "n1") if pid == str(process.process.pid)] == ["1", "2", "3"]
    finally:
        for process in processes:
            process("cluster.stop()")
            process.kill()


SLOW_VIEW = """
class SlowView(HandlerActor):
    each = "process"

    def __init__(self):
        super().__init__()
        time.sleep(0.2)  # it connects to a database, for example

    def handle_sync(self, topic, data):
        arrived[data].set()

arrived = {b"1": threading.Event(), b"2": threading.Event()}
cluster = Cluster(Config(**settings()), SlowView).start()
cluster.publish("t", b"1", timeout=60)
"""


def test_the_view_of_a_forked_child_gets_the_first_record_of_that_child(tmp_path: Path) -> None:
    parent = Service(tmp_path / "n1")
    try:
        parent(f"exec({SLOW_VIEW!r}, globals())")
        assert parent("in_child(lambda: cluster.start().publish('t', b'2') and arrived[b'2'].wait(20))") is True
    finally:
        parent("cluster.stop()")
        parent.kill()


ORDERS = """
class Orders:
    each = "process"
    start_at = "oldest"
    known = []

    def handle_sync(self, topic, data):
        self.known.append(data)
        arrived[data].set()

def known_after(topic, data):
    cluster.publish(topic, data, timeout=60)
    arrived[data].wait(60)
    return Orders.known

arrived = {data: threading.Event() for data in (b"1", b"2")}
cluster = Cluster(Config(**settings()), Orders())
known_after("t", b"1")
cluster.ref.handlers()[0].ask("wait", timeout=60)  # until the handler has returned
"""


def test_a_view_that_a_forked_child_inherits_continues_at_its_position(tmp_path: Path) -> None:
    """As with `gunicorn --preload`, if the application uses the cluster while it is imported."""
    parent = Service(tmp_path / "n1")
    try:
        parent(f"exec({ORDERS!r}, globals())")
        assert parent("in_child(lambda: known_after('t', b'2'))") == [b"1", b"2"]
    finally:
        parent("cluster.stop()")
        parent.kill()

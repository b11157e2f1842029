"""Every request, reply, error and event is the same, whether the node runs in a thread or in a process of its own."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from coterie import (
    Cluster,
    Config,
    HandlerActor,
    HandlerFailed,
    InvalidRequest,
    LeaderChanged,
    NotDelivered,
    PayloadTooLarge,
    Published,
    PublishedMany,
    UnknownMember,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.smoke, pytest.mark.usefixtures("forked_nodes")]

ANY = "127.0.0.1:0"
SHORT = 3.0  # seconds; enough to publish a record on a busy machine


class Shop(HandlerActor):
    """Handles everything. Its state consists of commands."""

    strict = False

    def __init__(self) -> None:
        super().__init__()
        self.records: list[tuple[str, bytes, int, dict[str, str] | None]] = []
        self.letters: list[Any] = []
        self.stock: list[bytes] = []
        self.released = threading.Event()

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        if data == b"slow":
            assert self.released.wait(60)
        if data == b"bad":
            raise KeyError("no such order")
        self.records.append((topic, data, record.seq, record.headers))

    def handle_dead_letter(self, letter: Any) -> None:
        self.letters.append(letter)

    def handle_write(self, op: str, request: bytes, term: int = 0) -> bytes:
        if op == "fail":
            raise ValueError("out of stock")
        return b"%s in term %d" % (request, term)

    def handle_read(self, op: str, request: bytes) -> bytes:
        return b",".join(self.stock)

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        if op == "fail":
            raise ValueError("unknown article")
        self.stock.append(data)
        return b"%d" % len(self.stock)

    def handle_snapshot(self) -> Iterator[bytes]:
        yield from self.stock

    def handle_restore(self, chunks: Iterator[bytes]) -> None:
        self.stock = list(chunks)


@pytest.fixture(scope="module", params=["thread", "process"])
def settings(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return {
        "node_id": "n1",
        "bootstrap": True,
        "raft_addr": ANY,
        "mem_bind": ANY,
        "mgmt_addr": ANY,
        "isolation": request.param,
        "data_dir": str(tmp_path_factory.mktemp("node")),
        "repl_attempts": 2,
        "repl_retry": 0.05,
        "command_snapshot_every": 5,
    }


@pytest.fixture(scope="module")
def shop(settings: dict[str, Any]) -> Iterator[Any]:
    ref = Shop.start()
    yield ref
    ref.stop()


@pytest.fixture(scope="module")
def leaders(settings: dict[str, Any]) -> list[Any]:
    return []


@pytest.fixture(scope="module")
def cluster(settings: dict[str, Any], shop: Any, leaders: list[Any]) -> Iterator[Cluster]:
    with Cluster(Config(**settings, on_leader_change=leaders.append), shop) as cluster:
        yield cluster


def test_records_arrive_with_their_headers(cluster: Cluster, shop: Any) -> None:
    first = cluster.publish("orders", b"1", headers={"a": "b"}, acks="all")
    assert isinstance(first, Published) and (first.topic, first.seq) == ("orders", 1)
    many = cluster.publish_many("orders", [b"2", b"3"])
    assert isinstance(many, PublishedMany) and (many.first_seq, many.last_seq) == (2, 3)
    eventually(lambda: len(shop.actor.records) == 3)
    assert shop.actor.records[0] == ("orders", b"1", 1, {"a": "b"})


def test_a_message_id_is_published_once(cluster: Cluster) -> None:
    assert cluster.publish("once", b"x", message_id="m") == cluster.publish("once", b"x", message_id="m")


def test_many_publishes_in_flight_stay_in_order(cluster: Cluster) -> None:
    from coterie import Publish

    futures = [cluster.ref.ask(Publish("flight", b"%d" % number, timeout=60.0), block=False) for number in range(2000)]
    assert [future.get(timeout=60).seq for future in futures] == list(range(1, 2001))


def test_writes_and_reads_reach_the_handler(cluster: Cluster) -> None:
    assert cluster.write("buy", b"1").startswith(b"1 in term ")
    for consistency in (None, "linearizable", "lease", "local"):
        assert isinstance(cluster.read("stock", consistency=consistency), bytes)  # type: ignore[arg-type]


def test_commands_are_applied_once(cluster: Cluster) -> None:
    result = cluster.apply("add", b"pen", session="s", number=1)
    assert cluster.apply("add", b"pen", session="s", number=1) == result


def test_errors_have_the_same_type_and_text(cluster: Cluster) -> None:
    with pytest.raises(HandlerFailed, match=r"^handle_write\('fail'\) raised ValueError: out of stock$"):
        cluster.write("fail")
    with pytest.raises(HandlerFailed, match=r"^handle_apply\('fail'\) raised ValueError: unknown article$"):
        cluster.apply("fail")
    with pytest.raises(InvalidRequest, match="topic=''"):
        cluster.publish("", b"")
    with pytest.raises(InvalidRequest, match="can't be encoded as JSON"):
        cluster.publish("t", object())
    with pytest.raises(PayloadTooLarge):
        cluster.publish("t", bytes(2 << 20))
    with pytest.raises(UnknownMember):
        cluster.leave("n9")
    with pytest.raises(InvalidRequest, match="capacity"):
        cluster.events(capacity=0)
    with pytest.raises(InvalidRequest, match="not a running HandlerActor"):
        cluster.register("handler")


def test_a_record_that_fails_becomes_a_dead_letter(cluster: Cluster, shop: Any) -> None:
    cluster.publish("letters", b"bad")
    eventually(lambda: shop.actor.letters)
    (letter,) = shop.actor.letters
    assert (letter.topic, letter.data, letter.reason) == ("letters", b"bad", "KeyError: 'no such order'")
    eventually(lambda: cluster.dead_letters().letters == (letter,))
    assert cluster.requeue(letter.letter).seq == 2


def test_acks_of_all_members_name_the_missing_ones(cluster: Cluster, shop: Any) -> None:
    with pytest.raises(NotDelivered) as caught:
        cluster.publish("stuck", b"slow", acks="all", timeout=SHORT)
    shop.actor.released.set()
    assert (caught.value.topic, caught.value.seq, caught.value.missing) == ("stuck", 1, ("n1",))


def test_the_metrics_show_a_handler_that_does_not_return(cluster: Cluster, shop: Any) -> None:
    def age() -> float:
        text = httpx.get(f"http://{cluster.ref.addresses()['http']}/metrics", timeout=30).text
        return float(text.partition('coterie_inbox_age_seconds{concern="handler"} ')[2].partition("\n")[0] or 0)  # it is absent at first

    shop.actor.released.clear()
    cluster.publish("metrics", b"slow")
    try:
        eventually(lambda: age() > 1, "the handler seems to hang", within=20)
    finally:
        shop.actor.released.set()
    eventually(lambda: age() < 1, "the handler answers again", within=20)


def test_the_status_has_members_and_topics(cluster: Cluster) -> None:
    cluster.publish("seen", b"1", acks="all")
    status = cluster.status()
    assert (status.healthy, status.leader_id, [member.id for member in status.members]) == (True, "n1", ["n1"])
    eventually(lambda: ("seen", 1, 1) in [(topic.topic, topic.seq, topic.delivered) for topic in cluster.status().topics])
    assert set(cluster.ref.addresses()) == {"raft", "gossip", "mgmt", "http", "grpc"}
    assert cluster.ref.failure() is None


def test_topics_can_be_limited_and_deleted(cluster: Cluster) -> None:
    cluster.set_retention("limited", records=1)
    cluster.publish("deleted", b"1")
    cluster.delete_topics("deleted")
    assert cluster.publish("deleted", b"2").seq == 2


def test_events_begin_with_the_leader(cluster: Cluster, leaders: list[Any]) -> None:
    with cluster.events() as events:
        first = events.get(timeout=60)
    assert isinstance(first, LeaderChanged) and first.current and first.leader_id == "n1"
    assert eventually(lambda: leaders)[-1].id == "n1"


def test_a_stream_of_events_ends_with_the_cluster(settings: dict[str, Any], cluster: Cluster, shop: Any) -> None:
    """Also: the state of the handler returns from its snapshot, and all commands after it."""
    for number in range(7):
        cluster.apply("add", b"%d" % number)
    expected = cluster.read("stock")
    events = cluster.events()
    ended = threading.Event()
    threading.Thread(target=lambda: (list(events), ended.set()), daemon=True).start()
    cluster.stop()
    assert ended.wait(60)
    another = Shop.start()
    with Cluster(Config(**settings), another) as again:
        eventually(lambda: again.read("stock", consistency="linearizable") == expected)
    another.stop()

"""A message id stands for one record: a retry adds none, and other data is refused."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from coterie import ClusterActor, IdConflict, Publish, Record, RejectRecord
from coterie.testing import LocalCluster
from tests.support.hostile.attacked_cluster import call
from tests.support.waiting import eventually

OTHERS = 70_000  # an earlier version forgot the first id after 65,536 others
AT_ONCE = 10_000


@dataclass
class Order:
    items: list[str]
    cents: int = 0


class Shop(ClusterActor[int]):
    def announce(self, item: str) -> None:
        self.node.tell(Publish("announced", item, message_id="announcement"))


@pytest.fixture(scope="module")
def three() -> Iterator[LocalCluster]:
    with LocalCluster(3) as cluster:
        yield cluster


def letters_of(cluster: LocalCluster, topic: str) -> list:
    return [letter for letter in cluster.leader.dead_letters().letters if letter.topic == topic]


@pytest.mark.parametrize("acks", ["quorum", "leader", "all"])
def test_other_data_conflicts_on_each_node_and_takes_no_number(three: LocalCluster, acks) -> None:
    topic = f"orders.{acks}"
    first = three.leader.publish(topic, Order(["book"]), message_id="42", acks=acks, headers={"try": "1"})
    assert first.seq == 1
    for name in ("n1", "n2", "n3"):
        assert three[name].publish(topic, Order(["book"], 0), message_id="42", acks=acks, headers={"try": "2"}) == first
        for other in (Order(["pen"]), b"pen"):
            with pytest.raises(IdConflict, match="seq 1 has the same message_id"):
                three[name].publish(topic, other, message_id="42", acks=acks)
            with pytest.raises(IdConflict):
                three[name].ref.ask(Publish(topic, other, acks, "42"))
    assert three.leader.publish(topic, b"next").seq == 2
    assert three.leader.publish(f"other.{acks}", b"pen", message_id="42").seq == 1, "each topic has its own ids"


def test_the_order_of_a_dict_or_a_set_is_no_conflict(three: LocalCluster) -> None:
    first = three.leader.publish("sets", {"a": {0, 8}, "b": 1}, message_id="1")
    assert three.leader.publish("sets", {"b": 1, "a": {8, 0}}, message_id="1") == first


def test_http_compares_the_bytes(three: LocalCluster) -> None:
    three.leader.publish("http", b"42", message_id="1")
    address = three.leader.ref.addresses()["http"]
    status, text = call(address, "POST", "/publish", {"topic": "http", "data": "NDI=", "messageId": "1"})
    assert (status, json.loads(text)["seq"]) == (200, 1)
    status, text = call(address, "POST", "/publish", {"topic": "http", "data": "NDM=", "messageId": "1"})
    assert status == 409 and b"same message_id" in text


def test_a_function_may_repeat_an_id_only_in_a_later_attempt_of_its_record(three: LocalCluster) -> None:
    node, seen = three.leader, []

    @node.on("stamps.in", each="node", name="stamp")
    def stamp(number: int, record: Record) -> None:
        node.publish("stamps.out", [number, record.attempt], message_id="fixed")
        if record.attempt == 1:
            raise OSError("after the publish")

    @node.on("stamps.out", each="node", name="read stamps")
    def read(value: list[int], record: Record) -> None:
        seen.append((value, record.headers))

    node.publish("stamps.in", 1)
    node.publish("stamps.in", 2)
    (letter,) = eventually(lambda: letters_of(three, "stamps.in"), "the second record is a dead letter")
    assert (letter.seq, letter.attempts) == (2, 1) and letter.reason.startswith("IdConflict")
    assert eventually(lambda: seen, "the first record arrives") == [([1, 1], None)]


def test_a_requeued_record_repeats_its_ids_as_a_later_attempt(three: LocalCluster) -> None:
    node, attempts = three.leader, []

    @node.on("receipts.in", each="node", name="receipts")
    def stamp(number: int) -> None:
        attempts.append(number)
        node.publish("receipts.out", len(attempts), message_id="receipt")
        if len(attempts) < 3:
            raise RejectRecord("a bad deploy")

    def newest_letter() -> int:
        return max(letter.letter for letter in letters_of(three, "receipts.in"))

    node.publish("receipts.in", 1, acks="all")
    for count in (1, 2):
        eventually(lambda count=count: len(letters_of(three, "receipts.in")) == count, "the record is a dead letter")
        node.requeue(newest_letter())
    node.publish("receipts.in", 2, acks="all")
    eventually(lambda: any(letter.seq == 4 for letter in letters_of(three, "receipts.in")), "another record conflicts")
    reasons = {letter.seq: letter.reason.partition(":")[0] for letter in letters_of(three, "receipts.in")}
    assert reasons == {1: "RejectRecord", 2: "RejectRecord", 4: "IdConflict"}


def test_a_conflict_without_a_caller_becomes_a_letter_that_can_be_requeued(three: LocalCluster) -> None:
    node, seen = three.leader, []

    @node.on("announced", each="node", name="announced")
    def note(item: str) -> None:
        seen.append(item)

    @node.on("to announce", each="node", name="to announce")
    def announce(item: str) -> None:
        node.ref.tell(Publish("announced", item, message_id="announcement"))

    node.register(Shop, name="shop", each="cluster")
    for item in ("book", "book", "pen"):
        node.actor_named("shop", Shop).ask(Shop.announce, item)
    eventually(lambda: letters_of(three, "announced"), "the actor's record is a dead letter")
    node.publish("to announce", "ink")
    eventually(lambda: len(letters_of(three, "announced")) >= 2, "the function's record is a dead letter")
    letters = sorted(letters_of(three, "announced"), key=lambda letter: letter.letter)
    assert [(letter.data, letter.reason[:10]) for letter in letters] == [(b'"pen"', "IdConflict"), (b'"ink"', "IdConflict")]
    node.requeue(letters[0].letter)
    eventually(lambda: seen == ["book", "pen"], "the requeued record arrives")


@pytest.mark.long
def test_a_retry_is_deduplicated_after_70000_other_publishes() -> None:
    with LocalCluster(1, repl_window=AT_ONCE) as cluster:
        node = cluster["n1"]
        first = node.publish("orders", b"pay", message_id="pay-1")
        for begin in range(0, OTHERS, AT_ONCE):
            ids = (f"other-{number}" for number in range(begin, begin + AT_ONCE))
            asked = [node.ref.ask(Publish("other", b"x", message_id=message_id, timeout=60.0), block=False) for message_id in ids]
            for future in asked:
                future.get(timeout=60.0)
        assert node.publish("orders", b"pay", message_id="pay-1") == first
        assert {topic.topic: topic.seq for topic in node.status().topics} == {"orders": 1, "other": OTHERS}

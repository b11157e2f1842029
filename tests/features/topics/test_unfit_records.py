"""A record that doesn't fit a topic function waits, or becomes an open letter."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pykka
import pytest

from coterie import Cluster, DeadLetter, InvalidRequest
from coterie.actors.delivery.dead_letters import write_letter
from tests.support.processes.services import ANY
from tests.support.waiting import eventually

WAIT = 20
SETTINGS: dict[str, Any] = {
    "node_id": "n1",
    "in_memory": True,
    "bootstrap": True,
    "raft_addr": ANY,
    "mem_bind": ANY,
    "mgmt_addr": ANY,
    "repl_retry": 0.05,
}


@dataclass
class Order:
    number: int


@dataclass
class Refund:
    number: int


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(data_dir=tmp_path_factory.mktemp("n1"), repl_attempts=2, **SETTINGS) as started:
        yield started


def deploy(cluster: Cluster, name: str, kind: object, **options: Any) -> queue.Queue[object]:
    """Run a function on the topic with its own name. Returns what that function gets."""
    got = queue.Queue[object]()
    cluster.on(name, name=name, type=kind, **{"each": "cluster"} | options)(lambda value: got.put(value))  # noqa: PLW0108
    return got


def warnings_about(cluster: Cluster, name: str) -> list[str]:
    return [each for each in cluster.status().warnings if f"the topic function {name!r} has dead letters" in each]


def waits_after_its_attempts(cluster: Cluster, topic: str) -> Any:
    return eventually(lambda: [row for row in cluster.status().failing if row.topic == topic and row.attempts > 2])[0]


@pytest.mark.parametrize("each", ["cluster", "node", "process"])
def test_the_letter_of_another_class_outlasts_its_copy_and_is_requeued_once(cluster: Cluster, each: str) -> None:
    name = f"books-{each}"
    got = deploy(cluster, name, Order, each=each)
    headers = {str(number): "" for number in range(64)}
    cluster.publish(name, Refund(1), headers=headers)
    cluster.publish(name, Order(2))
    assert got.get(timeout=WAIT) == Order(2)
    cluster.delete_topics("dead-letters")
    (letter,) = cluster.dead_letters(name).letters
    assert (letter.fate, letter.handler, letter.headers) == ("open", name, headers)
    assert "its class is 'Refund'" in letter.reason
    assert len(warnings_about(cluster, name)) == 1

    got = deploy(cluster, name, Order | Refund, each=each)
    assert cluster.requeue(letter.letter).seq == 3
    assert got.get(timeout=WAIT) == Refund(1)
    assert cluster.actor_operator(name).requeue()["requeued"] == 0
    assert warnings_about(cluster, name) == []


def test_a_requeue_closes_a_letter_whose_copy_a_process_of_the_previous_release_has_written(cluster: Cluster) -> None:
    copy = write_letter("dead-letters", DeadLetter(0, 0.0, "both", 1, 1, 0.0, "n2", 1, "unfit", b"1", {}, "both"))
    number = cluster.ref.ask(copy).seq
    got = deploy(cluster, "both", Order)
    cluster.publish_many("both", [1, Order(2)])
    assert got.get(timeout=WAIT) == Order(2)
    assert len(warnings_about(cluster, "both")) == 1

    got = deploy(cluster, "both", int)
    cluster.requeue(number)
    assert got.get(timeout=WAIT) == 1
    assert cluster.actor_operator("both").letters()["letters"] == []


def test_an_operator_closes_all_letters_of_a_function(cluster: Cluster) -> None:
    got, operator = deploy(cluster, "bulk", Order), cluster.actor_operator("bulk")
    cluster.publish_many("bulk", [Refund(1), b"no JSON", Refund(3), Order(4)])
    assert got.get(timeout=WAIT) == Order(4)
    assert [each["seq"] for each in operator.letters()["letters"]] == [1, 2, 3]

    got = deploy(cluster, "bulk", dict)
    assert operator.requeue(method="Refund")["requeued"] == 2
    assert [got.get(timeout=WAIT) for _ in range(2)] == [{"number": 1}, {"number": 3}]
    assert operator.dismiss()["count"] == 1
    assert [each.fate for each in cluster.dead_letters("bulk").letters] == ["requeued", "dismissed", "requeued"]
    assert warnings_about(cluster, "bulk") == []


def test_with_wait_an_unfit_record_keeps_its_place_until_a_deploy(cluster: Cluster) -> None:
    before = deploy(cluster, "waiting", Order, unfit="wait")
    cluster.publish_many("waiting", [Refund(1), Order(2)])
    assert "its class is 'Refund'" in waits_after_its_attempts(cluster, "waiting").error
    got = deploy(cluster, "waiting", Order | Refund)
    assert [got.get(timeout=WAIT) for _ in range(2)] == [Refund(1), Order(2)]
    assert before.empty() and not cluster.dead_letters("waiting").letters


def test_a_running_actor_takes_the_option_too(cluster: Cluster) -> None:
    class Books(pykka.ThreadingActor):
        def on_receive(self, message: Order) -> None: ...

    actor = Books.start()
    try:
        cluster.register(actor, name="strict", topics="strict", type=Order, unfit="wait")
        cluster.register(actor, name="lenient", topics="strict", type=Order)
        cluster.publish("strict", Refund(1))
        assert waits_after_its_attempts(cluster, "strict").node == "n1/strict"
        assert [each.handler for each in eventually(lambda: cluster.dead_letters("strict").letters)] == ["lenient"]
    finally:
        actor.stop()


def test_records_wait_for_a_function_with_a_broken_annotation(cluster: Cluster) -> None:
    got = queue.Queue[object]()

    @cluster.on("broken", each="cluster", name="broken")
    def book(order: Missing) -> None:  # type: ignore[name-defined]  # noqa: F821
        got.put(order)

    cluster.publish("broken", Order(1))
    assert "Missing" in waits_after_its_attempts(cluster, "broken").error
    cluster.on("broken", each="cluster", name="broken", type=Order)(book)
    assert got.get(timeout=WAIT) == Order(1)
    assert not cluster.dead_letters("broken").letters


def test_without_strict_a_broken_annotation_leaves_an_open_letter(cluster: Cluster) -> None:
    @cluster.on("lenient.broken", each="cluster", name="lenient.broken", strict=False)
    def book(order: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    cluster.publish("lenient.broken", Order(1), acks="all")
    assert [(each.attempts, each.fate) for each in eventually(lambda: cluster.dead_letters("lenient.broken").letters)] == [(2, "open")]


def test_a_wrong_value_of_the_option_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="unfit='drop': use 'wait' or 'letter'"):
        deploy(Cluster(node_id="n1"), "wrong", Order, unfit="drop")

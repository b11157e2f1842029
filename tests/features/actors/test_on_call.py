"""The reads and buttons of the status page tell an operator what has gone wrong."""

import asyncio
import threading

import pytest

from coterie import AsyncClusterActor, ClusterActor, RejectRecord
from coterie.node.operations.actor_calls import call
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
GATE = threading.Event()
DOWN: set[str] = set()


def bank(key: str) -> None:
    if key in DOWN:
        raise ConnectionError(f"no answer for {key}")


class Booking(ClusterActor[int]):
    def book(self, step: str) -> None:
        self.node.step("hold", int)
        self.node.step(step, bank, self.key)

    def address(self, name: str) -> None:
        if not name:
            raise KeyError("zip")

    def hang(self) -> None:
        self.node.step("wait", lambda: GATE.wait(TIMEOUT))

    def refuse(self) -> None:
        raise RejectRecord("no")


class AsyncBooking(AsyncClusterActor[int]):
    async def book(self, step: str) -> None:
        await asyncio.gather(self.node.step("hold", int), self.node.step(step, bank, self.key))


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


def send(node, route, actor, **fields):
    return node.actor_operator(actor)._run(call(route, **fields))


def test_an_older_stuck_key_is_not_blamed_for_an_outage(node):
    node.register(Booking, name="outage", each="key", backoff=600)
    node.actor_named("outage", Booking, key="a").tell(Booking.address, "")
    steps = {f"key-{number}": "charge" if number > 1 else "refund" for number in range(14)}
    DOWN.update(steps)
    for key, step in steps.items():
        node.actor_named("outage", Booking, key=key).tell(Booking.book, step)
    eventually(lambda: any(each.name == "outage" and each.stuck_keys == 15 for each in node.status().actors))
    (warning,) = eventually(lambda: [each for each in node.status().warnings if "'outage' has stuck keys (15)" in each])
    assert "its error: ConnectionError" in warning
    groups = [(each["cause"], each["step"], each["count"]) for each in send(node, "actor-errors", "outage")["groups"]]
    assert groups == [("ConnectionError", "charge", 12), ("ConnectionError", "refund", 2), ("KeyError", None, 1)]
    calls = send(node, "actor-calls", "outage")["calls"]
    assert {each["key"]: each["failedStep"] for each in calls} == steps | {"a": None}


def test_a_step_that_runs_as_a_task_is_counted_with_the_error_of_its_function(node):
    pay = node.task(name="pay")(bank)

    class Payout(ClusterActor[None]):
        def send(self) -> None:
            self.node.step("pay", pay, self.key)

    node.register(Payout, name="payout", each="key", backoff=600, history="1h")
    DOWN.add("owner")
    node.actor_named("payout", Payout, key="owner").tell(Payout.send)
    (group,) = eventually(lambda: send(node, "actor-errors", "payout")["groups"])
    assert (group["cause"], group["step"]) == ("ConnectionError", "pay")
    assert group["keys"][0]["reason"].startswith("ConnectionError: no answer for owner")


@pytest.mark.parametrize("cls", [Booking, AsyncBooking])
def test_the_history_names_the_error_of_a_step(node, cls):
    name = cls.__name__
    DOWN.add(name)
    node.register(cls, name=name, each="key", backoff=0.05, history="1h")
    node.actor_named(name, cls, key=name).tell(cls.book, "charge")
    eventually(lambda: any(step.get("error") for each in send(node, "actor-calls", name)["calls"] for step in each["steps"]))
    DOWN.remove(name)
    (record,) = eventually(lambda: send(node, "actor-history", name)["records"])
    errors = {each["error"] for each in record["attempts"] + record["steps"] if each["error"]}
    assert errors == {f"ConnectionError: no answer for {name}"}


def test_cancels_show_until_their_messages_end(node):
    node.register(Booking, name="cancels", each="key")
    booking = node.actor_named("cancels", Booking, key="ada")
    booking.tell(Booking.hang)
    booking.tell(Booking.address, "Müller")
    try:
        (first,) = eventually(lambda: [each for each in send(node, "actor-calls", "cancels")["calls"] if each["steps"]])
        assert first["cancel"] is None
        assert len(send(node, "actor-calls", "cancels", contains="MÜLLER")["calls"]) == 1
        for message in send(node, "actor-key", "cancels", key="ada")["messages"]:
            send(node, "cancel-message", "cancels", key="ada", message=message["id"])
        assert send(node, "actor-calls", "cancels")["calls"][0]["cancel"] == "requested"
        second = send(node, "actor-key", "cancels", key="ada")["messages"][1]
        assert (second["cancelled"], second["method"], second["arguments"]) == (True, "address", [])
    finally:
        GATE.set()


def test_a_search_of_the_history_ignores_case(node):
    node.register(Booking, name="names", each="key", history="1h")
    for key, name in (("Özil", "Müller"), ("bob", "Miller")):
        node.actor_named("names", Booking, key=key).ask(Booking.address, name)
    for text in ("müller", "MÜLLER", "özil", 'Name="müller"', "MILL"):
        found = [each["key"] for each in send(node, "actor-history", "names", contains=text)["records"]]
        assert found == ["bob" if text == "MILL" else "Özil"]


def test_one_letter_is_dismissed(node):
    node.register(Booking, name="letters")
    for _ in range(3):
        node.actor_named("letters", Booking).tell(Booking.refuse)
    eventually(lambda: send(node, "actor-letters", "letters")["total"] == 3)
    first, second, third = (each["id"] for each in send(node, "actor-letters", "letters")["letters"])
    assert send(node, "dismiss-letters", "letters", after=second - 1, through=second, onlyListed=True)["count"] == 1
    assert [each["id"] for each in send(node, "actor-letters", "letters")["letters"]] == [first, third]

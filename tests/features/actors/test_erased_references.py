"""An erasure removes a key from the data of other actors, or counts what remains."""

from __future__ import annotations

import pytest

from coterie import ClusterActor, HandlerFailed, RejectRecord
from coterie.node.operations import actor_routes
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
ADA = "ada@example.org"
OUTAGES: list[str] = []


class NoCredit(HandlerFailed):
    pass


class Relay(ClusterActor[int]):
    def greet(self, name: str, key: str | None) -> None:
        self.node.actor_named(name, Relay, key=key).tell(Relay.take, "Goodbye, Lovelace")

    def take(self, text: str) -> None:
        if OUTAGES:
            raise RejectRecord(OUTAGES.pop())
        self.state += 1

    def forward(self, name: str) -> None:
        if self.key == ADA:
            raise NoCredit(f"{self.key} has no credit")
        self.node.actor_named(name, Relay, key="middle" if self.key == "outer" else ADA).ask(Relay.forward, name)

    def insist(self, name: str) -> None:
        try:
            self.node.actor_named(name, Relay, key="middle").ask(Relay.forward, name)
        except HandlerFailed as error:
            if OUTAGES:
                raise ConnectionError(str(error)) from None
            self.state = int(ADA in str(error))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("mentions"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture
def name(node, tmp_path):
    OUTAGES.clear()
    node.register(Relay, name=tmp_path.name, each="key", history="7d")
    return tmp_path.name


def erase(node, name):
    return node.actor_operator(name).delete(key=ADA, erase=True).get("remaining", {})


def start_mailer(node, name, key):
    node.register(Relay, name=f"{name}-mailer", history="7d", **({"each": "key"} if key else {}))
    mailer = node.actor_named(f"{name}-mailer", Relay, key=key)
    mailer.ask(Relay.take, "Hello")
    return mailer, node.actor_operator(mailer.name)


@pytest.mark.parametrize("key", ["all", None])
def test_a_waiting_message_is_counted_and_then_recorded_without_its_sender(node, name, key, monkeypatch):
    monkeypatch.setattr(actor_routes, "SWEEP_TIME", 0.0)
    monkeypatch.setattr(actor_routes, "SEARCH_STEP", 1)
    mailer, operator = start_mailer(node, name, key)
    operator.pause()
    for sender in (ADA, "bob"):
        node.actor_named(name, Relay, key=sender).ask(Relay.greet, mailer.name, key)
    assert erase(node, name)["messages"] == erase(node, name)["messages"] == 1
    operator.resume()
    eventually(lambda: len(operator.history()["records"]) == 3)
    of_bob, of_ada, _ = operator.history()["records"]
    assert of_bob["sender"]["key"] == "bob" and "Lovelace" in str(of_bob)
    assert of_ada["sender"]["erased"] and ADA not in str(of_ada) and "Lovelace" not in str(of_ada)
    assert mailer.state() == 3 and "messages" not in erase(node, name)


def test_the_letter_of_a_message_from_the_key_is_counted_until_its_requeue(node, name):
    mailer, operator = start_mailer(node, name, "all")
    OUTAGES.append("down")
    node.actor_named(name, Relay, key=ADA).ask(Relay.greet, mailer.name, "all")
    eventually(lambda: operator.history(outcome="letter")["records"])
    assert erase(node, name)["letters"] == 1
    done = clusterctl("actors", "delete", name, "--key", ADA, "--erase", "--output", "table", "--addr", node.ref.addresses()["http"])
    assert "letters: 1" in done.stderr
    operator.requeue()
    eventually(lambda: mailer.state() == 2)
    assert ADA not in str(operator.history()) and "Lovelace" not in str(operator.history())
    assert "letters" not in erase(node, name)


def assert_recorded_without_ada(mailer, operator, state):
    eventually(lambda: mailer.state() == state)
    history = operator.history()
    assert history["records"][0]["sender"]["erased"]
    assert ADA not in str(history) and "Lovelace" not in str(history)


@pytest.mark.parametrize("key", ["all", None])
@pytest.mark.parametrize("failures", [1, 2])
def test_a_requeued_message_keeps_its_first_sender(node, name, key, failures):
    mailer, operator = start_mailer(node, name, key)
    OUTAGES.extend(["down"] * failures)
    node.actor_named(name, Relay, key=ADA).ask(Relay.greet, mailer.name, key)
    for count in range(1, failures + 1):
        eventually(lambda count=count: len(operator.history(outcome="letter")["records"]) == count)
        if count == failures:
            operator.pause()
        operator.requeue()
    assert erase(node, name) == {"messages": 1}
    operator.resume()
    assert_recorded_without_ada(mailer, operator, 2)


def test_the_letter_of_a_skipped_message_is_counted_only_for_its_sender(node, name):
    mailer, operator = start_mailer(node, name, "all")
    operator.pause()
    node.actor_named(name, Relay, key=ADA).ask(Relay.greet, mailer.name, "all")
    operator.skip(key="all")
    assert erase(node, name) == {"letters": 1}
    assert "remaining" not in node.actor_operator(name).delete(key="bob", erase=True)
    operator.requeue()
    operator.resume()
    assert_recorded_without_ada(mailer, operator, 2)


def test_a_message_for_an_actor_that_does_not_exist_yet_is_counted(node, name):
    node.actor_named(name, Relay, key=ADA).ask(Relay.greet, f"{name}-mailer", "all")
    assert erase(node, name) == {"letters": 1}
    mailer, operator = start_mailer(node, name, "all")
    node.actor_operator(name).requeue()
    assert_recorded_without_ada(mailer, operator, 2)


def test_an_error_leaves_the_history_of_indirect_callers(node, name):
    with pytest.raises(HandlerFailed, match=ADA):
        node.actor_named(name, Relay, key="outer").ask(Relay.forward, name)
    operator = node.actor_operator(name)
    assert ADA in str(operator.history(key="outer"))
    assert erase(node, name)["replies"] > 0
    assert [each["key"] for each in operator.history()["records"]] == ["outer", "middle"]
    assert ADA not in str(operator.history())


def test_a_stuck_caller_loses_its_error_but_replays_its_outcome(node, name):
    node.register(Relay, name=f"{name}-stuck", each="key", history="7d", backoff=600)
    caller = node.actor_named(f"{name}-stuck", Relay, key="caller")
    operator = node.actor_operator(caller.name)
    OUTAGES.append("down")
    caller.tell(Relay.insist, name)
    eventually(lambda: ADA in str(operator.show(key="caller")))
    assert erase(node, name)["outcomes"] > 0
    assert "an operator has erased" in str(operator.show(key="caller")) and ADA not in str(operator.show(key="caller"))
    OUTAGES.clear()
    operator.retry()
    eventually(lambda: caller.state() == 1)
    assert "outcomes" not in erase(node, name)
    assert ADA not in str(operator.history())

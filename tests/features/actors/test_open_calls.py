"""Operators find the calls that run, fail or are slow, without knowing their keys."""

import threading
import time

import pytest
from rich.console import Console

from coterie import ClusterActor, HandlerFailed, InvalidRequest
from coterie.cli.tables import key_view
from coterie.node.operations.actor_calls import call
from coterie.state.durable import call_queries
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
GATE = threading.Event()


def decline(card: str) -> None:
    raise ConnectionError(card)


class Account(ClusterActor[int]):
    def pay(self, card: str) -> None:
        self.node.step("reserve", lambda: 1)
        self.node.step("charge", lambda: decline(card))

    def check(self, card: str) -> None:
        decline(card)

    def hang(self) -> None:
        self.node.step("wait", lambda: GATE.wait(TIMEOUT))

    def add(self, cents: int, work: float = 0.0) -> None:
        time.sleep(work)
        self.state += cents


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("calls"), request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


def read(node, route, actor, **query):
    return node.actor_operator(actor)._run(call(route, **query))


@pytest.mark.parametrize("key", ["ada", None])
def test_a_failed_step_is_not_running_and_has_a_traceback_without_values(node, key):
    name = f"failing-{key}"
    node.register(Account, name=name, each=key and "key", backoff=600)
    node.actor_named(name, Account, key=key).tell(Account.pay, "card-4242")
    (stuck,) = eventually(lambda: [each for each in read(node, "actor-calls", name)["calls"] if each["retryAt"]])
    assert (stuck["key"], stuck["method"], stuck["node"]) == (key, "pay", None)
    assert [(each["name"], each["condition"]) for each in stuck["steps"]] == [("reserve", "stored"), ("charge", "unfinished")]
    assert "in decline" in stuck["traceback"] and "card-4242" not in stuck["traceback"]
    if key:
        console = Console(width=200, record=True)
        console.print(key_view(read(node, "actor-key", name, key=key)))
        shown = console.export_text()
        assert "running" not in shown and "failed: ConnectionError" in shown and "next attempt (number 2) at" in shown


def test_the_oldest_calls_come_first_and_stuck_ones_hide_no_running_one(node):
    node.register(Account, name="mixed", each="key", backoff=600)
    for key in "cba":
        node.actor_named("mixed", Account, key=key).tell(Account.check, "")
        eventually(lambda key=key: any(each["traceback"] for each in read(node, "actor-calls", "mixed", key=key)["calls"]))
    node.actor_named("mixed", Account, key="slow").tell(Account.hang)
    eventually(lambda: read(node, "actor-calls", "mixed")["calls"][-1]["steps"])
    page = read(node, "actor-calls", "mixed", limit=2)
    GATE.set()
    assert ([each["key"] for each in page["calls"]], page["more"]) == (["c", "b", "slow"], True)
    assert page["calls"][-1]["steps"][0]["condition"] == "running"
    eventually(lambda: {each["method"]: each["failed"] for each in read(node, "actor-methods", "mixed")["methods"]}.get("check") == 3)
    with pytest.raises(InvalidRequest, match="limit"):
        read(node, "actor-calls", "mixed", limit=call_queries.MAX_CALLS + 1)


def test_a_history_is_searched_by_duration_error_change_and_text(node):
    def keys(**query):
        return [each["key"] for each in read(node, "actor-history", "past", **query)["records"]]

    node.register(Account, name="past", each="key", history="1h")
    node.actor_named("past", Account, key="slow").ask(Account.add, 7654321, 0.06)
    with pytest.raises(HandlerFailed):
        node.actor_named("past", Account, key="bad").ask(Account.check, "visa")
    assert keys(minDuration="50ms", method="add") == keys(changed=True) == keys(contains="7654321") == ["slow"]
    assert keys(hadError=True) == keys(contains="visa") == ["bad"]
    assert keys(minDuration=3600) == []
    with pytest.raises(InvalidRequest, match="give a duration"):
        keys(minDuration="long")


@pytest.mark.parametrize("key", ["ada", None])
@pytest.mark.parametrize("is_paused", [False, True])
def test_a_search_finds_the_mailbox_in_which_a_message_waits(node, monkeypatch, key, is_paused):
    def search(text):
        page = read(node, "actor-calls", name, contains=text)
        return [each["key"] for each in page["calls"]], page["sampled"]

    name = f"waiting-{key}-{is_paused}"
    node.register(Account, name=name, each=key and "key", backoff=600, history="1h")
    account = node.actor_named(name, Account, key=key)
    account.ask(Account.add, 1)
    if is_paused:
        node.actor_operator(name).pause()
    account.tell(Account.pay, "visa")
    account.using(message_id="order-7").tell(Account.add, 2500)
    eventually(lambda: search("order-7") == ([key], False))
    eventually(lambda: is_paused or read(node, "actor-calls", name)["calls"][0]["retryAt"])
    assert search("cents=2500") == search("visa") == ([key], False)
    assert search("order-8") == ([], False)
    monkeypatch.setattr(call_queries, "SEARCHED_MESSAGES", 1)
    assert search("order-7") == ([], True)


class Patient(ClusterActor[int]):
    def pay(self, limits: dict[str, int]) -> None:
        self.node.using(**limits).step("charge", lambda: decline("visa"))


@pytest.mark.parametrize("key", ["ada", None])
@pytest.mark.parametrize(
    ("options", "limits", "attempts_left"),
    [
        ({}, {}, None),
        ({}, {"give_up_after": 7200}, None),
        ({}, {"attempts": 3}, 2),
        ({}, {"attempts": 3, "give_up_after": 7200}, 2),
        ({"strict": False}, {}, None),
    ],
)
def test_a_stuck_call_says_when_it_gives_up(node, tmp_path, key, options, limits, attempts_left):
    name = tmp_path.name
    node.register(Patient, name=name, each=key and "key", backoff=600, **options)
    sent = time.time()
    node.actor_named(name, Patient, key=key).tell(Patient.pay, limits)
    [call] = eventually(lambda: [each for each in read(node, "actor-calls", name)["calls"] if each["retryAt"]])
    assert call["givesUp"]["attemptsLeft"] == attempts_left
    if "give_up_after" in limits:
        assert sent - 1 <= call["givesUp"]["at"] - 7200 <= time.time() + 1
    else:
        assert call["givesUp"]["at"] is None


@pytest.mark.parametrize("key", ["ada", None])
@pytest.mark.parametrize(("strict", "attempts_left"), [(True, None), (False, 9)])
def test_a_stuck_call_without_work_says_when_it_steps_aside(node, tmp_path, key, strict, attempts_left):
    name = tmp_path.name
    node.register(Account, name=name, each=key and "key", backoff=600, strict=strict)
    node.actor_named(name, Account, key=key).tell(Account.check, "visa")
    [call] = eventually(lambda: [each for each in read(node, "actor-calls", name)["calls"] if each["retryAt"]])
    assert call["givesUp"] == {"attemptsLeft": attempts_left, "at": None}

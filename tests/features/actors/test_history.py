"""Operators read what has happened to a key or a named actor."""

import json
import threading

import pytest

from coterie import AsyncClusterActor, ClusterActor, Deadlock, HandlerFailed, InvalidRequest, RejectRecord, Rows
from coterie.node.operations.actor_calls import call
from coterie.state.durable import history_queries
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
OUTAGES: list[str] = []


def mail() -> str:
    if OUTAGES:
        raise ConnectionError(OUTAGES.pop())
    return "sent"


class Account(ClusterActor[int]):
    def add(self, cents: int, note: str = "") -> int:
        if cents < 0:
            raise HandlerFailed("no debts")
        self.state += cents
        return self.state

    def bill(self) -> None:
        self.node.step("charge", lambda: "receipt-1")
        self.node.step("mail", mail)

    def bill_and_ask(self, name: str, key: str | None) -> None:
        self.bill()
        self.node.actor_named(name, Account, key=key).ask(Account.add, 1)

    def send(self, name: str, key: str) -> None:
        other = self.node.actor_named(name, Account, key=key)
        other.using(message_id=f"to-{key}").ask(Account.add, 1, self.key)
        other.tell(Account.add, 2)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(1, directory=tmp_path_factory.mktemp("history"), repl_attempts=2, request_timeout=TIMEOUT) as cluster:
        yield cluster["n1"]


@pytest.fixture
def start(node, tmp_path):
    def start(key="ada", cls=Account, **options):
        options = {"history": "7d", "backoff": 0.01} | ({"each": "key"} if key else {}) | options
        node.register(cls, name=tmp_path.name, **options)
        return node.actor_named(tmp_path.name, cls, key=key), node.actor_operator(tmp_path.name)

    OUTAGES.clear()
    return start


def records(operator, **query):
    return operator._run(call("actor-history", **{"oldestFirst": True} | query))["records"]


def fields(items, *names):
    return [tuple(each[name] for name in names) for each in items]


@pytest.mark.parametrize("key", ["ada", None])
def test_a_record_has_the_call_its_attempts_and_its_steps(start, key):
    ada, operator = start(key)
    ada.using(message_id="order-7").ask(Account.add, 5, "x" * 5000)
    OUTAGES[:] = ["still down", "down"]
    ada.ask(Account.bill)
    with pytest.raises(HandlerFailed):
        ada.ask(Account.add, -1)
    added, billed, refused = records(operator, key=key)
    assert fields([added], "key", "kind", "method", "outcome", "messageId") == [(key, "ask", "add", "succeeded", "order-7")]
    assert added["sender"]["kind"] == "process" and added["reply"]["text"] == added["state"]["text"] == "5"
    assert added["arguments"]["cut"] and added["arguments"]["text"].startswith('cents=5, note="xxx')
    assert fields(billed["attempts"], "number", "error") == [(1, "ConnectionError: down"), (2, "ConnectionError: still down"), (3, None)]
    assert fields(billed["steps"], "name", "starts", "earlier", "error") == [
        ("charge", 1, True, None),
        ("mail", 3, False, "ConnectionError: still down"),
    ]
    assert billed["steps"][0]["result"]["text"] == '"receipt-1"'
    assert billed["findings"] == ["the step 'mail' began 3 times, after ConnectionError"]
    assert fields([refused], "outcome", "error", "state") == [("failed", "HandlerFailed: no debts", None)]


def test_records_link_callers_and_callees_until_one_is_erased(start, node):
    ada, operator = start()
    ada.ask(Account.send, ada.name, "grace")
    node.actor_named(ada.name, Account, key="grace").ask(Account.send, ada.name, "linus")
    (sent,) = records(operator, key="ada")
    assert fields(sent["steps"], "kind", "key") == [("ask", "grace"), ("tell", "grace")]
    for step, state in zip(sent["steps"], "13", strict=True):
        (callee,) = records(operator, **step["link"])
        assert callee["state"]["text"] == state
        assert records(operator, **callee["sender"]["link"]) == [sent]
    eventually(lambda: len(records(operator, key="linus")) == 2)
    operator.delete(key="grace", erase=True)
    assert fields(records(operator), "key") == [("ada",), ("linus",), ("linus",)]
    assert "grace" not in str(records(operator))


def run(node, *arguments):
    done = clusterctl("actors", "history", *arguments, "--output", "table", "--addr", node.ref.addresses()["http"])
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("key", ["ada", None])
def test_without_a_history_only_repeated_and_half_done_work_is_recorded(start, node, key):
    ada, operator = start(key, history=None)
    ada.ask(Account.bill)
    assert operator.history()["records"] == [] and 'history="7d"' in operator.history()["notice"]
    OUTAGES[:] = ["secret"]
    ada.ask(Account.bill)
    (retried,) = operator.history(suspect=True)["records"]
    assert retried["findings"] == ["the step 'mail' began 2 times, after ConnectionError"] and "secret" not in str(retried)
    assert not any(f"history {ada.name} " in each for each in node.status().warnings)
    OUTAGES[:] = ["secret"]
    with pytest.raises(Deadlock):
        ada.using(message_id="secret").ask(Account.bill_and_ask, ada.name, key)
    (record,) = operator.history(warned=True)["records"]
    assert operator.history(suspect=True, contains="began 2 times")["records"] == [record, retried]
    assert record["key"] == key and "the step 'charge'" in record["findings"][0]
    assert fields(record["attempts"], "error") == [("ConnectionError",), ("Deadlock",)]
    assert "secret" not in str(record) and "receipt" not in str(record)
    eventually(lambda: any(f"coterie actors history {ada.name} --warned" in each for each in node.status().warnings))


class AsyncAccount(AsyncClusterActor[int]):
    async def bill(self, charges: bool) -> None:
        if charges:
            await self.node.step("charge", lambda: 1)
        await self.node.step("mail", mail)


@pytest.mark.parametrize("history", ["7d", None])
@pytest.mark.parametrize("charges", [True, False])
def test_a_step_that_is_tried_again_within_one_attempt_is_suspect(start, history, charges):
    ada, operator = start(cls=AsyncAccount, history=history)
    OUTAGES[:] = ["down"]
    ada.ask(AsyncAccount.bill, charges)
    assert fields(records(operator, suspect=True), "findings") == [(["the step 'mail' began 2 times, after ConnectionError"],)]


class Slow(ClusterActor[int]):
    began = threading.Event()
    may_end = threading.Event()

    def open(self) -> None:
        self.state = 1

    def bill_after_outage(self) -> None:
        mail()
        self.node.step("charge", self._wait)

    def bill(self, in_step: bool) -> None:
        self.node.step("reserve", mail)
        if not in_step:
            self._wait()
        self.node.step("charge", self._wait)

    def _wait(self) -> None:
        self.began.set()
        assert self.may_end.wait(TIMEOUT)


@pytest.mark.parametrize("in_step", [True, False])
def test_a_step_that_a_lost_turn_may_have_run_is_suspect(start, in_step):
    Slow.began.clear()
    Slow.may_end.clear()
    ada, operator = start(cls=Slow, history=None)
    ada.ask(Slow.open)
    billed = ada.submit(Slow.bill, in_step)
    assert Slow.began.wait(TIMEOUT)
    eventually(lambda: fields(operator.show(key="ada")["outcomes"], "condition") == [("stored",), ("running",)][: 1 + in_step])
    operator.replace(2, key="ada")  # this ends the turn
    Slow.may_end.set()
    billed.get()
    (record,) = records(operator, suspect=True)
    assert fields(record["attempts"], "outcome") == [("lost",), ("succeeded",)]
    assert fields(record["steps"], "starts") == [(1,), (1 + in_step,)]
    assert "the step 'charge'" in record["findings"][0]


@pytest.mark.parametrize("skips", [False, True])
def test_a_failure_before_the_first_step_hides_no_lost_attempt(start, skips):
    Slow.began.clear()
    Slow.may_end.clear()
    ada, operator = start(cls=Slow, history=None)
    ada.ask(Slow.open)
    OUTAGES[:] = ["down"]
    ada.tell(Slow.bill_after_outage)
    assert Slow.began.wait(TIMEOUT)
    operator.skip(key="ada") if skips else operator.replace(2, key="ada")
    Slow.may_end.set()
    ada.ask(Slow.open)
    (record,) = records(operator, suspect=True)
    assert "the step 'charge' had no outcome" in record["findings"][0]


class Mailer(ClusterActor[int]):
    def order(self, name: str, address: str) -> None:
        self.node.actor_named(name, Mailer, key="post").tell(Mailer.deliver, address, self.key)

    def deliver(self, address: str, sender: str) -> None:
        if OUTAGES:
            raise RejectRecord(OUTAGES.pop())
        self.node.step(f"notify {sender}", str)
        self.state += 1


@pytest.mark.parametrize("erases_first", [False, True])
def test_an_erasure_reaches_the_requeue_of_a_message_from_its_key(start, erases_first):
    grace, operator = start("grace", Mailer)
    OUTAGES[:] = ["down"]
    grace.ask(Mailer.order, grace.name, "Elm Street")
    eventually(lambda: records(operator, outcome="letter"))
    if erases_first:
        operator.delete(key="grace", erase=True)
    operator.requeue()
    eventually(lambda: len(records(operator, key="post")) == 2)
    if not erases_first:
        assert "Elm Street" in records(operator, key="post")[1]["arguments"]["text"]
        operator.delete(key="grace", erase=True)
    assert "Elm Street" not in str(records(operator)) and "grace" not in str(records(operator))
    assert fields(records(operator, changed=True), "outcome") == [("succeeded",)]


class Diary(Account):
    pages = Rows[int, str]()

    def write(self) -> None:
        self.pages.append("a")
        self.pages.append("b")

    def plan(self) -> None:
        self.timers.set("fire", Diary.burn, after="1h")
        self.timers.cancel("flood")

    def burn(self) -> None:
        self.delete_key()


def test_changes_of_operators_are_recorded_and_records_outlast_their_key(start, node):
    ada, operator = start(cls=Diary)
    ada.ask(Diary.add, 1)
    ada.ask(Diary.write)
    operator.replace(7, key="ada")
    lines = list(operator.export_keys())
    operator.delete(key="ada")
    operator.import_keys(lines)
    ada.ask(Diary.burn)
    found = records(operator, key="ada")[1:]
    assert fields(found, "outcome", "changedRows", "deletedKey") == [
        ("succeeded", 2, False),
        ("replaced", 0, False),
        ("deleted", 2, True),
        ("imported", 2, False),
        ("succeeded", 0, True),
    ]
    assert [each["state"] and each["state"]["text"] for each in found] == [None, "7", None, "7", None]
    assert "replaced" in run(node, ada.name, "--key", "ada", "--since", "1h")
    assert "attempt 1" in run(node, ada.name, "--record", found[0]["id"])


@pytest.mark.parametrize("key", ["ada", None])
def test_skips_cancels_and_requeues_have_records(start, node, key):
    ada, operator = start(key, backoff="1h")
    OUTAGES[:] = ["down"]
    ada.using(message_id="first").tell(Account.bill)
    ada.using(message_id="second").tell(Account.add, 1)
    eventually(lambda: any(each.name == ada.name and "down" in str(each) for each in node.status().actors))
    ada.cancel(message_id="second")
    operator.skip(key=key)
    operator.requeue()
    ada.ask(Account.add, 0)
    cancelled, skipped, requeued, _ = found = records(operator)
    assert fields(found[:3], "outcome", "messageId") == [("cancelled", "second"), ("skipped", "first"), ("succeeded", "first")]
    assert cancelled["attempts"] == [] and fields(skipped["steps"], "outcome") == [("succeeded",), ("failed",)]
    assert requeued["call"] == skipped["call"] and requeued["sender"]["kind"] == "requeue"
    assert fields(requeued["steps"], "earlier", "starts") == [(True, 1), (False, 2)]
    assert records(operator, suspect=True) == [requeued]


class Reader(ClusterActor[int]):
    def on_receive(self, message: int) -> None:
        self.state += 6 // message


def test_records_of_a_topic_and_their_dead_letters_are_recorded(start, node):
    _, operator = start(None, Reader, topics="numbers", strict=False)
    node.publish_many("numbers", [0, 3])
    eventually(lambda: len(records(operator)) == 2)
    found = [(each["outcome"], each["sender"]["name"], each["arguments"]["text"], len(each["attempts"])) for each in records(operator)]
    assert found == [("letter", "numbers", "0", 2), ("succeeded", "numbers", "3", 1)]


def test_filters_and_pages_select_records(start):
    ada, operator = start()
    for number in range(5):
        ada.using(message_id=f"m{number}").ask(Account.add, 1)
    ada.ask(Account.bill)
    whole = records(operator)
    for key in ("ada", None):
        for oldest_first, expected in ((True, whole), (False, whole[::-1])):
            first = operator.history(key=key, oldest_first=oldest_first, limit=4)
            rest = operator.history(key=key, oldest_first=oldest_first, after=first["next"])
            assert first["records"] + rest["records"] == expected and rest["next"] is None
    assert operator.history(message_id="m2")["records"] == [whole[2]]
    assert operator.history(method="bill", since=whole[5]["time"])["records"] == [whole[5]]
    for nothing in ({"key": "bob"}, {"outcome": "failed"}, {"until": "1h"}, {"until": whole[0]["time"]}):
        assert operator.history(**nothing)["records"] == []
    for name, bad in {"outcome": "ok", "since": "2026-03-01", "after": "x", "limit": 0, "method": ""}.items():
        with pytest.raises(InvalidRequest, match=name):
            operator.history(**{name: bad})


@pytest.mark.parametrize("options", [{"history": True}, {"history": 0}, {"history_budget": 0}, {"history": None, "history_budget": "1MiB"}])
def test_a_bad_option_is_refused(start, options):
    with pytest.raises(InvalidRequest, match="history"):
        start(**options)


def test_a_record_names_the_timers_that_its_call_has_changed(start, node):
    ada, operator = start(cls=Diary)
    ada.tell(Diary.plan)
    ada.ask(Diary.write)
    planned, written = records(operator)
    assert fields(planned["timers"], "name", "change") == [("fire", "set"), ("flood", "cancelled")] and written["timers"] == []
    assert records(operator, contains="flood") == [planned]
    assert "cancelled flood" in run(node, ada.name, "--record", planned["id"])


def test_python_and_the_command_search_for_arguments_as_they_are_shown(start, node):
    ada, operator = start()
    ada.ask(Account.add, 35, "x" * 5000)
    ada.ask(Account.add, 0, "35")
    large, small = records(operator)
    assert operator.history(contains="cents=35", changed=True)["records"] == [large]
    assert operator.history(contains='cents=0, note="35"')["records"] == [small]
    assert operator.history(had_error=True)["records"] == operator.history(min_duration="1h")["records"] == []
    assert "no records" in run(node, ada.name, "--contains", "35", "--changed", "--had-error", "--min-duration", "1h", "--warned")


def test_piped_commands_print_states_and_rows_as_json(start, node):
    def piped(*arguments):
        return json.loads(clusterctl("actors", *arguments, "--key", "ada", "--addr", node.ref.addresses()["http"]).stdout)

    ada, _ = start(cls=Diary)
    ada.ask(Diary.add, 2**53 + 1)
    ada.ask(Diary.write)
    shown = piped("show", ada.name)
    assert shown["state"] == 2**53 + 1 and shown["data"]
    assert fields(shown["rows"][0]["items"], "value") == [("b",), ("a",)]
    assert fields(piped("rows", ada.name, "pages")["items"], "value") == [("a",), ("b",)]


@pytest.mark.parametrize("text", ['says "no"', "C:\\资料\\new", "two\nlines", "\x1b"])
def test_a_search_finds_text_that_json_escapes(start, text):
    class Desk(ClusterActor[str]):
        def take(self, note: str) -> None: ...

        def keep(self) -> None:
            self.state = f"<{text}>"

        def answer(self) -> str:
            return f"<{text}>"

        def fetch(self) -> None:
            self.node.step_as(str, "fetch", lambda: f"<{text}>")

    desk, operator = start(cls=Desk)
    desk.ask(Desk.take, "other")
    desk.ask(Desk.take, f"<{text}>")
    for method in (Desk.keep, Desk.answer, Desk.fetch):
        desk.ask(method)
    assert [each["method"] for each in operator.history(contains=text)["records"]] == ["fetch", "answer", "keep", "take"]
    assert [each["method"] for each in operator.history(contains=f'note="<{text}')["records"]] == ["take"]


def test_a_search_counts_the_cut_values_of_all_its_pages(start, node, tmp_path, monkeypatch):
    account, operator = start()
    for note in ("x" * 2000 + "lost", "short", "y" * 2000):
        account.ask(Account.add, 1, note)
    monkeypatch.setattr(history_queries, "PAGE_BYTES", 1)
    assert operator.history(contains="lost")["cutValues"] == 2
    assert operator.history(contains="lost", method="bill")["cutValues"] == operator.history()["cutValues"] == 0
    done = clusterctl("actors", "history", tmp_path.name, "--contains", "lost", "--addr", node.ref.addresses()["http"])
    assert "2 of the searched values were cut" in done.stderr


def test_a_search_finds_escaped_text_at_the_end_of_a_waiting_message(start):
    account, operator = start()
    operator.pause()
    account.tell(Account.add, 1, "x" * 2000 + 'says "no"')
    assert [each["key"] for each in operator._run(call("actor-calls", contains='says "no"'))["calls"]] == ["ada"]

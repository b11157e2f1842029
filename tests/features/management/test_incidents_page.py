"""An operator follows the page's links from a symptom to the key and the cause.

`make screenshots` stores the picture of a key's history in the documentation.
"""

import contextlib
import json
import os
import re
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pytest

from coterie import ClusterActor, Deadlock, RejectRecord, Rows
from coterie.testing import LocalCluster
from tests.support.browser import CHROMIUM, Browser
from tests.support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.long, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]
HOSTILE = '<img src=x>\u202e\n"&#?' + "w" * 80
OUTAGES: dict[str, int] = {}  # how often the mail to a key still fails
GATE = threading.Event()
CHANGE_VIEW = """view => new Promise(done => {
  const before = location.hash
  addEventListener("hashchange", () => done(), {once: true})
  location.hash = view
  if (location.hash === before) done()
})"""


@dataclass
class Wallet:
    balance: int = 0
    orders: int = 0


class Stock(ClusterActor[int]):
    def take(self) -> int:
        self.state += 1
        return self.state


def charge(key: str) -> str:
    time.sleep({"slow": 0.6, "ada": 0.2}.get(key, 0))
    if key == "hung":
        GATE.wait(300)
    return "ch_4711"


def mail(key: str) -> None:
    time.sleep(0.1)
    if OUTAGES.get(key):
        OUTAGES[key] -= 1
        raise ConnectionError("the mail server is down")


class Account(ClusterActor[Wallet]):
    ledger = Rows[int, str]()

    def deposit(self, cents: int) -> None:
        self.state.balance += cents

    def remind(self) -> None:
        self.timers.set("reminder", Account.deposit, args=(0,), after=3600)

    def exchange(self, item: str) -> None:
        self.node.actor_named("stock", Stock, key=item).ask(Stock.take)
        self.node.step("refund", int)
        self.node.actor_named("account", Account, key=self.key).ask(Account.deposit, 1200)

    def buy(self, item: str, cents: int) -> int:
        key = self.key
        self.node.actor_named("stock", Stock, key=item).ask(Stock.take)
        self.node.step("charge", lambda: charge(key))
        self.node.step("send receipt", lambda: mail(key))
        self.ledger.append(f"{item} for {cents}")
        self.state.balance -= cents
        self.state.orders += 1
        return self.state.balance


class Order(ClusterActor[int]):
    def place(self, signal: str) -> None:
        self.node.step("hold", lambda: 1)
        self.node.sleep(self.node.wait_for(signal, str, timeout="3d"), "1h")


def deliver(key: str) -> None:
    if OUTAGES.get(key):
        OUTAGES[key] -= 1
        raise ConnectionError("the van is lost" if key == "odd" else "the depot is closed")


def refuse(key: str) -> None:
    raise ConnectionError(f"no answer for {key}")


class Parcel(ClusterActor[dict[str, list[str]]]):
    def send(self) -> None:
        key = self.key
        self.node.using(give_up_after="3h").step("deliver", lambda: deliver(key))

    def weigh(self) -> None:
        raise KeyError("grams")

    def insure(self, terms: str) -> None:
        self.node.step(f"insure {HOSTILE[:11]}", refuse, self.key)

    def bill(self) -> None:
        self.node.step(f"bill {self.key}", refuse, self.key)

    def track(self, status: str, owner: str) -> None:
        self.node.show({"note": HOSTILE}, labels={"status": status, "owner": owner})

    def lose(self) -> None:
        raise RejectRecord(f"{self.key} is lost")

    def label(self, text: str, count: int = 1) -> None:
        self.state["lines"] = [text] * count


class Page(Browser):
    def __init__(self, node, folder: Path) -> None:
        super().__init__(folder / "profile")
        self.node = node
        self.folder = folder

    def visit(self, view: str) -> None:
        """Open a view. An open page has left its previous view when this returns."""
        if self.run("location.protocol") == "about:":
            self.open(f"http://{self.node.ref.addresses()['http']}/#{view}")
        else:
            self.run(f"({CHANGE_VIEW})({json.dumps(view)})")

    def press(self, text: str, selector: str = "a") -> None:
        """Press Enter on the first visible element with this text."""
        found = f"[...document.querySelectorAll({selector!r})].find(each => each.checkVisibility() && each.innerText.includes({text!r}))"
        with self.explaining():
            eventually(lambda: self.run(f"(each => (each?.focus(), each === document.activeElement))({found})"), f"{text!r} in {selector}")
        self.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13)

    def search(self, **fields: str) -> None:
        for name, value in fields.items():
            self.run(f"document.querySelector('[name={name}]').value = {json.dumps(value)}")
        self.press("Show", "#view button")

    def check_widths(self, name: str) -> None:
        for width in (390, 1100):
            self.show(width, 700, dark=width == 390)
            (self.folder / f"{name}-{width}.png").write_bytes(self.picture("png"))
            assert self.run("document.documentElement.scrollWidth") <= width
        assert self.run("document.images.length") == 0


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    OUTAGES.update(ada=1, bob=1)
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        node = cluster["n1"]
        node.register(Stock, name="stock", each="key", history="7d")
        node.register(Account, name="account", each="key", history="7d", backoff=0.1)
        node.register(Account, name="unrecorded", each="key", backoff=600)
        for key in ("ada", "bob", "slow", HOSTILE):
            account = node.actor_named("account", Account, key=key)
            account.ask(Account.deposit, 5000)
            account.using(message_id=f"order-{len(key)}").ask(Account.buy, "tea", 2**53 + 5001 if key == HOSTILE else 1200)
        account.ask(Account.remind)
        with pytest.raises(Deadlock):
            node.actor_named("account", Account, key="bob").ask(Account.exchange, "tea")
        with contextlib.closing(Page(node, tmp_path_factory.mktemp("page"))) as page:
            yield page
        GATE.set()


def test_a_warning_leads_to_a_half_done_call_and_on_to_its_callee(page):
    page.visit("")
    page.wait_for("Show the calls of account", "#warnings")
    page.check_widths("overview")
    page.press("Show the calls of account")
    page.press("bob", "summary")
    assert "step refund" in page.text(".timeline")
    page.check_widths("history")
    page.press("stock tea: take")
    page.wait_for("state 4 → 5", "#content")
    page.press("account bob")
    page.wait_for("Deadlock", "#content")


def test_a_method_leads_to_its_slow_and_its_failed_calls(page):
    page.visit("methods")
    page.wait_for("2 errors", "[data-id=buy]")
    page.check_widths("methods")
    page.press(" over ", "[data-id=buy] a")
    page.wait_for("charge took", "#content")
    page.run("history.back()")
    page.press("2 errors")
    page.wait_for("2 calls found", "#content")


def test_a_search_of_the_states_leads_to_the_call_behind_a_wrong_balance(page):
    page.visit("keys?actor=account")
    page.wait_for("bob", "#content")
    page.run("document.querySelector('[name=where]').value = 'balance < 0'")
    page.press("Show", "#view button")
    page.wait_for("1 of 4 searched keys", "#content")
    page.check_widths("keys")
    page.press("<img src=x>\\u202e\\n")
    page.wait_for(f"balance 5000 → -{2**53 + 1}", "#content")
    assert "due at" in page.text("[data-id=timers]")
    assert "set the timer reminder" in page.text("[data-id=past]")
    page.check_widths("hostile")
    page.press("ledger")
    page.wait_for("1 row, the highest id first", "#content")


def test_a_search_continues_through_pages_without_a_match(page):
    page.node.register(Account, name="many", each="key", history="1h")
    page.node.actor_named("many", Account, key="zoe").ask(Account.deposit, -77)
    for key in range(1100):
        page.node.actor_named("many", Account, key=key).tell(Account.deposit, 1)
    page.visit("methods?actor=many")
    page.wait_for("1,101 attempts", "#content")
    page.visit("keys?actor=many&where=balance<orders")
    page.wait_for("1 of 1,101 searched keys", "#content")
    page.visit("history?actor=many&contains=-77&since=2020-01-01 10:00")
    page.wait_for("zoe deposit(cents=-77)", "#content")
    eventually(lambda: page.run("classes().some(each => each.Keys > 1000)"))
    page.visit("history")
    page.wait_for("Past calls of many", "#title")
    page.visit("history?actor=many&minDuration=long")
    page.wait_for("give a duration", "#progress")


def test_a_named_actor_has_the_view_of_a_key(page):
    page.node.register(Stock, name="till", history="1h")
    for _ in range(2):
        page.node.actor_named("till", Stock).ask(Stock.take)
    page.visit("methods?actor=till")
    page.press("State", "[data-id=till] a")
    page.wait_for("state 1 → 2", "[data-id=past]")


def test_a_refresh_keeps_the_focus_and_the_open_call(page):
    page.visit("key?actor=account&key=ada")
    page.press("buy(", "summary")
    page.node.actor_named("account", Account, key="ada").ask(Account.deposit, 700)
    page.wait_for("balance 3800 → 4500", "#content")
    page.wait_for("4500", "[data-id=state]")
    assert "buy(" in page.run("document.activeElement.closest('[open]').innerText")
    page.run("document.activeElement.blur()")
    page.check_widths("key")
    for theme in ("light", "dark"):
        page.show(1100, 700, dark=theme == "dark", scale=1.5)
        Path(os.environ.get("SCREENSHOTS", page.folder), f"key-history-{theme}.webp").write_bytes(page.picture())


def test_calls_without_a_history_are_retried_and_cancelled(page):
    OUTAGES["stuck"] = 1
    for key in ("stuck", "hung"):
        page.node.actor_named("unrecorded", Account, key=key).tell(Account.buy, "jam", 300)
    page.node.actor_named("unrecorded", Account, key="stuck").tell(Account.deposit, 51046)
    eventually(lambda: page.node.actor_operator("unrecorded").show(key="stuck")["waiting"] == 2)
    page.visit("history?actor=unrecorded&contains=51046")
    page.press("stuck", "[data-id=waiting] a")
    page.wait_for("deposit(cents=51046)", "[data-id=mailbox]")
    page.visit("running")
    page.press("Traceback", "summary")
    for text in ("in mail", "next attempt at", "last attempt (number 1)", "running, "):
        page.wait_for(text, "#content")
    page.check_widths("running")
    page.press("Retry", "#view button")
    page.wait_for("1 key retried.", "#outcome")
    page.run("void (window.confirm = () => true)")
    page.press("Cancel", "[aria-label='Cancel: hung']")
    page.wait_for("The call was asked to stop.", "#outcome")
    page.wait_for("A cancel is pending.", "#content")
    page.node.actor_named("unrecorded", Account, key="hung").tell(Account.deposit, 7)
    page.press("hung")
    page.press("Cancel", "[data-id=mailbox] button")
    page.wait_for("deposit(…)", "[data-id=mailbox]")
    page.wait_for('history="7d"', "[data-id=past]")
    GATE.set()


def test_a_waiting_call_gets_its_signal(page):
    signal = HOSTILE.replace("\n", "")
    page.node.register(Order, name="order", each="key")
    page.node.actor_named("order", Order, key="ada").tell(Order.place, "approval")
    eventually(lambda: page.node.actor_operator("order").waits()["total"])
    page.node.actor_named("order", Order, key=HOSTILE).tell(Order.place, signal)
    page.visit("")
    page.press("2 open waits")
    page.wait_for("waits for the signal approval", "[data-id=waits]")
    page.wait_for("in 3\xa0days", "[data-id=waits]")
    page.check_widths("waits")
    page.search(contains=" APPROVAL ")
    page.wait_for("1 of 2 searched waits matched.", "#content")
    for sort, first in (("key", "<img"), ("until", "ada"), ("newest", "<img")):
        page.search(contains="", sort=sort)
        page.wait_for(first, "[data-id=waits] b")
    page.press("ada")
    page.wait_for("It waits for the signal approval", "[data-id=mailbox]")
    page.check_widths("waiting-key")
    for answer, outcome in (("später", "the value is not JSON"), ('"später"', "The signal is stored.")):
        page.run(f"void (window.prompt = () => {answer!r})")
        page.press("Signal", "#view button")
        page.wait_for(outcome, "#outcome")
    page.wait_for("It sleeps in später", "[data-id=mailbox]")


def test_a_deletion_shows_the_state_that_it_has_removed(page):
    page.node.actor_named("stock", Stock, key="gone").ask(Stock.take)
    page.node.actor_operator("stock").delete(key="gone")
    page.visit("key?actor=stock&key=gone")
    page.press("deleted the key", "summary")
    page.wait_for("State before\n1", "details[open]")


def test_an_open_page_takes_a_new_token_out_of_its_address(page):
    page.visit("methods")
    page.wait_for("Methods", "#title")
    page.visit("token=new")
    eventually(lambda: page.run("[sessionStorage.getItem('token'), location.hash]") == ["new", ""])
    page.run("sessionStorage.clear()")


def test_equal_errors_appear_once_and_a_stuck_call_says_when_it_gives_up(page):
    keys = ["odd", *(f"parcel-{number}" for number in range(8))]
    OUTAGES.update(dict.fromkeys(keys, 1))
    page.node.register(Parcel, name="parcel", each="key", backoff=600, history="1h")
    for key in keys:
        page.node.actor_named("parcel", Parcel, key=key).tell(Parcel.send)
    eventually(lambda: any(each.name == "parcel" and each.stuck_keys == 9 for each in page.node.status().actors))
    for view, part in (("", "#stuck"), ("keys?actor=parcel", "#content"), ("running?actor=parcel", "#content")):
        page.visit(view)
        page.wait_for("9 listed keys: ConnectionError" if "keys" in view else "9 keys: ConnectionError in the step deliver", part)
        assert [page.text(part).count(text) for text in ("the depot is closed", "the van is lost", "parcel-")] == [1, 1, 8]
        page.check_widths(f"grouped-{view.partition('?')[0]}")
    page.wait_for("gives up at ", "#content")
    assert page.text("#content").count("(in 3\xa0h)") == 9
    page.node.actor_operator("parcel").retry()


def test_a_phone_begins_with_the_error_of_most_stuck_keys(page):
    page.node.register(Parcel, name="outage", each="key", backoff=600)
    page.node.actor_named("outage", Parcel, key="0").tell(Parcel.weigh)
    for number in range(1, 41):  # The page needs several requests to count keys with such large messages.
        page.node.actor_named("outage", Parcel, key=number).tell(Parcel.insure, "x" * 150_000)
    page.show(390, 700)
    page.visit("")
    page.wait_for("40 keys of outage: ConnectionError in the step insure <img src=x>\n1 key of outage: KeyError", "#causes")
    assert page.run("$('causes').getBoundingClientRect().bottom") < 700
    page.check_widths("outage")
    for view in ("running?actor=outage", "keys?actor=outage&stuck=true"):
        page.visit("methods")
        page.wait_for("Methods", "#title")
        page.visit(view)
        page.wait_for("40 keys of outage", "#content p")
        page.wait_for("ConnectionError", "#content .group b")
        page.check_widths(f"outage-{view[:4]}")
    page.node.actor_operator("outage").pause()


def test_an_id_in_the_names_of_steps_does_not_split_an_outage(page):
    page.node.register(Parcel, name="billed", each="key", backoff=600)
    for key in "ab":
        page.node.actor_named("billed", Parcel, key=key).tell(Parcel.weigh)
    for key in "cdefg":
        page.node.actor_named("billed", Parcel, key=key).tell(Parcel.bill)
    page.visit("running?actor=billed")
    page.wait_for("5 keys of billed: ConnectionError in 5 steps, such as bill c", "#content p")
    page.wait_for("5 keys: ConnectionError in 5 steps", "#content .group b")
    page.node.actor_operator("billed").pause()


def test_letters_are_dismissed_and_a_double_click_requeues_one(page):
    page.node.register(Parcel, name="lost", each="key")
    operator = page.node.actor_operator("lost")
    for count, key in enumerate("abc", 1):
        page.node.actor_named("lost", Parcel, key=key).tell(Parcel.lose)
        eventually(lambda count=count: operator.letters()["total"] == count)
    operator.pause()
    page.visit("letters?actor=lost")
    page.wait_for("3 listed letters: RejectRecord", "#content")
    page.check_widths("letters")
    click = "document.querySelector('#content button').dispatchEvent(new MouseEvent('click', {{bubbles: true, detail: {}}}))"
    page.run(click.format(1))
    page.wait_for("2 letters are open.", "#content")
    page.run(click.format(2))
    page.run("void (window.confirm = () => true)")
    page.press("Dismiss", "#content button")
    page.wait_for("1 letter dismissed.", "#outcome")
    assert [each["key"] for each in operator.letters()["letters"]] == ["c"]


def test_a_search_ignores_case_and_pasted_spaces(page):
    page.node.register(Parcel, name="names", each="key", history="1h")
    for key, name in (("ada", "Müller"), ("bob", "Miller")):
        page.node.actor_named("names", Parcel, key=key).ask(Parcel.label, name)
    eventually(lambda: page.run("classes().some(each => each.Name === 'names')"))
    for view, field, outcome in (("keys", "where", "1 of 2 searched keys"), ("history", "contains", "1 call found")):
        page.visit(f"{view}?actor=names")
        page.wait_for(f"{'Keys' if view == 'keys' else 'Past calls'} of names", "#title")
        page.search(**{field: " müller\xa0"})
        page.wait_for(outcome, "#content")
        assert "Müller" in page.text("#content")


def test_keys_are_found_by_their_labels(page):
    page.node.register(Parcel, name="tracked", each="key")
    for key, status, owner in (("p1", "on its way", "Doe, Jane"), ("p2", "lost", "Doe, Jane"), ("p3", "on its way", "<img src=x>, a=b ")):
        page.node.actor_named("tracked", Parcel, key=key).ask(Parcel.track, status, owner)
    found = "[...document.querySelectorAll('[data-id=keys] b')].map(each => each.innerText)"
    page.visit("keys?actor=tracked")
    page.wait_for("p3", "#content")
    page.search(labels=" status = on its way, owner=Doe, Jane")
    page.wait_for_value(found, ["p1"])
    for text, keys in (("doe, jane", ["p1", "p2"]), ("note", ["p1", "p2", "p3"])):
        page.search(labels="", where=text)
        page.wait_for_value(found, keys)
    page.press("status=on its way")
    page.wait_for_value(found, ["p1", "p3"])
    page.press("owner=<img src=x>")
    page.wait_for_value(found, ["p3"])
    page.press("p3")
    page.wait_for('"note": "<img src=x>', "[data-id=shown]")
    page.check_widths("shown")
    page.visit("keys?actor=tracked&labels=lost")
    page.wait_for("Give each label once", "#progress")


def test_a_form_keeps_an_actor_that_the_status_does_not_list_yet(page):
    page.visit("keys?actor=newcomer")
    page.wait_for("Keys of newcomer", "#title")
    page.search(prefix="a")
    page.wait_for_value("location.hash", "#keys?actor=newcomer&prefix=a")


def test_a_call_with_retries_shows_its_error_once_and_both_times(page):
    OUTAGES["late"] = 3
    page.node.register(Parcel, name="late", each="key", backoff=0.4, history="1h")
    page.node.actor_named("late", Parcel, key="late").ask(Parcel.send)
    page.visit("history?actor=late")
    page.press("4 attempts", "summary")
    assert re.fullmatch(r"succeeded after [\d.]+\ss\s+ran [\d.]+\sm?s", page.text("summary .number"))
    page.wait_for("Attempt 4", "details > div")
    assert page.text("details > div").count("the depot is closed") == 1
    assert page.text("details > div").count("same error as attempt 1") == 3
    page.check_widths("retried")


def test_searches_find_quotes_and_backslashes_and_count_cut_values(page):
    text = 'say "no" to D:\\new'
    page.node.register(Parcel, name="label", each="key", history="1h")
    for key, line in (("quoted", text), ("url", "/find?size=9"), ("long", "x" * 2000)):
        page.node.actor_named("label", Parcel, key=key).ask(Parcel.label, line)
    eventually(lambda: any(each.name == "label" for each in page.node.status().actors))
    for where, key in ((text, "quoted"), ("?size=9", "url"), (f"lines.0 = {text}", "quoted"), (f"lines.0 = {json.dumps(text)}", "quoted")):
        page.visit("methods")
        page.wait_for("Methods", "#title")
        page.visit(f"keys?actor=label&where={quote(where)}")
        page.wait_for("1 of 3 searched keys", "#content")
        assert page.text("[data-id=keys] b") == key
    page.visit(f"history?actor=label&contains={quote(text)}")
    page.wait_for("1 call found", "#content")
    assert "2 searched values were cut" in page.text("#content")


@pytest.mark.parametrize(
    ("text", "count"), [("שלום", 80_000), ("سلام 1 " * 70_000, 1), ("שלום " * 90_000, 1)], ids=["lines", "phrases", "phrase"]
)
def test_a_large_state_in_a_right_to_left_script_is_shown(page, text, count):
    name = f"script-{len(text)}"
    page.node.register(Parcel, name=name, each="key")
    page.node.actor_named(name, Parcel, key="ada").ask(Parcel.label, text, count)
    page.visit(f"key?actor={name}&key=ada")
    shown = "document.querySelector('[data-id=state] pre')?.textContent ?? ''"
    eventually(
        lambda: page.run(f"document.title.includes({name!r}) && ({shown}).split({text[:4]!r}).length - 1") == text.count(text[:4]) * count
    )
    page.node.actor_named(name, Parcel, key="ada").ask(Parcel.label, "done")
    eventually(lambda: "done" in page.run(f"({shown}).slice(0, 99)"))

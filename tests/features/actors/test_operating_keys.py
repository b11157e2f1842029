"""Operators see a class with keys as one row, and list, show, export and change its keys."""

from __future__ import annotations

import json
import shutil
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import pydantic
import pytest

from coterie import ActorStatus, Cluster, ClusterActor, Config, DeadlineExceeded, RejectRecord
from coterie.state.durable.commands import ChangeKey
from coterie.state.durable.messages import NO_STATE
from coterie.state.messages import request
from coterie.testing import LocalCluster, LocalNode
from coterie.transport.tokens import line_of, new_token
from tests.support.http import fetch
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

ODD = "a b&c/\x1b[2J😀"


@dataclass
class Basket:
    skus: list[str | int] = field(default_factory=list)


class Cart(ClusterActor[Basket]):
    def __init__(self, gate: threading.Event | None = None) -> None:
        super().__init__()
        self.gate = gate

    def add(self, sku: str | int) -> list[str | int]:
        self.state.skus.append(sku)
        return self.state.skus

    def remind(self, count: int = 1) -> None:
        for number in range(count):
            self.timers.set(f"t{number}", Cart.add, args=["gift"], every="1h")

    def ring(self) -> None:
        self.timers.set("bell", {"loud": True}, at=datetime(2100, 1, 1, tzinfo=UTC))

    def on_receive(self, message: dict[str, bool]) -> None: ...

    def pay(self) -> None:
        if not self.state.skus:
            raise ValueError(f"{self.key} has bought nothing")
        if "stolen" in self.state.skus:
            raise RejectRecord(f"{self.key} is a thief")

    def wait(self) -> None:
        self.gate.wait(TIMEOUT)


@pytest.fixture
def node() -> Iterator[LocalNode]:
    with LocalCluster(1, repl_retry="50ms", request_timeout=TIMEOUT) as cluster:
        cluster["n1"].register(Cart, name="cart", each="key")
        yield cluster["n1"]


def cart(node: Cluster, key: str | int):
    return node.actor_named("cart", Cart, key=key)


def row(node: Cluster, name: str = "cart") -> ActorStatus:
    return {each.name: each for each in node.status().actors}[name]


def run(node: LocalNode, *arguments: str, code: int = 0) -> str:
    done = clusterctl(*arguments, "--addr", node.ref.addresses()["http"])
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


def call(node: LocalNode, path: str, **body: object) -> tuple[int, str]:
    url = f"http://{node.ref.addresses()['http']}/{path}"
    return fetch(url, json.dumps(body).encode()) if body else fetch(url)


def keys(node: LocalNode, query: str = "") -> list[str]:
    return [each["key"] for each in json.loads(call(node, f"actor-keys?actor=cart&{query}")[1])["keys"]]


class Checkout(Cart):
    def buy(self, is_rejected: bool) -> None:
        self.node.step(ODD, int)
        self.node.actor_named("cart", Cart, key="bob").ask(Cart.add, "pen")
        if is_rejected:
            raise RejectRecord("no")
        self.node.step("mail", self.gate.wait, TIMEOUT)


@pytest.mark.parametrize("key", [None, "ada"])
def test_an_operator_sees_the_outcomes_of_a_letter_and_of_a_running_call(node: LocalNode, key: str | None) -> None:
    def outcomes() -> list[tuple[str, ...]]:
        found = json.loads(call(node, "actor-key?actor=checkout" + (f"&key={key}" if key else ""))[1])["outcomes"]
        return [(each["keptBy"], each["kind"], each["name"], each["key"], each["condition"]) for each in found]

    gate = threading.Event()
    node.register(Checkout, name="checkout", each=key and "key", args=(gate,))
    checkout = node.actor_named("checkout", Checkout, key=key)
    checkout.tell(Checkout.buy, True)
    kept = [("letter", "step", ODD, None, "stored"), ("letter", "ask", "add()", "bob", "stored")]
    eventually(lambda: outcomes() == kept)
    table = run(node, "actors", "show", "checkout", *(("--key", key) if key else ()), "--output", "table")
    assert "letter ask add() cart, key bob stored" in " ".join(table.split()) and "\x1b" not in table
    checkout.tell(Checkout.buy, False)
    eventually(lambda: outcomes()[4:] == [("message", "step", "mail", None, "running")])
    gate.set()
    eventually(lambda: outcomes() == kept)


class Vehicle(pydantic.BaseModel, extra="allow"):
    pass


class Van(Vehicle):
    pass


class Garage(ClusterActor[Vehicle]):
    def park(self, is_van: bool) -> None:
        self.state = Van() if is_van else Vehicle(**{"$coterie": "Van"})


def test_a_tag_and_data_that_looks_like_it_stay_apart_when_an_operator_copies_a_state(node: LocalNode, tmp_path: Path) -> None:
    node.register(Garage, name="garage", each="key")
    first, second = (node.actor_named("garage", Garage, key=key) for key in "ab")
    second.ask(Garage.park, False)
    for state in (Van(), Vehicle(**{"$coterie": "Van"})):
        first.ask(Garage.park, isinstance(state, Van))
        (file := tmp_path / "state.json").write_text(run(node, "actors", "state", "garage", "--key", "a"))
        run(node, "actors", "replace", "garage", str(file), "--key", "b")
        assert first.state() == second.state() == state


def test_an_operator_finds_a_stuck_key_and_mends_it_while_its_class_runs(node: LocalNode, tmp_path: Path, caplog) -> None:
    cart(node, "bob").ask(Cart.add, "pen")
    cart(node, "bob").ask(Cart.remind)
    cart(node, ODD).ask(Cart.add, "ink")
    (file := tmp_path / "state.json").write_text('{"skus": []}')
    run(node, "actors", "replace", "cart", str(file), "--key", ODD)
    cart(node, ODD).tell(Cart.pay)
    found = eventually(lambda: (found := row(node)).problems == ("stuck_keys",) and found)
    assert (found.kind, found.keys, found.stuck_keys, found.waiting, found.timers, found.state_bytes) == ("keys", 2, 1, 1, 1, 27)
    assert found.oldest_wait is not None
    assert 'coterie_named_actor_keys{name="cart",state="stuck"} 1.0' in call(node, "metrics")[1]
    assert json.loads(call(node, "locks")[1]) == {"locks": []}
    assert "coterie_lock_oldest_seconds 0.0\n" in call(node, "metrics")[1]
    assert "keys: 2 stored" in run(node, "actors", "--output", "table")

    table = run(node, "actors", "keys", "cart", "--stuck", "--output", "table")
    assert "has bought nothing" in " ".join(table.split()) and "bob" not in table and "\x1b" not in table
    file.write_text('{"skus": ["cup"]}')
    run(node, "actors", "replace", "cart", str(file), "--key", ODD)
    assert cart(node, ODD).ask(Cart.add, "tea") == ["cup", "tea"]
    assert run(node, "actors", "state", "cart", "--key", ODD) == '{"skus":["cup","tea"]}\n'
    assert (row(node).problems, row(node).oldest_wait) == ((), None)

    shown = " ".join(run(node, "actors", "show", "cart", "--key", "bob", "--output", "table").split())
    assert 'key bob condition idle waiting 0 state {"skus":["pen"]}' in shown and '3600 s add sku="gift"' in shown
    assert json.loads(run(node, "actors", "delete", "cart", "--key", "bob")) == {"deleted": True}
    assert (row(node).keys, row(node).timers) == (1, 0)
    assert cart(node, "bob").ask(Cart.add, "new") == ["new"]
    assert "delete-key actor='cart' key=(3 bytes), asked by" in caplog.text


def test_a_request_with_a_wrong_key_changes_nothing(node: LocalNode) -> None:
    cart(node, "ada").ask(Cart.add, "pen")
    assert "key: give text of 1 to 1024 bytes" in run(node, "actors", "delete", "cart", "--key", "", code=1)
    refusals = {
        "about a whole actor": call(node, "delete-actor", actor="cart", key="ada"),
        "key: give text": call(node, "delete-key", actor="cart", key="ä" * 513),
        "is not JSON": call(node, "replace-key", actor="cart", key="ada"),
        "has no state": call(node, "replace-key", actor="cart", key="adam", data="e30="),
        "--key": call(node, "actor-key?actor=cart"),
        "limit=": call(node, "actor-keys?actor=cart&limit=0"),
        "nobody has registered": call(node, "actor-keys?actor=carts"),
    }
    for reason, (code, text) in refusals.items():
        assert code == 400 and reason in text, text
    assert json.loads(call(node, "delete-key", actor="cart", key="adam")[1]) == {"deleted": False}
    assert cart(node, "ada").state() == Basket(["pen"])


def test_an_export_has_every_key_and_timer_and_digit(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.state.durable.key_queries.PAGE_BYTES", 200)  # so that keys and timers take several pages
    for future in [cart(node, f"k{number:04}").submit(Cart.add, number) for number in range(50)]:
        future.get()
    cart(node, ODD).ask(Cart.add, 10**30 + 1)
    cart(node, "timers").ask(Cart.remind, 5)
    cart(node, ODD).ask(Cart.ring)
    first, *middle, last = map(json.loads, run(node, "actors", "export", "cart").splitlines())
    timer = {"name": "bell", "due": 4102444800, "every": None, "class": None, "message": {"loud": True}}
    assert first == {"key": ODD, "state": {"skus": [10**30 + 1]}, "timers": [timer]}
    assert [(each["key"], each["state"]["skus"]) for each in middle] == [(f"k{number:04}", [number]) for number in range(50)]
    assert sorted(timer["name"] for timer in last["timers"]) == sorted(f"t{number}" for number in range(5))
    assert [last["timers"][0][field] for field in ("every", "method", "arguments")] == [3600, "add", [{"name": "sku", "value": "gift"}]]
    assert keys(node, "prefix=k003&after=k0037") == ["k0038", "k0039"]

    node.register(Cart, name="single")
    node.actor_named("single", Cart).ask(Cart.remind, 2)
    assert [timer["name"] for timer in json.loads(run(node, "actors", "show", "single"))["timers"]] == ["t0", "t1"]


def test_the_commands_in_the_warning_find_and_free_a_key_that_hangs(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("reports", "key_queries"):
        monkeypatch.setattr(f"coterie.state.durable.{module}.HUNG", 0)
    gate = threading.Event()
    node.register(Cart, name="slow", each="key", args=(gate,))
    try:
        node.actor_named("slow", Cart, key="ada").tell(Cart.wait)
        (warning,) = eventually(lambda: node.status().warnings)
        assert (row(node, "slow").problems, row(node, "slow").active_keys) == (("hung_keys",), 1)
        find, *_, free, _skip = (command.split()[1:] for command in warning.split("`")[1::2])
        assert [(each["key"], each["node"]) for each in json.loads(run(node, *find))["keys"]] == [("ada", "n1")]
        assert json.loads(run(node, *free))["broken"]
    finally:
        gate.set()
    eventually(lambda: row(node, "slow").waiting == 0)


def test_a_dead_letter_warns_until_it_is_requeued_or_dismissed(node: LocalNode) -> None:
    for key in ("ada", "bob"):
        cart(node, key).ask(Cart.add, "stolen")
    cart(node, "ada").tell(Cart.pay)
    (letter,) = eventually(lambda: json.loads(call(node, "dead-letters")[1])["letters"])
    assert (letter["key"], row(node).dead_letters, row(node).problems) == ("ada", 1, ("letters",))
    assert "coterie.actor/cart key ada" in run(node, "dead-letters", "--output", "table")
    call(node, "replace-key", actor="cart", key="ada", data="eyJza3VzIjpbMV19")  # {"skus":[1]}
    call(node, "requeue", letter=letter["letter"])
    assert row(node).problems == ()

    cart(node, "bob").tell(Cart.pay)
    (warning,) = eventually(lambda: node.status().warnings)
    assert json.loads(run(node, *warning.split("`")[-2].split()[1:])) == {"dismissed": True}
    assert node.status().warnings == ()
    eventually(lambda: len(node.dead_letters().letters) == 2)


def test_the_role_read_sees_no_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token = new_token()
    (tmp_path / "auth").touch(0o600)
    (tmp_path / "auth").write_text(line_of("read", token) + "\n")
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(token)
    secret = new_token()
    with LocalCluster(1, auth_file=tmp_path / "auth", secret=secret) as cluster:
        node = cluster["n1"]
        node.register(Cart, name="cart", each="key")
        cart(node, "private 1").tell(Cart.pay)
        cart(node, "private 2").ask(Cart.add, "stolen")
        cart(node, "private 2").tell(Cart.pay)
        eventually(lambda: row(node).problems == ("stuck_keys", "letters") and node.dead_letters().letters)
        assert "private 1" in node.status().warnings[0]
        monkeypatch.setenv("COTERIE_SECRET", secret)
        reader = "--token-file", str(tmp_path / "token"), "--addr", node.ref.addresses()["http"]
        status, listed = clusterctl("status", *reader), clusterctl("actors", "keys", "cart", *reader)
        assert json.loads(status.stdout)["Actors"][0]["StuckKeys"] == 1 and "private" not in status.stdout
        assert (listed.returncode, listed.stdout) == (1, "") and "role operate" in listed.stderr


def test_a_single_host_deletes_a_class_with_many_keys(tmp_path: Path) -> None:
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "data", request_timeout=60, **addresses)) as node:
        node.register(Cart, name="cart", each="key")
        for future in [cart(node, key).submit(Cart.remind, 600) for key in range(5)]:
            future.get()
        shutil.copytree(tmp_path / "data", tmp_path / "killed", ignore=shutil.ignore_patterns("node.sock"))  # its worker has a lock
    assert json.loads(clusterctl("actors", "delete", "cart", "--data", str(tmp_path / "killed")).stdout)["deleted"]
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "killed", request_timeout=60, **addresses)) as node:
        eventually(lambda: node.status().actors == ())
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "data", request_timeout=60, **addresses)) as node:
        eventually(lambda: [(each.keys, each.processes) for each in node.status().actors] == [(5, 0)])
        assert json.loads(clusterctl("actors", "delete", "cart", "--data", str(tmp_path / "data")).stdout) == {"deleted": True, "left": 0}
        assert node.status().actors == ()


def test_a_state_that_damage_has_destroyed_is_not_shown_as_a_value(node: LocalNode) -> None:
    cart(node, "ada").ask(Cart.add, "pen")
    node.ref.ask(request(ChangeKey("cart", "ada", NO_STATE)))  # as `coterie recover` leaves it
    assert "destroyed the state" in run(node, "actors", "state", "cart", "--key", "ada", code=1)
    assert "destroyed by damage" in run(node, "actors", "show", "cart", "--key", "ada", "--output", "table")
    assert json.loads(run(node, "actors", "export", "cart")) == {"key": "ada", "lost": True, "timers": []}


class Buyer(ClusterActor[None]):
    def buy(self) -> None:
        self.node.actor_named("slow", Cart, key=ODD).ask(Cart.wait)


@pytest.mark.parametrize("key", [None, "zoe"], ids=["named", "key"])  # No random id of the status can contain this key.
def test_a_long_ask_names_its_callee_and_only_the_callee_hangs(node: LocalNode, monkeypatch: pytest.MonkeyPatch, key: str | None) -> None:
    for constant in ("reports.HUNG", "reports.STALLED_AFTER", "key_queries.HUNG"):
        monkeypatch.setattr(f"coterie.state.durable.{constant}", 0)
    gate = threading.Event()
    node.register(Cart, name="slow", each="key", args=(gate,))
    node.register(Buyer, name="buyer", **({"each": "key"} if key else {}))
    buyer = node.actor_named("buyer", Buyer, key=key)
    try:
        buyer.tell(Buyer.buy)
        found = eventually(lambda: (found := row(node, "buyer")).waits_for and found)
        assert (found.problems, found.waits_for, found.asking_keys) == (("asking",), ("slow",), 1 if key else None)
        assert row(node, "slow").problems == ("hung_keys",)
        assert "zoe" not in (status := call(node, "status")[1]) and "a b&c" not in status
        assert ("1 key waits for slow" if key else "buyer waits for slow") in " ".join(run(node, "actors", "--output", "table").split())

        (warning,) = [each for each in node.status().warnings if "for the actor 'slow'" in each]
        find = warning.split("`")[1].split()[1:]
        answer = json.loads(run(node, *find))
        (callee,) = (answer["keys"][0] if key else answer)["waitsFor"]
        assert (callee["actor"], callee["key"], callee["method"]) == ("slow", ODD, "wait")
        table = " ".join(run(node, *find, "--output", "table").split())
        assert "waits for slow, key a b&c" in table and "\x1b" not in table
        if key:
            with pytest.raises(DeadlineExceeded, match="this key waits for the actor 'slow'"):
                buyer.using(timeout=3).ask(Buyer.buy)
    finally:
        gate.set()
    eventually(lambda: (found := row(node, "buyer")).waiting == 0 and (found.waits_for, found.oldest_ask) == ((), None))


def test_the_status_warns_of_large_states_and_the_list_names_their_keys(node: LocalNode) -> None:
    node.register(Cart, name="single")
    node.actor_named("single", Cart).ask(Cart.add, "x" * 900_000)
    for key, size in {"ada": 10, "bob": 1000, "eve": 900_000}.items():
        cart(node, key).ask(Cart.add, "x" * size)
    eventually(lambda: row(node).problems == row(node, "single").problems == ("large",))
    listed = json.loads(run(node, "actors", "keys", "cart", "--largest", "--limit", "2", "--output", "json"))
    assert [each["key"] for each in listed["keys"]] == ["eve", "bob"]
    run(node, "actors", "delete", "cart", "--key", "eve")
    eventually(lambda: not row(node).problems)


@dataclass
class Numbers:
    last: int


class Invoices(ClusterActor[Numbers]):
    def take(self) -> int:
        self.state.last += 1
        return self.state.last


@pytest.mark.parametrize("key", [None, "north"])
def test_messages_wait_until_an_operator_gives_the_first_state(node: LocalNode, tmp_path: Path, caplog, key: str | None) -> None:
    node.register(Invoices, name="invoices", each="key" if key else None)
    assert "waits until `coterie actors replace`" in caplog.text
    invoices = node.actor_named("invoices", Invoices, key=key)
    invoices.tell(Invoices.take)
    (file := tmp_path / "state.json").write_text('{"last": 5000}')
    command = ["actors", "replace", "invoices", str(file), "--addr", node.ref.addresses()["http"], *(["--key", key] if key else [])]
    eventually(lambda: clusterctl(*command).returncode == 0)  # the cluster learns of the need from the first failed start
    assert invoices.ask(Invoices.take) == 5002
    assert "Traceback" not in caplog.text

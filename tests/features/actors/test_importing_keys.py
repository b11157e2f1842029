"""`import` loads what `export` prints, and its timers fire with the same arguments."""

from __future__ import annotations

import json
import queue
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal

import pytest

from coterie import ClusterActor, InvalidRequest
from coterie.testing import LocalCluster, LocalNode
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
BIG = 10**30 + 1
ODD = "a\u2028b/\x1b[2J😀"
CALLS: queue.SimpleQueue[object] = queue.SimpleQueue()


@dataclass
class Fee:
    amount: Decimal


FEE = Fee(Decimal("0.10000000000000000001"))


class Account(ClusterActor[int]):
    def _plan(self) -> None:
        if self.key == "plain":
            self.timers.set("tick", Account.tick, args=(BIG, {"é": [0.1]}), every="1h")
        else:
            self.timers.set("charge", Account.charge, args=(b"[1.10, 2]", FEE), kwargs={"rate": 1e22}, every="1h")
            self.timers.set("fee", FEE, every="1h")

    def add(self, amount: int) -> int:
        self._plan()
        self.state += amount
        return self.state

    def tick(self, number: int, rates: dict[str, list[float]]) -> None:
        CALLS.put((number, rates))

    def charge(self, raw: bytes, *fees: Fee, **options: float) -> None:
        CALLS.put((raw, fees, options))

    def on_receive(self, message: Fee) -> None:
        CALLS.put(message)


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalCluster(1, request_timeout=TIMEOUT) as cluster:
        cluster["n1"].register(Account, name="account", each="key")
        for key in (ODD, "plain"):
            cluster["n1"].actor_named("account", Account, key=key).ask(Account.add, BIG)
        yield cluster["n1"]


def run(node: LocalNode, *arguments: object):
    return clusterctl("actors", *map(str, arguments), "--addr", node.ref.addresses()["http"])


def exported(node: LocalNode, name: str) -> list[str]:
    return list(node.actor_operator(name).export_keys())


def test_the_commands_copy_a_class_and_overwrite_only_with_the_flag(node, tmp_path, caplog):
    lines = run(node, "export", "account").stdout
    file = tmp_path / "keys.jsonl"
    file.write_text(lines, encoding="utf-16", newline="\r\n")
    assert json.loads(run(node, "import", "copy", file).stdout) == {"imported": 2, "kept": 0, "keptKeys": [], "created": True}
    assert "import-keys" in caplog.text and "plain" not in caplog.text
    node.register(Account, name="copy", each="key")
    copy = node.actor_named("copy", Account, key="plain")
    assert copy.ask(Account.add, 0) == BIG
    assert "".join(exported(node, "copy")) == lines  # although `add` has set the timer again
    copy.ask(Account.add, 1)
    again = run(node, "import", "copy", file)
    assert (again.returncode, json.loads(again.stdout)["keptKeys"], copy.ask(Account.add, 0)) == (0, [ODD, "plain"], BIG + 1)
    assert (run(node, "import", "copy", file, "--overwrite").returncode, copy.ask(Account.add, 0)) == (0, BIG)


def test_timers_fire_with_exact_arguments_although_an_earlier_message_sets_them_again(node):
    odd, plain = map(json.loads, exported(node, "account"))
    assert list(plain["timers"][0]) == ["name", "due", "every", "method", "arguments"]  # as in version 0.7.0
    for timer in odd["timers"] + plain["timers"]:
        timer["due"] -= 3600
    operator = node.actor_operator("due")
    operator.import_keys(exported(node, "account"))
    for key in (ODD, "plain"):
        node.actor_named("due", Account, key=key).tell(Account.add, 1)
    operator.import_keys(map(json.dumps, (odd, plain)), overwrite=True)
    eventually(lambda: sum(operator.show(key=key)["waiting"] for key in (ODD, "plain")) == 5, "the ticks wait")
    node.register(Account, name="due", each="key")
    expected = [(BIG, {"é": [0.1]}), (b"[1.10, 2]", (FEE,), {"rate": 1e22}), FEE]
    assert sorted(repr(CALLS.get(timeout=TIMEOUT)) for _ in expected) == sorted(map(repr, expected))


def test_kept_keys_are_the_first_ones_of_the_file(node):
    keys = [f"{number:03}" for number in reversed(range(300))]
    lines = [json.dumps({"key": key, "state": 1}) for key in keys]
    operator = node.actor_operator("reversed")
    operator.import_keys(lines)
    assert operator.import_keys(lines).kept_keys == keys[:100]


def test_unusual_states_and_many_keys_come_back_unchanged(node):
    states = ["null", "0.10000000000000000001", "1e999", '{"$bytes": "/wA="}', f'"{"x" * 2_000_000}"', *map(str, range(300))]
    lines = [f'{{"key":"k{number:03}","state":{state},"timers":[]}}\n' for number, state in enumerate(states)]
    lines.append('{"key":"lost","lost":true,"timers":[]}\n')
    operator = node.actor_operator("many")
    operator.import_keys(lines[280:281])
    assert operator.import_keys(lines) == (305, 1, ["k280"], False)
    assert exported(node, "many") == lines


def timed(**fields: object) -> bytes:
    return json.dumps({"key": "x", "timers": [{"name": "t", "due": 5, "method": "tick"} | fields]}).encode()


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b'{"key":"7","state":1}', "same key as line 8"),
        (b'{"key":"x","state":', "no complete JSON"),
        (b'{"key":"x","state":1,"state":2}', "twice"),
        (b'{"key":"\xe9","state":1}', "not UTF-8"),
        (b'{"key":"","state":1}', "key is empty"),
        (b'{"key":"x"}', "neither"),
        (timed(weekday=1), "unknown field"),
        (timed(due=1_800_000_000_000), "due"),
        (timed(method="tick "), "name of a method"),
        (timed(method=None), "needs either"),
        (timed(arguments=[{"name": "[0]", "value": 1}]), "names no parameter"),
        (timed(arguments=[{"name": "number", "value": 1}], call="gA=="), "differ"),
    ],
)
def test_a_bad_line_is_named_and_nothing_changes(node, tmp_path, line, cause):
    file = tmp_path / "keys.jsonl"
    file.write_bytes(b"".join(b'{"key":%d,"state":1}\n' % number for number in range(300)) + b"\n" + line)
    with pytest.raises(InvalidRequest, match=f"line 302.*{cause}"):
        node.actor_operator("account").import_keys(file)
    assert len(exported(node, "account")) == 2

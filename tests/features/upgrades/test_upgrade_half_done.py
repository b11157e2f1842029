"""Calls that a release has left half done finish during a rolling upgrade, and after a deploy that sets `finish=True`."""

from __future__ import annotations

import contextlib
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie import Cluster, __version__
from coterie.proto.formats import NEWEST_FORMAT
from tests.chaos.upgrades import stored_format
from tests.features.upgrades import half_done
from tests.features.upgrades.half_done import STAGES, Ledger, Meter, Order
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.releases import COMMITS, checkout, with_previous
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
METERS = ("gas", "power", "water")
# The actor of each kind of call. A failed call of `patient` pauses for a retry, and one of `hasty` becomes a letter.
CALLS = {"tell": "patient", "after": "patient", "every": "patient", "letter": "hasty", "timer-letter": "hasty", "ask": "hasty"}
LETTERS = ("letter", "timer-letter")


class Shop:
    """Has one order of each kind for each stage."""

    def __init__(self, home: Path, client: Cluster) -> None:
        self.home = home
        self.client = client

    def order(self, stage: str, kind: str):
        return self.client.actor_named(CALLS[kind], Order, key=f"{stage}.{kind}")

    def show(self, stage: str, kind: str) -> dict:
        return self.client.actor_operator(CALLS[kind]).show(key=f"{stage}.{kind}")

    def ask(self, stage: str):
        return self.order(stage, "ask").using(message_id="order", timeout=WAIT).submit(Order.buy, f"gate-{stage}")

    def begin(self, stage: str) -> None:
        self.client.actor_operator(f"gate-{stage}").pause()
        self.ask(stage)
        for kind in ("tell", "letter"):
            self.order(stage, kind).tell(Order.buy)
        for kind, schedule in (("after", "after"), ("every", "every"), ("timer-letter", "after")):
            self.order(stage, kind).tell(Order.buy_later, schedule)

    def wait_half_done(self, stage: str) -> None:
        for kind in CALLS:
            eventually(lambda kind=kind: self._is_half_done(stage, kind), f"{stage}.{kind} is half done", within=WAIT)

    def _is_half_done(self, stage: str, kind: str) -> bool:
        if kind in LETTERS:
            return len(self.client.actor_operator("hasty").letters(key=f"{stage}.{kind}")["letters"]) == 1
        shown = self.show(stage, kind)
        if kind == "ask":
            return [each["actor"] for each in shown["waitsFor"]] == [f"gate-{stage}"]
        return "answer is lost" in (shown.get("reason") or "")

    def release(self, stage: str) -> None:
        """Let the letters run again, and the ask go on."""
        self.client.actor_operator(f"gate-{stage}").resume()
        for kind in LETTERS:
            assert self.client.actor_operator("hasty").requeue(key=f"{stage}.{kind}")["requeued"] == 1

    def mend_bank(self, stage: str) -> None:
        (self.home / stage).touch()

    def wait_finished(self, stage: str) -> None:
        def is_finished(kind: str) -> bool:
            self.client.actor_operator(CALLS[kind]).retry(key=f"{stage}.{kind}")  # the pauses have grown long
            return bool(self.order(stage, kind).state())

        for kind in CALLS:
            eventually(lambda kind=kind: is_finished(kind), f"{stage}.{kind} finishes", within=WAIT)
        assert self.ask(stage).get() == [1]

    def meter(self, key: str):
        return self.client.actor_named("meter", Meter, key=key)

    def wait_fees(self) -> None:
        for key, before in {key: self.meter(key).state() for key in METERS}.items():
            eventually(lambda key=key, before=before: self.meter(key).state() > before, within=WAIT)


def check_bank(bank: Path, fees: dict[str, int], release: str) -> None:
    """A bank takes money once for each idempotency key, so each payment must have exactly one of its own."""
    requests = {path.name: [line.split() for line in path.read_text().splitlines()] for path in bank.iterdir()}
    orders = [f"{stage}.{kind}" for stage in STAGES for kind in CALLS]
    owed = {f"{order}.{part}" for order in orders for part in ("deposit", "rest")}
    owed |= {f"{meter}.{number}.fee" for meter, count in fees.items() for number in range(count)}
    assert set(requests) == owed
    keys = {payment: {key for key, _ in lines} for payment, lines in requests.items()}
    assert [payment for payment in owed if len(keys[payment]) > 1] == [], "these are paid twice"
    assert len(set().union(*keys.values())) == len(owed), "two payments share a key"
    versions = {payment: [version for _, version in lines] for payment, lines in requests.items()}
    for order in orders:
        assert versions[f"{order}.deposit"] == [release], f"{order} has repeated a finished step"
        if order.startswith(STAGES[2:]) and not order.endswith(".ask"):
            assert set(versions[f"{order}.rest"]) == {release, __version__}, f"both versions must have tried the rest of {order}"
    print(
        len(orders), "calls and", sum(fees.values()), "ticks made", len(owed), "payments in", sum(map(len, requests.values())), "requests"
    )


@pytest.mark.parametrize("release", with_previous("0.8.0"))
def test_half_done_calls_pay_once_through_a_rolling_upgrade_and_a_deploy_with_finish(tmp_path: Path, release: str) -> None:
    old = checkout(COMMITS[release], tmp_path / "old")
    (tmp_path / "bank").mkdir()
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, half_done)
        for host in HOSTS:
            hosts.launch(host, old)
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        shop = Shop(tmp_path, client)
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        for key in METERS:
            shop.meter(key).tell(Meter.begin)
        for stage in STAGES:
            shop.begin(stage)
        for stage in STAGES:
            shop.wait_half_done(stage)

        for host, stage in zip(HOSTS, STAGES[:3], strict=True):
            shop.wait_fees()
            hosts.deploy(host)
            shop.mend_bank(stage)
            shop.release(stage)
            shop.wait_finished(stage)

        for host in HOSTS:
            hosts.deploy(host, "finish")
        shop.wait_half_done("finish")
        shop.release("finish")
        for kind in (*LETTERS, "ask"):  # without `finish`, the lost answer would end these calls
            eventually(lambda kind=kind: shop.show("finish", kind).get("failures", 0) > 1, f"finish.{kind} runs again", within=WAIT)
        shop.mend_bank("finish")
        shop.wait_finished("finish")
        shop.wait_fees()

        fees = {key: shop.meter(key).ask(Meter.end) for key in METERS}
        for stage in STAGES:
            assert client.actor_named(f"gate-{stage}", Ledger).state() == 1
            for kind in CALLS:
                assert shop.order(stage, kind).state() == [1]
                assert client.actor_named("ledger", Ledger, key=f"{stage}.{kind}").state() == 1
        assert [client.actor_operator(name).letters()["total"] for name in ("patient", "hasty", "meter")] == [0, 0, 0]
        eventually(lambda: not any(each.waiting or each.problems for each in client.status().actors), within=WAIT)
        hosts.stop("a")
        assert stored_format(SimpleNamespace(data=tmp_path / "a" / "data")) == NEWEST_FORMAT
    check_bank(tmp_path / "bank", fees, release)

"""Orders that a release has left half done end paid and shipped, or refunded and not shipped, through an upgrade."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from collections import Counter
from pathlib import Path

import pytest

from coterie import Cluster, __version__
from tests.chaos.examples import books
from tests.chaos.examples.checks import check_books
from tests.features.upgrades import refund_shop, refunding
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts, worker
from tests.features.upgrades.refund_shop import FAULTS, Shop, shop_of
from tests.features.upgrades.refunding import PRICE, STAGES, WITH_ROWS, ImpatientOrder
from tests.support.processes.nodes import Node
from tests.support.processes.programs import printed_in, running
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
ACTIONS = ("charge", "ship", "refund")


def start(hosts: Hosts, source: Path) -> None:
    for host in HOSTS:
        hosts.launch(host, source)
    for host in HOSTS:
        hosts.wait_ready(host)


def connect(hosts: Hosts, stack: contextlib.ExitStack) -> Shop:
    client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
    eventually(lambda: client.status().may_fail == 1, within=WAIT)
    return shop_of(hosts.home, client)


def check(shop: Shop) -> None:
    accounts = {key: shop.books.account(key) for key in shop.statuses}
    check_books(dict.fromkeys(accounts, PRICE), shop.statuses, accounts)
    assert {each.charged for each in accounts.values()} == {PRICE}
    assert {shop.books.count(key, "charge") for key in accounts if "charge" not in key} == {1}, "a finished step has run again"
    print(dict(Counter(shop.statuses.values())), "in", sum(len(shop.books.requests(key)) for key in accounts), "requests")


def check_rows(shop: Shop, *stages: str) -> None:
    for name, key, action, _ in (order for stage in stages for order in shop.orders(stage) if order[0] in WITH_ROWS):
        failure = "GaveUp" if name == "impatient" else "CallCancelled"
        events = ["charged", failure, "refunded"] if action == "refund" else ["charged", "shipped"]
        assert shop.order(name, key).rows(ImpatientOrder.events).items() == list(enumerate(events, 1)), key


@pytest.mark.integration
def test_steps_rows_and_refunds_of_the_previous_release_take_effect_once(tmp_path: Path) -> None:
    """Each refund gets a late answer, which no version may take.

    The versions finish each other's strict messages. A message of `finish=True` runs in an old worker, until a new one may adopt it.
    """
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    shutil.copy(books.__file__, tmp_path)
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, refunding)
        start(hosts, old)
        shop = connect(hosts, stack)
        for rules, stages in (("finish", ("both-workers", "old-worker", "upgraded")), ("strict", ("new-worker",))):
            with worker(hosts, f"old-{rules}", old, rules):
                for stage in stages:
                    shop.begin(stage)
                    shop.answer_late(stage)
        hosts.deploy("a")
        # A worker tries a failed step again when it starts, so the bank must work before that.
        shop.retry("new-worker")
        with worker(hosts, "new-1", Node.source):
            shop.wait_ended("new-worker", *ACTIONS)
            with worker(hosts, "old-1", old, "finish"):
                hosts.deploy("b")
                shop.finish("both-workers")
        with worker(hosts, "old-2", old, "finish"):
            hosts.deploy("c")
            shop.finish("old-worker")
        shop.retry("upgraded")
        with worker(hosts, "new-2", Node.source):
            shop.wait_ended("upgraded", *ACTIONS)
            shop.begin("stored")
            shop.answer_late("stored")
        shop.retry("stored")
        with worker(hosts, "old-3", old, "strict"):
            shop.wait_ended("stored", *ACTIONS)
        check_rows(shop, *STAGES)
        assert not shop.client.dead_letters().letters

    assert shop.versions_of("both-workers") == shop.versions_of("old-worker") == {PREVIOUS}
    assert shop.versions_of("new-worker") == shop.versions_of("upgraded") == shop.versions_of("stored") == {PREVIOUS, __version__}
    assert len(shop.statuses) == len(STAGES) * len(shop.classes) * len(FAULTS)
    check(shop)


@pytest.mark.parametrize("release", ["0.9.0", "0.10.0"])
def test_half_done_orders_keep_exact_books_when_all_hosts_are_upgraded_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    old = checkout(COMMITS[release], tmp_path / "old")
    shutil.rmtree(old / "tests")  # The old client imports today's helpers.
    shutil.copy(books.__file__, tmp_path)
    saga = tmp_path / "old_saga"
    if release == "0.9.0":
        shutil.copytree(old / "examples" / "saga", saga)
        monkeypatch.syspath_prepend(tmp_path)
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, refunding)
        start(hosts, old)
        (folder := tmp_path / "old-client").mkdir()
        settings = {"COTERIE_HOSTS": hosts.entries, "COTERIE_SECRET": hosts.secret, "PYTHONPATH": f"{old}{os.pathsep}{Node.source}"}
        client = (sys.executable, "-m", refund_shop.__name__, "upgraded")
        with worker(hosts, "old-worker", old, "finish"), running(folder, *client, **settings) as process:
            assert process.wait(4 * WAIT) == 0, printed_in(folder)
        for host in HOSTS:
            hosts.stop(host)
        if saga.exists():  # This is the step of the upgrade that the changelog asks for.
            (saga / "app.py").write_text((saga / "app.py").read_text().replace(", finish=True", ""))
        start(hosts, Node.source)
        shop = connect(hosts, stack)
        with worker(hosts, "new-worker", Node.source):
            shop.finish("upgraded")
        check_rows(shop, "upgraded")
        assert not shop.client.dead_letters().letters

    assert shop.versions_of("upgraded") == {release, __version__}
    assert len(shop.statuses) == len(shop.classes) * len(FAULTS) + 2 * saga.exists()
    check(shop)

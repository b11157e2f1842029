"""Calls that the three engines of 0.11.0 have left half done repeat no effect during a rolling upgrade, or after it."""

from __future__ import annotations

import contextlib
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie import Cluster
from coterie.proto.formats import NEWEST_FORMAT
from tests.chaos.upgrades import stored_format
from tests.features.upgrades import half_done
from tests.features.upgrades.half_done_shop import Stage
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts, worker
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration, pytest.mark.timeout(600)]


def test_half_done_calls_of_three_engines_repeat_no_effect_through_a_rolling_upgrade(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_HOME", str(tmp_path))
    old = checkout(COMMITS["0.11.0"], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, half_done)
        for host in HOSTS:
            hosts.launch(host, old)
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        client.actor_operator("courier").pause()
        during = [Stage(client, f"after-{host}", "sequence", "letter", "nested") for host in HOSTS[:2]]
        beside = Stage(client, "beside-an-old-worker", "sequence", "race", "timed_out")
        last = Stage(client, "last")
        for stage in (*during, beside, last):
            stage.begin()

        # A process of 0.11.0 remains, and must finish the calls of its earlier engines.
        for host, stage in zip(HOSTS, during, strict=False):
            hosts.deploy(host)
            stage.mend()
            stage.finish()

        hosts.deploy(HOSTS[-1])
        for call in (*beside.calls, *last.calls):
            if call.method not in ("letter", "approval"):
                eventually(lambda call=call: is_adopted(call), f"{call.key} has a path", within=WAIT)
        last.deliver_late_answers()
        # An old worker that got an adopted message would take the late answers, or send its asks again.
        with worker(hosts, "old-worker", old):
            for stage in (beside, last):
                stage.mend()
                stage.finish()
        hosts.stop("a")
        assert stored_format(SimpleNamespace(data=tmp_path / "a" / "data")) == NEWEST_FORMAT


def is_adopted(call) -> bool:
    messages = call.operator.patches("none", key=call.key)["messages"]
    return bool(messages) and all(each["strict"] for each in messages)

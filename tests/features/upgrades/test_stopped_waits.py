"""Calls of 0.11.0 keep their branch although a stopped wait has got a late outcome, or a step in `finally` has overtaken a retry."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from tests.features.upgrades import stopped_waits
from tests.features.upgrades.stopped_waits import Order, effects_of
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration]
WAIT = 60


def test_adopted_calls_finish_in_their_branch_or_stop_with_the_right_advice(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    old = os.environ | {"PYTHONPATH": str(checkout(COMMITS["0.11.0"], tmp_path / "old"))}
    subprocess.run([sys.executable, stopped_waits.__file__], env=old, check=True, timeout=2 * WAIT)
    with Cluster.from_env() as cluster:
        stopped_waits.register(cluster)
        operator = cluster.actor_operator("plain")

        def finished(key: str) -> list[str]:
            eventually(cluster.actor_named(key.partition(".")[0], Order, key=key).state, f"{key} finishes", within=WAIT)
            return effects_of(key)

        def stopped(key: str) -> str:
            eventually(lambda: "PathChanged" in (operator.show(key=key)["reason"] or ""), f"{key} stops", within=WAIT)
            return operator.show(key=key)["reason"]

        # Only `finish=True` has stored that the method had stopped the step. Its late result must not ship the order in either class.
        assert finished("finish.late_charge") == ["charge", "mail: refund", "cut off", "last", "refund"]
        assert "skip it" in stopped("plain.late_charge")
        assert effects_of("plain.late_charge") == ["charge", "mail: refund", "cut off"]

        assert "skip it" in stopped("plain.late_beside_other_work")
        assert effects_of("plain.late_beside_other_work") == ["mail: refund", "cut off"]

        assert finished("plain.impatient") == ["mail: refund", "cut off", "last", "refund"]
        assert finished("plain.race") == ["book quick", "cut off", "last", "pay quick"]

        key = "plain.unlock_after_step"
        assert "skip it" not in stopped(key), "the charge has succeeded, so a skip would leave a paid order"
        operator.accept(operator.paths(key=key)["paths"][0]["id"], key=key)
        assert finished(key) == ["failure", "unlock", "charge", "cut off", "last", "ship"]

        key = "plain.unlock_after_ask"
        (first,) = operator.letters(key=key)["letters"]
        assert operator.requeue(key=key)["requeued"] == 1
        eventually(lambda: operator.letters(key=key)["letters"] not in ([], [first]), "the final error makes a new letter", within=WAIT)
        assert effects_of(key) == ["unlock"]

"""The half-done calls of the three engines of 0.11.0 finish or stop, and its cluster that has used only maps gains actors."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.features.upgrades import half_done
from tests.features.upgrades.half_done_shop import Stage
from tests.support.stored import SOURCES, cluster_from
from tools.make_data_dir_calls import HERE, MAPS, PRICES, STAGE, patient_calls

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.mark.parametrize("source", [*SOURCES, "archive"])
def test_half_done_calls_finish_or_stop_and_repeat_no_effect(source: str, directory: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_HOME", str(tmp_path))
    shutil.copy(HERE / "effects", tmp_path)
    with cluster_from(HERE, source, directory) as cluster:
        stage = Stage(cluster, STAGE)
        stage.mend()
        half_done.register_callees(cluster)
        stage.deliver_late_answers()
        half_done.register_callers(cluster)
        stage.finish()
        for call in patient_calls(cluster):  # A deadline that began again would let the step run.
            call.check_finished(["refund", "mail"])

        operator = cluster.actor_operator("plain")
        key = f"{STAGE}.plain.caught_step"
        assert "check its effects and skip it" in operator.show(key=key)["reason"]
        operator.skip(key=key)
        assert half_done.effects_of(key) == ["refund"]


@pytest.mark.parametrize("source", SOURCES)
def test_cluster_that_has_used_only_maps_keeps_them_and_runs_actors(source: str, directory: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_HOME", str(tmp_path))
    with cluster_from(MAPS, source, directory) as cluster:
        assert {name: cluster.map("prices").get(name) for name in PRICES} == PRICES
        half_done.register_callees(cluster)
        assert cluster.actor_named("ledger", half_done.Ledger, key="ada").ask(half_done.Ledger.book, "tea") == 1

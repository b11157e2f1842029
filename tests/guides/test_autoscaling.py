"""The query of the recipe for KEDA gives one true number, or none."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.guides.page import blocks
from tests.guides.shell import ROOT
from tests.support.manifests import app_of_image
from tests.support.processes.prometheus import MISSING


def test_the_workers_name_the_cluster_and_a_queue_of_the_shop(tmp_path: Path) -> None:
    (manifest,) = [each for each in blocks(ROOT / "docs/operate/autoscaling.md") if each.kind == "yaml"]
    command = next(yaml.safe_load_all(manifest.text))["spec"]["template"]["spec"]["containers"][0]["command"]
    module, _, name = command[2].partition(":")
    source = f"from {module} import {name} as found; print(*{{task.options.queue for task in found._functions.tasks.values()}})"
    queues = subprocess.check_output([sys.executable, "-B", "-c", source], cwd=app_of_image(tmp_path), text=True)
    assert command[3:] == ["--queue", queues.strip()]
    assert f'queue="{command[4]}"' in manifest.text


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
@pytest.mark.parametrize(
    ("leader", "backlogs", "expected"),
    [(1, (30, 45), [30]), (1, (), [0]), (0, (30, 45), [])],
    ids=["a stale follower", "an unused queue", "no leader"],
)
def test_the_query_follows_the_leader(tmp_path: Path, leader: int, backlogs: tuple[int, ...], expected: list[int]) -> None:
    (manifest,) = [each for each in blocks(ROOT / "docs/operate/autoscaling.md") if each.kind == "yaml"]
    query = list(yaml.safe_load_all(manifest.text))[1]["spec"]["triggers"][0]["metadata"]["query"]
    series = {f'go_cluster_is_leader{{job="shop",instance="{n}"}}': value for n, value in enumerate((leader, 0))}
    series |= {f'coterie_queue_backlog{{job="shop",instance="{n}",queue="default"}}': value for n, value in enumerate(backlogs)}
    check = {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": value} for value in expected]}
    given = [{"series": name, "values": str(value)} for name, value in series.items()]
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": given, "promql_expr_test": [check]}]}))
    done = subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

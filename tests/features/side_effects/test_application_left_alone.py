"""A node changes nothing in the logs and metrics of its application."""

from __future__ import annotations

import logging

import httpx

from coterie.testing import LocalCluster
from tests.support.processes.programs import output_of


def test_a_node_neither_uses_nor_changes_the_loggers_of_uvicorn(caplog, monkeypatch):
    access = logging.getLogger("uvicorn.access")
    monkeypatch.setattr(access, "handlers", [handler := logging.NullHandler()])
    monkeypatch.setattr(access, "propagate", True)
    monkeypatch.setenv("WEB_CONCURRENCY", "many")
    caplog.set_level(logging.INFO)
    with httpx.Client(verify=False, trust_env=False) as client, LocalCluster(1) as cluster:  # the connection is open at the stop
        assert client.get(f"http://{cluster.leader.ref.addresses()['http']}/status").status_code == 200
    assert access.handlers == [handler] and access.propagate
    assert [record.getMessage() for record in caplog.records if record.name.startswith("uvicorn")] == []


METRICS = """
import os, prometheus_client
from coterie.node.metrics.metrics import Metrics

first, second = Metrics("n1"), Metrics("n2")
first.elections.inc(3), first.term.set(7), first.fsync_seconds.observe(0.5)
for node in (first, second):
    print([node.registry.get_sample_value(f"coterie_{name}") for name in ("elections_total", "term", "fsync_seconds_sum")])
print(os.listdir("metrics"))
prometheus_client.Counter("orders", "The application's own").inc()
print(len(os.listdir("metrics")))
"""


def test_the_metrics_of_a_node_stay_out_of_the_directory_for_the_applications_workers(tmp_path):
    (tmp_path / "metrics").mkdir()
    assert output_of(tmp_path, METRICS, PROMETHEUS_MULTIPROC_DIR="metrics") == "[3.0, 7.0, 0.5]\n[0.0, 0.0, 0.0]\n[]\n1\n"


UNCONFIGURED = """
from coterie import Cluster
from coterie.django import transactions

transactions.install()  # as importing the backend does
cluster = Cluster(SETTINGS)
add = cluster.task(lambda a, b: a + b, name="add")
with cluster:
    print("sum", add.enqueue(1, 2).result(timeout=30))
"""


def test_tasks_work_in_a_program_that_imports_the_django_app_and_never_configures_django(tmp_path):
    assert "sum 3" in output_of(tmp_path, UNCONFIGURED)

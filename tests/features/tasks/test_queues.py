"""A process runs only the tasks of its queues, and can enqueue all."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, InvalidRequest
from coterie.testing import LocalCluster
from tests.support.processes.commands import CLUSTERCTL, Program

SHOP = """
from coterie import Cluster

cluster = Cluster(node_id="n1", in_memory=True, bootstrap=True, raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0", queues="mail")
cluster.start()

@cluster.task(queue="mail")
def send() -> None:
    print("sent")

@cluster.task(queue="ocr")
def scan() -> None:
    print("scanned, and the mail is", mail.status())

mail = send.enqueue()
scan.enqueue()
"""


def test_a_task_of_another_queue_waits() -> None:
    with LocalCluster(1, queues=["ocr", "mail"]) as cluster:
        other = cluster.task(name="other")(lambda: "default").enqueue()
        assert cluster.task(name="scan", queue="ocr")(lambda: "ocr").enqueue().result(timeout=30) == "ocr"
        assert other.status() == "waiting"


def test_the_flag_applies_to_a_cluster_that_starts_at_import(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    worker = Program(CLUSTERCTL, "worker", "shop:cluster", "--queue", "ocr", "--queue", "orc", cwd=tmp_path)
    try:
        worker.wait_line("scanned, and the mail is waiting", 60)
        worker.wait_line("has no task with the queue 'orc'; its queues: mail, ocr", 60)
        assert "sent" not in worker.text
    finally:
        worker.kill()


@pytest.mark.parametrize("queue", ["", "a,b", "a b", "a\x00", 3, "x" * 201])
def test_a_queue_that_no_list_can_name_is_refused(queue: Any) -> None:
    with pytest.raises(InvalidRequest, match="queue="):
        Cluster(node_id="n1").task(queue=queue)(lambda: None)

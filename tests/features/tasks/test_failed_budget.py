"""Failed tasks stay, and their full budget refuses as little as it can."""

from __future__ import annotations

import queue

import pytest

from coterie import Overloaded, RejectRecord, TaskFailed
from coterie.testing import LocalCluster
from tests.support.waiting import eventually


def test_a_full_budget_refuses_only_new_work_of_the_function_that_fills_it():
    with LocalCluster(1, backlog_size="1MiB") as nodes:
        cluster = nodes["n1"]
        sent = queue.Queue()

        @cluster.task
        def upload(document: bytes) -> None:
            if document:
                raise RejectRecord("the service is down")

        @cluster.task
        def forward() -> str:
            return upload.enqueue(b"").id

        @cluster.on("documents", each="cluster", name="upload", start="oldest")
        def on_document(number: int) -> None:
            sent.put(upload.enqueue(b"").id)

        failed = [upload.enqueue(bytes(600_000))]
        with pytest.raises(TaskFailed):
            failed[0].result(30)
        failed.append(upload.enqueue(bytes(600_000)))
        with pytest.raises(TaskFailed):
            failed[1].result(30)

        with pytest.raises(Overloaded, match=r"'upload' of .*test_failed_budget has most of them"):
            upload.enqueue(b"")
        eventually(lambda: any("so its new work is refused" in each for each in cluster.status().warnings))
        cluster.publish("documents", 1)
        for task_id in (forward.enqueue().result(30), sent.get(timeout=30)):
            assert upload.get_result(task_id).result(30) is None
        assert [each.status() for each in failed] == ["failed", "failed"]

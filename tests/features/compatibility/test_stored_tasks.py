"""Data directories and backups of versions 0.2.0 to 0.7.0 open with their tasks in every state.

The tools that tests/data/README.md names wrote them, on a little-endian 64-bit machine. Never regenerate them to make a test pass.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from coterie import TaskCancelled, TaskFailed
from coterie.testing import wait_for_tasks
from tests.support.processes.json_answers import answer
from tests.support.stored import SOURCES, cluster_from
from tools import make_data_dir_actors as actors
from tools import make_data_dir_keys as keys
from tools import make_data_dir_stores as stores
from tools import make_data_dir_suspects as suspects
from tools.make_data_dir_tasks import CENTURY, HERE, PARTS, STATES, Order, enqueue, expected, step

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("files", "more"),
    [(HERE, {}), (suspects.HERE, suspects.STATES), (stores.HERE, {}), (stores.TABLES, {}), (actors.HERE, {}), (keys.HERE, {})],
    ids=["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"],
)
def test_tasks_of_an_earlier_release_open_whole_and_run(directory: Path, source: str, files: Path, more: dict[str, str]) -> None:
    """The processes of the running tasks have died. In 0.3.0, that would have failed a suspect that ran alone without retries."""
    states = STATES | more
    cluster = cluster_from(files, source, directory)
    calls: list[str] = []

    def noted(label: str, order: Order, *tags: str, copy_to: str | None = "nobody", **more: int) -> str:
        calls.append(label)
        return step(label, order, *tags, copy_to=copy_to, **more)

    with cluster:
        for part in PARTS:
            for label, state in states.items():
                is_stirred = state == "running" or "suspect" in label  # by the end of its process, which may still be registered
                possible = ("running", "waiting", "delayed") if is_stirred else (state,)
                assert cluster.task_result(f"{part} {label}").status() in possible, f"{part} {label}"
            with pytest.raises(TaskFailed, match=r"attempt 2: .*no such customer"):
                cluster.task_result(f"{part} failed").result(timeout=30)
            with pytest.raises(TaskCancelled):
                cluster.task_result(f"{part} cancelled").result(timeout=30)
        assert [queue.name for queue in cluster.status().tasks if queue.paused] == ["paused"]

        task = cluster.task(noted, name="step", keep=CENTURY)  # a shorter time would drop the results, which age
        assert enqueue(task, "logged succeeded").result(timeout=30) == expected("logged succeeded"), "its id is still taken"
        for name in ("paused", "unknown", *(suspects.NAMES if more else ())):
            cluster.task(noted, name=name, concurrency=1)
        answer("tasks", "resume", "paused", "--data", str(directory))
        assert answer("tasks", "retry", "--all", "--data", str(directory))["count"] == len(PARTS), "no other task has failed"
        wait_for_tasks(cluster, timeout=60, delayed=True)

    unfinished = [label for label, state in states.items() if state not in ("succeeded", "cancelled")]
    assert sorted(calls) == sorted(f"{part} {label}" for part in PARTS for label in unfinished)
    lines = [("running", "second of its key", "third of its key")]
    if more:
        lines += [("suspect alone", "behind the suspect"), ("urgent", "paused")]
    for part, labels in itertools.product(PARTS, lines):
        line = [f"{part} {label}" for label in labels]
        assert [label for label in calls if label in line] == line
    with cluster:  # from what this version has stored
        for label in calls:
            assert cluster.task_result(label).result(timeout=30) == expected(label)
        for part in PARTS if files in (stores.HERE, stores.TABLES, actors.HERE, keys.HERE) else ():
            check_store(cluster.store(part, str))


def check_store(store) -> None:
    assert not store.put("final", "another")
    assert store.get_many(["plain", "final", "deleted"]) == {"plain": "second", "final": "only"}
    assert not store.group("closed").add("c", "third")
    group = store.group("open")
    assert not group.add("a", "again")
    assert group.add("c", "third")
    with group.claim() as parts:
        assert list(parts.items()) == [("b", "first"), ("a", "second"), ("c", "third")]

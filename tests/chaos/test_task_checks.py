"""The checks of the campaign for tasks notice each violation."""

from __future__ import annotations

import pytest

from tests.chaos.task_checks import Attempt, Outage, Task, check_tasks

KILLED = Outage(10.5, 12.0, frozenset({"n1a"}), False)


def attempt(token: int, started: float, number: int = 1, outcome: str = "returned", worker: str = "n1a") -> Attempt:
    return Attempt(worker, token, number, started, started + 1, started + 1, outcome)


def task(label: str, *attempts: Attempt, began: float = 0.0, outcome: str = "acknowledged", **more: object) -> Task:
    return Task(label, began, outcome=outcome, acknowledged=began + 0.1, id=label, attempts=list(attempts), **more)


def check(*tasks: Task) -> dict[str, int]:
    return check_tasks(list(tasks), {each.id: each.attempts[-1].token for each in tasks if each.attempts}, [KILLED])


def test_repeats_after_errors_and_faults_are_allowed_and_a_delayed_task_is_overtaken() -> None:
    figures = check(
        task("a", attempt(1, 1, outcome="raised"), attempt(2, 10, 2, "killed"), attempt(3, 12, 3), key="k"),
        task("b", attempt(5, 30), began=1, key="k", delay=20),
        task("c", attempt(4, 14), began=2, key="k"),
    )
    assert (figures["acknowledged"], figures["repeated after raised"], figures["repeated after killed"]) == (3, 1, 1)


@pytest.mark.parametrize(
    ("complaint", "tasks"),
    [
        ("has not succeeded", [task("a")]),
        ("has not succeeded", [task("a", attempt(1, 10, outcome="killed"))]),
        ("has not succeeded", [task("a", attempt(1, 10, outcome="lost"))]),
        ("refused, and ran", [task("a", attempt(1, 1), outcome="refused")]),
        ("started early", [task("a", attempt(1, 1), delay=2)]),
        ("enqueued twice", [task("a", attempt(1, 10), attempt(2, 12))]),
        ("without a fault", [task("a", attempt(1, 1), attempt(2, 12, 2))]),
        ("without a fault", [task("a", attempt(1, 10, worker="n2a"), attempt(2, 12, 2))]),
        ("ran at once", [task("a", attempt(1, 10), attempt(2, 10.5, 2))]),
        ("ran at once", [task("a", attempt(1, 1), key="k"), task("b", attempt(2, 1.5), key="k")]),
        ("out of order", [task("a", attempt(2, 5), key="k"), task("b", attempt(1, 2), began=1, key="k")]),
    ],
)
def test_a_violation_is_found(complaint: str, tasks: list[Task]) -> None:
    with pytest.raises(AssertionError, match=complaint):
        check(*tasks)

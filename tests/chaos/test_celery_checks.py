"""The checks of the campaign for Celery notice each violation."""

from __future__ import annotations

import pytest

from tests.chaos.celery_tasks.checks import Note, check_tasks, result_of, tasks_of

KILLED = 1  # at the time 10
SURVIVOR = 2
IN_ORDER = [result_of("a"), result_of("b")]


def sent(label: str, countdown: float = 0.0, header: list[str] | None = None, accepted: bool = True) -> list[Note]:
    return [Note("sending", label, 0.0, 0, [countdown, header]), *[Note("accepted", label, 0.0, 0, [])] * accepted]


def ran(label: str, at: float, worker: int = SURVIVOR, steps: int = 3, results: list[str] | None = None) -> list[Note]:
    return [Note(kind, label, at, worker, [results]) for kind in ("started", "ended", "committed")[:steps]]


def check(notes: list[Note], **results: str) -> dict[str, int]:
    tasks = tasks_of(notes)
    return check_tasks(tasks, {label: result_of(label) for label in tasks} | results, {KILLED: 10.0})


HEADER = sent("a") + sent("b") + ran("b", 1) + ran("a", 2)


def test_a_kill_may_repeat_the_runs_that_it_interrupts() -> None:
    figures = check(
        [
            *(sent("a", countdown=5) + ran("a", 5, KILLED, steps=1) + ran("a", 11)),
            *(sent("b") + ran("b", 9.9, KILLED, steps=2) + ran("b", 11)),
            *(sent("c", header=["a", "b"]) + ran("c", 12, results=IN_ORDER)),
            *sent("d", accepted=False),
        ]
    )
    assert figures == {
        "accepted": 3,
        "chords": 1,
        "countdowns": 1,
        "repeated, killed while it ran": 1,
        "repeated, killed before its commit": 1,
        "sent without an answer": 1,
    }


@pytest.mark.parametrize(
    ("complaint", "notes"),
    [
        ("is lost", sent("a")),
        ("is lost", sent("a", accepted=False) + ran("a", 9, KILLED, steps=1)),
        ("is lost", HEADER + sent("c", header=["a", "b"], accepted=False)),
        ("never ran", sent("a") + ran("a", 1)[2:]),
        ("started early", sent("a", countdown=5) + ran("a", 4.9)),
        ("other results", HEADER + sent("c", header=["a", "b"]) + ran("c", 3, results=IN_ORDER[::-1])),
        ("was not killed", sent("a") + ran("a", 9, steps=1) + ran("a", 11)),
        ("was not killed", sent("a") + ran("a", 8, KILLED, steps=1) + ran("a", 9)),
        ("was committed", sent("a") + ran("a", 9.9, KILLED) + ran("a", 11)),
        ("long before the kill", sent("a") + ran("a", 1, KILLED, steps=2) + ran("a", 11)),
    ],
)
def test_a_violation_is_found(complaint: str, notes: list[Note]) -> None:
    with pytest.raises(AssertionError, match=complaint):
        check(notes)


def test_a_missing_result_is_found() -> None:
    with pytest.raises(AssertionError, match="its result is 'PENDING'"):
        check(HEADER, a="PENDING")

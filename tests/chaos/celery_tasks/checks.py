"""Checks the notes of the Celery application against what the broker and the result backend guarantee."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import attrs

from tests.chaos.task_checks import REPORTING, ROUNDING

NOTES: Final = "notes"  # the name of the file
EARLY: Final = 10.0  # seconds before its time at which the broker delivers a delayed task


class Note(NamedTuple):
    kind: str
    label: str
    at: float
    worker: int
    more: list[Any]


@attrs.define
class Run:
    """One call of a task.

    Attributes:
        results: The argument of a chord's callback.
        committed: Whether the cluster has confirmed its acknowledgement to the worker.
    """

    worker: int
    started: float
    results: list[str] | None = None
    ended: float = math.inf
    committed: bool = False


@attrs.define
class Task:
    """One task. `runs` are in the order of their starts.

    Attributes:
        header: The labels of the chord whose callback this is.
        accepted: Whether `apply_async` has returned. Otherwise the task may or may not exist.
    """

    label: str
    began: float
    countdown: float = 0.0
    header: list[str] | None = None
    accepted: bool = False
    runs: list[Run] = attrs.field(factory=list)


def result_of(label: str) -> str:
    return f"result of {label}"


def read_notes(path: Path, since: int = 0) -> list[Note]:
    """Return the complete notes that begin at this byte or later."""
    with path.open("rb") as file:
        file.seek(since)
        lines = file.read().split(b"\n")[:-1]
    return [Note(kind, label, at, worker, more) for kind, label, at, worker, *more in map(json.loads, lines)]


def tasks_of(notes: Iterable[Note]) -> dict[str, Task]:
    tasks: dict[str, Task] = {}
    latest: dict[tuple[str, int], Run] = {}
    for kind, label, at, worker, more in notes:
        assert kind != "unexpected", f"sending {label} raised: {more[0]}"
        if kind == "sending":
            tasks[label] = Task(label, at, *more)
        elif kind == "accepted":
            tasks[label].accepted = True
        elif kind == "started":
            latest[label, worker] = Run(worker, at, *more)
            tasks[label].runs.append(latest[label, worker])
        elif kind == "ended":
            latest[label, worker].ended = at
        elif kind == "committed":
            assert (label, worker) in latest, f"the worker {worker} has acknowledged a task that it never ran: {tasks[label]}"
            latest[label, worker].committed = True
    return tasks


def check_tasks(
    tasks: Mapping[str, Task], results: Mapping[str, str], kills: Mapping[int, float], with_gevent: Container[int] = ()
) -> Counter[str]:
    """Return figures, or raise AssertionError.

    Args:
        results: What the result backend has for each label.
        kills: The time at which each worker was killed.
        with_gevent: The workers of that pool. Its timers count from the last turn of the event loop, so they fire early with any broker.
    """
    figures: Counter[str] = Counter()
    for task in tasks.values():
        is_due = task.header is not None and all(tasks[label].runs for label in task.header)
        if task.accepted or task.runs or is_due:
            assert task.runs and task.runs[-1].ended < math.inf, f"it is lost: {task}"
            assert results[task.label] == result_of(task.label), f"its result is {results[task.label]!r}: {task}"
        for run in task.runs:
            allowed = EARLY if run.worker in with_gevent else 0.0
            assert run.started >= task.began + task.countdown - allowed - ROUNDING, f"it started early: {task}"
            assert task.header is None or run.results == list(map(result_of, task.header)), f"it got other results: {task}"
        for run, following in pairwise(task.runs):
            _check_interrupted(task, run, following, kills.get(run.worker, math.inf))
            figures["repeated, killed while it ran" if run.ended == math.inf else "repeated, killed before its commit"] += 1
        figures["accepted" if task.accepted else "sent without an answer"] += 1
        figures["chords"] += task.accepted and task.header is not None
        figures["countdowns"] += task.accepted and task.countdown > 0
    return figures


def _check_interrupted(task: Task, run: Run, following: Run, killed: float) -> None:
    """Only the kill of its own worker may repeat a run. Elections, pauses, deploys and the death of a node may not."""
    assert killed <= following.started, f"it ran again, although its worker was not killed: {task}"
    assert not run.committed, f"it ran again, although its acknowledgement was committed: {task}"
    assert killed <= run.ended + REPORTING, f"it ran again, although it had ended long before the kill at {killed}: {task}"

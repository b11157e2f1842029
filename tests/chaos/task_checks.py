"""Checks the notes of `task_clients` against what tasks guarantee."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from tests.chaos.task_clients import TTL
from tests.support.lines import complete_lines

REPORTING: Final = 2.0  # seconds after the end of a function in which a fault may still keep the cluster from learning of it
ROUNDING: Final = 0.005  # seconds; due times are milliseconds of another clock


class Outage(NamedTuple):
    """The time from a fault until all workers could write again.

    Attributes:
        workers: Those that it hit, or whose node it hit.
        leaderless: Whether the cluster lost its leader, so that other workers could not renew their leases either.
    """

    began: float
    ended: float
    workers: frozenset[str]
    leaderless: bool


@attrs.define
class Attempt:
    """One call of the function. `valid`: the latest moment at which its lease was certainly valid."""

    worker: str
    token: int
    number: int
    started: float
    valid: float = -math.inf
    ended: float = math.inf
    outcome: str = "killed"


@attrs.define
class Task:
    """One task. `attempts` are in the order of their tokens."""

    label: str
    began: float
    key: str | None = None
    delay: float | None = None
    outcome: str = "unknown"
    acknowledged: float = math.inf
    id: str = ""
    attempts: list[Attempt] = attrs.field(factory=list)


def read_tasks(paths: Iterable[Path]) -> list[Task]:
    notes = [(path.stem, *json.loads(line)) for path in paths for line in complete_lines(path)]
    tasks = {label: Task(label, at, *more) for _, kind, label, at, *more in notes if kind == "enqueue"}
    attempts: dict[tuple[str, str, int], Attempt] = {}
    for worker, kind, label, at, *more in notes:
        assert kind != "unexpected", f"enqueue of {label} raised: {more[0]}"
        task = tasks[label]
        if kind == "acknowledged":
            task.outcome, task.acknowledged, task.id = kind, min(at, task.acknowledged), more[0]
        elif kind == "refused":
            task.outcome = kind
        elif kind == "start":
            attempts[worker, label, more[0]] = attempt = Attempt(worker, *more, at)
            task.attempts.append(attempt)
        elif kind == "valid":
            attempts[worker, label, more[0]].valid = more[1]
        elif kind == "end":
            attempts[worker, label, more[0]].ended, attempts[worker, label, more[0]].outcome = at, more[1]
    for task in tasks.values():
        task.attempts.sort(key=lambda attempt: attempt.token)
    return list(tasks.values())


def check_tasks(tasks: list[Task], results: Mapping[str, int | str], outages: list[Outage]) -> Counter[str]:
    """Return figures, or raise AssertionError. `results` has the result of each acknowledged task, by id."""
    figures: Counter[str] = Counter()
    by_key: dict[str, list[Task]] = defaultdict(list)
    for task in tasks:
        _check_outcome(task, results)
        _check_one_at_a_time([task])
        for attempt, following in pairwise(task.attempts):
            assert attempt.number < following.number, f"it was enqueued twice: {task}"
            assert attempt.outcome == "raised" or _interrupted(attempt, following, outages), f"it ran twice without a fault: {task}"
            figures[f"repeated after {attempt.outcome}"] += 1
        if task.key:
            by_key[task.key].append(task)
        figures.update([task.outcome, *["with a key"] * bool(task.key), *["delayed"] * bool(task.delay)])
        figures["with an id"] += task.id == task.label
    for same_key in by_key.values():
        _check_one_at_a_time(same_key)
        _check_order(same_key)
    return figures


def _check_outcome(task: Task, results: Mapping[str, int | str]) -> None:
    if task.outcome == "refused":
        assert not task.attempts, f"it was refused, and ran: {task}"
    elif task.outcome == "acknowledged" or task.attempts:
        assert task.attempts, f"it has not succeeded ({results.get(task.id)}), and was never called: {task}"
        assert task.attempts[-1].outcome == "returned", f"it has not succeeded ({results.get(task.id)}): {task}"
        assert not task.id or results[task.id] == task.attempts[-1].token, f"its result is {results[task.id]}: {task}"
        assert all(each.started >= task.began + (task.delay or 0) - ROUNDING for each in task.attempts), f"it started early: {task}"


def _check_one_at_a_time(tasks: list[Task]) -> None:
    """A function may outlive its lease. But no later attempt may start while an earlier one still passes its checks."""
    token, valid, holder = 0, -math.inf, None
    for attempt, task in sorted(((each, one) for one in tasks for each in one.attempts), key=lambda pair: pair[0].token):
        assert attempt.token > token, f"two attempts have the token {token}: {task}"
        assert attempt.started > valid, f"two ran at once: {task} and {holder}"
        token = attempt.token
        if attempt.valid > valid:
            valid, holder = attempt.valid, task


def _interrupted(attempt: Attempt, following: Attempt, outages: list[Outage]) -> bool:
    lost = attempt.outcome == "lost"
    since = attempt.started - (TTL if lost else 0.0)  # a lease that was not renewed in time may end after the outage
    until = attempt.ended + REPORTING if attempt.outcome != "killed" else following.started
    return any(
        outage.began <= until and since <= outage.ended and (attempt.worker in outage.workers or (lost and outage.leaderless))
        for outage in outages
    )


def _check_order(tasks: list[Task]) -> None:
    """A task that was acknowledged before another was enqueued has ended before that one starts, unless it was delayed."""
    ran = [task for task in tasks if task.attempts]
    earlier = sorted((task for task in ran if not task.delay), key=lambda task: task.acknowledged, reverse=True)
    last: Task | None = None
    for task in sorted(ran, key=lambda task: task.began):
        while earlier and earlier[-1].acknowledged < task.began:
            before = earlier.pop()
            if last is None or before.attempts[-1].token > last.attempts[-1].token:
                last = before
        assert last is None or last.attempts[-1].token < task.attempts[0].token, f"out of order: {task} ran before {last}"

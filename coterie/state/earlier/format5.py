"""The commands that a cluster with nodes of version 0.2.0 understands.

Their state, format 5, knows no pools, no reserves, no notes on attempts, and no rule for a task that a process can't decode.
It drops the label of a task, and the headers that only serve tracing.
"""

from __future__ import annotations

from typing import Any, Final

from coterie.state.tasks.commands import (
    CHILDREN,
    HOOK_PREFIX,
    MAX_DECLINED,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    Outcome,
    TaskRecord,
    Work,
    declined_pause,
)

FIELDS_IN_5: Final[dict[type[Any], int]] = {Enqueue: 7, Work: 10, EndAttempt: 7, ChangeTasks: 4}


def is_optional(header: str) -> bool:
    """Return whether a header only serves tracing, so that it may be dropped."""
    return header in ("baggage", "traceparent", "tracestate") or header.startswith("sentry-")


def needs_upgrade(command: object) -> bool:
    """Return whether a command would have a wrong effect by the rules of format 5."""
    if isinstance(command, Enqueue):
        essential = command.headers and not all(map(is_optional, command.headers))
        return bool(command.priority or command.expires or command.timeout or command.queue or essential)
    if isinstance(command, Work):
        return command.task.startswith(HOOK_PREFIX)
    return isinstance(command, NoteAttempt) or (isinstance(command, ChangeTasks) and command.force)


class Format:
    """All later formats, which take the commands of a worker as they are."""

    shares_threads = True  # whether `task_threads` applies
    takes_notes = True  # whether the cluster accepts `NoteAttempt`

    def work(self, work: Work, pool_slots: int) -> Work:
        return work

    def end_attempt(self, command: EndAttempt, task: TaskRecord) -> EndAttempt:
        return command


class Format5(Format):
    shares_threads = False
    takes_notes = False

    def work(self, work: Work, pool_slots: int) -> Work:
        return work._replace(ahead=0, slots=min(work.slots, pool_slots) if work.pool == CHILDREN else work.slots)

    def end_attempt(self, command: EndAttempt, task: TaskRecord) -> EndAttempt:
        if command.outcome is not Outcome.UNDECODABLE:
            return command
        ending = "postponed" if task.attempt <= MAX_DECLINED else "rejected"  # each try counts as an attempt here
        return command._replace(ending=ending, due=command.time + declined_pause(task.attempt))

"""Adapts the commands of a process while the cluster has nodes of version 0.2.0.

Their state, format 5, knows no pools, no reserves, no notes on attempts, and no rule for a task that a process can't decode.
"""

from __future__ import annotations

from coterie.actors.service.runners.core import Ending
from coterie.actors.state.task_commands import CHILDREN, MAX_DECLINED, TaskRecord, Work, declined_pause


class Format:
    """All later formats, which take the commands of a process as they are."""

    shares_threads = True  # whether `task_threads` applies
    takes_notes = True  # whether the cluster accepts `NoteAttempt`

    def work(self, work: Work, pool_slots: int) -> Work:
        return work

    def ending(self, ending: Ending, task: TaskRecord) -> Ending:
        return ending


class Format5(Format):
    shares_threads = False
    takes_notes = False

    def work(self, work: Work, pool_slots: int) -> Work:
        return work._replace(ahead=0, slots=min(work.slots, pool_slots) if work.pool == CHILDREN else work.slots)

    def ending(self, ending: Ending, task: TaskRecord) -> Ending:
        if ending.cause != "undecodable":
            return ending
        # Each try counts as an attempt here.
        return ending._replace(
            ending="postponed" if task.attempt <= MAX_DECLINED else "rejected", after=declined_pause(task.attempt) / 1000
        )

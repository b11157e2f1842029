"""Turns the tasks of format 5 or 6 into those of format 7."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from coterie.state.earlier.store import ALONE_AFTER
from coterie.state.earlier.table import EarlierTable
from coterie.state.tables import Tables
from coterie.state.tasks.commands import SetTaskPolicy, UpgradeTasks
from coterie.state.tasks.table import TaskTable

FIRST_POLICY: Final = SetTaskPolicy(10, 2, 10_000, 300_000, 125)  # of a log that skips format 7, until its leader sets another


def migrated(old: EarlierTable, tables: Tables, policy: SetTaskPolicy, index: int) -> TaskTable:
    """Return a table with the same tasks and workers. It consumes `old`."""
    old.upgrade(UpgradeTasks(), index)
    for queue in old.queues.values():
        queue.prioritized = "prioritized" in queue.totals
    for task in [each for each in old.records.values() if each.deaths or each.forgiven]:
        # A suspect goes on running, but has its process to itself no longer. Its deaths include attempts that never began.
        run = task.run and replace(task.run, alone=0, alone_until=0)
        old.records[task.id] = replace(task, deaths=min(task.deaths, ALONE_AFTER), forgiven=False, run=run)
    table = TaskTable.of_row(old.ownership, old.changed, tables, [policy, old.clock, old.pool_rows(), old.settles_at])
    table.order = old.order
    for kind, *row in old.queue_rows():
        table.load(kind, row)
    table.load_tasks(old.records.values())
    table.loaded()
    table.stirred = dict(table.queues)
    return table

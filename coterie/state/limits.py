"""The limits of the shared state. A command sets them, so all nodes agree."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from coterie.proto.formats import FORMAT_8
from coterie.state.declarations import Effect, declare
from coterie.state.work_origin import CONTINUES, FROM_TASK
from coterie.transport.tokens import Role

UNLIMITED: Final = 1 << 50  # bytes that no disk holds


@declare("set_limits", since=FORMAT_8, role=Role.NODE, effect=Effect.MAINTAINS)
class SetLimits(NamedTuple):
    """Set the limits. The first one begins format 8. Returns Done.

    The leader proposes its own whenever the state has others. A lower limit deletes nothing by itself.
    """

    backlog_bytes: int = 2 << 30  # of all tasks that wait or run, and again of the failed ones from format 15 on
    ended_bytes: int = 256 << 20  # of all results of tasks, and again of Celery's failed ones. Before format 15, of all failed ones
    task_names: int = 4000  # a queue of Celery takes two
    stored_bytes: int = UNLIMITED  # in all stores, whatever their budgets are
    step_bytes: int = 1 << 20  # that one command frees in a store beyond its own size. Later commands do the rest
    map_bytes: int = 64 << 20  # in all maps
    locks: int = 10_000  # that have a holder
    places: int = 100_000  # processes that hold a lock or wait for one
    jobs: int = 1000
    extra_percent: int = 10  # of the backlog, only for the tasks that running tasks send

    def backlog_for(self, standing: int) -> float:
        """Return the bytes up to which the backlog takes a task of this standing."""
        if standing == CONTINUES:
            return math.inf
        extra = self.backlog_bytes * self.extra_percent // 100 if standing == FROM_TASK else 0
        return self.backlog_bytes + extra


# Earlier versions have these as constants, so they never change.
BEFORE_FORMAT_8: Final = SetLimits(
    backlog_bytes=320 << 20,
    ended_bytes=64 << 20,
    task_names=1000,
    stored_bytes=2 << 30,
    step_bytes=UNLIMITED,
    map_bytes=64 << 20,
    locks=10_000,
    places=100_000,
    jobs=1000,
    extra_percent=0,
)

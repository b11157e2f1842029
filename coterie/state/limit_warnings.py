"""Words the warnings for limits on a number of things, and for evicted replies.

The backlog, maps and stores count bytes, and have their own warnings, which begin before they are full.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning
from coterie.state import remembered_ids
from coterie.state.state import SharedState
from coterie.state.tasks.table import TaskTable

EVICTED_FOR: Final = 600.0  # seconds of the warning. After them, no caller may expect the evicted reply


def reached_limits(state: SharedState) -> Iterator[StatusWarning]:
    limits = state.limits
    # A new name or job replaces an unused one.
    queues = state.tasks.queues.values()
    if len(queues) >= limits.task_names and all(queue.living or queue.counts.total() for queue in queues):
        yield _warning(limits.task_names, "names of tasks", "use fewer tasks or queues (a queue of Celery takes two names)")
    if isinstance(state.tasks, TaskTable) and (ids := state.tasks.ids.remembered).is_nearly_full(remembered_ids.MAX_IDS):
        yield warning_kinds.TASK_IDS_NEARLY_FULL(
            f"tasks: {len(ids):,} ids are remembered, and beyond {remembered_ids.MAX_IDS:,} the oldest are forgotten early; "
            "give the busiest functions a short keep, or enqueue their tasks without an id"
        )
    if len(state.jobs) >= limits.jobs and all(job.registrations or job.running for job in state.jobs.values()):
        yield _warning(limits.jobs, "jobs", "combine some")
    if len(state.locks) >= limits.locks:
        yield _warning(limits.locks, "held locks", "release some, or use fewer names")
    if sum(map(len, state.locks.values())) >= limits.places:
        yield _warning(limits.places, "holders and waiters of locks", "look for a holder that hangs, with coterie locks")


def evicted_replies(state: SharedState, wall: float) -> Iterator[StatusWarning]:
    counters = state.actors.receipts.counters
    if counters.evicted_at and abs(wall - counters.evicted_at) < EVICTED_FOR:
        yield warning_kinds.ACTOR_REPLIES_EVICTED(
            f"actors: replies to asks with a message_id have exceeded {counters.budget / (1 << 20):,.0f} MiB, so some were dropped "
            "within their ten minutes; a repeat of those asks has no effect, but raises AlreadyApplied; "
            "return smaller replies, or omit the message_id of asks that only read"
        )


def crowded_message_ids(state: SharedState) -> Iterator[StatusWarning]:
    ids = state.actors.receipts.remembered
    if ids.is_nearly_full(remembered_ids.MAX_IDS):
        yield warning_kinds.ACTOR_IDS_FULL(
            f"actors: the cluster remembers {len(ids):,} ids of messages, and forgets the oldest beyond {remembered_ids.MAX_IDS:,}, "
            'so a late repeat may run again; omit the message_id of asks that only read, or register the busiest classes with keep="10m"'
        )


def _warning(limit: int, what: str, remedy: str) -> StatusWarning:
    return warning_kinds.LIMIT_REACHED(f"the limit of {limit:,} {what} is reached, and more are refused; {remedy}")

"""Words a warning for each limit on a number of things that is reached.

The backlog, maps and stores count bytes, and have their own warnings, which begin before they are full.
"""

from __future__ import annotations

from collections.abc import Iterator

from coterie.actors.state.state import SharedState
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning


def reached_limits(state: SharedState) -> Iterator[StatusWarning]:
    limits = state.limits
    # A new name or job replaces an unused one.
    queues = state.tasks.queues.values()
    if len(queues) >= limits.task_names and all(queue.living or queue.counts.total() for queue in queues):
        yield _warning(limits.task_names, "names of tasks", "use fewer tasks or queues (a queue of Celery takes two names)")
    if len(state.jobs) >= limits.jobs and all(job.registrations or job.running for job in state.jobs.values()):
        yield _warning(limits.jobs, "jobs", "combine some")
    if len(state.locks) >= limits.locks:
        yield _warning(limits.locks, "held locks", "release some, or use fewer names")
    if sum(map(len, state.locks.values())) >= limits.places:
        yield _warning(limits.places, "holders and waiters of locks", "look for a holder that hangs, with coterie locks")


def _warning(limit: int, what: str, remedy: str) -> StatusWarning:
    return warning_kinds.LIMIT_REACHED(f"the limit of {limit:,} {what} is reached, and more are refused; {remedy}")

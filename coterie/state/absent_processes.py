"""Ends single items of an absent process, whose `cache.lock` must stay.

`EndProcess` and `ExpireLeases` would end too much. So the node sends the commands that the process itself could send.
"""

from __future__ import annotations

from typing import Final

from coterie.state.commands import FAILED, STOPPED, Command, Finish, Release, UnregisterJob
from coterie.state.ownership import Owned
from coterie.state.state import SharedState
from coterie.state.tasks.commands import LEAVING, Assignment, EndAttempt, Outcome, Work

REGISTRATIONS: Final = ("job", "worker")  # these kinds must end first, or the process would get its work back


def ending(state: SharedState, node: str, owned: Owned, time: int) -> Command | None:
    """Return the command that ends an item, or None if it needs none."""
    kind, name, process, number = owned
    text = f"its lease on {node} has ended"
    if kind == "lock":
        return Release(name, node, process, number, time)
    if kind == "job":
        return UnregisterJob(name, node, process, time)
    if kind == "run":
        run = state.jobs[name].runs[number]
        return Finish(name, number, run.token, STOPPED if run.repeatable else FAILED, text, time)
    if kind == "task":
        attempt = state.tasks.running[name].run
        assert attempt is not None
        outcome = _outcome(attempt)
        return EndAttempt(name, attempt.token, outcome.ending, error=text, time=time, cause=outcome.cause)
    worker = state.tasks.queues[name].workers[node, process]
    if worker.slots == LEAVING:  # no command removes a single worker, but this one gets no tasks
        return None
    options = worker.timeout, worker.limit, worker.retries, worker.keep
    return Work(name, node, process, LEAVING, worker.ttl, *options, time, worker.function, worker.queue, hooks=tuple(worker.hooks))


def _outcome(attempt: Assignment) -> Outcome:
    """Return the outcome that costs a task as much as the end of its lease."""
    if not attempt.begun:
        return Outcome.STOPPED
    return Outcome.RAISED if attempt.overdue and not attempt.crowded else Outcome.THAWED

"""Deliberate bugs of the shared state, which the `state` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from coterie.actors.buffer.messages import KeepState
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.runtime import clock
from coterie.node.fitness import Fitness
from coterie.sdk.holder import HolderLease
from coterie.sdk.shared.lock_requests import LockRequests
from coterie.sdk.shared.map_copy import MapCopy
from coterie.state.commands import NOTHING
from coterie.state.commits import Commit
from coterie.state.expiry import Elapsed, Timers
from coterie.state.leases import LeaderLeases, NodeLease
from coterie.state.processes import Processes
from coterie.state.state import SharedState
from coterie.state.tasks.attempts import RunningAttempt
from coterie.state.tasks.endings import end
from coterie.state.tasks.queue import TaskQueue
from coterie.state.watches import _History
from coterie.taskqueue.tasks import runs as task_runs
from coterie.taskqueue.tasks.runs import TaskRuns
from coterie.taskqueue.tasks.slots import Slots

Patch = tuple[Any, str, Any]


def silence_counts_as_death() -> Patch:
    """A restarted node releases the items of a process that has not attached yet."""
    original = Processes._release_absent

    def release_absent(self: Processes, now: float) -> None:
        self._absent_since = dict.fromkeys(self._absent_since, -math.inf)
        original(self, now)

    return Processes, "_release_absent", release_absent


def node_promises_too_much() -> Patch:
    """The node promises its holders more than the leader waits."""
    original = NodeLease.end
    return NodeLease, "end", lambda self, process, ttl: original(self, process, ttl) + 0.2 * ttl


def renewal_covers_absent_processes() -> Patch:
    """The leader renews for all processes of a node."""
    original = LeaderLeases.renew
    return LeaderLeases, "renew", lambda self, node, now, processes: original(self, node, now, self.state.ownership.processes(node))


def renewed_without_applying() -> Patch:
    """A node that doesn't apply the log keeps renewing."""
    return NodeLease, "waits", False


def acquired_with_a_full_disk() -> Patch:
    """A node that can't apply the log accepts acquisitions."""
    return Fitness, "refusal", lambda self, node: None


def suspension_not_counted() -> Patch:
    """Leases use the monotonic clock, which stops while the machine is suspended."""
    return clock, "now", lambda: clock.time.monotonic()  # noqa: PLW0108 - a run replaces `time`


def restores_skip_the_same_tokens() -> Patch:
    """Each restore adds the same number to the tokens."""
    return SharedState, "_skip_to", lambda self, command, index: NOTHING


def age_counts_from_any_message() -> Patch:
    """A view takes each message of a node with a leader as proof that it is current."""

    def note_age(self: MapCopy, message: Any) -> None:
        self._view._live = message.live
        if message.live:
            self._view._confirmed_at = clock.now()

    return MapCopy, "_note_age", note_age


def view_shows_the_replay() -> Patch:
    """A restarted node sends its state before it has replayed its log."""
    return CommandProgress, "replaying", lambda self, now: False


def view_accepts_an_older_copy() -> Patch:
    """A view takes the snapshot of a restarted node that lacks the latest changes."""
    original = MapCopy._receive

    def receive(self: MapCopy, message: Any) -> None:
        if message.snapshot:
            self._view._revision = 0
        original(self, message)

    return MapCopy, "_receive", receive


def key_ages_before_it_is_written() -> Patch:
    """A new leader counts a key's age from the last recorded time before its `PutKey`."""

    def age(self: Elapsed, revision: int) -> float | None:
        before = max((time for mark, time in self.marks if mark < revision), default=0)
        return (self.marks[-1][1] - before) / 1000 if self.marks else None

    return Elapsed, "age", age


def ttl_restarts_with_each_leader() -> Patch:
    """A new leader times all keys from the start of its term."""
    return Timers, "_inherited_end", lambda self, revision, ttl, deadline=None: self._began + ttl


def late_caller_keeps_its_place() -> Patch:
    """A caller that no longer waits for a lock stays in its queue."""
    return LockRequests, "_give_up", LockRequests._enter


def interrupted_task_dropped() -> Patch:
    """A task ends with its process, as if it had been acknowledged at its start."""
    return RunningAttempt, "interrupt", lambda self, died: end(self._store, self._task, "succeeded", "", self._time)


def attempt_begins_without_a_lease() -> Patch:
    """A process begins each attempt that it hears of, however late."""
    original = TaskRuns._take

    def take(self: TaskRuns, task: Any, maybe_ended: bool) -> None:
        with (
            mock.patch.object(HolderLease, "extend"),
            mock.patch.object(task_runs, "HolderLease", lambda ttl, _: HolderLease(ttl, clock.now())),
        ):
            original(self, task, maybe_ended)

    return TaskRuns, "_take", take


def retry_loses_its_turn() -> Patch:
    """A task that is retried goes behind the other tasks of its key."""
    original = RunningAttempt._repeat

    def repeat(self: RunningAttempt, *given: Any) -> Any:
        if self._task.key:
            self._store.leave_line(self._task)
            self._store._lines.join(self._task)
        return original(self, *given)

    return RunningAttempt, "_repeat", repeat


def overdue_function_frees_its_slot() -> Patch:
    """A process takes another task while the function of a lost attempt still runs."""

    def keep(self: Slots, attempt: Any) -> None:
        self.free = lambda attempt: 1

    return Slots, "keep", keep


def limit_counts_each_process() -> Patch:
    """`limit` applies to each process, and not to the cluster."""
    return TaskQueue, "may_start", property(lambda self: not 0 < self.limit <= min(self.busy.get(each, 0) for each in self.workers or [0]))


def index_stored_apart() -> Patch:
    """The applied index reaches the disk one transaction after its changes."""
    original = Commit.write
    unstored: dict[Any, Any] = {}  # the latest commit of each storage

    def write(self: Commit, buffer: Any, writer: Any) -> Any:
        def ask(message: KeepState) -> Any:
            new = message.new
            earlier = unstored.get(new.storage, new)
            unstored[new.storage] = new
            return writer.ask(KeepState(earlier._replace(changes=new.changes), message.channel))

        return original(self, buffer, SimpleNamespace(ask=ask))

    return Commit, "write", write


def leader_overlooks_clients() -> Patch:
    """The leader confirms a renewal for clients without renewing, as version 0.1.0 does."""
    original = LeaderLeases.renew
    return LeaderLeases, "renew", lambda self, node, now, processes=(): original(self, node, now, [p for p in processes if "@" not in p])


def watch_resumes_without_changes() -> Patch:
    """A node continues the watch of a client without the changes since its last node."""
    return _History, "after", lambda self, name, revision: []


# {bug: how the text of the violation begins}
PROMISES: dict[Callable[[], Patch], str] = {
    silence_counts_as_death: "rule 1",
    node_promises_too_much: "rule 1",
    renewal_covers_absent_processes: "rule 3",
    renewed_without_applying: "rule 3",
    acquired_with_a_full_disk: "rule 3",
    suspension_not_counted: "rule 4",
    restores_skip_the_same_tokens: "rule 5",
    age_counts_from_any_message: "age",
    view_shows_the_replay: "view",
    view_accepts_an_older_copy: "view",
    key_ages_before_it_is_written: "expiry",
    ttl_restarts_with_each_leader: "expiry",
    late_caller_keeps_its_place: "liveness",
    interrupted_task_dropped: "interrupted",
    attempt_begins_without_a_lease: "task twice",
    retry_loses_its_turn: "task order",
    overdue_function_frees_its_slot: "task concurrency",
    limit_counts_each_process: "task limit",
    index_stored_apart: "stored state",
}
PROMISES_TO_CLIENTS: dict[Callable[[], Patch], str] = {leader_overlooks_clients: "rule 1", watch_resumes_without_changes: "view"}
# With these features and faults, a run finds a bug soon. The others need only locks and maps, so no change of tasks affects their seeds.
FOCUS: dict[Callable[[], Patch], tuple[str, ...]] = {
    silence_counts_as_death: ("restart",),
    node_promises_too_much: ("isolate",),
    renewal_covers_absent_processes: ("restart",),
    acquired_with_a_full_disk: ("fill_disk",),
    suspension_not_counted: ("suspend",),
    restores_skip_the_same_tokens: ("restore_or_recover",),
    age_counts_from_any_message: ("views", "lag", "isolate"),
    view_shows_the_replay: ("views", "restart"),
    view_accepts_an_older_copy: ("views", "restart"),
    interrupted_task_dropped: ("tasks", "kill"),
    attempt_begins_without_a_lease: ("tasks", "freeze", "isolate"),
    retry_loses_its_turn: ("tasks", "kill"),
    overdue_function_frees_its_slot: ("tasks", "isolate"),
    limit_counts_each_process: ("tasks", "transfer"),
    index_stored_apart: ("tasks", "stores", "restart"),
    watch_resumes_without_changes: ("views",),
}
STATE_BUGS = {bug.__name__: bug for bug in PROMISES | PROMISES_TO_CLIENTS}

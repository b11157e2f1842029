"""The way of an attempt through its process, from top to bottom. Pure code.

The state assigns a task to each slot that `slots` has registered. This source of `core.Runner` takes the task, starts it, watches its
timeout, and gives its ending to `reports`. `LocalPhase` names the steps, and `Attempt` has the rules for the ending.
Each attempt begins in a `Lane`. Only a short function's plain attempts share one, and those need no watching unless something happens.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from typing import Final, cast

from coterie.actors.runtime import presence
from coterie.proto.client_names import is_client
from coterie.sdk.calls.core import STOPPED, UNSTARTED, Ending, Execution, LocalPhase, Runner, TaskOptions
from coterie.sdk.holder import HolderLease
from coterie.state.messages import TaskChanges
from coterie.state.ownership import node_of
from coterie.state.tasks.commands import Outcome, Progress, TaskRecord, decode_tasks, modules_match
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.lanes import LANE_TIME, Lane
from coterie.taskqueue.tasks.reports import Reports
from coterie.taskqueue.tasks.slots import Registration, Slots
from coterie.transport.logs import Log

RESERVE_PATIENCE: Final = 10  # A reserved task waits here for a slot for the duration of this many commits.
# Any other task waits this many seconds for a slot. Without the wait, it would keep coming back until the cluster knows the slots.
SLOT_PATIENCE: Final = 0.2


class TaskRuns:
    """The source of attempts. See `core.Source`."""

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        runner.sources.append(self)
        self.runner: Runner = runner
        self.log = log
        self.slots = Slots(node_of(process, node), process, runner, log)
        self._now = runner.now
        self._process = process
        self._is_client = is_client(process)
        self._reports = Reports(runner, self.slots.intake, self._wake)
        self._queued: dict[Attempt, None] = {}  # The oldest attempt comes first.
        self._running: dict[Attempt, None] = {}
        self._lanes: dict[str, Lane[Attempt]] = {}  # These are the open lanes with followers. Each name has at most one.
        self._expired: deque[str] = deque(maxlen=1024)  # These are the ids of the tasks that were handed back as expired.
        self._newest = 0  # This is the highest token in the messages so far.
        self._freed = False  # This is true if a slot may have become free.
        self._check_at = math.inf

    def add(self, options: TaskOptions) -> None:
        """Run the tasks of a name from now on, or change their options."""
        self.slots.add(options)

    def set_pool(self, pool: str, slots: int) -> None:
        """Set how many functions of a pool may run at a time. See `Work.pool`."""
        self.slots.set_pool(pool, slots)
        self._freed = True

    # -- 1. The state assigns a task: GRANTED -----------------------------------------------------------------------------------

    def changed(self, message: TaskChanges) -> None:
        """Process the tasks that this process has got or lost."""
        names = self.slots.registrations  # An adapter, such as that for Celery, may take other names on the same link.
        tasks = {(task.id, task.run.token): task for task in decode_tasks(message.tasks) if task.run and task.name in names}
        if message.lost or message.snapshot:
            self._watch_all()
            self._check_losses(message, tasks)
        for key, task in tasks.items():
            if key not in self._reports.open:
                # A snapshot may be older than an answer, and a restarted node repeats its latest commands.
                self._take(task, maybe_ended=message.snapshot or key[1] <= self._newest)
            elif task.run is not None and task.run.cancelled:
                if (lane := self._lanes.get(task.name)) is not None:
                    self._close(lane)
                self._cancel(self._reports.open[key], task.run.forced)
        self._newest = max([self._newest, *[token for _, token in tasks]])

    def _take(self, task: TaskRecord, maybe_ended: bool) -> None:
        registration = self.slots.registrations[task.name]
        attempt = Attempt(self, task, registration.options)
        self._reports.open[task.id, attempt.token] = attempt
        # The state lacks the module of a registration that it has applied before format 15.
        is_unwanted = self.runner.leaving or not modules_match(task.module, registration.options.module)
        if is_unwanted:  # The state still has an earlier registration, so the task would keep coming back.
            registration.recalled = True
            self.slots.send_again(registration)
        if is_unwanted or attempt.assignment.cancelled:
            self.runner.finish(attempt, UNSTARTED)
            return
        # If the leader sends an expired task again, the clock of this process is wrong.
        if task.expires and task.attempt == 1 and task.id not in self._expired:
            attempt.expires = task.expires
        attempt.lease = HolderLease(attempt.ttl, -math.inf)
        held = registration.item
        # An attempt with a timeout must ask the node for its lease, because the node times the attempt from that question.
        if attempt.assignment.timeout:
            attempt.limit = self._now() + attempt.assignment.timeout
            self._wake(attempt.limit)
        elif held is not None and held.token <= attempt.token and held.ttl == attempt.ttl and not maybe_ended:
            # The attempt's lease lasts at least as long as the lease of the registration that preceded it.
            attempt.lease.extend(held.lease.until)
        if _may_share_lane(attempt, registration):
            self._set_patience(attempt)
            if attempt.lease.fresh(attempt.queued_until, self._is_client):
                self._queue(attempt)
                return
        attempt.is_watched = True
        self.runner.take(attempt)

    def _watch(self, attempt: Attempt) -> None:
        if not attempt.is_watched:
            attempt.is_watched = True
            self.runner.watch(attempt)

    def _watch_all(self) -> None:
        self.close_lanes()
        for attempt in self._queued:
            self._watch(attempt)

    def begin(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        # The log must record the start first, so that the cluster can count a death or refuse a late task.
        if attempt.assignment.confirm and not attempt.noted:
            self._reports.confirm(attempt, partial(self._confirmed, attempt))
        elif not (self._queued and attempt.assignment.reserved) and self.slots.admits(attempt, self.slots.free(attempt)):
            self._start(attempt)
        else:
            self._set_patience(attempt)
            self._queue(attempt)

    def _confirmed(self, attempt: Attempt, recorded: bool) -> None:
        if recorded and attempt.valid and not (attempt.reported or self.runner.leaving):
            self.begin(attempt)
        else:
            self.runner.finish(attempt, UNSTARTED)

    # -- 2. It waits for a slot, if it is a reserve, may share a lane, or the state's numbers were stale: QUEUED ----------------

    def _set_patience(self, attempt: Attempt) -> None:
        attempt.queued_until = self._now() + (RESERVE_PATIENCE * self._reports.commit if attempt.assignment.reserved else SLOT_PATIENCE)

    def _queue(self, attempt: Attempt) -> None:
        attempt.phase = LocalPhase.QUEUED
        self._queued[attempt] = None
        self._freed = True
        self._check_at = min(self._check_at, attempt.queued_until)

    def _start_queued(self) -> None:
        self._freed = False
        full = set()  # This set holds the names without a free slot, so that a long reserve costs only one check.
        for attempt in tuple(self._queued):
            name = attempt.task.name
            if name in full or (name in self._lanes and not attempt.is_watched):  # The attempt is in that lane, or joins the next one.
                continue
            if (free := self.slots.free(attempt)) <= 0:
                full.add(name)
            elif not attempt.valid or self._now() >= attempt.queued_until:
                self._hand_back(attempt)
            elif self.slots.admits(attempt, free):
                del self._queued[attempt]
                self._start(attempt)

    def _take_followers(self, first: Attempt) -> list[Attempt]:
        """Remove from the queue the attempts that may follow this one in its lane."""
        name = first.task.name
        followers: list[Attempt] = []
        if first.is_watched or first.since < self.slots.registrations[name].lane_pause.until:
            return followers
        room = self._reports.room() - 1 - sum(lane.size for lane in self._lanes.values())
        until = first.since + LANE_TIME
        for attempt in self._queued:
            if attempt.task.name == name:
                if len(followers) >= room or attempt.is_watched or attempt.queued_until < until:
                    break
                followers.append(attempt)
        for attempt in followers:
            del self._queued[attempt]
        return followers

    def _hand_back(self, attempt: Attempt) -> None:
        self.slots.stop_reserving(attempt.task.name)
        self.runner.finish(attempt, UNSTARTED)

    # -- 3. Its function runs: RUNNING ------------------------------------------------------------------------------------------

    def _start(self, attempt: Attempt) -> None:
        may_call = not attempt.has_expired if attempt.options.on_loop else attempt.enter()  # An event loop calls `enter` later.
        if not may_call:
            self._expired.append(attempt.task.id)
            self.runner.finish(attempt, Ending(Outcome.EXPIRED))
            return
        attempt.since = self._now()
        lane = Lane(attempt, self._take_followers(attempt), attempt.since, self._now)
        if lane.waiting:
            self._lanes[attempt.task.name] = lane
        self._occupy(attempt)
        attempt.lane = lane
        self.runner.start(attempt)
        attempt.lane = None  # The two would otherwise need the garbage collector.

    def _occupy(self, attempt: Attempt) -> None:
        self._watch(attempt)
        self._running[attempt] = None
        self._reports.started(attempt)
        self.slots.occupy(attempt)

    def close_lanes(self) -> None:
        """Catch up with all lanes, so that each attempt's `phase` is true."""
        for lane in tuple(self._lanes.values()):
            self._close(lane)

    def _close_behind(self, attempt: Attempt) -> None:
        """Close the lane in which this attempt runs, if that is open."""
        if (lane := self._lanes.get(attempt.task.name)) is not None and lane.current is attempt:
            self._close(lane)

    def _close(self, lane: Lane[Attempt]) -> None:
        """Report what has ended in a lane, and give its slot to the attempt that runs."""
        lane.close()
        registration = self.slots.registrations[lane.first.task.name]
        registration.lane_pause.note(lane.was_quick, self._now())
        if lane.waiting:
            self._queued = dict.fromkeys(lane.waiting) | self._queued
            self._wake(min([attempt.queued_until for attempt in lane.waiting]))
        if lane.done:
            self.runner.ended(*lane.done[0])  # The runner knows only the first attempt.
            followers = lane.done[1:]
            for attempt, _ in followers:
                attempt.phase = LocalPhase.ENDED
            self._reports.end(followers, registration.ahead, bool(self._queued))
            if (current := lane.current) is not None:
                current.since = lane.moved_at
                self._occupy(current)
                self.runner.note_running(current)
        del self._lanes[lane.first.task.name]
        self._freed = bool(self._queued)

    def progress(self, attempt: Attempt, progress: Progress) -> None:
        """Store what a function reports. Of frequent reports, only the latest is sent."""
        self._close_behind(attempt)
        attempt.progress = progress
        self._wake(attempt.progress_at)

    def waits(self, attempt: Attempt, name: str) -> None:
        """Note that a function waits for a task of this name, until `resumes`."""
        self._close_behind(attempt)
        attempt.waits += 1
        self.slots.note_waits(attempt, name)
        self._freed = True

    def resumes(self, attempt: Attempt) -> None:
        attempt.waits -= 1
        self.slots.note_waits(attempt)

    # -- 4. It may be cancelled or lost, or pass its timeout: OVERDUE, ABANDONED ------------------------------------------------

    def _cancel(self, attempt: Attempt, force: bool) -> None:
        attempt.stop()
        if not self._withdraw(attempt) and force and not attempt.forced.done:
            attempt.forced.set()

    def _withdraw(self, attempt: Attempt) -> bool:
        """Hand back an attempt unless its function was called. Returns whether it did."""
        if attempt.refuse_entry():
            self.runner.ended(attempt, UNSTARTED)
        elif not attempt.working:
            self.runner.finish(attempt, UNSTARTED)
        return not attempt.working

    def _check_losses(self, message: TaskChanges, assigned: dict[tuple[str, int], TaskRecord]) -> None:
        lost = set(message.lost)
        for kind, name in message.lost:
            if kind == "worker":
                self.slots.lose(name)
        for attempt in [each for key, each in self._reports.open.items() if key not in assigned]:
            if ("task", attempt.task.id) in lost and not attempt.reported:
                self.runner.holder.lose(attempt, "its lease has ended")
                self.slots.keep(attempt)  # This call also covers an OVERDUE attempt, which was already lost before.
            elif message.snapshot:
                self.runner.holder.verify(attempt)
        if message.snapshot:
            self.slots.verify()

    def lost(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        if not self._withdraw(attempt) and attempt.phase is not LocalPhase.OVERDUE:
            attempt.judge(STOPPED)  # The verdict is settled now, so that a later timeout is not a failure.
            self.slots.keep(attempt)

    def _time_out(self, attempt: Attempt) -> None:
        if self._withdraw(attempt):
            return
        ending = attempt.judge(STOPPED)
        if ending is not None and not (attempt.task.key or attempt.options.process or self.runner.leaving):
            self.runner.give_up(attempt, ending)
            return
        # The attempt stays, because the next task of its key must not run beside it, or because its child or process is about to end.
        attempt.phase = LocalPhase.OVERDUE
        self._reports.overdue(attempt, ending or STOPPED)  # Without this report, the node would consider this process frozen.
        if ending is not None:  # Without an ending, the function has ended in time, and only its hooks still run.
            self.log.warning("%s is asked to stop, and ends when its function does: %s", str(attempt.call), attempt.timeout_error)
            self.runner.holder.lose(attempt, attempt.timeout_error)

    # -- 5. It ends: ENDED ------------------------------------------------------------------------------------------------------

    def ended(self, lane: Lane[Attempt], ending: Ending) -> None:
        """Process the end of a lane's last function. See `Lane.advance`."""
        if self._lanes.get(lane.first.task.name) is lane:
            self._close(lane)
        if lane.current is not None:
            self.runner.ended(lane.current, ending)

    def returned(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        del self._running[attempt]
        lane = self._lanes.get(attempt.task.name)
        count = max(1, len(lane.done)) if lane is not None and lane.first is attempt else 1
        self.slots.release(attempt, self._now(), self._reports.commit, count)
        self._freed = bool(self._queued)

    def report(self, execution: Execution, ending: Ending) -> None:
        attempt = cast(Attempt, execution)
        self._queued.pop(attempt, None)
        if ending.outcome is Outcome.THAWED:
            text = "%s is interrupted, because its process was frozen with several functions: %s"
            self.log.warning(text, str(attempt.call), ending.error)
        # This failure is a timeout. The function's thread logs all other failures itself.
        elif ending.outcome is Outcome.RAISED and attempt.judge(ending) is not None:
            self.log.error("%s failed: %s", str(attempt.call), ending.error)
            if attempt.task.failures >= attempt.options.retries:
                attempt.on_last_timeout(ending.error)
        self._reports.end([(attempt, ending)], self.slots.registrations[attempt.task.name].ahead, bool(self._queued))

    # -- time, and the end of the process ---------------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float:
        return min(self._check_at, self._reports.flush_at, self.slots.wake_at, *[lane.until for lane in self._lanes.values()])

    @property
    def settled(self) -> bool:
        return not self._reports.open and self.slots.settled

    def _wake(self, when: float) -> None:
        self._check_at = min(self._check_at, when)

    def wake(self) -> None:
        now = self._now()
        for lane in [each for each in self._lanes.values() if now >= each.until]:
            self._close(lane)
        if now < self._check_at:
            return
        self._check_at = math.inf
        self._reports.resend()
        for attempt in [each for each in self._reports.open.values() if each.limit < math.inf]:
            if attempt.reported or attempt.phase is LocalPhase.OVERDUE:
                continue
            if now >= attempt.limit:
                self._time_out(attempt)
            else:
                self._wake(attempt.limit)
        for attempt in tuple(self._queued):
            if now >= attempt.queued_until:
                self._hand_back(attempt)
            else:
                self._wake(attempt.queued_until)
        for attempt in self._running:
            self._reports.note(attempt, now)

    def flush(self) -> None:
        if self._freed:
            self._start_queued()
        self.slots.flush()  # The slots are sent first, so that no task goes to a slot that an abandoned function still uses.
        self._reports.flush(bool(self._queued or self._lanes))

    def leave(self) -> None:
        self.close_lanes()
        self.slots.stirred = True
        # The stop is noted locally, because without a quorum the log learns nothing before this process ends.
        presence.note_begun(self._process, *presence.STOP)
        for attempt in tuple(self._queued):
            self.runner.finish(attempt, UNSTARTED)


def _may_share_lane(attempt: Attempt, registration: Registration) -> bool:
    """Return whether an attempt is short, and nothing else decides when it starts."""
    task = attempt.task
    if task.key or task.expires or task.priority or attempt.assignment.confirm or attempt.assignment.timeout:
        return False
    return registration.ahead > 0 and not (registration.recursive or attempt.options.process or attempt.options.interval)

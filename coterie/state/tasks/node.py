"""A node's own work for tasks: it answers those who wait, and ends hung attempts.

A process ends its attempts itself when their `timeout` has passed. The node steps in if the process can't, because it is frozen.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, cast

import attrs
import msgspec

from coterie.actors.errors import InvalidRequest, NoQuorum, Overloaded
from coterie.actors.runtime import LightFuture
from coterie.proto.command import UnknownCommand
from coterie.state.codec import decode
from coterie.state.commands import RETRY
from coterie.state.ports import Ports
from coterie.state.processes import Propose
from coterie.state.state import Change, SharedState
from coterie.state.tasks.base import TaskAssigned, TaskEnded, TaskTrouble
from coterie.state.tasks.commands import ENDED, EndAttempt, NoteAttempt, is_celery
from coterie.state.tasks.reports import Listing

HUNG_AFTER: Final = 1.0  # seconds after a `timeout`, and a tenth of it for clocks of different speed
REPORT_TIME: Final = 30.0  # seconds for which a process's report shows that it is not frozen, while the report waits for a quorum
MAX_WAITERS: Final = 65_536
MAX_LISTINGS: Final = 1024  # that wait for their next step
LISTING_PAUSE: Final = 0.005  # seconds between two steps, in which the node applies commands
TICK: Final = 0.05  # least seconds between two checks


@attrs.define(eq=False)
class _Timer:
    """Times an attempt. Its process counts from before its first question."""

    since: float
    asked: bool = False  # whether the process has asked about the attempt. It can't begin without that
    proposed_at: float = -math.inf  # when this node last reported it as hung. From the first time on, the process may not begin
    frozen_at: float | None = None  # when the node saw that the state has the process as frozen
    reported_at: float = -math.inf  # when the process last sent its end through this node


class TaskNode:
    """Call `applied` after commands, and `check` at `wake_at`."""

    def __init__(self, node: str, state: SharedState, ports: Ports, propose: Propose, is_attached: Callable[[str], bool]) -> None:
        self._is_attached = is_attached
        self._node, self._state, self._ports, self._propose = node, state, ports, propose
        self._waiters: dict[str, list[tuple[float, LightFuture]]] = {}  # {id of a task: [(deadline, reply)]}
        self._count = 0
        self._listings: deque[tuple[Listing, LightFuture]] = deque()
        self.list_at = math.inf  # when to call `continue_listing`
        self._timers: dict[tuple[str, int], _Timer] = {}  # by id and token
        self.knows_from = math.inf  # about attempts with an earlier token, a process may have asked an earlier start of this node
        self.wake_at = math.inf

    def restored(self, state: SharedState) -> None:
        self._state, self.wake_at = state, -math.inf
        self._answer(list(self._waiters))

    def applied(self, changes: Iterable[Change], now: float, logs: bool) -> None:
        """Process the changes of commands. If `logs`, this node leads and they are new."""
        for change in changes:
            if change.__class__ is TaskEnded:
                for _, reply in self._take(change.task.id):
                    reply.set(msgspec.msgpack.encode(change.task))  # the state may keep no results
            elif change.__class__ is TaskAssigned and change.node == self._node:
                task = self._state.tasks.running.get(change.id)
                if task is not None and task.run is not None and task.run.timeout:
                    self.wake_at = min(self.wake_at, now + TICK)
            elif change.__class__ is TaskTrouble and logs:
                self._log(change)

    def _log(self, trouble: TaskTrouble) -> None:
        task = trouble.task
        log = self._ports.log.error if task.state == "failed" else self._ports.log.warning
        if trouble.is_routine:
            log = self._ports.log.info
        if trouble.is_message:
            log("the message %s%s in the queue %r %s", task.id, f" of {task.label!r}" if task.label else "", task.name, trouble.text)
        else:
            log("the task %s (%s) %s", f"{task.name} {task.label!r}" if task.label else task.name, task.id, trouble.text)

    # -- those who wait ---------------------------------------------------------------------------------------------------------

    def wait(self, task_id: str, deadline: float, reply: LightFuture) -> None:
        """Answer with the record of a task when it has ended, or at `deadline`."""
        task = self._state.tasks.look_up(task_id)
        if task is None or task.state in ENDED:
            reply.set(msgspec.msgpack.encode(task))
        elif self._count >= MAX_WAITERS:
            reply.fail(Overloaded(f"{MAX_WAITERS} callers already wait for tasks on this node, which is the limit; wait for fewer at once"))
        else:
            self._waiters.setdefault(task_id, []).append((deadline, reply))
            self._count += 1
            self.wake_at = min(self.wake_at, deadline)

    def _take(self, task_id: str) -> list[tuple[float, LightFuture]]:
        waiters = self._waiters.pop(task_id, [])
        self._count -= len(waiters)
        return waiters

    def _answer(self, task_ids: Iterable[str]) -> None:
        for task_id in task_ids:
            for _, reply in self._take(task_id):
                reply.set(msgspec.msgpack.encode(self._state.tasks.look_up(task_id)))

    def list_tasks(self, data: bytes, reply: LightFuture) -> None:
        """Answer with a page of tasks. `data` has the arguments of `Listing`."""
        try:
            listing = Listing(*msgspec.msgpack.decode(data))
        except (ValueError, TypeError, msgspec.DecodeError) as error:
            reply.fail(InvalidRequest(f"tasks: the data is not valid: {error}"))
            return
        if len(self._listings) >= MAX_LISTINGS:
            reply.fail(Overloaded(f"{MAX_LISTINGS} lists of tasks are under way on this node, which is the limit; try again later"))
            return
        self._listings.append((listing, reply))
        if len(self._listings) == 1:
            self.continue_listing()

    def continue_listing(self) -> None:
        """Make one step of one list. They take turns, so a long search delays no other."""
        listing, reply = self._listings.popleft()
        if (page := listing.step(self._state.tasks)) is None:
            self._listings.append((listing, reply))
        else:
            reply.set(page)
        self.list_at = self._ports.now() + LISTING_PAUSE if self._listings else math.inf

    def stop(self) -> None:
        for _, reply in self._listings:
            reply.fail(NoQuorum("the node is stopping; nothing was read"))
        for task_id in tuple(self._waiters):
            for _, reply in self._take(task_id):
                reply.fail(NoQuorum("the node is stopping; nothing was read"))

    def is_claim(self, commands: Sequence[tuple[str, bytes]]) -> bool:
        """Return whether accepted work's request acknowledges a message of Celery."""
        if [op for op, _ in commands] != ["end_attempt"]:
            return False
        with contextlib.suppress(InvalidRequest, UnknownCommand):
            task = self._state.tasks.running.get(cast(EndAttempt, decode(*commands[0])).id)
            return task is not None and is_celery(task.name)
        return False

    # -- timeouts ---------------------------------------------------------------------------------------------------------------

    def allows(self, task_id: str, token: int) -> bool:
        """Return whether a process that asks about its attempt may continue with it."""
        task = self._state.tasks.running.get(task_id)
        if task is None or task.run is None or task.run.token != token or not task.run.timeout:
            return True
        if task.run.node != self._node:  # of a client, which loses its lease if it is paused
            return True
        timer = self._timers.setdefault((task_id, token), _Timer(0.0))
        if not timer.asked and timer.proposed_at == -math.inf:
            timer.since, timer.asked = self._ports.now(), True
        return timer.proposed_at == -math.inf

    def passing(self, commands: Iterable[tuple[str, bytes]]) -> None:
        """Note the commands that a process sends through this node."""
        for op, data in commands if self._timers else ():
            if op in ("end_attempt", "note_attempt"):
                with contextlib.suppress(InvalidRequest, UnknownCommand):
                    command = decode(op, data)
                    ends = isinstance(command, EndAttempt) or (isinstance(command, NoteAttempt) and command.event == "overdue")
                    if ends and (timer := self._timers.get(cast(tuple[str, int], command[:2]))) is not None:
                        timer.reported_at = self._ports.now()

    def check(self, now: float) -> None:
        self._answer([task_id for task_id, waiters in self._waiters.items() if any(deadline <= now for deadline, _ in waiters)])
        times = [deadline for waiters in self._waiters.values() for deadline, _ in waiters]
        before, self._timers = self._timers, {}
        for task in self._state.tasks.running.values():
            if (run := task.run) is None or run.node != self._node or not run.timeout or (run.overdue and not run.frozen):
                continue
            timer = self._timers[task.id, run.token] = before.get((task.id, run.token)) or _Timer(now)
            if not self._is_attached(run.process):  # it can't report since this node restarted, and is not hung; its lease decides
                timer.since = now
                times.append(now + HUNG_AFTER / 4)  # so that most of the time is left when it attaches
            due, cause = timer.since + 1.1 * run.timeout + HUNG_AFTER, "frozen" if timer.asked or run.token < self.knows_from else ""
            if run.frozen:
                timer.frozen_at = now if timer.frozen_at is None else timer.frozen_at
                due, cause = timer.frozen_at + self._state.tasks.policy.frozen / 1000, "abandoned"
            due = max(due, timer.proposed_at + RETRY, timer.reported_at + REPORT_TIME)
            if now >= due:
                timer.proposed_at, due = now, now + RETRY
                if not run.begun and self._ports.has_begun(run.process, task.id, run.token):
                    self._propose(NoteAttempt(task.id, run.token, "begun"), None)
                error = f"its process on {self._node} did not end the attempt after timeout={run.timeout:g} s"
                self._propose(EndAttempt(task.id, run.token, "hung", error=error, time=int(self._ports.wall() * 1000), cause=cause), None)
            times.append(due)
        self.wake_at = max(now + TICK, min(times, default=math.inf))

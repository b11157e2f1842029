"""The attempts of tasks in one process. Pure code: a source of `core.Runner`.

The process registers its slots, and the shared state sends it a task for each free one. An attempt costs it one command, which reports
the end and so frees the slot.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import partial
from typing import Final, NamedTuple, cast

import attrs

from coterie.actors.errors import describe
from coterie.actors.service.holder import HolderLease, Item
from coterie.actors.service.outbox import Outbox, Outcome
from coterie.actors.service.runners.core import STOPPED, Call, Ending, Execution, Runner
from coterie.actors.state.commands import Granted, decode_result
from coterie.actors.state.messages import TaskChanges
from coterie.actors.state.ownership import Owned, node_of
from coterie.actors.state.task_commands import LEAVING, EndAttempt, TaskRecord, Work, decode_tasks
from coterie.transport.logs import Log

RETRY_PAUSE: Final = 0.2  # seconds before a command is sent again
GATHER: Final = 0.002  # seconds after the start of attempts for which the report of one waits for the others
MAX_BACKOFF: Final = 600.0  # seconds


class TaskOptions(NamedTuple):
    """The arguments of `Cluster.task`. Durations are seconds. 0 means no limit.

    Attributes:
        process: The function runs in a child process.
        shared: It is a plain function without its own `concurrency`, so it shares `task_threads` with the others.
        function, hooks: See `Work`.
    """

    name: str
    concurrency: int = 4
    limit: int = 0
    retries: int = 3
    backoff: float = 1.0
    timeout: float = 0.0
    keep: float = 3600.0
    grace: float = 10.0
    ttl: float = 10.0
    queue: str = "default"
    process: bool = False
    shared: bool = False
    function: str = ""
    hooks: tuple[str, ...] = ()


class Attempt(Execution):
    """One attempt of a task in this process.

    Attributes:
        bounced: It had no free slot here, so its ending waits a moment.
    """

    def __init__(self, source: TaskRuns, task: TaskRecord, options: TaskOptions) -> None:
        run = task.run
        assert run is not None
        super().__init__(source, Owned("task", task.id, run.process), run.ttl, source.runner.now, options.grace, run.timeout)
        self.task, self.options, self.token = task, options, run.token
        self.call = Call("task", task.name, task.id, task.due, task.attempt, run.token, task, options)
        self.bounced = False


@attrs.define(eq=False)
class _Registration:
    """The registration of this process for one name.

    Attributes:
        item: Its lease. None while the process is not registered.
        slots: What the cluster has confirmed.
        stale: A task has arrived although this process stops, so the state may have an earlier registration.
    """

    options: TaskOptions
    item: Item | None = None
    slots: int | None = None
    sending: bool = False
    retry_at: float = -math.inf
    warned: bool = False
    stale: bool = False


class TaskRuns:
    """The source of attempts. See `core.Source`."""

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        self._node, self._process, self._now = node_of(process, node), process, runner.now
        self.runner, self.holder, self.log = runner, runner.holder, log
        runner.sources.append(self)
        # A node that can't apply the log refuses `Work`, so the two kinds stay apart.
        self._work, self._ends = Outbox(runner.holder_ports), Outbox(runner.holder_ports)
        self._registrations: dict[str, _Registration] = {}
        self._attempts: dict[tuple[str, int], Attempt] = {}  # by id and token, until the cluster knows their end
        self._overdue: dict[Execution, None] = {}  # whose function still runs, although the cluster has freed their slot
        self._working = Counter[str]()  # the functions that run, by name
        self._newest = 0  # the highest token in the messages so far
        self._unsent: list[EndAttempt] = []  # to send again
        self._young: set[Execution] = set()  # that began together and still run; short ones can share a report
        self._young_until = -math.inf
        self._stirred = False  # whether a registration may have to change
        self._check_at = self._flush_at = math.inf

    @property
    def wake_at(self) -> float:
        return min(self._check_at, self._flush_at)

    @property
    def settled(self) -> bool:
        return not (self._attempts or any(each.sending for each in self._registrations.values()))

    def _wake(self, when: float) -> None:
        self._check_at = min(self._check_at, when)

    def wake(self) -> None:
        now = self._now()
        if now < self._check_at:
            return
        self._check_at, self._stirred = math.inf, True
        unsent, self._unsent = self._unsent, []
        for command in unsent:
            self._send_end(command)
        for attempt in [each for each in self._attempts.values() if not each.reported]:
            if now >= attempt.limit:
                self.runner.give_up(attempt, attempt.timed_out)
            else:
                self._wake(attempt.limit)

    def flush(self) -> None:
        if self._stirred:
            self._stirred = False
            for registration in self._registrations.values():
                self._register(registration)
        self._work.flush()  # first, so that no task goes to a slot that an overdue function still uses
        gathers = self._young and self._now() < self._young_until
        self._flush_at = self._young_until if gathers else self._ends.flush_when_idle()

    def leave(self) -> None:
        self._stirred = True

    # -- registrations ----------------------------------------------------------------------------------------------------------

    def add(self, options: TaskOptions) -> None:
        """Run the tasks of a name from now on, or change their options."""
        registration = self._registrations.setdefault(options.name, _Registration(options))
        registration.options, registration.slots, self._stirred = options, None, True

    def _register(self, registration: _Registration) -> None:
        """Send `Work`, unless the cluster knows the right number of slots."""
        options, now = registration.options, self._now()
        overdue = sum(each.call.name == options.name for each in self._overdue)
        slots = LEAVING if self.runner.leaving else max(0, options.concurrency - overdue)
        known = slots == registration.slots or (slots == LEAVING and registration.item is None)
        if registration.sending or (known and not registration.stale):
            return
        if now < registration.retry_at:
            self._wake(registration.retry_at)
            return
        registration.sending = True
        name, _, limit, retries, _, timeout, keep, _, ttl, *_ = options
        command = Work(name, self._node, self._process, slots, ttl, timeout, limit, retries, int(keep * 1000), self.runner.milliseconds())
        item = Item(Owned("worker", name, self._process), ttl, self._now)
        self._work.add(command, partial(self._registered, registration, options, slots, item))

    def _registered(self, registration: _Registration, options: TaskOptions, slots: int, item: Item, outcome: Outcome) -> None:
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        registration.sending, self._stirred = False, True
        if not isinstance(result, Granted):
            registration.slots, registration.retry_at = None, self._now() + RETRY_PAUSE
            if not registration.warned and not self.runner.leaving:
                registration.warned = True
                reason = describe(result) if isinstance(result, BaseException) else getattr(result, "text", result)
                self.log.warning("this process can't run the task %r yet: %s; trying again", options.name, reason)
            return
        if registration.item is not None:
            self.holder.drop(registration.item)
        registration.item, registration.warned, registration.stale = item, False, False
        registration.slots = slots if options is registration.options else None
        item.gone.on_done(partial(self._dismissed, registration, item))
        self.holder.hold(item, result.token, lambda held: None if held else self._dismissed(registration, item))

    def _dismissed(self, registration: _Registration, item: Item) -> None:
        if registration.item is item:
            registration.item, registration.slots, self._stirred = None, None, True

    # -- attempts ---------------------------------------------------------------------------------------------------------------

    def changed(self, message: TaskChanges) -> None:
        """Process the tasks that this process has got or lost."""
        running = {(task.id, task.run.token): task for task in decode_tasks(message.tasks) if task.run is not None}
        for kind, name in message.lost:
            if kind == "worker" and (registration := self._registrations.get(name)) is not None and registration.item is not None:
                self.holder.lose(registration.item, "its lease has ended")
        if message.lost or message.snapshot:
            for place, attempt in tuple(self._attempts.items()):
                if place not in running and ("task", place[0]) in message.lost and not attempt.reported:
                    self.holder.lose(attempt, "its lease has ended")
                elif place not in running and message.snapshot:
                    self.holder.verify(attempt)
        for registration in self._registrations.values() if message.snapshot else ():
            if registration.item is not None:
                self.holder.verify(registration.item)
        for place, task in running.items():
            if place not in self._attempts:
                self._take(task, message.snapshot or place[1] <= self._newest)
            elif task.run is not None and task.run.cancelled:
                self._attempts[place].stop()
        self._newest = max([self._newest, *(token for _, token in running)])

    def _take(self, task: TaskRecord, doubtful: bool) -> None:
        """Begin an attempt.

        It is `doubtful` if it may have ended: a snapshot may be older than an answer, and a restarted node repeats its latest commands.
        """
        assert task.run is not None
        registration = self._registrations.get(task.name)
        attempt = Attempt(self, task, registration.options if registration is not None else TaskOptions(task.name))
        self._attempts[task.id, attempt.token] = attempt
        if registration is not None and self.runner.leaving:  # otherwise the task would come back for ever
            registration.stale = self._stirred = True
        if registration is None or task.run.cancelled or self.runner.leaving:
            self.runner.finish(attempt, STOPPED)
            return
        # An attempt lasts at least as long as the registration that it followed. So it can begin without a question to the node.
        # With a timeout it must ask, because the node times it from that question.
        lease, attempt.lease = registration.item, HolderLease(attempt.ttl, -math.inf)
        if lease is not None and lease.token <= attempt.token and lease.ttl == attempt.ttl and not (doubtful or attempt.timeout):
            attempt.lease.extend(lease.lease.until)
        if attempt.timeout:
            attempt.limit = self._now() + attempt.timeout
            self._wake(attempt.limit)
        self.runner.take(attempt)

    def begin(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        if self._working[attempt.options.name] >= attempt.options.concurrency:
            # The cluster doesn't know yet that an overdue function uses this slot. Until it does, it would send the task back at once.
            attempt.bounced = True
            self.runner.finish(attempt, STOPPED)
            return
        if (now := self._now()) >= self._young_until:
            self._young, self._young_until = set(), now + GATHER
        self._young.add(attempt)
        self._working[attempt.options.name] += 1
        self.runner.start(attempt)

    def lost(self, execution: Execution) -> None:
        if execution.working:
            self._overdue[execution], self._stirred = None, True

    def returned(self, execution: Execution) -> None:
        self._young.discard(execution)
        self._working[execution.call.name] -= 1
        if self._overdue.pop(execution, False) is None:
            self._stirred = True

    def report(self, execution: Execution, ending: Ending) -> None:
        attempt = cast(Attempt, execution)
        after, now = ending.after, self.runner.milliseconds()
        if after is None and ending.ending in ("raised", "postponed"):
            longest = min(attempt.options.backoff * 2 ** min(attempt.task.failures, 32), max(MAX_BACKOFF, attempt.options.backoff))
            after = longest * (1 + self.runner.ports.random()) / 2  # so that tasks that failed together don't return together
        send = self._send_end_later if attempt.bounced else self._send_end
        send(EndAttempt(attempt.task.id, attempt.token, *ending[:3], now + int((after or 0) * 1000), now, ending.cause))

    def _send_end(self, command: EndAttempt) -> None:
        self._ends.add(command, partial(self._reported, command))

    def _send_end_later(self, command: EndAttempt) -> None:
        self._unsent.append(command)
        self._wake(self._now() + RETRY_PAUSE)

    def _reported(self, command: EndAttempt, outcome: Outcome) -> None:
        if isinstance(outcome, bytes):
            del self._attempts[command.id, command.token]
        else:
            self._send_end_later(command)

"""The attempts of tasks in one process. Pure code: `task_runner` runs it.

The process registers its slots, and the shared state sends it a task for each free one. An attempt costs it one command, which reports
the end and so frees the slot.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie.actors.errors import describe
from coterie.actors.runtime import LightFuture
from coterie.actors.service.holder import Flag, Holder, HolderLease, HolderPorts, Item
from coterie.actors.service.outbox import Outbox, Outcome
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


class Ending(NamedTuple):
    """How an attempt has ended, and the seconds until the next. See `EndAttempt`."""

    ending: str
    data: bytes = b""
    error: str = ""
    after: float | None = None
    cause: str = ""


STOPPED: Final = Ending("stopped")


class Attempt(Item):
    """One attempt of a task in this process.

    Attributes:
        stopping: Resolved when the function should end soon.
        working: Whether the function has been called, and has not returned.
        reported: Whether this process has decided how the attempt ended.
    """

    def __init__(self, task: TaskRecord, options: TaskOptions, now: Callable[[], float]) -> None:
        assert task.run is not None
        super().__init__(Owned("task", task.id, task.run.process), task.run.ttl, now, Flag())
        self.task, self.options, self.token, self.timeout = task, options, task.run.token, task.run.timeout
        self.stopping = LightFuture()
        self.working = self.reported = False
        self.grace_until = math.inf

    def stop(self) -> None:
        if not self.stopping.done:
            self.stopping.set()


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


class TaskPorts(NamedTuple):
    """The surroundings of `TaskRuns`, besides those of a holder.

    Attributes:
        wall: Returns the seconds since the epoch.
        random: Returns a number from 0 to 1.
        start: Calls the function of an attempt, in another thread. `TaskRuns.ended` must follow.
    """

    wall: Callable[[], float]
    random: Callable[[], float]
    start: Callable[[Attempt], object]
    log: Log


class TaskRuns:
    """Call `flush` after each batch of calls, and `wake` at `wake_at`."""

    def __init__(self, node: str, process: str, holder_ports: HolderPorts, ports: TaskPorts) -> None:
        self._node, self._process, self._now, self._ports = node_of(process, node), process, holder_ports.now, ports
        self.holder = Holder(holder_ports)
        # A node that can't apply the log refuses `Work`, so the two kinds stay apart.
        self._work, self._ends = Outbox(holder_ports), Outbox(holder_ports)
        self._registrations: dict[str, _Registration] = {}
        self._attempts: dict[tuple[str, int], Attempt] = {}  # by id and token, until the cluster knows their end
        self._overdue: dict[Attempt, None] = {}  # whose function still runs, although the cluster has freed their slot
        self._working = Counter[str]()  # the functions that run, by name
        self._newest = 0  # the highest token in the messages so far
        self._unsent: list[EndAttempt] = []  # to send again
        self._young: set[Attempt] = set()  # that began together and still run; short ones can share a report
        self._young_until = -math.inf
        self._left: LightFuture | None = None
        self._stirred = False  # whether a registration may have to change
        self._check_at = self._flush_at = math.inf

    @property
    def wake_at(self) -> float:
        return min(self._check_at, self._flush_at, self.holder.wake_at)

    def _wake(self, when: float) -> None:
        self._check_at = min(self._check_at, when)

    def wake(self) -> None:
        self.holder.wake()
        now = self._now()
        if now < self._check_at:
            return
        self._check_at, self._stirred = math.inf, True
        unsent, self._unsent = self._unsent, []
        for command in unsent:
            self._send_end(command)
        for attempt in [each for each in self._attempts.values() if not each.reported]:
            if now >= attempt.limit:
                self._give_up(attempt, Ending("raised", error=f"the attempt took longer than timeout={attempt.timeout:g} s"))
            else:
                self._wake(attempt.limit)
        if self._left is not None:
            self._end_grace(now)

    def flush(self) -> None:
        if self._stirred:
            self._stirred = False
            for registration in self._registrations.values():
                self._register(registration)
        self._work.flush()  # first, so that no task goes to a slot that an overdue function still uses
        gathers = self._young and self._now() < self._young_until
        self._flush_at = self._young_until if gathers else self._ends.flush_when_idle()
        left = self._left
        if left is not None and not (left.done or self._attempts or any(each.sending for each in self._registrations.values())):
            left.set(True)

    # -- registrations ----------------------------------------------------------------------------------------------------------

    def add(self, options: TaskOptions) -> None:
        """Run the tasks of a name from now on, or change their options."""
        registration = self._registrations.setdefault(options.name, _Registration(options))
        registration.options, registration.slots, self._stirred = options, None, True

    def _register(self, registration: _Registration) -> None:
        """Send `Work`, unless the cluster knows the right number of slots."""
        options, now = registration.options, self._now()
        overdue = sum(each.options.name == options.name for each in self._overdue)
        slots = LEAVING if self._left is not None else max(0, options.concurrency - overdue)
        known = slots == registration.slots or (slots == LEAVING and registration.item is None)
        if registration.sending or (known and not registration.stale):
            return
        if now < registration.retry_at:
            self._wake(registration.retry_at)
            return
        registration.sending = True
        name, _, limit, retries, _, timeout, keep, _, ttl, *_ = options
        command = Work(name, self._node, self._process, slots, ttl, timeout, limit, retries, int(keep * 1000), self._milliseconds())
        item = Item(Owned("worker", name, self._process), ttl, self._now)
        self._work.add(command, partial(self._registered, registration, options, slots, item))

    def _registered(self, registration: _Registration, options: TaskOptions, slots: int, item: Item, outcome: Outcome) -> None:
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        registration.sending, self._stirred = False, True
        if not isinstance(result, Granted):
            registration.slots, registration.retry_at = None, self._now() + RETRY_PAUSE
            if not registration.warned and self._left is None:
                registration.warned = True
                reason = describe(result) if isinstance(result, BaseException) else getattr(result, "text", result)
                self._ports.log.warning("this process can't run the task %r yet: %s; trying again", options.name, reason)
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
        attempt = Attempt(task, registration.options if registration is not None else TaskOptions(task.name), self._now)
        self._attempts[task.id, attempt.token] = attempt
        if registration is not None and self._left is not None:  # otherwise the task would come back for ever
            registration.stale = self._stirred = True
        if registration is None or task.run.cancelled or self._left is not None:
            self._report(attempt, STOPPED)
            return
        # An attempt lasts at least as long as the registration that it followed. So it can begin without a question to the node.
        # With a timeout it must ask, because the node times it from that question.
        lease, attempt.lease = registration.item, HolderLease(attempt.ttl, -math.inf)
        if lease is not None and lease.token <= attempt.token and lease.ttl == attempt.ttl and not (doubtful or attempt.timeout):
            attempt.lease.extend(lease.lease.until)
        if attempt.timeout:
            attempt.limit = self._now() + attempt.timeout
            self._wake(attempt.limit)
        attempt.gone.on_done(partial(self._lost, attempt))
        self.holder.hold(attempt, attempt.token, partial(self._begin, attempt))

    def _begin(self, attempt: Attempt, held: bool) -> None:
        if not (held and attempt.valid):
            self._report(attempt, STOPPED)
        elif self._working[attempt.options.name] >= attempt.options.concurrency:
            # The cluster doesn't know yet that an overdue function uses this slot. Until it does, it would send the task back at once.
            self._report(attempt, STOPPED, later=True)
        else:
            attempt.working = True
            if (now := self._now()) >= self._young_until:
                self._young, self._young_until = set(), now + GATHER
            self._young.add(attempt)
            self._working[attempt.options.name] += 1
            self._ports.start(attempt)

    def _lost(self, attempt: Attempt) -> None:
        attempt.stop()
        if attempt.working:
            self._overdue[attempt], self._stirred = None, True

    def _give_up(self, attempt: Attempt, ending: Ending) -> None:
        """End an attempt whose function may still run."""
        if not attempt.working:
            ending = STOPPED
        elif ending.error:
            self._ports.log.error("the task %s (%s) failed: %s", attempt.task.name, attempt.task.id, ending.error)
        attempt.starting = None
        self.holder.lose(attempt, ending.error or "its process stops")
        self._report(attempt, ending)

    def ended(self, attempt: Attempt, ending: Ending) -> None:
        """Process the end of a function."""
        attempt.working = False
        self._young.discard(attempt)
        self._working[attempt.options.name] -= 1
        if self._overdue.pop(attempt, False) is None:
            self._stirred = True
        if self._now() >= attempt.limit and ending.ending != "succeeded":
            ending = Ending("raised", error=f"the attempt took longer than timeout={attempt.timeout:g} s")
        elif attempt.stopping.done and ending.ending == "raised":  # it was asked to stop, so the error is not its fault
            ending = STOPPED
        self._report(attempt, ending)

    def _report(self, attempt: Attempt, ending: Ending, later: bool = False) -> None:
        if attempt.reported:
            return
        attempt.reported = True
        self.holder.drop(attempt)
        after, now = ending.after, self._milliseconds()
        if after is None and ending.ending in ("raised", "postponed"):
            longest = min(attempt.options.backoff * 2 ** min(attempt.task.failures, 32), max(MAX_BACKOFF, attempt.options.backoff))
            after = longest * (1 + self._ports.random()) / 2  # so that tasks that failed together don't return together
        send = self._send_end_later if later else self._send_end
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

    def _milliseconds(self) -> int:
        return int(self._ports.wall() * 1000)

    # -- the end of the process -------------------------------------------------------------------------------------------------

    def leave(self, reply: LightFuture) -> None:
        """Stop taking tasks, and resolve `reply` when all attempts are reported."""
        self._left, self._stirred, now = reply, True, self._now()
        for attempt in self._attempts.values():
            attempt.grace_until = now + attempt.options.grace
        self._end_grace(now)

    def _end_grace(self, now: float) -> None:
        """Hand over all attempts together, when the last grace period is over.

        A thread can't be ended, and would overlap with its repeat while this process waits.
        """
        unfinished = [each for each in self._attempts.values() if not each.reported]
        latest = max((each.grace_until for each in unfinished if each.working), default=now)
        if now < latest:
            self._wake(latest)
            return
        for attempt in unfinished:
            self._give_up(attempt, STOPPED)

    def stop(self) -> None:
        """Tell all functions that their attempts are lost."""
        for attempt in tuple(self._attempts.values()):
            attempt.starting = None
            self.holder.lose(attempt, "the cluster was stopped")

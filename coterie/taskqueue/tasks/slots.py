"""Registers the slots of one process for tasks. Pure code.

The state counts the busy slots, and assigns tasks to the free ones. The process says how many it has. It checks a task against its running
functions only because it may be a reserve, or have been assigned by older numbers.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import partial
from operator import attrgetter
from typing import Final

import attrs

from coterie.actors.errors import describe
from coterie.sdk.calls.core import Runner, TaskOptions
from coterie.sdk.holder import Item
from coterie.sdk.link.batching import Outbox, Outcome
from coterie.state.codec import decode_result
from coterie.state.commands import Granted
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import CHILDREN, HOOK_PREFIX, LEAVING, THREADS, Work
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.intake import USUAL_STEP, Intake
from coterie.taskqueue.tasks.lanes import LanePause
from coterie.transport.logs import Log

RETRY_PAUSE: Final = 0.2  # A command is sent again after this many seconds.
LOOK_AGAIN: Final = 1.0  # This many seconds pass between checks whether a waiting function wants further tasks.
LASTING: Final = 0.1  # After running for this many seconds, an attempt stops counting against the step of the `Intake`.
RESERVE: Final = 3  # A process reserves as many tasks of a short function as it finishes during this many commits.
MAX_AHEAD: Final = 128  # The reserve holds at most this many tasks of one name.
SHARES: Final = 4  # With a reserve of at least half of `MAX_AHEAD`, a process takes one in this many of those tasks at once.
WAKE_UP: Final = 0.0002  # A function that takes fewer seconds is not worth waking a second process, so it fills the whole reserve first.
SAMPLE: Final = 16  # The size of the reserve is computed again after this many attempts.
SAMPLE_TIME: Final = 1.0  # The `SAMPLE` attempts must end within this many seconds. A function that runs less often needs no reserve.


@attrs.define(eq=False)
class Registration:
    """The slots of this process for one name."""

    options: TaskOptions
    running: set[Attempt] = attrs.field(factory=set)
    waited_for: set[str] = attrs.field(factory=set)  # These are the names of all tasks for which the function has ever waited.
    recursive: bool = False  # This is true if the waits in `waited_for` lead back to this name.
    ahead: int = 0  # This is the size of the reserve (see `Work`). It follows from the attempts since `sampled_at`.
    sampled: int = 0  # This many attempts have ended since then, and they took `sampled_seconds` in all.
    sampled_seconds: float = 0.0
    sampled_at: float = -math.inf
    lane_pause: LanePause = attrs.field(factory=LanePause)
    streams: bool = False  # This is true if those attempts were shorter than `WAKE_UP`.
    most: int = USUAL_STEP  # The speed of the node allows this many slots.
    item: Item | None = None  # This item holds the registration's lease. It is None while the process is not registered.
    # The cluster has confirmed this `Work`, stored without the time and the slots of the pool. With None, it must be sent again.
    known: Work | None = None
    version: int = 0  # The version rises when the cluster may have lost what was sent before.
    sending: bool = False
    retry_at: float = -math.inf
    warned: bool = False
    recalled: bool = False  # This is true if a task has arrived although this process stops, so the state may have an earlier registration.

    def took(self, seconds: float, commit: float, now: float, count: int = 1) -> bool:
        """Note the duration of `count` attempts. Returns whether the reserve has changed.

        A function is short if its attempts take less than the seconds of a `commit`.
        """
        if now > self.sampled_at + SAMPLE_TIME:
            self.begin_sample(now)
        self.sampled += count
        self.sampled_seconds += seconds
        if self.sampled < SAMPLE:
            return False
        mean = max(self.sampled_seconds / self.sampled, 1e-6)
        self.begin_sample(now)
        fits = min(MAX_AHEAD, int(self.options.concurrency * RESERVE * commit / mean)) if mean < commit else 0
        streamed = self.streams
        self.streams = mean < WAKE_UP * (3 if streamed else 1)
        if self.options.limit or self.options.timeout or self.ahead / 3 <= fits < 2 * self.ahead or fits == self.ahead:
            return self.streams != streamed  # A small change is not worth the command that it costs.
        self.ahead = fits
        return True

    def begin_sample(self, now: float) -> None:
        self.sampled = 0
        self.sampled_seconds = 0.0
        self.sampled_at = now

    @property
    def share(self) -> int:
        """See `Work.share`."""
        if self.streams:
            return self.ahead
        return self.ahead // SHARES if self.ahead >= MAX_AHEAD // 2 else 0


class Slots:
    """The registrations of one process. Call `flush` at `wake_at`."""

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        self._node = node
        self._process = process
        self._runner = runner
        self._log = log
        # An old cluster refuses a whole request that registers a hook or a rate, so each of these has its own outbox.
        self._outboxes = {kind: Outbox(runner.holder_ports) for kind in ("plain", "hook", "rate")}
        self._sizes: dict[str, int] = {CHILDREN: 0}  # This maps each pool to its number of slots.
        self._known_sizes: dict[str, int] = {}
        self._running: defaultdict[str, set[Attempt]] = defaultdict(set)  # The key is the name of the pool.
        self._waiting: set[Attempt] = set()  # These attempts run in shared threads, and wait for another task.
        # These attempts still use a slot that the state considers free. Each maps to the time since when that is so.
        self._kept: dict[Attempt, int] = {}
        self._step = USUAL_STEP  # This was the step of the intake at the latest `flush`.
        self.intake = Intake()
        self.registrations: dict[str, Registration] = {}
        self.stirred = False  # This is true if a registration may have to change.
        self.wake_at = math.inf

    @property
    def settled(self) -> bool:
        return not any(each.sending for each in self.registrations.values())

    def add(self, options: TaskOptions) -> None:
        registration = self.registrations.setdefault(options.name, Registration(options))
        registration.options = options
        self.send_again(registration)

    def set_pool(self, pool: str, slots: int) -> None:
        self._sizes[pool] = slots
        self.stirred = True

    def send_again(self, registration: Registration) -> None:
        registration.known = None
        registration.version += 1
        self.stirred = True

    def stop_reserving(self, name: str) -> None:
        self.registrations[name].ahead = 0
        self.registrations[name].begin_sample(self._runner.now())
        self.stirred = True

    # -- running functions ------------------------------------------------------------------------------------------------------

    def admits(self, attempt: Attempt, free: int) -> bool:
        """Return whether an attempt may take one of its `free` slots."""
        task = attempt.task
        for other in self._kept:  # A kept attempt still blocks its key, and its retries never take the last slot beside it.
            if (task.key and other.task.key == task.key) or (other.task.id == task.id and free < 2):
                return False
        return free > 0

    def free(self, attempt: Attempt) -> int:
        registration = self.registrations[attempt.task.name]
        pool = attempt.options.pool
        lent = 0 if attempt.assignment.reserved else self._lent(registration)
        free = attempt.options.concurrency + lent - len(registration.running)
        if pool not in self._sizes:
            return free
        return min(free, self._pool_size(pool) - len(self._running[pool]))

    def _lent(self, registration: Registration) -> int:
        # A recursive task lends its slots, or the fifth level would wait forever with the default of four.
        # A task with its own `concurrency` lends none.
        return len(registration.running & self._waiting) if registration.recursive else 0

    def _awaited(self, registration: Registration) -> tuple[str, ...]:
        """Return the ids of the tasks that may borrow a slot, the most urgent first.

        A function offers nothing while one of its borrowers waits too, and the youngest function goes first.
        So the threads grow with the depth of a recursion, and not with its width or a backlog.
        """
        waiting = [each for each in self._waiting if not each.reported]
        lenders = [each for each in registration.running if each.waits and not any(map(each.waits_behind, waiting))]
        lenders.sort(key=attrgetter("token", "task.id"), reverse=True)
        return tuple(task_id for each in lenders for task_id in reversed(tuple(each.wanted)))

    def _pool_size(self, pool: str) -> int:
        return self._sizes[pool] + (len(self._waiting) if pool == THREADS else 0)  # The pool of children grows by itself.

    def occupy(self, attempt: Attempt) -> None:
        self.registrations[attempt.task.name].running.add(attempt)
        if self._step < attempt.options.concurrency:
            self.wake_at = min(self.wake_at, attempt.since + LASTING)
        self._running[attempt.options.pool].add(attempt)

    def keep(self, attempt: Attempt) -> None:
        """Withhold the slot of a function that outlives its attempt."""
        if attempt.working:
            self._kept.setdefault(attempt, self._runner.milliseconds())
            self.stirred = True

    def release(self, attempt: Attempt, now: float, commit: float, count: int) -> None:
        """Free the slot in which `count` attempts have run since the start of this one."""
        registration = self.registrations[attempt.task.name]
        registration.running.remove(attempt)
        self._running[attempt.options.pool].remove(attempt)
        if attempt.waits:  # The function has polled a task, and has not seen that task end.
            self.note_waits(attempt)
        if self._kept.pop(attempt, None) is not None or registration.took(now - attempt.since, commit, now, count):
            self.stirred = True

    def note_waits(self, attempt: Attempt, name: str = "") -> None:
        """Free the share of a function while it waits, as now for a task of this name."""
        self.stirred = True
        if attempt.waits and attempt in self._running[THREADS]:
            self._waiting.add(attempt)
        else:
            self._waiting.discard(attempt)
        waited_for = self.registrations[attempt.task.name].waited_for
        if name and name not in waited_for:
            waited_for.add(name)
            for each, registration in self.registrations.items():
                registration.recursive = each in self._reached_from(registration)

    def _reached_from(self, registration: Registration) -> set[str]:
        """Return the names for which a function waits, directly or through others."""
        reached = set[str]()
        names = registration.waited_for
        while names := names - reached:
            reached |= names
            names = {further for name in names & self.registrations.keys() for further in self.registrations[name].waited_for}
        return reached

    def busy_threads(self, since: float) -> int:
        """Return how many functions have had a share of the threads since then."""
        return sum(each.since <= since for each in self._running[THREADS] - self._waiting)

    # -- registrations ----------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send `Work` for each name of which the cluster knows something else."""
        now = self._runner.now()
        step = self.intake.step(now)
        if not self.stirred and now < self.wake_at and step == self._step:
            return
        self._step = step
        self.stirred = False
        self.wake_at = math.inf
        leaving = self._runner.leaving
        # The latest `Work` sets the slots of its pool, so two with different numbers must not be under way together.
        busy = {each.options.pool for each in self.registrations.values() if each.sending}
        sizes = {pool: self._pool_slots(pool) for pool in self._sizes}
        resized = {pool for pool, size in sizes.items() if self._known_sizes.get(pool) != size}
        for registration in self.registrations.values():
            pool = registration.options.pool
            if registration.ahead and now >= registration.sampled_at + SAMPLE_TIME:
                registration.ahead = 0
            elif registration.ahead:
                self.wake_at = min(self.wake_at, registration.sampled_at + SAMPLE_TIME)
            if registration.sending or (pool in busy and pool in resized and not leaving):
                continue
            self._follow_intake(registration, now)
            work = self._work(registration)
            if work.lent:
                self.wake_at = min(self.wake_at, now + LOOK_AGAIN)
            if work == registration.known and (leaving or pool not in resized):
                continue
            if now < registration.retry_at:
                self.wake_at = min(self.wake_at, registration.retry_at)
            elif not leaving or registration.item is not None or registration.recalled or registration.running:
                resized.discard(pool)
                self._send(registration, work, sizes.get(pool, 0))
        for outbox in self._outboxes.values():
            outbox.flush()

    def _follow_intake(self, registration: Registration, now: float) -> None:
        """Offer one step beyond the lasting attempts, so that those can use all slots."""
        step = self._step
        concurrency = registration.options.concurrency
        if step >= concurrency:
            registration.most = concurrency
            return
        most = step + sum(now >= each.since + LASTING for each in registration.running)
        if most >= concurrency or abs(most - registration.most) > step // 2:  # A small change is not worth the command that it costs.
            registration.most = most
        if registration.running or step < USUAL_STEP:
            self.wake_at = min(self.wake_at, now + (LASTING if registration.running else LOOK_AGAIN))

    def _pool_slots(self, pool: str) -> int:
        return max(0, self._pool_size(pool) - sum(each.options.pool == pool for each in self._kept))

    def _work(self, registration: Registration) -> Work:
        options = registration.options
        overdue = tuple((each.task.id, since) for each, since in self._kept.items() if each.task.name == options.name)
        lent = self._lent(registration)
        slots = max(0, min(options.concurrency, registration.most) + lent - len(overdue))
        children = self._pool_slots(CHILDREN)
        if options.process and registration.ahead:  # The state reserves tasks only when the slots of their name are busy.
            slots = min(slots, children)
        may_reserve = not registration.recursive and registration.most >= options.concurrency  # A reserve would take the lent slots.
        work = Work(
            options.name,
            self._node,
            self._process,
            slots,
            options.ttl,
            options.timeout,
            options.limit,
            options.retries,
            int(options.keep * 1000),
            function=options.function or "?",
            queue="" if options.queue == "default" else options.queue,
            pool=options.pool if options.pool in self._sizes else "",
            hooks=options.hooks,
            overdue=overdue,
            ahead=registration.ahead if may_reserve else 0,
            lent=lent,
            awaited=self._awaited(registration) if registration.recursive else (),
            module=options.module,
            interval=options.interval,
            share=registration.share if may_reserve else 0,
        )
        return work._replace(slots=LEAVING, overdue=(), ahead=0, share=0, awaited=()) if self._runner.leaving else work

    def _send(self, registration: Registration, work: Work, pool_slots: int) -> None:
        registration.sending = True
        self._known_sizes[work.pool] = pool_slots
        item = Item(Owned("worker", work.task, self._process), work.ttl, self._runner.now)
        then = partial(self._registered, registration, work, registration.version, item)
        outbox = self._outboxes["hook" if work.task.startswith(HOOK_PREFIX) else "rate" if work.interval else "plain"]
        outbox.add(work._replace(time=self._runner.milliseconds(), pool_slots=pool_slots), then)

    def _registered(self, registration: Registration, work: Work, version: int, item: Item, outcome: Outcome) -> None:
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        registration.sending = False
        self.stirred = True
        if not isinstance(result, Granted):
            registration.known = None
            registration.retry_at = self._runner.now() + RETRY_PAUSE
            if not registration.warned and not self._runner.leaving:
                registration.warned = True
                reason = describe(result) if isinstance(result, BaseException) else getattr(result, "text", result)
                self._log.warning("this process can't run the task %r yet: %s; trying again", work.task, reason)
            return
        if registration.item is not None:
            self._runner.holder.drop(registration.item)
        registration.item = item
        registration.warned = registration.recalled = False
        registration.known = work if version == registration.version else None
        item.gone.on_done(partial(self._dismissed, registration, item))
        self._runner.holder.hold(item, result.token, lambda held: None if held else self._dismissed(registration, item))

    def _dismissed(self, registration: Registration, item: Item) -> None:
        if registration.item is item:
            registration.item = registration.known = None
            self.stirred = True

    def lose(self, name: str) -> None:
        """Process the end of a registration in the state."""
        if (registration := self.registrations.get(name)) is not None and registration.item is not None:
            self._runner.holder.lose(registration.item, "its lease has ended")

    def verify(self) -> None:
        """Ask the node whether the registrations still exist."""
        for registration in self.registrations.values():
            if registration.item is not None:
                self._runner.holder.verify(registration.item)

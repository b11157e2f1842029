"""One process's slots for tasks, and their registration. Pure code.

The state assigns tasks by the numbers that it was last sent. Those can be out of date, so the process counts too, and has the last word.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import partial
from typing import Final

from coterie.actors.errors import describe
from coterie.actors.service.holder import Item
from coterie.actors.service.link.batching import Outbox, Outcome
from coterie.actors.service.runners.attempts import SAMPLE_TIME, Attempt, Registration
from coterie.actors.service.runners.core import Runner
from coterie.actors.service.runners.options import TaskOptions
from coterie.actors.state.commands import Granted, decode_result
from coterie.actors.state.ownership import Owned
from coterie.actors.state.task_commands import CHILDREN, LEAVING, THREADS, Work, needs_upgrade
from coterie.transport.logs import Log

RETRY_PAUSE: Final = 0.2  # seconds before a command is sent again


class Slots:
    """Counts running functions for the cluster. Call `flush` at `wake_at`.

    Attributes:
        upgraded: Whether format 6 has begun. Until then, the state knows no pools.
        overdue: {attempt: since when} of the functions that still run, although the cluster has freed their slot.
        stirred: Whether a registration may have to change.
    """

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        self._node, self._process, self._runner, self._log = node, process, runner, log
        # The cluster may refuse a request as a whole, so those that need format 6 stay apart.
        self._outboxes = {False: Outbox(runner.holder_ports), True: Outbox(runner.holder_ports)}
        self.registrations: dict[str, Registration] = {}
        self.overdue: dict[Attempt, int] = {}
        self._sizes: dict[str, int] = {CHILDREN: 0}  # of the pools
        self._known_sizes: dict[str, int] = {}
        self._working, self._lent = Counter[str](), Counter[str]()  # by pool
        self.upgraded = self.stirred = False
        self.wake_at = math.inf

    @property
    def settled(self) -> bool:
        return not any(each.sending for each in self.registrations.values())

    def add(self, options: TaskOptions) -> None:
        registration = self.registrations.setdefault(options.name, Registration(options))
        registration.options, registration.pool = options, CHILDREN if options.process else THREADS if options.shared else ""
        self.send_again(registration)

    def set_pool(self, pool: str, slots: int) -> None:
        self._sizes[pool], self.stirred = slots, True

    def set_upgraded(self, upgraded: bool) -> None:
        if upgraded != self.upgraded:
            self.upgraded = upgraded
            for registration in self.registrations.values():
                self.send_again(registration)

    def send_again(self, registration: Registration) -> None:
        registration.known, registration.version, self.stirred = None, registration.version + 1, True

    # -- counting ---------------------------------------------------------------------------------------------------------------

    def free(self, attempt: Attempt) -> int:
        """Return the free slots for an attempt."""
        registration = attempt.registration
        free = registration.options.concurrency - registration.working
        return min(free, self.free_in_pool(attempt.pool)) if attempt.pool else free

    def free_in_pool(self, pool: str) -> int:
        if pool not in self._sizes or (pool == THREADS and not self.upgraded):
            return 1 << 30
        return self._sizes[pool] - self._working[pool]

    def occupy(self, attempt: Attempt, count: int = 1) -> None:
        """Take a slot for a function, or free it with a `count` of -1."""
        attempt.registration.working += count
        self._working[attempt.pool] += count

    def lend(self, attempt: Attempt, own: bool, count: int = 1) -> None:
        """Offer a function's slot in its pool to other tasks, or with -1 no longer.

        Args:
            own: Offer the slot of its name too.
        """
        self._lent[attempt.pool] += count
        attempt.registration.lent += count * own
        self.stirred = True

    def vacate(self, attempt: Attempt, own: bool, count: int = 1) -> None:
        """Stop counting a waiting function, or with -1 count it again. See `lend`."""
        self._working[attempt.pool] -= count
        attempt.registration.working -= count * own

    # -- registrations ----------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send `Work` for each name of which the cluster knows something else."""
        now = self._runner.now()
        if not self.stirred and now < self.wake_at:
            return
        self.stirred, self.wake_at = False, math.inf
        # The latest `Work` sets the slots of its pool, so two with different numbers must not be under way together.
        busy = {each.pool for each in self.registrations.values() if each.sending and each.pool}
        sizes = {pool: self._pool_slots(pool) for pool in self._sizes}
        resized = {pool for pool, size in sizes.items() if self._known_sizes.get(pool) != size}
        for registration in self.registrations.values():
            leaving, pool = self._runner.leaving, registration.pool
            if registration.ahead and now >= registration.sampled_at + SAMPLE_TIME:
                registration.ahead = 0
            elif registration.ahead:
                self.wake_at = min(self.wake_at, registration.sampled_at + SAMPLE_TIME)
            if registration.sending or (pool in busy and pool in resized and not leaving):
                continue
            work = self._work(registration)
            if work == registration.known and (leaving or pool not in resized):
                continue
            if now < registration.retry_at:
                self.wake_at = min(self.wake_at, registration.retry_at)
            elif not leaving or registration.item is not None or registration.recalled or registration.working:
                resized.discard(pool)
                self._send(registration, work, sizes.get(pool, 0))
        for outbox in self._outboxes.values():
            outbox.flush()

    def _pool_slots(self, pool: str) -> int:
        return max(0, self._sizes[pool] + self._lent[pool] - sum(each.pool == pool for each in self.overdue))

    def _work(self, registration: Registration) -> Work:
        options, pool = registration.options, registration.pool
        overdue = tuple((each.task.id, since) for each, since in self.overdue.items() if each.registration is registration)
        slots = max(0, options.concurrency + registration.lent - len(overdue))
        # Format 5 knows no pools, and the state reserves tasks only when the slots of their name are busy.
        if pool == CHILDREN and (registration.ahead or not self.upgraded):
            slots = min(slots, self._pool_slots(pool))
        return Work(
            options.name,
            self._node,
            self._process,
            LEAVING if self._runner.leaving else slots,
            options.ttl,
            options.timeout,
            options.limit,
            options.retries,
            int(options.keep * 1000),
            function=options.function or "?",
            queue="" if options.queue == "default" else options.queue,
            pool=pool if pool in self._sizes else "",
            hooks=options.hooks,
            overdue=() if self._runner.leaving else overdue,
            ahead=0 if self._runner.leaving else registration.ahead,
        )

    def _send(self, registration: Registration, work: Work, pool_slots: int) -> None:
        registration.sending = True
        self._known_sizes[registration.pool] = pool_slots
        item = Item(Owned("worker", work.task, self._process), work.ttl, self._runner.now)
        then = partial(self._registered, registration, work, registration.version, item)
        self._outboxes[needs_upgrade(work)].add(work._replace(time=self._runner.milliseconds(), pool_slots=pool_slots), then)

    def _registered(self, registration: Registration, work: Work, version: int, item: Item, outcome: Outcome) -> None:
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        registration.sending, self.stirred = False, True
        if not isinstance(result, Granted):
            registration.known, registration.retry_at = None, self._runner.now() + RETRY_PAUSE
            if not registration.warned and not self._runner.leaving:
                registration.warned = True
                reason = describe(result) if isinstance(result, BaseException) else getattr(result, "text", result)
                self._log.warning("this process can't run the task %r yet: %s; trying again", work.task, reason)
            return
        if registration.item is not None:
            self._runner.holder.drop(registration.item)
        registration.item, registration.warned, registration.recalled = item, False, False
        registration.known = work if version == registration.version else None
        item.gone.on_done(partial(self._dismissed, registration, item))
        self._runner.holder.hold(item, result.token, lambda held: None if held else self._dismissed(registration, item))

    def _dismissed(self, registration: Registration, item: Item) -> None:
        if registration.item is item:
            registration.item, registration.known, self.stirred = None, None, True

    def lose(self, name: str) -> None:
        """Process the end of a registration in the state."""
        if (registration := self.registrations.get(name)) is not None and registration.item is not None:
            self._runner.holder.lose(registration.item, "its lease has ended")

    def verify(self) -> None:
        """Ask the node whether the registrations still exist."""
        for registration in self.registrations.values():
            if registration.item is not None:
                self._runner.holder.verify(registration.item)

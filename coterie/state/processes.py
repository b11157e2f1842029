"""Renews the leases of a node's processes, and releases those that have ended.

A process is attached, ended, or absent. After a restart of the node, all processes are absent until they attach again.
An absent process may be alive and rely on its items. So it keeps them until it is proven dead, or its last deadline has passed.
The deadline of a `cache.lock` is too far away for that, so the other items of its process end one by one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.runtime import LightFuture, gather, presence
from coterie.state.absent_processes import REGISTRATIONS, ending
from coterie.state.commands import BeginTerm, Command, EndProcess
from coterie.state.leases import NodeLease
from coterie.state.ownership import ASK_BEFORE, RENEWALS, UNTIMED_TTL, Items, Owned
from coterie.state.ports import Ports
from coterie.state.state import SharedState
from coterie.state.tasks.commands import EndAttempt, NoteAttempt

RENEWAL_TIMEOUT: Final = 2.0  # seconds to wait for the leader's answer
PAUSE: Final = 0.1  # seconds before the next attempt after a renewal or a command has failed
PROBE_INTERVAL: Final = 0.25  # seconds between checks whether an absent process has died
MAX_ENDED: Final = 1024  # ended processes to remember, since a request may take effect after its process has ended

# Takes a command and its session, and returns the future of its result.
Propose = Callable[[Command, str | None], LightFuture]


class Processes:
    """The processes of one node. Call `check` soon after changes, and at `wake_at`.

    Attributes:
        state: The node's copy of the shared state.
        settled: Whether this start of the node has applied a command of its own. Until then, an `EndProcess` of the previous start may
            still follow in the log, so the node must promise nothing.
    """

    def __init__(self, node: str, state: SharedState, ports: Ports, propose: Propose, unique: str) -> None:
        self._node, self.state, self._ports, self._propose, self._unique = node, state, ports, propose, unique
        self._attached: dict[str, None] = {}
        self._ended: dict[str, None] = {}
        self._absent_since: dict[str, float] = {}
        self._ending: dict[str, LightFuture] = {}  # processes with an `EndProcess` under way; resolved when it is applied
        self._lapsing: set[Owned] = set()  # single items whose end is under way
        self._retries: list[Callable[[], object]] = []
        self._ends = 0
        self.gives_up: Callable[[Owned], bool] = lambda owned: False  # see `StandingAside`
        self.settled = False
        self._leader = ""
        self._lease = NodeLease()
        self._renewal: LightFuture | None = None  # the open request to the leader, or the command that settles this start
        self._owning_since: float | None = None  # an acquisition counts as a renewal, so the first real one can wait
        self._urgent = False
        self._retry_at = -math.inf
        self.wake_at = math.inf

    def started(self, process: str) -> None:
        self._attached[process] = None
        self._ended.pop(process, None)
        self._absent_since.pop(process, None)
        self._urgent |= bool(self.state.ownership.items(self._node, process))
        self.wake_at = -math.inf

    def is_attached(self, process: str) -> bool:
        return process in self._attached

    def ended(self, process: str) -> None:
        self._attached.pop(process, None)
        self._ended[process] = None
        if len(self._ended) > MAX_ENDED:
            del self._ended[next(iter(self._ended))]
        self.wake_at = -math.inf

    def settle(self) -> None:
        """Note that a command of this start of the node is applied."""
        if not self.settled:  # the command that was sent for this purpose may be lost, so don't wait for it
            self.settled, self._renewal, self.wake_at = True, None, -math.inf

    def set_leader(self, leader: str) -> None:
        if leader != self._leader:
            self._leader, self._renewal, self._retry_at = leader, None, -math.inf  # the old leader may never answer
            self.wake_at = -math.inf

    @property
    def releases_attached(self) -> bool:
        """Whether a process has attached again while its items are being released."""
        if self._lapsing and any(owned.process in self._attached for owned in self._lapsing):
            return True
        return bool(self._ending) and any(process in self._attached for process in self._ending)

    def check(self, now: float, replaying: bool) -> None:
        self.wake_at = math.inf
        retries, self._retries = self._retries, []
        for retry in retries:
            retry()
        if replaying:  # the owners in an old state may have ended long ago
            self._wake(now + PROBE_INTERVAL)
        else:
            self._release_absent(now)
        self._renew(now)

    def _wake(self, when: float) -> None:
        self.wake_at = min(self.wake_at, when)

    # -- what a holder may rely on ----------------------------------------------------------------------------------------------

    def seconds_left(self, owned: Owned, token: int, ttl: float) -> float | bool | None:
        """Return how long a holder can rely on an item.

        Returns:
            False if the item is lost. None if this node can promise nothing at the moment.
        """
        if owned.process in self._ending or owned in self._lapsing or self.gives_up(owned):
            return False
        if self.state.token(self._node, owned) != token:
            return False if self.state.revision >= token else None  # a node that has just started may not know the grant yet
        return self._left(self._lease.end(owned.process, ttl), ttl)

    def _left(self, end: float, ttl: float) -> float | None:
        left = end - self._ports.now()
        if left < ttl * ASK_BEFORE:
            self._urgent, self.wake_at = True, -math.inf
        return left if left > -math.inf else None

    # -- renewals ---------------------------------------------------------------------------------------------------------------

    def applied(self) -> bool:
        """Note the state's progress. Returns whether a renewal has begun to count."""
        counts = self._lease.applied(self.state.revision)
        if counts:
            self.wake_at = -math.inf
        return counts

    def _renew(self, now: float) -> None:
        """Renew the leases of the attached processes, while they own something."""
        owners = self.state.ownership.nodes.get(self._node, {})
        ttl = min((min(items) for process, items in owners.items() if process in self._attached), default=None)
        if ttl is None:
            self._owning_since, self._urgent = None, False
            return
        if self._owning_since is None:
            self._owning_since = now if self.settled else -math.inf
        if self._renewal is not None or self._lease.waits or not self._leader:  # a node that doesn't apply the log lets its leases end
            return
        due = max(self._retry_at, -math.inf if self._urgent else max(self._lease.renewed, self._owning_since) + ttl / RENEWALS)
        if now < due:
            self._wake(due)
        elif self.settled:
            self._urgent, processes = False, tuple(self._attached)
            self._renewal = self._ports.renew(self._leader, processes, RENEWAL_TIMEOUT)
            self._ports.when_done(self._renewal, partial(self._renewed, now, processes))
        else:
            self._renewal = self._propose(BeginTerm(0), None)  # has no effect
            self._ports.when_done(self._renewal, self._answered)

    def _renewed(self, sent: float, processes: tuple[str, ...], renewal: LightFuture) -> None:
        if renewal.error is None:
            self._lease.answered(sent, renewal.get(), frozenset(processes))
        self._answered(renewal)

    def _answered(self, request: LightFuture) -> None:
        if self._renewal is request:
            self._renewal = None
        if request.error is not None:
            self._retry_at = self._ports.now() + PAUSE
        self.wake_at = -math.inf

    # -- processes that have ended ----------------------------------------------------------------------------------------------

    def _release_absent(self, now: float) -> None:
        owners = self.state.ownership.nodes.get(self._node, {})
        absent = [process for process in owners if process not in self._attached and process not in self._ending]
        self._absent_since = {process: self._absent_since.get(process, now) for process in absent}
        for process, since in self._absent_since.items():
            # Every promise to an absent process is older than `since`, and lasts for less than a time to live.
            if process in self._ended or now >= since + max(owners[process]) or self._ports.has_ended(process):
                self._ends += 1
                self._ending[process] = LightFuture()
                self._warn_of_stop(process)
                self._end(process, f"{self._unique}-{self._ends}")
            else:
                if max(owners[process]) >= UNTIMED_TTL:
                    self._release_lapsed(owners[process], now - since)
                self._wake(now + PROBE_INTERVAL)

    def _release_lapsed(self, items: Items, absence: float) -> None:
        """End the items whose time to live is within the absence of their process."""
        time = int(self._ports.wall() * 1000)
        lapsed = [owned for ttl, same in items.items() if ttl <= absence for owned in same if owned not in self._lapsing]
        for owned in sorted(lapsed, key=lambda each: each.kind not in REGISTRATIONS):
            if (command := ending(self.state, self._node, owned, time)) is not None:
                self._ends += 1
                self._lapsing.add(owned)
                self._end_item(owned, command, f"{self._unique}-{self._ends}")

    def _end_item(self, owned: Owned, command: Command, session: str) -> None:
        """Propose the end of an item until it is applied. It takes effect only once."""
        self._ports.when_done(self._propose(command, session), partial(self._item_answered, owned, command, session))

    def _item_answered(self, owned: Owned, command: Command, session: str, proposed: LightFuture) -> None:
        if proposed.error is None:
            self._lapsing.remove(owned)
        else:
            self._retries.append(partial(self._end_item, owned, command, session))
        self._wake(self._ports.now() + PAUSE)

    def _warn_of_stop(self, process: str) -> None:
        """Log the tasks that a stopping process has left without an ending."""
        tasks = self.state.tasks
        for task in map(tasks.running.__getitem__, sorted(tasks.occupied.get((self._node, process), ()))):
            run = task.run
            if run and not run.overdue and (run.begun or not run.reserved) and self._ports.has_begun(process, *presence.STOP):
                self._ports.log.warning(
                    "the task %s (%s) runs again, and may have been cut off: its process %s began to stop, but has reported no ending",
                    task.label or task.name,
                    task.id,
                    process,
                )

    def _end(self, process: str, session: str) -> None:
        """Propose an `EndProcess` until it is applied. It takes effect only once."""
        time = int(self._ports.wall() * 1000)
        self._speak_for(process, time)
        proposed = self._propose(EndProcess(self._node, process, time), session)
        self._ports.when_done(proposed, partial(self._end_answered, process, session))

    def _speak_for(self, process: str, time: int) -> None:
        """Propose what a process has noted about its tasks, but could not send."""
        tasks = self.state.tasks
        runs = {each: run for each in sorted(tasks.occupied.get((self._node, process), ())) if (run := tasks.running[each].run)}
        stopped = bool(runs) and self._ports.has_begun(process, *presence.STOP)
        for task_id, run in runs.items():
            if stopped:
                self._propose(EndAttempt(task_id, run.token, "stopped", time=time, cause="cut_off" if run.begun else ""), None)
            elif not run.begun and not run.reserved and self._ports.has_begun(process, task_id, run.token):
                self._propose(NoteAttempt(task_id, run.token, "begun"), None)  # it may have killed the process at once

    def _end_answered(self, process: str, session: str, proposed: LightFuture) -> None:
        if proposed.error is None:
            self._ending.pop(process).set()
            self.wake_at = -math.inf
        else:
            self._retries.append(partial(self._end, process, session))
            self._wake(self._ports.now() + PAUSE)

    def release_ended(self, process: str) -> LightFuture:
        """Release the items of `process` and of other ended ones. See `ReleaseEnded`."""
        self.ended(process)
        self._release_absent(self._ports.now())
        return gather(list(self._ending.values()))

"""Checks the promises of leases, views and expiry (docs/reference/guarantees.md).

It applies each command when the first node learns of its commit, and compares that state with what the processes believe.
A belief only fades between steps. So a check after each commit and after each turn of a process covers every moment.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Sequence
from typing import Any

from coterie.actors.commands.sessions import StateSessions
from coterie.actors.errors import DiskFull, StorageError
from coterie.actors.runtime import LightFuture, clock
from coterie.proto.command import decode_command
from coterie.proto.formats import NEWEST_FORMAT
from coterie.sdk.holder import Item
from coterie.state.codec import decode, decode_result
from coterie.state.commands import ACQUIRING, Command, Result
from coterie.state.locks import LockGranted
from coterie.state.maps import KeyChanged
from coterie.state.messages import StateCommand
from coterie.state.ownership import Lost
from coterie.state.state import SharedState
from coterie.state.stores.table import StoreChanged
from tests.sim.state.process import MAP, Process
from tests.sim.state.tasks import TaskChecks

ENDS = {
    "expire_leases": "items released by the leader",
    "end_process": "items released by their node",
    "break_lock": "locks broken",
    "advance_tasks": "assigned tasks expired",
    "end_attempt": "hung attempts ended by their node",
}
BEGINNINGS = {"lock": "locks taken", "run": "runs begun", "task": "attempts begun"}


class Truth:
    """The state that a quorum has committed.

    Attributes:
        epoch: Counts the restores and recoveries.
        stamps: The Raft index and the time of each command.
    """

    def __init__(self, world: Any) -> None:
        self._world, self._kernel = world, world.kernel
        self._slowest = 1.0 - 2 * world.mood.drift  # the least time that one clock shows for a second of another one
        self._highest: dict[str, int] = {}  # the token of each lock, job and task, in any epoch
        self._used: set[tuple[str, int]] = set()  # the tokens that applications got
        self._written: dict[bytes, float] = {}  # when each value was committed
        self.epoch, self.tasks = -1, TaskChecks(world)
        self.begin_epoch(0)

    def begin_epoch(self, inherited: int) -> None:
        """Begin a cluster whose log has `inherited` entries from the previous one."""
        self.epoch += 1
        self.tasks.begin_epoch()
        self.state, self._sessions = SharedState(), StateSessions()
        self._inherited, self._entries, self.commands = inherited, 0, 0
        self._written_sums = [0]  # of `take_written`, up to each command
        self.stamps: list[tuple[int, float]] = []
        self._protected: set[tuple[str, int]] = set()  # the grants of this cluster that no operator has broken
        self._stored_until: dict[tuple[str, str], float] = {}  # the earliest expiry of each entry of a store
        self._keys: dict[str, KeyChanged] = {}
        self._ends: dict[bytes, float] = {}  # This dict says when the ttl of each value of the map ends.
        self._revisions, self._times, self._contents = [0], [0.0], [dict[str, bytes]()]  # of each version of the map

    # -- commits ------------------------------------------------------------------------------------------------------------------

    def committed(self, index: int, records: Sequence[bytes]) -> None:
        if index <= self._entries:
            return
        self._entries = index
        for record in records:
            self.stamps.append((index, self._world.wall()))
            self._apply(record, index > self._inherited)
        if records:
            running = self._world.time.clock
            for process in self._world.processes():
                self._world.time.clock = process.clock
                self.check_holders(process, "rule 1")
                self.check_view(process)
            self._world.time.clock = running

    def _apply(self, record: bytes, new: bool) -> None:
        kernel, state, command = self._kernel, self.state, decode_command(record)
        self.commands += 1
        self._written_sums.append(self._written_sums[-1])
        if command.session is not None and self._sessions.decide(self.commands, command.session, command.number, len(command.more)).again:
            kernel.seen["commands repeated"] += 1
            return
        holders = {name: state.locks.holder(name) for name in state.locks} if command.op == "break_lock" else {}
        # A follower may propose a format too early, and the rules then refuse it. No other command may be ahead of the log's format.
        items = [command.data, *command.more]
        decoded = [decode(command.op, data, NEWEST_FORMAT if command.op.startswith("begin_format") else state.format) for data in items]
        state.actors.clock.entry, state.actors.clock.time = self.stamps[-1]
        results = list(zip(decoded, map(decode_result, state.apply_all(self.commands, command.op, items)), strict=True))
        self._written_sums[-1] += state.take_written()
        kernel.note("log", command.op, (state.revision, *decoded, tuple(state.changes)))
        if command.more:
            kernel.seen[f"packed records of {command.op}"] += 1
        for each in results:
            self._applied(*each)
        for change in state.changes:
            if isinstance(change, KeyChanged):
                self._key_changed(change)
            elif isinstance(change, StoreChanged):
                self._store_changed(change.entry, command.op == "expire_stored", new)
            elif isinstance(change, LockGranted) and new:
                self._granted(change.lock, change.token)
            elif isinstance(change, Lost) and new:
                kernel.seen[ENDS[command.op]] += 1
                if (holder := holders.get(change.owned.name)) is not None:
                    self._protected.discard((change.owned.name, holder.token))
        started = [task.id for task in self.tasks.applied(state, results)]
        started += [name for name, job in state.jobs.items() if job.running is not None and job.running.token == state.revision]
        for name in started if new else ():
            self._granted(name, state.revision)
        if any(isinstance(change, KeyChanged) for change in state.changes):
            self._revisions.append(state.revision)
            self._times.append(kernel.now)
            self._contents.append({key: entry.value for key, entry in state.maps.get(MAP, {}).items()})
        state.changes.clear()

    def _granted(self, name: str, token: int) -> None:
        if token <= self._highest.get(name, 0):
            self._kernel.fail(f"rule 5: {name!r} gets the token {token} after {self._highest[name]}")
        self._kernel.seen["grants after a restore"] += self.epoch > 0
        self._highest[name] = token
        self._protected.add((name, token))

    def _applied(self, command: Command, result: Result) -> None:
        """Let a subclass check the result of a command."""

    def _key_changed(self, change: KeyChanged) -> None:
        now = self._kernel.now
        if change.value is not None:
            self._written.setdefault(change.value, now)
            self._ends[change.value] = self._written[change.value] + (change.ttl or math.inf)
            self._keys[change.key] = change
        elif change.expired:
            put = self._keys[change.key]
            age = now - self._written[put.value]
            self._kernel.seen["keys expired"] += 1
            if put.ttl is None or age < put.ttl * self._slowest:
                self._kernel.fail(f"expiry: {put} expires after {age:.3f} s")

    def _store_changed(self, change: KeyChanged, expired: bool, new: bool) -> None:
        now = self._kernel.now
        if change.value is not None:
            self._stored_until[change.map, change.key] = now + (change.ttl or math.inf) * self._slowest if new else now
        elif expired:
            self._kernel.seen["entries of stores expired"] += 1
            self._kernel.require(now >= self._stored_until[change.map, change.key], f"expiry: {change} is early")

    def check_digest(self, run: Any) -> None:
        """Check that a node has written the same as this state, which never commits."""
        if run.epoch != self.epoch or (latest := run.core.digests.latest) is None:
            return
        span, digest = latest
        self._kernel.seen["digests compared"] += 1
        expected = (self._written_sums[span.last] - self._written_sums[span.first - 1]) % (1 << 64)
        self._kernel.require(digest == expected, f"digest: {run.node.id} wrote other data in the commands {span.first} to {span.last}")

    def check_stored(self, node: Any, stored: SharedState, records: Sequence[bytes]) -> None:
        """Check that a loaded state is that of the commands up to its index."""
        state = SharedState()
        sessions = StateSessions()
        for index, command in enumerate(map(decode_command, records), 1):
            if command.session is None or not sessions.decide(index, command.session, command.number, len(command.more)).again:
                state.actors.clock.entry, state.actors.clock.time = self.stamps[index - 1]
                state.apply_all(index, command.op, [command.data, *command.more])
        problem = f"stored state: that of {node.id} doesn't match its index {len(records)}"
        try:
            self._kernel.require(stored.digest() == state.digest(), problem)
        except StorageError as error:
            self._kernel.fail(f"{problem}: {error}")

    # -- holders ------------------------------------------------------------------------------------------------------------------

    def began(self, process: Process, item: Item) -> None:
        """Note that an application begins to use an item."""
        grant = item.owned.name, item.token
        self._kernel.note(process.id, "begins", grant)
        self._kernel.seen[BEGINNINGS[item.owned.kind]] += 1
        if grant in self._used and item.owned.kind != "task":
            self._kernel.fail(f"rule 5: {process.id} gets {grant}, which another holder had")
        if grant in self._used and grant in self._protected:  # a restore repeats the attempts that ran at the time of its backup
            self._kernel.fail(f"task twice: {process.id} begins {grant} again")
        self._used.add(grant)

    def check_holders(self, process: Process, rule: str) -> None:
        """Check that a process has each item for which `check()` passes."""
        for item in process.working:
            if item.valid:
                self._holds(process, item, rule)

    def checked(self, process: Process, item: Item, passed: bool) -> None:
        self._kernel.seen["checks passed" if passed else "checks failed"] += 1
        if passed:
            self._holds(process, item, "rule 2")

    def _holds(self, process: Process, item: Item, rule: str) -> None:
        if self.state.token(process.owner, item.owned) != item.token and (item.owned.name, item.token) in self._protected:
            rule = "task twice" if item.owned.kind == "task" else "rule 4" if process.clock.slept and rule == "rule 1" else rule
            left = item.lease.until - clock.now()
            self._kernel.fail(f"{rule}: {process.id} relies on {item.owned}, token {item.token}, for {left:.3f} s, but has lost it")

    def renews(self, node: Any, processes: Collection[str], attached: set[str]) -> None:
        self._kernel.seen["renewals"] += 1
        if not processes or not attached.issuperset(processes):
            self._kernel.fail(f"rule 3: {node.id} renews for {processes or 'all'}, but only {sorted(attached)} are attached")

    def asked_with_a_full_disk(self, node: Any, message: object, reply: LightFuture) -> None:
        if isinstance(message, StateCommand) and message.op in ACQUIRING and not message.again:
            self._kernel.seen["acquisitions refused on a full disk"] += 1
            self._kernel.require(isinstance(reply.error, DiskFull), f"rule 3: {node.id} accepts {message.op} with a full disk")

    # -- views --------------------------------------------------------------------------------------------------------------------

    def sends_to_a_view(self, run: Any) -> None:
        if (applied := run.core.progress.applied) < run.stored_at_start:
            self._kernel.fail(f"view: {run.node.id} shows command {applied}, and is replaying {run.stored_at_start}")

    def check_view(self, process: Process) -> None:
        copy, kernel = process.copy, self._kernel
        if copy is None or copy.epoch != self.epoch:  # a restore goes back in time on purpose
            return
        view = copy._view
        if view.revision < copy.shown:
            kernel.fail(f"view: {process.id} goes back from revision {copy.shown} to {view.revision}")
        copy.shown, following = view.revision, bisect_right(self._revisions, view.revision)
        # A snapshot leaves out the keys whose time has passed, even if no leader has removed them yet.
        content = self._contents[following - 1]
        if view._values != {key: value for key, value in content.items() if key in view._values or kernel.now <= self._ends[value]}:
            kernel.fail(f"view: {process.id} shows {view._values} at revision {view.revision}, not {self._contents[following - 1]}")
        if following < len(self._times):
            stale = kernel.now - self._times[following]
            age = view.age or clock.now() - view._confirmed_at  # the property rounds small ages to 0
            kernel.seen["ages of stale views checked"] += stale > 0.1
            if age < stale * self._slowest - 1e-6:
                kernel.fail(f"age: the view of {process.id} reports {age:.3f} s, but lacks a change from {stale:.3f} s ago")

    def is_current(self, process: Process) -> bool:
        copy = process.copy
        self._world.time.clock = process.clock
        return copy is None or (copy.epoch == self.epoch and copy._view._values == self._contents[-1] and copy._view.age == 0.0)

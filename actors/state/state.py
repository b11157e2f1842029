"""The shared state: maps, locks and jobs as one deterministic state machine.

Every node applies the same commands in the same order, so all nodes have the same state and give the same results.
The code uses no clock: the leader times leases and expiries (`leases`), and proposes commands when they end.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from typing import Any, Final, NamedTuple

import attrs
import msgpack
import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.actors.state import schedules
from coterie.actors.state.commands import (
    KEY_OVERHEAD,
    MAX_JOBS,
    MAX_LOCKS,
    MAX_PLACES,
    MAX_TEXT,
    MAX_TOTAL,
    REVISION_GAP,
    STOPPED,
    SUCCEEDED,
    Acquire,
    BeginTerm,
    BreakLock,
    Claim,
    Conflict,
    Delete,
    Done,
    EndProcess,
    Expire,
    ExpireLeases,
    Finish,
    Granted,
    Owner,
    Put,
    Queued,
    Refused,
    Registered,
    RegisterJob,
    Release,
    Result,
    SkipRevisions,
    Taken,
    UnregisterJob,
    decode,
    encode_result,
)
from coterie.actors.state.leases import Owned, Ownership
from coterie.proto.command import UnknownCommand

SNAPSHOT: Final = 1  # version of the snapshot's format; a later one may append values to rows that earlier versions can ignore
CHUNK_BYTES: Final = 1 << 20
CLAIM_TIME: Final = 1000  # milliseconds; a claim for a job that always runs is stale if a run ended this soon after it was sent
RECENT_RUNS: Final = 20  # finished runs per job that the state keeps
MAX_RANGES: Final = 64  # ranges of claimed due times per job
SORTED: Final = 10_000  # keys to sort in one call, during which no other thread can run
CLOCK_ERROR: Final = 60_000  # milliseconds by which clocks may differ without an effect on missed runs

# Outcomes of runs, beside those of `Finish`.
RUNNING: Final = ""
INTERRUPTED: Final = "interrupted"  # the process died or stopped, and another one may repeat the run
ABANDONED: Final = "abandoned"  # the process died, and the run is not repeated
SKIPPED: Final = "skipped"  # an earlier run was still running
NOTHING: Final = Done(0)


class Entry(NamedTuple):
    """The value of a key in a map."""

    value: bytes
    revision: int
    ttl: float | None = None


class Place(NamedTuple):
    """A process that holds a lock, or waits for it.

    Attributes:
        revision: The revision of the `Acquire`.
        token: The fencing token, or 0 while the process waits.
        since: When the process got the lock, in milliseconds since the epoch.
    """

    node: str
    process: str
    number: int
    ttl: float
    revision: int
    token: int = 0
    since: int = 0

    @property
    def owner(self) -> Owner:
        return Owner(self.node, self.process, self.number)


class Run(NamedTuple):
    """A run of a job. Times are in milliseconds since the epoch.

    Attributes:
        repeat: Whether another process may get the run if this one dies.
        lost: How often a process died during the run.
    """

    due: int
    token: int
    attempt: int
    node: str
    process: str
    number: int
    ttl: float
    started: int
    repeat: bool
    lost: int = 0
    outcome: str = RUNNING
    ended: int = 0
    text: str = ""

    @property
    def owner(self) -> Owner:
        return Owner(self.node, self.process, self.number)


class Registration(NamedTuple):
    """A process that runs a job when it is due."""

    node: str
    process: str
    schedule: str
    repeat: bool
    ttl: float
    revision: int
    time: int


# -- changes ----------------------------------------------------------------------------------------------------------------------


class KeyChanged(msgspec.Struct, frozen=True, gc=False):  # faster than a named tuple
    """A key of a map was set or removed.

    Attributes:
        value: None if the key was removed.
        expired: The key's time to live has ended.
    """

    map: str
    key: str
    value: bytes | None
    revision: int
    ttl: float | None = None
    expired: bool = False


class LockGranted(NamedTuple):
    """A process has acquired a lock.

    If the process no longer waits for the lock, it must release it.
    """

    lock: str
    owner: Owner
    token: int


class Lost(NamedTuple):
    """A process has lost a lock, a run or a registration.

    The lease of its node ended, an operator broke a lock, or its node thinks that the process has ended.
    If the process still runs, the node must tell it, so that it registers its jobs again.
    """

    node: str
    owned: Owned


class JobChanged(NamedTuple):
    """The schedule or the runs of a job have changed. See `Job.due`."""

    job: str


Change = KeyChanged | LockGranted | Lost | JobChanged


# -- jobs -------------------------------------------------------------------------------------------------------------------------


class DueTimes:
    """Remembers which due times were claimed, as sorted ranges.

    If there are too many ranges, the closest ones are merged.
    A single high-water mark would not work: one claim from a clock far in the future would block all real due times.
    """

    def __init__(self, ranges: Iterable[list[int]] = ()) -> None:
        self.ranges = [list(each) for each in ranges]  # [first, last]

    def __contains__(self, due: int) -> bool:
        return due <= self.end(due)

    def end(self, due: int) -> int:
        """Return the end of the last range that begins at or before `due`, or -1."""
        place = bisect_right(self.ranges, due, key=lambda each: each[0])
        return self.ranges[place - 1][1] if place else -1

    def add(self, due: int) -> None:
        """Add a due time that is not in any range."""
        insort(self.ranges, [due, due])
        if len(self.ranges) > MAX_RANGES:
            place = min(range(1, len(self.ranges)), key=lambda place: self.ranges[place][0] - self.ranges[place - 1][1])
            self.ranges[place - 1][1] = self.ranges.pop(place)[1]


@attrs.define(eq=False)
class Job:
    """A job with its runs.

    Attributes:
        schedule, repeat: Those of the latest registration. They remain after its process has ended.
        since: When the schedule came into force. Earlier due times are not made up.
        revision: Index of the last command that changed the registrations or claimed a run.
        registrations: {(node, process): registration}, the latest last.
        runs: {due time: run} of those that run, or wait for their repeat.
        recent: The last finished runs, the latest last.
        success: The last run that succeeded.
    """

    name: str
    schedule: str = ""
    repeat: bool = True
    since: int = 0
    revision: int = 0
    registrations: dict[tuple[str, str], Registration] = attrs.field(factory=dict)
    runs: dict[int, Run] = attrs.field(factory=dict)
    recent: list[Run] = attrs.field(factory=list)
    success: Run | None = None
    claimed: DueTimes = attrs.field(factory=DueTimes)

    @property
    def running(self) -> Run | None:
        return next((run for run in self.runs.values() if run.outcome == RUNNING), None)

    def due(self, now: int) -> int | None:
        """Return the due time that a process can claim now, or None.

        An interrupted run comes first. Otherwise it is the latest due time, whether new or missed, unless it is already claimed.

        Args:
            now: Milliseconds since the epoch.
        """
        if not self.registrations:
            return None
        running = self.running
        if self.schedule == schedules.ALWAYS:
            return now if running is None else None
        if running is None and self.runs:
            return min(self.runs)
        schedule = self._times()
        since = self.since if self.since <= now + CLOCK_ERROR else 0  # otherwise a process with a wrong clock could stop the job for years
        latest = schedule.latest(now, since) if schedule is not None else None
        if latest is None or latest in self.claimed:
            return None
        if running is not None and latest <= running.started:  # it was missed before, and a claim during this run would skip it
            return None
        return latest

    def next_due(self, now: int) -> int | None:
        """Return the next unclaimed due time after `now`.

        Returns None if no process has registered the job, or if the job always runs.
        """
        schedule = self._times() if self.registrations else None
        if schedule is None:
            return None
        due = schedule.after(now)
        while due in self.claimed:  # by a process whose clock is ahead
            due = schedule.after(self.claimed.end(due))
        return due

    def _times(self) -> schedules.Schedule | None:
        """Return the parsed schedule, or None if it has no due times.

        Also returns None if this node can't parse the schedule, because it runs an older version or lacks time zone data.
        """
        try:
            return schedules.parse(self.schedule) if self.schedule != schedules.ALWAYS else None
        except InvalidRequest:
            return None

    def choose(self) -> None:
        """Use the schedule of the last registration."""
        last = next(reversed(self.registrations.values()), None)
        if last is not None:
            self.since = last.time if last.schedule != self.schedule else min(self.since, last.time)
            self.schedule, self.repeat = last.schedule, last.repeat

    def end(self, run: Run, outcome: str, time: int, text: str = "") -> None:
        """Move a run to the finished ones."""
        self.runs.pop(run.due, None)
        run = run._replace(outcome=outcome, ended=time, text=text[:MAX_TEXT])
        self.recent = [*self.recent, run][-RECENT_RUNS:]
        if outcome == SUCCEEDED:
            self.success = run

    def row(self) -> list[Any]:
        """Return the job for a snapshot. `of_row` reads it."""
        registrations, runs = list(self.registrations.values()), list(self.runs.values())
        return [
            self.name,
            self.schedule,
            self.repeat,
            self.since,
            self.revision,
            registrations,
            runs,
            self.recent,
            self.success,
            self.claimed.ranges,
        ]

    @classmethod
    def of_row(cls, row: list[Any]) -> Job:
        name, schedule, repeat, since, revision, registrations, runs, recent, success, ranges, *_ = row
        return cls(
            name,
            schedule,
            repeat,
            since,
            revision,
            {(each.node, each.process): each for each in (_made(Registration, values) for values in registrations)},
            {each.due: each for each in (_made(Run, values) for values in runs)},
            [_made(Run, values) for values in recent],
            None if success is None else _made(Run, success),
            DueTimes(ranges),
        )


# -- the state machine ------------------------------------------------------------------------------------------------------------


class SharedState:
    """Maps, locks and jobs.

    Attributes:
        revision: The revision after the last command: its index plus `skipped`.
        skipped: See `commands.SkipRevisions`.
        term: The term of the leader that times the leases.
        changes: What the commands have changed, in order. The caller removes it.
        maps: {map: {key: entry}}. A map exists while it has keys.
        size: Bytes in all maps, as `MAX_TOTAL` limits them.
        locks: {lock: {owner: place}}. The first place is the holder's.
        ownership: What each node owns.
    """

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self._clear()
        self._commands: dict[type[Any], Callable[[Any, int], Result]] = {
            Put: self._put,
            Delete: self._delete,
            Expire: self._expire,
            Acquire: self._acquire,
            Release: self._release,
            BreakLock: self._break_lock,
            RegisterJob: self._register_job,
            UnregisterJob: self._unregister_job,
            Claim: self._claim,
            Finish: self._finish,
            EndProcess: self._end_process,
            BeginTerm: self._begin_term,
            ExpireLeases: self._expire_leases,
            SkipRevisions: self._skip_revisions,
        }

    def _clear(self) -> None:
        self.revision = self.skipped = self.term = self.size = self._places = 0
        self.maps: dict[str, dict[str, Entry]] = {}
        self.locks: dict[str, dict[Owner, Place]] = {}
        self.jobs: dict[str, Job] = {}
        self.ownership = Ownership()

    def apply(self, index: int, op: str, data: bytes) -> bytes:
        """Apply a command, and return its encoded result, which may be Refused.

        Raises UnknownCommand if this node must be upgraded.
        """
        try:
            command = decode(op, data)
        except InvalidRequest as error:
            result: Result = Refused(str(error))
        else:
            result = self._commands[type(command)](command, index + self.skipped)
        self.applied(index)
        return encode_result(result)

    @property
    def index(self) -> int:
        """Index of the last command."""
        return self.revision - self.skipped

    def applied(self, index: int) -> None:
        """Note that the command at `index` is applied, or failed on every node."""
        self.revision = index + self.skipped

    def _skip_revisions(self, command: SkipRevisions, index: int) -> Result:
        self.skipped += REVISION_GAP
        return Done(index + REVISION_GAP)

    # -- maps ---------------------------------------------------------------------------------------------------------------------

    def get(self, name: str, key: str) -> Entry | None:
        entries = self.maps.get(name)
        return entries.get(key) if entries is not None else None

    def keys(self, name: str, prefix: str = "") -> list[str]:
        """Return the keys of a map that begin with `prefix`, sorted."""
        found = [key for key in self.maps.get(name, ()) if key.startswith(prefix)]
        parts = [sorted(found[start : start + SORTED]) for start in range(0, len(found), SORTED)]
        return parts[0] if len(parts) == 1 else list(merge(*parts))

    def items(self, name: str, prefix: str = "") -> list[tuple[str, Entry]]:
        """Return the keys of a map that begin with `prefix`, sorted, with their entries."""
        entries = self.maps.get(name, {})
        return [(key, entries[key]) for key in self.keys(name, prefix)]

    def expiring(self) -> Iterator[tuple[str, str, float]]:
        """Yield (map, key, time to live) of all keys that expire."""
        for name, entries in self.maps.items():
            for key, entry in entries.items():
                if entry.ttl is not None:
                    yield name, key, entry.ttl

    def _put(self, command: Put, index: int) -> Result:
        name, key, value, if_revision, ttl = command
        before = self.get(name, key)
        if if_revision is not None and if_revision != (before.revision if before is not None else 0):
            return Conflict(before.revision if before is not None else 0)
        grows = len(value) - len(before.value) if before is not None else _size(name, key, value)
        if grows > 0 and self.size + grows > MAX_TOTAL:
            text = f"the maps have {self.size} bytes, and the limit for all maps together is {MAX_TOTAL}; delete keys, or store large values elsewhere"
            return Refused(text)
        self.size += grows
        self.maps.setdefault(name, {})[key] = Entry(value, index, ttl)
        self.changes.append(KeyChanged(name, key, value, index, ttl))
        return Done(index)

    def _delete(self, command: Delete, index: int) -> Result:
        entry = self.get(command.map, command.key)
        revision = entry.revision if entry is not None else 0
        if command.if_revision is not None and command.if_revision != revision:
            return Conflict(revision)
        return self._remove(command.map, command.key, index, False) if entry is not None else NOTHING

    def _expire(self, command: Expire, index: int) -> Result:
        entry = self.get(command.map, command.key)
        return self._remove(command.map, command.key, index, True) if entry is not None and entry.revision == command.revision else NOTHING

    def _remove(self, name: str, key: str, index: int, expired: bool) -> Result:
        entries = self.maps[name]
        self.size -= _size(name, key, entries.pop(key).value)
        if not entries:
            del self.maps[name]
        self.changes.append(KeyChanged(name, key, None, index, expired=expired))
        return Done(index)

    # -- locks --------------------------------------------------------------------------------------------------------------------

    def holder(self, lock: str) -> Place | None:
        return next(iter(self.locks.get(lock, {}).values()), None)

    def _acquire(self, command: Acquire, index: int) -> Result:
        name, node, process, number, ttl, wait, time = command
        owner = Owner(node, process, number)
        places = self.locks.get(name, {})
        if owner in places:
            return Granted(token) if (token := places[owner].token) else Queued()
        if places and not wait:
            return Taken(next(iter(places)).node)
        if self._places >= MAX_PLACES:
            return Refused(f"{MAX_PLACES} requests already hold locks or wait for them; try again later")
        if not places and len(self.locks) >= MAX_LOCKS:
            return Refused(f"{MAX_LOCKS} locks have a holder; release some, or use fewer names")
        self._places += 1
        self.locks.setdefault(name, {})[owner] = Place(node, process, number, ttl, index)
        self.ownership.add(node, Owned("lock", name, process, number), ttl, index)
        if places:
            return Queued()
        return Granted(self._grant(name, index, time))

    def _grant(self, name: str, index: int, time: int) -> int:
        """Give a lock without a holder to the first waiter, if any. Returns the token."""
        place = self.holder(name)
        if place is None:
            self.locks.pop(name, None)
        elif not place.token:
            self.locks[name][place.owner] = place._replace(token=index, since=time)
            self.changes.append(LockGranted(name, place.owner, index))
        return index

    def _leave(self, name: str, place: Place) -> None:
        """Remove a process from a lock or its queue. Call `_grant` afterwards."""
        del self.locks[name][place.owner]
        self._places -= 1
        self.ownership.remove(place.node, Owned("lock", name, place.process, place.number), place.ttl)

    def _release(self, command: Release, index: int) -> Result:
        place = self.locks.get(command.lock, {}).get(Owner(command.node, command.process, command.number))
        if place is None:
            return NOTHING
        self._leave(command.lock, place)
        self._grant(command.lock, index, command.time)
        return Done(index)

    def _break_lock(self, command: BreakLock, index: int) -> Result:
        place = self.holder(command.lock)
        if place is None or command.token not in (0, place.token):
            return NOTHING
        self._end([(place.node, Owned("lock", command.lock, place.process, place.number))], index, command.time)
        return Done(index)

    # -- jobs ---------------------------------------------------------------------------------------------------------------------

    def _register_job(self, command: RegisterJob, index: int) -> Result:
        name, node, process, schedule, ttl, repeat, time = command
        job = self.jobs.get(name)
        if job is None:
            if len(self.jobs) >= MAX_JOBS:
                unused = min((job for job in self.jobs.values() if not job.registrations and not job.running), key=_revision, default=None)
                if unused is None:
                    return Refused(f"{MAX_JOBS} jobs are registered, which is the limit; combine some")
                del self.jobs[unused.name]
            job = self.jobs[name] = Job(name)
        self._unregister(job, node, process)
        job.registrations[node, process] = Registration(node, process, schedule, repeat, ttl, index, time)
        self.ownership.add(node, Owned("job", name, process), ttl, index)
        self._job_changed(job, index)
        return Registered(index, {each.schedule: each.node for each in job.registrations.values() if each.schedule != schedule})

    def _unregister_job(self, command: UnregisterJob, index: int) -> Result:
        job = self.jobs.get(command.job)
        if job is None or not self._unregister(job, command.node, command.process):
            return NOTHING
        self._job_changed(job, index)
        return Done(index)

    def _unregister(self, job: Job, node: str, process: str) -> bool:
        registration = job.registrations.pop((node, process), None)
        if registration is not None:
            self.ownership.remove(node, Owned("job", job.name, process), registration.ttl)
        return registration is not None

    def _job_changed(self, job: Job, index: int) -> None:
        job.choose()
        job.revision = index
        self.changes.append(JobChanged(job.name))

    def _claim(self, command: Claim, index: int) -> Result:
        name, due, node, process, number, ttl, time = command
        job = self.jobs.get(name)
        registration = job.registrations.get((node, process)) if job is not None else None
        if job is None or registration is None:  # the process may have died after it sent the command
            return Refused(f"this process has not registered the job {name!r}; register it first")
        always = job.schedule == schedules.ALWAYS
        run, running = job.runs.get(due), job.running
        if running is not None and running == run and run.owner == (node, process, number):
            return Granted(run.token, run.attempt)
        claimed = not always and due in job.claimed
        if running is not None and (always or claimed):
            return Taken(running.node)
        if run is None and (claimed or (always and job.recent and 0 <= job.recent[-1].ended - due < CLAIM_TIME)):
            return Taken()
        if run is None:
            run = Run(due, index, 0, node, process, number, ttl, time, registration.repeat and not always)
            if not always:
                job.claimed.add(due)
        if running is not None:
            job.end(run._replace(token=0), SKIPPED, time)
            self._job_changed(job, index)
            return Taken()
        run = run._replace(token=index, attempt=run.attempt + 1, node=node, process=process, number=number, ttl=ttl, started=time)
        job.runs[due] = run._replace(outcome=RUNNING, ended=0, text="")
        self.ownership.add(node, Owned("run", name, process, due), ttl, index)
        self._job_changed(job, index)
        return Granted(index, run.attempt)

    def _finish(self, command: Finish, index: int) -> Result:
        name, due, token, outcome, text, time = command
        job = self.jobs.get(name)
        run = job.runs.get(due) if job is not None else None
        if job is None or run is None or run.token != token:
            return NOTHING
        if run.outcome == RUNNING:
            self.ownership.remove(run.node, Owned("run", name, run.process, due), run.ttl)
        elif outcome != SUCCEEDED:  # its lease has ended, so another process will repeat the run, unless it has succeeded after all
            return NOTHING
        if outcome == STOPPED and run.repeat:
            job.runs[due] = run._replace(outcome=INTERRUPTED, ended=time, text=text[:MAX_TEXT])
        else:
            job.end(run, outcome, time, text)
        self._job_changed(job, index)
        return Done(index)

    # -- the end of leases --------------------------------------------------------------------------------------------------------

    def _end_process(self, command: EndProcess, index: int) -> Result:
        owned = [(command.node, each) for each in self.ownership.of_process(command.node, command.process)]
        self._end(owned, index, command.time)
        return Done(index) if owned else NOTHING

    def _begin_term(self, command: BeginTerm, index: int) -> Result:
        if command.term <= self.term:
            return NOTHING
        self.term = command.term
        return Done(index)

    def _expire_leases(self, command: ExpireLeases, index: int) -> Result:
        if command.term != self.term:  # from an earlier leader, which does not know about the latest renewals
            return NOTHING
        owned = [(node, each) for node, ttl in command.leases.items() for each in self.ownership.ended(node, ttl, command.through)]
        self._end(owned, index, command.time)
        return Done(index) if owned else NOTHING

    def _end(self, ended: list[tuple[str, Owned]], index: int, time: int) -> None:
        """Release locks, runs and registrations, and give the locks to the next waiters.

        All places are removed before any lock is granted, so that no lock goes to a process that is being removed.
        """
        locks, jobs = [], []
        for node, owned in ended:
            kind, name, process, number = owned
            if kind == "lock":
                self._leave(name, self.locks[name][Owner(node, process, number)])
                locks.append(name)
            else:
                job = self.jobs[name]
                jobs.append(job)
                if kind == "job":
                    self._unregister(job, node, process)
                else:
                    self._interrupt(job, job.runs[number], time)
            self.changes.append(Lost(node, owned))
        for name in dict.fromkeys(locks):
            self._grant(name, index, time)
        for job in {job.name: job for job in jobs}.values():
            self._job_changed(job, index)

    def _interrupt(self, job: Job, run: Run, time: int) -> None:
        self.ownership.remove(run.node, Owned("run", job.name, run.process, run.due), run.ttl)
        if run.repeat and not run.lost:
            job.runs[run.due] = run._replace(outcome=INTERRUPTED, ended=time, lost=1)
        else:
            job.end(run, ABANDONED, time)

    # -- snapshots ----------------------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[bytes]:
        """Yield the state in chunks of about `CHUNK_BYTES`.

        The caller must not apply commands until it has the last chunk.
        """
        chunk, pack = bytearray(), msgpack.Packer().pack
        for row in self._rows():
            chunk += pack(row)
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        if chunk:
            yield bytes(chunk)

    def _rows(self) -> Iterator[tuple[Any, ...]]:
        yield "state", SNAPSHOT, self.revision, self.term
        if self.skipped:
            yield "skipped", self.skipped
        for name, entries in self.maps.items():
            for key, entry in entries.items():
                yield "key", name, key, *entry
        for name, places in self.locks.items():
            yield "lock", name, list(places.values())
        for job in self.jobs.values():
            yield "job", *job.row()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot.

        Watches must begin again, because `changes` doesn't contain the difference. After an error, the state is unchanged.

        Raises:
            UnknownCommand: The snapshot needs a later version.
        """
        loaded = SharedState()
        for chunk in chunks:
            unpacker = msgpack.Unpacker(max_buffer_size=0)
            unpacker.feed(chunk)
            for kind, *row in unpacker:
                loaded._load(kind, row)
        loaded.changes = self.changes
        loaded.changes.clear()
        for name in _STATE:
            setattr(self, name, getattr(loaded, name))

    def _load(self, kind: str, row: list[Any]) -> None:
        if kind == "state" and row[0] <= SNAPSHOT:
            _, self.revision, self.term, *_ = row
        elif kind == "skipped":
            self.skipped, *_ = row
        elif kind == "key":
            name, key, *values = row
            entry = self.maps.setdefault(name, {})[key] = _made(Entry, values)
            self.size += _size(name, key, entry.value)
        elif kind == "lock":
            name, places, *_ = row
            self.locks[name] = {place.owner: place for place in (_made(Place, values) for values in places)}
            self._places += len(places)
            for place in self.locks[name].values():
                self.ownership.add(place.node, Owned("lock", name, place.process, place.number), place.ttl, place.revision)
        elif kind == "job":
            job = Job.of_row(row)
            self.jobs[job.name] = job
            for each in job.registrations.values():
                self.ownership.add(each.node, Owned("job", job.name, each.process), each.ttl, each.revision)
            if (run := job.running) is not None:
                self.ownership.add(run.node, Owned("run", job.name, run.process, run.due), run.ttl, run.token)
        else:
            raise UnknownCommand(f"shared state: the snapshot contains {kind!r} in a format that this version does not know")


_STATE: Final = ("revision", "skipped", "term", "size", "_places", "maps", "locks", "jobs", "ownership")


def _made(kind: type[Any], values: list[Any]) -> Any:
    """Create a named tuple from a row, ignoring values that a later version appended."""
    return kind(*values[: len(kind._fields)])


def _size(name: str, key: str, value: bytes) -> int:
    return len(name.encode()) + len(key.encode()) + len(value) + KEY_OVERHEAD


def _revision(job: Job) -> int:
    return job.revision

"""The shared state: maps, stores, locks, jobs, tasks and actors in one machine.

Every node applies the same commands in the same order, so all nodes have the same state and give the same results.
The code uses no clock: the leader times leases and expiries (`leases`, `expiry`), and proposes commands when they end.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, Self

import msgpack

from coterie.actors.buffer.storage import RowChange, Storage
from coterie.actors.errors import InvalidRequest, StorageError
from coterie.proto.command import UnknownCommand
from coterie.proto.command_state import MAX_CHUNK
from coterie.proto.formats import FORMAT_5, FORMAT_6, FORMAT_7, FORMAT_8, FORMAT_9, FORMAT_10, FORMAT_15, NEWEST_FORMAT
from coterie.state.codec import decode, encode_result, of_row
from coterie.state.commands import (
    ACTOR_OPS,
    NOTHING,
    OPS,
    REVISION_GAP,
    Acquire,
    AcquireTimed,
    BeginTerm,
    BreakLock,
    Claim,
    Delete,
    Done,
    EndProcess,
    Expire,
    ExpireLeases,
    ExpireLock,
    ExpireMany,
    ExtendLock,
    Finish,
    MovePositions,
    Owner,
    PutKey,
    Refused,
    RegisterJob,
    Release,
    Result,
    SkipRevisions,
    SkipTo,
    Taken,
    UnregisterJob,
)
from coterie.state.declarations import DECLARED
from coterie.state.durable import checkpoints, deletion, timer_rules
from coterie.state.durable.calls import ReportCalls
from coterie.state.durable.commands import (
    BEGIN_FORMAT,
    Checkpoint,
    DeleteActor,
    ExpireRows,
    FireTimers,
    FireWaits,
    KeyCommits,
    RecallKeys,
    RegisterActor,
    ReviewActors,
    SendMail,
    SentOutbox,
)
from coterie.state.durable.operations import OPERATIONS
from coterie.state.durable.snapshots import ACTOR_ROWS, ActorSnapshots
from coterie.state.durable.table import ActorChange, ActorTable
from coterie.state.earlier.migration import FIRST_POLICY, migrated
from coterie.state.earlier.table import EarlierTable
from coterie.state.expiry import Elapsed
from coterie.state.jobs.commands import ChangeJob, SkipMissedRuns
from coterie.state.jobs.table import JobChanged, JobRecord, JobTable
from coterie.state.limits import BEFORE_FORMAT_8, SetLimits
from coterie.state.locks import LockGranted, LockRequest, LockTable
from coterie.state.map_tables import MapRows
from coterie.state.maps import KeyChanged, MapTable, StoredValue, sorted_keys
from coterie.state.messages import format_of
from coterie.state.ownership import Lost, Owned, Ownership
from coterie.state.step_tasks import StepTasks
from coterie.state.stores.commands import AddPart, DeleteStored, ExpectParts, ExpireStored, IncrStored, PutStored, TouchStored
from coterie.state.stores.entries import STORE_ROWS
from coterie.state.stores.table import StoreChanged, StoreTable
from coterie.state.tables import ROW_WEIGHT, Tables
from coterie.state.tasks.base import TaskAssigned, TaskEnded, TaskTrouble
from coterie.state.tasks.commands import (
    AdvanceTasks,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    SetTaskPolicy,
    UpgradeTasks,
    Work,
    id_conflict,
)
from coterie.state.tasks.store import TASK_ROWS
from coterie.state.tasks.table import TaskTable
from coterie.state.work_origin import CONTINUES

SNAPSHOT: Final = 1  # version of the snapshot's format; a later one may append values to rows that earlier versions can ignore
CHUNK_BYTES: Final = 1 << 20

Rows = Iterable[tuple[Any, ...]]
Change = KeyChanged | StoreChanged | LockGranted | Lost | JobChanged | TaskAssigned | TaskEnded | TaskTrouble | ActorChange


class SharedState:
    """Maps, stores, locks, jobs, tasks and actors.

    Attributes:
        revision: The revision after the last command: its index plus `skipped`.
        skipped: See `commands.SkipRevisions`.
        epoch: See `commands.SkipTo`.
        term: The term of the leader that times the leases.
        format: The format of the log that the commands have begun, at least 5.
        tables: The rows of stores, and of tasks that don't run. From format 8 on, the node commits them to its disk.
        tasks: They follow the rules of `format`. Only this class chooses between those.
        changes: What the commands have changed, in order. The caller must empty the list.
    """

    def __init__(self) -> None:
        self.revision = self.skipped = self.epoch = self.term = 0
        self.changes: list[Change] = []
        self.ownership, self.elapsed = Ownership(), Elapsed()
        self.maps = MapTable(self.changes.append, self._entry_time)
        self._map_rows = MapRows(self.maps)
        self.tables = Tables()
        self.limits = BEFORE_FORMAT_8
        self.stores = StoreTable(self.changes.append, self.tables, self._entry_time, lambda: self.format >= FORMAT_15)
        self.locks = LockTable(self.ownership, self.changes.append)
        self.jobs = JobTable(self.ownership, self.changes.append)
        self.actors = ActorTable(self.maps, self.locks, self.tables, self.changes.append, self._enqueue_for_actor, self._apply_for_actor)
        self.actor_snapshots = ActorSnapshots(self.actors, self.tables)
        self.locks.left = self.actors.lock_left
        self._commands: dict[type[Any], Callable[[Any, int], Result]] = {
            PutKey: self.maps.put,
            Delete: self.maps.delete,
            Expire: self.maps.expire,
            ExpireMany: self.maps.expire_many,
            PutStored: self.stores.put,
            DeleteStored: self.stores.delete,
            TouchStored: self.stores.touch,
            IncrStored: self.stores.incr,
            ExpireStored: self.stores.expire,
            ExpectParts: self.stores.expect,
            AddPart: self.stores.add_part,
            Acquire: self.locks.acquire,
            AcquireTimed: self.locks.acquire,
            ExtendLock: self.locks.extend,
            ExpireLock: self._expire_lock,
            Release: self.locks.release,
            BreakLock: self._break_lock,
            MovePositions: self.actors.move,
            **dict.fromkeys(BEGIN_FORMAT.values(), lambda command, index: Done(index)),  # `apply` begins the format
            RegisterActor: self._register_actor,
            SendMail: self.actors.send,
            Checkpoint: partial(checkpoints.checkpoint, self.actors),
            SentOutbox: self.actors.outputs.sent_outbox,
            DeleteActor: partial(deletion.delete, self.actors),
            KeyCommits: self.actors.commit_keys,
            RecallKeys: self.actors.recall_keys,
            FireTimers: partial(timer_rules.fire_timers, self.actors),
            FireWaits: partial(timer_rules.fire_waits, self.actors),
            ReportCalls: self.actors.report_calls,
            ReviewActors: self.actors.review,
            ExpireRows: self.actors.expire_rows,
            **{kind: partial(rule, self.actors) for kind, rule in OPERATIONS.items()},
            RegisterJob: self.jobs.register_job,
            UnregisterJob: self.jobs.unregister_job,
            Claim: self.jobs.claim,
            Finish: self.jobs.finish,
            ChangeJob: self.jobs.change,
            SkipMissedRuns: self.jobs.skip_missed_runs,
            EndProcess: self._end_process,
            BeginTerm: self._begin_term,
            ExpireLeases: self._expire_leases,
            SkipRevisions: self._skip_revisions,
            SkipTo: self._skip_to,
            UpgradeTasks: self._begin_format_6,
            SetTaskPolicy: self._set_task_policy,
            SetLimits: self._set_limits,
        }
        self._use(EarlierTable(self.ownership, self.changes.append), FORMAT_5)
        if unmatched := (self._commands.keys() | DECLARED.keys()) - (self._commands.keys() & OPS.values()):
            names = ", ".join(sorted(kind.__name__ for kind in unmatched))
            raise TypeError(f"{names}: a command needs both `declare` in a module that `commands` imports, and a rule in `SharedState`")

    def _entry_time(self) -> float:
        """Return the time by which values expire, or 0 while only running time counts."""
        return self.actors.clock.time if self.format >= FORMAT_15 else 0.0

    def _use(self, tasks: TaskTable | EarlierTable, form: int) -> None:
        self.tasks = tasks
        self.format = form
        self._commands |= {
            Enqueue: tasks.enqueue,
            Work: tasks.work,
            EndAttempt: tasks.end_attempt,
            NoteAttempt: tasks.note_attempt,
            AdvanceTasks: tasks.advance,
            ChangeTasks: tasks.change,
        }

    def _choose_rules_for_tasks(self) -> None:
        if isinstance(self.tasks, TaskTable):
            self.tasks.keeps_failed = self.tasks.holds_fresh = self.format >= FORMAT_15
            self.tasks.on_step_end = self.actors.task_steps.task_ended if self.format >= FORMAT_15 else None
            self.actors.task_steps.tasks = StepTasks(self.tasks, self.actors.clock, self._enqueue_for_actor)

    def _begin_format_6(self, command: UpgradeTasks, index: int) -> Result:
        if isinstance(self.tasks, TaskTable):  # from an earlier leader
            return NOTHING
        self.format = FORMAT_6
        return self.tasks.upgrade(command, index)

    def _set_task_policy(self, command: SetTaskPolicy, index: int) -> Result:
        if isinstance(self.tasks, EarlierTable):
            self._use(migrated(self.tasks, self.tables, command, index), FORMAT_7)
        elif command != self.tasks.policy:
            self.tasks.set_policy(command)
        return Done(index)

    def _set_limits(self, command: SetLimits, index: int) -> Result:
        if isinstance(self.tasks, EarlierTable):
            self._set_task_policy(FIRST_POLICY, index)
        self.format = max(self.format, FORMAT_8)
        self.limits = self.tasks.limits = self.stores.limits = self.maps.limits = self.locks.limits = self.jobs.limits = command
        return Done(index)

    def _register_actor(self, command: RegisterActor, index: int) -> Result:
        self.format = max(self.format, FORMAT_9)
        return self.actors.register(command, index)

    def _enqueue_for_actor(self, data: bytes, task_id: str = "") -> str:
        """Enqueue a task as accepted work. Returns why that is impossible, or ""."""
        try:
            command = decode("enqueue", data, self.format)
        except (InvalidRequest, UnknownCommand) as error:
            return str(error)
        assert isinstance(command, Enqueue)
        result = self.tasks.enqueue(command._replace(standing=CONTINUES, id=task_id or command.id), self.revision + 1)
        if isinstance(result, Taken):
            return id_conflict(command.id, command.task, result.node)
        return result.text if isinstance(result, Refused) else ""

    def _apply_for_actor(self, command: object) -> Result:
        """Apply an actor's signal or cancel, as a part of the current command."""
        return self._commands[type(command)](command, self.actors.clock.revision)

    def apply(self, index: int, op: str, data: bytes) -> bytes:
        """Like `apply_all`, for a record with one command."""
        return self.apply_all(index, op, [data])[0]

    def apply_all(self, index: int, op: str, items: Sequence[bytes]) -> list[bytes]:
        """Apply the commands of one record. Returns each encoded result, such as Refused.

        They share their revision, and one round of assignments. Raises UnknownCommand if this node must be upgraded.
        """
        commands = []
        invalid: dict[int, Result] = {}
        for place, data in enumerate(items):
            try:
                commands.append(decode(op, data, self.format))
            except InvalidRequest as error:
                invalid[place] = Refused(str(error))
        results = self._apply_valid(index + self.skipped, op, commands, items[0]) if commands else []
        for place, refusal in invalid.items():
            results.insert(place, refusal)
        self.applied(index)
        if results.count(results[0]) == len(results):
            return [encode_result(results[0])] * len(results)
        return [encode_result(result) for result in results]

    def _apply_valid(self, revision: int, op: str, commands: list[Any], data: bytes) -> list[Result]:
        if self.format < NEWEST_FORMAT and op in ACTOR_OPS and (needed := format_of(data)) > self.actors.format:
            self.format = needed
            self.actors.begin_format(needed)
            self._choose_rules_for_tasks()
        self.actors.clock.revision = revision
        self.actors.clock.skipped = self.skipped
        if op == "end_attempt" and isinstance(self.tasks, TaskTable):
            results = self.tasks.end_attempts(commands, revision)
        else:
            rule = self._commands[type(commands[0])]
            results = [rule(command, revision) for command in commands]
        if self.actors.stirred:
            self.actors.assign()
        if self.tasks.stirred:
            time = self.actors.clock.milliseconds if op in ACTOR_OPS and self.format >= FORMAT_10 else getattr(commands[-1], "time", 0)
            self.tasks.assign(revision, time)
        return results

    @property
    def index(self) -> int:
        """Index of the last command."""
        return self.revision - self.skipped

    @property
    def expiring(self) -> bool:
        """Whether the leader must remove keys or parts later."""
        return bool(self.maps.expiring or self.stores.expiring or self.stores.parts.closed)

    def take_written(self) -> int:
        """Return a checksum of the changes to rows and maps since the last call.

        The checksums of consecutive commands add up to that of all of them.
        """
        written = self.tables.written + self.maps.written
        self.tables.written = self.maps.written = 0
        return written

    def applied(self, index: int) -> None:
        """Note that the command at `index` is applied, or failed on every node."""
        self.revision = index + self.skipped
        if self.tasks.fresh:
            assert isinstance(self.tasks, TaskTable)
            self.tasks.store_fresh()

    def _skip_revisions(self, command: SkipRevisions, index: int) -> Result:
        if self.epoch:  # a `SkipTo` follows. The gap would put the tokens ahead of the clock, where a later restore reaches them again
            return NOTHING
        self.skipped += REVISION_GAP
        return Done(index + REVISION_GAP)

    def _skip_to(self, command: SkipTo, index: int) -> Result:
        if command.epoch <= self.epoch:
            return NOTHING
        self.epoch = command.epoch
        self.skipped += max(0, command.revision - index)
        return Done(max(index, command.revision))

    def items(self, name: str, prefix: str = "", now: float = 0.0) -> list[tuple[str, StoredValue]]:
        """Return the keys of a map with their values. See `sorted_keys`."""
        entries = self.maps.get(name, {})
        return [(key, entries[key]) for key in sorted_keys(entries, prefix, now)]

    # -- items ------------------------------------------------------------------------------------------------------------------

    def token(self, node: str, owned: Owned) -> int:
        """Return the token with which a process holds an item, or 0."""
        kind, name, process, number = owned
        if kind == "lock":
            request = self.locks.request(name, Owner(node, process, number))
            return request.token if request is not None else 0
        if kind == "task":
            task = self.tasks.running.get(name)
            return (
                task.run.token if task is not None and task.run is not None and (task.run.node, task.run.process) == (node, process) else 0
            )
        if kind == "worker":
            worker = self.tasks.queues[name].workers.get((node, process)) if name in self.tasks.queues else None
            return worker.revision if worker is not None else 0
        run = self.jobs[name].running if kind == "run" and name in self.jobs else None
        return run.token if run is not None and (run.node, run.process, run.due) == (node, process, number) else 0

    def _break_lock(self, command: BreakLock, index: int) -> Result:
        place = self.locks.holder(command.lock)
        if place is None or command.token not in (0, place.token):
            return NOTHING
        self._end([(place.node, Owned("lock", command.lock, place.process, place.number))], index, command.time)
        return Done(index)

    def _expire_lock(self, command: ExpireLock, index: int) -> Result:
        if self.locks.expiries.get(command.lock) != command._replace(time=0):  # released or extended meanwhile
            return NOTHING
        return self._break_lock(BreakLock(command.lock, time=command.time), index)

    def _end_process(self, command: EndProcess, index: int) -> Result:
        owned = [(command.node, each) for each in self.ownership.of_process(command.node, command.process)]
        self._end(owned, index, command.time, died=True)
        return Done(index) if owned else NOTHING

    def _begin_term(self, command: BeginTerm, index: int) -> Result:
        self.elapsed.add(index, command.since, command.elapsed)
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

    def _end(self, ended: list[tuple[str, Owned]], index: int, time: int, died: bool = False) -> None:
        """Release locks, runs and registrations, and give the locks to the next waiters.

        All places are removed before any lock is granted, so that no lock goes to a process that is being removed.
        """
        locks, jobs = [], []
        for node, owned in ended:
            kind, name, process, number = owned
            if kind == "lock":
                self.locks.leave(name, self.locks[name][Owner(node, process, number)], died)
                locks.append(name)
            elif kind == "task":
                self.tasks.interrupt(name, died, time)
            elif kind == "worker":
                self.tasks.dismiss(name, node, process)
            else:
                job = self.jobs[name]
                jobs.append(job)
                if kind == "job":
                    self.jobs.unregister(job, node, process)
                else:
                    self.jobs.interrupt(job, job.runs[number], time)
            self.changes.append(Lost(node, owned))
        for name in dict.fromkeys(locks):
            self.locks.grant(name, index, time)
        for job in {job.name: job for job in jobs}.values():
            self.jobs.touch(job, index)

    # -- snapshots ----------------------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[bytes]:
        """Return the whole state as of now, in chunks of about `CHUNK_BYTES`.

        A node stores this until format 8 begins. The call only copies containers, and any thread may read the chunks while this state
        applies more commands. But once the tables have a storage, read all chunks before the next command.
        """
        maps = [(name, entries.copy()) for name, entries in self.maps.items()]
        if self.format >= FORMAT_8:  # a loaded copy has its keys in another order
            maps = [(name, dict(sorted(entries.items()))) for name, entries in sorted(maps)]
        keys = (("key", name, key, *entry.row()) for name, entries in maps for key, entry in entries.items())
        return self._chunks(keys, self.tasks.rows(), self.stores.rows(), self.actor_snapshots.rows())

    def digest(self) -> str:
        """Return a text that is the same for equal states. This reads all tables."""
        digest = hashlib.sha256()
        for chunk in self.snapshot():
            digest.update(chunk)
        return digest.hexdigest()

    @property
    def weight(self) -> int:
        """The size of the next commit: `Tables.weight`, and the changed keys of maps."""
        return self.tables.weight + ROW_WEIGHT * len(self.maps.unsaved or ())

    def begin_commit(self) -> tuple[Iterator[bytes], Iterator[RowChange]]:
        """Return the chunks of all that the storage lacks, and the changes of its rows.

        Any thread may read both. Store them together, and then call `end_commit`. It needs format 8.
        """
        assert isinstance(self.tasks, TaskTable)
        counts, changes = self.tables.begin_commit()
        chunks = self._chunks(
            [("tables", counts)],
            self.tasks.rows_beside_tables(),
            [self.stores.row_beside_tables()],
            self.actor_snapshots.rows_beside_tables(),
        )
        return chunks, chain(changes, self._map_rows.begin_commit())

    def end_commit(self, storage: Storage | None) -> None:
        """Note that `storage` has the changes. None: nothing was stored."""
        if storage is not None:
            self.tables.end_commit(storage)
        else:
            self.tables.abort_commit()
            self._map_rows.abort_commit()

    def _chunks(self, maps: Rows, tasks: Rows, stores: Rows, actors: Rows) -> Iterator[bytes]:
        head: list[tuple[Any, ...]] = [("state", SNAPSHOT, self.revision, self.term, self.epoch, list(self.elapsed.marks))]
        if self.skipped:
            head.append(("skipped", self.skipped))
        locks = [("lock", name, [each.row() for each in requests.values()]) for name, requests in self.locks.items()]
        # Version 0.1.0 would ignore a pause in the row of a job, and diverge. It refuses a row of another kind.
        jobs = [("controlled_job" if job.controlled else "job", *job.row()) for job in self.jobs.values()]
        limits = [("limits", *self.limits)] if self.format >= FORMAT_8 else []
        return _chunks(chain(head, maps, locks, jobs, tasks, stores, limits, actors if self.format >= FORMAT_9 else ()))

    @classmethod
    def restored(cls, chunks: Iterable[bytes], storage: Storage | None = None) -> Self:
        """Return the state of a snapshot, or that of a commit with its storage.

        Raises:
            UnknownCommand: The snapshot needs a later version.
            StorageError: The storage is missing or damaged.
        """
        state = cls()
        unpacker = msgpack.Unpacker(max_buffer_size=0)
        for chunk in chunks:
            unpacker.feed(chunk)  # a row may continue in the next chunk
            for kind, *row in unpacker:
                if kind != "tables":
                    state._load(kind, row)
                elif storage is None:
                    raise StorageError("the shared state lacks its rows; stop this node, and run coterie check on its directory")
                else:
                    state.tables.attach(storage, row[0])
                    state._map_rows.load(storage)
        state._choose_rules_for_tasks()
        state.tasks.loaded()
        state.stores.loaded()
        state.ownership.sort()
        state.tables.release()
        state.take_written()  # no command has written the loaded rows
        return state

    def _load(self, kind: str, row: list[Any]) -> None:
        if kind == "state" and row[0] <= SNAPSHOT:
            _, self.revision, self.term, *later = row
            if later:  # version 0.1.0 writes neither
                self.epoch, self.elapsed = later[0], Elapsed(later[1])
        elif kind == "skipped":
            self.skipped, *_ = row
        elif kind == "key":
            name, key, *values = row
            self.maps.load(name, key, of_row(StoredValue, values))
        elif kind in STORE_ROWS:
            self.stores.load(kind, row)
        elif kind == "lock":
            name, requests, *_ = row
            self.locks.load(name, [of_row(LockRequest, values) for values in requests])
        elif kind in ("job", "controlled_job"):
            self.jobs.load(JobRecord.load(row))
        elif kind == "task_policy":  # the first row of tasks in format 7
            self._use(TaskTable.of_row(self.ownership, self.changes.append, self.tables, row), FORMAT_7)
        elif kind == "limits":  # after the tasks. Earlier versions refuse it
            self._set_limits(of_row(SetLimits, row), self.revision)
        elif kind in ACTOR_ROWS:
            self.actor_snapshots.load(kind, row)
            self.format = self.actors.format
        elif kind in TASK_ROWS:
            self.tasks.load(kind, row)
            if kind == "task_format":
                self.format = FORMAT_6
        else:
            raise UnknownCommand(f"shared state: the snapshot contains {kind!r} in a format that this version does not know")


def _chunks(rows: Rows) -> Iterator[bytes]:
    chunk, pack = bytearray(), msgpack.Packer().pack
    for row in rows:
        chunk += pack(row)
        if len(chunk) >= CHUNK_BYTES:
            yield from (bytes(chunk[start : start + MAX_CHUNK]) for start in range(0, len(chunk), MAX_CHUNK))
            chunk.clear()
    if chunk:
        yield bytes(chunk)

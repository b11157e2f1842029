"""Finds the runs, tasks, timers and waits that continue after a restore.

The old cluster may have carried them out after the backup, so an operator must know them.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import groupby, islice
from typing import NamedTuple

from coterie.actors.buffer.contract import ReplicationBuffer
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.proto.command import STATE_TOPIC, UnknownCommand, decode_command
from coterie.proto.errors import WireError
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import content_of, decode_timed, is_shared
from coterie.state.commits import stored_state
from coterie.state.durable.journal_values import TIMED_WAITS
from coterie.state.durable.node_waits import OpenWait
from coterie.state.jobs import schedules
from coterie.state.jobs.table import RUNNING, JobRecord
from coterie.state.ownership import UNTIMED_TTL
from coterie.state.state import SharedState


class PendingRun(NamedTuple):
    """A run of a job. `reason` is `unfinished` or `missed`."""

    job: str
    due: datetime
    reason: str


class ActorCounts(NamedTuple):
    """A class with keys counts as one actor.

    Attributes:
        waiting_calls: The calls that sleep, or wait for a signal.
        due_calls: Those among them with a sleep or a timeout whose time has passed.
    """

    actors: int
    keys: int
    timers: int
    due_timers: int
    waiting_calls: int
    due_calls: int
    rows: int


class Pending(NamedTuple):
    """The work that a backup has not seen end.

    Attributes:
        tasks: {name: {`running`, `waiting` or `delayed`: number of tasks}}.
        locks: {name: token} of the locks with long leases. They must stay, since a holder may be alive and never checks for a loss.
        unknown: Why the backup's runs and tasks can't be listed, or "".
    """

    runs: list[PendingRun]
    tasks: dict[str, dict[str, int]]
    locks: dict[str, int]
    unknown: str = ""
    actors: ActorCounts | None = None


def pending_work(buffer: ReplicationBuffer, entries: Iterable[LogEntry], now: int) -> Pending:
    """Return what is left to do after the buffer and the entries that follow it.

    Args:
        now: Milliseconds since the epoch.
    """
    try:
        state = replayed(buffer, entries)
        with contextlib.closing(state.tables):
            actors = count_actors(state, now)
    except Exception as error:  # noqa: BLE001
        # The list is only advice, and must never prevent a restore.
        return Pending([], {}, {}, str(error))
    runs = [run for _, job in sorted(state.jobs.items()) for run in _pending_runs(job, now)]
    counts = {name: {each: queue.counts[each] for each in ("running", "waiting", "delayed")} for name, queue in state.tasks.queues.items()}
    locks = {name: holder.token for name in sorted(state.locks) if (holder := state.locks.holder(name)) and holder.ttl >= UNTIMED_TTL}
    return Pending(runs, {name: counts[name] for name in sorted(counts) if any(counts[name].values())}, locks, actors=actors)


def count_actors(state: SharedState, now: int) -> ActorCounts | None:
    """Return None if there are no actors. `now` is in milliseconds since the epoch."""
    actors = state.actors
    if not actors:
        return None
    tables = [timers.rows for timers in actors.timers.values()]
    calls = Counter(is_due for name in actors for is_due in _waiting_calls(actors.waits[name], now))
    return ActorCounts(
        actors=len(actors),
        keys=sum(len(keys.rows.heads) for keys in actors.keyed.values()),
        timers=sum(map(len, tables)),
        due_timers=sum(timer.due <= now for table in tables for timer in table),
        waiting_calls=calls.total(),
        due_calls=calls[True],
        rows=sum(keys.rows.counters.row_count for keys in actors.keyed.values()),
    )


def _waiting_calls(waits: Iterable[OpenWait], now: int) -> Iterator[bool]:
    """Yield for each call whether a wait is due. A key's waits are adjacent."""
    for _, of_call in groupby((each for each in waits if each.kind in TIMED_WAITS), lambda each: each.key):
        yield any(0 < each.due <= now for each in of_call)


def _pending_runs(job: JobRecord, now: int) -> Iterator[PendingRun]:
    for due, run in sorted(job.runs.items()):
        if run.outcome != RUNNING or run.repeatable:
            yield PendingRun(job.name, datetime.fromtimestamp(due / 1000, UTC), "unfinished")
    if job.schedule != schedules.ALWAYS and not job.paused and (missed := job.missed(now)) is not None:
        yield PendingRun(job.name, datetime.fromtimestamp(missed / 1000, UTC), "missed")


def replayed(buffer: ReplicationBuffer, entries: Iterable[LogEntry]) -> SharedState:
    """Return the state after these entries. The caller must close its tables."""
    applied, state, sessions = stored_state(buffer)
    for index, (record, entry, time) in enumerate(commands_from(buffer, applied + 1, entries), applied + 1):
        try:
            command = decode_command(record)
        except UnknownCommand:
            raise
        except WireError:  # Every node skips a command that it can't decode.
            continue
        verdict = None if command.session is None else sessions.decide(index, command.session, command.number, len(command.more))
        if verdict is None or (verdict.row is not None and not verdict.again):
            state.actors.clock.entry = entry
            state.actors.clock.time = time
            state.apply_all(index, command.op, [command.data, *command.more])
            state.changes.clear()
    return state


def commands_from(buffer: ReplicationBuffer, first: int, entries: Iterable[LogEntry]) -> Iterator[tuple[bytes, int, float]]:
    """Yield each command, with the index and the time of its log entry."""
    reader = Reader(buffer, STATE_TOPIC, first, refuse_gap)
    while batches := reader.batches():
        for stored in batches:
            records = stored.records[max(0, first - stored.first_seq) :]
            yield from ((content_of(record)[0], stored.index, stored.time) for record in records)
    # The stored state may already have commands that the buffer lacks.
    yield from islice(commands_in(entries), max(0, first - max(1, buffer.state(STATE_TOPIC).next_seq)), None)


def commands_in(entries: Iterable[LogEntry]) -> Iterator[tuple[bytes, int, float]]:
    """Like `commands_from`, for entries of the log."""
    for entry in entries:
        if entry.kind == COMMAND and is_shared(entry.data or b""):
            with contextlib.suppress(WireError):  # Every node skips an entry that it can't decode.
                for batch in decode_timed(entry.data or b"")[1]:
                    if batch.topic == STATE_TOPIC:
                        yield from ((content_of(record)[0], entry.index, batch.time / 1000) for record in batch.records)

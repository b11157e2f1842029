"""The reads of the shared state.

    op      data            answer
    get     [map, key]      [value, revision, ttl], or nil
    items   [map, prefix]   [[key, [value, revision, ttl]], …], sorted
    keys    [map, prefix]   [key, …], sorted
    maps    []              {map: number of keys}
    locks   []              {lock: [place, …]}; the first place is the holder's
                            with [false], these two leave out the maps and locks of registered classes
    lock    [name]          the token of its holder, or 0
    jobs    [now, names]    {job: {…}}, see `job_document`; now: milliseconds since the epoch; names: nil for all jobs
    held    [kind, name, process, number, token, ttl]
                            seconds for which a holder can rely on this item; false if it is lost; nil if the node can't say now
    held_many [question, …]  the answer of `held` to each of these
    task    [id]            the task's `TaskRecord`, which may be `is_gone`, or nil
    await_task [id, seconds]  the same, as soon as the task has ended, or after that time
    shown_task [id]         the same for operators, see `tasks.reports.described`
    tasks   [name, state, after, limit, queue, newest]
                            [`TaskRecord`, …], see `tasks.reports.Listing`
    task_counts []          {name: {state: number of tasks}}
    offered [name, process, now]
                            [whether a task of the name could start by `now`, [[id, token], …] of those that the process has]
    peek    [name, start, stop]
                            the first `tasks.peeking.Page` of this slice of the waiting tasks
    peek_more [name, cursor]  the next one
    format  []              the format of the log that the commands have begun
    age     []              seconds since the node's copy was last known to be current
    session [session, first number, count, after]
                            the outcomes of a request, see `commands.proposals.outcomes_in`
    progress []             [index of the last command, skipped, epoch]; the last two change when the cluster is restored

`stores.node` answers the reads of stores.
Data and answers are msgpack. A named tuple, such as `maps.StoredValue` or `locks.LockRequest`, becomes an array of its values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgpack
import msgspec

from coterie.actors.errors import InvalidRequest
from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.state.clients import Clients
from coterie.state.durable.reports import belongs_to_class
from coterie.state.jobs.table import JobRecord
from coterie.state.maps import is_overdue, sorted_keys
from coterie.state.ownership import Owned
from coterie.state.processes import Processes
from coterie.state.state import SharedState
from coterie.state.tasks import peeking
from coterie.state.tasks.base import TaskBase
from coterie.state.tasks.node import TaskNode
from coterie.state.tasks.reports import described

FEW: Final = 1000  # keys or lock requests; another thread answers a read of more
FEW_BYTES: Final = 1 << 20
OF_TABLES: Final = frozenset({"task", "await_task", "shown_task", "tasks", "offered", "peek", "peek_more"})  # these may read the disk


class Sources(NamedTuple):
    """The parts of a node that answer queries. `age` is in seconds."""

    state: SharedState
    processes: Processes
    tasks: TaskNode
    age: float
    clients: Clients | None = None
    wall: float = 0.0  # Reads leave out the values that are overdue at this time, in seconds since the epoch.


def job_document(job: JobRecord, now: int) -> dict[str, Any]:
    """Return what a process must know about a job. `now` is in Unix milliseconds."""
    return {
        "schedule": job.schedule,
        "repeat": job.repeat,
        "revision": job.revision,
        "due": job.due(now),
        "next": job.next_due(now),
        "registrations": list(job.registrations.values()),
        "runs": list(job.runs.values()),
        "recent": job.recent,
        "success": job.success,
    }


def _packed(items: list[Any]) -> bytes:
    """Encode a list item by item, because msgpack holds the GIL during each call."""
    packer = msgpack.Packer()
    return b"".join([packer.pack_array_header(len(items)), *[packer.pack(item) for item in items]])


def _get(node: Sources, name: str, key: str) -> tuple[Any, ...] | None:
    entry = node.state.maps.entry(name, key)
    return None if entry is None or is_overdue(entry.deadline, node.wall) else entry[:3]


def _listing(node: Sources, name: str, prefix: str, values: bool) -> Callable[[], bytes]:
    if not isinstance(prefix, str):
        raise TypeError("the prefix must be a string")
    entries = dict(node.state.maps.get(name, {}))
    return lambda: _packed([(key, entries[key][:3]) if values else key for key in sorted_keys(entries, prefix, node.wall)])


def _maps(state: SharedState, of_classes: bool) -> dict[str, int]:
    return {name: len(entries) for name, entries in state.maps.items() if of_classes or not belongs_to_class(state, name)}


def _locks(state: SharedState, of_classes: bool, timeouts: bool) -> Callable[[], bytes]:
    locks = [(name, list(requests.values())) for name, requests in state.locks.items() if of_classes or not belongs_to_class(state, name)]
    rows = (pack(name) + _packed([each.row() if timeouts else each.without_timeout() for each in requests]) for name, requests in locks)
    return lambda: b"".join([msgpack.Packer().pack_map_header(len(locks)), *rows])


def _held(node: Sources, kind: str, name: str, process: str, number: int, token: int, ttl: float) -> float | bool | None:
    if kind == "task" and not node.tasks.allows(name, token):
        return False
    leases = node.clients if is_client(process) and node.clients is not None else node.processes
    return leases.seconds_left(Owned(kind, name, process, number), token, ttl)


def _offered(node: Sources, name: str, process: str, now: int) -> tuple[bool, list[tuple[str, int]]]:
    table: TaskBase[Any] = node.state.tasks
    if (queue := table.queues.get(name)) is None:
        return False, []
    is_due = (delayed := table.next_delayed(queue)) is not None and delayed.due <= now
    assigned = [
        (task.id, run.token) for task in table.running.values() if task.name == name and (run := task.run) and run.process == process
    ]
    return queue.may_start and (is_due or queue.counts["waiting"] > 0), assigned


QUERIES: Final[dict[str, Callable[..., Any]]] = {
    "get": _get,
    "items": lambda node, name, prefix="": _listing(node, name, prefix, values=True),
    "keys": lambda node, name, prefix="": _listing(node, name, prefix, values=False),
    "maps": lambda node, of_classes=True: _maps(node.state, of_classes),
    "locks": lambda node, of_classes=True, timeouts=False: _locks(node.state, of_classes, timeouts),
    "lock": lambda node, name: holder.token if (holder := node.state.locks.holder(name)) else 0,
    "contested": lambda node, name: len(node.state.locks.get(name, ())) > 1,
    "jobs": lambda node, now, names=None: {
        name: job_document(job, now) for name, job in node.state.jobs.items() if names is None or name in names
    },
    "task": lambda node, task_id: msgspec.Raw(msgspec.msgpack.encode(node.state.tasks.look_up(task_id))),
    "shown_task": lambda node, task_id: msgspec.Raw(msgspec.msgpack.encode(described(node.state.tasks, task_id))),
    "task_counts": lambda node: {name: dict(+queue.counts) for name, queue in node.state.tasks.queues.items()},
    "offered": _offered,
    "peek": lambda node, name, start, stop: peeking.begin(node.state.tasks, name, start, stop),
    "peek_more": lambda node, name, rest: peeking.resume(node.state.tasks, name, rest),
    "held": _held,
    "held_many": lambda node, *questions: [_held(node, *each) for each in questions],
    "format": lambda node: node.state.format,
    "age": lambda node: node.age,
    "progress": lambda node: (node.state.index, node.state.skipped, node.state.epoch),
}


def is_bulk(state: SharedState, op: str, data: bytes) -> bool:
    """Return whether the answer to a read takes long."""
    if op == "locks":
        return sum(map(len, state.locks.values())) > FEW
    if op not in ("items", "keys"):
        return False
    try:
        entries = state.maps.get(msgpack.unpackb(data)[0], {})
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return False  # `answer` explains it
    return len(entries) > FEW or sum(len(entry.value) for entry in entries.values()) > FEW_BYTES


def answer(node: Sources, op: str, data: bytes) -> bytes | Callable[[], bytes]:
    """Answer a read. Raises InvalidRequest.

    Returns:
        The answer, or a function that builds it from a copy. Any thread may call that.
    """
    query = QUERIES.get(op) if isinstance(op, str) else None
    if query is None:
        raise InvalidRequest(f"op={op!r:.80}: the shared state has no such query; use {', '.join(QUERIES)}")
    try:
        found = query(node, *msgpack.unpackb(data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise InvalidRequest(f"{op}: the data is not valid: {error}") from None
    return found if callable(found) else bytes(found) if isinstance(found, msgspec.Raw) else pack(found)

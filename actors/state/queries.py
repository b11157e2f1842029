"""The reads of the shared state.

    op      data            answer
    get     [map, key]      [value, revision, ttl], or nil
    items   [map, prefix]   [[key, [value, revision, ttl]], …], sorted
    keys    [map, prefix]   [key, …], sorted
    maps    []              {map: number of keys}
    locks   []              {lock: [place, …]}; the first place is the holder's
    jobs    [now, names]    {job: {…}}, see `_job`; now: milliseconds since the epoch; names: nil for all jobs
    age     []              seconds for which this node has had no leader, so that its copy may be that old
    lease   [ttl]           seconds until this node must consider its locks and runs with this time to live lost;
                            nil if it has not renewed its lease yet

Data and answers are msgpack. A named tuple, such as `state.Entry` or `state.Place`, becomes an array of its values.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, Final

import msgpack

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import JobRun, JobStatus
from coterie.actors.state.leases import NodeLease
from coterie.actors.state.state import Job, SharedState
from coterie.proto.packing import pack


def _job(job: Job, now: int) -> dict[str, Any]:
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


def jobs_status(state: SharedState, now: int) -> tuple[JobStatus, ...]:
    """Return the status of all jobs, sorted. `now` is milliseconds since the epoch."""
    return tuple(_job_status(job, now) for _, job in sorted(state.jobs.items()))


def _job_status(job: Job, now: int) -> JobStatus:
    next_due, success = job.next_due(now), job.success
    latest = sorted([*job.recent[-SHOWN_RUNS:], *job.runs.values()], key=lambda run: (run.started, run.token), reverse=True)[:SHOWN_RUNS]
    if (running := job.running) is not None and running not in latest:  # later ones were skipped because of it
        latest[-1] = running
    runs = tuple(
        JobRun(
            run.due / 1000,
            run.attempt,
            run.node,
            run.started / 1000,
            run.ended / 1000 if run.ended else None,
            run.outcome or "running",
            run.text,
        )
        for run in latest
    )
    return JobStatus(
        job.name,
        job.schedule,
        len(job.registrations),
        next_due / 1000 if next_due is not None else None,
        success.ended / 1000 if success is not None else None,
        runs[0].outcome if runs else "",
        runs,
        {each.schedule: each.node for each in job.registrations.values() if each.schedule != job.schedule},
    )


def _left(lease: NodeLease, ttl: float) -> float | None:
    end = lease.end(ttl)
    return end - time.monotonic() if end > -math.inf else None


SHOWN_RUNS: Final = 5  # runs of each job in the status


def _packed(items: list[Any]) -> bytes:
    """Encode a list item by item, because msgpack holds the GIL during each call."""
    packer = msgpack.Packer()
    return b"".join([packer.pack_array_header(len(items)), *[packer.pack(item) for item in items]])


QUERIES: Final[dict[str, Callable[..., Any]]] = {
    "get": lambda state, lease, name, key: state.get(name, key),
    "items": lambda state, lease, name, prefix="": state.items(name, prefix),
    "keys": lambda state, lease, name, prefix="": state.keys(name, prefix),
    "maps": lambda state, lease: {name: len(entries) for name, entries in state.maps.items()},
    "locks": lambda state, lease: {name: list(places.values()) for name, places in state.locks.items()},
    "jobs": lambda state, lease, now, names=None: {
        name: _job(state.jobs[name], now) for name in (state.jobs if names is None else names) if name in state.jobs
    },
    "lease": lambda state, lease, ttl: _left(lease, ttl),
}


def answer(state: SharedState, lease: NodeLease, op: str, data: bytes) -> bytes:
    """Answer a read. Raises InvalidRequest."""
    query = QUERIES.get(op)
    if query is None:
        raise InvalidRequest(f"op={op!r:.80}: the shared state has no such query; use {', '.join(QUERIES)}")
    try:
        found = query(state, lease, *msgpack.unpackb(data))
        return _packed(found) if found.__class__ is list else pack(found)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise InvalidRequest(f"{op}: the data is not valid: {error}") from None

"""Warns of an `enqueue` with the id of a failed, finished or calling task.

Other duplicates are what an id is for. The replicated result is the same for all of them, so the caller reads the task from its node.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple

import pykka

from coterie.actors.errors import CoterieError
from coterie.actors.runtime import LightFuture
from coterie.proto.packing import pack
from coterie.sdk.calls.run import CURRENT
from coterie.sdk.link import Link
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.messages import StateRead
from coterie.state.tasks.commands import RECENTLY_USED, decode_task
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

LOG: Final = Log("coterie.tasks")
UNCHANGED: Final = encode_result(Done(0))  # An `enqueue` with a duplicate id has this outcome.
READ_TIMEOUT: Final = 1.0  # A read of the existing task may take this many seconds.
WINDOW: Final = 64  # Up to this many reads wait for their answers at a time.

_warnings: Final = Repeats(FAILURES_EVERY)


class Duplicate(NamedTuple):
    """An `enqueue` that has changed nothing."""

    name: str
    id: str
    node: Callable[[], Link]
    is_caller: bool


def is_caller(task_id: str) -> bool:
    """Return whether the task with this id is the one that runs here."""
    run = CURRENT.get(None)
    return run is not None and run.id == task_id


def reporting(duplicates: Sequence[Duplicate]) -> Generator[LightFuture]:
    """Log the duplicates whose work won't happen. Yields each future to wait for."""
    others = []
    for each in duplicates:
        if each.is_caller:
            _warn(each, "belongs to the calling task; give the next task another id, or raise Retry to run this one again")
        else:
            others.append(each)
    for start in range(0, len(others), WINDOW):
        try:
            yield from _reporting_failed(others[start : start + WINDOW])
        except CoterieError, pykka.ActorDeadError:  # The `enqueue` has succeeded, and a missing warning must not fail it.
            return


def _reporting_failed(duplicates: Sequence[Duplicate]) -> Generator[LightFuture]:
    # The node has just applied the `enqueue`, so its own copy is new enough.
    reads = [each.node().ask(StateRead("task", pack((each.id,)), READ_TIMEOUT, consistency="local"), block=False) for each in duplicates]
    for each, read in zip(duplicates, reads, strict=True):
        answered = LightFuture()  # Unlike the read, this future never fails.
        read.on_done(answered.set)
        yield answered
        task = decode_task(read.get())
        if task is not None and task.state == "failed":
            _warn(each, "belongs to a failed task; run `coterie tasks retry` or `coterie tasks delete` with that id, or use another id")
        elif task is not None and task.is_gone:
            _warn(each, RECENTLY_USED)


def _warn(duplicate: Duplicate, reason: str) -> None:
    if (held := _warnings.held_back((duplicate.id, duplicate.is_caller))) is not None:
        LOG.warning("task %r: enqueue did nothing, because id=%r %s%s", duplicate.name, duplicate.id, reason, not_logged(held))

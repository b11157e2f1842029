"""Runs generators inside an actor, for work that takes several requests."""

from __future__ import annotations

import time
from collections.abc import Generator
from functools import partial
from typing import Any, TypeVar

from coterie.actors.runtime import LightFuture, WhenDone
from coterie.actors.runtime.futures import succeeded

T = TypeVar("T")

# A procedure yields a future and gets its value or its error, or it yields the seconds of a pause.
Procedure = Generator[LightFuture | float, Any, T]


class Procedures:
    """The running procedures of one actor, which calls `wake` at `next_time`."""

    def __init__(self, when_done: WhenDone) -> None:
        self._when_done = when_done
        self._replies: dict[Procedure[object], LightFuture] = {}
        self._pauses: dict[Procedure[object], float] = {}  # This maps each paused procedure to the time when its pause ends.

    def start(self, procedure: Procedure[object], reply: LightFuture) -> None:
        self._replies[procedure] = reply
        self._resume(procedure, succeeded())

    def next_time(self) -> float | None:
        return min(self._pauses.values(), default=None)

    def wake(self, now: float) -> None:
        for procedure in [each for each, end in self._pauses.items() if end <= now]:
            del self._pauses[procedure]
            self._resume(procedure, succeeded())

    def stop(self, error: Exception) -> None:
        """Raise an error in each procedure, which may replace it by a more exact one."""
        while self._replies:
            procedure, reply = self._replies.popitem()
            try:
                procedure.throw(error)
            except Exception as raised:  # noqa: BLE001
                # Every error is sent to the caller.
                reply.fail(error if isinstance(raised, StopIteration) else raised)
            else:
                reply.fail(error)

    def _resume(self, procedure: Procedure[object], done: LightFuture) -> None:
        try:
            step = procedure.send(done.get()) if done.error is None else procedure.throw(done.error)
        except StopIteration as end:
            self._replies.pop(procedure).set(end.value)
        except Exception as error:  # noqa: BLE001
            # The error is sent to the caller, since raising it would stop the node.
            self._replies.pop(procedure).fail(error)
        else:
            if isinstance(step, LightFuture):
                self._when_done(step, partial(self._resume, procedure))
            else:
                self._pauses[procedure] = time.monotonic() + step

"""Connects to a node that may be absent or silent, for the cache and for Celery.

A start takes `request_timeout` to fail, and threads would make their attempts one after the other. So they share one, in a thread of its own.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import Final

import pykka

from coterie.actors.errors import NoQuorum, Unreachable, describe
from coterie.actors.memory.cache_calls import NODE_DOWN, PROBE_TIMEOUT
from coterie.actors.runtime import LightFuture, clock, forks, run_in_thread
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.downtime import Downtime
from coterie.actors.state import standing
from coterie.transport.interruptions import ignoring_errors

PAUSE: Final = 10.0  # seconds without a call after which calls wait again
OVERTIME: Final = 0.5  # seconds beyond its timeout in which an attempt can still give its own, more exact error
STOP_PATIENCE: Final = 30.0  # seconds; limited, because the attempt may be waiting for the caller of `stop`


def in_task() -> bool:
    """Return whether the caller is a task. Its changes always wait in full."""
    return standing.of_caller() != standing.NEW


class FirstConnection:
    """The attempts of one `Cluster` to start as a client. Thread-safe."""

    def __init__(self, start: Callable[[], object]) -> None:
        self._start = start
        self._lock = forks.ProcessLock()  # guards the fields below
        self._attempt: LightFuture | None = None
        self._forks = forks.count  # of the process that has made the attempt
        self._first_call = self._latest_call = -math.inf
        self._failure: NoQuorum | Unreachable | None = None  # of the previous attempt, while the outage lasts
        self._downtime = Downtime()

    @property
    def downtime(self) -> Downtime:
        """The waits of this process for its first connection."""
        return self._downtime if self._own_attempt() is not None else Downtime()

    @property
    def under_way(self) -> bool:
        """Whether an attempt of this process has not ended yet."""
        return (attempt := self._own_attempt()) is not None and not attempt.done

    def wait(self, patience: float | None, timeout: float | None = None) -> bool:
        """Return whether the client has started. Raises the errors of its start.

        Args:
            patience: Seconds from the first call on, after which a client without a node returns False.
                None waits for the attempt, but outside tasks only briefly once an attempt has failed.
            timeout: Seconds from the first call on, after which an attempt counts as failed. Another thread's start may block it.
        """
        with self._lock():
            now, attempt = time.monotonic(), self._own_attempt()
            if attempt is None or attempt.done:
                if attempt is None or not isinstance(attempt.error, (NoQuorum, Unreachable)) or now > self._latest_call + PAUSE:
                    self._first_call = now
                    self._failure = None
                    self._downtime = Downtime()
                else:
                    self._failure = attempt.error
                attempt = self._attempt = run_in_thread("client/start", self._connect)
                self._forks = forks.count
            self._latest_call = now
            failure = self._failure
        began = clock.now()
        try:
            if patience is not None:
                return self._succeeds_within(attempt, self._first_call + patience - now)
            if in_task() or (failure is None and timeout is None):
                attempt.get()
            elif failure is None:
                assert timeout is not None
                self._await(attempt, self._first_call + timeout + OVERTIME - now)
            elif not self._succeeds_within(attempt, PROBE_TIMEOUT):
                raise type(failure)(f"{NODE_DOWN}: {failure}")
            return True
        finally:
            self._latest_call = time.monotonic()  # a wait is no pause, or each call would begin a new outage
            if not attempt.done or isinstance(attempt.error, (NoQuorum, Unreachable)):
                self._downtime.add(began, clock.now(), str(attempt.error or failure or "this process has reached no node yet"))

    @staticmethod
    def _await(attempt: LightFuture, left: float) -> None:
        with contextlib.suppress(pykka.Timeout):
            attempt.get(timeout=max(left, PROBE_TIMEOUT))
        if not attempt.done:
            raise Unreachable(f"{NODE_DOWN}; check it with `coterie status`, and restart it if it hangs")
        attempt.get()

    @staticmethod
    def _succeeds_within(attempt: LightFuture, left: float) -> bool:
        if left <= 0:
            return False
        try:
            attempt.get(timeout=left)
        except (NoQuorum, Unreachable, pykka.Timeout):
            return False
        return True

    def finish(self) -> None:
        """Wait for the attempt that is under way, so that it can't follow a stop."""
        if (attempt := self._own_attempt()) is not None:
            with ignoring_errors():
                attempt.get(timeout=STOP_PATIENCE)

    def _connect(self) -> None:
        try:
            self._start()
        except (NoQuorum, Unreachable) as error:
            warn_once(f"reads of the cache miss until this client has started: {describe(error)}")
            raise

    def _own_attempt(self) -> LightFuture | None:
        forks.notice()
        return self._attempt if self._forks == forks.count else None

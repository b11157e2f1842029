"""A circuit breaker, so that an outage costs a process one `request_timeout`.

After its calls and those of the cache have waited that long, further calls outside tasks fail at once.
A thread asks the cluster until it answers again.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeVar

import pykka
from kombu.exceptions import OperationalError

from coterie.actors.errors import Indeterminate, NoQuorum, Unreachable, describe
from coterie.actors.runtime import clock, forks, run_in_thread
from coterie.actors.runtime.downtime import Downtime
from coterie.actors.service.link import session
from coterie.actors.state import standing
from coterie.actors.state.tasks.commands import CELERY
from coterie.celery import policies, process, stopping, worker
from coterie.cluster import Cluster

T = TypeVar("T")

LOG: Final = logging.getLogger("coterie.celery")
NO_ANSWER: Final = NoQuorum, Indeterminate, Unreachable
PAUSE: Final = 0.1  # seconds between two attempts to reach the cluster
# The node may have just returned. So a call waits for this share of the time since the last one, up to a limit in seconds.
WAIT_SHARE: Final = 0.25
LONGEST_WAIT: Final = 0.4
RECONNECT_EVERY: Final = 1.0  # least seconds between two attempts to connect that calls cause


class GivenUp(OperationalError):
    """A broken connection for a worker, and an error that kombu doesn't retry."""


class _Outage:
    """Lasts until the cluster answers a read. Calls wait for `left` more seconds."""

    def __init__(self, cluster: Cluster, cause: str, left: float = 0.0) -> None:
        self._cause = cause
        self._called_at = time.monotonic()
        self._waits_until = self._called_at + left
        self._is_reported = False
        self._is_shared = bool(cluster._downtime().waited)
        self._reconnected_at = -math.inf
        self.over = run_in_thread("coterie/outage", partial(_await_answer, cluster))
        if not left:
            self._report()

    def _report(self) -> None:
        if not self._is_reported:
            self._is_reported = True
            LOG.warning("Celery's calls outside tasks fail at once until the cluster answers again: %s", self._cause)
            self.over.on_done(partial(LOG.info, "Celery's calls go to the cluster again"))

    def check(self, downtime: Downtime) -> None:
        """Raise NoQuorum, unless the outage is over."""
        now = time.monotonic()
        began = clock.now()
        idle = now - self._called_at
        self._called_at = now
        if now >= self._reconnected_at + RECONNECT_EVERY:
            self._reconnected_at = now
            session.reconnect_now()
        cache_has_answer = self._is_shared and not downtime.waited
        look = LONGEST_WAIT if cache_has_answer else min(idle * WAIT_SHARE, LONGEST_WAIT)
        with contextlib.suppress(pykka.Timeout):
            self.over.get(timeout=max(look, self._waits_until - now))
        self._called_at = time.monotonic()
        if not self.over.done:
            if cache_has_answer:  # it may work while the queues don't
                self._is_shared = False
            if now < self._waits_until:
                downtime.add(began, clock.now(), self._cause)
            self._report()
            raise NoQuorum(
                "the cluster does not answer, so calls fail at once until it is back; check it with `coterie status`. "
                f"An earlier attempt has failed: {self._cause}"
            )


def _await_answer(cluster: Cluster) -> None:
    with contextlib.suppress(Exception):  # any other error is no outage, and the next call gets it too
        while process.cluster() is cluster:
            with contextlib.suppress(*NO_ANSWER):
                cluster.queue(CELERY + "celery").length()
                break
            time.sleep(PAUSE)
    cluster._downtime().end(clock.now())


class _Breaker:
    """The state of one cluster object in one process. Thread-safe."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.forks = forks.count
        self._outage: _Outage | None = None
        self._started = False
        self._starting = forks.ProcessLock()

    @property
    def is_open(self) -> bool:
        return self._outage is not None and not self._outage.over.done

    @property
    def _timeout(self) -> float:
        return self.cluster._node_config().request_timeout

    def start(self) -> None:
        """Reach the node for the first time. Threads share the wait."""
        if not self._started:
            with self._starting():
                self.call(self._await_node)
                self._started = True

    def _await_node(self) -> object:
        until = time.monotonic() + self._timeout
        while True:
            try:
                self.cluster._started_for_cache(None)  # joins the cache's attempt, in place of making one after it
                with session.greeting_within(self._timeout):
                    return self.cluster.ref
            except Unreachable:  # at once, if this process may not start the node
                if time.monotonic() >= until:
                    raise
            time.sleep(PAUSE)

    def call(self, function: Callable[[], T]) -> T:
        downtime = self.cluster._downtime()
        if downtime.waited and not self.is_open:
            self._open(downtime.cause, max(LONGEST_WAIT, downtime.left(self._timeout, clock.now())))
        if self._outage is not None and self.is_open:
            self._outage.check(downtime)
        began = clock.now()
        try:
            return function()
        except NO_ANSWER as error:
            has_waited = clock.now() - began >= self._timeout / 2  # a quick failure, such as a lost answer, deserves its retries
            if has_waited and not self.is_open:
                downtime.add(began, clock.now(), describe(error))
                self._open(describe(error))
            raise

    def _open(self, cause: str, left: float = 0.0) -> None:
        with contextlib.suppress(RuntimeError):  # without a thread, nothing would end the outage
            self._outage = _Outage(self.cluster, cause, left)


_latest: _Breaker | None = None


def _breaker() -> _Breaker:
    global _latest  # noqa: PLW0603 - a fact about the process
    forks.notice()
    cluster = process.cluster()
    if _latest is None or _latest.cluster is not cluster or _latest.forks != forks.count:
        _latest = _Breaker(cluster)
    return _latest


def _in_task() -> bool:
    return standing.of_caller() != standing.NEW


def fails_fast() -> bool:
    """Return whether the caller's requests fail at once."""
    return _breaker().is_open and not _in_task()


def start() -> None:
    """Reach the node, unless this process has done so before. See `call`."""
    if not _in_task():
        _breaker().start()


def call(function: Callable[[], T]) -> T:
    """Call a function that needs the cluster. In an outage, raise NoQuorum instead."""
    if _in_task():
        return function()
    breaker = _breaker()
    breaker.start()
    return breaker.call(function)


def send(function: Callable[[], T]) -> T:
    """Like `call`, as one of kombu's attempts."""
    return _attempt(partial(call, function))


def prepare(function: Callable[[], T]) -> T:
    """Like `send`, for a step of a worker's start. A worker waits until it must stop."""
    if not stopping.in_worker() or _in_task():
        return send(function)
    policy = policies.of_caller()
    return _attempt(partial(stopping.call, partial(call, function) if policy is not None and policy.publishes else function))


def connect(function: Callable[[], T]) -> T:
    """Like `prepare`. Once the link exists, it succeeds in an outage, as events need."""
    if stopping.in_worker():
        return prepare(function)
    _attempt(start)
    return function()


@contextlib.contextmanager
def raising(kind: type[Exception] = OperationalError) -> Iterator[None]:
    """Let a step of a send fail with the error that senders expect of kombu."""
    try:
        yield
    except process.UNAVAILABLE as error:
        raise kind(str(error)) from error


def _attempt(function: Callable[[], T]) -> T:
    """After a failure, end the default retries in an outage, or else make the pause."""
    try:
        return function()
    except process.UNAVAILABLE as error:
        if (policy := policies.of_caller()) is not None:
            if policy.is_default and (fails_fast() or (stopping.has_begun() and not _in_task())):
                kind = GivenUp if worker.runs_here() else OperationalError
                raise kind(str(error)) from error
            time.sleep(policy.pause)
        raise

"""Performs the waits that `Outage` decides, before and after a link exists.

Two things may take longer than a caller's timeout: the first connection, and the read that ends an outage.
So each runs in a thread of its own, which all callers share.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, TypeVar

import pykka

from coterie.actors.config import Config
from coterie.actors.errors import Indeterminate, NoQuorum, Overloaded, Unreachable, describe
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime import LightFuture, clock, run_in_thread
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.outage import PROBE_TIMEOUT, Outage
from coterie.mesh.cache.calls import NODE_DOWN
from coterie.sdk.link import Link
from coterie.sdk.link.busy import has_quorum
from coterie.sdk.link.first_call import LEAST_WAIT
from coterie.sdk.link.start import is_starting
from coterie.state import work_origin
from coterie.transport.interruptions import ignoring_errors

T = TypeVar("T")

NO_NODE: Final = NoQuorum, Unreachable, Overloaded
NO_ANSWER: Final = NoQuorum, Unreachable, Indeterminate
PAUSE: Final = 0.1  # This many seconds pass between two attempts.
OVERTIME: Final = 0.5  # An attempt gets this many seconds beyond its timeout to raise its own, more exact error.
# `stop` waits only this many seconds for an attempt, because the attempt may be waiting for the caller of `stop`.
STOP_PATIENCE: Final = 30.0


def in_task() -> bool:
    """Return whether the caller is a task. Its changes always wait in full."""
    return work_origin.of_caller() != work_origin.NEW


class Writer(NamedTuple):
    """An adapter that writes to the log.

    Attributes:
        probe: A read that succeeds once its writes can.
        on_suspended: Gets the cause of an outage, and the future of its end.
    """

    probe: Callable[[Link], object]
    on_suspended: Callable[[str, LightFuture[None]], object]


class _Threads:
    """The threads of a `Connector` in one process, until the next stop."""

    def __init__(self) -> None:
        self.attempt: LightFuture[None] | None = None
        self.probe: LightFuture[None] | None = None
        self.failure: NoQuorum | Unreachable | Overloaded | None = None  # This is the error of the latest attempt, if it found no node.
        self.outage = Outage()  # This object tracks the outage until there is a link.
        self.serves_cache = False
        self.is_stopped = False


class Connector:
    """The way of one `Cluster` to its link. Thread-safe.

    Args:
        current: Returns the link if there is one, and starts nothing.
        start: Opens the link, however long that takes.
        awaits_node: Returns whether `start` needs a node that is silent or started elsewhere.
    """

    def __init__(
        self, config: Callable[[], Config], current: Callable[[], Link | None], start: Callable[[], object], awaits_node: Callable[[], bool]
    ) -> None:
        self._config = config
        self._current = current
        self._start = start
        self._awaits_node = awaits_node
        self._lock = forks.ProcessLock()  # This lock guards the start of a thread.
        self._first_write = forks.ProcessLock()
        self._by_fork: dict[int, _Threads] = {}

    @property
    def _threads(self) -> _Threads:
        forks.notice()
        return self._by_fork.get(forks.count) or self._by_fork.setdefault(forks.count, _Threads())

    @property
    def has_link(self) -> bool:
        """Whether the first connection has succeeded."""
        return self._current() is not None

    @property
    def outage(self) -> Outage:
        """The state of this process. Reading it starts no node."""
        link = self._current()
        return self._threads.outage if link is None else link.outage

    @property
    def request_timeout(self) -> float:
        """The timeout of a call that gives none."""
        return self._config().request_timeout

    def finish(self) -> None:
        """Wait for the attempt that is under way, so that it can't follow a stop."""
        threads = self._threads
        threads.is_stopped = True
        self._by_fork.pop(forks.count, None)
        if threads.attempt is not None:
            with ignoring_errors():
                threads.attempt.get(timeout=STOP_PATIENCE)

    # -- the first connection -------------------------------------------------------------------------------------------------

    def connect(self, timeout: float | None = None) -> None:
        """Open the link for a call that waits in full. Raises the errors of a start."""
        if not self._connects_directly():
            self._await_in_full(self._threads, timeout or self.request_timeout, lambda: is_starting(self._config()))

    def connect_for_change(self, timeout: float) -> None:
        """Like `connect`, but share the one wait of an outage."""
        if self._connects_directly():
            return
        threads = self._threads
        threads.serves_cache = True
        began = clock.now()
        is_first = in_task() or not threads.outage.waited
        try:
            if is_first:
                self._await_in_full(threads, timeout)
            else:
                self._await(threads, max(PROBE_TIMEOUT, threads.outage.left(timeout, began)))
        except NO_NODE as error:
            threads.outage.failed(began, clock.now(), str(error))
            if is_first:
                raise
            raise type(error)(f"{NODE_DOWN}: {error}") from None

    def connects_for_read(self, timeout: float | None, default: float) -> bool:
        """Like `connect_for_change`, but return False without a node."""
        if self._connects_directly():
            return True
        if self._config().data_dir:  # The node of this host may be restarting, and a cache miss would end a user's session.
            default = max(default, self.request_timeout)
        threads = self._threads
        threads.serves_cache = True
        began = clock.now()
        try:
            self._await(threads, threads.outage.left(timeout or default, began))
        except NO_NODE as error:
            threads.outage.failed(began, clock.now(), str(error))
            return False
        return True

    def _connects_directly(self) -> bool:
        """Open the link in this thread, if the node answers or this process starts it."""
        if self._current() is None:
            if _is_running(self._threads.attempt) or self._awaits_node():
                return False
            self._start()
        return True

    def _await_in_full(self, threads: _Threads, timeout: float, is_excused: Callable[[], bool] = lambda: False) -> None:
        if not self._config().data_dir and timeout >= self.request_timeout:
            self._attempt(threads).get()  # A client's attempt ends in time by itself, and its error names the cause for each address.
        else:
            self._await(threads, timeout, OVERTIME, is_excused)

    def _await(self, threads: _Threads, seconds: float, overtime: float = 0.0, is_excused: Callable[[], bool] = lambda: False) -> None:
        until = clock.now() + seconds
        while True:
            attempt = self._attempt(threads)
            _wait(attempt, until + overtime - clock.now())
            while not attempt.done and is_excused():
                _wait(attempt, 2 * OVERTIME)
                if not is_excused():  # The node has only just begun to serve, so the attempt gets its full time again.
                    _wait(attempt, seconds + overtime)
            if not isinstance(attempt.error, NO_NODE) or clock.now() + OVERTIME >= until:
                break
            time.sleep(PAUSE)
        if attempt.done:
            attempt.get()
        elif not self.has_link:
            if (failure := threads.failure) is not None:
                raise type(failure)(str(failure))
            raise Unreachable("this process has reached no node in time; check the node with `coterie status`, and restart it if it hangs")

    def _attempt(self, threads: _Threads) -> LightFuture[None]:
        with self._lock():
            if threads.is_stopped:
                raise Unreachable("the cluster object was stopped before it reached a node")
            if threads.attempt is None or threads.attempt.done:
                threads.attempt = run_in_thread("client/start", partial(self._run_attempt, threads))
            return threads.attempt

    def _run_attempt(self, threads: _Threads) -> None:
        with IMPORTING:
            from coterie.sdk.link.session import greeting_within
        failure = None
        try:
            with greeting_within(self.request_timeout):
                self._start()
        except NO_NODE as error:
            failure = error
            if threads.serves_cache:
                warn_once(f"reads of the cache miss until this client has started: {describe(error)}")
            raise
        finally:
            threads.failure = failure
            if failure is None:  # Any other error is no outage, so the next call must wait for its attempt.
                threads.outage.answered(clock.now())

    # -- writes to the log ----------------------------------------------------------------------------------------------------

    def fails_fast(self) -> bool:
        """Return whether the caller's writes fail at once."""
        return self.outage.is_suspended and not in_task()

    def connect_for_write(self, writer: Writer, wait: float | None = None) -> None:
        """Open the link. Outside tasks, threads share the wait. Raises as `write` does.

        Args:
            wait: The caller's own limit, in seconds.
        """
        if self.has_link:
            return
        if wait is not None and wait < self.request_timeout and not self.fails_fast():
            self.connect(max(wait, LEAST_WAIT))
        elif in_task():
            self.connect()
        else:
            with self._first_write():
                self._guarded(self._connect_patiently, writer)

    def write(self, function: Callable[[], T], writer: Writer) -> T:
        """Call a function that needs the log. In an outage, raise NoQuorum instead."""
        if in_task():
            return function()
        self.connect_for_write(writer)
        return self._guarded(function, writer)

    def _connect_patiently(self) -> None:
        until = clock.now() + self.request_timeout
        while True:
            try:
                return self.connect()
            except Unreachable:  # `connect` raises this at once if this process may not start the node.
                if clock.now() + OVERTIME >= until:
                    raise
            time.sleep(PAUSE)

    def _guarded(self, function: Callable[[], T], writer: Writer) -> T:
        outage = self.outage
        if outage.waited or outage.is_suspended or _is_running(self._threads.probe):
            self._await_probe(outage, writer)
        began = clock.now()
        try:
            return function()
        except NO_ANSWER as error:
            # Only a long wait suspends writes. A quick failure, such as a lost answer, is retried.
            has_waited = clock.now() - began >= self.request_timeout / 2
            may_be_busy = isinstance(error, Overloaded)
            if has_waited and not may_be_busy and self.outage.suspend(began, clock.now(), describe(error)):
                writer.on_suspended(describe(error), self._probe(writer))
            raise

    def _await_probe(self, outage: Outage, writer: Writer) -> None:
        began = clock.now()
        if (link := self._current()) is not None and outage.begin_reconnect(began):
            link.reconnect()
        probe = self._probe(writer)
        _wait(probe, outage.begin_write(self.request_timeout, began))
        if probe.done:
            return
        cause = outage.cause or self._threads.outage.cause
        if self.outage.suspend(began, clock.now(), cause):
            writer.on_suspended(cause, probe)
        raise NoQuorum(
            "the cluster does not answer, so calls fail at once until it is back; check it with `coterie status`. "
            f"An earlier attempt has failed: {cause}"
        )

    def _probe(self, writer: Writer) -> LightFuture[None]:
        threads = self._threads
        with self._lock():
            if threads.probe is None or threads.probe.done:
                try:
                    threads.probe = run_in_thread("coterie/outage", partial(self._run_probe, threads, writer))
                except RuntimeError:  # Without a thread, nothing would end the outage.
                    self.outage.resume(clock.now())
                    threads.probe = LightFuture()
                    threads.probe.set()
            return threads.probe

    def _run_probe(self, threads: _Threads, writer: Writer) -> None:
        with contextlib.suppress(Exception):  # Any other error is no outage, and the next call gets that error too.
            while not threads.is_stopped:
                with contextlib.suppress(*NO_ANSWER):
                    while (link := self._current()) is None:
                        self._attempt(threads).get()
                    if not has_quorum(link):  # A busy cluster is no outage.
                        writer.probe(link)
                    break
                time.sleep(PAUSE)
        if not threads.is_stopped:
            self.outage.resume(clock.now())


def _is_running(thread: LightFuture[None] | None) -> bool:
    return thread is not None and not thread.done


def _wait(thread: LightFuture[None], seconds: float) -> None:
    with contextlib.suppress(pykka.Timeout, *NO_NODE):
        thread.get(timeout=max(0.0, seconds))

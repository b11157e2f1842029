"""Real threads for code that blocks. Only one runs at a time, so a seed decides all."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

from coterie.actors.runtime import LightFuture, clock
from coterie.durable.call import step_threads, steps
from coterie.durable.call.call import Inbox
from coterie.durable.turns.asks import Aborted
from tests.sim.state.machine import Thread

STUCK = 60.0  # real seconds after which a thread must be waiting for something that is not simulated

_alive: dict[BlockingThread, None] = {}


class BlockingThread(threading.Thread):
    """Runs a job within the turns of a simulated thread. An error fails the run."""

    def __init__(self, simulated: Thread, job: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self.simulated = simulated
        self._job = job
        self._may_run = threading.Semaphore(0)
        self._has_paused = threading.Semaphore(0)
        self._error: BaseException | None = None
        self._is_aborted = False

    def start(self) -> None:
        _alive[self] = None
        super().start()
        self.simulated.post(self._resume)

    def run(self) -> None:
        try:
            self._await_turn()
            self._job()
        except BaseException as error:  # noqa: BLE001 - `_resume` raises it
            self._error = error
        del _alive[self]
        self._has_paused.release()

    def _await_turn(self) -> None:
        self._may_run.acquire()
        if self._is_aborted:
            raise Aborted

    def _resume(self) -> None:
        self._may_run.release()
        assert self._has_paused.acquire(timeout=STUCK), "a thread blocks outside the simulation"
        if self._error is not None and not self._is_aborted:
            raise self._error

    def wait_for(self, future: LightFuture) -> None:
        future.on_done(partial(self.simulated.post, self._resume))
        self._has_paused.release()
        self._await_turn()

    def abort(self) -> None:
        self._is_aborted = True
        while self in _alive:
            self._resume()
        self.join()


def _current() -> BlockingThread:
    thread = threading.current_thread()
    assert isinstance(thread, BlockingThread), "the simulator's own thread must not block"
    return thread


def sleep(seconds: float) -> None:
    passed = LightFuture()
    _current().simulated.after(seconds, passed.set)
    passed.get()


def _done_or_late(future: LightFuture, seconds: float) -> LightFuture:
    def end() -> None:
        if not first.done:
            first.set(None)

    first = LightFuture()
    future.on_done(end)
    _current().simulated.after(seconds, end)
    return first


@contextmanager
def blocking() -> Iterator[None]:
    """Let a thread that waits for a future or an inbox yield to the simulator."""
    get_result = LightFuture.get
    get_envelope = Inbox.get

    def result(future: LightFuture, *, timeout: float | None = None) -> Any:
        if not future.done:
            _current().wait_for(future if timeout is None else _done_or_late(future, timeout))
        return get_result(future, timeout=0)

    def envelope(inbox: Inbox) -> Any:
        if inbox.empty():
            arrival = LightFuture()
            inbox.arrived = lambda: arrival.done or arrival.set()
            arrival.get()
        return get_envelope(inbox)

    with mock.patch.object(LightFuture, "get", result), mock.patch.object(Inbox, "get", envelope):
        yield


@contextmanager
def timed_steps() -> Iterator[None]:
    """Let the tries with an `attempt_timeout` use simulated threads and clocks."""

    def wait(futures: list[Future[Any]], timeout: float) -> SimpleNamespace:
        (future,) = futures
        ended = LightFuture()
        future.add_done_callback(ended.set)
        _done_or_late(ended, timeout).get()
        return SimpleNamespace(done=future.done())

    forks = SimpleNamespace(count=0, own_thread=lambda name, job: BlockingThread(_current().simulated, job))
    with (
        mock.patch.multiple(step_threads, forks=forks, wait=wait, _abandoned={}),
        mock.patch.object(steps, "time", SimpleNamespace(monotonic=clock.now)),
    ):
        yield


def abort_threads() -> None:
    """End the threads that still wait at the end of a run."""
    while _alive:
        next(iter(_alive)).abort()

"""A reentrant lock for many threads that each hold it briefly.

Python's own lock passes to a thread that has waited for a millisecond, although that thread must still wait for the interpreter.
The running thread then finds the lock taken, and waits too. From there on, each use of the lock costs a change of thread.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable


class Mutex:
    """Like `threading.RLock`, but a free lock goes to whichever thread runs."""

    __slots__ = ("_depth", "_later", "_lock", "_performing", "_waiting")

    def __init__(self) -> None:
        self._lock = threading.RLock()  # Nobody blocks on this lock.
        self._depth = 0  # The holder has entered this many times.
        self._waiting: deque[threading.Lock] = deque()  # Each waiting thread blocks on a lock of its own.
        self._later: deque[Callable[[], object]] = deque()
        self._performing = threading.Lock()  # One thread at a time performs the actions, so they keep their order.

    def try_acquire(self) -> bool:
        if is_taken := self._lock.acquire(blocking=False):
            self._depth += 1
        return is_taken

    def __enter__(self) -> None:
        while not (self._lock.acquire(blocking=False) or self._wait()):
            pass
        self._depth += 1

    def _wait(self) -> bool:
        """Wait for a release, unless the lock can be taken. Returns whether it was."""
        gate = threading.Lock()
        gate.acquire()
        try:
            self._waiting.append(gate)
            if self._lock.acquire(blocking=False):  # The holder has left before it could see the gate.
                self._withdraw(gate)
                return True
            gate.acquire()
        except BaseException:  # An interrupted thread must not swallow the wake-up of another one.
            self._withdraw(gate)
            self._wake_one()
            raise
        return False

    def _withdraw(self, gate: threading.Lock) -> None:
        with contextlib.suppress(ValueError):
            self._waiting.remove(gate)

    def _wake_one(self) -> None:
        with contextlib.suppress(IndexError):
            self._waiting.popleft().release()

    def release(self, *_: object) -> None:
        depth = self._depth = self._depth - 1
        self._lock.release()
        if depth:
            return
        if self._waiting:
            self._wake_one()
        while self._later and self._performing.acquire(blocking=False):
            try:
                while self._later:
                    self._later.popleft()()
            finally:
                self._performing.release()

    __exit__ = release

    def after_release(self, action: Callable[[], object]) -> None:
        """Let an action that gives up the interpreter follow the next release.

        Under the lock, it would let all other threads run into that lock.
        """
        with self:
            self._later.append(action)

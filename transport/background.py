"""Runs blocking work in daemon threads, so that callers never wait for it."""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

from coterie.transport.quota import Quota

MAX_BYTES: Final = 32 << 20  # of the items in one queue
LOST_EVERY: Final = 5.0  # minimum seconds between reports of dropped items while the queue is not empty


class NodeThread(threading.Thread):
    """A daemon thread that must run as long as its node.

    Its name is `<node>/<concern>`.

    If an exception ends the thread, `ended_early` returns the exception, so that the node can report it.
    """

    _ended: ClassVar[dict[str, BaseException]] = {}

    def __init__(self, work: Callable[[], object], name: str) -> None:
        super().__init__(target=work, name=name, daemon=True)

    def run(self) -> None:
        try:
            super().run()
        except BaseException as error:  # noqa: BLE001 - a SystemExit ends a thread as well
            self._ended[self.name] = error

    @classmethod
    def ended_early(cls, node: str) -> dict[str, BaseException]:
        """Return the threads of `node` that an exception has ended since the last call.

        The result is {name of the thread: exception}.
        """
        return {name: cls._ended.pop(name) for name in tuple(cls._ended) if name.startswith(f"{node}/")}


class Background[T]:
    """A bounded queue, and a thread that processes its items.

    The first item starts the thread. The thread does not exist in a forked process.

    Args:
        name: The thread's name.
        work: Processes an item.
        most: The maximum length of the queue. `put` drops further items.
        lost: Called with the number of dropped items, after the thread has processed another item.
        failed: Called with each exception that `work` raises.
        size: Returns the bytes of an item. `put` also drops items beyond `MAX_BYTES`.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[T], object],
        most: int,
        lost: Callable[[int], object] = lambda count: None,
        failed: Callable[[BaseException], object] = lambda error: None,
        size: Callable[[T], int] = lambda item: 0,
    ) -> None:
        self._name, self._work, self._lost, self._failed, self._size = name, work, lost, failed, size
        self._waiting: deque[tuple[T, int]] = deque()  # with the bytes of each item
        self._quota = Quota(most, MAX_BYTES)
        self._some = threading.Semaphore(0)
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None
        self._busy = False
        self.dropped = 0
        _all.add(self)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def put(self, item: T) -> bool:
        """Queue an item.

        Never blocks. Returns False, and drops the item, if the queue is full.
        """
        size = self._size(item)
        if not self._quota.take(size):
            self.dropped += 1
            return False
        self._waiting.append((item, size))
        self._some.release()
        if self._thread is None:
            self._start()
        return True

    def drain(self, timeout: float) -> bool:
        """Wait until the thread has processed all items.

        Returns False if that takes more than `timeout` seconds.
        """
        until = time.monotonic() + timeout
        while self._waiting or self._busy:
            if time.monotonic() >= until:
                return False
            time.sleep(0.002)
        return True

    def close(self, timeout: float) -> None:
        """Process the queued items, then end the thread.

        Returns after at most `timeout` seconds, even if the thread is still running.
        """
        until = time.monotonic() + timeout
        self._some.release()
        if self._thread is not None:
            self._thread.join(max(0.0, until - time.monotonic()))

    def pause(self, timeout: float) -> threading.Thread | None:
        """Like `close`, but the next item starts a new thread. Returns the old one."""
        thread = self._thread
        if thread is not None and thread.is_alive() and self.drain(timeout):
            self.close(timeout)
            self._thread = None
        return thread

    def _start(self) -> None:
        with self._starting:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                self._thread.start()

    def _take(self) -> T:
        item, size = self._waiting.popleft()
        self._quota.release(size)
        return item

    def _run(self) -> None:
        reported, report_after = 0, 0.0
        while True:
            try:
                self._some.acquire()
                self._busy = True
                if not self._waiting:  # `close` was called, and the queue is empty
                    return
                self._work(self._take())
                if self.dropped > reported and (not self._waiting or time.monotonic() >= report_after):
                    lost, reported, report_after = self.dropped - reported, self.dropped, time.monotonic() + LOST_EVERY
                    self._lost(lost)
            except BaseException as error:  # noqa: BLE001 - even a SystemExit of the application's log handler must not end the thread
                self._failed(error)
            finally:
                self._busy = False


_all: Final[weakref.WeakSet[Background[Any]]] = weakref.WeakSet()


def pause_all(timeout: float) -> list[threading.Thread]:
    """Pause all queues of this process. Returns their threads, which may be blocked."""
    queues = tuple(_all) * 2  # one queue may feed another
    return [thread for queue in queues if (thread := queue.pause(timeout)) is not None]

"""The places in which the keys of one class run: threads, or the event loop."""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Final

from coterie.actors.host_process import forks, green
from coterie.actors.orm.databases import close_old_connections
from coterie.sdk.calls.loop import EventLoop

if TYPE_CHECKING:
    import asyncio

IDLE_TIME: Final = 5.0  # A thread ends after this many seconds without work, and so closes its database connections.

Job = Callable[[], object]
AsyncJob = Callable[[], Coroutine[object, object, None]]


class Threads:
    """Runs each job at once, in an idle thread or in a new one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: queue.SimpleQueue[tuple[Job, Job] | None] = green.new_queue()
        self._lock = threading.Lock()  # The lock guards `_idle`.
        self._idle = 0  # This field counts the idle threads for which no job is queued.
        self._closed = False

    def run(self, job: Job, then: Job) -> None:
        """Run `job`, and `then`, which may start the next one. Raises RuntimeError."""
        with self._lock:
            is_idle = self._idle > 0
            self._idle -= is_idle
        if not is_idle:
            forks.own_thread(self._name, self._serve).start()
        self._jobs.put((job, then))

    def _serve(self) -> None:
        while (jobs := self._next()) is not None:
            forks.end_if_inherited()
            try:
                jobs[0]()
                with self._lock:  # The thread counts as idle only if the job has returned, since an error ends the thread.
                    self._idle += 1
            finally:
                jobs[1]()
        close_old_connections(everything=True)

    def _next(self) -> tuple[Job, Job] | None:
        while True:
            try:
                if (jobs := self._jobs.get(timeout=0.01 if self._closed else IDLE_TIME)) is not None:
                    return jobs
            except queue.Empty:
                pass
            with self._lock:
                if self._idle:
                    self._idle -= 1
                    return None

    def close(self) -> None:
        """Let the threads end once they are idle."""
        self._closed = True
        for _ in range(self._idle):
            self._jobs.put(None)


class Tasks:
    """Runs each job in a task of its own, on the event loop of `async` functions.

    Args:
        ended: Called with the cause if the loop ends first.
    """

    def __init__(self, name: str, loop: EventLoop, ended: Callable[[BaseException], object]) -> None:
        self._loop = loop
        self._ended = ended
        self._jobs: deque[AsyncJob] = deque()
        self._wake: Callable[[], None] = lambda: None
        self._closed = False
        self._thread = forks.own_thread(name, self._watch)

    def start(self) -> None:
        """Raises RuntimeError without a thread."""
        self._thread.start()

    def run(self, job: AsyncJob) -> None:
        self._jobs.append(job)
        # Only the first queued job wakes the event loop. With more jobs, the loop has yet to take an earlier job, and then takes all.
        if len(self._jobs) == 1:
            self._wake()

    @staticmethod
    def after_pass(function: Job) -> None:
        """Call a function once the tasks that are ready have run. Call it in a job."""
        import asyncio

        asyncio.get_running_loop().call_soon(function)

    def close(self) -> None:
        self._closed = True
        self._wake()

    def _watch(self) -> None:
        try:
            self._loop.wait_until_open()
            self._loop.coroutines().run(self._serve(), lambda cancel: None)
        except BaseException as error:  # noqa: BLE001 - The event loop has ended, or the system refuses a thread for a new loop.
            self._ended(error)

    async def _serve(self) -> None:
        import asyncio

        from coterie.actors.runtime.wakeups import waker

        tasks: set[asyncio.Task[None]] = set()  # This set keeps the tasks alive, since the event loop refers to them only weakly.
        while True:
            arrival, self._wake = waker()
            closed = self._closed
            while self._jobs:
                task = asyncio.create_task(self._jobs.popleft()())
                tasks.add(task)
                task.add_done_callback(tasks.discard)
            if not closed:
                await arrival
            elif tasks:
                await asyncio.wait(tasks)
            else:
                return

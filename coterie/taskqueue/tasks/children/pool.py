"""Keeps children ready, gives each one call at a time, and replaces them.

Each child has a thread that starts it, reads its messages, and then starts its successor.
A child that is due to be killed never gets another call, so a kill can't hit the next task.
"""

from __future__ import annotations

import collections
import contextlib
import math
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import attrs

from coterie.actors.config import Config
from coterie.actors.errors import describe
from coterie.actors.host_process import forks
from coterie.actors.runtime import clock
from coterie.node.ipc.launch import with_absolute_paths
from coterie.sdk.calls.core import STOPPED, UNSTARTED, Ending, Execution
from coterie.sdk.link import Link, child_role, in_thread
from coterie.sdk.link.child_role import Identity
from coterie.sdk.link.start import socket_for_children
from coterie.sdk.link.users import is_other_user
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.children import messages, telemetry
from coterie.taskqueue.tasks.children.application import Application
from coterie.taskqueue.tasks.children.child import Child
from coterie.taskqueue.tasks.children.messages import CannotStart, Lease, Setup
from coterie.taskqueue.tasks.invocation import Invocation
from coterie.taskqueue.tasks.worker_settings import WorkerSettings
from coterie.transport.logs import Log

QUIT_PATIENCE: Final = 5.0  # A child has this many seconds to run its exit handlers.
LATE: Final = 1.0  # This process has this many seconds to act on a timeout, before the guard does.
SLOW_START: Final = 60.0  # After this many seconds, the log reports that a child's import hangs.
FIRST_PAUSE: Final = 0.5  # After a child has failed to start, the pool pauses for this many seconds. The pause doubles up to `LAST_PAUSE`.
LAST_PAUSE: Final = 30.0
GIVE_UP_AFTER: Final = 60.0  # The pool sets `Pool.failure` once no child has been able to start for this many seconds.
STABLE: Final = 2.0  # A child that dies within this many seconds without having run a call counts as unable to start.
LINGER: Final = 10.0  # A child that was added for a waiting function stays for this many seconds, because the next function may wait soon.


class ChildCrashed(Exception):
    """The process of a function has ended before the function."""


class Children:
    """The children of one cluster object: a pool for tasks, and one for jobs.

    It starts nothing until a pool is asked for.
    """

    def __init__(self, identity: Identity, settings: WorkerSettings, node: str, config: Config, ref: Link) -> None:
        self.settings = settings
        self._identity = identity  # This is the identity of the cluster object.
        self._node = node
        self._ref = ref
        self._config = with_absolute_paths(config)  # `ref` was started with this configuration.
        self.log = Log(f"coterie.{node}.children", node, "children")
        self.application = Application((), (), (), None)  # This stays the same object until a function or a hook is added.
        self._pools: dict[str, Pool] = {}
        self._lock = threading.Lock()
        self._way: Config | None = None
        self._resources = contextlib.ExitStack()

    def update(self, application: Application) -> None:
        """Let each child import a changed application before its next call."""
        if application != self.application:
            self.application = application

    def setup(self) -> Setup:
        measures = bool(self.settings.max_memory)
        limits = sys.getrecursionlimit(), sys.get_int_max_str_digits()  # The application's main function may have changed these limits.
        return Setup(self._way_to_node(), self._identity, self.application, telemetry.observers(), list(sys.argv), measures, *limits)

    @property
    def failure(self) -> str:
        """See `Pool.failure`."""
        return next((pool.failure for pool in tuple(self._pools.values()) if pool.failure), "")

    def _way_to_node(self) -> Config:
        with self._lock:
            if self._way is None and (self._config.is_client or is_other_user(self._config)):
                self._way = child_role.without_work(self._config)
            elif self._way is None:
                directory = self._config.data_dir
                if in_thread(self._ref):
                    directory = self._resources.enter_context(socket_for_children(self._config.replace(node_id=self._node), self._ref))
                self._way = Config(
                    node_id=self._node,
                    data_dir=directory,
                    worker=False,
                    request_timeout=self._config.request_timeout,
                    max_payload=self._config.max_payload,
                )
            return self._way

    def pool(self, kind: str, resized: Callable[[int], object]) -> Pool:
        """Return the pool for jobs or for tasks. Only the runner's thread calls this."""
        if kind not in self._pools:
            self._pools[kind] = Pool(self, 0) if kind == "job" else Pool(self, self.settings.processes, resized)
        return self._pools[kind]

    def close(self) -> None:
        """End all children, and wait for that."""
        pools = tuple(self._pools.values())
        for pool in pools:
            pool.close()
        for pool in pools:
            pool.join()
        self._resources.close()


@attrs.define(eq=False)
class _Work:
    execution: Execution
    invocation: Invocation
    ended: Callable[[Ending], object]
    began: bool = False
    waits: int = 0  # This many of the function's threads wait for the result of another task.

    def lease(self, held: bool) -> Lease:
        execution = self.execution
        return Lease(execution.call.token, held, min(execution.lease.until, execution.limit), execution.why)


@attrs.define(eq=False)
class _Member:
    """A child in the pool."""

    child: Child
    application: Application  # The child has imported this application.
    ready_at: float = 0.0  # The child became ready at this monotonic time. The value is 0 while the child imports.
    calls: int = 0
    work: _Work | None = None
    doomed: bool = False  # A doomed child has a deadline, and takes no further call.
    ending: Ending | None = None  # This ending of the child's last call is reported once the child's subprocesses have ended too.
    failure: CannotStart | None = None


class Pool:
    """A `Place` for functions with `process=True`.

    Args:
        size: How many children to keep. 0: start one whenever a call finds none idle, as for jobs, which have no slots.
        resized: Gets the number of children that are ready or busy. A lower number arrives before the ending that causes it.
    """

    def __init__(self, children: Children, size: int, resized: Callable[[int], object] = lambda slots: None) -> None:
        self._children, self._size, self._resized, self._log = children, size, resized, children.log
        self._lock = threading.RLock()  # This lock guards the fields below, and those of the members.
        self._members: set[_Member] = set()
        self._idle: list[_Member] = []  # The child that became idle most recently is last, and has the warmest caches.
        self._queued: collections.deque[_Work] = collections.deque()  # In a pool of size 0, calls wait here until their children are ready.
        self._threads: set[threading.Thread] = set()
        self._slots = 0
        self._waited_at = -math.inf
        self._closed = threading.Event()
        self._warned_of_memory = False
        # Only a new worker may help with a lasting failure, for example after a deploy has removed the files of this one.
        self.failure = ""  # This says why no child has started for `GIVE_UP_AFTER` seconds, although earlier children did.
        self._has_started = False
        self._failing_since = math.inf
        for _ in range(size):
            self._grow()

    def start(self, execution: Execution, invocation: Invocation, ended: Callable[[Ending], object]) -> None:
        work = _Work(execution, invocation, ended)
        with self._lock:
            if self._idle:
                self._assign(self._idle.pop(), work)
            elif self._size or self._closed.is_set():  # The idle child has ended since its slot was reported to the cluster.
                ended(UNSTARTED)
            else:
                self._grow()
                self._queued.append(work)
        stop = partial(self._stop, work)
        for event in (execution.stopping, execution.interrupted, execution.gone, execution.cut_off):
            event.on_done(stop)
        if isinstance(execution, Attempt):
            execution.forced.on_done(stop)

    def close(self) -> None:
        """End all children. Only an idle one gets time to exit."""
        with self._lock:
            self._closed.set()
            for member in self._members:
                if member.work is not None or not member.ready_at:
                    self._doom(member, 0.0)
                elif not member.doomed:
                    self._retire(member)

    def join(self) -> None:
        """Wait until all children have ended, after `close`."""
        until = time.monotonic() + 2 * QUIT_PATIENCE
        with self._lock:
            threads = self._threads - {threading.current_thread()}
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))

    # -- under the lock ---------------------------------------------------------------------------------------------------------

    def _grow(self) -> None:
        with self._lock:
            thread = forks.own_thread("coterie/child", self._keep_one)
            thread.start()
            self._threads.add(thread)

    def _assign(self, member: _Member, work: _Work) -> None:
        application = self._children.application
        changed = application if application is not member.application else None
        member.work, member.application, member.calls = work, application, member.calls + 1
        member.child.channel.send_soon(messages.Perform(work.execution.call, work.lease(True), work.execution.limit, changed))
        # The guard gets a deadline, so that the timeout holds even if this process is stuck.
        if (limit := work.execution.limit) < math.inf:
            member.child.kill_after(max(0.0, limit - clock.now()) + work.execution.grace + LATE)

    def _free(self, member: _Member) -> None:
        if self._queued:
            self._assign(member, self._queued.popleft())
        else:
            self._idle.append(member)

    def _doom(self, member: _Member, seconds: float) -> None:
        member.doomed = True
        member.child.kill_after(seconds)
        if member in self._idle:
            self._idle.remove(member)

    def _retire(self, member: _Member) -> None:
        self._doom(member, QUIT_PATIENCE)
        member.child.channel.send_soon(messages.Quit())

    def _count(self) -> None:
        slots = sum(1 for each in self._members if each.ready_at and (each.work is not None or not each.doomed))
        slots = min(slots, self._wanted())
        if slots != self._slots:
            self._slots = slots
            self._resized(slots)

    def _stop(self, work: _Work) -> None:
        """Pass on that a function should end, and set the deadline of its child."""
        execution = work.execution
        with self._lock:
            if work in self._queued:
                self._queued.remove(work)
                work.ended(UNSTARTED)
            for member in self._members:
                if member.work is work:
                    lost = (execution.why or "its lease has ended") if execution.lost.is_set() else ""
                    member.child.channel.send_soon(messages.Stop(execution.call.token, execution.interrupted.done or bool(lost), lost))
                    if execution.cut_off.done:
                        self._doom(member, 0.0)
                    elif lost or (isinstance(execution, Attempt) and execution.forced.done):
                        self._doom(member, execution.grace)

    def _wanted(self) -> int:
        """Return how many children may work. One that waits for a task doesn't count."""
        return self._size + sum(1 for each in self._members if each.work is not None and each.work.waits)

    def _has_surplus(self) -> bool:
        return self._size > 0 and len(self._threads) > self._wanted() and time.monotonic() > self._waited_at + LINGER

    # -- in the thread of a child -----------------------------------------------------------------------------------------------

    def _keep_one(self) -> None:
        """Run one child after the other."""
        pause = FIRST_PAUSE
        while True:
            failure = self._run_one()
            with self._lock:
                if failure is not None:
                    self._note_failure(failure)
                if failure is not None and self._queued:
                    work = self._queued.popleft()
                    work.ended(work.invocation.crashed(ChildCrashed(f"no child process can start: {failure.error}\n{failure.traceback}")))
                if self._closed.is_set() or self._has_surplus() or not (self._size or self._queued):
                    self._threads.discard(threading.current_thread())
                    return
            if failure is None:
                pause = FIRST_PAUSE
                continue
            details = f"\n{failure.traceback.rstrip()}" if pause == FIRST_PAUSE and failure.traceback else ""
            self._log.error("no child process for process=True can start: %s; trying again in %g s%s", failure.error, pause, details)
            self._closed.wait(pause)
            pause = min(2 * pause, LAST_PAUSE)

    def _note_failure(self, failure: CannotStart) -> None:
        now = time.monotonic()
        self._failing_since = min(self._failing_since, now)
        if self._has_started and now - self._failing_since >= GIVE_UP_AFTER:
            self.failure = failure.error

    def _run_one(self) -> CannotStart | None:
        """Start a child, and serve it until its end. Returns why it was of no use, if so."""
        if self._closed.is_set():
            return None
        try:
            setup = self._children.setup()
            member = _Member(Child(), setup.application)
        except Exception as error:  # noqa: BLE001
            # The start can fail in many ways, for example if the system has no memory or descriptors left.
            return CannotStart(describe(error), "")
        with self._lock:
            self._members.add(member)
            if self._closed.is_set():
                self._doom(member, 0.0)
        channel = member.child.channel
        channel.send_soon(setup)
        slow_at = time.monotonic() + SLOW_START
        while True:
            try:
                if not member.ready_at and slow_at and channel.is_silent(max(0.0, slow_at - time.monotonic())):
                    slow_at = 0.0
                    self._log.warning("the child process %d still imports the application; let no import wait for tasks", member.child.pid)
                if (message := channel.receive()) is None:
                    return self._bury(member)
                self._handle(member, message)
            except Exception as error:  # noqa: BLE001 - A function has written to the socket, or a log handler has raised.
                self._log.error("a message of the child process %d is lost: %s", member.child.pid, describe(error), exc_info=error)

    def _handle(self, member: _Member, message: Any) -> None:
        work = member.work
        answer = member.child.channel.send_soon
        match message:
            case messages.Ready():
                self._ready(member, message)
            case CannotStart():
                with self._lock:
                    member.failure = message
                    member.child.kill_after(QUIT_PATIENCE)
            case messages.Confirm() | messages.Reported() | messages.Waits() if not work or work.execution.call.token != message.token:
                if isinstance(message, messages.Confirm):  # These messages come from a thread that an earlier function has left behind.
                    answer(Lease(message.token, False, 0.0, "it has ended"))
            case messages.Began() if work:
                work.began = True
            case messages.Confirm() if work:
                answer(work.lease(not work.invocation.run._lost.verify()))
            case messages.Reported() if work:
                work.invocation.run._on_progress(message.progress)
            case messages.Waits() if work:
                self._waits(work, message.waits)
            case messages.Judge() if work:
                answer(messages.Verdict(message.token, work.execution.judge(message.own)))
            case messages.Ended() if work:
                self._ended(member, work, message)
            case messages.Began() | messages.Judge() | messages.Ended():
                raise RuntimeError(f"it has sent {type(message).__name__} without a call")
            case _:
                telemetry.deliver(message)

    def _ready(self, member: _Member, message: messages.Ready) -> None:
        limit = self._children.settings.max_memory
        with self._lock:
            if 0 < limit < message.memory and not self._warned_of_memory:
                self._warned_of_memory = True
                text = "a new child process uses %d MB, more than max_memory, so each task needs a new one; raise max_memory"
                self._log.warning(text, message.memory // 10**6)
            member.ready_at = time.monotonic()
            self.failure = ""
            self._has_started = True
            self._failing_since = math.inf
            if not member.doomed:
                self._free(member)
            self._count()

    def _waits(self, work: _Work, waits: bool) -> None:
        with self._lock:
            work.waits += 1 if waits else -1
            self._waited_at = time.monotonic()
            if self._size and len(self._threads) < self._wanted():
                self._grow()
            self._count()

    def _ended(self, member: _Member, work: _Work, message: messages.Ended) -> None:
        settings = self._children.settings
        with self._lock:
            if member.doomed:
                member.ending = message.ending
                self._retire(member)
                return
            member.work, spared = None, member.child.spare()
            if too_large := 0 < settings.max_memory < message.memory:
                text = "the child process %d is replaced, because it uses %d MB after %s"
                self._log.info(text, member.child.pid, message.memory // 10**6, str(work.execution.call))
            surplus = self._has_surplus() and not any(each.doomed for each in self._members)
            if too_large or not spared or message.last or surplus or 0 < settings.max_tasks <= member.calls:
                self._retire(member)
            else:
                self._free(member)
            self._count()
            work.ended(message.ending)

    def _bury(self, member: _Member) -> CannotStart | None:
        """Wait for the end of a child and its subprocesses, and end its call."""
        with self._lock:
            expected = member.doomed
            self._doom(member, QUIT_PATIENCE)  # The child may have closed its socket and still be running.
            self._count()
        how = f"the child process {member.child.pid} {member.child.wait()}"
        with self._lock:
            self._members.remove(member)
            work, member.work = member.work, None
            self._count()
        if work is not None:
            work.ended(member.ending or self._cut_short(member, work, how, expected))
        if expected or (work is not None and work.began and member.failure is None):
            return None
        died_unused = member.calls <= (work is not None) and time.monotonic() < member.ready_at + STABLE
        if member.failure is not None or not member.ready_at or died_unused:
            return member.failure or CannotStart(how, "")
        self._log.warning("%s while it was idle", how)
        return None

    def _cut_short(self, member: _Member, work: _Work, how: str, expected: bool) -> Ending:
        if member.failure is not None and not self._size:
            return work.invocation.crashed(ChildCrashed(f"no child process can start: {member.failure.error}"))
        if not work.began or member.failure is not None:
            return UNSTARTED
        execution = work.execution
        if expected and clock.now() < execution.limit:
            self._log.warning("%s has not stopped in time, so %s", str(execution.call), how)
            return STOPPED
        if how.endswith("SIGKILL"):
            how += ", perhaps for lack of memory"
        return work.invocation.crashed(ChildCrashed(how))

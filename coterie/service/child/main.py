"""A child's program: import the application, then call its functions.

Functions run in the main thread. A second one reads the worker's messages, so that a function learns that it should stop.
"""

from __future__ import annotations

import contextlib
import faulthandler
import io
import os
import queue
import resource
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.host_process import forks, green
from coterie.actors.runtime import clock
from coterie.sdk.calls.core import Ending
from coterie.sdk.holder import Flag, Item
from coterie.sdk.link import child_role
from coterie.service.child.loader import Loader
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import Outcome, Progress
from coterie.taskqueue.tasks import waits
from coterie.taskqueue.tasks.children import messages
from coterie.taskqueue.tasks.children.channel import Channel
from coterie.taskqueue.tasks.children.messages import Confirm, Judge, Lease, Perform, Stop, Verdict
from coterie.taskqueue.tasks.children.telemetry import Forwarding
from coterie.taskqueue.tasks.invocation import Invocation
from coterie.transport.logs import Log

REPORT_INTERVAL: Final = 0.05  # least seconds between two reports of progress

Answer = TypeVar("Answer", Lease, Verdict)


def main(descriptor: int) -> None:
    """Serve the worker behind a socket."""
    os.set_inheritable(descriptor, False)
    channel = Channel(socket.socket(fileno=descriptor))
    forks.reset_after_fork(channel.close)  # a fork of a function must not write between our messages
    with contextlib.suppress(AttributeError, OSError, RuntimeError, ValueError):  # there is no standard error
        faulthandler.enable()  # the line of a crash is in no other message
    if not isinstance(setup := channel.receive(), messages.Setup):
        return
    sys.argv[:] = setup.argv
    sys.setrecursionlimit(setup.recursion_limit)
    sys.set_int_max_str_digits(setup.max_str_digits)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a kill would lose the buffer, and with it the last words of the function
    child_role.become_child(setup.cluster, setup.node)
    try:
        forwarding, loader = Forwarding(setup.observers, channel.send), Loader()
        loader.load(setup.application)
        channel.adapt()
        forwarding.complete()
    except BaseException as error:  # noqa: BLE001 - this is application code
        channel.send(messages.CannotStart(describe(error), traceback.format_exc()))
        return
    _Child(channel, loader, forwarding, setup.node.node_id).serve(_resident_bytes if setup.measures else lambda: 0)


class _Current:
    """The execution of the worker, as this process knows it."""

    def __init__(self, message: Perform) -> None:
        self.message, self.token = message, message.call.token
        self.item = Item(Owned(message.call.kind, message.call.id, ""), 1.0, clock.now, Flag())
        self.item.lease.until = message.lease.until
        self.item.limit = message.limit
        self.invocation: Invocation | None = None
        self.stop: Stop | None = None
        self.progress: Progress | None = None  # not sent yet
        self.reported_at = -REPORT_INTERVAL

    def pass_on_stop(self) -> None:
        """Both threads call this, after setting `stop` or `invocation`."""
        if (stop := self.stop) is not None and (invocation := self.invocation) is not None:
            if stop.lost:
                self.item.why = stop.lost
                self.item.lost.set()
            invocation.run._cancel() if stop.interrupted else invocation.run.stopping.set()


class _Child:
    def __init__(self, channel: Channel, loader: Loader, forwarding: Forwarding, node: str) -> None:
        self._channel, self._loader, self._forwarding = channel, loader, forwarding
        self._logs = {kind: Log(f"coterie.{node}.{kind}s", node, f"{kind}s") for kind in ("job", "task")}
        self._calls: queue.SimpleQueue[_Current | None] = green.new_queue()
        self._answers: queue.SimpleQueue[Lease | Verdict] = green.new_queue()
        self._asking, self._reporting = threading.Lock(), threading.Lock()
        self._current: _Current | None = None
        self._last = False
        self._pid = os.getpid()
        self._guard = os.getppid()

    def serve(self, memory: Callable[[], int]) -> None:
        signal.signal(signal.SIGTERM, self._terminated)
        forks.reset_after_fork(lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))  # `multiprocessing` relies on that
        if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # a service manager may signal all processes, and the worker continues
            signal.signal(signal.SIGHUP, lambda *_: None)
            forks.reset_after_fork(lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL))
        forks.own_thread("coterie/worker", self._read).start()
        self._channel.send(messages.Ready(memory()))
        while not self._last and (current := self._calls.get()) is not None:
            self._channel.send(messages.Began())
            ending = self._perform(current)
            if os.getpid() != self._pid:  # the function has forked, and returned twice
                os._exit(0)
            self._send_progress(current)
            self._forwarding.after_call()
            self._channel.send(messages.Ended(ending, memory(), self._last))

    def _terminated(self, *_: object) -> None:
        """Exit after the current function.

        So it keeps its grace if a whole service is signalled.
        """
        self._last = True
        self._calls.put(None)

    def _perform(self, current: _Current) -> Ending:
        call, application = current.message.call, current.message.application
        if application is not None:
            try:
                self._loader.load(application)
            except BaseException as error:  # noqa: BLE001 - this is application code
                self._channel.send(messages.CannotStart(describe(error), traceback.format_exc()))
                raise SystemExit(1) from None
        definition = self._loader.definitions[call.kind, call.name]
        if isinstance(definition, InvalidRequest):
            self._logs[call.kind].error("%s failed: %s", str(call), definition)
            return Ending(Outcome.RAISED, error=describe(definition))
        confirm = partial(self._confirm, current)
        invocation = Invocation(definition, call, current.item, confirm, partial(self._judge, current), self._logs[call.kind])
        invocation.run._on_progress = partial(self._report, current)
        invocation.run._on_wait = lambda name: self._channel.send(messages.Waits(current.token, bool(name)))
        waits.IN_CHILD[:] = [invocation.run]
        current.invocation = invocation
        current.pass_on_stop()
        return invocation.perform(self._loader.functions.loop)

    def _read(self) -> None:
        while (message := self._channel.receive()) is not None:
            if isinstance(message, Perform):
                self._current = _Current(message)
                self._calls.put(self._current)
            elif isinstance(message, (Lease, Verdict)):
                self._answers.put(message)
            elif not isinstance(message, Stop):
                self._calls.put(None)
            elif (current := self._current) is not None and current.token == message.token:
                current.stop = message
                current.pass_on_stop()
        # The worker has ended. Our guard ends the subprocesses and frees their shared memory, unless it was killed too.
        (os.kill if os.getppid() == self._guard else os.killpg)(self._pid, signal.SIGKILL)

    # -- in any thread of the function ------------------------------------------------------------------------------------------

    def _ask(self, question: Confirm | Judge, kind: type[Answer]) -> Answer:
        with self._asking:
            self._channel.send(question)
            while not isinstance(answer := self._answers.get(), kind) or answer.token != question.token:
                pass  # an exception of a signal handler has interrupted an earlier question
        return answer

    def _judge(self, current: _Current, own: Ending) -> Ending | None:
        return self._ask(Judge(current.token, own), Verdict).ending

    def _confirm(self, current: _Current, item: Item) -> bool:
        if os.getpid() != self._pid:
            return False
        lease = self._ask(Confirm(current.token), Lease)
        item.lease.until, item.why = lease.until, item.why or lease.why
        return lease.held

    def _report(self, current: _Current, progress: Progress) -> None:
        """Send progress now, or at the end of `REPORT_INTERVAL`."""
        with self._reporting:
            waiting, current.progress = current.progress, progress
        if waiting is None:
            if (pause := current.reported_at + REPORT_INTERVAL - time.monotonic()) <= 0:
                self._send_progress(current)
            else:
                forks.own_thread("coterie/progress", partial(self._send_progress, current, pause)).start()

    def _send_progress(self, current: _Current, pause: float = 0.0) -> None:
        if pause:
            time.sleep(pause)
        with self._reporting:
            progress, current.progress, current.reported_at = current.progress, None, time.monotonic()
            if progress is not None:
                self._channel.send(messages.Reported(current.token, progress))


def _resident_bytes() -> int:
    """Return the memory of this process. Without /proc, that is its peak."""
    with contextlib.suppress(OSError), Path("/proc/self/statm").open("rb", buffering=0) as file:
        return int(file.read(256).split()[1]) * resource.getpagesize()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)

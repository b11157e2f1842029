"""Sends several commands as one request, because requests are expensive.

`Batch` is the core, and gives each command its own outcome. The other classes only decide when to send one: for threads (`Combiner`), for
an event loop (`Batcher`), and for an actor (`Outbox`).
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import pykka

from coterie.actors.errors import Indeterminate, SessionExpired, VersionMismatch
from coterie.actors.host_process import forks, green
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture
from coterie.sdk.link import Link, reserve
from coterie.state.codec import encode
from coterie.state.commands import Command
from coterie.state.messages import MAX_BATCH, MAX_BATCH_BYTES, StateCommand, outcomes_of, request_encoded
from coterie.state.work_origin import is_of_record
from coterie.transport.interruptions import is_interruption

if TYPE_CHECKING:
    import asyncio

    from coterie.sdk.holder import HolderPorts

LINGER: Final = 0.5  # The commands of tasks wait up to this many seconds for an earlier request, so that they can share the next request.
GATHER: Final = 0.001  # After this many seconds without a new task, a request stops waiting for the threads of the previous request.
MOST_GATHERS: Final = 8  # A request waits for `GATHER` at most this many times.

Encoded = tuple[str, bytes]  # `codec.encode` returns this pair.
Outcome = bytes | BaseException  # An outcome is the encoded result of a command, or its error.
Then = Callable[[Outcome], object]


class Batch[Waiter]:
    """The commands of one request, each with what waits for its outcome.

    Args:
        timeout: Seconds for the request. None: `Config.request_timeout`.

    Attributes:
        of_record: Whether topic functions send all its commands. See `reserve`.
    """

    def __init__(self, timeout: float | None = None, of_record: bool = False) -> None:
        self.of_record = of_record
        self.timeout, self.full, self._size = timeout, False, 0
        self.commands: list[Encoded] = []
        self.sent: StateCommand | None = None
        self._waiters: list[Waiter] = []

    def add(self, command: Encoded, waiter: Waiter) -> None:
        self.commands.append(command)
        self._waiters.append(waiter)
        self._size += len(command[1])
        self.full = len(self.commands) == MAX_BATCH or self._size > MAX_BATCH_BYTES

    def send(
        self, node: Callable[[], Link], answered: Callable[[LightFuture], object], *, continues: bool = False, waits: bool = False
    ) -> None:
        """Send the request. `answered` gets its future once, even if sending fails.

        Args:
            waits: This thread writes the request and reads the answer, which saves two thread switches. It can't be `of_record`.
        """
        answer = LightFuture()
        answer.on_done(partial(answered, answer))
        try:
            message = self.sent = request_encoded(self.commands, self.timeout)
            message.continues = continues
            if waits:
                answer.set(node().ask(message))
            else:
                reserve.submit(node(), message, self.of_record).pass_to(answer)
        except BaseException as error:
            if not is_interruption(error):
                answer.fail(error)
                return
            if not answer.done:  # The interruption is meant for this thread alone, so the other waiters get an error instead.
                answer.fail(interrupted())
            raise

    def outcomes(self, answer: LightFuture) -> Iterator[tuple[Waiter, Outcome]]:
        return zip(self._waiters, outcomes_of(answer, len(self._waiters)), strict=True)


def interrupted() -> Indeterminate:
    return Indeterminate("the thread that sent the task was interrupted: the task may or may not run")


def _may_be_interrupted() -> bool:
    """Return whether a signal or gevent may raise an error in this thread."""
    return threading.current_thread() is threading.main_thread() or bool(green.patcher())


class _Gathering:
    """The wait of `Combiner._send_soon` for `count` commands."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.bell = green.Bell()  # It ends the wait, after another thread has sent the commands.
        self.unsent = [True]

    def claim(self) -> bool:
        """Return True to exactly one thread, which must send the commands."""
        try:
            return self.unsent.pop()
        except IndexError:
            return False


class Combiner:
    """Collects the tasks of threads while a request is under way, for up to `LINGER`.

    It uses no lock, so a signal handler may enqueue too. A race only costs an additional request.
    """

    def __init__(self, node: Callable[[], Link]) -> None:
        self._node = node
        self._reset()

    def _reset(self) -> None:
        self._waiting: deque[tuple[Encoded, LightFuture[Outcome]]] = deque()
        self._busy, self._forks = False, forks.count
        # This holds the number of threads that may enqueue again, and the time until which the first of them waits for the others.
        self._expected = 0, -math.inf
        self._gathering: _Gathering | None = None

    def apply(self, command: Command) -> Outcome:
        """Return a command's encoded result. Errors are returned or raised."""
        encoded = encode(command)
        forks.notice()
        # A forked child starts empty, because the parent sends the commands that its threads have left here.
        if self._forks != forks.count:
            self._reset()
        is_first = not self._busy
        expected, expected_until = self._expected
        if is_first and time.monotonic() >= expected_until:
            try:
                self._busy = True
                answer: bytes = reserve.ask(self._node(), request_encoded([encoded], None)).result
                return answer
            finally:
                self._send_waiting()
        reply: LightFuture[Outcome] = LightFuture()
        self._waiting.append((encoded, reply))
        if is_first:
            self._send_soon(expected)
        elif (gathering := self._gathering) is not None and len(self._waiting) >= gathering.count and gathering.claim():
            try:
                self._send_waiting(waits=not _may_be_interrupted())  # An interruption of the wait would fail the other threads' tasks.
            finally:
                gathering.bell.ring()
        try:  # If nothing is busy, the earlier request ended before it could see this command.
            outcome = reply.get(timeout=LINGER if self._busy else 0)
        except pykka.Timeout:
            self._send_waiting()
            outcome = reply.get()
        if isinstance(outcome, BaseException) and may_use_reserve(outcome) and is_of_record():  # New work can't join this repeat.
            outcome = reserve.ask(self._node(), request_encoded([encoded], None)).result
        return outcome

    def _send_waiting(self, waits: bool = False) -> None:
        self._busy = False
        while self._waiting:
            batch: Batch[LightFuture[Outcome]] = Batch()
            with contextlib.suppress(IndexError):  # The queue may run empty.
                while not batch.full:
                    batch.add(*self._waiting.popleft())
            if batch.commands:
                self._busy = True
                is_last = waits and not self._waiting
                batch.send(self._node, partial(self._answered, batch), waits=is_last)
                if is_last:  # `_answered` has decided about the commands that came meanwhile.
                    return

    def _answered(self, batch: Batch[LightFuture[Outcome]], answer: LightFuture) -> None:
        expected = min(len(self._waiting) + len(batch.commands), MAX_BATCH)
        gathers = len(batch.commands) > 1 and answer.error is None
        if gathers:
            self._expected = expected, time.monotonic() + MOST_GATHERS * GATHER
            self._busy = False  # The flag is cleared before `_waiting` is read, so that a later command sees the cleared flag.
        has_waiting = bool(self._waiting)
        if has_waiting:
            self._busy = True
        for reply, outcome in batch.outcomes(answer):
            reply.set(outcome)
        if gathers and not has_waiting:  # The first thread that comes back calls `_send_soon`.
            return
        if gathers:
            with contextlib.suppress(RuntimeError):  # The system may refuse to create a thread.
                forks.own_thread("coterie/enqueue", partial(self._send_soon, expected)).start()
                return
        self._send_waiting()

    def _send_soon(self, expected: int) -> None:
        """Let the threads that have just got their answers join the next request.

        Otherwise threads that enqueue in a loop would form two groups, which take turns.
        The last thread that comes back sends the request. Since a thread may never come back, it also leaves when tasks stop arriving.
        """
        gathering = _Gathering(expected)
        try:
            self._busy = True
            self._expected = 0, -math.inf
            self._gathering = gathering
            before = -1
            for _ in range(MOST_GATHERS):
                count = len(self._waiting)
                if not gathering.unsent or count >= expected or count == before:
                    break
                before = count
                gathering.bell.wait(GATHER)
        finally:  # The commands must be sent even if a signal interrupts the caller's thread.
            if gathering.claim():
                self._send_waiting()


class Batcher:
    """Collects commands until the next iteration of their event loop."""

    def __init__(self, node: Callable[[], Link]) -> None:
        self._node = node
        self._open: dict[asyncio.AbstractEventLoop, Batch[asyncio.Future[bytes]]] = {}

    def apply(self, command: Command, timeout: float | None) -> asyncio.Future[bytes]:
        """Return the future of a command's encoded result.

        It gets the errors of `StateCommand`. If the caller is cancelled, the command may still take effect.
        """
        import asyncio  # The import is local, so that a service without coroutines never loads asyncio.

        encoded, loop = encode(command), asyncio.get_running_loop()
        batch, result = self._open.get(loop), loop.create_future()
        of_record = is_of_record()
        if batch is None or batch.full or batch.timeout != timeout or batch.of_record != of_record:
            batch = self._open[loop] = Batch(timeout, of_record)
            loop.call_soon(self._send, loop, batch, time.monotonic())
        batch.add(encoded, result)
        return result

    def _send(self, loop: asyncio.AbstractEventLoop, batch: Batch[asyncio.Future[bytes]], began: float) -> None:
        def wake_loop(answer: LightFuture) -> None:
            with contextlib.suppress(RuntimeError):  # The loop may be closed.
                loop.call_soon_threadsafe(self._answered, loop, batch, began, answer)

        if self._open.get(loop) is batch:
            del self._open[loop]
        batch.send(self._node, wake_loop)

    def _answered(self, loop: asyncio.AbstractEventLoop, batch: Batch[asyncio.Future[bytes]], began: float, answer: LightFuture) -> None:
        for command, (result, outcome) in zip(batch.commands, batch.outcomes(answer), strict=True):
            if result.done():  # The command's caller was cancelled.
                continue
            if not isinstance(outcome, BaseException):
                result.set_result(outcome)
            # The command was not applied (see `StateBatch`), so it is sent again on its own.
            elif isinstance(outcome, (SessionExpired, VersionMismatch)) and len(batch.commands) > 1:
                now = time.monotonic()
                left = None if batch.timeout is None else max(0.001, began + batch.timeout - now)
                alone: Batch[asyncio.Future[bytes]] = Batch(left, batch.of_record)
                alone.add(command, result)
                self._send(loop, alone, now)
            else:
                result.set_exception(outcome)


class Outbox:
    """Collects the commands of an actor until `flush`. See `Batch` for `timeout`.

    Args:
        frees, continues: See `StateCommand`.
    """

    def __init__(self, ports: HolderPorts, timeout: float | None = None, *, frees: bool = False, continues: bool = False) -> None:
        self._ports = ports
        self._frees = frees
        self._continues = continues
        self._batch: Batch[Then] = Batch(timeout)
        self._unanswered, self._sent_at = 0, 0.0

    def add(self, command: Command, then: Then) -> None:
        self._batch.add(encode(command), then)
        if self._batch.full:
            self.flush()

    def flush(self) -> None:
        if self._batch.commands:
            batch, self._batch = self._batch, Batch(self._batch.timeout)
            self._unanswered, self._sent_at = self._unanswered + 1, self._ports.now()
            message = request_encoded(batch.commands, batch.timeout)
            message.frees = self._frees
            message.continues = self._continues
            self._ports.when_done(self._ports.ask(message), partial(self._answered, batch))

    def flush_when_idle(self) -> float:
        """Like `flush`, unless a recent request is unanswered.

        Returns when to call it again at the latest.
        """
        if self._batch.commands and self._unanswered and self._ports.now() < self._sent_at + LINGER:
            return self._sent_at + LINGER
        self.flush()
        return math.inf

    def _answered(self, batch: Batch[Then], answer: LightFuture) -> None:
        self._unanswered -= 1
        for then, outcome in batch.outcomes(answer):
            then(outcome)

"""Sends several commands as one request, because requests are expensive.

`Batch` is the core, and gives each command its own outcome. The other classes only decide when to send one: for threads (`Combiner`), for
an event loop (`Batcher`), and for an actor (`Outbox`).
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import pykka

from coterie.actors.errors import Indeterminate, SessionExpired, VersionMismatch
from coterie.actors.runtime import LightFuture, forks
from coterie.actors.service.link import Link
from coterie.actors.state.commands import Command, encode
from coterie.actors.state.messages import MAX_BATCH, MAX_BATCH_BYTES, AppliedBatch, outcomes_of, request_encoded

if TYPE_CHECKING:
    import asyncio

    from coterie.actors.service.holder import HolderPorts

LINGER: Final = 0.5  # seconds for which commands of tasks wait for an earlier request, to share the next one
GATHER: Final = 0.001  # seconds between the answer to several threads and the next request

Encoded = tuple[str, bytes]  # the result of `commands.encode`
Outcome = bytes | BaseException  # the encoded result of a command, or its error
Then = Callable[[Outcome], object]


class Batch:
    """The commands of one request.

    Args:
        timeout: Seconds for the request. None: `Config.request_timeout`.
    """

    def __init__(self, timeout: float | None = None) -> None:
        self.timeout, self.full, self._size = timeout, False, 0
        self.commands: list[Encoded] = []
        self._thens: list[Then] = []

    def add(self, command: Encoded, then: Then) -> None:
        self.commands.append(command)
        self._thens.append(then)
        self._size += len(command[1])
        self.full = len(self.commands) == MAX_BATCH or self._size > MAX_BATCH_BYTES

    def send(self, node: Callable[[], Link], answered: Callable[[LightFuture], object]) -> None:
        """Send the request. `answered` gets its future once, even if sending fails."""
        answer = LightFuture()
        answer.on_done(partial(answered, answer))
        try:
            node().ask(request_encoded(self.commands, self.timeout), block=False).pass_to(answer)
        except Exception as error:  # noqa: BLE001 - the callers get it
            answer.fail(error)
        except BaseException:  # from a signal handler, and meant for this thread alone
            if not answer.done:
                answer.fail(interrupted())
            raise

    def distribute(self, answer: LightFuture) -> None:
        """Pass each command's outcome to its `then`."""
        for then, outcome in zip(self._thens, outcomes_of(answer, len(self._thens)), strict=True):
            then(outcome)


def interrupted() -> Indeterminate:
    return Indeterminate("the thread that sent the task was interrupted: the task may or may not run")


class Combiner:
    """Collects the tasks of threads while a request is under way, for up to `LINGER`.

    It uses no lock, so a signal handler may enqueue too. A race only costs an additional request.
    """

    def __init__(self, node: Callable[[], Link]) -> None:
        self._node = node
        self._reset()

    def _reset(self) -> None:
        self._waiting: deque[tuple[Encoded, Then]] = deque()
        self._busy, self._forks = False, forks.count

    def apply(self, command: Command) -> Outcome:
        """Return a command's encoded result. Errors are returned or raised."""
        encoded = encode(command)
        forks.notice()
        if self._forks != forks.count:  # the parent sends what its threads have left here
            self._reset()
        if not self._busy:
            try:
                self._busy = True
                return cast(AppliedBatch, self._node().ask(request_encoded([encoded], None))).outcomes[0]
            finally:
                self._send_waiting()
        reply: LightFuture[Outcome] = LightFuture()
        self._waiting.append((encoded, reply.set))
        if self._busy:  # otherwise that request has ended before it could see this command
            with contextlib.suppress(pykka.Timeout):
                reply.get(timeout=LINGER)
        if not reply.done:
            self._send_waiting()
        return reply.get()

    def _send_waiting(self) -> None:
        self._busy = False
        while self._waiting:
            batch = Batch()
            with contextlib.suppress(IndexError):  # none is left
                while not batch.full:
                    batch.add(*self._waiting.popleft())
            if batch.commands:
                self._busy = True
                batch.send(self._node, partial(self._answered, batch))

    def _answered(self, batch: Batch, answer: LightFuture) -> None:
        batch.distribute(answer)
        if len(batch.commands) > 1 and answer.error is None:
            with contextlib.suppress(RuntimeError):  # the system refused to create a thread
                forks.own_thread("coterie/enqueue", self._send_soon).start()
                return
        self._send_waiting()

    def _send_soon(self) -> None:
        """Let the threads that have just got their answers join the next request.

        Otherwise threads that enqueue in a loop would form two groups, which take turns.
        """
        time.sleep(GATHER)
        self._send_waiting()


class Batcher:
    """Collects commands until the next iteration of their event loop."""

    def __init__(self, node: Callable[[], Link]) -> None:
        self._node = node
        self._open: dict[asyncio.AbstractEventLoop, Batch] = {}

    async def apply(self, command: Command, timeout: float | None) -> bytes:
        """Return a command's encoded result, or raise the errors of `StateCommand`.

        If the caller is cancelled, the command may still take effect.
        """
        import asyncio  # a service without coroutines never imports it

        encoded, loop, began = encode(command), asyncio.get_running_loop(), time.monotonic()
        batch = self._open.get(loop)
        if batch is None or batch.full or batch.timeout != timeout:
            batch = self._open[loop] = Batch(timeout)
            loop.call_soon(self._send, loop, batch)
        while True:
            result: asyncio.Future[Outcome] = loop.create_future()
            batch.add(encoded, partial(_resolve, result))
            outcome = await result
            if not isinstance(outcome, BaseException):
                return outcome
            if len(batch.commands) == 1 or not isinstance(outcome, (SessionExpired, VersionMismatch)):
                raise outcome
            batch = Batch(None if timeout is None else max(0.001, began + timeout - time.monotonic()))  # not applied; see `StateBatch`
            loop.call_soon(self._send, loop, batch)

    def _send(self, loop: asyncio.AbstractEventLoop, batch: Batch) -> None:
        def answered(answer: LightFuture) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(batch.distribute, answer)

        if self._open.get(loop) is batch:
            del self._open[loop]
        batch.send(self._node, answered)


def _resolve(result: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not result.done():  # otherwise its caller was cancelled
        result.set_result(outcome)


class Outbox:
    """Collects the commands of an actor until `flush`. See `Batch` for `timeout`."""

    def __init__(self, ports: HolderPorts, timeout: float | None = None) -> None:
        self._ports, self._batch = ports, Batch(timeout)
        self._unanswered, self._sent_at = 0, 0.0

    def add(self, command: Command, then: Then) -> None:
        self._batch.add(encode(command), then)
        if self._batch.full:
            self.flush()

    def flush(self) -> None:
        if self._batch.commands:
            batch, self._batch = self._batch, Batch(self._batch.timeout)
            self._unanswered, self._sent_at = self._unanswered + 1, self._ports.now()
            self._ports.when_done(self._ports.ask(request_encoded(batch.commands, batch.timeout)), partial(self._answered, batch))

    def flush_when_idle(self) -> float:
        """Like `flush`, unless a recent request is unanswered.

        Returns when to call it again at the latest.
        """
        if self._batch.commands and self._unanswered and self._ports.now() < self._sent_at + LINGER:
            return self._sent_at + LINGER
        self.flush()
        return math.inf

    def _answered(self, batch: Batch, answer: LightFuture) -> None:
        self._unanswered -= 1
        batch.distribute(answer)

"""Sends the tasks that threads enqueue at the same time as one request.

A request and its log entry cost several times as much as a task in them. A thread that finds no request under way sends its own at once.
This uses no lock, so a signal handler may enqueue too. A race only costs an additional request.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import pykka

from coterie.actors.errors import Indeterminate
from coterie.actors.runtime import LightFuture, forks
from coterie.actors.service.outbox import LINGER, Outcome
from coterie.actors.state.commands import Command, encode
from coterie.actors.state.messages import MAX_BATCH, MAX_BATCH_BYTES, outcomes_of, request_encoded

GATHER: Final = 0.001  # seconds between the answer to several threads and the next request


class Combiner:
    """Collects commands while a request is under way, for up to `LINGER`.

    Args:
        node: Returns the reference of the node.
    """

    def __init__(self, node: Callable[[], Any]) -> None:
        self._node = node
        self._reset()

    def _reset(self) -> None:
        self._waiting: deque[tuple[tuple[str, bytes], LightFuture]] = deque()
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
                outcome: Outcome = self._node().ask(request_encoded([encoded], None)).outcomes[0]
                return outcome
            finally:
                self._send_waiting()
        reply = LightFuture()
        self._waiting.append((encoded, reply))
        if self._busy:  # otherwise that request has ended before it could see this command
            with contextlib.suppress(pykka.Timeout):
                reply.get(timeout=LINGER)
        if not reply.done:
            self._send_waiting()
        return cast(Outcome, reply.get())

    def _send_waiting(self) -> None:
        self._busy = False
        while self._waiting:
            commands, replies, size = list[tuple[str, bytes]](), [], 0
            with contextlib.suppress(IndexError):  # none is left
                while len(commands) < MAX_BATCH and size <= MAX_BATCH_BYTES:
                    encoded, reply = self._waiting.popleft()
                    commands.append(encoded)
                    replies.append(reply)
                    size += len(encoded[1])
            if commands:
                self._send(commands, replies)

    def _send(self, commands: list[tuple[str, bytes]], replies: list[LightFuture]) -> None:
        self._busy = True
        answer = LightFuture()
        answer.on_done(partial(self._answered, replies, answer))
        try:
            self._node().ask(request_encoded(commands, None), block=False).pass_to(answer)
        except Exception as error:  # noqa: BLE001 - the callers get it
            answer.fail(error)
        except BaseException:  # from a signal handler, and meant for this thread alone
            if not answer.done:
                answer.fail(Indeterminate("the thread that sent the task was interrupted: the task may or may not run"))
            raise

    def _answered(self, replies: list[LightFuture], answer: LightFuture) -> None:
        for reply, outcome in zip(replies, outcomes_of(answer, len(replies)), strict=True):
            reply.set(outcome)
        if len(replies) > 1 and answer.error is None:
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

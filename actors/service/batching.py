"""Sends the changes or tasks of one event loop iteration as one request.

A request costs more time than the change in it. Each change still has its own revision, result and error.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs

from coterie.actors.errors import SessionExpired, VersionMismatch
from coterie.actors.runtime import LightFuture
from coterie.actors.state.commands import Command, encode
from coterie.actors.state.messages import MAX_BATCH, MAX_BATCH_BYTES, outcomes_of, request_encoded


@attrs.define(eq=False)
class _Batch:
    loop: asyncio.AbstractEventLoop
    timeout: float | None
    commands: list[tuple[str, bytes]] = attrs.field(factory=list)  # `op` and `data`
    results: list[asyncio.Future[bytes]] = attrs.field(factory=list)
    size: int = 0
    began: float = attrs.field(factory=time.monotonic)

    @property
    def time_left(self) -> float | None:
        return None if self.timeout is None else max(0.001, self.began + self.timeout - time.monotonic())


class Batcher:
    """Collects commands until the next iteration of their event loop.

    Args:
        node: Returns the reference of the node.
    """

    def __init__(self, node: Callable[[], Any]) -> None:
        self._node = node
        self._open: dict[asyncio.AbstractEventLoop, _Batch] = {}

    def apply(self, command: Command, timeout: float | None) -> asyncio.Future[bytes]:
        """Return the future of a command's encoded result.

        It gets the errors of `StateCommand`. If the caller is cancelled, the command may still take effect.
        """
        encoded, loop = encode(command), asyncio.get_running_loop()
        batch, result = self._open.get(loop), loop.create_future()
        if batch is None or len(batch.commands) == MAX_BATCH or batch.size > MAX_BATCH_BYTES or batch.timeout != timeout:
            batch = self._open[loop] = _Batch(loop, timeout)
            loop.call_soon(self._send, batch)
        batch.commands.append(encoded)
        batch.results.append(result)
        batch.size += len(encoded[1])
        return result

    def _send(self, batch: _Batch) -> None:
        if self._open.get(batch.loop) is batch:
            del self._open[batch.loop]
        try:
            answer: LightFuture = self._node().ask(request_encoded(batch.commands, batch.timeout), block=False)
        except Exception as error:  # noqa: BLE001 - the callers get it
            answer = LightFuture()
            answer.fail(error)
        answer.on_done(partial(self._wake_loop, batch, answer))

    def _wake_loop(self, batch: _Batch, answer: LightFuture) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            batch.loop.call_soon_threadsafe(self._answer, batch, answer)

    def _answer(self, batch: _Batch, answer: LightFuture) -> None:
        alone = len(batch.commands) == 1
        outcomes = outcomes_of(answer, len(batch.commands))
        for command, result, outcome in zip(batch.commands, batch.results, outcomes, strict=True):
            if result.done():  # its caller was cancelled
                continue
            if not isinstance(outcome, BaseException):
                result.set_result(outcome)
            elif isinstance(outcome, (SessionExpired, VersionMismatch)) and not alone:  # not applied; see `StateBatch`
                self._send(_Batch(batch.loop, batch.time_left, [command], [result]))
            else:
                result.set_exception(outcome)

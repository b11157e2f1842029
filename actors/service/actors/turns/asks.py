"""An ask or a step of a call, and the reads that bring the answers. Pure code."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs

from coterie.actors.errors import AlreadyApplied, Deadlock, InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.encoding.failures import error_of
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import (
    CHANGED,
    DEADLOCK,
    DEADLOCK_AFTER_SENDING,
    MAX_MAIL,
    NO_OUTCOME,
    REFUSED,
    Ask,
    Output,
    Step,
    decode_outcomes,
    label_in,
)
from coterie.actors.state.messages import StateRead
from coterie.proto.packing import pack

if TYPE_CHECKING:
    import asyncio

READ_WAIT: Final = 5.0  # seconds that a read waits in the node
RETRY_PAUSE: Final = 0.2  # seconds before the next attempt after the cluster could not answer
RUN: Final = Output("ask", "", b"")  # the outcome of a step's beginning, if the step has no result yet


class Aborted(BaseException):
    """Ends a call that neither succeeds nor fails. The next turn repeats its message."""


class Abandoned(Aborted):
    """Ends a call that waits, because its turn is over or its process is stopping."""


@attrs.define(eq=False)
class Asked:
    """An ask for which a call waits, or the beginning or the result of a step.

    Attributes:
        step: The name of a step, whose `ask` has only an id and a place. "": it is an ask.
        meaning: Recognizes the arguments of an ask after a deploy.
        blocks: False if the call is a coroutine.
        reply: Gets the callee's `Output`, or the error to raise.
        give_up: Ends the wait with this error, unless it has ended. Any thread may call it.
        end_step: Calls `Waits.end_step`, likewise.
        woken, seen: A coroutine awaits the first, and then calls the second.
        answered: Takes the cluster's answer. None once the call needs none.
    """

    ask: Ask
    step: str = ""
    meaning: bytes = b""
    blocks: bool = attrs.field(default=True, kw_only=True)
    reply: LightFuture[Output] = attrs.field(factory=LightFuture)
    give_up: Callable[[BaseException], object] = lambda error: None
    end_step: Callable[[Asked, Output | None], object] = lambda asked, result: None
    woken: asyncio.Future[None] | None = None
    seen: Callable[[], object] = lambda: None
    answered: Callable[[Output], object] | None = None

    def as_step(self) -> Step:
        return Step(self.ask.id, self.ask.topic, self.ask.seq, self.step)

    def arrival(self) -> Callable[[], Awaitable[None]]:
        """Return how a coroutine waits. Call it first, so that tasks wake in order."""
        from coterie.actors.runtime.wakeups import waker

        self.blocks = False
        self.woken, wake = waker()
        self.reply.on_done(wake)
        return partial(self._wait, self.woken)

    async def _wait(self, woken: Awaitable[None]) -> None:
        await woken
        self.seen()

    def resolve(self, outcome: Output | BaseException) -> None:
        if isinstance(outcome, Output) and outcome.kind == "error":
            outcome = _error_for(self.ask, outcome)
        self.reply.fail(outcome) if isinstance(outcome, BaseException) else self.reply.set(outcome)


class Answers:
    """Reads the answers to the stored asks of one actor. Call `flush` at `wake_at`."""

    def __init__(self, actor: str, ports: HolderPorts) -> None:
        self._actor = actor
        self._ports = ports
        self._new: list[tuple[str, Asked]] = []  # with the key of the caller
        self._failed: deque[tuple[float, list[tuple[str, Asked]]]] = deque()  # to repeat at these times

    @property
    def wake_at(self) -> float:
        return -math.inf if self._new else self._failed[0][0] if self._failed else math.inf

    def expect(self, key: str, asked: Asked) -> None:
        self._new.append((key, asked))

    def flush(self) -> None:
        while self._failed and self._failed[0][0] <= self._ports.now():
            self._new += self._failed.popleft()[1]
        if not self._new:
            return
        new = [each for each in self._new if each[1].answered is not None]
        self._new = []
        for start in range(0, len(new), MAX_MAIL):
            part = new[start : start + MAX_MAIL]
            query = pack((self._actor, [(key, asked.ask.id, asked.ask.digest) for key, asked in part], READ_WAIT))
            self._ports.when_done(self._ports.ask(StateRead("answers", query, 2 * READ_WAIT, "local")), partial(self._read, part))

    def _read(self, part: list[tuple[str, Asked]], read: LightFuture) -> None:
        if read.error is not None:
            self._failed.append((self._ports.now() + RETRY_PAUSE, part))
            return
        answers = decode_outcomes(read.get())
        for key, asked in part:
            if (answer := answers.get(asked.ask.id)) is None:
                self.expect(key, asked)
            elif asked.answered is not None:
                asked.answered(answer)


def _error_for(ask: Ask, answer: Output) -> BaseException:
    text = answer.data.decode(errors="replace")
    if answer.target == DEADLOCK:
        return Deadlock(f"{text}. This deadlock is avoided, and nothing was sent; let one of them use tell")
    if answer.target == DEADLOCK_AFTER_SENDING:
        return Deadlock(
            f"{text}. This deadlock is avoided, but the message was sent earlier, and will be handled; let one use tell", sent=True
        )
    if answer.target == REFUSED:
        return InvalidRequest(text)
    if answer.target == CHANGED:
        return InvalidRequest(
            f"this message runs again, and asks the actor {ask.actor!r} for {label_in(ask.mail.headers) or 'a value'} with other arguments than before, "
            "so nothing was sent; make the earlier asks first, with their arguments: loop over sorted(…) in place of a set, "
            "and take ids from self.node.uuid and other changing values from a step"
        )
    if answer.target == NO_OUTCOME:
        return AlreadyApplied(
            f"the actor {ask.actor!r} has handled a message with this message_id, but there is no reply: "
            "it was first sent with tell, or the reply has expired"
        )
    return error_of(ask.actor, answer)

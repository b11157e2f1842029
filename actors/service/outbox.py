"""Sends the commands of one actor to its node, in batches."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coterie.actors.runtime import LightFuture
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.commands import Command, encode
from coterie.actors.state.messages import MAX_BATCH, MAX_BATCH_BYTES, outcomes_of, request_encoded

LINGER: Final = 0.5  # seconds for which commands of tasks wait for an earlier request, to share the next one

Outcome = bytes | BaseException  # the encoded result of a command, or its error
Then = Callable[[Outcome], object]


class Outbox:
    """Collects commands until `flush`. Each one gets its own outcome.

    Args:
        timeout: Seconds for each request. None: `Config.request_timeout`.
    """

    def __init__(self, ports: HolderPorts, timeout: float | None = None) -> None:
        self._ports, self._timeout = ports, timeout
        self._commands: list[tuple[str, bytes]] = []
        self._thens: list[Then] = []
        self._size = 0
        self._unanswered, self._sent_at = 0, 0.0

    def add(self, command: Command, then: Then) -> None:
        self._commands.append(encode(command))
        self._thens.append(then)
        self._size += len(self._commands[-1][1])
        if len(self._commands) == MAX_BATCH or self._size > MAX_BATCH_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._commands:
            commands, thens, self._commands, self._thens, self._size = self._commands, self._thens, [], [], 0
            self._unanswered, self._sent_at = self._unanswered + 1, self._ports.now()
            self._ports.when_done(self._ports.ask(request_encoded(commands, self._timeout)), partial(self._distribute, thens))

    def flush_when_idle(self) -> float:
        """Like `flush`, unless a recent request is unanswered.

        Returns when to call it again at the latest.
        """
        if self._commands and self._unanswered and self._ports.now() < self._sent_at + LINGER:
            return self._sent_at + LINGER
        self.flush()
        return math.inf

    def _distribute(self, thens: Sequence[Then], answer: LightFuture) -> None:
        self._unanswered -= 1
        for then, outcome in zip(thens, outcomes_of(answer, len(thens)), strict=True):
            then(outcome)

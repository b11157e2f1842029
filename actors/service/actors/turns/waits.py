"""How one call waits for the outcomes of its asks. Pure code.

An ask is *open* until it has an outcome. That is then *held* until the call may continue, which can need a slot or an admission.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.service.actors.turns.asks import Abandoned, Asked
from coterie.actors.service.actors.turns.commits import Batch
from coterie.actors.state.actors.commands import MAX_ASKS, Output, id_is_used, key_in, label_in, size_of
from coterie.actors.state.tables import text_key

MAX_WAITING_BYTES: Final = 12 << 20  # of the asks for which one call waits. They must fit into one request


class Waits:
    """The asks of one call, from its first one until the call ends.

    Args:
        call: Identifies the call. It is the same in each attempt at a message.
        blocks: False if the call is a coroutine, whose other tasks run while one waits.
        batch: Returns the batch that the turn stores next.
        arrived: Called after each outcome. The turn then calls `release`, now or later.

    Attributes:
        has_given_up: Whether a held outcome is the call's own timeout or cancellation.
        since: When the call last began to wait.
        held_since, released_at: When the oldest held outcome has arrived, and when the call last got some.
    """

    def __init__(
        self, call: tuple[str, ...], blocks: bool, now: Callable[[], float], batch: Callable[[], Batch], arrived: Callable[[], object]
    ) -> None:
        self._call = call
        self._now = now
        self._batch = batch
        self._arrived = arrived
        self.blocks = blocks
        self.open: dict[Asked, None] = {}
        self.held: dict[Asked, Output | BaseException] = {}
        self.has_given_up = False
        self.since = self.held_since = self.released_at = math.inf
        self._counts: Counter[tuple[str, ...]] = Counter()  # of the asks so far, by callee and method
        self._sharing: Counter[bytes] = Counter()  # the open asks with each id. Those with the same `message_id` share one
        self._labels: dict[bytes, str] = {}  # the method of each `message_id`
        self._number = 0  # of all asks so far
        self._size = 0  # of the open asks
        self._freed = 0  # bytes of the answered ones, which have left their mailboxes

    def add(self, asked: Asked) -> None:
        """Give an ask the id that it has in each attempt, and store it soon.

        Raises:
            InvalidRequest, PayloadTooLarge: The call has exceeded a limit.
        """
        ask = asked.ask
        size = size_of(ask.mail)
        if self._number == MAX_ASKS:
            raise InvalidRequest(f"one call has asked {MAX_ASKS:,} times, which is the limit; divide the work among messages, or use tell")
        if self._size + size > MAX_WAITING_BYTES:
            raise PayloadTooLarge(f"the asks for which one call waits exceed {MAX_WAITING_BYTES:,} bytes; make fewer at once")
        label = label_in(ask.mail.headers)
        if ask.mail.ticket and (earlier := self._labels.setdefault(ask.mail.ticket, label)) != label:  # the cluster would see a repeat
            raise InvalidRequest(id_is_used(ask.actor, earlier, label))
        self._number += 1
        self._size += size
        if ask.mail.ticket and ask.seq:
            asked.ask = ask._replace(id=text_key(*self._call, ask.mail.ticket.hex()), digest=b"")
        else:
            kind = (ask.actor, key_in(ask.mail.headers), label)
            self._counts[kind] += 1
            asked.ask = ask._replace(id=text_key(*self._call, *kind, str(self._counts[kind])))
        if not self.open and not self.held:
            self.since = self._now()
        self.open[asked] = None
        self._sharing[asked.ask.id] += 1
        asked.answered = partial(self.settle, asked)
        batch = self._batch()
        batch.asks.append(asked)
        batch.size += size

    def settle(self, asked: Asked, outcome: Output | BaseException) -> None:
        """End a wait with the cluster's answer, or with the caller's own error."""
        if asked in self.open:
            self._close(asked)
            if isinstance(outcome, Output):
                self._freed += size_of(asked.ask.mail)
            elif not self._sharing[asked.ask.id]:  # otherwise the cluster could see a circle where nobody waits
                self._batch().withdrawn.append(asked.ask.id)
            if not self.held:
                self.held_since = self._now()
            self.held[asked] = outcome
        if asked in self.held:  # if its answer has come before its timeout, it keeps that answer
            self.has_given_up |= isinstance(outcome, BaseException)
            self._arrived()

    def release(self) -> None:
        """Let the call continue with the held outcomes."""
        held = self.held
        self.held = {}
        self.has_given_up = False
        self.released_at = self._now()
        for asked, outcome in held.items():
            asked.resolve(outcome)

    def end(self, error: BaseException) -> None:
        """Fail the open asks. The cluster keeps them, since their message may run again."""
        for asked in tuple(self.open):
            self._close(asked)
            asked.resolve(error)
        if isinstance(error, Abandoned):  # the call must not continue, not even with an answer
            self.held = dict.fromkeys(self.held, error)
        self.release()
        self._batch().growth -= self._freed

    def _close(self, asked: Asked) -> None:
        del self.open[asked]
        self._sharing[asked.ask.id] -= 1
        self._size -= size_of(asked.ask.mail)
        asked.answered = None
        if not asked.ask.seq:  # a call without a stored message never runs again, so the cluster can drop the answer
            self._batch().withdrawn.append(asked.ask.id)

"""Finds the waiting calls of a worker whose callee is stuck or sleeps. Pure code.

Such a call is *held up*. It may wait for minutes and causes no load, so it has its own limit, and other calls may begin in its place.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from functools import partial
from itertools import islice
from typing import Final

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.commits import TIMEOUT
from coterie.durable.turns.key_turn import KeyTurn
from coterie.proto.packing import pack
from coterie.sdk.holder import HolderPorts
from coterie.state.durable import stuck_callees
from coterie.state.messages import StateRead

MAX_HELD_UP: Final = 4096  # At most this many calls of one class in one process count as held up by a stuck callee.
READ_PAUSE: Final = 0.25  # After a read that has found no stuck callee, the next read waits this many seconds.


class HeldUpCalls:
    """Its length counts the calls that are held up. Call `read` from `read_at` on."""

    def __init__(self, actor: str, ports: HolderPorts, limit: int) -> None:
        self._actor = actor
        self._ports = ports
        self._limit = limit
        # The turns whose callee is stuck, at most `_limit` of them. A turn stays here until its wait ends, so it is not checked again.
        self._held_up: set[KeyTurn] = set()
        self._others: OrderedDict[KeyTurn, None] = OrderedDict()  # The other waiting turns, in the order in which they will be checked.
        self._read_at = -math.inf  # The time of the next read. It is infinite while a read is under way.

    def __len__(self) -> int:
        return len(self._held_up)

    @property
    def is_full(self) -> bool:
        return len(self._held_up) >= self._limit

    def begin_wait(self, turn: KeyTurn) -> None:
        self._others[turn] = None

    def end_wait(self, turn: KeyTurn) -> None:
        self._others.pop(turn, None)
        self._held_up.discard(turn)

    @property
    def read_at(self) -> float:
        return self._read_at if self._others and not self.is_full else math.inf

    def read(self) -> None:
        """Ask the node about some calls. Their callees may run in any process."""
        self._read_at = math.inf
        turns = list(islice(self._others, stuck_callees.MAX_KEYS))
        for turn in turns:
            self._others.move_to_end(turn)
        read = StateRead(stuck_callees.QUERY, pack((self._actor, [turn.key for turn in turns])), TIMEOUT, "local")
        self._ports.when_done(self._ports.ask(read), partial(self._take, turns))

    def _take(self, turns: list[KeyTurn], answer: LightFuture) -> None:
        keys = stuck_callees.decode_callers(answer.get()) if answer.error is None else set()
        self._read_at = self._ports.now() + (0.0 if keys else READ_PAUSE)
        for turn in turns:
            if turn.key in keys and turn in self._others and not self.is_full:
                del self._others[turn]
                self._held_up.add(turn)

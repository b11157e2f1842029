"""Limits the bytes of the states and messages that a worker loads. Pure code.

Bytes work like slots: a call that waits for other actors makes room for its callees, and counts towards a second limit.
A large key that finds no room is *deferred*. It keeps its grant and its messages for a while, but its state stays in the node.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Container
from enum import IntEnum, auto
from functools import partial
from itertools import chain
from typing import Final, Protocol

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.commits import BATCH_TIME, TIMEOUT
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.turn import Surroundings
from coterie.proto.packing import pack
from coterie.state.durable import awaited_keys
from coterie.state.messages import StateRead

MIN_LOADED: Final = 16 << 20  # bytes of one class in one process. As many may wait for actors, and half as many may be deferred
LOADED_PER_CALL: Final = 16 << 10  # the same for each call of its concurrency, if that is more
SMALL_TURN: Final = 4096  # bytes up to which only the limits on the number of calls apply
RETURN_AFTER: Final = 10.0  # seconds after which a deferred key goes back. Another worker may have room, and the status reports old grants
READ_PAUSE: Final = 0.1  # seconds between two reads for the awaited keys
OVERDRAFT: Final = 256 << 10  # bytes of awaited keys that load without room after each read. They end with the key that exceeds this
MAKING_WAY: Final = 2  # deferred keys that go back after each read while an ask lacks a slot. Asks get every other grant
NEWEST_SHARE: Final = 0.125  # of the latest grant in the average size of messages


class Use(IntEnum):
    """Why a turn needs memory."""

    DEFERRED = auto()  # only for its messages
    ACTIVE = auto()
    WAITING = auto()  # for other actors, also if it is held up
    STORING = auto()


class MemoryOwner(Protocol):
    """The part of a `KeyWorker` that its `KeyMemory` uses."""

    @property
    def lacks_space(self) -> bool: ...
    def load(self, turn: KeyTurn) -> None: ...
    def defer(self, turn: KeyTurn) -> None: ...
    def refuse(self, turn: KeyTurn) -> None: ...
    def has_waiting_call(self, method: str) -> bool: ...


class KeyMemory:
    """Call `count` at each change of a phase, and `flush` with that of the worker."""

    def __init__(self, around: Surroundings, lock: str, concurrency: int, owner: MemoryOwner) -> None:
        self._around = around
        self._ports = around.ports
        self._lock = lock
        self._owner = owner
        self._limit = max(MIN_LOADED, LOADED_PER_CALL * concurrency)
        self._counted: dict[KeyTurn, tuple[Use, int]] = {}  # the large turns
        self._bytes = dict.fromkeys(Use, 0)  # the sums of `_counted`
        self._usual_messages = 0.0  # bytes that have lately come with a grant
        self._trim_at = math.inf

        self._deferred: OrderedDict[KeyTurn, float] = OrderedDict()  # when each goes back, earliest first
        self._asked: OrderedDict[KeyTurn, None] = OrderedDict()  # those of them for which any caller waits
        self._awaited: set[KeyTurn] = set()  # those of them for which an actor waits
        self._prefers_ask = False  # at every other load, so that neither asks nor other messages starve
        self._read_at = -math.inf  # infinite while a read is under way

    def count(self, turn: KeyTurn, use: Use | None) -> None:
        """Note what a turn needs from now on. None: nothing."""
        if turn in self._counted:
            before, size = self._counted.pop(turn)
            self._bytes[before] -= size
            self._deferred.pop(turn, None)
            self._asked.pop(turn, None)
            self._awaited.discard(turn)
        if use is None or (size := turn.loaded_bytes) <= SMALL_TURN:
            return
        if use is Use.DEFERRED:
            size = turn.message_bytes
            self._deferred[turn] = self._ports.now() + RETURN_AFTER
            if turn.has_ask:
                self._asked[turn] = None
        elif use is not Use.STORING and turn.has_further_messages:
            self._trim_at = min(self._trim_at, self._ports.now() + BATCH_TIME)
        self._counted[turn] = use, size
        self._bytes[use] += size

    def admit(self, turn: KeyTurn) -> None:
        """Load, defer or refuse the turn of a new grant."""
        # Earlier nodes can't say which keys are awaited, so a limit could stall a chain of asks.
        is_limited = turn.loaded_bytes > SMALL_TURN and self._around.has_format_13()
        self._usual_messages += NEWEST_SHARE * ((turn.message_bytes if is_limited else 0) - self._usual_messages)
        if not is_limited or (self._has_room and not self._deferred and not self._avoids(turn)):
            self._owner.load(turn)
        elif self._room_to_defer > 0:
            self._owner.defer(turn)
        else:
            self._owner.refuse(turn)

    @property
    def further_grants(self) -> int:
        """How many more grants it could keep, if their messages have the usual size."""
        return max(0, math.ceil(self._room_to_defer / max(1.0, self._usual_messages)))

    @property
    def waiting_bytes(self) -> int:
        return self._bytes[Use.WAITING]

    @property
    def is_full_of_waiting(self) -> bool:
        """Whether it has no room for further calls that wait for actors."""
        return self.waiting_bytes >= self._limit

    @property
    def _room_to_defer(self) -> int:
        return self._limit // 2 - self._bytes[Use.DEFERRED]

    @property
    def _has_room(self) -> bool:
        storing = 0 if self._owner.lacks_space else self._bytes[Use.STORING]  # only a further key may be able to free the disks
        return self._bytes[Use.ACTIVE] + storing < self._limit

    def _avoids(self, turn: KeyTurn) -> bool:
        return self.is_full_of_waiting and turn not in self._awaited and self._owner.has_waiting_call(turn.first_method)

    @property
    def wake_at(self) -> float:
        return min(self._trim_at, self._read_at, next(iter(self._deferred.values()))) if self._deferred else self._trim_at

    def flush(self, now: float) -> None:
        if now >= self._trim_at:
            self._trim()
        while self._deferred and self._has_room and (turn := self._next()) is not None:
            self._prefers_ask = not self._prefers_ask
            self._owner.load(turn)
        while self._deferred and now >= next(iter(self._deferred.values())):
            self._owner.refuse(next(iter(self._deferred)))
        if self._deferred and now >= self._read_at:
            self._read_at = math.inf
            read = StateRead(awaited_keys.QUERY, pack((self._around.actor, self._lock)), TIMEOUT, "local")
            self._ports.when_done(self._ports.ask(read), partial(self._take_awaited, list(self._deferred)))

    def _trim(self) -> None:
        """Free the messages behind slow calls, so that a backlog costs no slots."""
        self._trim_at = math.inf
        for turn, (use, _) in tuple(self._counted.items()):
            if use is not Use.DEFERRED and turn.has_further_messages:
                turn.trim()
                self.count(turn, use)

    def _next(self) -> KeyTurn | None:
        turns = chain(self._asked if self._prefers_ask else (), self._deferred)
        return next((turn for turn in turns if not self._avoids(turn)), None)

    def _take_awaited(self, turns: list[KeyTurn], answer: LightFuture) -> None:
        self._read_at = self._ports.now() + READ_PAUSE
        if answer.error is not None:
            return
        demand = awaited_keys.decode_demand(answer.get())
        keys = set(demand.awaited)
        overdraft = OVERDRAFT
        for turn in filter(self._deferred.__contains__, turns):
            if turn.key in keys and overdraft > 0:  # the running calls may need a lock that its caller holds
                overdraft -= turn.loaded_bytes
                self._owner.load(turn)
            elif turn.key in keys:
                self._awaited.add(turn)
                self._asked[turn] = None
            elif self._avoids(turn):  # a callee may need its slot
                self._owner.refuse(turn)
        if demand.has_awaited_in_line or demand.has_asked_in_line:
            self._make_way(self._awaited if demand.has_awaited_in_line else self._asked)

    def _make_way(self, urgent: Container[KeyTurn]) -> None:
        """Give back the latest deferred keys, since a key in line may need no room."""
        others = [turn for turn in self._deferred if turn not in urgent]
        for turn in others[1:][-MAKING_WAY:]:  # the earliest stays, so that asks starve no other messages
            self._owner.refuse(turn)

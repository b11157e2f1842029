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
from coterie.durable.turns.surroundings import Surroundings
from coterie.proto.packing import pack
from coterie.state.durable import awaited_keys
from coterie.state.messages import StateRead

# One class in one process may load at least this many bytes of states and messages. Calls that wait for actors may hold as many bytes
# again, and deferred keys half as many.
MIN_LOADED: Final = 16 << 20
LOADED_PER_CALL: Final = 16 << 10  # The limit of loaded bytes is this number times the concurrency, if that is more than MIN_LOADED.
SMALL_TURN: Final = 4096  # A turn of up to this many bytes is not counted here. Only the limits on the number of calls apply to it.
# A deferred key goes back to the cluster after this many seconds. Another worker may have room, and the status reports old grants.
RETURN_AFTER: Final = 10.0
READ_PAUSE: Final = 0.1  # This many seconds pass between two reads that ask the node for which keys other actors wait.
# Keys for which an actor waits may load even without room, up to this many bytes after each read. The key that exceeds this amount still
# loads.
OVERDRAFT: Final = 256 << 10
# If a key for which a caller waits gets no slot, the worker gives this many deferred keys back to the cluster after each read. Two are
# needed, since only every second grant goes to a key with a waiting caller.
MAKING_WAY: Final = 2
NEWEST_SHARE: Final = 0.125  # The latest grant has this weight in the moving average of message sizes.


class Use(IntEnum):
    """Why a turn needs memory."""

    DEFERRED = auto()  # The turn holds only its messages, and its state stays in the node.
    ACTIVE = auto()
    WAITING = auto()  # The turn's call waits for other actors, even if those are stuck.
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
        self._counted: dict[KeyTurn, tuple[Use, int]] = {}  # The use and the bytes of each turn that is larger than SMALL_TURN.
        self._bytes = dict.fromkeys(Use, 0)  # The total bytes in `_counted` for each use.
        self._usual_messages = 0.0  # A moving average of the bytes of messages that come with a grant.
        self._trim_at = math.inf

        # The time at which each deferred key goes back to the cluster, earliest first.
        self._deferred: OrderedDict[KeyTurn, float] = OrderedDict()
        self._asked: OrderedDict[KeyTurn, None] = OrderedDict()  # The deferred turns for which any caller waits.
        self._awaited: set[KeyTurn] = set()  # The deferred turns for which another actor waits.
        self._prefers_ask = False  # Every other load prefers a turn with an ask, so that neither asks nor other messages starve.
        self._read_at = -math.inf  # The time of the next read of awaited keys. It is infinite while a read is under way.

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
        is_limited = turn.loaded_bytes > SMALL_TURN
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
        # Turns that wait for disk space don't count, since only a further key may be able to free the disks.
        storing = 0 if self._owner.lacks_space else self._bytes[Use.STORING]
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
            # An awaited key loads even without room, because the running calls may need a lock that its caller holds.
            if turn.key in keys and overdraft > 0:
                overdraft -= turn.loaded_bytes
                self._owner.load(turn)
            elif turn.key in keys:
                self._awaited.add(turn)
                self._asked[turn] = None
            elif self._avoids(turn):
                # The key would run a method whose waiting calls already fill their share of memory. It goes back to the cluster, since a
                # callee of those calls may need its slot.
                self._owner.refuse(turn)
        if demand.has_awaited_in_line or demand.has_asked_in_line:
            self._make_way(self._awaited if demand.has_awaited_in_line else self._asked)

    def _make_way(self, urgent: Container[KeyTurn]) -> None:
        """Give back the latest deferred keys, since a key in line may need no room."""
        others = [turn for turn in self._deferred if turn not in urgent]
        for turn in others[1:][-MAKING_WAY:]:  # The earliest deferred key stays, so that asks don't starve other messages.
            self._owner.refuse(turn)

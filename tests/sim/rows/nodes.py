"""Nodes that lag behind one log, and the connections of processes to them."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from coterie import Indeterminate, NoQuorum
from coterie.actors.buffer.storage import MemoryStorage
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.runtime import LightFuture
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.node import ActorReads
from coterie.state.messages import StateRead
from coterie.state.state import SharedState
from tests.sim.kernel import Kernel

if TYPE_CHECKING:
    from tests.sim.rows.world import RowWorld

LOG = logging.getLogger(__name__)
LOG.disabled = True  # the dead letters are planned


class Entry(NamedTuple):
    time: float
    op: str
    data: bytes

    def apply(self, state: SharedState) -> bytes:
        state.actors.clock.entry = state.index + 1
        state.actors.clock.time = self.time
        return state.apply(state.index + 1, self.op, self.data)


class Alarm:
    """Calls a function at the earliest time that was set since its last call."""

    def __init__(self, kernel: Kernel, ring: Callable[[], None]) -> None:
        self._kernel = kernel
        self._ring = ring
        self._at = math.inf

    def set(self, time: float) -> None:
        if (time := max(time, self._kernel.now + 0.001)) < self._at:
            self._at = time
            self._kernel.at(time, self._check)

    def _check(self) -> None:
        if self._kernel.now >= self._at:
            self._at = math.inf
            self._ring()


class Node:
    def __init__(self, world: RowWorld) -> None:
        self._world = world
        self._kernel = kernel = world.kernel
        self._alarm = Alarm(kernel, self._check)
        self._ports: Any = SimpleNamespace(now=lambda: kernel.now, wall=lambda: world.wall, log=LOG)
        self._storage = MemoryStorage()
        self._stalled_until = 0.0
        self._start(SharedState.restored(world.state.snapshot()))
        self.commit()

    def _start(self, state: SharedState) -> None:
        self.state = state
        self._reads = ActorReads("n1", state, self._ports, CommandProgress(0.0), lambda *_: LightFuture())

    def _check(self) -> None:
        self._reads.check(self._kernel.now)
        self._alarm.set(self._reads.wake_at)

    def catch_up(self, index: int | None = None) -> None:
        if self._kernel.now >= self._stalled_until:
            for entry in self._world.log[self.state.index : index]:
                entry.apply(self.state)
                is_same = self.state.take_written() == self._world.written[self.state.index]
                self._kernel.require(is_same, f"digest: a node wrote other data in the command {self.state.index}")
            self._reads.applied(self.state.changes)
            self.state.changes.clear()
            self._check()

    def read(self, request: StateRead, reply: LightFuture) -> None:
        if request.consistency != "local":
            self.catch_up()
            if self.state.index < len(self._world.log):
                reply.fail(NoQuorum("the node is behind"))
                return
        self._kernel.seen["reads on lagging nodes"] += request.op == "rows" and self.state.index < len(self._world.log)
        self._reads.read(request.op, request.data, reply)
        self._alarm.set(self._reads.wake_at)

    def stall(self) -> None:
        self._stalled_until = self._kernel.now + self._kernel.between(0.05, 0.6)
        self._kernel.at(self._stalled_until, self.catch_up)

    def commit(self) -> None:
        chunks, changes = self.state.begin_commit()
        self._chunks = list(chunks)
        self._storage.change(changes)
        self.state.end_commit(self._storage)

    def restart(self) -> None:
        """Go back to the latest commit."""
        self._reads.stop()
        self._start(SharedState.restored(self._chunks, self._storage))
        self.stall()

    def load_snapshot(self) -> None:
        self.state = SharedState.restored(self._world.state.snapshot())
        self._storage = MemoryStorage()
        self.commit()
        self._reads.restored(self.state)
        self._check()


class Connection:
    """Moves between the nodes, and loses some requests and answers. `flush` follows each callback."""

    def __init__(self, world: RowWorld, flush: Callable[[], None]) -> None:
        self._world = world
        self._kernel = world.kernel
        self._flush = flush
        self._node = world.kernel.random.choice(world.nodes)
        self.ports = HolderPorts(lambda: world.kernel.now, self._ask, self.when_done)

    def later(self, action: Callable[[], object]) -> None:
        def run() -> None:
            action()
            self._flush()

        self._kernel.after(self._world.delay(), run)

    def when_done(self, answer: LightFuture, then: Callable[[LightFuture], object]) -> None:
        answer.on_done(partial(self.later, partial(then, answer)))

    def _ask(self, request: Any) -> LightFuture:
        reply = LightFuture()
        self._kernel.after(self._world.delay(), partial(self._arrive, request, reply))
        return reply

    def _arrive(self, request: Any, reply: LightFuture) -> None:
        world = self._world
        if world.goes_wrong(0.1):
            self._node = self._kernel.random.choice(world.nodes)
        if world.goes_wrong(0.02):
            reply.fail(NoQuorum("the request is lost"))
        elif isinstance(request, StateRead):
            self._node.read(request, reply)
        else:
            (command,) = msgspec.msgpack.decode(request.data)
            result = world.apply(*command)
            if world.goes_wrong(0.03):
                self._kernel.seen["commits repeated"] += 1
                reply.fail(Indeterminate("the answer is lost"))
            else:
                reply.set(SimpleNamespace(result=result))

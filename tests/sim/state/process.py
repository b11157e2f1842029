"""A simulated process of the application, with the real locks, jobs, tasks and view.

A stand-in replaces its connection to the node. Like the real one, it sends unanswered requests to the next node, and opens all watches there.
"""

from __future__ import annotations

import itertools
import math
from functools import partial
from typing import Any, NamedTuple

import attrs

from coterie.actors.errors import DeadlineExceeded, Indeterminate, NoQuorum
from coterie.actors.runtime import LightFuture, clock
from coterie.sdk.holder import HolderPorts, Item
from coterie.sdk.shared.lock_requests import LockItem, LockRequests
from coterie.sdk.shared.map_copy import Load, MapCopies, MapCopy
from coterie.sdk.shared.views import View
from coterie.state.codec import encode
from coterie.state.commands import Command
from coterie.state.messages import (
    MapChanges,
    ProcessEnded,
    ProcessStarted,
    StateCommand,
    StopWatch,
    WatchMap,
    WatchOwned,
    request,
    request_encoded,
)
from coterie.state.ownership import node_of
from tests.sim.state.machine import Mailbox, Simulated, Thread
from tests.sim.state.node import TIMEOUT, NodeRun, StateNode
from tests.sim.state.workers import Worker

MAP = "map"
GRACE = 0.5  # seconds after its timeout at which a request to a hanging node fails


class _Request(NamedTuple):
    message: Any
    answer: LightFuture
    until: float
    sent: bool = False


class _Receiver:
    """The node's reference to an actor of a process."""

    def __init__(self, process: Process, run: NodeRun, ref: Any) -> None:
        self._process, self._run, self._ref = process, run, ref

    def ask(self, message: Any, block: bool = False) -> LightFuture:
        reply, process = LightFuture(), self._process
        if isinstance(message, MapChanges):
            process.world.truth.sends_to_a_view(self._run)
            if message.snapshot:
                process.epochs[message] = self._run.epoch
        process.socket.post(partial(self._ref.ask_for, message, reply))
        return reply

    def tell(self, message: Any) -> None:
        self.ask(message)

    def is_alive(self) -> bool:
        return self._process.alive


class _Keeper:
    """Runs `LockRequests`, as the real keeper does."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.thread = Thread(process, self._wake, self._flush)
        ports = HolderPorts(clock.now, process.ask, self.thread.when_done)
        self.requests = LockRequests(process.node.id, process.process, ports, process.world.time.time)

    def ask_for(self, message: Any, reply: LightFuture) -> None:
        self.thread.post(lambda: reply.set(self.requests.changed(message)))

    def _wake(self) -> None:
        self.requests.wake()

    def _flush(self) -> float | None:
        self.requests.flush()
        self._process.check()
        return clock.for_timer(self.requests.wake_at)


class _Copies(Simulated, MapCopies):
    """The real actor of the copies."""


class _Copy(MapCopy):
    """The real copy of a map. It notes from which cluster its content is."""

    epoch = -1
    shown = 0  # the highest revision that the view had in that cluster

    def _replace(self, snapshot: MapChanges) -> None:
        super()._replace(snapshot)
        if (epoch := self._actor.node_ref.epochs.pop(snapshot)) != self.epoch:
            self.epoch, self.shown = epoch, 0


class Process:
    """A process that uses the node of its machine.

    Attributes:
        working: The locks, runs and attempts that its application uses now.
        waiting: The locks for which it waits.
        paused_since: When its latest pause began.
        pauses: The beginning and the end of each.
        crashed: Whether it was killed, even during a graceful stop.
    """

    def __init__(self, node: StateNode, name: str) -> None:
        self.node, self.world, self.kernel, self.clock = node, node.world, node.world.kernel, node.clock
        self.id = self.process = name
        self.alive = True
        self.paused_since = self._paused_until = 0.0
        self.pauses: list[tuple[float, float]] = []
        self.died_at = math.inf
        self.crashed = False
        self._run: NodeRun | None = None  # the node to which it is attached
        self._requests: dict[int, _Request] = {}
        self._watches: list[WatchMap | WatchOwned] = []
        self._numbers = itertools.count(1)
        self.working: dict[Item, None] = {}
        self.waiting: set[LockItem] = set()
        self.world.time.clock = self.clock
        self.socket = Thread(self, lambda: None, lambda: None)
        self.keeper = _Keeper(self)
        self.threads = [self.socket, self.keeper.thread]
        self.copy: _Copy | None = None
        self.epochs: dict[MapChanges, int] = {}  # of the snapshots on their way to `copy`
        self.worker: Worker | None = None
        self.ask(WatchOwned(name, self.keeper, "lock"))
        node.processes.append(self)
        self.world.all_processes[name] = self
        self.socket.post(self._attach)

    @property
    def owner(self) -> str:
        """The node under which this process owns its items."""
        return node_of(self.process, self.node.id)

    def reachable(self) -> bool:
        return self.alive and self.kernel.now >= self._paused_until

    @property
    def attached(self) -> bool:
        return self._run is not None

    def pause(self, seconds: float) -> None:
        self.kernel.note(self.id, "pause", seconds)
        if self.reachable():
            self.paused_since = self.kernel.now
        self._paused_until = max(self._paused_until, self.kernel.now + seconds)
        self.pauses.append((self.paused_since, self._paused_until))
        for thread in self.threads:
            self.kernel.at(self._paused_until, thread.resume)

    def die(self, proof: bool = True) -> None:
        """End without a word. With `proof`, a later node can see that in the data directory."""
        self.kernel.note(self.id, "dies")
        self.alive = False
        self.died_at = self.kernel.now
        self.node.processes.remove(self)
        for thread in self.threads:
            thread.ended = True
        if proof:
            self.node.proven_dead.add(self.process)
        if self._run is not None:
            self._tell(ProcessEnded(self.process))

    def milliseconds(self) -> int:
        return int(self.clock.wall(self.kernel.now) * 1000)

    def check(self) -> None:
        self.world.truth.check_holders(self, "rule 2")

    # -- the connection -----------------------------------------------------------------------------------------------------------

    def ask(self, message: Any, block: bool = False) -> LightFuture:
        answer = LightFuture()
        if isinstance(message, StopWatch):  # the node ends the stream when its next message fails
            answer.set(True)
            return answer
        if isinstance(message, WatchMap | WatchOwned):
            self._watches.append(message)
            if self._run is not None:
                self._open(message)
            answer.set(True)
            return answer
        number, timeout = next(self._numbers), message.timeout or TIMEOUT
        self._requests[number] = _Request(message, answer, self.kernel.now + timeout)
        self.kernel.after(timeout + GRACE, lambda: number in self._requests and self.socket.post(partial(self._expire, number)))
        if self._run is not None:
            self._send(number)
        return answer

    def _tell(self, message: Any) -> LightFuture:
        assert self._run is not None
        reply = LightFuture()
        self._run.thread.post(partial(self._run.receive, message, reply))
        return reply

    def _send(self, number: int) -> None:
        kept = self._requests[number] = self._requests[number]._replace(sent=True)
        self.socket.when_done(self._tell(kept.message), partial(self._answered, number))

    def _answered(self, number: int, reply: LightFuture) -> None:
        if (kept := self._requests.pop(number, None)) is not None:
            reply.pass_to(kept.answer)

    def _expire(self, number: int) -> None:
        if (kept := self._requests.pop(number, None)) is not None:
            kind = DeadlineExceeded if self._run is not None else Indeterminate if kept.sent else NoQuorum
            kept.answer.fail(kind("the node did not answer"))

    def _open(self, watch: WatchMap | WatchOwned) -> None:
        assert self._run is not None
        self._tell(attrs.evolve(watch, ref=_Receiver(self, self._run, watch.ref)))

    def node_ended(self) -> None:
        if self._run is not None:
            self._run = None
            self.socket.post(self._disconnected)

    def _disconnected(self) -> None:
        for watch in self._watches:
            if isinstance(watch, WatchMap):
                watch.ref.ask(MapChanges(watch.map, (), 0, live=False))

    def node_started(self) -> None:
        kernel = self.kernel
        late = not self.world.healing and kernel.chance(0.3)
        kernel.seen["processes attached late"] += late
        self.socket.after(kernel.between(0.5, 3.0) if late else kernel.between(0.0, 0.1), self._attach)

    def _attach(self) -> None:
        if self._run is not None or not self.node.up:
            return
        self.kernel.note(self.id, "attaches")
        self._run = self.node.run
        self._tell(ProcessStarted(self.process))
        self._continue()

    def _continue(self) -> None:
        """Open the watches on a new node, and send it the unanswered requests."""
        self._watches = [watch for watch in self._watches if isinstance(watch, WatchOwned) or watch.ref.is_alive()]
        for watch in self._watches:
            self._open(watch)
        for number, kept in self._requests.items():
            if kept.until > self.kernel.now:
                message = attrs.evolve(kept.message, timeout=kept.until - self.kernel.now)
                if kept.sent and isinstance(message, StateCommand):
                    message.again = True
                    self.kernel.seen["commands sent again to the next node"] += 1
                self._requests[number] = kept._replace(message=message)
                self._send(number)

    # -- the application ----------------------------------------------------------------------------------------------------------

    def _start(self, actor: Any, check: Any) -> None:
        self.threads.append(Mailbox(self, actor, check).thread)

    def open_view(self) -> None:
        copies = _Copies(self)
        self.copy = _Copy(copies, MAP, bytes, View(lambda: None))
        self._start(copies, partial(self.world.truth.check_view, self))
        self.copy.ask(Load(), block=False)

    def as_worker(self) -> Worker:
        if self.worker is None:
            self.worker = Worker(self)
            self.threads.append(self.worker.thread)
        return self.worker

    def command(self, command: Command) -> LightFuture:
        answer = LightFuture()
        self.socket.post(lambda: self.ask(request(command)).pass_to(answer))
        return answer

    def commands(self, commands: list[Command]) -> LightFuture:
        """Send several commands in one request."""
        answer = LightFuture()
        self.socket.post(lambda: self.ask(request_encoded([encode(each) for each in commands], None)).pass_to(answer))
        return answer

    def lock(self, name: str, wait: float | None, ttl: float, seconds: float | None = None) -> None:
        """Take a lock, work, and release it."""
        requests, thread = self.keeper.requests, self.keeper.thread

        def take() -> None:
            item, entered = LockItem(name, self.process, next(self._numbers), wait, ttl, clock.now), LightFuture()
            self.waiting.add(item)
            requests.take(item, entered)
            thread.when_done(entered, partial(enter, item))

        def enter(item: LockItem, entered: LightFuture) -> None:
            self.waiting.remove(item)
            if entered.error is not None:
                self.kernel.seen["waits for a lock given up"] += 1
                return
            self.work(item, partial(requests.holder.confirm, item), partial(requests.leave, item, LightFuture()), thread, seconds)

        thread.post(take)

    def work(self, item: Item, confirm: Any, leave: Any, thread: Thread, seconds: float | None = None) -> None:
        """Use an item for some time, with one `check()` on the way."""
        kernel = self.kernel
        if seconds is None:
            seconds = kernel.between(0.5, 4.0) if kernel.chance(0.5) and not self.world.healing else kernel.between(0.0, 0.3)
        self.working[item] = None
        self.world.truth.began(self, item)

        def check() -> None:
            passed = LightFuture()
            passed.on_done(lambda: self.world.truth.checked(self, item, passed.get()))
            confirm(passed)

        def end() -> None:
            kernel.seen["items lost"] += item.lost.is_set()
            del self.working[item]
            leave()

        thread.after(kernel.between(0.0, seconds), check)
        thread.after(seconds, end)

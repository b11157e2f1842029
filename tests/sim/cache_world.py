"""The world `cache`: the real `CacheCore` and `Caller`, under a model of Raft.

The model gives only what the world `raft` checks: one leader in a term, proofs of leadership, and leases that end before the next term.
Nodes learn of terms late or never. Messages arrive long after their stream or their call has ended, and each clock has its own speed.
A third of the seeds have planned handovers and nothing else. In those, the cache must forget nothing.
A fifth of the seeds have a sole voter, which saves its cache at each stop, and crashes at each step of saving and loading.

The faults are paused and deposed leaders, partitions and handovers. No read may return a replaced or expired value, and each increment
counts once.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from unittest import mock

import attrs

from coterie.actors.errors import CoterieError, DeadlineExceeded, Indeterminate, InvalidRequest, VersionMismatch
from coterie.mesh.cache import core as cache
from coterie.mesh.cache import file as cache_file
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.calls import Caller, Steps
from coterie.mesh.cache.core import HANDOVER, CacheCore, View
from coterie.mesh.cache.file import Moment, Position
from coterie.mesh.cache.messages import CacheChange, Operation
from tests.histories.cache import lies
from tests.sim.kernel import Kernel

FAULTS_END, END = 8.0, 12.0  # seconds
LEASE: Final = 0.135
KEYS: Final = ("a", "b")
DIGITS: Final = 30  # increments of one counter. Each adds its own power of 4, so a count shows which ones it contains, and how often
TROUBLES: Final = ("late proofs", "lost answers", "lost connections", "stalls", "faults of nodes")
KINDS: Final = ("get",) * 6 + ("put",) * 5 + ("incr",) * 4 + ("delete", "add")

Action = Callable[[], object]


def size_of(seed: int) -> int:
    if seed % 5 == 4:
        return 1
    return 5 if seed % 4 == 3 else 3


@attrs.define
class Call:
    kind: str
    target: str
    arguments: Any
    began: float
    ended: float = math.inf
    outcome: str = "unknown"
    result: Any = None
    ttl: float | None = None


class Clock:
    def __init__(self, kernel: Kernel) -> None:
        self._kernel, self._zero, self._rate = kernel, kernel.between(1, 1000), kernel.between(0.96, 1.04)

    def __call__(self) -> float:
        return self._zero + self._kernel.now * self._rate

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self._kernel.after(seconds / self._rate + 1e-9, action)


class Node:
    """One run of a node's process, and the ports of its cache."""

    def __init__(self, world: CacheWorld, name: str) -> None:
        self.world, self.kernel, self.name, self.clock = world, world.kernel, name, Clock(world.kernel)
        self.core = CacheCore(name, world.size, self, self.kernel.random)
        self.up, self.paused_until, self.cut_until, self.told_at = True, 0.0, 0.0, 0.0
        self.lease, self.leads_in = (0, 0.0), 0
        self.streams: list[Stream] = []
        self._inbox: list[Action] = []
        self._ticks = False

    def do(self, action: Action) -> None:
        """Run an action in this node, after those that a pause has held up."""
        self._inbox.append(action)
        if len(self._inbox) == 1:
            self._resume()

    def _resume(self) -> None:
        if self.kernel.now < self.paused_until:
            self.kernel.at(self.paused_until, self._resume)
        elif self.up:
            while self._inbox:
                self._inbox[0]()
                del self._inbox[0]
            if not self._ticks and not self.core.idle:
                self._ticks = True
                self.clock.after(cache.TICK, partial(self.do, self._tick))

    def _tick(self) -> None:
        self._ticks = False
        self.core.tick(self.clock())

    def leased(self) -> int:
        return self.lease[0] if self.kernel.now < self.lease[1] and self.lease[0] not in self.world.offered else 0

    def tell(self, view: View, delay: float, offered: bool = False) -> None:
        def learn() -> None:
            self.kernel.note(self.name, "learns", view)
            if offered:
                self.core.keeper.offered(view.term, self.clock())
            self.core.set_view(view, self.clock())

        self.told_at = max(self.told_at, self.cut_until, self.kernel.now + delay)
        self.kernel.at(self.told_at, partial(self.do, learn))

    def open(self, method: str, member: str, on_message: Any, on_closed: Any) -> Stream | None:
        return Stream(self, self.world.nodes[member], method, on_message, on_closed) if member else None

    def confirm(self) -> None:
        world, kernel = self.world, self.kernel
        term = world.term if world.leader is self and kernel.now >= self.cut_until else 0
        lease = term, kernel.now + LEASE
        if term:
            world.lease_end = lease[1]

        def confirmed() -> None:
            self.lease = lease
            kernel.seen["proofs that arrive after the term" if term and term != world.term else "proofs"] += 1
            self.core.keeper.confirmed(term, self.clock())

        delay = world.delay(0.1)
        if term and world.faulty("late proofs") and kernel.chance(0.08):  # the leadership ends while its proof is on the way
            delay, heir = kernel.between(0.2, 1.2), kernel.random.choice([node for node in world.running if node is not self])
            self.told_at = max(self.told_at, kernel.now + delay)
            kernel.after(0.001, partial(world.elect, heir, kernel.chance(0.6)))
            delay = kernel.between(0.0, 0.02) if kernel.chance(0.4) else delay
        kernel.after(delay, partial(self.do, confirmed))


class Stream:
    """A connection. What was sent still arrives after the sender has closed it."""

    def __init__(self, source: Node, target: Node, method: str, on_message: Any, on_closed: Any) -> None:
        self.source, self.target, self.method, self.on_message, self.on_closed = source, target, method, on_message, on_closed
        self.world, self.open, self.reached = source.world, True, target.up
        self._latest = {source: 0.0, target: 0.0}
        if target.up:
            target.streams.append(self)
        else:
            self.break_off()

    def _carry(self, to: Node, action: Action) -> None:
        kernel = self.world.kernel
        self._latest[to] = max(self._latest[to], self.source.cut_until, self.target.cut_until, kernel.now + self.world.delay(0.02))
        kernel.at(self._latest[to], partial(to.do, action))

    def send(self, message: bytes) -> bool:
        target = self.target
        self._carry(target, lambda: target.core.serve(self.method, message, self._answer, target.clock(), target.leased()))
        return True

    def _answer(self, message: bytes) -> None:
        self.world.kernel.seen["parts handed over"] += self.method == HANDOVER
        self._carry(self.source, lambda: self.open and self.on_message(message, self.source.clock()))

    def close(self) -> None:
        if self.open and self.method == HANDOVER:
            self._carry(self.target, self.target.core.keeper.given)
        self.open = False

    def break_off(self) -> None:
        def closed() -> None:
            if self.open:
                self.world.kernel.seen["handovers broken off" if self.method == HANDOVER else "streams broken off"] += 1
                self.on_closed(self.reached, self.source.clock())

        self.world.kernel.after(0.001, partial(self.source.do, closed))


class Process:
    """A process whose requests go to any node."""

    def __init__(self, world: CacheWorld, name: str, threads: int) -> None:
        self.world, self.kernel, self.name, self.clock = world, world.kernel, name, Clock(world.kernel)
        self.caller = Caller(self.kernel.random.getrandbits(63), self.clock)
        self.interrupted: list[tuple[float, Call]] = []
        self.stalled_until = 0.0  # its requests arrive only then
        for _ in range(threads):
            self._think()

    def _think(self) -> None:
        self.kernel.after(self.kernel.between(0.0, 0.1 if self.kernel.chance(0.6) else 1.0), self._begin)

    def _begin(self) -> None:
        world, kernel = self.world, self.kernel
        if kernel.now > FAULTS_END:
            return
        kind = "clear" if kernel.chance(0.01) else kernel.random.choice(KINDS)
        call = Call(kind, kernel.random.choice(KEYS), None, kernel.now)
        if kind == "incr":
            counter, digit = divmod(world.increments, DIGITS)
            call.target, call.arguments, world.increments = f"count {counter}", 4**digit, world.increments + 1
        elif kind in ("put", "add"):
            call.arguments, call.ttl = b"%d" % len(world.calls), kernel.between(0.05, 0.5) if kernel.chance(0.2) else None
        self.call(call, 3.0 if world.calm else kernel.between(0.2, 1.2), self._think)

    def call(self, call: Call, timeout: float, then: Action) -> None:
        self.world.calls.append(call)
        keys, values = [call.target.encode()], [call.arguments] if call.kind in ("put", "add") else None
        if call.kind == "get":
            steps: Steps[Any] = self.caller.get("values", keys, timeout)
        elif call.kind == "incr":
            steps = self.caller.change(Operation(wire.INCR, "counts", keys, by=call.arguments), timeout)
        else:
            steps = self.caller.change(Operation(getattr(wire, call.kind.upper()), "values", keys, values, call.ttl), timeout)
        call.ended = call.began + timeout / 0.95  # also if it is interrupted
        self._step(call, steps, then, None)

    def _step(self, call: Call, steps: Steps[Any], then: Action, answer: Any) -> None:
        try:
            step = steps.send(answer)
        except StopIteration as end:
            self._end(call, "ok", end.value[0] if call.kind == "get" else end.value)
        except VersionMismatch:  # Django's backend goes on, so the key must be gone
            self.kernel.seen["calls refused for old nodes"] += 1
            self._end(call, "no", None)
            if call.kind in ("put", "delete"):
                self.world.calls.append(attrs.evolve(call, kind="delete", arguments=None, outcome="ok", ttl=None))
        except CoterieError as error:
            self.kernel.require(not isinstance(error, InvalidRequest), f"liveness: {error}")
            self._end(call, "unknown" if isinstance(error, Indeterminate) else "no", None)
            self.kernel.after(self.kernel.between(0.0, 1.0), then)  # its next change would fence this one
            return
        else:
            resume = partial(self._step, call, steps, then)
            if isinstance(step, float):
                self.clock.after(step, partial(resume, None))
            else:
                self._send(step, resume, partial(self._interrupt, call, steps, then))
            return
        then()

    def _send(self, request: Any, resume: Callable[[Any], None], interrupt: Action) -> None:
        world, kernel, waits = self.world, self.kernel, [True]
        node = kernel.random.choice(world.running)

        def first(action: Action) -> None:
            if waits:
                waits.clear()
                action()

        def answer(data: bytes) -> None:
            kernel.seen["answers after their call"] += not waits
            if changes and world.faulty("lost answers") and kernel.chance(0.1):  # the answer is lost, and so is the leader
                lost = kernel.between(0.2, 0.6)
                kernel.after(lost, partial(world.elect, kernel.random.choice(world.running)))
                kernel.after(lost, lambda: first(partial(resume, Indeterminate("the connection ended"))))
            else:
                kernel.after(world.delay(0.02), lambda: first(partial(resume, data)))

        delay = world.delay(0.02)
        if world.faulty("lost connections") and kernel.chance(0.12):  # the process stops waiting, and the request is still on its way
            delay = kernel.between(0.0, 1.0) if kernel.chance(0.7) else delay
            kernel.after(0.002, lambda: first(interrupt if kernel.chance(0.5) else partial(resume, Indeterminate("the connection ended"))))
        if world.faulty("stalls") and kernel.chance(0.04):
            self.stalled_until = kernel.now + kernel.between(0.3, 1.5)
        delay, changes = max(delay, self.stalled_until - kernel.now), isinstance(request, CacheChange)
        kernel.after(delay, partial(node.do, lambda: node.core.request(answer, changes, request.data, node.clock(), node.leased())))
        self.clock.after(request.timeout, lambda: waits and first(partial(resume, DeadlineExceeded("no answer"))))

    def _interrupt(self, call: Call, steps: Steps[Any], then: Action) -> None:
        self.kernel.seen["calls interrupted"] += 1
        steps.close()
        self.interrupted.append((self.kernel.now, call))
        then()

    def _end(self, call: Call, outcome: str, result: Any) -> None:
        call.ended, call.outcome, call.result = self.kernel.now, outcome, result
        self.kernel.note(self.name, "ends", call)
        self.kernel.seen["hits" if call.kind == "get" and result else f"calls with the outcome {outcome}"] += 1
        if outcome == "ok" and call.kind != "get":  # changes that this process has interrupted can only come before this one
            for when, earlier in self.interrupted:
                if when < call.began:
                    earlier.ended = min(earlier.ended, call.began - 1e-9 if earlier.target == call.target else call.ended)


class CacheWorld:
    def __init__(self, seed: int, nodes: int = 0) -> None:
        kernel = self.kernel = Kernel(seed)
        self.calm = seed % 3 == 2
        self.troubles = kernel.random.sample(TROUBLES, kernel.random.randint(1, 2))  # with all at once, few reads would hit
        self.size = 1 << 20 if self.calm or kernel.chance(0.8) else 3500
        self.nodes = {f"n{number}": Node(self, f"n{number}") for number in range(nodes or size_of(seed))}
        self.running = list(self.nodes.values())
        self.term, self.lease_end, self.increments = 0, 0.0, 0
        self.leader: Node | None = None
        self.old: tuple[str, ...] = ()
        self.offered: set[int] = set()  # terms whose leader has given up its lease
        self.calls: list[Call] = []

    def faulty(self, trouble: str = "") -> bool:
        return not self.calm and self.kernel.now < FAULTS_END and trouble in ("", *self.troubles)

    def delay(self, often_slow: float) -> float:
        draw = self.kernel.random.random()
        return 0.6 * draw / often_slow if draw < often_slow and self.faulty() else 0.003 * draw

    # -- Raft and faults ------------------------------------------------------------------------------------------------------

    def elect(self, node: Node, transfer: bool = False) -> None:
        kernel = self.kernel
        if not node.up:
            return
        transfer = transfer and self.leader is not None
        if transfer:
            self.offered.add(self.term)
        self.leader = None
        if not transfer and kernel.now < self.lease_end:
            kernel.at(self.lease_end, lambda: self.leader or self.elect(node))
            return
        kernel.seen["transfers" if transfer else "elections"] += 1
        self.term, self.leader = self.term + 1, node
        kernel.note(node.name, "leads", (self.term, transfer))
        for each in self.running:
            if each is node or not (self.faulty() and kernel.chance(0.25)):
                self._announce(each, transfer)

    def _announce(self, node: Node, transfer: bool = False) -> None:
        leads = node is self.leader
        view = View(self.term, self.leader.name if self.leader else "", leads, self.old)
        node.tell(view, self.delay(0.05 if leads else 0.4), transfer and leads)

    def _fault(self) -> None:
        kernel, leader = self.kernel, self.leader
        if kernel.now > FAULTS_END - 0.5:
            return
        kernel.after(
            kernel.between(0.05, 0.6) if self.faulty("faults of nodes") else kernel.between(0.3, 1.0 if self.calm else 4.0), self._fault
        )
        other = kernel.random.choice([node for node in self.running if node is not leader])
        victim = leader if leader is not None and kernel.chance(0.7) else other
        fault = (
            "transfer"
            if self.calm
            else kernel.random.choice(("transfer",) * 4 + ("pauses", "partitions", "crashes", "cuts", "depose", "old"))
        )
        kernel.note(victim.name, fault)
        kernel.seen[fault] += 1
        if fault == "pauses":
            victim.paused_until = kernel.now + kernel.between(0.1, 2.0)
        elif fault == "partitions":
            victim.cut_until = kernel.now + kernel.between(0.1, 2.0)
        elif fault == "crashes":
            self._restart(victim)
        elif fault == "old" and leader is not None:
            self._set_old(("n9",))
            kernel.after(kernel.between(0.05, 0.5), partial(self._set_old, ()))
        if fault in ("cuts", "crashes"):
            self._cut(victim)
        if fault == "transfer":
            self.elect(other, transfer=leader is not None)
            if not self.calm and leader is not None and kernel.chance(0.2):
                kernel.after(kernel.between(0.0, 0.015), partial(self._cut, leader))
        elif fault == "depose" or (
            victim is leader and fault in ("pauses", "partitions", "crashes") and (not victim.up or kernel.chance(0.7))
        ):
            self.elect(victim if fault == "depose" and self.kernel.chance(0.3) else other)

    def _set_old(self, old: tuple[str, ...]) -> None:
        self.old = old
        for node in self.running:
            self._announce(node)

    def _cut(self, node: Node) -> None:
        while node.streams:
            node.streams.pop().break_off()

    def _restart(self, node: Node) -> None:
        node.up = False
        self.leader = None if self.leader is node else self.leader
        self.nodes[node.name] = Node(self, node.name)
        self.running = list(self.nodes.values())
        if self.leader is not None:
            self._announce(self.nodes[node.name])

    # -- the run and its checks -----------------------------------------------------------------------------------------------

    def run(self) -> None:
        kernel = self.kernel
        with mock.patch.object(cache, "STEP", 2):  # so that a handover has several parts
            self.elect(self.running[0])
            processes = [Process(self, f"p{number}", threads) for number, threads in enumerate((2, 1, 1))]
            kernel.after(0.5, self._fault)
            kernel.run(FAULTS_END + 2.0)
            if not self.calm:
                self.elect(self.running[0])
            kernel.run(END)
            last = [Call("put", "last", b"last", END), Call("get", "last", None, END + 1.0)]
            processes[0].call(last[0], 1.0, lambda: None)
            kernel.at(END + 1.0, partial(processes[1].call, last[1], 1.0, lambda: None))
            kernel.run(END + 2.0)
        kernel.require(last[1].result == b"last", f"liveness: after the faults: {last}")
        for lie in lies(self.calls):
            kernel.fail(f"lie: {lie}")
        self._check_expiry()
        self._check_counts()
        kernel.seen["evictions"] += sum(node.core.keeper.store.evictions for node in self.running)
        if self.calm:
            self._check_kept()

    def _check_expiry(self) -> None:
        writes = {call.arguments: call for call in self.calls if call.ttl is not None}
        for read in self.calls:
            if read.kind == "get" and (write := writes.get(read.result)) and read.began > write.ended + (write.ttl or 0) * 1.1:
                self.kernel.fail(f"expiry: {read} has the value of {write}")

    def _check_counts(self) -> None:
        counters: dict[str, list[Call]] = {}
        for call in self.calls:
            if call.kind == "incr":
                counters.setdefault(call.target, []).append(call)
        for calls in counters.values():
            for call in (each for each in calls if each.outcome == "ok"):
                times = [call.result // other.arguments % 4 for other in calls]
                since = min(other.ended for other, count in zip(calls, times, strict=True) if count) if call.result else 0.0
                for other, count in zip(calls, times, strict=True):
                    # A counter is forgotten as a whole. So it lacks no increment that lies between two of its own.
                    least = other is call or (other.outcome == "ok" and other.ended < call.began and (self.calm or since < other.began))
                    if not least <= count <= (other.outcome != "no"):
                        self.kernel.fail(f"{'kept' if self.calm and not count else 'count'}: {call} contains {other} {count} times")

    def _check_kept(self) -> None:
        for call in self.calls:
            self.kernel.require(call.outcome == "ok", f"kept: a handover has failed {call}")
            if call.kind == "get" and call.result is None:
                related = [each for each in self.calls if each.began < call.ended and (each.target == call.target or each.kind == "clear")]
                removed = max((each.ended for each in related if each.kind in ("delete", "clear") or each.ttl), default=0.0)
                if any(each.kind == "put" and removed < each.began and each.ended < call.began for each in related):
                    self.kernel.fail(f"kept: {call} has missed")


class SoleVoterWorld(CacheWorld):
    """One node, whose runs pass the real `cache_file` to each other. In calm seeds, all its stops are clean."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, 1)
        self.troubles = [trouble for trouble in self.troubles if trouble != "late proofs"]  # those need a second node
        self.file = b""
        self.boots, self.wall_offset = 0, 1e9

    def _moment(self, node: Node) -> Moment:
        return Moment(node.clock(), f"boot {self.boots}", self.wall_offset + self.kernel.now)

    def _happens(self, what: str, chance: float) -> bool:
        if happens := self.faulty() and self.kernel.chance(chance):
            self.kernel.note("n0", what)
            self.kernel.seen[what] += 1
        return happens

    def elect(self, node: Node, transfer: bool = False) -> None:
        if not self.term:
            super().elect(node)
        elif self.leader is not None and self.kernel.now < FAULTS_END:  # an answer was lost
            self._stop()

    def _fault(self) -> None:
        if self.kernel.now < FAULTS_END - 1.5:
            self.kernel.after(self.kernel.between(1.0, 2.0) if self.calm else self.kernel.between(0.3, 1.5), self._fault)
            if self.leader is not None:
                self._crash() if self._happens("crashes", 0.2) else self._stop()

    def _stop(self) -> None:
        kernel, node = self.kernel, self.running[0]
        node.core.set_view(View(), node.clock())
        node.core.close()
        node.up = False
        self.file = b"".join(cache_file.save(node.core.keeper, Position("n0", self.term, self.term), self._moment(node)))
        kernel.seen["caches saved"] += bool(self.file)
        if self.file and self._happens("crashes while saving", 0.2):
            self.file = self.file[: kernel.random.randrange(len(self.file))] + bytes(kernel.random.choice((0, 64)))
        self._crash()

    def _crash(self) -> None:
        """End the node's process. Requests wait for the next one."""
        kernel, before = self.kernel, self.running[0]
        downtime = kernel.between(0.01, 0.4)
        before.up, self.leader = False, None
        node = self.nodes["n0"] = Node(self, "n0")
        self.running = [node]
        if rebooted := kernel.chance(0.3):
            self.boots += 1
        else:
            node.clock = before.clock
        if self._happens("clocks set back", 0.3):  # after a reboot, nobody can notice a smaller step
            self.wall_offset -= kernel.between(100.0, 200.0) if rebooted else kernel.between(0.0, 1.0)
        node.paused_until = kernel.now + downtime
        node.do(partial(self._load, node))
        if self.calm:  # a link sends again what the old node has not read
            before.up = True

    def _load(self, node: Node) -> None:
        kernel, file = self.kernel, self.file
        # The deletion may be lost, as if an older version ran in between. The position alone must be enough.
        self.file = file if self._happens("files not deleted", 0.4) else b""
        if file:
            problem = cache_file.load(node.core.keeper, io.BytesIO(file).read, Position("n0", self.term, self.term), self._moment(node))
            kernel.note("n0", "loads", problem)
            kernel.seen["caches refused or cut short" if problem else "caches loaded"] += 1
        kernel.after(0.001, partial(self._campaign, node))

    def _campaign(self, node: Node) -> None:
        if self._happens("crashes while loading", 0.1):
            self._crash()
            return
        if self.kernel.now < FAULTS_END and self.kernel.chance(0.15):
            self.kernel.seen["stops before serving"] += 1
            self.term += self.kernel.chance(0.5)  # Raft may have begun its term
            self._stop()
            return
        self.term += 1
        self.leader = node
        node.tell(View(self.term), 0.0)
        self._announce(node)


def world_of(seed: int, nodes: int = 0) -> CacheWorld:
    return SoleVoterWorld(seed) if (nodes or size_of(seed)) == 1 else CacheWorld(seed, nodes)


def run(seed: int, nodes: int = 0) -> CacheWorld:
    """Run one seed; raises InvariantViolated if a promise is broken."""
    world = world_of(seed, nodes)
    world.run()
    return world

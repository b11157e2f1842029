"""A simulated server: the real Raft core, a simulated disk, and a state machine.

The code around the core does the worst that the contract of `Ready` allows: the core takes inputs during a write, several Readys wait for the disk,
and messages that may leave before the leader's own write leave at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any

from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.log import SnapshotMark
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import BecameLeader, ConfigurationChanged, Contradicted, DoubtSettled, Event, Ready
from coterie.actors.raft.refusals import Refusal
from coterie.proto.raft_messages import AppendResponse, LogEntry, PreVoteResponse, Server, TimeoutNowRequest, VoteResponse
from tests.sim.clocks import Clock
from tests.sim.coverage import of_event
from tests.sim.disk import SimDisk
from tests.sim.network import Connection
from tests.sim.reads import ReadRequests
from tests.sim.snapshots import Sending, installed_before_a_crash

if TYPE_CHECKING:
    from tests.sim.raft_world import RaftWorld

SYNC = (0.0001, 0.002)


class SimNode:
    def __init__(self, world: RaftWorld, server: Server, pace: float) -> None:
        self.world, self.server, self.id = world, server, server.id
        self.disk = SimDisk()
        self.life = 0
        self.crashed_at = float("-inf")
        self.shut_out_in: int | None = None  # its term when it was shut out; None while it is connected
        self.up = False
        self.paused = False
        self.gone = False  # its disk is lost, and no server with this name returns
        self.reads = ReadRequests(self)
        self.copy: SimDisk | None = None  # an earlier copy of its disk
        self.slow_disk = 0.0  # seconds added to each write
        self.clock = Clock(pace, world.kernel.between(0.0, 1000.0))
        self.core: Any = None
        self.state: Any = None  # owned by the application, which decides what survives a restart
        self.applied = 0
        # the last snapshot, stored with the state machine, and the entries that it covers
        self.installed: tuple[SnapshotMark, list[LogEntry]] | None = None
        self._inbox: list[Any] = []
        self._queue: deque[Ready] = deque()
        self._writing = False
        self._connections: dict[str, Connection] = {}
        self._dialling: set[str] = set()
        self._tick_at = self._deadline = float("inf")
        self._matched: dict[str, tuple[int, int]] = {}
        self._dialled_for: object = None
        self._term = self._commit = self._generation = self._configuration_index = 0

    # -- process -----------------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        kernel = self.world.kernel
        self.life += 1
        kernel.seen["restarts within a lease"] += kernel.now - self.crashed_at < self.world.settings.read_lease
        self.up, self.paused = True, False
        self._inbox, self._queue, self._writing = [], deque(), False
        self._connections, self._dialling, self._tick_at = {}, set(), float("inf")
        self._matched, self._dialled_for = {}, None
        self.reads = ReadRequests(self)
        self.applied = self.world.application.start(self)
        installed_before_a_crash(self)
        random = Random(kernel.random.random())
        self.core = RaftCore(
            self.server,
            self.world.settings,
            self.disk,
            self.applied,
            self.now(),
            random,
            self.disk.doubt_at_start(),
        )
        self._term, self._commit, self._generation = self.core.term, self.core.commit, 0
        self._configuration_index = self.core.configuration_index
        kernel.note(self.id, "start", f"term {self.core.term} last {self.core.last_index} applied {self.applied}")
        self.step()
        if self.life > 1:
            self.world.bootstrap_if_first(self)

    def crash(self) -> None:
        """Kill the process.

        Unsynced data is lost; a running write may have completed unnoticed.
        """
        kernel = self.world.kernel
        kernel.note(self.id, "crash")
        kernel.seen["crashes"] += 1
        if self._writing and kernel.chance(0.3):
            self._write(self._queue[0])
            kernel.seen["unreported writes completed"] += 1
        elif self._writing:
            kernel.seen["unsynced writes lost"] += 1
        self.up = False
        self.crashed_at = kernel.now
        self.core = None
        self.world.network.close_all_of(self)

    def pause(self, seconds: float) -> None:
        self.paused = True
        life = self.life
        self.world.kernel.note(self.id, "pause", seconds)

        def resume() -> None:
            if self.up and self.life == life:
                self.paused = False
                self.world.kernel.note(self.id, "resume")
                self.step()

        self.world.kernel.after(seconds, resume)

    def reachable(self) -> bool:
        return self.up and not self.paused

    def attempt(self, action: Callable[[], Any]) -> Any:
        """Ask the core for something that it may refuse.

        Return its result (True instead of None), or None if it refuses.
        """
        try:
            result = action()
        except Refusal as refusal:
            self.world.kernel.note(self.id, "refused", refusal)
            return None
        self.step()
        return True if result is None else result

    def now(self) -> float:
        """Return the time of its own monotonic clock."""
        return self.clock.local(self.world.kernel.now)

    # -- inputs ------------------------------------------------------------------------------------------------------------------

    def on_request(self, handle: Any, message: Any) -> None:
        self.world.kernel.note(self.id, "request", message)
        if message.__class__ is TimeoutNowRequest:
            late = 0 < message.term < self.core.term
            self.world.kernel.seen["late requests to take over" if late else "leaderships transferred"] += 1
        self.core.request(handle, message, self.now())
        self.step()

    def on_response(self, peer: str, token: object, message: Any) -> None:
        self.world.kernel.note(self.id, "answer", (peer, token, message))
        if message.__class__ is PreVoteResponse or message.__class__ is VoteResponse:
            kind = "pre-votes" if message.__class__ is PreVoteResponse else "votes"
            self.world.kernel.seen[f"{kind} {'given' if message.granted else 'refused'}"] += 1
        self.core.response(peer, token, message, self.now())
        self.step()

    def on_connected(self, peer: str, connection: Connection) -> None:
        self.world.kernel.note(self.id, "connected", peer)
        self._connections[peer] = connection
        self.core.connected(peer, self.now())
        self.step()

    def on_disconnected(self, peer: str, connection: Connection) -> None:
        if connection.client_life != self.life or self._connections.get(peer) is not connection:
            return
        self.world.kernel.note(self.id, "disconnected", peer)
        del self._connections[peer]
        self._dialled_for = None
        if connection.hung_up:
            self._dial_later(peer, 0.01, 0.05)
        self.core.disconnected(peer, self.now())
        self.step()

    def on_snapshot(self, sending: Sending) -> None:
        """Handle an InstallSnapshot request and the content that follows later."""
        kernel, life = self.world.kernel, self.life
        kernel.note(self.id, "snapshot", sending.mark)
        wanted = self.core.request((sending, None), sending.request, self.now())
        self.step()
        if wanted:
            kernel.after(kernel.between(0.001, 0.3), lambda: self._install(sending, life))

    def _install(self, sending: Sending, life: int) -> None:
        if not self.up or life != self.life:
            return
        if self.paused:
            self.world.kernel.after(0.02, lambda: self._install(sending, life))
            return
        if sending.mark.index > self.applied:
            self.world.application.restore(self, sending.mark, sending.content)
            self.installed = (sending.mark, sending.history)
            # The log may have got further meanwhile. Its entries up to the mark are part of the snapshot, and are skipped.
            self.applied = sending.mark.index
            self.world.kernel.seen["snapshots installed"] += 1
            if self.world.chaos.crashes_during_installation(self):
                return
            self.reads.applied()
        self.world.kernel.note(self.id, "restored", sending.mark.index)
        self.core.installed((sending, None), sending.mark, self.now())
        self.world.oracle.truncated(self)
        self.step()

    def _plan_tick(self) -> None:
        """Schedule the next tick, unless an earlier one is scheduled.

        Deadlines move back often, and that tick plans the next.
        """
        deadline = max(self.clock.when(self.core.deadline()), self.world.kernel.now + 0.0005)
        self._deadline = deadline
        if deadline < self._tick_at - 1e-9:
            self._tick_at = deadline
            life = self.life
            self.world.kernel.at(deadline, lambda: self._tick(life, deadline))

    def _tick(self, life: int, planned: float) -> None:
        if not self.up or life != self.life or self._tick_at != planned:
            return
        if self.paused:
            self.world.kernel.after(0.05, lambda: self._tick(life, planned))
            return
        self._tick_at = float("inf")
        if self.world.kernel.now < self._deadline:
            self._plan_tick()
            return
        self.core.tick(self.now())
        self.step()

    # -- effects of the core -----------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Process the core's output, check the invariants, and plan the next tick."""
        if not self.reachable():
            return
        silent = True
        while (ready := self.core.ready()) is not None:
            silent = False
            for send in ready.before:
                self._send(send)
            for snapshot in ready.snapshots:
                Sending(self, snapshot)
            if ready.confirmed or ready.unconfirmed:
                self.reads.on_ready(ready)
            self._queue.append(ready)
            self._check()
            self._process_queue()
        if silent:
            self._check()
        self._dial()
        self._plan_tick()

    def _process_queue(self) -> None:
        """Process the Readys in order; one that needs the disk delays those after it."""
        life = self.life
        while self._queue and not self._writing:
            ready = self._queue[0]
            if ready.must_store:
                self._writing = True
                delay = self.world.kernel.between(*SYNC) + self.slow_disk
                self.world.kernel.after(delay, lambda: self._stored(life))
                return
            self._queue.popleft()
            self._effects(ready)

    def _stored(self, life: int) -> None:
        if not self.up or life != self.life:
            return
        if self.paused:
            self.world.kernel.after(0.02, lambda: self._stored(life))
            return
        ready = self._queue.popleft()
        self._write(ready)
        self._writing = False
        self.core.stored(self.disk.last_index, self.disk.last_term)
        self._effects(ready)
        self._process_queue()
        self.step()

    def _write(self, ready: Ready) -> None:
        if ready.mark is not None:
            # On a slow disk, this may already be a later snapshot than the one of this write.
            assert self.installed is not None
            self.disk.reset(ready.mark, self.installed[1][: ready.mark.index])
        self.world.oracle.written(self, ready)
        self.disk.write(ready.entries, ready.hard_state, ready.truncate_from, ready.doubt, ready.seen)

    def _effects(self, ready: Ready) -> None:
        world = self.world
        for send in ready.after:
            world.oracle.on_request_sent(self, send)
            self._send(send)
        for (connection, token), response in ready.replies:
            if connection is None:
                continue
            if isinstance(response, (AppendResponse, VoteResponse)):
                world.oracle.on_response_sent(self, connection.client.id, token, response)
            connection.answer(token, response)
        for entry, context in ready.committed:
            # The entry was committed before the snapshot that contains it arrived
            if self.installed is not None and entry.index <= self.installed[0].index:
                if context is not None:
                    world.application.abandoned(self, context)
                continue
            world.oracle.applied(self, entry)
            self.applied = entry.index
            world.application.apply(self, entry, context)
        if ready.committed:
            self.core.applied_to(self.applied)
            if self.reads.waits():
                self.reads.applied()
        for context in ready.abandoned:
            world.kernel.seen["proposals abandoned"] += 1
            world.application.abandoned(self, context)
        for event in ready.events:
            world.kernel.note(self.id, "event", event)
            world.kernel.seen[of_event(event)] += 1
            self._on_event(event)

    def _on_event(self, event: Event) -> None:
        world = self.world
        if isinstance(event, Contradicted):
            world.kernel.fail(f"{self.id}: a leader contradicts what is committed: {event}")
        elif isinstance(event, DoubtSettled):
            self.disk.doubt, self.disk.older = None, False
        elif isinstance(event, BecameLeader):
            world.chaos.on_new_leader(self)
        elif isinstance(event, ConfigurationChanged):
            world.kernel.seen["configurations cut off"] += event.index < self._configuration_index
            self._configuration_index = event.index

    def _send(self, send: Any) -> None:
        connection = self._connections.get(send.peer)
        if connection is not None and connection.open:
            connection.send(send.token, send.request)
        else:
            life = self.life
            token = send.token

            def refused() -> None:
                if self.reachable() and self.life == life:
                    self.on_response(send.peer, token, None)

            self.world.kernel.after(0.0005, refused)

    def _dial(self) -> None:
        """Connect to the peers that the core needs, and close other connections."""
        node = self.core
        state = (node.configuration, node.role is RaftRole.LEADER, len(node.followers))
        if state == self._dialled_for:
            return
        self._dialled_for = state
        wanted = {server.id for server in self.core.peers()}
        for peer in sorted(wanted):
            if peer not in self._connections and peer not in self._dialling:
                self._dialling.add(peer)
                life = self.life
                self.world.kernel.after(self.world.network.latency(), lambda peer=peer, life=life: self._dialled(peer, life))
        for peer in sorted(set(self._connections) - wanted):
            if peer in self._connections:  # closing a connection steps this node, which may close the next one
                self._connections[peer].close("no longer a peer")

    def _dialled(self, peer: str, life: int) -> None:
        if not self.up or life != self.life:
            return
        self._dialling.discard(peer)
        self._dialled_for = None
        if self.paused or peer in self._connections or peer not in {server.id for server in self.core.peers()}:
            return
        world, host = self.world, self.world.nodes[peer]
        if world.network.is_shut(self.id, peer) or (host.up and world.network.open_path(self.id, peer)):
            connection = Connection(world.network, self, host)
            world.network.connections.add(connection)
            self.on_connected(peer, connection)
        else:
            self._dial_later(peer, 0.05, 0.25)

    def _dial_later(self, peer: str, shortest: float, longest: float) -> None:
        kernel, life = self.world.kernel, self.life
        self._dialling.add(peer)
        kernel.after(kernel.between(shortest, longest), lambda: self._dialled(peer, life))

    # -- invariants --------------------------------------------------------------------------------------------------------------

    def _check(self) -> None:
        node, oracle = self.core, self.world.oracle
        term, commit = node.term, node.commit
        if self.shut_out_in is not None and term > self.shut_out_in and node.role is RaftRole.CANDIDATE:
            oracle.on_campaign_while_shut_out(self)
        if term < self._term or commit < self._commit:
            self.world.kernel.fail(f"{self.id}: term or commit index went back: {self._term}, {self._commit} to {term}, {commit}")
        if commit > self._commit:
            oracle.committed(self, self._commit + 1, commit)
        if node.log.generation != self._generation:
            self._generation = node.log.generation
            oracle.truncated(self)
        if node.role is RaftRole.LEADER:
            if oracle.leaders.get(term) != self.id:
                oracle.leads(self)
            oracle.matches(self, self._matched)
        self._term, self._commit = term, commit

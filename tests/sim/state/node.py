"""A simulated node: the real `StateCore` on the real Raft core.

Small stand-ins replace what lies between the two: the publisher with its forwarding, the buffer, and the actor that feeds the state's core.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from itertools import groupby
from typing import Any, NamedTuple

from coterie.actors.buffer.contract import StateHead
from coterie.actors.buffer.storage import Storage
from coterie.actors.errors import CoterieError, DiskFull, Indeterminate, NoQuorum, NotLeader
from coterie.actors.messages import PublishedMany
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.raft.messages import Leadership, ReadPoint
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import Ready
from coterie.actors.raft.refusals import Refusal
from coterie.actors.replication.messages import ProposeCommands, ProposeEntry, ReadFrom, Topology
from coterie.actors.runtime import LightFuture, clock
from coterie.node.fitness import Signs, judge
from coterie.proto.command import ORIGIN_BYTES, STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.proto.formats import FORMAT_8
from coterie.proto.raft_messages import COMMAND, LogEntry, Server
from coterie.proto.record_batch import decode_timed, encode_batch, encode_entry
from coterie.state.codec import skip_command
from coterie.state.commits import Commit, stored_state
from coterie.state.core import StateCore
from coterie.state.messages import ProcessEnded, ProcessStarted, RenewLease
from coterie.state.ports import Ports
from coterie.transport.logs import Log
from tests.sim.application import Application
from tests.sim.node import SimNode
from tests.sim.oracle import term_of
from tests.sim.snapshots import Sending
from tests.sim.state.buffer import Buffer, Image
from tests.sim.state.machine import MachineClock, Thread

TIMEOUT = 2.0  # seconds for requests that set none
SLICE = 8  # commands that the state's core applies in one turn
COMMITS = 0.15  # the share of those turns that begin a commit of the tables
LOG = Log("coterie.sim")


class Publish(NamedTuple):
    """Commands on their way to the log. `answer` gets PublishedMany or an error."""

    records: list[bytes]
    deadline: float
    forced: bool
    answer: Callable[[PublishedMany | CoterieError], object]


class StateNode(SimNode):
    """A machine with its node.

    Attributes:
        full: The disk is full, so the state's core gets no commands.
        lagging: The node has the commands, but the state's core doesn't apply them.
        proven_dead: The processes whose lock on their file is free.
    """

    def __init__(self, world: Any, server: Server, pace: float) -> None:
        super().__init__(world, server, pace)
        self.clock: MachineClock = MachineClock(pace, world.kernel.between(0.0, 1000.0))
        self.state = Buffer()
        self.full = self.lagging = False
        self.processes: list[Any] = []
        self.proven_dead: set[str] = set()
        self.run: NodeRun

    def step(self) -> None:
        super().step()
        if self.reachable():
            self.run.stepped()

    @property
    def may_lead(self) -> bool:
        """Whether Raft or the replica takes this node for the leader."""
        return self.up and (self.core.role is RaftRole.LEADER or self.run.leads)

    def has_file(self, process: str) -> bool:
        """Return whether a process has its file in this node's directory."""
        return process in self.proven_dead or any(each.id == process for each in self.processes)

    def crash(self) -> None:
        super().crash()
        self.run.thread.ended = True
        tables = self.run.core.state.tables
        self.world.kernel.seen["crashes during a commit"] += self.run.committing
        self.world.kernel.seen["uncommitted changes lost"] += tables.storage is not None and tables.weight > 0
        for process in self.processes:
            process.node_ended()

    def on_snapshot(self, sending: Sending) -> None:
        if sending.client.up and sending.client.life == sending._life:  # otherwise it may be from before a restore
            super().on_snapshot(sending)


class NodeRun:
    """One start of a node."""

    reuses_answers = False  # as a real sole voter does. Most worlds let one node stand for several, whose reads always wait

    def __init__(self, node: StateNode) -> None:
        self.node, self.world, self.kernel, self.buffer = node, node.world, node.world.kernel, node.state
        self.thread = Thread(node, self._wake, self._flush)
        self.epoch = self.world.truth.epoch
        self.world.time.clock = node.clock
        ports = Ports(
            log=LOG,
            now=clock.now,
            wall=self.world.time.time,
            when_done=self.thread.when_done,
            in_background=self._in_background,
            propose=self._propose,
            propose_entry=self._propose_entry,
            read_index=lambda leader, timeout: self._call(leader, timeout, NodeRun._last_command),
            confirm=self._confirm,
            renew=self._renew,
            refusal=lambda: judge(Signs(disk_full="full")).refusal(node.id) if node.full else None,
            has_ended=node.proven_dead.__contains__,
            has_begun=lambda process, *attempt: node.has_file(process) and (process, *attempt) in self.world.begun,
        )
        self.core = StateCore(node.id, self.kernel.random.randbytes(ORIGIN_BYTES), TIMEOUT, ports, self.world.limits)
        self.core.progress.stored = self.stored_at_start = len(self.buffer.commands)
        self.attached: set[str] = set()
        self._noticed: tuple[Any, ...] = ()
        self._topology = Topology(reads=self.world.older)
        self._queue: list[Publish] = []
        self._forwarded: dict[int, Publish] = {}
        self._forwards = self._skipped_in = 0
        self._counting: list[tuple[ReadPoint, LightFuture]] = []  # reads that wait for their Raft index
        self._busy = False  # loading a snapshot, or between two slices
        self.committing = False
        self.feed()

    # -- the state's core ---------------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self._topology.leads

    def receive(self, message: Any, reply: LightFuture) -> None:
        """Handle a message in the node's thread."""
        if isinstance(message, ProcessStarted):
            self.attached.add(message.process)
        elif isinstance(message, ProcessEnded):
            self.attached.discard(message.process)
        try:
            self.core.receive(message, reply)
        except CoterieError as error:
            reply.fail(error)
        if self.node.full:
            self.world.truth.asked_with_a_full_disk(self.node, message, reply)

    def feed(self) -> None:
        self.thread.post(self._apply)

    def _apply(self) -> None:
        node, progress, buffer = self.node, self.core.progress, self.buffer
        if node.full:
            return
        progress.stored = len(buffer.commands)
        if self._busy or node.lagging or progress.applied >= progress.stored:
            return
        if buffer.covered > progress.applied and not self.committing:
            self._later(0.3, partial(self._load, buffer.image, buffer.commands[: buffer.covered]))
            return
        self._apply_slice(buffer.commands[progress.applied : progress.applied + SLICE])
        if self.core.state.format >= FORMAT_8 and not self.committing and self.kernel.chance(COMMITS):
            self.committing = True
            self.thread.after(self.kernel.between(0.0, 0.4), partial(self._write, Commit(self.core, buffer.index)))
        if progress.applied < progress.stored:
            self._later(0.05, lambda: None)

    def _apply_slice(self, records: list[bytes]) -> None:
        stamped = zip(self.world.truth.stamps[self.core.progress.applied :], records, strict=False)
        for stamp, of_entry in groupby(stamped, lambda each: each[0]):
            self.core.apply([record for _, record in of_entry], *stamp)
            self.world.truth.check_digest(self)

    def _later(self, longest: float, work: Callable[[], object]) -> None:
        def proceed() -> None:
            self._busy = False
            work()
            self._apply()

        self._busy = True
        self.thread.after(self.kernel.between(0.0, longest), proceed)

    def _load(self, image: Image, commands: list[bytes]) -> None:
        self.kernel.seen["snapshots of the state loaded"] += 1
        index, state, sessions = stored_state(image)
        if image.storage is not None:
            self.kernel.seen["tables loaded"] += 1
            self.world.truth.check_stored(self.node, state, commands)
        self.core.restore(index, state, sessions)

    def take_image(self) -> None:
        core = self.core
        if core.state.format < FORMAT_8 and core.progress.applied > self.buffer.covered:
            blocks = [*core.sessions.blocks(), *chunk_blocks(core.state.snapshot())]
            self.buffer.image = Image(StateHead(core.progress.applied, self.buffer.index, len(blocks), sum(map(len, blocks))), blocks)

    def _write(self, commit: Commit) -> None:
        """Store a commit, or fail. The state learns the outcome later."""
        storage = None if self.node.full or self.kernel.chance(0.15) else commit.write(self.buffer, self.buffer)
        self.kernel.seen["commits failed" if storage is None else "commits"] += 1
        self.kernel.note(self.node.id, "has stored", self.buffer.covered)
        self.thread.after(self.kernel.between(0.0, 0.2), partial(self._end_commit, storage))

    def _end_commit(self, storage: Storage | None) -> None:
        self.committing = False
        self.core.state.end_commit(storage)

    def _in_background(self, work: Callable[[], Any]) -> LightFuture:
        done = LightFuture()
        self.thread.after(self.kernel.between(0.0, 0.1), lambda: done.set(work()))
        return done

    def _wake(self) -> None:
        self.core.wake()

    def _flush(self) -> float | None:
        self.core.flush()
        if self._queue:
            self._publish()
        return clock.for_timer(self.core.wake_at)

    # -- Raft ---------------------------------------------------------------------------------------------------------------------

    def stepped(self) -> None:
        """Pass a change of the leader on, with the delay of a message."""
        core = self.node.core
        leads = core.role is RaftRole.LEADER and term_of(self.node, core.commit) == core.term
        noticed = core.term, core.leader.id if core.leader else "", leads, self.world.older
        if noticed != self._noticed:
            self._noticed = noticed
            self.thread.post(partial(self._set_topology, Topology(*noticed[:3], reads=self.world.older)))
        self.thread.resume()

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        if before.leader_id != topology.leader_id:
            for number in tuple(self._forwarded):
                self._replied(number, Indeterminate("the leader has changed"))
        self.receive(topology, LightFuture())

    def committed(self, entry: LogEntry, context: Publish | None) -> None:
        buffer, records = self.buffer, records_of(entry.data) if entry.kind == COMMAND else ()
        first, buffer.index = len(buffer.commands) + 1, entry.index
        self.world.truth.committed(entry.index, records)
        if records:
            buffer.commands += records
            self.feed()
        if context is not None:
            context.answer(PublishedMany(STATE_TOPIC, first, len(records), entry.index))
        if self.kernel.chance(0.2):
            buffer.sync()

    def _confirm(self) -> LightFuture:
        confirmed, node = LightFuture(), self.node
        if node.attempt(lambda: node.core.read_index((confirmed, node.core.term), node.now())) is None:
            confirmed.fail(NotLeader())
        return confirmed

    # The next three are the interface of `SimNode.reads`.

    def on_ready(self, ready: Ready) -> None:
        for (confirmed, term), index, by_lease in ready.confirmed:
            confirmed.set(ReadPoint(index, by_lease, Leadership(term), self.node.core.watch_read_index(index)))
        for confirmed, _ in ready.unconfirmed:
            confirmed.fail(NotLeader())

    def waits(self) -> bool:
        return bool(self._counting)

    def applied(self) -> None:
        waiting, self._counting = self._counting, []
        for point, reply in waiting:
            if point.index <= self.buffer.index:
                reply.set(ReadFrom(len(self.buffer.commands), False, point.still_holds if self.reuses_answers else None))
            else:
                self._counting.append((point, reply))

    def _last_command(self, reply: LightFuture) -> None:
        def count() -> None:
            if confirmed.error is not None:
                reply.fail(confirmed.error)
            else:
                self._counting.append((confirmed.get(), reply))
                self.applied()

        confirmed = self._confirm()
        confirmed.on_done(count)

    # -- other nodes --------------------------------------------------------------------------------------------------------------

    def _send(self, receiver: StateNode, call: Callable[[], object]) -> None:
        """Make a call in the thread of another node, if the network lets it arrive."""
        if receiver is self.node:
            self.thread.post(call)
        else:
            self.world.network.post(self.node, receiver, partial(receiver.run.thread.post, call))

    def _call(self, leader: str, timeout: float, handle: Callable[[NodeRun, LightFuture], object]) -> LightFuture:
        answer, there, receiver = LightFuture(), LightFuture(), self.world.nodes[leader]
        run = receiver.run
        there.on_done(lambda: run._send(self.node, partial(there.pass_to, answer)))
        self._send(receiver, partial(handle, run, there))
        self.kernel.after(timeout, lambda: answer.done or answer.fail(NoQuorum("the leader did not answer")))
        return answer

    def _renew(self, leader: str, processes: tuple[str, ...], timeout: float) -> LightFuture:
        self.world.truth.renews(self.node, processes, self.attached)
        return self._call(leader, timeout, lambda run, reply: run.receive(RenewLease(self.node.id, processes), reply))

    # -- the publisher ------------------------------------------------------------------------------------------------------------

    def _propose(self, message: ProposeCommands) -> bool:
        for records, timeout, forced, reply in message.requests:
            self._queue.append(Publish(records, self.kernel.now + timeout, forced, partial(_resolve, reply)))
        return True

    def _propose_entry(self, message: ProposeEntry) -> bool:
        """Pass an entry to Raft, which takes it only in its term. Some get lost."""

        def append() -> None:
            if node.core.term == message.term:
                node.attempt(lambda: node.core.propose([encode_entry(batches, shared=True)], [None], node.now()))

        node = self.node
        batches = [encode_batch(topic, 0, records).data for topic, records in message.records.items()]
        if self.kernel.chance(self.world.lost_forwards / 2):
            self.kernel.seen["entries lost before Raft"] += 1
        else:
            self.thread.post(append)
        return True

    def _publish(self) -> None:
        topology = self._topology
        waiting, self._queue = self._queue, []
        for publish in waiting:
            if publish.deadline <= self.kernel.now:
                publish.answer(NoQuorum("no leader was found within the deadline"))
            elif topology.leads:
                if not self._append(publish):
                    self._queue.append(publish)
            elif topology.leader_id not in ("", self.node.id):
                self._forward(publish, self.world.nodes[topology.leader_id])
            else:
                self._queue.append(publish)

    def _append(self, publish: Publish) -> bool:
        """Propose commands. Returns False if this node doesn't lead."""
        node, term = self.node, self._topology.term
        if not self._topology.leads or node.core.term != term:
            return False
        if self.world.below_reserve and not publish.forced:
            self.kernel.seen["commands refused below the reserve"] += 1
            publish.answer(DiskFull("the disks are below their reserve"))
            return True
        try:
            if term >= FORCED_TERMS and term != self._skipped_in:
                node.core.propose([_entry([skip_command(term // FORCED_TERMS, self.world.time.time())])], [None], node.now())
                self._skipped_in = term
            node.core.propose([_entry(publish.records)], [publish], node.now())
        except Refusal:
            return False
        node.step()
        return True

    def _forward(self, publish: Publish, leader: StateNode) -> None:
        kernel, run = self.kernel, leader.run
        number = self._forwards = self._forwards + 1
        self._forwarded[number] = publish

        def answer(outcome: PublishedMany | CoterieError) -> None:
            run._send(self.node, partial(self._replied, number, outcome))

        def arrive() -> None:
            if not run._append(publish._replace(answer=answer)):
                answer(NotLeader())

        if not kernel.chance(self.world.lost_forwards):
            self._send(leader, arrive)
            return
        # The connection breaks. The leader may still read the commands from its socket.
        self.thread.after(kernel.between(0.0, 0.5), partial(self._replied, number, Indeterminate("the connection to the leader broke")))
        late = kernel.chance(0.6)
        kernel.seen["forwards late" if late else "forwards lost"] += 1
        if late:
            run.thread.after(kernel.between(0.0, 2.5), arrive)

    def _replied(self, number: int, outcome: PublishedMany | CoterieError) -> None:
        publish = self._forwarded.pop(number, None)
        if publish is not None and isinstance(outcome, NotLeader):
            self.thread.after(0.05, partial(self._queue_again, publish))
        elif publish is not None:
            publish.answer(outcome)

    def _queue_again(self, publish: Publish) -> None:
        self._queue.append(publish)


class Commands(Application):
    """Connects the simulated Raft to the nodes' buffers."""

    run_class = NodeRun

    def start(self, node: Any) -> int:
        buffer: Buffer = node.state
        buffer.index, count = buffer.synced
        del buffer.commands[count:]
        node.reads = node.run = self.run_class(node)
        for process in node.processes:
            process.node_started()
        return buffer.index

    def sync(self, node: Any) -> int:
        if self.world.kernel.chance(0.6):
            node.run.take_image()
        return int(node.state.sync())

    def snapshot(self, node: Any) -> tuple[int, Any]:
        buffer: Buffer = node.state
        return buffer.synced[0], (buffer.commands[: buffer.synced[1]], buffer.image and buffer.image.copy())

    def restore(self, node: Any, mark: Any, content: Any) -> None:
        buffer: Buffer = node.state
        commands, image = content
        buffer.commands = list(commands)
        buffer.image = image and image.copy()
        buffer.index = mark.index
        self.world.kernel.seen["snapshots with rows"] += image is not None and image.storage is not None
        buffer.sync()
        node.run.feed()

    def apply(self, node: Any, entry: LogEntry, context: Any) -> None:
        node.run.committed(entry, context)

    def abandoned(self, node: Any, context: Publish) -> None:
        context.answer(Indeterminate("the leader stepped down"))

    def served(self) -> bool:
        return True


def _resolve(reply: Any, outcome: PublishedMany | CoterieError) -> None:
    if isinstance(outcome, CoterieError):
        reply.fail(outcome)
    else:
        reply.set(outcome)


def _entry(records: list[bytes]) -> bytes:
    return encode_entry([encode_batch(STATE_TOPIC, 0, records).data], shared=True)


@lru_cache(maxsize=256)
def records_of(data: bytes) -> tuple[bytes, ...]:
    return tuple(record for batch in decode_timed(data)[1] if batch.topic == STATE_TOPIC for record in batch.records)

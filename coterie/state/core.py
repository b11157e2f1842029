"""One node's copy of the shared state, and all decisions about it.

    caller ─► proposals ─► publisher ─► Raft ─► publisher ─► apply ─► caller, watches

Pure code: it reaches time, the log and other nodes only through `Ports`. `actor` runs it in a node, and the simulator on its own.
While nobody uses the shared state, it has no timers and writes nothing.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final

import attrs
import msgpack
import msgspec

from coterie.actors.commands.channel import Channel
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.commands.proposals import Proposals, Request, outcome_again, outcome_of, outcomes_in
from coterie.actors.commands.reads import CurrentReads, WaitingRead
from coterie.actors.commands.sessions import Result, Row, Sessions, StateSessions
from coterie.actors.errors import (
    CoterieError,
    HandlerFailed,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    Overloaded,
    StorageError,
    describe,
)
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.publish_checks import check_command, check_data, check_timeout
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.proto import warning_kinds
from coterie.proto.command import MAX_PACKED, STATE_TOPIC, UnknownCommand, decode_command
from coterie.proto.errors import WireError
from coterie.proto.formats import FORMAT_14, FORMAT_15, NEWEST_FORMAT, OLDEST_PEER
from coterie.proto.packing import pack
from coterie.proto.record_batch import Record
from coterie.proto.status_warnings import StatusWarning
from coterie.state import queries
from coterie.state.clients import Clients
from coterie.state.codec import decode, encode
from coterie.state.commands import ACQUIRING, ACTOR_OPS, ADDING, GROWING, LOCKING, STORE_OPS, TASK_OPS, WINDOWED, Command
from coterie.state.declarations import Effect, ops_with
from coterie.state.digests import Digests, Span
from coterie.state.durable import node as actor_node
from coterie.state.durable import reports as actor_reports
from coterie.state.durable.commands import FireTimers
from coterie.state.durable.messages import KEYS
from coterie.state.durable.repairs import SignalMessage
from coterie.state.formats import FormatGate
from coterie.state.jobs import reports as job_reports
from coterie.state.leading import DELAY, Leading
from coterie.state.limit_warnings import crowded_message_ids, evicted_replies, reached_limits
from coterie.state.limits import SetLimits
from coterie.state.locks import LockGranted
from coterie.state.messages import (
    AppliedBatch,
    ClientsHeard,
    GetActors,
    GetJobs,
    GetTasks,
    ProcessEnded,
    ProcessStarted,
    ReleaseEnded,
    RenewLease,
    StateBatch,
    StateCommand,
    StateRead,
    StateRequest,
    StopWatch,
    WatchMap,
    WatchOwned,
    check_size,
    format_of,
)
from coterie.state.needs import NeedReports
from coterie.state.ports import Ports
from coterie.state.processes import Processes
from coterie.state.space import largest_uses
from coterie.state.state import SharedState
from coterie.state.stores import node as store_node
from coterie.state.stores import reports as store_reports
from coterie.state.stores.commands import GROUP_LOCK
from coterie.state.tables import BrokenReference
from coterie.state.tasks import reports as task_reports
from coterie.state.tasks.commands import LEAVING, Work
from coterie.state.tasks.node import TaskNode
from coterie.state.unfit_node import StandingAside
from coterie.state.watches import StateWatches

PROPOSAL_TIMEOUT: Final = 5.0  # seconds for the node's own commands; it proposes them again if they have had no effect
REPLY_WAIT: Final = 0.1  # seconds for which the answer to a stored ask waits for the actor's reply. See `StateCommand.awaits`
MAX_BULK_READS: Final = 1024  # reads of whole maps that may wait for the thread that answers them
RELEASING: Final = frozenset({"release", "break_lock", "expire_lock"})  # they read the disk only for the lock of a worker for keys
TABLE_OPS: Final = frozenset(
    {*TASK_OPS, *STORE_OPS, *ACTOR_OPS, "end_process", "expire_leases", *RELEASING}
)  # the commands that may read the disk
PORTABLE_OPS: Final = frozenset({"enqueue", "end_attempt", "signal_message", *STORE_OPS})  # see `Request.is_portable`
PACKED_OPS: Final = frozenset({"enqueue", "end_attempt"})  # A request with only one of these ops becomes one record.
MAX_PACKED_BYTES: Final = 1 << 20  # A larger request keeps a record for each command.
MAY_FREE: Final = ops_with(Effect.COMMITS) | {"acquire"}  # see `StateCommand.frees`
TABLE_READS: Final = queries.OF_TABLES.union(store_node.QUERIES, actor_node.QUERIES)
CONSISTENCIES: Final = ("linearizable", "lease", "local")  # a read for `lease` gets the stronger guarantee
CHANNEL: Final = Channel(
    topic=STATE_TOPIC,
    noun="change",
    applier="this node",
    if_behind="see `coterie status` for why it is behind",
    own_limits=True,  # so that topics can't starve it
    max_reads=65_536,
    max_read_bytes=64 << 20,
)

StateCoreMessage = StateRequest | Topology | ReleaseEnded | GetActors | GetJobs | GetTasks | RenewLease


class StateCore:
    """Proposes, applies and reads the commands of the shared state.

    Pass it messages and committed commands, call `flush` after each batch of them, and `wake` at `wake_at`.

    Args:
        origin: Random bytes that mark the commands of this start of the node.
        timeout: Seconds for requests that set none.
        limits: Those that this node sets when it leads. None: the defaults.
    """

    def __init__(self, node: str, origin: bytes, timeout: float, ports: Ports, limits: SetLimits | None = None) -> None:
        self._node, self._origin, self._timeout, self._ports = node, origin, timeout, ports
        self.state = SharedState()
        self.sessions: Sessions = StateSessions()
        self.progress = CommandProgress(ports.now())
        self.counters = {"commands_failed": 0, "commands_repeated": 0, "commands_expired": 0, "commands_malformed": 0}
        self.uncommitted = ""  # why too many changes wait for a commit. Until it succeeds, the node refuses new work
        self.needs = NeedReports()
        self.digests = Digests()
        self._has_leader = self._leads = False
        self._term = 0
        self._log_clock = math.inf  # This is the time of the latest applied entry, minus `ports.now()` when it was applied.
        of_values = attrs.evolve(ports, wall=self._time_of_reads)
        self._reads = CurrentReads(CHANNEL, ports, self.progress)
        self._proposals = Proposals(origin, timeout, ports.propose, self._reads, lambda: self.sessions)
        self._processes = Processes(node, self.state, ports, self._propose, origin.hex())
        self._clients = Clients(self.state, ports)
        self._leading = Leading(self.state, ports, self._propose)
        self._watches = StateWatches(node, self.state, of_values, self.progress)
        self._tasks = TaskNode(node, self.state, ports, self._propose, self._processes.is_attached)
        self._format = FormatGate(node, self.state, ports, self._propose_for_format, self._admit, limits or SetLimits())
        self._format_sessions = count(1)
        self._stores = store_node.StoreNode(self.state, of_values)
        self.actors_ahead = 0.0  # The clock of actors is ahead by this many seconds. Only a test with a single node changes that.
        of_actors = attrs.evolve(ports, wall=lambda: ports.wall() + self.actors_ahead)
        self._actors = actor_node.ActorReads(node, self.state, of_actors, self.progress, self._propose)
        self._aside = StandingAside(node, ports, self._propose, self.progress)
        self._processes.gives_up = self._aside.gives_up
        self._bulk_reads: deque[tuple[StateRead, LightFuture]] = deque()  # the first one is being answered

    # -- messages ---------------------------------------------------------------------------------------------------------------

    def receive(self, message: StateCoreMessage, reply: LightFuture) -> None:
        """Handle a message, and resolve `reply` now or later. Raises CoterieError."""
        if isinstance(message, StateCommand):
            self._command(message, self._with_replies(message.awaits, reply) if message.awaits else reply)
        elif isinstance(message, StateRead):
            self._read(message, reply)
        elif isinstance(message, RenewLease):
            self._leading.renew(message, reply)
        elif isinstance(message, ReleaseEnded):
            self._processes.release_ended(message.process).pass_to(reply)
        elif isinstance(message, GetActors):
            reply.set(actor_reports.facts_of(self.state))
        elif isinstance(message, GetJobs):
            reply.set(job_reports.jobs_status(self.state, int(self._ports.wall() * 1000)))
        elif isinstance(message, GetTasks):
            report = task_reports.report(self.state, int(self._ports.wall() * 1000))
            warnings = (*report.warnings, *self._stores.warnings(self._ports.now()), *reached_limits(self.state))
            warnings += (*evicted_replies(self.state, self._ports.wall()), *crowded_message_ids(self.state))
            warnings += tuple(self.state.actors.function_letters.warnings())
            reply.set(
                report._replace(warnings=warnings, stores=store_reports.report(self.state.stores), largest=tuple(largest_uses(self.state)))
            )
        else:
            self._note(message)
            reply.set(True)

    def _note(self, message: WatchMap | WatchOwned | StopWatch | ProcessStarted | ProcessEnded | ClientsHeard | Topology) -> None:
        if isinstance(message, Topology):
            self._has_leader, self._leads = bool(message.leader_id), message.leads
            self._term = message.term
            self._reads.set_topology(message)
            self._leading.set_topology(message)
            self._format.set_topology(message)
            self._aside.set_topology(message)
            self._actors.set_topology(message)
            self._processes.set_leader(message.leader_id)
            self._clients.set_leader(message.leader_id)
            self._watches.set_live(self._has_leader)
        elif isinstance(message, ProcessStarted):
            self._processes.started(message.process)
        elif isinstance(message, ProcessEnded):
            self._processes.ended(message.process)
        elif isinstance(message, ClientsHeard):
            self._clients.heard(message.until)
            self._watches.remember_changes()
        elif isinstance(message, StopWatch):
            self._watches.close(message.ref)
        else:
            self._watches.open(message)

    def flush(self, own_thread: bool = True) -> None:
        """Do the work that has become possible.

        Another actor's thread leaves the watches for later.
        """
        now = self._ports.now()
        if self._processes.applied():
            self._watches.list_locks()
        if self._clients.applied():
            self._watches.list_locks(of_clients=True)
        # One confirmation ends the replay, so that the watches needn't wait until the log is quiet.
        self._reads.watched = self._watches.of_maps or (bool(self._watches) and self.progress.confirmed_at == -math.inf)
        self._reads.flush(now)
        self._proposals.flush()
        if own_thread and now >= self._actors.wake_at:
            self._actors.check(now)
        self._watches.flush(now, own_thread)

    def flush_commands(self) -> None:
        """Do the part of `flush` that new commands need, if nothing else has happened.

        That is also enough after a local read for grants, which either waits or has its answer.
        """
        self._proposals.flush()

    @property
    def wake_at(self) -> float:
        parts = self._proposals, self._reads, self._processes, self._clients, self._leading, self._watches, self._tasks, self._format
        return min(self._stores.wake_at, self._actors.wake_at, self._aside.wake_at, self._tasks.list_at, *[part.wake_at for part in parts])

    def wake(self) -> None:
        """Do the timed work. Call `flush` next."""
        now = self._ports.now()
        self._proposals.expire(now, self._has_leader)
        self._reads.expire(now)
        if now >= self._leading.wake_at:
            self._leading.check(now)
        if now >= self._aside.wake_at:
            self._proposals.note_commits(now)
            self._aside.check(self.state, now)
        if now >= self._format.wake_at:
            self._format.check(now)
        if now >= self._tasks.wake_at:
            self._tasks.check(now)
        if now >= self._tasks.list_at:
            self._tasks.continue_listing()
        if now >= self._stores.wake_at:
            self._stores.check(now)
        if now >= self._processes.wake_at:
            self._processes.check(now, not self._processes.settled and self.progress.replaying(now))
        if now >= self._clients.wake_at:
            self._clients.check(now)

    def warnings(self) -> tuple[StatusWarning, ...]:
        """Return the warnings about this node alone."""
        return tuple(
            filter(
                None,
                (warning_kinds.STATE_STOPPED(str(self.progress.error or "")), warning_kinds.BACKLOG_SIZE_DIFFERS(self._format.warning())),
            )
        )

    def stop(self) -> None:
        self._proposals.fail_all(Indeterminate("the node stopped before the outcome was known"))
        self._reads.fail_all(NoQuorum("the node is stopping; nothing was read"))
        self._tasks.stop()
        self._stores.stop()
        self._actors.stop()
        self._format.stop()
        for _, reply in tuple(self._bulk_reads):
            reply.fail(NoQuorum("the node is stopping; nothing was read"))
        self._bulk_reads.clear()

    # -- commands ---------------------------------------------------------------------------------------------------------------

    def _command(self, message: StateCommand, reply: LightFuture) -> None:
        request = _request(message, reply)
        self._tasks.passing(request.commands)
        self._admit(message, reply, request)

    def _with_replies(self, ticket: bytes, reply: LightFuture) -> LightFuture:
        """Return a future for a batch's answer. `reply` gets that with an ask's reply."""
        stored = LightFuture()
        stored.on_done(partial(self._read_replies, ticket, stored, reply))
        return stored

    def _read_replies(self, ticket: bytes, stored: LightFuture, reply: LightFuture) -> None:
        applied = stored.get() if stored.error is None else None
        if not (isinstance(applied, AppliedBatch) and applied.index and self._may_read):
            stored.pass_to(reply)
            return
        # The batch has taken effect, so its sender must get the answer even if the read fails.
        read = LightFuture()
        read.on_done(lambda: reply.set(AppliedBatch(applied.index, applied.outcomes, read.get() if read.error is None else b"")))
        try:
            self._answer(StateRead("outcomes", pack(([ticket], REPLY_WAIT))), read)
        except Exception as error:
            read.fail(error)
            raise

    def _admit(self, message: StateCommand, reply: LightFuture, request: Request | None = None, of_node: bool = False) -> None:
        request = request or _request(message, reply)
        request.has_room = len(self.state.tasks.queues) < self.state.tasks.limits.task_names
        if request.ops == {"work"} and (of_node or all(_leaves(data) for _, data in request.commands)):
            request.ops = {"leave"}  # it acquires nothing, so a full disk must not refuse it
        if not message.again:  # otherwise an error would wrongly say that nothing was changed
            if self.progress.error is not None:
                raise HandlerFailed(f"the change was not applied, because {self.progress.error}")
            if not request.ops.isdisjoint(ACQUIRING):
                self._check_able_to_own()
            stands_aside = request.is_portable and self._aside.others_serve
            if stands_aside and (refusal := self._ports.refusal()) is not None and self._tasks.is_claim(request.commands):
                raise refusal  # the task could not read or lock here, so another host must run it
            if not request.continues and not request.ops.isdisjoint(ADDING):
                self._check_not_odd()
            if self.uncommitted and not request.continues and not request.ops.isdisjoint(ADDING):
                raise Overloaded(f"{self._node} takes no new work, and nothing was changed: {self.uncommitted}")
        if request.ops == {"signal_message"} and not self._format.lets_pass(FORMAT_15):
            request.commands = [_without_digest(*each) for each in request.commands]  # A signal must not wait for an upgrade.
        if self.state.format < NEWEST_FORMAT and self._must_wait(request):
            self._format.hold(message, reply, _format_needed(request), check_timeout(message.timeout, self._timeout))
        elif self.state.format < FORMAT_15 and _has_rate(request):  # Unlike an actor's command, a `Work` doesn't begin its format.
            raise NoQuorum("nothing was changed: a rate needs format 15, which the leader is about to begin; try again")
        else:
            request.is_packed = self.state.format >= FORMAT_15 and _can_be_packed(request)
            self._proposals.add(request)

    def _must_wait(self, request: Request) -> bool:
        """Return whether a request must wait for its format, and isn't refused anyway."""
        if self._format.lets_pass(_format_needed(request)):
            return False
        return request.again or not request.is_new_work or self._ports.refusal() is None

    def _check_not_odd(self) -> None:
        """Raise an error if the answer would come from a state that the others lack."""
        if self._ports.is_odd() and (refusal := self._ports.refusal()) is not None:
            raise refusal

    def _check_able_to_own(self) -> None:
        """Raise an error if a process could not learn of its item, or keep it."""
        now = self._ports.now()
        self._proposals.note_commits(now)
        if (refusal := self._ports.refusal()) is not None:
            raise refusal
        if self.progress.stalled(now):
            raise NoQuorum(f"{self._node} does not follow the log, so its processes can't take locks or run jobs; see `coterie status`")
        if self._processes.releases_attached:
            raise NoQuorum(f"{self._node} is releasing the locks of a process that was absent; try again")

    def _propose(self, command: Command, session: str | None) -> LightFuture:
        """Propose a command of the node itself."""
        reply = LightFuture()
        try:
            message = StateCommand(*encode(command), session=session, number=1 if session else None, timeout=PROPOSAL_TIMEOUT)
            message.continues = isinstance(command, FireTimers)  # Ticks may use half of the disks' reserve.
            self._admit(message, reply, of_node=True)
        except CoterieError as error:
            reply.fail(error)
        return reply

    def _propose_for_format(self, command: Command, timeout: float) -> LightFuture:
        """Propose a command of `FormatGate`. Its session lets it survive an election."""
        reply = LightFuture()
        if self.progress.error is not None:
            reply.fail(HandlerFailed(f"the change was not applied, because {self.progress.error}"))
            return reply
        session = f"{self._origin.hex()}-format-{next(self._format_sessions)}"
        self._proposals.add(_request(StateCommand(*encode(command), session=session, number=1, timeout=timeout), reply))
        return reply

    def apply(self, records: Iterable[Record], entry: int = 0, time: float = 0.0, until: float = math.inf, most: float = math.inf) -> int:
        """Apply the committed records that follow `progress.applied`, and count commands.

        Stops before a record that needs a later version, and sets `progress.error`. In a thread that may not block, it also stops
        before a record that may read the disk.

        Args:
            entry, time: The Raft index and the time of their log entry.
            until: It stops after the first record that ends later than this.
            most: It stops after the record with which it has applied this many commands.

        Raises:
            StorageError: The state is no longer valid.
        """
        state, index, version = self.state, self.progress.applied, self.state.ownership.version
        state.actors.clock.entry = entry
        state.actors.clock.time = time + self.actors_ahead
        postponed = () if self._may_read else TABLE_OPS
        is_compared = state.format >= FORMAT_14
        epoch = state.epoch
        commands = 0
        try:
            for record in records:
                if not (applied := self._apply(index + 1, record if record.__class__ is bytes else record[0], postponed)):
                    break
                index += 1
                commands += applied
                if commands >= most or self._ports.now() > until:
                    break
        except UnknownCommand as error:
            self.fail(f"command {index + 1} needs a later version of coterie ({error}); upgrade this node")
        except StorageError as error:  # the state has half a command, so nothing may continue, commit or read it
            self.fail(f"command {index + 1} can't be applied: {error}")
            raise
        written = state.take_written()
        if is_compared and index > self.progress.applied:
            self.digests.add(Span(self.progress.applied + 1, index, time, epoch), written)
        if postponed and index == self.progress.applied:
            return 0
        now = self._ports.now()
        self.progress.advance(index, now)
        self._log_clock = time - now if time else math.inf
        self._leading.applied(state.changes, now)
        self._format.applied()
        if state.tasks.used:
            self._tasks.applied(state.changes, now, self._leads and index >= self.progress.stored)
        self._stores.applied(state.changes, now, self._leads and index >= self.progress.stored)
        self._actors.applied(state.changes)
        self.needs.applied(state.changes)
        self._watches.take(state.changes)
        state.changes.clear()
        if state.ownership.version != version:
            self._processes.wake_at = min(self._processes.wake_at, now + DELAY)
            if self._clients:
                self._clients.wake_at = min(self._clients.wake_at, now + DELAY)
        return commands

    @property
    def _may_read(self) -> bool:
        """Whether the current thread may read tables."""
        return self.state.tables.storage is None or self._ports.may_block()

    def _apply(self, index: int, record: bytes, postponed: Container[str]) -> int:
        """Apply a record, and count its commands. Returns 0 if its `op` is `postponed`."""
        try:
            command = decode_command(record)
        except UnknownCommand:
            raise
        except WireError:
            self.counters["commands_malformed"] += 1
            return 1
        if command.op in postponed and (command.op not in RELEASING or KEYS.encode() in command.data):
            return 0
        own = command.origin == self._origin
        items = [command.data, *command.more]
        rows: Sequence[Row] = ()
        if (session := command.session) is not None:
            verdict = self.sessions.decide(index, session, command.number, len(command.more))
            if verdict.again or verdict.row is None:  # the revision stays, as on nodes of all versions
                self.counters["commands_repeated" if verdict.again else "commands_expired"] += len(items)
                if own:
                    earlier = [self.sessions.find(session, command.number + place) for place in range(len(items))]
                    self._proposals.applied(command.ticket, *[outcome_again(command, row) for row in earlier])
                return len(items)
            rows = [verdict.row, *verdict.more]
        changes = self.state.changes
        before, results = len(changes), self._results(index, command.op, items)
        for row, result in zip(rows, results, strict=False):
            row.settle(result)
        if rows:
            self._proposals.tracker.applied(*rows)
        if own:
            self._processes.settle()
            if command.op == "work" and command.session is None:  # from `StandingAside`
                self._watches.list_tasks()
            self._tasks.knows_from = min(self._tasks.knows_from, self.state.revision)
            waits = self._proposals.applied(command.ticket, *[outcome_of(index, result) for result in results])
            if waits and command.op in LOCKING and len(changes) > before and isinstance(changes[-1], LockGranted):
                changes.pop()  # the answer has the grant
        return len(items)

    def _results(self, index: int, op: str, items: Sequence[bytes]) -> list[Result]:
        try:
            return [(True, result) for result in self.state.apply_all(index, op, items)]
        except Exception as error:
            if isinstance(error, (UnknownCommand, StorageError)) and not isinstance(error, BrokenReference):  # other nodes have applied it
                raise
            read_disk = self.state.tables.storage is not None and self._ports.may_block()
            self._ports.rule_failed(f"the command {op} failed with {type(error).__name__}", read_disk)
            self._ports.log.exception("command %d (%s) failed, and no damage explains it; please report this", index, op)
            self.counters["commands_failed"] += 1
            self.state.applied(index)
            return [(False, f"{op} failed: {describe(error)}".encode(errors="replace"))] * len(items)

    def restore(self, index: int, state: SharedState, sessions: Sessions) -> None:
        """Continue with a snapshot as of the command `index`."""
        self.state = self._processes.state = self._clients.state = self._format.state = state
        self.sessions, self.progress.error = sessions, None
        self._proposals.tracker.skipped(self.progress.applied, sessions)
        self.uncommitted = ""
        self.digests.in_use = state.format >= FORMAT_14
        self.progress.advance(index, self._ports.now())
        self._processes.wake_at = -math.inf
        self._leading.restored(state)
        self._watches.restored(state)
        self._tasks.restored(state)
        self._stores.restored(state)
        self._actors.restored(state)
        self._format.applied()
        self._proposals.restored()

    def fail(self, why: str) -> None:
        """Refuse commands and current reads, until a snapshot replaces the state."""
        self.progress.error = error = HandlerFailed(f"maps, locks and jobs have stopped on {self._node}: {why}")
        self._ports.log.error("%s", error)
        self._proposals.fail_all(Indeterminate(f"the change may have been applied, but {error}"))

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def _read(self, message: StateRead, reply: LightFuture) -> None:
        if message.consistency not in CONSISTENCIES:
            raise InvalidRequest(f"consistency={message.consistency!r:.80}: give one of {', '.join(CONSISTENCIES)}")
        size, timeout = len(check_data(message.data)), check_timeout(message.timeout, self._timeout)
        if message.consistency == "local":
            self._answer(message, reply)
        else:
            self._check_not_odd()
            self._reads.add(
                WaitingRead(message.op, size, reply, self._ports.now() + timeout, partial(self._answer, message, reply), timeout)
            )

    def _time_of_reads(self) -> float:
        """Return the time by which reads leave out expired values."""
        # The leader's clock sets the deadlines, so a follower whose own clock is ahead must not hide values. But entries of earlier
        # terms may be from before a downtime, and then they don't tell the time.
        knows_leaders_time = self._has_leader and not self._leads and self.state.term == self._term
        return min(self._ports.wall(), self._log_clock + self._ports.now() if knows_leaders_time else math.inf)

    def _query(self, message: StateRead) -> bytes | Callable[[], bytes]:
        age = self._ports.now() - self.progress.confirmed_at
        sources = queries.Sources(self.state, self._processes, self._tasks, age, self._clients, self._time_of_reads())
        return queries.answer(sources, message.op, message.data)

    def _answer(self, message: StateRead, reply: LightFuture) -> None:
        if message.op not in TABLE_READS:
            self._dispatch(message, reply)
        elif not self._may_read and not self._actors.only_waits(message.op, message.data):
            self._ports.when_done(succeeded(), lambda _: self._answer(message, reply))  # in the actor's own thread
        else:
            reply.on_done(partial(self._answered, message.op, reply))
            try:
                self._dispatch(message, reply)
            except StorageError as error:  # a query changes nothing, so the node can continue
                reply.fail(error.with_traceback(None))

    def _answered(self, op: str, reply: LightFuture) -> None:
        error = reply.error
        if error is not None and (isinstance(error, BrokenReference) or not isinstance(error, CoterieError)):
            self._ports.query_failed(f"the query {op} failed with {type(error).__name__}")

    def _dispatch(self, message: StateRead, reply: LightFuture) -> None:
        if message.op == "await_task":
            self._await_task(message.data, reply)
        elif message.op == "session":
            reply.settle(lambda: outcomes_in(self.sessions, message.data))
        elif message.op == "tasks":
            self._tasks.list_tasks(message.data, reply)
        elif message.op == "task_counts" and message.data != task_reports.ALL_NAMES:
            reply.settle(lambda: task_reports.counts_of_name(self.state.tasks, message.data))
        elif message.op in store_node.QUERIES:
            self._stores.read(message.op, message.data, reply)
        elif message.op in actor_node.QUERIES:
            self._actors.read(message.op, message.data, reply)
        elif not queries.is_bulk(self.state, message.op, message.data):
            reply.settle(lambda: _finished(self._query(message)))
        elif len(self._bulk_reads) >= MAX_BULK_READS:
            reply.fail(Overloaded(f"read {message.op!r}: {MAX_BULK_READS} such reads wait on this node; use a view for large maps"))
        else:
            self._bulk_reads.append((message, reply))
            if len(self._bulk_reads) == 1:
                self._begin_bulk_read()

    def _await_task(self, data: bytes, reply: LightFuture) -> None:
        try:
            task_id, wait = msgspec.msgpack.decode(data, type=tuple[str, float])
        except msgspec.DecodeError as error:
            reply.fail(InvalidRequest(f"await_task: the data is not valid: {error}"))
        else:
            self._tasks.wait(task_id, self._ports.now() + wait, reply)

    def _begin_bulk_read(self) -> None:
        """Copy what the next read needs, and let another thread do the rest."""
        prepared = LightFuture()
        prepared.settle(partial(self._query, self._bulk_reads[0][0]))
        self._ports.when_done(self._ports.in_background(lambda: _finished(prepared.get())), self._end_bulk_read)

    def _end_bulk_read(self, answer: LightFuture) -> None:
        answer.pass_to(self._bulk_reads.popleft()[1])
        if self._bulk_reads:
            self._begin_bulk_read()


def reads_tables_at_once(read: StateRead) -> bool:
    """Return whether the first step of a read needs a thread that may block.

    A read for grants usually finds none, which it can tell without the tables.
    """
    return read.consistency == "local" and read.op.__class__ is str and read.op in TABLE_READS and read.op != "grants"


def may_wait(read: StateRead) -> bool:
    """Return whether a busy node may leave a read for a later pass.

    The read for grants shows that its worker is alive, so it passes like those about leases.
    """
    return read.op.__class__ is str and read.op in TABLE_READS and read.op != "grants"


def _leaves(data: bytes) -> bool:
    """Return whether a `Work` is that of a process that stops."""
    try:
        command = decode("work", data)
    except InvalidRequest, UnknownCommand:
        return False
    return isinstance(command, Work) and command.slots == LEAVING


def _request(message: StateCommand, reply: LightFuture) -> Request:
    data = check_command(message)
    check_size(message, len(data))
    batch = isinstance(message, StateBatch)
    request = Request(message, msgpack.unpackb(data, use_list=False) if batch else [(message.op, data)], len(data), reply)
    request.batch = AppliedBatch if batch else None
    request.moves = message.moves
    claims_group = request.ops == {"acquire"} and any(GROUP_LOCK.encode() in each for _, each in request.commands)
    # A message that the cluster has accepted may time out without its signal.
    request.continues = message.continues is True or claims_group or request.ops == {"signal_message"}
    request.is_portable = request.continues and not request.moves and request.session is not None and request.ops <= PORTABLE_OPS
    request.growing, request.windowed = request.ops & GROWING, not request.ops.isdisjoint(WINDOWED)
    if message.frees is True:
        request.growing -= MAY_FREE
    return request


def _can_be_packed(request: Request) -> bool:
    is_uniform = len(request.ops) == 1 and request.ops <= PACKED_OPS
    return is_uniform and request.first == 1 and 1 < len(request.commands) <= MAX_PACKED and request.size <= MAX_PACKED_BYTES


def _without_digest(op: str, data: bytes) -> tuple[str, bytes]:
    """Return a signal in the form of format 14, unless it has an id."""
    try:
        command = decode(op, data)
    except InvalidRequest, UnknownCommand:
        return op, data
    assert isinstance(command, SignalMessage)
    return (op, data) if command.id else encode(command._replace(digest=b""))


def _has_rate(request: Request) -> bool:
    """Return whether a request registers a rate, which earlier formats ignore."""
    for op, data in request.commands if "work" in request.ops else ():
        with contextlib.suppress(InvalidRequest, UnknownCommand):
            if op == "work" and isinstance(command := decode(op, data), Work) and command.interval:
                return True
    return False


def _format_needed(request: Request) -> int:
    if _has_rate(request):
        return FORMAT_15
    return max([OLDEST_PEER, *(format_of(data) for op, data in request.commands if op in ACTOR_OPS)])


def _finished(answer: bytes | Callable[[], bytes]) -> bytes:
    return answer if isinstance(answer, bytes) else answer()

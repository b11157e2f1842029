"""The actor of the shared state: feeds a `StateCore`, and keeps its snapshots.

New commands come from the publisher. Older ones come from the buffer, or from a snapshot if the buffer no longer has them.
Other threads write and load snapshots and commits, so that leases never wait for them.
Commands and reads of tables each get `PASS_TIME` between two looks at the inbox, so renewals pass any backlog of those.
"""

from __future__ import annotations

import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from pathlib import Path
from typing import ClassVar, Final

import attrs

from coterie.actors.buffer.contract import Gap, ReplicationBuffer, StateHead
from coterie.actors.buffer.messages import CommandsDone, KeepState, NeedsChanged, NewBatch, Stored
from coterie.actors.buffer.reader import Reader, refuse_gap
from coterie.actors.buffer.storage import Storage
from coterie.actors.commands.snapshots import FETCH_PAUSE, FetchState, Replaced, Snapshots
from coterie.actors.errors import CoterieError, NoQuorum, Overloaded, StorageError, describe
from coterie.actors.handler_messages import AwaitCommands
from coterie.actors.replication.messages import NewBatches, ProposeCommands, ProposeEntry, Restored
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref, clock, presence, run_in_thread
from coterie.actors.runtime.futures import succeeded
from coterie.actors.state_file import StateFile
from coterie.actors.tracing import Traced
from coterie.proto import warning_kinds
from coterie.proto.command import ORIGIN_BYTES, STATE_TOPIC, UnknownCommand
from coterie.proto.command_state import chunk_blocks
from coterie.proto.formats import FORMAT_8
from coterie.proto.status_warnings import NO_WARNING, StatusWarning
from coterie.state.commits import REFUSE_WEIGHT, RETRY_SHARE, Commit, CommitSize, stored_state
from coterie.state.core import StateCore, StateCoreMessage, may_wait
from coterie.state.digests import Digests
from coterie.state.durable.table import FORMAT_MARKS
from coterie.state.limits import SetLimits
from coterie.state.messages import ProcessEnded, RenewLease, StateCommand, StateRead, StoreState
from coterie.state.ports import Ports
from coterie.state.processor import ProcessorShare, Usage

MAX_COMMANDS: Final = 512  # to apply before the actor handles its inbox again
PASS_TIME: Final = 0.05  # seconds after which it begins no further one. Reads of tables get as long
FEW: Final = 16  # commands that the publisher's thread may apply itself, since a thread switch takes longer
MAX_HELD: Final = 16 << 20  # bytes of committed commands in memory; the buffer has the others
BATCH_BYTES: Final = 512  # the memory of a batch besides its records
REPORT_PAUSE: Final = 0.1  # seconds between reports of the position
# A backup of a stopped node has the commands since the last snapshot, and with them the data of deleted tasks. These bound their age.
SNAPSHOT_AGE: Final = 3600.0  # seconds after a command
FIRST_SNAPSHOT: Final = 60.0  # seconds after a start that finds such commands
ROOM_PAUSE: Final = 2.0  # seconds between commits on a nearly full disk, since only a commit frees the space of deleted rows

StateMessage = StateCoreMessage | NewBatches | Stored | Restored | AwaitCommands | StoreState | Traced


@attrs.frozen(kw_only=True)
class StateSettings:
    """Settings of the shared state.

    Attributes:
        timeout: Seconds for requests that set none.
        directory: The data directory, if any.
        report_every: Commands after which the node reports its position.
        needs_copy: The first state must come from another node. An operator may have chosen that over what the commands give.
    """

    timeout: float
    directory: Path | None
    snapshot_every: int
    snapshot_bytes: int
    report_every: int
    limits: SetLimits = attrs.field(factory=SetLimits)
    needs_copy: bool = False


@attrs.frozen(kw_only=True)
class Neighbours:
    """The rest of the node. See `Ports` for the fields of the same names.

    Attributes:
        renew: Only for leaders on other nodes.
        fetch_state: Asks the other nodes for a snapshot. None: there is no way to ask them.
        report: Takes the last applied command, the last one that nobody should wait for, warnings and counters.
        lacks_room: Returns whether the buffer or the Raft log lacks room. The pages that a commit frees count for both.
    """

    buffer: ReplicationBuffer
    writer: Ref[KeepState | CommandsDone | NeedsChanged]
    propose: Callable[[ProposeCommands | ProposeEntry], bool]
    read_index: Callable[[str, float], LightFuture]
    confirm: Callable[[], LightFuture]
    renew: Callable[[str, tuple[str, ...], float], LightFuture]
    refusal: Callable[[], CoterieError | None]
    fetch_state: FetchState | None
    report: Callable[[int, int, tuple[StatusWarning, ...], dict[str, int]], object]
    rule_failed: Callable[[str, bool], object] = lambda sign, read_disk: None
    query_failed: Callable[[str], object] = lambda sign: None
    ask_outcomes: Callable[[bytes, float], LightFuture] = lambda question, timeout: LightFuture()
    lacks_room: Callable[[], bool] = lambda: False
    is_odd: Callable[[], bool] = lambda: False
    digests: Digests = attrs.field(factory=Digests)


class StateActor(Actor[StateMessage]):
    """Owns the proposals, sessions, application and reads of the shared state.

    Args:
        stored: The last command in the buffer.
    """

    concern: ClassVar[str] = "state"

    def __init__(
        self, node: str, stored: int, settings: StateSettings, others: Neighbours, on_crash: Callable[[Crash], None] | None = None
    ) -> None:
        super().__init__(node, on_crash)
        self._settings, self._others = settings, others
        ports = Ports(
            log=self.log,
            now=clock.now,
            wall=time.time,
            when_done=self.when_done,
            in_background=partial(run_in_thread, f"{node}/state-bulk"),
            propose=others.propose,
            propose_entry=others.propose,
            read_index=others.read_index,
            confirm=others.confirm,
            renew=self._renew,
            ask_outcomes=others.ask_outcomes,
            refusal=others.refusal,
            has_ended=partial(presence.has_ended, settings.directory),
            has_begun=partial(presence.has_begun, settings.directory),
            may_block=lambda: self.may_block,
            rule_failed=others.rule_failed,
            query_failed=others.query_failed,
            lacks_room=others.lacks_room,
            is_odd=others.is_odd,
        )
        self.core = StateCore(node, os.urandom(ORIGIN_BYTES), settings.timeout, ports, settings.limits)
        self.core.digests = others.digests
        self._progress = self.core.progress
        self._progress.stored = stored
        self._progress.is_new = not stored
        self._snapshots = Snapshots(others.buffer, STATE_TOPIC, settings.snapshot_every, settings.snapshot_bytes)
        self._own_index = self._snapshots.index  # of the state that this node had stored. It loads a later one only from another node
        self._batches: deque[NewBatch] = deque()  # in order, but there may be gaps between them
        self._held = 0  # bytes in `_batches`
        self._log_index = 0  # the Raft index of the last applied command
        self._unstored = False  # whether the next command is neither in memory nor in the buffer yet
        self._busy = False  # loading or fetching a snapshot
        self._committing = False
        self._commit_size = CommitSize()
        self._commit_after = -math.inf  # the end of the pause after a failed one
        self._migrating = 0  # the weight with which the first commit began. The earlier format kept that in memory too
        self._missing = 0  # the last command that the buffer has removed too early
        self._awaited: list[tuple[int, LightFuture]] = []  # (command, reply) of each `AwaitCommands`
        self._to_store: list[tuple[int, LightFuture]] = []  # the same of each `StoreState`
        self._snapshot_at = clock.now() + FIRST_SNAPSHOT if stored > self._snapshots.index else math.inf
        self._fetch_at = math.inf
        self._room_at = math.inf
        self._report_at = clock.now() if stored else math.inf
        self._reported = 0
        self._only_command = False  # whether nothing but a new command or a read for grants has arrived since the last `flush`
        self._kept = (0, 1)  # the position and the first needed command, as the buffer writer knows them
        self._reads: deque[tuple[StateRead, LightFuture]] = deque()  # those for which earlier passes had no time
        self._read_time = 0.0  # seconds that such reads have taken in this pass
        self._processor = ProcessorShare(node)

    def on_start(self) -> None:
        if self._snapshots.index:
            self._load()
        self.flush()

    def on_restart(self) -> None:
        raise RuntimeError("the actor of the shared state crashed and cannot resume safely; the node stops")

    def on_stop(self) -> None:
        self._apply_next(MAX_COMMANDS)  # so that callers get the results of their committed commands
        while self._reads:
            self._reads.popleft()[1].fail(NoQuorum("the node is stopping; nothing was read"))
        self.core.stop()
        self._answer_awaited()
        self._report()
        self.core.state.tables.release()

    def on_receive(self, message: StateMessage) -> object:
        if isinstance(message, NewBatches):
            self._arrived(message.batches)
        elif isinstance(message, Stored):
            self._unstored = False
        elif isinstance(message, Restored):
            self._progress.stored = max(self._progress.stored, message.next_seqs.get(STATE_TOPIC, 1) - 1)
            self._unstored = False
            self._snapshots.refresh()
            self._use_snapshot()
            if self._fetch_at < math.inf:  # the snapshot may have come without a state that is new enough
                self._fetch_at = clock.now()
        elif isinstance(message, AwaitCommands):
            self._awaited.append((message.commands, self.reply_to or LightFuture()))
            return LATER
        elif isinstance(message, StoreState):
            last = self._progress.applied if message.applied_only else self._progress.stored
            self._to_store.append((last, self.reply_to or LightFuture()))
            self._report_at = -math.inf
            return LATER
        elif isinstance(message, Traced):
            return self.on_receive(message.message)
        else:
            self._request(message)
            return LATER
        return None

    def _request(self, message: StateCoreMessage) -> None:
        if isinstance(message, ProcessEnded) and not self._progress.replaying(clock.now()):
            presence.tidy(self._settings.directory, keep=self.core.state.ownership.processes(self.node))
        is_for_grants = isinstance(message, StateRead) and message.op == "grants" and message.consistency == "local"
        # A borrowed thread brings one message.
        self._only_command = not self.may_block and (isinstance(message, StateCommand) or is_for_grants)
        reply = self.reply_to or LightFuture()
        if not (isinstance(message, StateRead) and may_wait(message)):
            self._receive(message, reply)
        elif self._reads or self._read_time > PASS_TIME:
            self._reads.append((message, reply))
        else:
            self._read(message, reply)

    def _read(self, message: StateRead, reply: LightFuture) -> None:
        began = clock.now()
        self._receive(message, reply)
        self._read_time += clock.now() - began

    def _continue_reads(self) -> None:
        while self._reads and self._read_time <= PASS_TIME:
            message, reply = self._reads.popleft()
            try:
                self._read(message, reply)
            except Exception as error:  # the caller gets it, as for a read that has not waited
                self.log.warning("the read %s failed, and the caller gets the error", message.op, exc_info=True)
                reply.fail(error.with_traceback(None))

    def _receive(self, message: StateCoreMessage, reply: LightFuture) -> None:
        try:
            self.core.receive(message, reply)
        except CoterieError as error:
            reply.fail(error.with_traceback(None))

    def _renew(self, leader: str, processes: tuple[str, ...], timeout: float) -> LightFuture:
        if leader != self.node:
            return self._others.renew(leader, processes, timeout)
        renewal = LightFuture()
        self._receive(RenewLease(self.node, processes), renewal)  # it too must confirm that it leads
        return renewal

    @property
    def waits_for_buffer(self) -> bool:
        """Whether a `Stored` may let this actor continue. Any thread may read this."""
        return self._progress.applied < self._progress.stored

    def flush(self) -> None:
        if self._only_command:
            self._only_command = False
            self.core.flush_commands()
            self._set_timer(self._can_apply)
            return
        may_block = self.may_block
        if may_block:
            self._continue_reads()
        self._read_time = 0.0
        before = None
        if has_more := self._can_apply:
            now = clock.now()
            before = Usage.at(now) if may_block else None
            self._apply_next(min(MAX_COMMANDS, self._commit_size.commands), now + PASS_TIME)
            has_more = self._can_apply
        if has_more and not may_block:
            self.finish_later()  # the actor's own thread flushes next, so the rest would be done twice
            return
        self.core.flush(may_block)
        self.core.state.tables.release()
        if before is not None:
            self._processor.worked(before, Usage.at(clock.now()))
        if (commit_at := self._commit_at) < self._report_at:
            self._report_at = commit_at
        tables = self.core.state.tables
        if self._room_at == math.inf and (tables.changed or tables.weight) and self.core.state.format >= FORMAT_8:
            self._room_at = clock.now() + ROOM_PAUSE
        if self._awaited:
            self._answer_awaited()
        self._set_timer(has_more)

    def _set_timer(self, has_more: bool) -> None:
        if has_more or self._reads:
            when = -math.inf
        else:
            when = min(self.core.wake_at, self._report_at, self._fetch_at, self._snapshot_at, self._room_at, self._processor.ends_at)
        self.wake_at(clock.for_timer(when))

    def on_wake(self, now: float) -> None:
        self.core.wake()
        if self._processor.ends_at <= clock.now():
            self._processor.clear()
            self._report_soon()
        if self._fetch_at <= clock.now():
            self._fetch_at = math.inf
            self._replace_missing(self._missing)
        if self._room_at <= clock.now():
            self._room_at = math.inf
            if not self._snapshots.error and self._others.lacks_room():
                self._snapshot_at = -math.inf
        if self._snapshot_at <= clock.now():
            self._to_store.append((self._progress.stored, LightFuture()))
            self._snapshot_at, self._report_at = math.inf, -math.inf
        if self._report_at <= clock.now():
            self._report()

    # -- commands ---------------------------------------------------------------------------------------------------------------

    def _arrived(self, batches: Iterable[NewBatch]) -> None:
        for batch in batches:
            if batch.last_seq > self._progress.stored:
                self._progress.stored = batch.last_seq
                if self._snapshot_at == math.inf:
                    self._snapshot_at = clock.now() + SNAPSHOT_AGE
                if self._held < MAX_HELD:
                    self._batches.append(batch)
                    self._held += batch.size + BATCH_BYTES
        self._report_soon()

    @property
    def _can_apply(self) -> bool:
        progress = self._progress
        state = self.core.state
        is_full = self._committing and state.weight > self._commit_size.pause_weight
        # The first commit takes long, and so may one after a failure. Leases must not wait for those.
        if is_full and state.tables.storage is not None and not self._snapshots.error:
            return False
        return progress.applied < progress.stored and not (self._busy or self._unstored or self._missing) and progress.error is None

    def _apply_next(self, most: int, deadline: float = math.inf) -> None:
        progress, batches = self._progress, self._batches
        if not self.may_block and progress.stored - progress.applied > FEW:
            return
        if self._settings.needs_copy and not progress.applied:
            if self._can_apply and self.may_block:
                self._replace_missing(1)
            return
        while self._can_apply and most > 0:
            if batches and batches[0].last_seq <= progress.applied:
                self._held -= batches.popleft().size + BATCH_BYTES
            elif batches and batches[0].first_seq <= progress.applied + 1:
                batch = batches[0]
                skip = progress.applied + 1 - batch.first_seq
                before = progress.applied
                commands = self.core.apply(batch.records[skip : skip + most], batch.index, batch.time, deadline, most)
                most -= commands
                self._report_soon()
                if progress.applied < batch.first_seq + skip:  # the next command needs the actor's own thread, or an upgrade
                    break
                self._snapshots.applied(0 if skip else batch.size, commands - (progress.applied - before))
                self._log_index = batch.index
                if clock.now() > deadline:
                    break
            elif self.may_block:
                self._read_buffer()
            else:
                break
        if progress.applied >= progress.stored:
            batches.clear()
            self._held = 0

    def _read_buffer(self) -> None:
        try:
            found = Reader(self._others.buffer, STATE_TOPIC, self._progress.applied + 1, refuse_gap).batches()
        except Gap as gap:
            self._replace_missing(gap.first_retained - 1)
            return
        self._unstored = not found
        if found and found[0].first_seq > self._progress.applied + 1:  # a member outside the quorum has missed them
            self._replace_missing(found[0].first_seq - 1)
            return
        self._batches.extendleft(reversed(found))
        self._held += sum(batch.size + BATCH_BYTES for batch in found)

    def _answer_awaited(self) -> None:
        awaited, self._awaited = self._awaited, []
        for command, reply in awaited:
            if command <= self._progress.applied:
                self._progress.is_new = False  # The first to await a command here is the node's catch-up.
                reply.set(True)
            elif self._progress.error is not None or self.actor_stopped.happened:
                reply.fail(self._progress.error or CoterieError("the node is stopping"))
            else:
                self._awaited.append((command, reply))

    def _report_soon(self) -> None:
        if self._progress.applied - self._reported >= self._settings.report_every:
            self._report_at = -math.inf
        elif self._report_at == math.inf:
            self._report_at = clock.now() + REPORT_PAUSE

    def _report(self) -> None:
        """Report the position to the status, and to the writer of the buffer."""
        progress, self._report_at = self._progress, math.inf
        applied = self._reported = progress.applied
        kept = applied, min(self._snapshots.index, applied) + 1
        if kept != self._kept and not self._busy:
            self._kept = kept
            if needs := self.core.needs.take(self.core.state):
                self._others.writer.send(NeedsChanged(needs))
            self._others.writer.send(CommandsDone(STATE_TOPIC, applied + 1, kept[1], {}, False))
        warnings = tuple(filter(None, (*self.core.warnings(), self._snapshots.error, self._processor.warning)))
        self._others.report(applied, applied if progress.error is None else progress.stored, warnings, dict(self.core.counters))
        able = progress.error is None and not self.actor_stopped.happened
        self._answer_to_store(failed=not able or bool(self._missing))
        wanted = not self._snapshots.storing and any(command <= applied for command, _ in self._to_store)
        if self._busy or not able or self._committing:
            return
        if self.core.state.format < FORMAT_8:
            if self._snapshots.due(applied) or wanted:
                self._take_snapshot()
        elif wanted or self._commit_at <= clock.now() or (self._commit_after <= clock.now() and self._snapshots.due(applied)):
            self._begin_commit()

    # -- commits, from format 8 on ----------------------------------------------------------------------------------------------

    @property
    def _commit_at(self) -> float:
        """When the tables need a commit. Many commands and a backup cause one too."""
        state = self.core.state
        if state.format < FORMAT_8 or self._committing or self._busy or self._snapshots.storing or self._progress.error is not None:
            return math.inf
        storage = state.tables.storage
        is_due = state.weight >= self._commit_size.weight or FORMAT_MARKS.letter in state.tables.changed  # A new format may protect rows.
        if storage is not None and storage.current and not is_due and not self._snapshots.error:
            return math.inf
        return self._commit_after

    def _begin_commit(self) -> None:
        tables = self.core.state.tables
        self._migrating = (self._migrating or tables.weight) if tables.storage is None else 0
        commit = Commit(self.core, self._log_index)
        self._committing = True
        self._snapshots.begun(self._progress.applied)
        written = run_in_thread(f"{self.node}/state-bulk", partial(commit.write, self._others.buffer, self._others.writer))
        self.when_done(written, partial(self._committed, clock.now(), commit))

    def _committed(self, began: float, commit: Commit, written: LightFuture) -> None:
        state = self.core.state
        self._committing = False
        storage: Storage | None = written.get() if written.error is None else None
        state.end_commit(storage)
        if storage is not None:
            self._commit_size.learn(commit.weight, commit.rest, storage.burst)
        if written.error is None:
            self._snapshots.error = NO_WARNING
        else:
            self._commit_after = clock.now() + max(1.0, RETRY_SHARE * (clock.now() - began))
            if not self._snapshots.error:
                note = self.log.info if isinstance(written.error, Overloaded) else self.log.error  # a snapshot is arriving
                note("storing tasks and stores fails, so their changes stay in memory: %s", describe(written.error))
            self._snapshots.failed("storing tasks and stores", written.error, private=False)
        self.core.uncommitted = self._snapshots.error if state.tables.weight > self._migrating + REFUSE_WEIGHT else ""
        self._after_storing(failed=written.error is not None)

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def _answer_to_store(self, failed: bool) -> None:
        waiting, self._to_store = self._to_store, []
        for command, reply in waiting:
            if failed or command <= self._snapshots.index:
                reply.set(command <= self._snapshots.index)
            else:
                self._to_store.append((command, reply))

    def _take_snapshot(self) -> None:
        self._snapshots.storing = True
        blocks = chain(list(self.core.sessions.blocks()), chunk_blocks(self.core.state.snapshot()))
        written = run_in_thread(f"{self.node}/state-bulk", partial(StateFile, self._settings.directory, blocks=blocks))
        self.when_done(written, partial(self._snapshot_written, self._progress.applied, self._log_index))

    def _snapshot_written(self, index: int, log_index: int, written: LightFuture) -> None:
        if written.error is None:
            file: StateFile = written.get()
            self._store(StateHead(index, log_index, file.blocks, file.size), file)
            return
        self._snapshots.storing = False
        self.log.error("%s", self._snapshots.failed("the snapshot of maps, locks and jobs", written.error, private=False))
        self._answer_to_store(failed=True)
        self._report_soon()

    def _store(self, head: StateHead, file: StateFile, storage: Storage | None = None) -> None:
        self.when_done(self._snapshots.store(self._others.writer, head, file, storage), self._snapshot_stored)

    def _snapshot_stored(self, stored: LightFuture) -> None:
        self._snapshots.stored(stored.error)
        self._after_storing(failed=stored.error is not None)

    def _after_storing(self, failed: bool) -> None:
        self._snapshots.refresh()
        self._answer_to_store(failed)
        self._use_snapshot()
        self._report_soon()

    def _use_snapshot(self) -> None:
        """Load the stored snapshot if it replaces missing commands, or many that wait."""
        snapshots = self._snapshots
        if self._busy or self._committing:
            return
        replaces_tables = self.core.state.format >= FORMAT_8 and snapshots.index > self._progress.applied  # no commit could follow it
        if replaces_tables or 0 < self._missing <= snapshots.index or snapshots.saves_commands(self._progress.applied):
            self._load()

    def _load(self) -> None:
        self._busy = True
        self.when_done(run_in_thread(f"{self.node}/state-bulk", partial(stored_state, self._others.buffer)), self._loaded)

    def _loaded(self, loaded: LightFuture) -> None:
        self._busy = False
        self._report_soon()
        if loaded.error is None:
            self._missing, self._fetch_at, self._unstored = 0, math.inf, False
            self._snapshots.error = NO_WARNING
            replaced = self.core.state
            self.core.restore(*loaded.get())
            replaced.tables.close()
            if self._progress.applied > self._own_index:
                self.core.digests.copied_at = max(self._progress.stored, self._progress.applied)
            self._snapshots.refresh()
            self._use_snapshot()  # another one may have arrived meanwhile
        elif isinstance(loaded.error, Replaced):
            self._snapshots.refresh()
            self._load()
        elif isinstance(loaded.error, UnknownCommand):
            self.core.fail(f"{loaded.error}; upgrade this node")
        else:
            raise StorageError(f"the snapshot of maps, locks and jobs can't be loaded: {describe(loaded.error)}")

    def _replace_missing(self, last: int) -> None:
        """Get a snapshot that covers the commands up to `last`, from any node."""
        self._missing = last
        self._snapshots.refresh()
        self._use_snapshot()
        if not self._busy and self._snapshots.index < last:
            fetch = self._others.fetch_state
            self.when_done(fetch(last) if fetch is not None else succeeded(), partial(self._fetched, clock.now()))

    def _fetched(self, began: float, fetched: LightFuture) -> None:
        found: tuple[StateHead, StateFile, Storage | None] | None = fetched.get() if fetched.error is None else None
        if found is not None:
            self._store(*found)
        if not self._missing:
            return
        self._fetch_at = clock.now() + max(FETCH_PAUSE, RETRY_SHARE * (clock.now() - began))  # each attempt costs the sender a copy
        if fetched.error is not None:
            self._snapshots.error = warning_kinds.STATE_MISSING(f"{self.node} lacks the shared state: {fetched.error}")
            self._report_soon()
        elif found is None and self._settings.needs_copy and not self._progress.applied:
            self._snapshots.error = warning_kinds.STATE_MISSING(f"{self.node} lacks the shared state: it waits for another replica's copy")
            self._report_soon()
        elif found is None and self._progress.error is None and not self._busy:
            first = self._progress.applied + 1
            self.core.fail(f"commands {first} to {self._missing} were removed before this node applied them, and no node has a snapshot")
            self._report_soon()

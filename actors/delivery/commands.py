"""Takes commands from an `Apply` through the log to this node's handler.

    Apply ──► Commands ──ProposeCommands──► publisher ──► the log ──NewBatches──► Commands ──► handler ──► Commands ──► reply

A command is a record in the reserved topic `coterie.commands`. Every node's handler applies all commands, in the order of the log.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, ClassVar, Final

import pykka

from coterie.actors.buffer.contract import BufferState, Gap, ReplicationBuffer, StateHead
from coterie.actors.buffer.messages import CommandsDone, KeepState, Stored
from coterie.actors.commands.channel import ChannelPorts
from coterie.actors.commands.progress import CommandProgress
from coterie.actors.commands.proposals import Proposals, Request
from coterie.actors.commands.reads import CurrentReads
from coterie.actors.commands.sessions import Sessions
from coterie.actors.commands.snapshots import FETCH_PAUSE, FetchState, Replaced, Snapshots
from coterie.actors.delivery.command_log import CommandLog
from coterie.actors.delivery.messages import CommandsMoved
from coterie.actors.delivery.reads import CHANNEL
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import CoterieError, HandlerFailed, Indeterminate, InvalidRequest, describe
from coterie.actors.handler_messages import (
    ApplyCommands,
    AwaitCommands,
    BeginCommands,
    CommandSupport,
    RestoreCommands,
    SetHandler,
    SnapshotCommands,
)
from coterie.actors.messages import Apply, ReplicationGap
from coterie.actors.replication.messages import NewBatches, ProposeCommands, Restored, Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_checks import check_command, too_large
from coterie.actors.replication.publish_statistics import PublishStatistics
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref, clock
from coterie.actors.state_file import StateFile
from coterie.actors.tracing import Traced, headers_of
from coterie.proto import warning_kinds
from coterie.proto.command import COMMANDS_TOPIC, ORIGIN_BYTES, UnknownCommand
from coterie.proto.status_warnings import NO_WARNING

MAX_COMMANDS: Final = 1024  # One message to the handler has at most this many commands.
REPORT_PAUSE: Final = 0.01  # Reports of the position are this many seconds apart.
STOP_TIMEOUT: Final = 2.0  # A node that stops waits this many seconds for the handler.

Script = Generator[LightFuture | float | None]  # `Commands._serve` explains what a script yields.


CommandsMessage = Apply | Traced | AwaitCommands | NewBatches | Stored | Restored | SetHandler | Topology


class Commands(Actor[CommandsMessage]):
    """The actor that proposes commands, and passes committed commands to the handler.

    The caller gets the result from the handler of the node that received the `Apply`. Therefore nodes don't send results to each other, and
    a change of leader doesn't matter. The handler's state depends on every command, so the node never skips a command or retries a failed
    one. If commands are missing, the handler gets a snapshot or stops.

    Args:
        writer: The buffer writer's reference.
        publisher, delivery: Send a message to that actor. Return False if the actor has stopped.
        read_index: See `ChannelPorts`.
        fetch_state: Asks the other nodes for a snapshot of the handler's state. None: there is no way to ask them.
    """

    concern: ClassVar[str] = "commands"

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        state: BufferState,
        writer: Ref[KeepState | CommandsDone],
        publisher: Callable[[ProposeCommands], bool],
        delivery: Callable[[CommandsMoved], bool],
        emit: Callable[[Any], object],
        settings: DeliverySettings,
        fetch_state: FetchState | None,
        *,
        read_index: Callable[[str, float], LightFuture],
        metrics: ReplicationMetrics,
        refusal: Callable[[], CoterieError | None] = lambda: None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._buffer, self._writer, self._delivery, self._emit = buffer, writer, delivery, emit
        self._settings, self._fetch_state, self._metrics = settings, fetch_state, metrics
        self._statistics = PublishStatistics(self._metrics, self.log)
        origin = os.urandom(ORIGIN_BYTES)  # This random value marks the commands that this node proposes until it stops.
        self._progress = CommandProgress(clock.now())
        ports = ChannelPorts(now=clock.now, when_done=self.when_done, read_index=read_index, refusal=refusal)
        self._reads = CurrentReads(CHANNEL, ports, self._progress)
        self._proposals = Proposals(origin, settings.limits.request_timeout, publisher, self._reads, lambda: self._log.sessions)
        self._topology = Topology()
        # The next fields hold the log, and the handler's position in the log.
        stored = state.topics.get(COMMANDS_TOPIC)
        self._queue = TopicQueue(COMMANDS_TOPIC, 1, stored.next_seq - 1 if stored is not None and stored.next_seq else 0)
        self._log = CommandLog(origin)
        self._log_index = 0  # This is the Raft index of the last decided command.
        self._trace: Any = None  # This is the trace context of the last decided command.
        self._snapshots = Snapshots(buffer, COMMANDS_TOPIC, settings.snapshot_every, settings.snapshot_bytes)
        position = max(0, stored.cursor - 1) if stored is not None else 0
        sessions = Sessions.load(buffer.results(), position)
        self._knows_sessions = sessions is not None  # This is true if the sessions are known at the position of `_log`.
        if sessions is not None:
            self._log.begin(position, sessions, position)
            self._queue.cursor = position + 1
        # The next fields describe the handler.
        self._handler: Any = None
        self._support: CommandSupport | None = None  # This is None while no handler is registered.
        self._script: Iterator[LightFuture | float | None] = iter(())  # This is the running `_serve` generator of the current handler.
        self._waits_for: LightFuture | float | None = None  # This is the value that the script has last yielded.
        self._running = False  # This is true while the handler is up to date and gets new commands.
        self._missing = 0  # This is the index of the last missing command, or 0 if none is missing.
        self._error: CoterieError | None = None  # This error says why the handler has stopped getting commands.
        # The next fields track the reports to other actors.
        self._waiters: list[tuple[int, LightFuture]] = []  # Each item is the (commands, reply) of one `AwaitCommands`.
        self._stored_position = (-1, -1)  # The buffer writer was last sent this position and `hold`.
        self._new_sessions = False  # This is true if the buffer must replace all rows of the sessions.
        self._report_at: float | None = 0.0 if self._queue.last else None

    # -- inbox ----------------------------------------------------------------------------------------------------------------

    def on_receive(self, message: CommandsMessage) -> Any:
        if isinstance(message, Apply):
            return self._apply(message)
        if type(message) is Traced:
            return self._apply(message.message, headers_of(message.context))
        if type(message) is AwaitCommands:
            return self._await(message.commands)
        if type(message) is NewBatches:
            for batch in message.batches:
                self._queue.arrived(batch, self._handler is not None and self._queue.held < self._settings.memory)
            self._report_soon()
        elif type(message) is Stored:
            pass  # `flush` reads the newly stored records.
        elif type(message) is Restored:
            self._queue.last = max(self._queue.last, message.next_seqs.get(COMMANDS_TOPIC, 1) - 1)
            self._refresh_snapshot()
        elif type(message) is SetHandler:
            self._support = message.commands if message.ref is not None else None
            self._set_handler(message.ref if message.commands.applies else None)
        elif type(message) is Topology:
            self._topology = message
            self._reads.set_topology(message)
        else:
            self.log.warning("unexpected message: a %s", type(message).__name__)
        return None

    def flush(self) -> None:
        if self._waits_for is None:
            self._continue()
        if self._log.answers:
            self._answer()
        if self._waiters:
            self._answer_waiters()
        self._progress.applied = self._log.position if self._running else 0
        self._reads.flush(clock.now())
        self._proposals.flush()
        requests_at = clock.for_timer(min(self._proposals.wake_at, self._reads.wake_at))
        times = (self._waits_for if isinstance(self._waits_for, float) else None, requests_at, self._report_at)
        self.wake_at(min((when for when in times if when is not None), default=None))

    def on_wake(self, now: float) -> None:
        if isinstance(self._waits_for, float) and self._waits_for <= now:
            self._waits_for = None
        self._proposals.expire(clock.now(), bool(self._topology.leader_id))
        self._reads.expire(clock.now())
        if self._report_at is not None and self._report_at <= now:
            self._report()

    def on_stop(self) -> None:
        """Wait up to `STOP_TIMEOUT` for the handler, so that callers get their results."""
        if isinstance(self._waits_for, LightFuture) and self._running and not self._missing:
            try:
                answer = self._waits_for.get(timeout=STOP_TIMEOUT)
            except Exception as error:  # noqa: BLE001
                # The handler raised an error, died, or does not return.
                self.log.warning("the handler did not finish its commands before the node stopped: %s", describe(error))
            else:
                if isinstance(answer, StateFile):
                    answer.close()  # The node will take another snapshot after its next start.
                else:
                    self._log.settle(answer)
        self._answer()
        self._report()
        self._proposals.fail_all(Indeterminate("the node stopped before the outcome was known"))
        for _, reply in self._waiters:
            if not reply.done:
                reply.fail(HandlerFailed("the node is stopping"))

    def on_restart(self) -> None:
        raise RuntimeError("the command actor crashed and cannot resume safely; the node stops")

    def _apply(self, message: Apply, headers: dict[str, str] | None = None) -> Any:
        """Propose a command, with trace `headers` for its record if tracing is on."""
        try:
            op = message.op
            if self._support is None:
                raise InvalidRequest(f"op={op!r}: no handler is registered on this node, so the command would have no result; register one")
            if not self._support.applies:
                raise HandlerFailed(f"op={op!r}: the handler on this node does not override handle_apply; the command was not applied")
            if self._error is not None:
                raise HandlerFailed(f"op={op!r}: the command was not applied, because this node's handler takes no commands: {self._error}")
            data, limit = check_command(message), self._settings.limits.max_payload
            if len(data) > limit:
                raise too_large(COMMANDS_TOPIC, len(data), limit)
            request = Request(message, [(op, data)], len(data), self.reply_to or LightFuture())
            request.headers, self._progress.stored = headers, self._queue.last
            if self.reply_to is None:
                request.reply.on_done(partial(self._told, request))
            self._proposals.add(request)
        except CoterieError as error:
            if self.reply_to is not None:
                raise
            self._statistics.unheard(1, error)
        return LATER

    def _told(self, request: Request) -> None:
        """Report a command that was sent with `tell`, unless it reached the log."""
        if isinstance(error := request.reply.error, CoterieError) and not (request.last or request.outcomes):
            self._statistics.unheard(1, error)

    def _answer(self) -> None:
        """Answer the callers of the commands that the handler has applied."""
        answers, self._log.answers = self._log.answers, []
        for ticket, outcome in answers:
            self._proposals.applied(ticket, outcome)

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def _set_handler(self, handler: Any) -> None:
        self._handler, self._script = handler, self._serve() if handler is not None else iter(())
        self._waits_for, self._running, self._missing, self._error = None, False, 0, None
        self._queue.forget()
        self._report_soon()

    def _serve(self) -> Script:
        """Bring the handler's state up to date, then pass it all new commands.

        The generator yields what it waits for: a future, a monotonic time, or None for the next message. Then `_continue` resumes it.
        """
        try:
            while True:
                yield from self._next_commands() if self._running else self._begin()
        except pykka.ActorDeadError:
            self.log.warning("the handler actor is dead; commands wait for a new one")
            self._set_handler(None)
        except HandlerFailed as error:
            self._stop_handler(error)

    def _ask(self, message: Any) -> Generator[LightFuture, None, LightFuture]:
        """Send a message to the handler, and wait for the answer. Raises ActorDeadError."""
        answer: LightFuture = self._handler.ask(message, block=False)
        if not answer.done:
            yield answer
        if isinstance(answer.error, pykka.ActorDeadError):
            raise answer.error
        return answer

    def _continue(self) -> None:
        self._waits_for = next(self._script, None)
        if isinstance(self._waits_for, LightFuture):
            self.when_done(self._waits_for, self._future_done)

    def _future_done(self, future: LightFuture) -> None:
        if self._waits_for is future:
            self._continue()
        elif future.error is None:  # Nobody waits for this answer, but a snapshot in it must be closed.
            answer = future.get()
            for part in answer if isinstance(answer, tuple) else (answer,):
                if isinstance(part, StateFile):
                    part.close()

    def _begin(self) -> Script:
        """Ask the handler for the last command in its state, and continue after it."""
        answer = yield from self._ask(BeginCommands(self.node))
        if answer.error is not None:
            self.log.error("applied_index failed; retrying in %g s: %s", self._settings.retry, describe(answer.error))
            yield time.monotonic() + self._settings.retry
            return
        log, support, snapshot, applied = self._log, self._support, self._snapshots.index, answer.get()
        assert support is not None
        # The sessions are known only if this node has decided every command up to this position.
        position = min(applied, log.position)
        known = log.sessions.at(position) if self._knows_sessions and (support.keeps or applied == log.position) else None
        if known is not None:
            self._continue_after(position, known, applied)
        elif snapshot > applied and support.restores:
            yield from self._restore()
        elif 0 < snapshot <= applied:
            index, sessions, _ = self._snapshots.read()
            if index <= applied:  # A higher index means that a newer snapshot has just replaced the old one, so the search begins again.
                self._continue_after(index, sessions, applied)
        else:
            self._continue_after(0, self._snapshots.sessions(), applied)

    def _continue_after(self, position: int, sessions: Sessions, applied: int) -> None:
        """Start to pass the commands after `position` to the handler.

        Args:
            applied: Index of the last command in the handler's state.
        """
        self._log.begin(position, sessions, applied)
        self._queue.forget()
        self._queue.cursor = position + 1
        self._knows_sessions = self._new_sessions = self._running = True
        self._progress.applied = position
        self._proposals.restored()
        self._report_soon()

    def _next_commands(self) -> Script:
        support, snapshots, log = self._support, self._snapshots, self._log
        assert support is not None
        if support.restores and not support.keeps and snapshots.saves_commands(log.position):
            yield from self._restore()
            return
        if log.idle:
            if support.snapshots and snapshots.due(log.position):
                self._snapshot_taken((yield from self._ask(SnapshotCommands(self._settings.directory, log.sessions.blocks()))))
                return
            missing = self._refill()
            if missing is not None:
                yield from self._replace_missing(*missing)
                return
            if not self._decide_next():
                yield None
                return
        commands = log.to_apply()
        self._advance()
        if commands:
            snapshots.applied(sum(len(data) for _, _, data in commands))
            answer = yield from self._ask(ApplyCommands(self.node, commands, self._trace))
            if answer.error is not None:
                raise HandlerFailed(f"the handler actor failed: {describe(answer.error)}")
            log.settle(answer.get())
            self._advance()

    def _refill(self) -> tuple[int, int] | None:
        """Read the next commands from the buffer if none are in memory.

        Returns:
            The first and last index of missing commands, or None if none are missing.
        """
        if not self._queue.batches and self._queue.behind:
            try:
                self._queue.refill(self._buffer)
            except Gap as gap:
                return self._queue.cursor, gap.first_retained - 1
        return self._queue.hole()

    def _decide_next(self) -> bool:
        """Decide which of the next commands to apply. Return False if none are queued."""
        front = self._queue.front(MAX_COMMANDS)
        if front is None:
            return False
        batch, records = front
        self._trace, self._log_index = batch.trace, batch.index
        try:
            self._log.decide(self._queue.cursor, records)
        except UnknownCommand as error:
            raise HandlerFailed(f"command {self._queue.cursor} needs a later version of coterie ({error}); upgrade this node") from None
        return True

    def _advance(self) -> None:
        """Remove the finished commands from the queue."""
        count = self._log.position + 1 - self._queue.cursor
        if count:
            self._queue.advance(count)
            self._metrics.delivered(COMMANDS_TOPIC, count)
            self._report_soon()

    def _stop_handler(self, error: CoterieError) -> None:
        self._error = error
        self._report_soon()
        self.log.error("the handler takes no commands: %s", error)
        self._proposals.fail_all(Indeterminate(f"the command may have been applied, but this node does not know the result: {error}"))

    # -- snapshots ------------------------------------------------------------------------------------------------------------

    def _snapshot_taken(self, future: LightFuture) -> None:
        if future.error is not None:
            self.log.error("%s", self._snapshots.failed("handle_snapshot", future.error), exc_info=future.error)
            self._report_soon()
            return
        file: StateFile = future.get()
        self._store(StateHead(self._log.position, self._log_index, file.blocks, file.size), file)

    def _store(self, head: StateHead, file: StateFile) -> LightFuture:
        stored = self._snapshots.store(self._writer, head, file)
        # The callback is outside the script, because it must run even if another handler is registered.
        self.when_done(stored, self._snapshot_stored)
        return stored

    def _snapshot_stored(self, future: LightFuture) -> None:
        self._snapshots.stored(future.error)
        self._refresh_snapshot()

    def _refresh_snapshot(self) -> None:
        """Check the buffer for a newer snapshot, which may replace missing commands."""
        self._snapshots.refresh()
        self._report_soon()
        if self._missing and self._snapshots.index >= self._missing:
            self._waits_for = None  # With nothing to wait for, `flush` resumes `_replace_missing`.

    def _restore(self) -> Script:
        """Replace the handler's state with the snapshot in the buffer."""
        index, sessions, chunks = self._snapshots.read()
        self._running = False
        self.log.info("restoring the handler from the snapshot as of command %d", index)
        answer = yield from self._ask(RestoreCommands(self.node, index, chunks))
        if answer.error is None:
            self._continue_after(index, sessions, index)
            return
        if not isinstance(answer.error, Replaced):
            text = self._snapshots.failed("handle_restore", answer.error)
            self.log.error("%s; retrying in %g s", text, self._settings.retry, exc_info=answer.error)
        self._snapshots.refresh()
        yield time.monotonic() + self._settings.retry

    def _replace_missing(self, first: int, last: int) -> Script:
        """Wait for a snapshot from any node that covers missing commands, and restore it."""
        restores = self._support is not None and self._support.restores
        while not restores or self._snapshots.index < last:
            self._missing = last
            if restores and self._fetch_state is not None:
                fetched = self._fetch_state(last)
                yield fetched
                found: tuple[StateHead, StateFile] | None = fetched.get() if fetched.done and fetched.error is None else None
                if found is not None:
                    yield self._store(*found)
                if self._snapshots.index >= last:
                    break
            if self._error is None:
                self._emit(
                    ReplicationGap(time=time.time(), term=self._topology.term, topic=COMMANDS_TOPIC, first_missing=first, last_missing=last)
                )
                text = f"commands {first} to {last} were removed before this node's handler applied them, and no node has a snapshot that replaces them"
                self._stop_handler(HandlerFailed(f"{text}; implement handle_snapshot and handle_restore in your handler"))
            yield time.monotonic() + FETCH_PAUSE
        self._missing, self._error = 0, None
        yield from self._restore()

    # -- reports --------------------------------------------------------------------------------------------------------------

    def _await(self, commands: int) -> Any:
        if self.reply_to is not None:
            self._waiters.append((commands, self.reply_to))
        return LATER

    def _answer_waiters(self) -> None:
        waiters, self._waiters = self._waiters, []
        for commands, reply in waiters:
            if reply.done:
                continue
            if self._handler is not None and self._error is not None:
                reply.fail(self._error)
            elif self._handler is None or (self._running and self._log.position >= commands):
                reply.set(True)
            else:
                self._waiters.append((commands, reply))

    def _report_soon(self) -> None:
        if self._report_at is None:
            self._report_at = time.monotonic() + REPORT_PAUSE

    def _report(self) -> None:
        """Report the position to the buffer writer and to `Delivery`.

        The buffer writer removes old commands. `Delivery` acknowledges commands to the leader.
        """
        self._report_at = None
        position, present = self._log.position, self._handler is not None
        if present and self._running:
            self._report_to_writer(position)
        self._metrics.position(COMMANDS_TOPIC, position if present else None)
        # If no handler applies commands, the node acknowledges the commands that it stores, so that it does not block publishers.
        acked = position if present and self._error is None else self._queue.last
        stopped = (
            NO_WARNING
            if self._error is None
            else warning_kinds.COMMANDS_STOPPED("the handler takes no commands: ", detail=str(self._error))
        )
        warnings = (stopped, self._snapshots.error)
        counters = {**self._log.counters, **self._statistics.counters}
        self._delivery(CommandsMoved(COMMANDS_TOPIC, acked, position, tuple(filter(None, warnings)), counters))

    def _report_to_writer(self, position: int) -> None:
        log, support = self._log, self._support
        assert support is not None
        settled, log.settled = log.settled, []
        hold = min(self._snapshots.index, position) + 1 if support.snapshots else position + 1
        anew, self._new_sessions = self._new_sessions, False
        rows: dict[int, bytes | None] = {}
        if support.keeps:
            rows = log.sessions.everything() if anew else log.sessions.changes(settled)
        else:
            log.sessions.forget_changes()
        if anew or rows or (position, hold) != self._stored_position:
            self._stored_position = (position, hold)
            self._writer.send(CommandsDone(COMMANDS_TOPIC, position + 1, hold, rows, anew))

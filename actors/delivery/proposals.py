"""Proposes the commands that callers send to this node, and answers the callers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

import attrs
import msgpack

from coterie.actors.delivery.sessions import CommandLog
from coterie.actors.errors import CoterieError, Indeterminate, NoQuorum, SessionExpired
from coterie.actors.messages import Applied, Apply, Published
from coterie.actors.replication.messages import ProposeCommands
from coterie.actors.replication.publish_queue import Limits, check_command, check_timeout, too_large
from coterie.actors.runtime import LightFuture
from coterie.actors.state.messages import AppliedBatch, StateBatch
from coterie.proto.command import decode_command, encode_command
from coterie.proto.record_batch import Record, content_of

RETRY_MARGIN: Final = 0.1  # a command is not proposed again if it has fewer seconds left until its deadline
EXPIRY_DELAY: Final = 0.2  # seconds to wait after the deadline for the publisher's error, which gives a better reason


class BatchReply:
    """Collects the outcomes of a `StateBatch`, and answers when it has all of them."""

    def __init__(self, first_ticket: int, count: int) -> None:
        self._first_ticket, self._left = first_ticket, count
        self._applied = AppliedBatch(0, [b""] * count)

    def add(self, pending: PendingCommand, outcome: Applied | CoterieError) -> None:
        applied, position = self._applied, pending.ticket - self._first_ticket
        if isinstance(outcome, Applied):
            applied.index, applied.outcomes[position] = outcome.index, outcome.result
        elif isinstance(outcome, SessionExpired) and pending.doubt is not None:  # another attempt may still take effect
            applied.outcomes[position] = pending.doubt
        else:
            applied.outcomes[position] = outcome
        self._left -= 1
        if not self._left:
            pending.reply.set(applied)


@attrs.define(eq=False, weakref_slot=False)
class PendingCommand:
    """A command whose caller still waits for the answer.

    The publisher resolves this object like a future, and may do so in another thread. `set` only means that the command is in the log.
    """

    ticket: int
    record: Record
    session: str | None
    deadline: float  # monotonic
    reply: LightFuture
    on_refused: Callable[[PendingCommand], object]
    after: int  # index of a command that was committed before this one was first sent
    batch: BatchReply | None = None  # None: `reply` is only for this command
    index: int = 0  # Raft index of its log entry, 0 until the entry is committed
    error: CoterieError | None = None  # why the publisher last refused the command
    doubt: Indeterminate | None = None  # an earlier error after which the log may still contain the command

    @property
    def done(self) -> bool:
        return self.reply.done

    def set(self, published: Published) -> None:
        self.index = published.index

    def fail(self, error: CoterieError) -> None:
        self.error = error
        if isinstance(error, Indeterminate):
            self.doubt = error
        self.on_refused(self)


class Proposals:
    """The pending commands of this node, by ticket.

    Args:
        channel: The topic of the commands.
        origin: Marks the commands that this node proposes until it stops.
        publisher: Sends a message to the publisher. Returns False if the publisher has stopped.
        on_refused: Receives the commands that the publisher refuses, in any thread. Must pass them to `refused` in this object's thread.
    """

    def __init__(
        self,
        channel: str,
        origin: bytes,
        limits: Limits,
        publisher: Callable[[ProposeCommands], bool],
        on_refused: Callable[[PendingCommand], object],
    ) -> None:
        self._channel, self._origin, self._limits, self._publisher, self._on_refused = channel, origin, limits, publisher, on_refused
        self._ticket = 0
        self._pending: dict[int, PendingCommand] = {}
        self._queued: list[tuple[Record, float, PendingCommand | None]] = []
        self.expire_at: float | None = None  # when to call `expire`, in monotonic seconds

    def add(self, message: Apply, headers: dict[str, str] | None, reply: LightFuture | None, after: int, again: bool) -> None:
        """Queue a command, or those of a `StateBatch`.

        Raises InvalidRequest, PayloadTooLarge.

        Args:
            headers: Trace headers for the command's record, None without tracing.
            reply: None if no caller waits for the result.
            after: See `PendingCommand`.
            again: The log may contain the command already.
        """
        data = check_command(message)
        if len(data) > self._limits.max_payload:
            raise too_large(self._channel, len(data), self._limits.max_payload)
        timeout = check_timeout(message.timeout, self._limits.request_timeout)
        deadline = time.monotonic() + timeout
        if reply is not None and (self.expire_at is None or deadline + EXPIRY_DELAY < self.expire_at):
            self.expire_at = deadline + EXPIRY_DELAY
        commands, batch, session = [(message.op, data)], None, message.session
        if message.__class__ is StateBatch:
            commands = msgpack.unpackb(data)
            batch = BatchReply(self._ticket + 1, len(commands))
        for number, (op, payload) in enumerate(commands, message.number or 0):
            self._ticket = ticket = self._ticket + 1
            command = encode_command(op, payload, self._origin, ticket, session, number)
            record: Record = command if headers is None else [command, None, headers]
            pending = None
            if reply is not None:
                pending = self._pending[ticket] = PendingCommand(ticket, record, session, deadline, reply, self._on_refused, after, batch)
            if again and pending is not None:
                pending.fail(Indeterminate("the node restarted before it answered: the command may or may not take effect"))
            else:
                self._queued.append((record, timeout, pending))

    def flush(self) -> None:
        if self._queued:
            queued, self._queued = self._queued, []
            if not self._publisher(ProposeCommands(self._channel, queued)):
                error = NoQuorum("the node is stopping; the command was not applied", reason="stopping")
                self.answer((pending.ticket, pending.doubt or error) for _, _, pending in queued if pending is not None)

    def refused(self, pending: PendingCommand) -> bool:
        """Process the publisher's error for a command. Returns whether to retry it.

        If the log may still contain the command, its caller keeps waiting. Only a command with a session can be retried.
        """
        if pending.doubt is None:
            assert pending.error is not None
            self.answer([(pending.ticket, pending.error)])
        return pending.error is pending.doubt and pending.session is not None

    def retry(self, pending: PendingCommand) -> None:
        """Propose a command again, if its caller still waits."""
        left = pending.deadline - time.monotonic()
        if left > RETRY_MARGIN and pending.ticket in self._pending:
            self._queued.append((pending.record, left, pending))

    def retry_if_absent(self, pending: PendingCommand, log: CommandLog) -> None:
        """Retry a command only if `log`, which has caught up, certainly lacks it.

        The cluster forgets old sessions. A blind retry could then take effect again, and overwrite a later change.
        """
        assert pending.doubt is not None
        command = decode_command(content_of(pending.record)[0])
        if (outcome := log.first_outcome(command)) is not None:
            self.answer([(pending.ticket, outcome)])
        elif log.sessions.find(command.session or "", command.number) is not None:
            pending.fail(pending.doubt)  # the handler is applying the first attempt, so catch up again
        elif log.sessions.remembers(pending.after):
            self.retry(pending)
        else:
            self.answer([(pending.ticket, pending.doubt)])

    def answer(self, outcomes: Iterable[tuple[int, Applied | CoterieError]]) -> None:
        """Answer the callers, given the (ticket, result or error) of each command."""
        for ticket, outcome in outcomes:
            pending = self._pending.pop(ticket, None)
            if pending is None or pending.done:
                continue
            if pending.batch is not None:
                pending.batch.add(pending, outcome)
            elif isinstance(outcome, CoterieError):
                pending.reply.fail(outcome)
            else:
                pending.reply.set(outcome)

    def fail_all(self, error: CoterieError) -> None:
        self.answer([(ticket, error) for ticket in self._pending])

    def expire(self, now: float) -> None:
        """Answer the callers whose deadline has passed."""
        self.answer([(ticket, _expired(pending)) for ticket, pending in self._pending.items() if pending.deadline + EXPIRY_DELAY <= now])
        self.expire_at = min((pending.deadline + EXPIRY_DELAY for pending in self._pending.values()), default=None)


def _expired(pending: PendingCommand) -> Indeterminate:
    if pending.index:
        committed = f"the command is committed (entry {pending.index}) and takes effect"
        return Indeterminate(f"{committed}, but this node's handler did not apply it within the deadline")
    return pending.doubt or Indeterminate("no outcome within the deadline: the command may or may not take effect")

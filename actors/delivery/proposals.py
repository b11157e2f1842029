"""Proposes the commands that callers send to this node, and answers the callers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

import attrs

from coterie.actors.errors import CoterieError, Indeterminate, NoQuorum
from coterie.actors.messages import Applied, Apply, Published
from coterie.actors.replication.messages import ProposeCommands
from coterie.actors.replication.publish_queue import Limits, check_command, check_timeout, too_large
from coterie.actors.runtime import LightFuture
from coterie.proto.command import COMMANDS_TOPIC, encode_command
from coterie.proto.record_batch import Record

RETRY_MARGIN: Final = 0.1  # a command is not proposed again if it has fewer seconds left until its deadline
EXPIRY_DELAY: Final = 0.2  # seconds to wait after the deadline for the publisher's error, which gives a better reason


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
        origin: Marks the commands that this node proposes until it stops.
        publisher: Sends a message to the publisher. Returns False if the publisher has stopped.
        on_refused: Receives the commands that the publisher refuses, in any thread. Must pass them to `refused` in this object's thread.
    """

    def __init__(
        self,
        origin: bytes,
        limits: Limits,
        publisher: Callable[[ProposeCommands], bool],
        on_refused: Callable[[PendingCommand], object],
    ) -> None:
        self._origin, self._limits, self._publisher, self._on_refused = origin, limits, publisher, on_refused
        self._ticket = 0
        self._pending: dict[int, PendingCommand] = {}
        self._queued: list[tuple[Record, float, PendingCommand | None]] = []
        self.expire_at: float | None = None  # when to call `expire`, in monotonic seconds

    def add(self, message: Apply, headers: dict[str, str] | None, reply: LightFuture | None) -> None:
        """Queue a command. Raises InvalidRequest, PayloadTooLarge.

        Args:
            headers: Trace headers for the command's record, None without tracing.
            reply: None if no caller waits for the result.
        """
        data = check_command(message)
        if len(data) > self._limits.max_payload:
            raise too_large(COMMANDS_TOPIC, len(data), self._limits.max_payload)
        timeout = check_timeout(message.timeout, self._limits.request_timeout)
        deadline = time.monotonic() + timeout
        if reply is not None and (self.expire_at is None or deadline + EXPIRY_DELAY < self.expire_at):
            self.expire_at = deadline + EXPIRY_DELAY
        self._ticket = ticket = self._ticket + 1
        command = encode_command(message.op, data, self._origin, ticket, message.session, message.number or 0)
        record: Record = command if headers is None else [command, None, headers]
        pending = None
        if reply is not None:
            pending = self._pending[ticket] = PendingCommand(ticket, record, message.session, deadline, reply, self._on_refused)
        self._queued.append((record, timeout, pending))

    def flush(self) -> None:
        if self._queued:
            queued, self._queued = self._queued, []
            if not self._publisher(ProposeCommands(COMMANDS_TOPIC, queued)):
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

    def answer(self, outcomes: Iterable[tuple[int, Applied | CoterieError]]) -> None:
        """Answer the callers, given the (ticket, result or error) of each command."""
        for ticket, outcome in outcomes:
            pending = self._pending.pop(ticket, None)
            if pending is None or pending.done:
                continue
            if isinstance(outcome, CoterieError):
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

"""The errors that this library raises. All are subclasses of `CoterieError`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any, Final

import pykka

from coterie.transport.interruptions import raise_if_interrupted

MAX_ERROR_TEXT: Final = 1000  # At most this many characters of an exception are stored or sent.


class CoterieError(Exception):
    """The base class of all errors of this library.

    Attributes:
        reason: The cause as a metric label, such as "queue_full". "" if the type says enough.
    """

    def __init__(self, *args: object, reason: str = "") -> None:
        super().__init__(*args)
        self.reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        """Unpickle without `__init__`, whose parameters differ in subclasses."""
        return self.__class__.__new__, (self.__class__, *self.args), self.__dict__


class ConfigError(CoterieError, ValueError):
    """A setting is not valid.

    The message names the field, its value, and what is valid.
    """

    def __init__(self, field: str, value: object, remedy: str) -> None:
        super().__init__(f"{field}={value!r:.500}: {remedy}")
        self.field, self.value, self.remedy = field, value, remedy


class StorageError(CoterieError):
    """The node can't use its storage, and stops serving.

    The disk has failed or lost data, or the data directory belongs to another node.
    """


class NotLeader(CoterieError):
    """This node does not lead, and the request was not carried out.

    Attributes:
        leader_id: The leader's id. "" if no leader is known.
        leader_addr: The leader's management address. "" if it is unknown.
    """

    def __init__(self, leader_id: str = "", leader_addr: str = "") -> None:
        where = f"the leader is {leader_id} at {leader_addr}" if leader_id else "no leader is known; retry when one is elected"
        super().__init__(f"not leader: {where}")
        self.leader_id, self.leader_addr = leader_id, leader_addr


class NoQuorum(CoterieError):
    """No leader with a live quorum was found within the deadline.

    The request was not carried out.
    """


class Indeterminate(CoterieError):
    """The outcome is unknown: the request may or may not take effect.

    Retry only with the same `message_id`, or the same `session` and `number`.
    """


class NotDelivered(CoterieError):
    """The records were published, but not all live members have acknowledged them.

    This happens only with acks="all". Do not retry.

    Attributes:
        topic: The topic of the records.
        first_seq, last_seq: The sequence numbers of the records, equal for a single record.
        index: The Raft index of their log entry.
        missing: The ids of the members that have not acknowledged the records.
    """

    def __init__(
        self, text: str, topic: str = "", first_seq: int = 0, last_seq: int = 0, index: int = 0, missing: tuple[str, ...] = ()
    ) -> None:
        super().__init__(text)
        self.topic, self.first_seq, self.last_seq, self.index, self.missing = topic, first_seq, last_seq, index, missing

    @property
    def seq(self) -> int:
        """The sequence number, for a single record."""
        return self.last_seq


class DeadlineExceeded(Indeterminate, pykka.Timeout):
    """No answer came within the caller's timeout. The request may still take effect."""


class Overloaded(CoterieError):
    """A queue or window stayed full until the deadline, or an actor is overloaded.

    The request was not carried out. The message names the cause. An actor that works but can't answer in time refuses asks at once, with
    the `reason` `"too_slow"`.
    """


class NoQuorumOrOverloaded(NoQuorum, Overloaded):  # HTTP and gRPC report only the first base.
    """The time ended before the node could tell a lost quorum from a busy cluster.

    The request was not carried out.
    """


_MAY_BE_LOST: Final = ". The cluster may instead have just lost its quorum; see `coterie status`"


def late_error(text: str, *, has_quorum: bool = True, is_sure: bool, reason: str = "") -> NoQuorum | Overloaded:
    """Choose the error for a request that was not carried out by its deadline.

    Args:
        has_quorum: Whether the node has believed in a quorum during the wait.
        is_sure: Whether that quorum is known to have lived after the request began.
    """
    text = text.replace(_MAY_BE_LOST, "")  # The remark about a lost quorum may come from just one attempt of a longer request.
    if not has_quorum:
        return NoQuorum(text, reason=reason)
    return Overloaded(text, reason=reason) if is_sure else NoQuorumOrOverloaded(text + _MAY_BE_LOST, reason=reason)


def late_error_after(cause: BaseException | None, text: str) -> NoQuorum | Overloaded:
    """Choose that error by the outcome of a read. None: the read has succeeded."""
    is_busy = cause is None or (isinstance(cause, Overloaded) and cause.reason != UNFIT)
    return late_error(text, has_quorum=is_busy, is_sure=not isinstance(cause, NoQuorum))


# This advice ends the text of an `Overloaded` error for a late request.
IF_BUSY = "the cluster is busy or its disks are slow, so send less or allow more time"
UNFIT = "unfit"  # An error has this reason if it comes from a node that can't apply the log.
RESERVE_SPENT = "reserve_spent"  # A `DiskFull` has this reason once less than half of the reserve is left.


class DiskFull(CoterieError):
    """The disk is full, or too many voters are below their disk reserve.

    The request was not carried out. The message names the nodes. Requests work again once these nodes have free space.
    """


class PayloadTooLarge(CoterieError, ValueError):
    """The payload is larger than the limit. Nothing was sent."""


class InvalidRequest(CoterieError, ValueError):
    """The request is not valid.

    The message names the field, its value, and what is valid.
    """


class AlreadyMember(CoterieError):
    """The id or the address already belongs to a member of the quorum."""


class UnknownMember(CoterieError):
    """The quorum has no member with this id."""


class VersionMismatch(CoterieError):
    """The peer uses a version that this node does not support."""


class Unreachable(CoterieError):
    """The address did not answer within the deadline.

    Followers, watches and listeners also raise this when they would keep uvicorn from stopping.
    """


class AccessDenied(CoterieError):
    """The caller may not make this request.

    The request was not carried out. Use a token with a higher role, or a node's certificate.
    """


class HandlerFailed(CoterieError):
    """The application's handler raised an error.

    The message contains the type and text of that error. An actor's call is undone, but the asks that it has made are not.
    """


class Deadlock(HandlerFailed):
    """An actor's `ask` would have closed a circle of actors that wait for each other.

    The message names them. Unless the actor catches it, its callers get it too.

    Attributes:
        sent: Whether the callee still handles the message, because it was sent before the circle closed.
    """

    def __init__(self, *args: object, sent: bool = False) -> None:
        super().__init__(*args)
        self.sent = sent


class GaveUp(HandlerFailed):
    """A step or an actor's ask has not succeeded within its limits.

    The limits are `give_up_after` and `attempts`. The message has the last error. The work may still have had an effect.
    Each later attempt gets this error at the same place.
    """


class CallCancelled(HandlerFailed):
    """Somebody has cancelled the message of an actor.

    One of its waits raises it. A step or an ask may still have had an effect. Each later attempt gets this error at the same place.
    The actors that the message has asked continue, so cancel their messages separately.
    """


class TooManyWaits(HandlerFailed):
    """A message has begun 20,000 steps, asks, sleeps and waits for signals.

    The wait that raises it has not begun. Each later attempt gets this error at the same place. The message may then begin 100 further
    waits, to undo its work. Continue a long loop in a new message.
    """


class IdConflict(HandlerFailed):
    """The id of a message, a task or a publish already stands for another call.

    This call had no effect, and the first one stays. Give each call its own id.
    Uncaught, the error ends a message, fails a task, and makes a record a dead letter, all without a retry.
    """


class PathChanged(CoterieError):
    """An attempt at a message has not asked for what earlier attempts began.

    The attempt has begun nothing new, and has no effect. The message keeps its place. The method itself never gets this error.
    """


class StateFull(HandlerFailed):
    """A message can begin no step or ask, because its actor's state is full.

    Nothing has run or was sent. Shrink the state, or delete the key. With the `reason` `"rows_full"`, the rows of its class have
    reached their `row_budget` instead, so it can add no row either.
    """


class Retry(CoterieError):
    """Raise this in a task or a step to run it again later, without using a retry.

    Attributes:
        after: The time until the next attempt, in seconds or as text such as "5m". None: the `backoff` of the task or the actor.
    """

    def __init__(self, *args: object, after: str | float | timedelta | None = None) -> None:
        super().__init__(*args)
        self.after = after


class TaskFailed(CoterieError):
    """A task has failed for good. It stays until somebody retries or deletes it."""


class TaskCancelled(TaskFailed):
    """A task was cancelled, so it has no result."""


class StepTaskFailed(TaskFailed):
    """The task of a step has failed. The text describes the error of that run."""


class TaskTimeout(CoterieError, TimeoutError):
    """A task has not ended within the time that the caller waited. It continues."""


class UnknownTask(CoterieError, LookupError):
    """The cluster has no task with this id, or no longer keeps its result."""


class HookFailed(CoterieError):
    """A hook has raised, so its `enqueue`, its task or its actor's call has failed.

    The message names the hook, and `__cause__` is its error.
    """


class BatchFailed(CoterieError):
    """Not all tasks of a batch were stored. Its `__cause__` is the first error.

    A transaction of Django raises it too, after its commit, if a task or a tell that it has held back is not stored.

    Attributes:
        stored: The ids of the tasks that are on a quorum's disks, in the order of their calls.
        uncertain: The ids of those that may or may not be. Enqueue them again only with the same id.
        not_stored: The ids of the others.
    """

    def __init__(self, text: str, stored: Sequence[str] = (), uncertain: Sequence[str] = (), not_stored: Sequence[str] = ()) -> None:
        super().__init__(text)
        self.stored, self.uncertain, self.not_stored = list(stored), list(uncertain), list(not_stored)


class BatchConflict(BatchFailed, IdConflict):
    """A batch or a transaction has failed only for conflicts of ids.

    It is deliberate like each `IdConflict`. A retry would hide it, since the calls of a later attempt are not compared.
    """


def batch_failure(causes: Iterable[BaseException | None]) -> type[BatchFailed]:
    """Return the class of the error for sends that have failed with these errors."""
    return BatchConflict if all(isinstance(cause, IdConflict) for cause in causes) else BatchFailed


class RejectRecord(CoterieError):
    """Raise this in a handler for a record that it will never be able to handle.

    The record becomes a dead letter at once, without further attempts. In a task, the task fails at once.
    """


class RunLost(CoterieError):
    """This host has lost the cluster, so another process may repeat the run.

    The function of the job or task should end.
    """


class SessionExpired(CoterieError):
    """The cluster no longer remembers this session or number.

    This attempt had no effect, but an earlier one may have applied the command. Start a new session, with number 1.
    """


class AlreadyApplied(CoterieError):
    """An earlier attempt applied the command, but its result is not available.

    The result was too large to remember, or this node does not know it.
    """


class UndecodablePayload(CoterieError, ValueError):
    """Stored data don't fit the type with which the application reads them.

    The message names the field.
    """


class RowsReset(CoterieError):
    """The followed rows were cleared, deleted, imported or restored since a cursor.

    Drop the rows that you have, and follow again without `after`.
    """


class RevisionConflict(CoterieError):
    """The key's revision differs from `if_revision`, so nothing was changed.

    Attributes:
        revision: The key's current revision. 0 if the key is absent.
    """

    def __init__(self, text: str, revision: int = 0) -> None:
        super().__init__(text)
        self.revision = revision


class LockTimeout(CoterieError):
    """The lock was not free within `wait` seconds. The block has not run."""


class LockLost(CoterieError):
    """This process no longer holds the lock.

    Its node had no contact with the leader, an operator broke the lock, or the process was forked.
    """


class BindFailed(CoterieError):
    """The node cannot listen on an address.

    The address is in use, belongs to another machine, or is not permitted.
    """


def loggable(error: BaseException) -> str:
    """Describe an error for logs and traces.

    Omits the message of an InvalidRequest, which may contain the application's data.
    """
    return "InvalidRequest: a field is not valid; the caller gets the details" if isinstance(error, InvalidRequest) else describe(error)


FINAL_FOR_TASKS: Final = (RejectRecord, IdConflict)  # These errors fail a task without a retry.


def meaning(error: BaseException) -> BaseException:
    """Return a signal such as `Retry` that a task group has wrapped, or else `error`."""
    if isinstance(error, BaseExceptionGroup):
        for kind in (Retry, RejectRecord, RunLost, Deadlock, IdConflict):
            found, others = error.split(kind)
            if found is not None and others is None:
                first: BaseException = found
                while isinstance(first, BaseExceptionGroup):
                    first = first.exceptions[0]
                return first
    return error


def describe(error: BaseException) -> str:
    """Return an exception's type and text, even if its `__str__` raises an error.

    The result has at most `MAX_ERROR_TEXT` characters, and can be encoded as UTF-8.
    """
    try:
        # Operators group errors by their class, which must not depend on where a step has run.
        text = str(error) if isinstance(error, StepTaskFailed) else f"{type(error).__name__}: {error}"
        if isinstance(error, BaseExceptionGroup):  # A group's own text only counts its causes.
            text += ": " + "; ".join(map(describe, error.exceptions[:10]))
    except Exception as failure:  # noqa: BLE001
        # The application's exception may raise anything in its `__str__`.
        raise_if_interrupted(failure)
        text = f"{type(error).__name__}: (no text, because its __str__ raises an error)"
    if len(text) > MAX_ERROR_TEXT:
        text = text[: MAX_ERROR_TEXT - 1] + "…"
    return text.encode(errors="replace").decode()

"""Keeps what a handler publishes with `tell` until a quorum has it.

Run the handler's code inside `with told:`, or send an actor its message there, inside `with delegated_to(actor):`.
Count its records as handled only when `told.wait` returns `Outcome.SETTLED`, and only those before `told.take_refusal()`.
`SupervisorRef.tell` does the rest, through `current`.
The node keeps such publishes in order through back-pressure and elections, so this module seldom has to repeat one.
"""

from __future__ import annotations

import contextlib
import enum
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar, Token
from typing import Any, Final, Literal, NamedTuple, Protocol

import attrs
import pykka
from pykka._envelope import Envelope
from pykka.messages import ProxyGetAttr

from coterie.actors import sender
from coterie.actors.errors import (
    RESERVE_SPENT,
    AccessDenied,
    CoterieError,
    DiskFull,
    IdConflict,
    Indeterminate,
    InvalidRequest,
    PayloadTooLarge,
    VersionMismatch,
)
from coterie.actors.host_process import forks
from coterie.actors.host_process.contexts import restore
from coterie.actors.messages import Publish, PublishMany, Request
from coterie.actors.runtime import LightFuture, Ref, clock
from coterie.transport.logs import Log

TIMEOUT: Final = 600.0  # One attempt may take this many seconds. The time is long, because later publishes could overtake one that expires.
RETRY_PAUSE: Final = 0.2  # Failed publishes are retried after this many seconds.
# Beyond these limits, a handler's publishes wait here, so that no full queue refuses some and takes later ones.
MAX_SENT: Final = 16_384  # At most this many records are sent and not yet answered.
MAX_SENT_BYTES: Final = 32 << 20
_LOG: Final = Log("coterie.handler")
_PERMANENT: Final = (InvalidRequest, IdConflict, PayloadTooLarge, AccessDenied, VersionMismatch)

# This variable holds the collector of the running handler. Pass it on to any new context in which the handler's code continues.
current: Final[ContextVar[TellCollector | None]] = ContextVar("coterie_told", default=None)
# A context that may outlive its record holds that record's mark, so that its refusals fail no other record. See `running_record`.
teller: Final[ContextVar[object]] = ContextVar("coterie_teller", default=None)


class Node(Protocol):
    """The part of a `Link` that this module needs."""

    ended: LightFuture[BaseException | None]

    def ask(self, message: Request[object], *, block: Literal[False]) -> LightFuture[object]: ...

    def restarts_until(self) -> float: ...

    def is_alive(self) -> bool: ...


class Outcome(enum.Enum):
    SETTLED = enum.auto()  # Each publish has reached a quorum, or was refused for good and reported.
    WAITING = enum.auto()  # The caller must call `wait` again.
    LOST = enum.auto()  # A node has stopped for good, so the records must be handled again.


Report = Callable[[object, BaseException], None]


def may_use_reserve(error: BaseException) -> bool:
    """Return whether stored work may repeat a refused publish with `uses_reserve`.

    Otherwise a function that publishes could never drain the records that have filled the disk.
    """
    return isinstance(error, DiskFull) and error.reason != RESERVE_SPENT


class Refusal(NamedTuple):
    """The error of a publish that can never succeed, and the record that told it."""

    position: int
    error: BaseException


@attrs.define(eq=False)
class _Pending:
    node: Node
    message: Publish | PublishMany
    report: Report
    records: int
    size: int
    position: int | None  # This is None if other code than the running record has told the publish.


class TellCollector:
    """The unconfirmed publishes of one handler.

    Any thread may enter it or wait for it, but only one at a time. It can be used again and again.

    Args:
        position: Returns the position of the running record in its batch.

    Attributes:
        has_told: The handler has ever told a publish, even one that couldn't be sent.
        expects_refusal: A publish of this `with` block is likely to be refused, so no further record should begin in it.
    """

    def __init__(self, position: Callable[[], int] = lambda: 0) -> None:
        self.has_told = False
        self.expects_refusal = False
        self._position = position
        self._blocks = 0  # This many `with` blocks have begun.
        self._refusal: Refusal | None = None  # This is the refusal of the earliest record.
        self._lock = threading.RLock()  # The lock is reentrant, because a report is logged under it, and a log handler may publish.
        self._token: Token[TellCollector | None] | None = None  # The token is set inside the `with` block.
        self._forks = forks.count
        self._prefix = ""  # The prefix is made only at the first publish, since `urandom` releases the interpreter lock.
        self._count = 0
        self._sent: deque[tuple[_Pending, LightFuture[object]]] = deque()
        self._sent_records = 0
        self._sent_bytes = 0
        self._failed: list[_Pending] = []  # These publishes are older than all in `_sent`. They are retried once `_sent` is empty.
        self._unsent: deque[_Pending] = deque()  # These publishes are newer than all others.
        self._in_doubt = False  # This is true if the log may have one of the publishes in `_failed`.
        self._may_use_reserve = False  # The latest failure decides this for the next retry.
        self._retry_at = 0.0

    @property
    def has_published(self) -> bool:
        return self._count > 0

    def __enter__(self) -> None:
        self.expects_refusal = False
        self._blocks += 1
        self._token = current.set(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._lock:
            assert self._token is not None
            restore(self._token, kind)
            self._token = None

    def publish(self, node: Node, message: Publish | PublishMany, report: Report, *, is_doubtful: bool = False) -> bool:
        """Send an encoded publish, and keep it. Never waits for the node.

        Args:
            message: A copy that the caller no longer uses.
            report: Gets the message and its error if it can never succeed.
            is_doubtful: The node is likely to refuse the message.

        Returns:
            False if the handler has no record now. Nothing is sent then.
        """
        forks.notice()
        if self._forks != forks.count:
            return False
        with self._lock:
            if self._token is None:
                return False
            records = message.data if isinstance(message, PublishMany) else (message.data,)
            if not records:  # The node would refuse the message, but nothing is lost, so the record must not fail.
                return True
            self.has_told = True
            self._count += 1
            self._prefix = self._prefix or os.urandom(12).hex()
            message.told = f"{self._prefix}{self._count:x}"
            message.timeout = TIMEOUT
            if message.acks in ("leader", "all"):  # "leader" could lose the record, and "all" would wait for this handler.
                message.acks = "quorum"
            self._unsent.append(_Pending(node, message, report, len(records), sum(map(len, records)), self._own_position()))
            self.expects_refusal |= is_doubtful
            self._advance()
        return True

    def refuse(self, error: BaseException) -> None:
        """Fail the running record, if any, for a publish that can't be sent."""
        forks.notice()
        if self._forks != forks.count:
            return
        with self._lock:
            if self._token is not None:
                self.has_told = True
                self._note_refusal(self._own_position(), error)

    def take_refusal(self) -> Refusal | None:
        """Return and forget the earliest refusal. Call this once all has settled."""
        refusal, self._refusal = self._refusal, None
        return refusal

    def raise_refusal(self) -> None:
        """Raise the error of the earliest refusal. Call this once all has settled."""
        if self._refusal is not None:
            raise self._refusal.error

    def running_record(self) -> object:
        """Return a mark that differs for each attempt at each record."""
        return self._blocks, self._position()

    def _own_position(self) -> int | None:
        """Return the position of the running record, if the caller belongs to it."""
        return self._position() if teller.get() in (None, self.running_record()) else None

    def _note_refusal(self, position: int | None, error: BaseException) -> None:
        if position is None:
            return
        self.expects_refusal = True
        if self._refusal is None or position < self._refusal.position:
            self._refusal = Refusal(position, error)

    def wait(self, timeout: float) -> Outcome:
        """Wait up to `timeout` seconds for all publishes, and repeat those that fail."""
        until = time.monotonic() + timeout
        while True:
            with self._lock:
                self._advance()
                if self._sent:
                    oldest, answer = self._sent[0]
                elif self._unsent:
                    oldest, answer = self._unsent[0], LightFuture()
                else:
                    return Outcome.SETTLED
                if oldest.node.ended.done or not oldest.node.is_alive():
                    self._forget()
                    return Outcome.LOST
            if (left := until - time.monotonic()) <= 0:
                return Outcome.WAITING
            with contextlib.suppress(Exception):  # `_advance` handles the error.
                answer.get(timeout=min(left, RETRY_PAUSE))

    def _advance(self) -> None:
        """Take the answers that have arrived, and send what may go now."""
        while self._sent and self._sent[0][1].done:
            pending, answer = self._sent.popleft()
            self._sent_records -= pending.records
            self._sent_bytes -= pending.size
            error = answer.error
            if isinstance(error, CoterieError | pykka.ActorDeadError) and not isinstance(error, _PERMANENT):
                self._failed.append(pending)
                self._in_doubt |= isinstance(error, Indeterminate)
                self._may_use_reserve = may_use_reserve(error)
            elif error is not None:
                if not isinstance(error, IdConflict):  # The node keeps a conflicting publish as a dead letter.
                    self._note_refusal(pending.position, error)
                pending.report(pending.message, error)
        if self._failed and not self._sent:
            self._unsent.extendleft(reversed(self._failed))
            self._failed.clear()
            for pending in self._unsent:  # All get the same value, so that none overtakes another.
                pending.message.uses_reserve = self._may_use_reserve
            self._retry_at = time.monotonic() + RETRY_PAUSE
            if self._in_doubt:
                self._in_doubt = False
                _LOG.warning("a handler's publishes got no answer and are sent again; after a long outage, their topic may have them twice")
        while self._unsent and self._may_send(self._unsent[0].node):
            pending = self._unsent.popleft()
            self._sent.append((pending, pending.node.ask(pending.message, block=False)))
            self._sent_records += pending.records
            self._sent_bytes += pending.size

    def _may_send(self, node: Node) -> bool:
        if not self._sent:
            return time.monotonic() >= self._retry_at
        if self._failed or node.restarts_until() > clock.now():  # A node that stops may still refuse the earlier publishes.
            return False
        return self._sent_records < MAX_SENT and self._sent_bytes < MAX_SENT_BYTES

    def _forget(self) -> None:
        self._sent.clear()
        self._failed.clear()
        self._unsent.clear()
        self._refusal = None
        self._sent_records = self._sent_bytes = 0


class _Delegate:
    """The collector that an actor's thread will have at the end of its inbox."""

    def __init__(self) -> None:
        self.lock = threading.Lock()  # Several handlers may serve one actor.
        self.told: TellCollector | None = None


_delegates: Final[weakref.WeakKeyDictionary[pykka.ActorRef[Any], _Delegate]] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def delegated_to(actor: pykka.ActorRef[Any]) -> Iterator[None]:
    """Collect the tells of `actor` too, from the message that this block sends it.

    Wait for its answer after this block, but inside `with told:`.
    Marking that message takes two further ones, so only an actor that has told something gets the marks.
    Until then, a refused tell of another message may fail one attempt at a record.
    """
    told = current.get()
    is_marked = told is not None and told.has_told
    delegate = _delegates.get(actor) or _delegates.setdefault(actor, _Delegate())
    with delegate.lock:
        if is_marked or delegate.told is not told:
            delegate.told = told
            _set_in(actor, (current, told), (sender.current, sender.current.get()), (teller, teller.get()))
        yield
        if is_marked:
            _set_in(actor, (teller, "no record"))


def _set_in(actor: pykka.ActorRef[Any], *values: tuple[ContextVar[Any], object]) -> None:
    """Set variables in an actor's thread, after the messages that its inbox has now."""
    if not actor.is_alive():
        return
    question = ProxyGetAttr(("actor_urn",))  # pykka answers this question without running the application's code.
    answer, caller = LightFuture[str](), threading.get_ident()

    def assign() -> None:
        if threading.get_ident() != caller:  # If the actor has just stopped, the caller's own thread gets the answer.
            for variable, value in values:
                variable.set(value)

    answer.on_done(assign)
    if isinstance(actor, Ref):
        actor.ask_for(question, answer)
    else:
        actor.actor_inbox.put(Envelope(question, reply_to=answer))

"""The requests of one process to a node in another process.

They wait while there is no connection, and go to the next node if that is safe. `Session` reports the connections.
"""

from __future__ import annotations

import bisect
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Never, Protocol

import attrs
import pykka

from coterie.actors.errors import (
    CoterieError,
    DeadlineExceeded,
    DiskFull,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    StorageError,
    VersionMismatch,
    describe,
)
from coterie.actors.messages import (
    Apply,
    Publish,
    PublishMany,
    Request,
)
from coterie.actors.messages.requests import shown_name
from coterie.actors.runtime import Actor, LightFuture, gather
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.tracing import TRACING, Traced, current_context
from coterie.mesh.broadcasts.messages import LiveRequest
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.ipc.connection import MESSAGE_BYTES, Connection, DirectConnection, Unanswered
from coterie.node.ipc.messages import (
    CloseWatch,
    OfferHandler,
    OpenWatch,
    StartTracing,
)
from coterie.state.messages import FetchMessages, StateCommand, StateRead
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

GRACE: Final = 1.0  # A blocking `ask` waits this many seconds beyond the request's deadline, so that the typed error arrives first.
MAX_UNSENT: Final = 256 << 20  # Requests that the node has not taken yet may total this many bytes.
AGE_INTERVAL: Final = 1.0  # This many seconds pass between checks for requests that the node does not answer.
TRACER_INTERVAL: Final = 0.5  # This many seconds pass between checks for a tracer provider.
ANSWER_PATIENCE: Final = 1.0  # This process waits this many seconds for open answers before it stops using the node.

# A `Send` begins a request on the shared connection. Its second argument is the future of the answer.
Send = Callable[[object, LightFuture], object]


class _Waiting(NamedTuple):
    """A request that waits for a node.

    sent: An earlier node may have carried it out.
    new: No connection has taken it yet.
    """

    message: object
    answer: LightFuture
    until: float
    sent: bool
    new: bool
    size: int


# These errors say that a request had no effect. The last two come from a node that has failed.
_REFUSALS: Final = (
    NotLeader,
    NoQuorum,
    Overloaded,
    DiskFull,
    PayloadTooLarge,
    InvalidRequest,
    VersionMismatch,
    StorageError,
    pykka.ActorDeadError,
)


class Wording(Protocol):
    """How errors say that the connection has `ended`, and that the node is `absent`."""

    ended: str
    absent: str


class Requests:
    """Sends requests, or keeps them. Any thread may call `request`, `ask` and `tell`.

    Args:
        moves: Whether the next node may be another one.

    Attributes:
        latest: The connection, even while its node takes no requests.
        direct: A second connection to the same node.
        last_command: The index of the latest answered `StateCommand`.
    """

    def __init__(self, owner: Actor[Never], wording: Wording, request_timeout: float, moves: bool) -> None:
        self._owner, self._wording, self._request_timeout, self._moves = owner, wording, request_timeout, moves
        self.latest: Connection | None = None
        self.direct: DirectConnection | None = None
        self._connection: Connection | None = None  # This is the same as `latest` while that node takes requests, and None otherwise.
        self._leaving = False  # This is true while the node of `latest` is ending.
        self._waiting: list[_Waiting] = []
        self._waiting_bytes = 0
        # The lock guards the fields above against other threads.
        # It is never held while a future is resolved, because the future's callbacks may send requests.
        self._lock = threading.Lock()
        self._tracer_at = 0.0
        self._traced = False  # This is true once the node knows that this process has a tracer provider.
        self._unheard = Repeats(FAILURES_EVERY)
        self._failed_tells: dict[str, int] = {}  # This counts, by reason, the failed publishes that are not yet reported to the node.
        self.last_command = 0
        # This is the log index of the application's latest command. `last_command` is its counterpart for the shared state.
        self._last_applied = 0
        self._ages: dict[int, float] = {}  # This maps the number of each open request to the seconds since the node got it.

    @property
    def flowing(self) -> bool:
        """Whether a new request goes to a node at once."""
        return self._connection is not None

    @property
    def stalled(self) -> bool:
        """Whether there is no node, or it has owed an answer since the last check."""
        connection = self._connection
        if connection is None:
            return True
        return any(number in self._ages and not _waits_for_news(message) for number, (message, _) in connection.unanswered().items())

    def request(self, message: object, answer: LightFuture, at_once: bool = False) -> None:
        """Send a request to the node, or keep it until there is one."""
        if isinstance(message, Apply):
            self._track(message, answer)
        if self.traces():
            message = self._with_context(message)
        connection, latest = self._connection, self.latest
        if self._waiting_bytes + (latest.unsent if latest is not None else 0) > MAX_UNSENT:
            answer.fail(_too_many(message, self._owner.node))
            return
        if connection is None:
            with self._lock:
                connection = self._connection
                if connection is None and not self._owner.actor_stopped.happened:
                    self._keep(message, answer, new=True)
                    return
            if connection is None:
                answer.fail(self._stopped(message))
                return
        connection.ask(message, answer, at_once)

    def ask(self, message: object, answer: LightFuture, timeout: float, send: Send | None = None) -> float:
        """Send a request for a thread that waits up to `timeout` seconds.

        If the node has answered all earlier requests, the thread uses the direct connection and reads the answer itself.
        Otherwise it uses the shared connection, so that the new request can't overtake the earlier ones.

        Args:
            send: Begins the request on the shared connection. By default, the calling thread writes it.

        Returns:
            The seconds of `timeout` that are left.
        """
        traces = self.traces()  # `traces` comes first, because it may send a request itself.
        connection, direct, until = self._connection, self.direct, time.monotonic() + timeout
        if connection is not None and direct is not None and not connection.busy:
            if isinstance(message, Apply):
                self._track(message, answer)
            traced = self._with_context(message) if traces else message
            if direct.ask(traced, answer, timeout):
                return max(0.0, until - time.monotonic())
        if send is None:
            self.request(message, answer, at_once=True)
        else:
            send(message, answer)
        return timeout

    def _keep(self, message: object, answer: LightFuture, new: bool) -> None:
        """Keep a request for the next node. The caller holds the lock."""
        sent = not new and not _harmless(_untraced(message))
        request = _Waiting(message, answer, time.monotonic() + self._timeout(message), sent, new, _memory(message))
        # The requests of a lost connection go first, because they are older than the new requests.
        bisect.insort(self._waiting, request, key=lambda each: each.new)
        self._waiting_bytes += request.size

    def _track(self, command: Apply, answer: LightFuture) -> None:
        """Record the log position before a command.

        A restarted node searches for the command from there.
        """
        shared = isinstance(command, StateCommand)
        if self._moves and isinstance(command, StateCommand):
            command.moves = True
        if not command.again:
            command.after = self.last_command if shared else self._last_applied
        answer.on_done(partial(self._command_answered, shared, answer))

    def _command_answered(self, shared: bool, answer: LightFuture) -> None:
        if answer.error is None and shared:
            self.last_command = answer.get().index or self.last_command  # The index is 0 if a batch had no effect.
        elif answer.error is None:
            self._last_applied = answer.get().index

    def tell(self, message: object) -> None:
        """Send a request whose answer nobody reads, and log its failure."""
        answer = LightFuture()
        answer.on_done(partial(self._told, type(message), answer))
        self.request(message, answer)

    def _told(self, kind: type, answer: LightFuture) -> None:
        if answer.error is None:
            return
        if kind in (Publish, PublishMany):
            self.count_failed_tell(answer.error)
        if (held := self._unheard.held_back((kind, type(answer.error)))) is not None:
            self._owner.log.warning("a %s sent with tell failed: %s%s", kind.__name__, describe(answer.error), not_logged(held))

    def count_failed_tell(self, error: BaseException) -> None:
        reason = f"told_{type(error).__name__}"
        with self._lock:
            self._failed_tells[reason] = self._failed_tells.get(reason, 0) + 1

    def failed_tells(self) -> dict[str, int]:
        """Return and forget the numbers of failed publishes, by reason."""
        with self._lock:
            lost, self._failed_tells = self._failed_tells, {}
        return lost

    def _stopped(self, message: object) -> pykka.ActorDeadError:
        return pykka.ActorDeadError(f"the node {self._owner.node} was stopped before it got the {shown_name(_untraced(message))}")

    def unknown_outcome(self, message: object) -> CoterieError:
        return Indeterminate(
            f"{shown_name(_untraced(message))}: {self._wording.ended} before it answered; the request may have taken effect"
        )

    def _repeated(self, message: object, attempt: LightFuture, answer: LightFuture) -> None:
        """Pass on the answer to a request that an earlier node may have carried out."""
        if isinstance(attempt.error, _REFUSALS):
            answer.fail(Indeterminate(f"{self.unknown_outcome(message)}. The next attempt failed: {describe(attempt.error)}"))
        else:
            attempt.pass_to(answer)

    def traces(self) -> bool:
        """Return whether the application has a tracer provider.

        The application may set one at any time. The node learns of it before the next request.
        """
        now = time.monotonic()
        if now >= self._tracer_at:  # The check is rare, because it takes longer than the rest of a publish in this process.
            self._tracer_at = now + TRACER_INTERVAL
            TRACING.refresh()
        if TRACING.on and not self._traced and (connection := self.latest) is not None:
            connection.ask(StartTracing(), LightFuture())  # Until the node answers, no request overtakes this one on the direct connection.
            self._traced = True
        return TRACING.on

    def _with_context(self, message: object) -> object:
        """Add the current span, so that the node's spans belong to it."""
        context = current_context()
        # The node records no span for these requests.
        if context is None or isinstance(message, StateCommand | CacheRead | CacheChange | LiveRequest):
            return message
        return Traced(message, context)

    def _timeout(self, message: object) -> float:
        return timeout_of(_untraced(message), self._request_timeout)

    # -- for the session, as connections come and go --------------------------------------------------------------------------

    def connected(self, connection: Connection) -> None:
        """Note a new connection. Requests keep waiting until `send_waiting`."""
        self.latest, self._traced, self._tracer_at, self._ages = connection, False, 0.0, {}
        self.traces()  # The node must learn of the tracer provider even if this process sends no requests.

    def send_waiting(self, connection: Connection) -> None:
        """Send the waiting requests, and then use the connection for new ones."""
        while True:
            with self._lock:
                if self._leaving or connection is not self.latest:
                    return
                waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
                if not waiting:
                    self._connection = connection
                    return
            for request in waiting:
                answer, inner = request.answer, _untraced(request.message)
                if request.new and isinstance(inner, StateCommand) and not inner.again:
                    inner.after = self.last_command
                # The node keeps the outcome of a `StateCommand` open itself. A node may refuse a `StateBatch` of a later format.
                if request.sent and inner.__class__ is not StateCommand:
                    answer = LightFuture()
                    answer.on_done(partial(self._repeated, inner, answer, request.answer))
                connection.ask(_with_timeout(request.message, max(0.001, request.until - time.monotonic())), answer)

    def hold(self) -> None:
        """Keep new requests until the connection has ended, and another node runs."""
        with self._lock:
            self._connection, self._leaving = None, True

    def lost(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        """Keep requests that may be repeated for the next node, and report the others."""
        failed = []
        with self._lock:
            if connection is self.latest:
                self._connection, self.latest, self._leaving = None, None, False
                self.last_command = self._last_applied = 0  # The next node may have a shorter log, from a backup.
            for message, answer in unanswered:
                request = _untraced(message)
                if isinstance(request, Apply):
                    request.again = True
                if _repeatable(request):
                    self._keep(message, answer, new=False)
                else:
                    failed.append((request, answer))
        if self._connection is not None:  # The loss was reported late, and another connection is already open.
            self.send_waiting(self._connection)
        for request, answer in failed:
            if isinstance(request, (OfferHandler, OpenWatch, CloseWatch)):
                answer.set(True)  # The next node gets the current handlers and watches anyway.
            else:
                answer.fail(self.unknown_outcome(request))

    def all_answered(self) -> LightFuture:
        """Return a future that resolves when the node has answered all open requests."""
        connection, direct = self.latest, self.direct
        requests = [*connection.unanswered().values()] if connection is not None else []
        requests += direct.unanswered() if direct is not None else ()
        return gather([answer for message, answer in requests if not _waits_for_news(message)])

    def expire_waiting(self, now: float, failure: BaseException | None) -> None:
        """Fail the requests that have waited too long for a node."""
        with self._lock:
            late = [request for request in self._waiting if request.until <= now]
            self._waiting = [request for request in self._waiting if request.until > now]
            self._waiting_bytes -= sum(request.size for request in late)
        for request in late:
            kind = Indeterminate if request.sent else NoQuorum
            outcome = "it may have taken effect" if request.sent else "it was not carried out"
            request.answer.fail(
                kind(f"{shown_name(_untraced(request.message))}: {self._wording.absent}: {outcome}; {failure or 'it is starting'}")
            )

    def expire_sent(self, connection: Connection) -> None:
        """Fail requests that are long overdue because the node's process hangs.

        Their age is counted in calls of this method, so a pause of this process doesn't count.
        After such a pause, the answers may be waiting in the socket.
        """
        before, self._ages = self._ages, {}
        for number, (message, answer) in connection.unanswered().items():
            age, timeout = before.get(number, 0.0) + AGE_INTERVAL, self._timeout(message)
            if age < timeout + 2 * GRACE:
                self._ages[number] = age
            elif connection.give_up(number):
                answer.fail(no_answer(message, timeout))

    def close(self) -> None:
        """Stop sending, and fail the requests that wait for a node."""
        with self._lock:
            self._connection, waiting, self._waiting = None, self._waiting, []
        for request in waiting:
            request.answer.fail(self.unknown_outcome(request.message) if request.sent else self._stopped(request.message))


def timeout_of(message: object, default: float) -> float:
    """Return the seconds that a request may take.

    The node refuses an invalid value at once.
    """
    limit = getattr(message, "timeout", None)
    return limit if isinstance(limit, (int, float)) and 0 < limit <= LONGEST else default


def _untraced(message: object) -> object:
    return message.message if isinstance(message, Traced) else message


def _with_timeout(message: object, timeout: float) -> object:
    if isinstance(message, Traced):
        return Traced(_with_timeout(message.message, timeout), message.context)
    return attrs.evolve(message, timeout=timeout) if hasattr(message, "timeout") else message  # type: ignore[misc]


def _memory(message: object) -> int:
    """Estimate the bytes of a request, which the node has not checked yet."""
    request = _untraced(message)
    data, headers = getattr(request, "data", b""), getattr(request, "headers", None)
    parts = [*(data if isinstance(data, list) else [data]), *(getattr(request, name, "") for name in ("topic", "op", "message_id"))]
    if isinstance(headers, dict):
        parts += [*headers, *headers.values()]
    return MESSAGE_BYTES + sum(len(part) for part in parts if isinstance(part, (str, bytes, bytearray, memoryview)))


def _too_many(message: object, node: str) -> Overloaded:
    return Overloaded(
        f"{shown_name(_untraced(message))} was not carried out: {MAX_UNSENT >> 20} MiB of requests already wait for the node {node}. "
        "Send fewer requests at once, and check the node with `coterie status`",
        reason="queue_full",
    )


def _harmless(message: object) -> bool:
    return isinstance(message, Request) and message.harmless


def _waits_for_news(message: object) -> bool:
    """Return whether a healthy node keeps a read open until something happens."""
    request = _untraced(message)
    return isinstance(request, FetchMessages) or (isinstance(request, StateRead) and request.op in ("mail", "outcomes", "orders", "news"))


def _repeatable(message: object) -> bool:
    """Return whether it is safe to send the request again."""
    return (
        _harmless(message)
        or (isinstance(message, Publish) and message.message_id is not None)
        or (isinstance(message, Publish | PublishMany) and bool(message.told))
        or (isinstance(message, Apply) and message.session is not None)
    )


def no_answer(message: object, timeout: float) -> DeadlineExceeded:
    return DeadlineExceeded(f"{shown_name(_untraced(message))}: no answer within {timeout:g} s; it may still take effect")

"""Admits and proposes the commands of this node, and answers their callers.

The commands of one request stay together: the log gets all of them or none. If the outcome is unknown, the node catches up and looks for
them in the sessions before it proposes them again. Some requests pass a window, so that others, such as leases, never wait behind many.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from coterie.actors.commands.channel import Channel
from coterie.actors.commands.reads import CurrentReads
from coterie.actors.commands.sessions import PER_SESSION, Result, Row, Sessions
from coterie.actors.commands.tracking import COMMITTED, FORGOTTEN, RESULT_LOST, UNSETTLED, Tracker
from coterie.actors.errors import (
    RESERVE_SPENT,
    AlreadyApplied,
    CoterieError,
    DiskFull,
    HandlerFailed,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    SessionExpired,
    late_error,
)
from coterie.actors.messages import Applied, Apply, Published, PublishedMany
from coterie.actors.replication.messages import ProposeCommands
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.proto.command import Command, encode_command, encode_packed
from coterie.proto.record_batch import Record

# Maps and leases may each have this many unanswered commands. Commands that free something may use as many again.
MAX_WAITING: Final = 65_536
MAX_WAITING_BYTES: Final = 128 << 20
WINDOW: Final = 2048  # At most this many windowed commands are proposed and not yet applied.
WINDOW_BYTES: Final = 4 << 20
RETRY_MARGIN: Final = 0.1  # A request is not proposed again if it has fewer than this many seconds left until its deadline.
EXPIRY_DELAY: Final = 0.2  # A late request waits this many seconds for the publisher's error, which gives a better reason.
# A client sends a command to another node after two seconds. A first attempt that arrived much later could find its session forgotten.
MOVING_FRESH: Final = 1.0  # For this many seconds after a confirmed read, a node proposes a client's command without catching up.
MOVING_ATTEMPT: Final = 1.0  # A client's command may then wait this many seconds for a leader.
TICK: Final = 0.05  # At least this many seconds pass between two searches for late requests.
ASK_PAUSE: Final = 0.25  # A node that can't apply the log waits this many seconds before each question to another node about an outcome.
ASK_TIMEOUT: Final = 2.0

Outcome = tuple[int, bytes | CoterieError]  # An outcome is the index of a command, and its result or error.


class Request:
    """The commands of one `Apply`, until its caller has the answer.

    The publisher resolves this object like a future, and may do so in another thread. `set` only means that the commands are in the log.

    Args:
        commands: The op and the data of each.
        size: Their bytes.

    Attributes:
        first: The number of the first command in its session.
        after: Index of a command that was committed before this request was first sent.
        again: An earlier attempt got no answer, for example because the node's process ended.
        moves: The sender is a client. If this node takes long, the client sends the request to another node too.
        growing: Its ops that need room. The others free or maintain something.
        continues: Accepted work needs it, so its growing ops may use half of the reserve, and the node tracks its outcome.
        is_portable: Its caller needs only the outcome, and not the change in this node's copy. So another node may tell it.
        ask_at: When to ask that node, if this one can't apply the log.
        has_room: No limit refuses its tasks, so its commit proves that they are stored.
        windowed: It passes the window.
        is_packed: Its commands have one op, begin their session, and share one record.
        batch: Makes the answer from the last index and all outcomes. None: the request has one command, and gets Applied.
        headers: The trace headers of its record.
        forced: The leader must accept the request although the disks are below their reserve.
        last: The index of its last command, 0 until the publisher has reported it.
        unknown: An earlier error after which the log may still contain the commands.
        checked: The node has just caught up, and the log lacks the commands.
        refusal: Why the request of a client waits for that check.
    """

    done = False  # The publisher reads `done`. It stays false, because every error is of interest.
    proposed = forced = checked = moves = continues = has_room = windowed = is_portable = is_packed = False
    last = ticket = 0
    batch: Callable[[int, list[bytes | CoterieError]], object] | None = None
    headers: dict[str, str] | None = None
    unknown: Indeterminate | None = None
    refusal: CoterieError | None = None
    began = deadline = ask_at = math.inf
    refused: Callable[[Request, CoterieError], object]

    def __init__(self, message: Apply, commands: Sequence[tuple[str, bytes]], size: int, reply: LightFuture) -> None:
        self.commands, self.size, self.reply = commands, size, reply
        self.session, self.first, self.again, self.timeout = (
            message.session,
            message.number or 0,
            message.again and message.session is not None,
            message.timeout,
        )
        self.after = message.after if message.after.__class__ is int else 0
        self.ops = self.growing = {op for op, _ in commands}
        self.outcomes: list[Outcome] = []

    def set(self, published: Published | PublishedMany) -> None:
        self.last = published.seq if isinstance(published, Published) else published.first_seq + published.count - 1

    def fail(self, error: CoterieError) -> None:
        self.refused(self, error)

    @property
    def is_new_work(self) -> bool:
        """Whether an unfit node refuses it. A client goes to another node instead."""
        return bool(self.growing) and not (self.continues or self.moves)

    def may_use_reserve(self, refusal: DiskFull) -> bool:
        return not self.growing or (self.continues and refusal.reason != RESERVE_SPENT)


class _Load:
    """The size of some requests."""

    commands = size = 0

    def add(self, request: Request, sign: int = 1) -> None:
        self.commands += sign * len(request.commands)
        self.size += sign * request.size


class Proposals:
    """The requests of this node that have no answer yet.

    Args:
        origin: Marks the commands that this node proposes until it stops.
        timeout: Seconds for requests that set none.
        propose: Sends commands to the publisher. Returns False if that has stopped.
        reads: The reads of the same channel, through which this node catches up.
        sessions: Returns the current sessions.

    Attributes:
        wake_at: When to call `expire`.
        tracker: It needs each applied row and each snapshot, if a request `continues`.
    """

    def __init__(
        self,
        origin: bytes,
        timeout: float,
        propose: Callable[[ProposeCommands], bool],
        reads: CurrentReads,
        sessions: Callable[[], Sessions],
    ) -> None:
        self._origin, self._timeout, self._propose, self._sessions = origin, timeout, propose, sessions
        self._channel, self._ports, self._progress, self._catch_up = reads.channel, reads.ports, reads.progress, reads.catch_up
        self._reads = reads
        self._ticket = 0
        self._pending: dict[int, Request] = {}  # This dict holds the unanswered requests by ticket.
        self._waiting: deque[Request] = deque()  # These requests wait for room in the window.
        self._ready: list[Request] = []  # These requests are ready to go to the publisher.
        self._loads = {False: _Load(), True: _Load()}  # The key is the value of `Request.windowed`.
        self._window = _Load()
        self.tracker = Tracker()
        self.wake_at = math.inf

    def add(self, request: Request) -> None:
        """Admit a request. Raises InvalidRequest."""
        request.began = self._ports.now()
        request.deadline = request.began + check_timeout(request.timeout, self._timeout)
        if not (request.again or request.moves):
            request.after = max(self._progress.stored, self._progress.applied)
        request.ticket = self._ticket = self._ticket + 1
        request.refused = self._refused_anywhere
        load, times = self._loads[request.windowed], 1 if request.growing else 2
        full = self._channel.own_limits and (load.commands >= times * MAX_WAITING or load.size >= times * MAX_WAITING_BYTES)
        load.add(request)
        self._pending[request.ticket] = request
        if request.is_portable:
            request.ask_at = self._ports.now() + ASK_PAUSE
        self.wake_at = min(self.wake_at, request.deadline + EXPIRY_DELAY, request.ask_at)
        if request.continues and request.session is not None:
            numbers = range(request.first, request.first + len(request.commands))
            self.tracker.track(request.session, numbers, request.after, self._sessions())
            if request.again and self._answer_from_sessions(request):
                return
        if request.again:
            text = f"an earlier attempt got no answer: the {self._channel.noun} may or may not take effect"
            self._refused(request, Indeterminate(text, reason=UNSETTLED))
        elif request.is_new_work and (refusal := self._ports.refusal()) is not None:
            self._refuse(request, refusal)
        elif full:
            text = f"{load.commands} changes ({load.size} bytes) of maps, locks, jobs and tasks wait on this node, which is the limit"
            self._refuse(request, Overloaded(f"{text}; nothing was changed. Send fewer at once", reason="queue_full"))
        elif request.windowed:
            self._waiting.append(request)
        else:
            self._ready.append(request)

    def flush(self) -> None:
        """Send the admitted requests to the publisher."""
        waiting, window = self._waiting, self._window
        while waiting and window.commands < WINDOW and window.size < WINDOW_BYTES:
            request = waiting.popleft()
            request.proposed = True
            window.add(request)
            self._ready.append(request)
        if not self._ready:
            return
        ready, self._ready, now = [each for each in self._ready if each.ticket in self._pending], [], self._ports.now()
        ready = [each for each in ready if not each.moves or self._may_propose(each, now)]
        if ready and not self._propose(
            ProposeCommands(self._channel.topic, [(self._records(each), _patience(each, now), each.forced, each) for each in ready])
        ):
            for request in ready:
                self._end(request, request.unknown or NoQuorum("the node is stopping; nothing was changed", reason="stopping"))

    def _may_propose(self, request: Request, now: float) -> bool:
        """Return whether a client's request can go to the log now. If not, check it."""
        checked, request.checked, request.refusal = request.checked, False, None
        if checked or now < self._progress.confirmed_at + MOVING_FRESH:
            return True
        self._check(request, _no_quorum())
        return False

    def _check(self, request: Request, refusal: CoterieError | None = None) -> None:
        """Catch up, and then find out whether the log has a request."""
        request.refusal = refusal
        if (left := request.deadline - self._ports.now()) > 0:
            self._ports.when_done(self._catch_up(left), partial(self._caught_up, request))

    def _records(self, request: Request) -> list[Record]:
        origin, ticket, session = self._origin, request.ticket, request.session
        if request.is_packed and session is not None:
            return [encode_packed(request.commands[0][0], [data for _, data in request.commands], origin, ticket, session)]
        records: list[Record] = [
            encode_command(op, data, origin, ticket, session, number) for number, (op, data) in enumerate(request.commands, request.first)
        ]
        return records if request.headers is None else [[record, None, request.headers] for record in records]

    # -- outcomes -------------------------------------------------------------------------------------------------------------

    def applied(self, ticket: int, *outcomes: Outcome) -> bool:
        """Take the outcomes of a request's next commands. Returns whether a caller waits."""
        request = self._pending.get(ticket)
        if request is None:
            return False
        request.outcomes += outcomes
        if len(request.outcomes) == len(request.commands):
            self._end(request)
        return True

    def restored(self) -> None:
        """Look in the sessions for the requests that a snapshot may have included."""
        for request in tuple(self._pending.values()):
            request.outcomes.clear()
            self._answer_from_sessions(request)

    def _end(self, request: Request, error: CoterieError | None = None) -> None:
        """Answer with `error`, or else with the request's outcomes."""
        if self._pending.pop(request.ticket, None) is None:
            return
        self._loads[request.windowed].add(request, -1)
        if request.proposed:
            self._window.add(request, -1)
        if request.continues:
            error = self._track_end(request, error)
        if request.reply.done:
            return
        if error is not None:
            request.reply.fail(error)
        elif request.batch is not None:
            request.reply.set(request.batch(max([index for index, _ in request.outcomes]), [result for _, result in request.outcomes]))
        elif isinstance(result := request.outcomes[0][1], bytes):
            request.reply.set(Applied(request.outcomes[0][0], result))
        else:
            request.reply.fail(result)

    def _track_end(self, request: Request, error: CoterieError | None) -> CoterieError | None:
        """Keep what the sender may ask for. Returns the error with all that is known."""
        if not isinstance(error, Indeterminate):
            # After a retry or the deadline, the sender may miss this answer and ask again.
            if not request.again and self._ports.now() < request.deadline:
                self.tracker.forget(request.session)
        elif (tracked := self.tracker.get(request.session)) is not None:
            tracked.committed |= request.has_room and request.last > 0
            if tracked.committed:
                return Indeterminate(str(error), reason=RESULT_LOST if error.reason == FORGOTTEN else COMMITTED)
        return error

    def _refuse(self, request: Request, error: CoterieError) -> None:
        """Answer a request that was not carried out for lack of room."""
        if len(request.growing) in (0, len(request.ops)):
            self._end(request, error)
            return
        alone = SessionExpired(f"the other commands of the batch were refused, so send this one alone. The cause: {error}")
        request.outcomes = [(0, error if op in request.growing else alone) for op, _ in request.commands]
        self._end(request)

    # -- errors and retries ---------------------------------------------------------------------------------------------------

    def _refused_anywhere(self, request: Request, error: CoterieError) -> None:
        self._ports.when_done(succeeded(), lambda _: self._refused(request, error))

    def _refused(self, request: Request, error: CoterieError) -> None:
        """Process the publisher's error. If the outcome is open, the caller waits."""
        if request.ticket not in self._pending:
            return
        if isinstance(error, Indeterminate):
            request.unknown = error
            if request.session is not None:
                self._check(request)
        elif request.moves and isinstance(error, (NoQuorum, NotLeader, Overloaded)) and getattr(error, "reason", "") != "queue_full":
            self._check(request, error)  # The attempt had only a part of the request's time.
        elif isinstance(error, DiskFull) and not request.forced and request.may_use_reserve(error):
            request.forced = True  # The first attempt is not forced, since a forced request can't share a log entry with others.
            self._ready.append(request)
        elif request.unknown is not None:
            return
        elif isinstance(error, DiskFull):
            self._refuse(request, error)
        else:
            self._end(request, error)

    def _caught_up(self, request: Request, read: LightFuture) -> None:
        """Retry a request only if the log certainly lacks it.

        The cluster forgets old sessions. A blind retry could then take effect again, and overwrite a later change.
        """
        if read.error is not None or request.ticket not in self._pending or self._answer_from_sessions(request):
            return  # After an error, the caller gets Indeterminate at its deadline.
        tracked = self.tracker.get(request.session)
        would_know = (tracked is not None and tracked.gapless) or self._sessions().remembers(request.after)
        # Only the first command could run twice, since a forgotten session refuses later numbers.
        if request.first <= 1 and not would_know:
            cause = request.unknown or f"the {self._channel.noun} waited too long for a quorum: it may or may not take effect"
            self._end(request, Indeterminate(f"{cause}. The cluster no longer remembers the outcome", reason=FORGOTTEN))
        elif request.deadline - self._ports.now() > RETRY_MARGIN:
            request.checked = True
            self._ready.append(request)

    def _answer_from_sessions(self, request: Request) -> bool:
        find = self._sessions().find
        rows = [find(request.session or "", request.first + offset) for offset in range(len(request.commands))]
        if (tracked := self.tracker.get(request.session)) is not None:
            rows = [row or tracked.rows.get(number) for number, row in enumerate(rows, request.first)]
        if any(row is None or row.index > self._progress.applied for row in rows):  # A handler may not have returned the result yet.
            return False
        request.outcomes = [outcome_of(row.index, row.result) for row in rows if row is not None]
        self._end(request)
        return True

    def _ask_elsewhere(self, request: Request, now: float) -> None:
        """Ask another node for the outcome, if this one may never learn it."""
        self._progress.exists(request.last, now)
        if self._ports.refusal() is None and not self._progress.stalled(now):
            request.ask_at = now + ASK_PAUSE
            return
        request.ask_at = math.inf
        tracked = self.tracker.get(request.session)
        after = max(request.after, tracked.after if tracked is not None else 0)
        question = msgspec.msgpack.encode((request.session, request.first, len(request.commands), after))
        self._ports.when_done(self._ports.ask_outcomes(question, ASK_TIMEOUT), partial(self._answered_elsewhere, request))

    def _answered_elsewhere(self, request: Request, answer: LightFuture) -> None:
        if request.ticket not in self._pending:
            return
        request.ask_at = self._ports.now() + ASK_PAUSE
        self.wake_at = min(self.wake_at, request.ask_at)
        if answer.error is not None:
            return
        rows, would_know = msgspec.msgpack.decode(answer.get(), type=tuple[list[Row], bool])
        if len(rows) == len(request.commands) and all(row.result is not None for row in rows):
            request.outcomes = [outcome_of(row.index, row.result) for row in rows]
            self._end(request)
        elif would_know and not rows and request.unknown is not None and request.deadline - self._ports.now() > RETRY_MARGIN:
            self._ready.append(request)  # The log lacks the request, so a retry is safe, as in `_caught_up`.

    def expire(self, now: float, has_leader: bool) -> None:
        """Answer the callers whose deadline has passed."""
        if now < self.wake_at:
            return
        for request in [each for each in self._pending.values() if each.deadline + EXPIRY_DELAY <= now]:
            self._progress.exists(request.last, now)
            is_sure = self._reads.would_notice_loss(now - request.began)
            if request.refusal is not None:
                request.refusal = self._final_refusal(request.refusal, request.began)
            self._end(request, _late(self._channel, request, has_leader and self._reads.quorum_since <= request.began, is_sure))
        self._waiting = deque(each for each in self._waiting if each.ticket in self._pending)
        for request in [each for each in self._pending.values() if each.ask_at <= now]:
            self._ask_elsewhere(request, now)
        times = (min(each.deadline + EXPIRY_DELAY, each.ask_at) for each in self._pending.values())
        self.wake_at = max(now + TICK, min(times, default=math.inf))

    def _final_refusal(self, refusal: CoterieError, began: float) -> CoterieError:
        """Blame the load only if there was a quorum during a client's whole request."""
        if self._reads.has_had_quorum(began):
            is_sure = self._reads.would_notice_loss(self._ports.now() - began)
            if refusal.reason == "no_commit":  # The publisher has seen only one attempt.
                return late_error(str(refusal), is_sure=is_sure, reason=refusal.reason)
            # With a quorum, "no_leader" means that the request has waited for this node to catch up.
            return _behind_others(is_sure) if refusal.reason == "no_leader" else refusal
        return _no_quorum() if refusal.reason == "no_commit" else refusal

    def note_commits(self, now: float) -> None:
        """Report the oldest request to `CommandProgress` once it is committed."""
        if self._pending:
            self._progress.exists(next(iter(self._pending.values())).last, now)

    def fail_all(self, error: CoterieError) -> None:
        for request in tuple(self._pending.values()):
            self._end(request, error)
        self._waiting.clear()


def outcomes_in(sessions: Sessions, question: bytes) -> bytes:
    """Answer a node that can't apply the log. Raises InvalidRequest.

    Returns:
        The rows of its request, and whether missing rows prove that the log lacks the request.
    """
    try:
        session, first, count, after = msgspec.msgpack.decode(question, type=tuple[str, int, int, int])
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"the question for an outcome is not valid: {error}") from None
    rows = [sessions.find(session, number) for number in range(first, first + min(count, PER_SESSION))]
    return msgspec.msgpack.encode(([row for row in rows if row is not None], sessions.remembers(after)))


def outcome_of(index: int, result: Result | None) -> Outcome:
    """Return the outcome of a command with this result in its session."""
    if result is None:
        return index, AlreadyApplied(f"the command was applied before, as number {index}; this node does not know its result")
    return index, result[1] if result[0] else HandlerFailed(result[1].decode(errors="replace"))


def outcome_again(command: Command, row: Row | None) -> Outcome:
    """Return the outcome of a command that its session keeps from being applied."""
    if row is None:
        text = f"the cluster no longer remembers number {command.number} of session {command.session!r}"
        return 0, SessionExpired(f"{text}, and this attempt did not apply the command; start a new session, with number 1")
    return outcome_of(row.index, row.result)


def _patience(request: Request, now: float) -> float:
    """Return the seconds for one attempt."""
    return min(request.deadline - now, MOVING_ATTEMPT if request.moves else math.inf)


def _no_quorum() -> NoQuorum:
    return NoQuorum("no quorum answered within the deadline; nothing was changed", reason="no_leader")


def _behind_others(is_sure: bool) -> CoterieError:
    return late_error(
        "earlier changes took until the deadline; nothing was changed. Send fewer at once", is_sure=is_sure, reason="queue_full"
    )


def _late(channel: Channel, request: Request, has_had_leader: bool, is_sure: bool) -> CoterieError:
    if request.last:
        return Indeterminate(
            f"the {channel.noun} is committed, but {channel.applier} did not apply it within the deadline, so its result is unknown"
        )
    if request.unknown is None and request.refusal is not None:
        return request.refusal
    if request.unknown is not None or request.proposed or not request.windowed:
        return request.unknown or Indeterminate(f"no outcome within the deadline: the {channel.noun} may or may not take effect")
    if has_had_leader:
        return _behind_others(is_sure)
    return NoQuorum("no leader was found within the deadline; nothing was changed", reason="no_leader")

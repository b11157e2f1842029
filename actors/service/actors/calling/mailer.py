"""Takes the messages of one process into mailboxes, and finds their replies.

Pure code. Each actor, with all its keys, has one request under way, so messages keep their order, and concurrent callers share a command. Each message has a
ticket, so it is sent again if its outcome is unknown.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from typing import Final, NamedTuple

import attrs

from coterie.actors.errors import (
    AlreadyApplied,
    CoterieError,
    DeadlineExceeded,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    SessionExpired,
    VersionMismatch,
    describe,
)
from coterie.actors.messages import Consistency
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.encoding.failures import error_of
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import (
    ID_TIME,
    MAX_DATA,
    MAX_MAIL,
    Mail,
    RegisterActor,
    SendMail,
    decode_actor,
    decode_outcomes,
    is_of_format_10,
    key_in,
    lost_to_damage,
    size_of,
    unknown_actor,
)
from coterie.actors.state.actors.key_queries import decode_key
from coterie.actors.state.commands import Declined, Refused, decode_result
from coterie.actors.state.messages import StateRead, outcomes_of, request
from coterie.proto.packing import pack
from coterie.transport.logs import Log

_log: Final = Log("coterie.actors")
ATTEMPT: Final = 5.0  # seconds for one request
LAST_ATTEMPT: Final = 0.5  # seconds before its deadline at which a refused call gives up, so that its caller learns the cause
INQUIRY: Final = 0.3  # seconds before the deadline of a stored call at which the mailer looks for the cause
CAUSE_TIME: Final = 1.0  # seconds for which it relies on the answer
MAX_CAUSES: Final = 256  # that it looks for at a time
RETRY_PAUSE: Final = 0.1  # seconds
TICK: Final = 0.02  # least seconds between two searches for late calls
MAX_CALLS: Final = 65_536  # without an answer
MAX_BYTES: Final = 256 << 20
PASSING: Final = (NoQuorum, Indeterminate, Overloaded, SessionExpired)


@attrs.define(eq=False)
class Call:
    """An `ask` or a `tell`. `reply` gets the `Output` of the first, or else None."""

    actor: str
    mail: Mail
    deadline: float
    reply: LightFuture
    sent_at: float = math.inf  # when the earliest attempt began that may have stored it
    stored: bool = False
    refusal: BaseException | None = None  # of the latest attempt

    @property
    def key(self) -> str:
        return key_in(self.mail.headers)


class _Lane(NamedTuple):
    """Messages that share commands. A wrong address refuses a whole command."""

    actor: str
    has_keys: bool


@attrs.define
class _Cause:
    """Why an actor doesn't answer."""

    asked_at: float
    text: str = ""


class Mailer:
    """Call `flush` after other calls, after each callback, and at `wake_at`.

    Attributes:
        expected: The actors that this process is still registering. Their messages wait for that.
        declared: The actors whose class this process knows. Their first message may precede the first worker.
        offers: By class with keys, resolved once this process has offered to run it. Messages wait for that.
    """

    def __init__(self, ports: HolderPorts) -> None:
        self._ports = ports
        self.expected: list[str] = []
        self.declared: dict[str, RegisterActor] = {}
        self.offers: dict[str, LightFuture[None]] = {}
        self._causes: dict[tuple[str, str], _Cause] = {}  # by actor and key
        self._calls: dict[Call, None] = {}
        self._size = 0
        self._queues: dict[_Lane, deque[Call]] = {}
        self._send_at: dict[_Lane, float] = {}  # for each queue. Infinity while a request is under way
        self._polls: deque[tuple[float, list[Call]]] = deque()  # to repeat at these times
        self._expire_at = math.inf

    @property
    def wake_at(self) -> float:
        return min(self._expire_at, self._polls[0][0] if self._polls else math.inf, *self._send_at.values())

    def add(self, call: Call) -> None:
        if len(self._calls) >= MAX_CALLS or self._size >= MAX_BYTES:
            text = f"{len(self._calls):,} messages of this process wait for actors, so this one was not sent; send fewer at once"
            call.reply.fail(Overloaded(text, reason="queue_full"))
            return
        self._calls[call] = None
        self._size += size_of(call.mail)
        lane = _Lane(call.actor, bool(call.key))
        self._queues.setdefault(lane, deque()).append(call)
        self._send_at.setdefault(lane, -math.inf)
        self._expire_at = min(self._expire_at, call.deadline - INQUIRY)

    def flush(self) -> None:
        now = self._ports.now()
        if now >= self._expire_at:
            self._expire(now)
        for lane in [lane for lane, when in self._send_at.items() if when <= now]:
            self._send(lane, now)
        while self._polls and self._polls[0][0] <= now:
            self._poll(self._polls.popleft()[1], "linearizable")

    def _expire(self, now: float) -> None:
        self._causes = {place: cause for place, cause in self._causes.items() if now < cause.asked_at + CAUSE_TIME + INQUIRY}
        for call in [call for call in self._calls if call.deadline - INQUIRY <= now]:
            cause = self._causes.get((call.actor, call.key))
            if call.deadline <= now:
                self._end(call, _late(call, cause.text if cause is not None else ""))
            elif call.stored and (len(self._causes) < MAX_CAUSES if cause is None else now >= cause.asked_at + CAUSE_TIME):
                cause = self._causes[call.actor, call.key] = _Cause(now, cause.text if cause is not None else "")
                op, query, explain = ("key", [call.actor, call.key, False], _explain_key) if call.key else ("actor", [call.actor], _explain)
                self._ports.when_done(self._ports.ask(StateRead(op, pack(query), ATTEMPT, "local")), partial(explain, cause))
        self._expire_at = max(now + TICK, min((call.deadline - INQUIRY for call in self._calls), default=math.inf))

    def stop(self) -> None:
        for call in tuple(self._calls):
            self._refuse(call, NoQuorum("the node has stopped", reason="stopping"))

    def _end(self, call: Call, outcome: object) -> None:
        if call in self._calls:
            del self._calls[call]
            self._size -= size_of(call.mail)
            call.reply.fail(outcome) if isinstance(outcome, BaseException) else call.reply.set(outcome)

    def _refuse(self, call: Call, error: BaseException) -> None:
        if call.sent_at < math.inf:
            error = Indeterminate(f"the actor {call.actor!r} may or may not handle the message: {describe(error)}")
        self._end(call, error)

    # -- into the mailbox -------------------------------------------------------------------------------------------------------

    def _send(self, lane: _Lane, now: float) -> None:
        if lane.has_keys and (offered := self.offers.get(lane.actor)) is not None and not offered.done:
            self._send_at[lane] = math.inf
            self._ports.when_done(offered, lambda _: self._send_at.update({lane: -math.inf}))
            return
        queue = self._queues[lane]
        calls: dict[Call, float] = {}  # with their earlier `sent_at`
        size = 0
        while queue and len(calls) < MAX_MAIL and size < MAX_DATA:
            call = queue.popleft()
            if now >= min(call.deadline, call.sent_at + ID_TIME):  # the cluster may have forgotten the ticket
                self._end(call, _late(call))
            elif call in self._calls:
                calls[call] = call.sent_at
                call.sent_at = min(call.sent_at, now)
                size += size_of(call.mail)
        if not calls:
            del self._queues[lane], self._send_at[lane]
            return
        self._send_at[lane] = math.inf
        left = max(call.deadline for call in calls) - now
        message = request(SendMail(lane.actor, [call.mail for call in calls]), min(ATTEMPT, max(left - LAST_ATTEMPT, left / 2)))
        self._ports.when_done(self._ports.ask(message), partial(self._sent, lane, calls, lane.actor in self.expected))

    def _sent(self, lane: _Lane, calls: dict[Call, float], expected: bool, answer: LightFuture) -> None:
        actor = lane.actor
        (outcome,) = outcomes_of(answer, 1)
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        self._send_at[lane] = -math.inf
        if isinstance(result, Refused) and result.text != unknown_actor(actor):
            result = InvalidRequest(result.text)
        if isinstance(result, Refused) and actor in self.declared and not expected:
            self._ports.ask(request(self.declared[actor], ATTEMPT))
            expected = True
        if isinstance(result, Refused):
            result = NoQuorum(f"the actor {actor!r} is not registered yet; nothing was sent") if expected else InvalidRequest(result.text)
        if isinstance(result, NotLeader):  # a caller of an address can't choose another node
            result = NoQuorum("no leader is known, so the latest attempt was not sent; retry when one is elected")
        if isinstance(result, BaseException):
            self._not_stored(lane, calls, result)
            return
        declined = set(result.places) if isinstance(result, Declined) else ()
        reused = result.reused if isinstance(result, Declined) else {}
        for place, (call, before) in enumerate(calls.items()):
            call.stored = place not in declined
            if place in reused and call.mail.asks:  # another method has its id, so no attempt has stored it
                self._end(call, InvalidRequest(reused[place]))
            elif place in reused:
                _log.warning("%s", reused[place])
                self._end(call, None)
            elif not call.stored:
                call.sent_at = before
                full = (
                    f"the actor {actor!r} has reached a limit, for this key or for all"
                    if call.key
                    else f"the mailbox of the actor {actor!r} is full"
                )
                text = f"{full}, so the message was not sent; `coterie actors` shows why it is slow"
                self._refuse(call, Overloaded(text, reason="mailbox_full"))
            elif not call.mail.asks:
                self._end(call, None)
        self._poll(list(calls), "local")

    def _not_stored(self, lane: _Lane, calls: dict[Call, float], error: BaseException) -> None:
        now = self._ports.now()
        blames_some = isinstance(error, VersionMismatch) and any(is_of_format_10(call.mail) for call in calls)
        for call, before in reversed(calls.items()):
            call.refusal = error
            if not isinstance(error, (Indeterminate, SessionExpired, AlreadyApplied)):
                call.sent_at = before
            if blames_some and not is_of_format_10(call.mail):
                call.refusal = None
                self._queues[lane].appendleft(call)
            elif isinstance(error, PASSING) and (call.sent_at < math.inf or now < call.deadline - LAST_ATTEMPT):
                self._queues[lane].appendleft(call)
                self._send_at[lane] = now + RETRY_PAUSE
            else:
                self._refuse(call, error)

    # -- replies ----------------------------------------------------------------------------------------------------------------

    def _poll(self, calls: list[Call], consistency: Consistency) -> None:
        if calls := [call for call in calls if call in self._calls]:
            read = StateRead("outcomes", pack(([call.mail.ticket for call in calls], ATTEMPT)), 2 * ATTEMPT, consistency)
            self._ports.when_done(self._ports.ask(read), partial(self._polled, calls, consistency))

    def _polled(self, calls: list[Call], consistency: Consistency, answer: LightFuture) -> None:
        if answer.error is not None:
            self._polls.append((self._ports.now() + RETRY_PAUSE, calls))
            return
        outcomes = decode_outcomes(answer.get())
        for call in calls:
            if (output := outcomes.get(call.mail.ticket)) is not None:
                self._end(call, error_of(call.actor, output) if output.kind == "error" else output)
            elif call.mail.ticket in outcomes and consistency != "local":  # otherwise the node may just be replaying its log
                text = "it was first sent with tell, or the reply has expired"
                self._end(call, AlreadyApplied(f"the actor {call.actor!r} has handled the message, but there is no reply: {text}"))
        self._poll(calls, "linearizable" if None in outcomes.values() else "local")


def _explain(cause: _Cause, answer: LightFuture) -> None:
    record = decode_actor(answer.get())[0] if answer.error is None else None
    if record is not None and record.lost:
        cause.text = f": it {lost_to_damage(record)}"
    elif record is not None and record.condition == "failed":
        cause.text = f": it can't start on {record.node}: {record.error}"
    elif record is not None and record.condition == "retrying":
        cause.text = f": it keeps failing on an earlier message: {record.error}"
    else:
        cause.text = ""


def _explain_key(cause: _Cause, answer: LightFuture) -> None:
    report = decode_key(answer.get()) if answer.error is None else None
    if report is not None and report.head is not None and report.head.error:
        cause.text = f": this key is stuck: {report.head.error}"
    elif report is not None and report.callees:
        cause.text = f": this key waits for the actor {report.callees[0].actor!r}"
    else:
        cause.text = ""


def _late(call: Call, cause: str = "") -> BaseException:
    if call.stored:
        return DeadlineExceeded(
            f"the actor {call.actor!r} has not answered in time, and may still handle the message{cause}; see `coterie actors`"
        )
    if call.sent_at < math.inf:
        cause = f" ({call.refusal})" if isinstance(call.refusal, CoterieError) else ""
        return DeadlineExceeded(f"no quorum has confirmed the message in time, and the actor {call.actor!r} may still handle it{cause}")
    return call.refusal or NoQuorum(f"earlier messages to the actor {call.actor!r} took until the deadline; this one was not sent")

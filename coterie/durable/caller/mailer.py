"""Takes the messages of one process into mailboxes, and finds their replies.

Pure code. Each actor, with all its keys, has one request under way, so messages keep their order, and concurrent callers share a command. Each message has a
ticket, so it is sent again if its outcome is unknown. After a timeout, `overload` may give asks a limit.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import attrs
import pykka

from coterie.actors.errors import (
    AlreadyApplied,
    CoterieError,
    DeadlineExceeded,
    IdConflict,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    SessionExpired,
    StorageError,
    describe,
    late_error,
)
from coterie.actors.messages import Consistency
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture
from coterie.durable.caller.overload import SHARE, Overload
from coterie.durable.encoding.call_waits import describe_wait
from coterie.durable.encoding.failures import error_of
from coterie.proto.call_digests import conflicts
from coterie.proto.packing import pack
from coterie.proto.record_batch import CALL_HEADER, ORIGIN_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import decode_result
from coterie.state.commands import Declined, Refused
from coterie.state.durable import ask_queues, wait_queries
from coterie.state.durable.commands import MAX_MAIL, AskLimit, RegisterActor, SendMail
from coterie.state.durable.key_queries import decode_key, needs_retry
from coterie.state.durable.messages import ID_TIME, MAX_DATA, UNTIL_RETRY, ChosenId, Mail, Output, key_in, size_of
from coterie.state.durable.replies import decode_actor, decode_outcomes, lost_to_damage, unknown_actor
from coterie.state.messages import StateRead, outcomes_of, request

ATTEMPT: Final = 5.0  # One request to the node may take this many seconds.
LAST_ATTEMPT: Final = 0.5  # A refused call gives up this many seconds before its deadline, so that its caller learns the cause.
# This many seconds before the deadline of a stored call, the mailer reads why the actor doesn't answer. With a short timeout, the mailer
# does so after half of that timeout.
INQUIRY: Final = 0.3
# After the mailer has read why an actor doesn't answer, it reuses that explanation for this many seconds. It does so only for calls that
# were sent before the read.
CAUSE_TIME: Final = 1.0
MAX_CAUSES: Final = 256  # The mailer looks for the causes of delays of at most this many actors and keys at a time.
RETRY_PAUSE: Final = 0.1  # A failed request is repeated after this many seconds.
TICK: Final = 0.02  # At least this many seconds pass between two searches for late calls.
MAX_CALLS: Final = 65_536  # At most this many calls of a process may wait for their outcomes.
MAX_BYTES: Final = 256 << 20
MIN_GROUP: Final = 3  # If at least this many callers get their outcomes together, the next request waits for their next messages.
MAX_GROUP: Final = 16  # A request with this many messages waits for no further callers.
RETURN_TIME: Final = 0.0003  # A request waits this many seconds for each caller that it expects to send again.
REPORT_TIME: Final = 1.0  # At least this many seconds pass between two commands that only report timeouts.
QUORUM_TIME: Final = 1.0  # For this many seconds after a command was stored, the mailer assumes that the cluster has a quorum.
PASSING: Final = (NoQuorum, Indeterminate, Overloaded, SessionExpired)
_ENDS_PAUSE: Final = "after a repair, `coterie actors retry` ends the pause before its next attempt"
_NEEDS_RETRY: Final = "waits for `coterie actors retry`"


@attrs.define(eq=False)
class Call:
    """An `ask` or a `tell`. `reply` gets the `Output` of the first, or else None."""

    actor: str
    mail: Mail
    deadline: float
    reply: LightFuture
    waits: bool = True  # If false, the caller holds a future instead of waiting, so resolving `reply` may run code of the application.
    of_record: bool = False  # This is true if a topic function sends the message.
    uses_reserve: bool = False  # This is true once the disks have refused such a message, which may then use half of their reserve.
    size: int = 0
    began_at: float = 0.0
    # The earliest attempt that may have stored the message began at this time. The value is infinity if no such attempt exists.
    sent_at: float = math.inf
    inquire_at: float = math.inf  # At this time, the mailer reads why the actor has not answered. See `INQUIRY`.
    watch_at: float = math.inf  # At this time, an unanswered ask counts as slow. The value is infinity afterwards, and for a tell.
    stored: bool = False
    refusal: BaseException | None = None  # This field holds the error with which the latest attempt to send the message failed.

    @property
    def key(self) -> str:
        return key_in(self.mail.headers)

    def reply_in(self, outcomes: dict[bytes, Output | None]) -> Output | None:
        """Return the reply to this call, but not that to another use of its id."""
        reply = outcomes.get(self.mail.ticket)
        if reply is None or not reply.headers or CALL_HEADER not in reply.headers or (chosen := ChosenId.of(self.mail)) is None:
            return reply
        return None if conflicts(bytes.fromhex(reply.headers[CALL_HEADER]), chosen.digest) else reply


def settle(call: Call, outcome: Output | BaseException | None) -> None:
    """Give a caller its outcome."""
    if isinstance(outcome, BaseException):
        call.reply.fail(outcome)
    elif outcome is not None and outcome.kind == "error":
        call.reply.fail(error_of(call.actor, outcome))
    else:
        call.reply.set(outcome)


def with_origin(mail: Mail, process: str) -> Mail:
    """Return the first message of a command, which names the sender of all."""
    headers = mail.headers or {}
    return Mail(mail.data, headers | {ORIGIN_HEADER: process + headers.get(ORIGIN_HEADER, "")}, *mail[2:])


@attrs.define
class _Lane:
    """Messages that share commands. A wrong address refuses a whole command."""

    actor: str
    has_keys: bool
    queue: deque[Call] = attrs.Factory(deque)
    send_at: float = -math.inf  # The next request may leave at this time. The value is infinity while a request is under way.
    # This field counts the callers that have got an outcome and have not sent again. While there are any, the next request waits.
    awaited: int = 0
    # The next request waits for callers until this time. The time is set once between two requests, so that further answers can't prolong
    # the wait.
    awaited_until: float = -math.inf


@attrs.define
class _Cause:
    """Why an actor doesn't answer."""

    asked_at: float
    text: str = ""
    only_waits: bool = False  # This is true if the actor's call sleeps or waits for a signal, directly or through its asks.

    def is_stale(self, call: Call, now: float) -> bool:
        # A cause that was read before the call was sent is stale too, since it can't include that call's own error.
        return now >= self.asked_at + CAUSE_TIME or self.asked_at < call.sent_at


class Mailer:
    """Call `flush` after other calls, after each callback, and at `wake_at`.

    Attributes:
        wake_at: As of the latest `flush`.
        process: How histories name this sender.
        expected: The actors that this process is still registering. Their messages wait for that.
        declared: The actors whose class this process knows. Their first message may precede the first worker.
        offers: By class with keys, resolved once this process has offered to run it. Messages wait for that.
    """

    def __init__(self, ports: HolderPorts, settle: Callable[[Call, Output | BaseException | None], None] = settle) -> None:
        self._settle = settle
        self._ports = ports
        self.process = ""
        self.expected: list[str] = []
        self.declared: dict[str, RegisterActor] = {}
        self.offers: dict[str, LightFuture[None]] = {}
        self._causes: dict[tuple[str, str], _Cause] = {}  # This dict says why an actor doesn't answer, by (actor, key).
        # This dict holds the measured queues of each actor that has slow asks, by the actor's name.
        self._overloads: dict[str, Overload] = {}
        self._confirmed_at = -math.inf  # A quorum last applied a command of this mailer at this time.
        self._calls: dict[Call, None] = {}
        self._size = 0
        self._lanes: dict[tuple[str, bool], _Lane] = {}
        # Each entry holds the time at which to repeat a failed read of outcomes, and the calls that wait for that read.
        self._polls: deque[tuple[float, list[Call]]] = deque()
        self._expire_at = math.inf
        self.wake_at = math.inf

    def add(self, call: Call) -> None:
        if len(self._calls) >= MAX_CALLS or self._size >= MAX_BYTES:
            text = f"{len(self._calls):,} messages of this process wait for actors, so this one was not sent; send fewer at once"
            call.reply.fail(Overloaded(text, reason="queue_full"))
            return
        call.began_at = self._ports.now()
        self._track(call)
        lane = self._lane_of(call)
        lane.queue.append(call)
        is_urgent = call.deadline - LAST_ATTEMPT < lane.awaited_until
        lane.awaited = 0 if is_urgent else max(0, lane.awaited - 1)

    def is_idle_for(self, actor: str) -> bool:
        """Return whether a message would have no company, limit or cause to wait.

        Any thread may call this.
        """
        if self._calls or self._lanes or actor in self._overloads or actor in self.expected:
            return False
        offered = self.offers.get(actor)
        return offered is None or offered.done

    def note_quorum(self, since: float) -> None:
        """Note, in any thread, that a message which left at this time was stored."""
        self._confirmed_at = max(self._confirmed_at, since)

    def adopt(self, call: Call, answer: LightFuture) -> None:
        """Continue with a call whose caller has made the first attempt, and got `answer`."""
        self._track(call)
        # The real lane may have a request under way by now, which this answer must not end.
        own_lane = _Lane(call.actor, bool(call.key))
        self._sent(own_lane, {call: math.inf}, False, answer)
        self._lane_of(call).queue.extendleft(own_lane.queue)

    def _track(self, call: Call) -> None:
        self._calls[call] = None
        call.size = size_of(call.mail)
        self._size += call.size
        call.inquire_at = call.deadline - min(INQUIRY, max(0.0, call.deadline - call.began_at) / 2)
        if call.mail.asks:
            call.watch_at = call.began_at + (call.deadline - call.began_at) * SHARE
        self._expire_at = min(self._expire_at, call.inquire_at, call.watch_at)

    def _lane_of(self, call: Call) -> _Lane:
        place = call.actor, bool(key_in(call.mail.headers))
        return self._lanes.get(place) or self._lanes.setdefault(place, _Lane(*place))

    def flush(self) -> None:
        now = self._ports.now()
        if now >= self._expire_at:
            self._expire(now)
        while self._polls and self._polls[0][0] <= now:
            self._poll(self._polls.popleft()[1], "linearizable")
        self.wake_at = min(self._expire_at, self._polls[0][0] if self._polls else math.inf)
        for actor, overload in tuple(self._overloads.items()):
            if overload.sample_at <= now:
                self._sample(actor, overload, now)
            self.wake_at = min(self.wake_at, overload.sample_at)
        for lane in tuple(self._lanes.values()):
            gathers = lane.awaited and len(lane.queue) < MAX_GROUP
            due = max(lane.send_at, lane.awaited_until) if gathers else lane.send_at
            if due > now:
                self.wake_at = min(self.wake_at, due)
            elif lane.queue:
                self._send(lane, now)
            else:
                del self._lanes[lane.actor, lane.has_keys]

    def _expire(self, now: float) -> None:
        self._causes = {place: cause for place, cause in self._causes.items() if now < cause.asked_at + CAUSE_TIME + INQUIRY}
        for call in [call for call in self._calls if call.watch_at <= now]:
            call.watch_at = math.inf
            if call.stored:
                self._overload_of(call).watch(call.key, call.deadline - call.began_at, now)
        for call in [call for call in self._calls if call.inquire_at <= now]:
            cause = self._causes.get((call.actor, call.key))
            if call.deadline <= now:
                self._time_out(call, now, cause)
            elif call.stored and (len(self._causes) < MAX_CAUSES if cause is None else cause.is_stale(call, now)):
                cause = self._causes[call.actor, call.key] = _Cause(now) if cause is None else attrs.evolve(cause, asked_at=now)
                op, query = ("key", [call.actor, call.key, False]) if call.key else ("actor", [call.actor])
                self._ports.when_done(self._ports.ask(StateRead(op, pack(query), ATTEMPT, "local")), partial(self._explain, call, cause))
        self._expire_at = max(now + TICK, min((min(call.inquire_at, call.watch_at) for call in self._calls), default=math.inf))

    def _explain(self, call: Call, cause: _Cause, answer: LightFuture) -> None:
        text, may_wait = _trouble_of_key(answer) if call.key else _trouble_of_named(answer)
        if not (may_wait and cause.only_waits):  # An earlier wait remains the cause until the next read has its answer.
            cause.text = text
            cause.only_waits = False
        if may_wait:
            read = StateRead(wait_queries.CAUSE, pack(wait_queries.WaitQuery(call.actor, call.key)), ATTEMPT, "local")
            self._ports.when_done(self._ports.ask(read), partial(_explain_wait, call, cause, text))

    def _time_out(self, call: Call, now: float, cause: _Cause | None = None) -> None:
        if call not in self._calls:
            return
        has_quorum = self._confirmed_at >= min(call.began_at, now - QUORUM_TIME)
        is_behind_wait = call.stored and cause is not None and cause.only_waits  # Such a timeout says nothing about the actor's load.
        if call.mail.asks and (call.stored or has_quorum) and not is_behind_wait:
            self._overload_of(call).timed_out(call.key, call.began_at, now)
        self._end(call, _late(call, "" if cause is None else cause.text, has_quorum, is_sure=self._confirmed_at >= call.began_at))

    def stop(self) -> None:
        for call in tuple(self._calls):
            self._refuse(call, NoQuorum("the node has stopped", reason="stopping"))

    def _end(self, call: Call, outcome: Output | BaseException | None) -> None:
        if call in self._calls:
            del self._calls[call]
            self._size -= call.size
            self._settle(call, outcome)

    def _await_callers(self, answered: list[Call]) -> None:
        """Let the callers of one lane who have just got outcomes join its next request.

        Otherwise the first to return would take a request alone, and the others would wait for it.
        """
        if len(answered) < MIN_GROUP:
            return
        lane = self._lane_of(answered[0])
        lane.awaited += len(answered)
        if lane.awaited_until == -math.inf:
            lane.awaited_until = self._ports.now() + min(len(answered), MAX_GROUP) * RETURN_TIME

    def _refuse(self, call: Call, error: BaseException) -> None:
        if call.sent_at < math.inf:
            error = Indeterminate(f"the actor {call.actor!r} may or may not handle the message: {describe(error)}")
        self._end(call, error)

    # -- overload ---------------------------------------------------------------------------------------------------------------

    def _overload_of(self, call: Call) -> Overload:
        return self._overloads.get(call.actor) or self._overloads.setdefault(call.actor, Overload())

    def _sample(self, actor: str, overload: Overload, now: float) -> None:
        overload.sample_at = math.inf
        if overload.is_over(now):
            del self._overloads[actor]
            return
        read = StateRead(ask_queues.QUERY, pack((actor, overload.keys)), ATTEMPT, "local")
        self._ports.when_done(self._ports.ask(read), partial(self._sampled, actor, overload))

    def _sampled(self, actor: str, overload: Overload, answer: LightFuture) -> None:
        now = self._ports.now()
        queues = ask_queues.decode_queues(answer.get()) if answer.error is None else None
        overload.sample(queues, now)
        if queues is not None and overload.unreported and now >= overload.report_at:
            self._ports.ask(request(SendMail(actor, [], timed_out=overload.unreported), ATTEMPT))
            overload.unreported = 0
            overload.report_at = now + REPORT_TIME

    def _limits(self, actor: str, calls: dict[Call, float], now: float) -> dict[int, AskLimit] | None:
        if (overload := self._overloads.get(actor)) is None:
            return None
        limits = {}
        for place, (call, before) in enumerate(calls.items()):
            # An ask that may have been sent before gets no limit, since the earlier attempt could still arrive after a refusal.
            is_new_ask = call.mail.asks and before == math.inf
            if is_new_ask and (limit := overload.limit_for(call.key, call.deadline - now)) is not None:
                limits[place] = limit
        return limits or None

    def _shed(self, call: Call, in_line: bool) -> None:
        if (overload := self._overloads.get(call.actor)) is not None:
            overload.refused(call.key, call.deadline - call.began_at, self._ports.now())
        self._refuse(call, _too_slow(call, in_line))

    # -- into the mailbox -------------------------------------------------------------------------------------------------------

    def _send(self, lane: _Lane, now: float) -> None:
        if lane.has_keys and (offered := self.offers.get(lane.actor)) is not None and not offered.done:
            lane.send_at = math.inf
            self._ports.when_done(offered, lambda _: setattr(lane, "send_at", -math.inf))
            return
        lane.awaited = 0
        lane.awaited_until = -math.inf
        queue = lane.queue
        calls: dict[Call, float] = {}  # This dict maps each call of the request to its previous `sent_at`.
        size = 0
        left = 0.0  # This many seconds remain until the latest deadline of the request's calls.
        uses_reserve = bool(queue) and queue[0].uses_reserve
        while queue and len(calls) < MAX_MAIL and size < MAX_DATA and queue[0].uses_reserve == uses_reserve:
            call = queue.popleft()
            # A call is also not sent again after `ID_TIME`, since the cluster may have forgotten the ticket that makes a repeat harmless.
            if now >= min(call.deadline, call.sent_at + ID_TIME):
                self._time_out(call, now)
            elif call in self._calls:
                calls[call] = call.sent_at
                call.sent_at = min(call.sent_at, now)
                size += call.size
                left = max(left, call.deadline - now)
        if not calls:
            return
        lane.send_at = math.inf
        mail = [call.mail for call in calls]
        if self.process:
            mail[0] = with_origin(mail[0], self.process)
        command = SendMail(lane.actor, mail, ask_limits=self._limits(lane.actor, calls, now))
        message = request(command, min(ATTEMPT, max(left - LAST_ATTEMPT, left / 2)))
        message.continues = uses_reserve
        self._ports.when_done(self._ports.ask(message), partial(self._sent, lane, calls, lane.actor in self.expected))

    def _sent(self, lane: _Lane, calls: dict[Call, float], expected: bool, answer: LightFuture) -> None:
        actor = lane.actor
        (outcome,) = outcomes_of(answer, 1)
        result = decode_result(outcome) if isinstance(outcome, bytes) else outcome
        lane.send_at = -math.inf
        if isinstance(result, Refused) and result.text != unknown_actor(actor):
            result = InvalidRequest(result.text)
        if isinstance(result, Refused) and actor in self.declared and not expected:
            self._ports.ask(request(self.declared[actor], ATTEMPT))
            expected = True
        if isinstance(result, Refused):
            result = NoQuorum(f"the actor {actor!r} is not registered yet; nothing was sent") if expected else InvalidRequest(result.text)
        if isinstance(result, NotLeader):  # `NotLeader` becomes `NoQuorum`, because the caller of an address can't choose another node.
            result = NoQuorum("no leader is known, so the latest attempt was not sent; retry when one is elected")
        # A node that has found damage answers like this until its process ends. The next process repairs the files, and gets the message.
        if isinstance(result, (StorageError, pykka.ActorDeadError)):
            result = NoQuorum(f"the latest attempt was not sent, because the node has failed: {result}")
        if isinstance(result, BaseException):
            self._not_stored(lane, calls, result)
            return
        self._confirmed_at = self._ports.now()
        limited = result.limited if isinstance(result, Declined) else {}
        declined = set(result.places) if isinstance(result, Declined) else ()
        reused = result.reused if isinstance(result, Declined) else {}
        for place, (call, before) in enumerate(calls.items()):
            call.stored = place not in declined
            if place in reused:  # Another call already has this `message_id`, so no attempt has stored this one.
                self._end(call, IdConflict(reused[place]))
            elif limited.get(place) == "rows":
                call.sent_at = before
                self._refuse(call, over_budget(call.actor))
            elif place in limited:
                call.sent_at = before
                self._shed(call, in_line=limited[place] == "line")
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
        self._await_callers([call for call in calls if not call.mail.asks])
        self._poll(list(calls), "local")

    def _not_stored(self, lane: _Lane, calls: dict[Call, float], error: BaseException) -> None:
        now = self._ports.now()
        if isinstance(error, NoQuorum) and not isinstance(error, Overloaded):
            # The quorum is gone, so the timeouts of the calls that are still queued must not be blamed on overload.
            self._confirmed_at = -math.inf
        for call, before in reversed(calls.items()):
            call.refusal = error
            if not isinstance(error, (Indeterminate, SessionExpired, AlreadyApplied)):
                call.sent_at = before
            if isinstance(error, PASSING) and (call.sent_at < math.inf or now < call.deadline - LAST_ATTEMPT):
                lane.queue.appendleft(call)
                lane.send_at = now + RETRY_PAUSE
            elif call.of_record and not call.uses_reserve and may_use_reserve(error):
                call.uses_reserve = True
                lane.queue.appendleft(call)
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
        lacks_reply = False
        for call in calls:
            if (output := call.reply_in(outcomes)) is not None:
                self._end(call, output)
            elif call.mail.ticket in outcomes and consistency != "local":
                # Only a linearizable read proves that there is no reply. In a local read, the node may just be replaying its log.
                self._end(call, no_reply(call.actor))
            lacks_reply |= output is None and call.mail.ticket in outcomes
        # Only callers that wait are expected to send again. One thread may hold many futures, so futures say nothing about further
        # messages.
        self._await_callers([call for call in calls if call.waits and call.mail.ticket in outcomes])
        self._poll(calls, "linearizable" if lacks_reply else "local")


def _trouble_of_named(answer: LightFuture) -> tuple[str, bool]:
    """Return why an actor doesn't answer, and whether its call may only be waiting."""
    record = decode_actor(answer.get())[0] if answer.error is None else None
    if record is None:
        return "", False
    if record.lost:
        return f": it {lost_to_damage(record)}", False
    if record.condition == "failed":
        return f": it can't start on {record.node}: {record.error}", False
    if record.retry is not None and record.retry.pause >= UNTIL_RETRY:
        return f": it {_NEEDS_RETRY}: {record.error}", False
    # `retry` is checked too, because the condition of an actor is "hung" instead of "retrying" during a slow attempt.
    if record.condition == "retrying" or record.retry is not None:
        return f": it keeps failing on this or an earlier message: {record.error}; {_ENDS_PAUSE}", False
    return "", True


def _trouble_of_key(answer: LightFuture) -> tuple[str, bool]:
    """Like `_trouble_of_named`."""
    report = decode_key(answer.get()) if answer.error is None else None
    if report is None:
        return "", False
    if report.head is not None and (error := report.head.error):
        text = f": this key {_NEEDS_RETRY}: {error}" if needs_retry(report.head) else f": this key is stuck: {error}; {_ENDS_PAUSE}"
        return text, False
    if report.callees:
        return f": this key waits for the actor {report.callees[0].actor!r}", True
    return "", report.head is not None and bool(report.node or report.head.is_away)


def _explain_wait(call: Call, cause: _Cause, otherwise: str, answer: LightFuture) -> None:
    waits = wait_queries.decode_waits(answer.get()).waits if answer.error is None else []
    cause.only_waits = bool(waits)
    cause.text = otherwise
    for wait in waits:
        subject = "the call of this key" if call.key else "its call"
        chain = "" if (wait.actor, wait.key) == (call.actor, call.key) else f" waits for the actor {wait.actor!r}, which"
        cause.text = f": {subject}{chain} {describe_wait(wait)}"


def _too_slow(call: Call, in_line: bool) -> Overloaded:
    is_hot_key = call.key and not in_line
    subject = f"this key of the actor {call.actor!r}" if is_hot_key else f"the actor {call.actor!r}"
    remedy = "add processes or raise `concurrency`" if in_line else "make its calls faster or spread them over more keys"
    return Overloaded(
        f"{subject} has more asks than it can answer in time, so nothing was sent; retry later or with a longer timeout, and {remedy}",
        reason="too_slow",
    )


def no_reply(actor: str) -> AlreadyApplied:
    return AlreadyApplied(
        f"the actor {actor!r} has handled the message, but there is no reply: it was first sent with tell, or the reply has expired"
    )


def over_budget(actor: str) -> Overloaded:
    return Overloaded(
        f"the rows of the actor {actor!r} have reached their budget, so the tell was not sent; "
        "delete rows or keys with an ask, or raise the class's `row_budget`",
        reason="rows_full",
    )


def _late(call: Call, cause: str, has_quorum: bool, is_sure: bool) -> BaseException:
    if call.stored:
        return DeadlineExceeded(
            f"the actor {call.actor!r} has not answered in time, and may still handle the message{cause}; see `coterie actors`"
        )
    if call.sent_at < math.inf:
        cause = f" ({call.refusal})" if isinstance(call.refusal, CoterieError) else ""
        return DeadlineExceeded(f"no quorum has confirmed the message in time, and the actor {call.actor!r} may still handle it{cause}")
    text = f"earlier messages to the actor {call.actor!r} took until the deadline; this one was not sent"
    return call.refusal or (
        late_error(f"{text}, so send fewer at once", is_sure=is_sure, reason="queue_full") if has_quorum else NoQuorum(text)
    )

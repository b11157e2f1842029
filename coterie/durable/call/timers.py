"""`self.timers`, which checks and encodes a call's changes of timers."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from hashlib import blake2b
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Concatenate, Final

from coterie.actors.errors import InvalidRequest, RejectRecord
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages.fields import as_actor_name
from coterie.actors.replication.publish_checks import check_name
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.durable.call.call import Keeper
from coterie.durable.encoding.digests import digest_of
from coterie.durable.encoding.incoming import MessageReader
from coterie.durable.encoding.methods import MethodCall, encode_content
from coterie.durable.hints import P
from coterie.durable.turns.calendar import first_plan
from coterie.proto.packing import pack
from coterie.proto.record_batch import CRON_HEADER, PLAN_HEADER
from coterie.state.durable.messages import TimerChange, calendar_digest

if TYPE_CHECKING:
    from uuid import UUID

SHORTEST_PERIOD: Final = 0.01  # A repeating timer has a period of at least this many seconds.


class Timers:
    """The timers of one actor or key. A change commits with the current message."""

    def __init__(
        self, reader: MessageReader, change: Callable[[TimerChange], object], keeper: Keeper | None = None, waited: Callable[[], int] = int
    ) -> None:
        self._waited = waited  # This function returns the `ActorCall.waited` of the current call.
        self._reader = reader
        self._keeper = keeper
        self._change = change

    def set(
        self,
        name: str | int | UUID,
        message: object,
        /,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        *,
        after: Duration | None = None,
        at: datetime | None = None,
        every: Duration | None = None,
        cron: str | None = None,
        tz: str | tzinfo = "UTC",
    ) -> None:
        """Send this actor a message later. It replaces the earlier timer of that name.

        The message arrives once, also through failures, and never once the timer is replaced or cancelled.

        Args:
            message: A value for `on_receive`, a method such as `Cart.abandon`, or the result of `call`.
            args, kwargs: The arguments of that method.
            after: The time from the commit on, such as "30m". After a `sleep` or a `wait_for`, it counts from the end of that wait.
            at: A moment, with a time zone.
            every: The time between ticks. Setting the same one again keeps the time of the next tick.
            cron, tz: A calendar, as for a job. Setting the same one again keeps that time too.

        Raises:
            TypeError, InvalidRequest, PayloadTooLarge: The actor could not handle the message, or a time is not valid.
        """
        text = _checked_name(name)
        if sum(each is not None for each in (after, at, every, cron)) != 1:
            raise InvalidRequest(f"the timer {text!r} needs exactly one of after=…, at=…, every=… and cron=…")
        if cron is None and tz != "UTC":
            raise InvalidRequest(f"the timer {text!r} has tz={tz!r:.80}, which is only for cron=…; leave it out")
        given = _content(text, message, args, kwargs)
        sent = encode_content(self._reader.cls, given)
        data, headers = sent.without_details()  # Digests are stored, so they hash the form that 0.11.0 sends.
        try:
            content = self._reader.read(data, headers).content
        except RejectRecord as error:
            raise InvalidRequest(f"the timer {text!r} could never be handled: {error}") from None
        change = TimerChange(text, *sent)
        if at is not None:
            change = change._replace(at=_moment(text, at))
        elif every is not None:
            period = _milliseconds(text, "every", every, SHORTEST_PERIOD)
            change = change._replace(
                every=period, digest=blake2b(pack((period, digest_of(content, data), headers)), digest_size=8).hexdigest()
            )
        elif after is not None and self._keeper is not None and self._waited():
            change = change._replace(at=self._keeper.time_of_call() + self._waited() + _milliseconds(text, "after", after, 0.0))
            at = datetime.fromtimestamp(change.at / 1000, UTC)
        elif after is not None:
            change = change._replace(after=_milliseconds(text, "after", after, 0.0))
        elif cron is not None:
            change = self._with_calendar(change, cron, tz)
        self._change(change if self._keeper is None else self._keeper.clock.place(change, at))

    def call(self, method: Callable[Concatenate[Any, P], object], /, *args: P.args, **kwargs: P.kwargs) -> object:
        """Return a message for `set`, whose arguments type checkers can check.

        For example: `self.timers.set("remind", self.timers.call(Cart.remind, 2), after="1h")`.
        """
        if not isinstance(method, FunctionType):  # A bound method is refused, because type checkers would miscount its arguments.
            raise InvalidRequest(f"timers.call has got {method!r:.80}; pass a method such as Cart.abandon, and then its arguments")
        return _content("", method, args, kwargs)

    def _with_calendar(self, change: TimerChange, cron: str, tz: str | tzinfo) -> TimerChange:
        with IMPORTING:
            from coterie.state.jobs import schedules

        assert self._keeper is not None
        schedule = schedules.cron(cron, tz)
        plan = first_plan(schedule, self._keeper.time_of_call() + self._waited())
        headers = (change.headers or {}) | {CRON_HEADER: schedule, PLAN_HEADER: plan.note}
        return change._replace(headers=headers, at=plan.due, digest=calendar_digest(schedule))

    def cancel(self, name: str | int | UUID) -> None:
        """Remove a timer, if there is one.

        That drops its waiting message too, unless the message has begun an ask or a step.
        """
        self._change(TimerChange(_checked_name(name)))


def _checked_name(name: str | int | UUID) -> str:
    return check_name("the name of a timer", as_actor_name(name))


def _content(name: str, message: object, args: Sequence[object], kwargs: Mapping[str, object] | None) -> object:
    if not isinstance(args, (list, tuple)):
        raise InvalidRequest(f"the timer {name!r} has args of the type {type(args).__name__}; give a tuple, as in args=(value,)")
    # A bound method, such as `self.abandon`, stands for its function.
    if isinstance(message, MethodType) and not isinstance(message.__self__, type):
        message = message.__func__
    if isinstance(message, (FunctionType, MethodType)):
        return MethodCall(message, tuple(args), kwargs or {})
    if args or kwargs:
        raise InvalidRequest(f"the timer {name!r} has arguments, but its message is no method; put them into the message")
    return message


def _milliseconds(name: str, option: str, value: Duration, least: float) -> int:
    try:
        if not least <= (found := seconds(value)) <= LONGEST:
            raise ValueError(f"give a time from {least:g} s to 30 years")
    except ValueError as error:
        raise InvalidRequest(f"the timer {name!r} has {option}={value!r:.80}: {error}") from None
    # Rounding to microseconds comes first, because 700 ms as a float may be slightly more than 700 ms.
    return math.ceil(round(found * 1e6) / 1000)


def _moment(name: str, value: object) -> int:
    if not isinstance(value, datetime) or value.utcoffset() is None:
        raise InvalidRequest(f"the timer {name!r} has at={value!r:.80}: give a datetime with a time zone, or use after=…")
    return max(1, math.ceil(round(value.timestamp() * 1e6) / 1000))

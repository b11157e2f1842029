"""`self.timers`, which checks and encodes a call's changes of timers."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from hashlib import blake2b
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Final

from coterie.actors.errors import InvalidRequest, RejectRecord
from coterie.actors.messages.fields import as_actor_name
from coterie.actors.replication.publish_checks import check_name
from coterie.actors.runtime import frozen_time
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.actors.service.actors.encoding.digests import digest_of
from coterie.actors.service.actors.encoding.incoming import MessageReader
from coterie.actors.service.actors.encoding.methods import MethodCall, encode_content
from coterie.actors.state.actors.commands import TimerChange
from coterie.proto.packing import pack

if TYPE_CHECKING:
    from uuid import UUID

SHORTEST_PERIOD: Final = 0.01  # seconds


class Timers:
    """The timers of one actor or key. A change commits with the current message."""

    def __init__(self, reader: MessageReader, change: Callable[[TimerChange], object]) -> None:
        self._reader = reader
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
    ) -> None:
        """Send this actor a message later. It replaces the earlier timer of that name.

        The message arrives once, also through failures, and never once the timer is replaced or cancelled.

        Args:
            message: A value for `on_receive`, or a method such as `Cart.abandon`.
            args, kwargs: The arguments of that method.
            after: The time from the commit on, such as "30m".
            at: A moment, with a time zone.
            every: The time between ticks. Setting the same one again keeps the time of the next tick.

        Raises:
            TypeError, InvalidRequest, PayloadTooLarge: The actor could not handle the message, or a time is not valid.
        """
        text = _checked_name(name)
        if sum(each is not None for each in (after, at, every)) != 1:
            raise InvalidRequest(f"the timer {text!r} needs exactly one of after=…, at=… and every=…")
        data, headers = encode_content(self._reader.cls, _content(text, message, args, kwargs))
        try:
            content = self._reader.read(data, headers).content
        except RejectRecord as error:
            raise InvalidRequest(f"the timer {text!r} could never be handled: {error}") from None
        change = TimerChange(text, data, headers)
        if at is not None:
            change = change._replace(at=_moment(text, at))
        elif every is not None:
            period = _milliseconds(text, "every", every, SHORTEST_PERIOD)
            change = change._replace(
                every=period, digest=blake2b(pack((period, digest_of(content, data), headers)), digest_size=8).hexdigest()
            )
        elif after is not None:
            change = change._replace(after=_milliseconds(text, "after", after, 0.0))
        self._change(change)

    def cancel(self, name: str | int | UUID) -> None:
        """Remove a timer, if there is one. Its message never arrives, even if it was due."""
        self._change(TimerChange(_checked_name(name)))


def _checked_name(name: str | int | UUID) -> str:
    return check_name("the name of a timer", as_actor_name(name))


def _content(name: str, message: object, args: Sequence[object], kwargs: Mapping[str, object] | None) -> object:
    if not isinstance(args, (list, tuple)):
        raise InvalidRequest(f"the timer {name!r} has args of the type {type(args).__name__}; give a tuple, as in args=(value,)")
    if isinstance(message, MethodType) and not isinstance(message.__self__, type):  # as in `self.abandon`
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
    return math.ceil(found * 1000)


def _moment(name: str, value: object) -> int:
    if not isinstance(value, datetime) or value.utcoffset() is None:
        raise InvalidRequest(f"the timer {name!r} has at={value!r:.80}: give a datetime with a time zone, or use after=…")
    return max(1, math.ceil((value.timestamp() - frozen_time.shift()) * 1000))

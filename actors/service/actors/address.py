"""The addresses that `actor_named` returns."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, Literal, overload

import pykka

from coterie.actors.errors import UndecodablePayload
from coterie.actors.messages.fields import to_seconds
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.runtime.durations import Duration
from coterie.actors.runtime.futures import then
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.actors.actor import M_contra, R_co
from coterie.actors.service.actors.calls import submit
from coterie.actors.service.actors.definition import check_actor_name, replies_of
from coterie.actors.service.actors.mailer import Call
from coterie.actors.service.actors.outputs import mail_of
from coterie.actors.service.link import Link, first_call
from coterie.actors.state.actors.commands import ID_MARGIN, ID_TIME, Output
from coterie.actors.tracing import TRACING

if TYPE_CHECKING:
    from uuid import UUID


class _Address(Generic[M_contra, R_co]):
    def __init__(self, link: Callable[[], Link], name: str, cls: object, timeout: float) -> None:
        self.name = check_actor_name(name)
        self._link = link
        self._replies = replies_of(pykka.Actor if cls is None else cls)
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _begin(self, message: object, asks: bool, timeout: Duration | None, message_id: str | UUID | None) -> LightFuture:
        seconds = check_timeout(to_seconds(timeout), self._timeout)
        if not TRACING.on:
            TRACING.refresh()
        mail = mail_of(self.name, message, message_id)
        keep = mail.keep or min(math.ceil(seconds), ID_TIME) + ID_MARGIN
        link = first_call.within(seconds, self._link)
        call = Call(self.name, mail._replace(asks=asks, keep=keep), clock.now() + seconds, LightFuture())
        submit(link, call)
        return call.reply

    def _decode(self, reply: Output) -> R_co:
        try:
            value: R_co = self._replies.decode_reply(reply.data, reply.headers)
        except UndecodablePayload as error:
            raise UndecodablePayload(f"the actor {self.name!r} has handled the message, but its reply doesn't fit: {error}") from None
        return value


class ActorAddress(_Address[M_contra, R_co]):
    """Sends messages to a named actor, wherever it runs. Any thread may use it."""

    def tell(self, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None:
        """Send a message, and return when a quorum has it.

        Args:
            message: A value of up to 1 MiB.
            timeout: Maximum seconds to wait. None means `Config.request_timeout`.
            message_id: The actor handles one message with this id, until ten minutes after it has handled the first.

        Raises:
            InvalidRequest, PayloadTooLarge, Overloaded, NoQuorum, DiskFull, VersionMismatch: The message was not sent.
            Indeterminate: The actor may still handle the message. Repeat it only with the same `message_id`.
        """
        self._begin(message, False, timeout, message_id).get()

    @overload
    def ask(
        self, message: M_contra, *, block: Literal[True] = True, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> R_co: ...
    @overload
    def ask(
        self, message: M_contra, *, block: Literal[False], timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> LightFuture[R_co]: ...

    def ask(self, message: M_contra, *, block: bool = True, timeout: Duration | None = None, message_id: str | UUID | None = None) -> Any:
        """Send a message, and return the reply once all its effects are stored.

        It has the arguments and the errors of `tell`. A repeat with the same `message_id` gets the first outcome.

        Args:
            block: If False, return a future.

        Raises:
            HandlerFailed: `on_receive` raised an error, or doesn't list the message's class.
            AlreadyApplied: The actor has handled the message, but the cluster has no reply.
        """
        reply = self._begin(message, True, timeout, message_id)
        return self._decode(reply.get()) if block else then(reply, self._decode)


class AsyncActorAddress(_Address[M_contra, R_co]):
    """An `ActorAddress` with coroutines. A cancelled call may still take effect."""

    async def tell(self, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None:
        """Send a message, and return when a quorum has it. See `ActorAddress.tell`."""
        await _resolved(self._begin(message, False, timeout, message_id))

    async def ask(self, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> R_co:
        """Send a message, and return the reply. See `ActorAddress.ask`."""
        return self._decode(await _resolved(self._begin(message, True, timeout, message_id)))


async def _resolved(future: LightFuture) -> Any:
    with IMPORTING:  # a service without coroutines never imports asyncio
        from coterie.actors.service.futures import resolved
    return await resolved(future)

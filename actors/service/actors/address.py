"""The addresses that `actor_named` returns."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, Self, overload

import pykka

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.actors.messages.fields import to_seconds
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.runtime.durations import Duration
from coterie.actors.runtime.futures import then
from coterie.actors.service.actors.codec import Classes
from coterie.actors.service.actors.definition import check_actor_name, read_state, replies_of
from coterie.actors.service.actors.hints import Awaited, M_contra, P, R_co, S_co, T
from coterie.actors.service.actors.mailer import Call
from coterie.actors.service.actors.methods import MethodCall, method_of, read_call
from coterie.actors.service.actors.outputs import mail_of
from coterie.actors.service.actors.sending import is_declared, submit
from coterie.actors.service.calls.actor_call import warn_of_bypass
from coterie.actors.service.link import Link, first_call
from coterie.actors.state.actors.commands import ID_MARGIN, ID_TIME, Output, decode_actor, lost_to_damage, unknown_actor
from coterie.actors.state.messages import StateRead
from coterie.actors.tracing import TRACING
from coterie.proto.packing import pack

if TYPE_CHECKING:
    from uuid import UUID


class _Address(Generic[M_contra, R_co, S_co]):
    def __init__(self, link: Callable[[], Link], name: str | int | UUID, cls: type | None, timeout: float) -> None:
        self.name = check_actor_name(name)
        self._link = link
        self._cls = cls
        self._replies = replies_of(pykka.Actor if cls is None else cls)
        self._timeout = timeout
        self._message_id: str | UUID | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    if not TYPE_CHECKING:

        def __class_getitem__(cls, types):
            """Let the type of the state be optional, as it is for type checkers."""
            return super().__class_getitem__((*types, Any) if len(types) == 2 else types)

    def using(self, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> Self:
        """Return this address with options for its calls.

        Args:
            timeout: Maximum seconds to wait. The default is `Config.request_timeout`.
            message_id: The actor handles one message with this id, until ten minutes after it has handled the first.
        """
        other = copy.copy(self)
        other._timeout = check_timeout(to_seconds(timeout), self._timeout)
        other._message_id = self._message_id if message_id is None else message_id
        return other

    def _begin(self, content: object, asks: bool, timeout: Any = None, message_id: object = None) -> LightFuture[Output]:
        seconds = check_timeout(to_seconds(timeout), self._timeout)
        if not TRACING.on:
            TRACING.refresh()
        if not asks:
            warn_of_bypass("the cluster's own actor_named(…).tell", "self.node.actor_named(…).tell")
        mail = mail_of(self.name, content, self._message_id if message_id is None else message_id, self._cls)
        keep = mail.keep or min(math.ceil(seconds), ID_TIME) + ID_MARGIN
        link = first_call.within(seconds, self._link)
        call = Call(self.name, mail._replace(asks=asks, keep=keep), clock.now() + seconds, LightFuture())
        submit(link, call)
        return call.reply

    def _decoder(self, content: object) -> Callable[[Output], Any]:
        replies = method_of(self._cls, content.method).replies if isinstance(content, MethodCall) else self._replies
        return partial(self._decode, replies)

    def _decode(self, replies: Classes, reply: Output) -> object:
        try:
            return replies.decode_reply(reply.data, reply.headers)
        except UndecodablePayload as error:
            raise UndecodablePayload(f"the actor {self.name!r} has handled the message, but its reply doesn't fit: {error}") from None

    def _read_state(self) -> LightFuture[bytes]:
        link = first_call.within(self._timeout, self._link)
        return link.ask(StateRead("actor", pack([self.name]), self._timeout), block=False)

    def _state_in(self, answer: bytes) -> S_co:
        record, stored = decode_actor(answer)
        if record is None and not is_declared(self._link(), self.name):
            raise InvalidRequest(unknown_actor(self.name))
        if record is not None and record.lost:
            raise UndecodablePayload(f"the actor {self.name!r} {lost_to_damage(record)}")
        state: S_co = read_state(self._cls, stored)
        return state


class ActorAddress(_Address[M_contra, R_co, S_co]):
    """Sends messages to a named actor, wherever it runs. Any thread may use it."""

    @overload
    def tell(self, method: Callable[Concatenate[Any, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def tell(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None: ...

    def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Send a message or call a method, and return when a quorum has that.

        Give a value of up to 1 MiB, or a public method of the class and its arguments. A value takes the options of `using` as keywords.

        Raises:
            TypeError: The arguments don't fit the method.
            InvalidRequest, PayloadTooLarge, Overloaded, NoQuorum, DiskFull, VersionMismatch: The message was not sent.
            Indeterminate: The actor may still handle the message. Repeat it only with the same `message_id`.
        """
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        self._begin(content, False, **options).get()

    @overload
    def ask(self, method: Callable[Concatenate[Any, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(
        self, /, message: M_contra, *, block: Literal[True] = True, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> R_co: ...
    @overload
    def ask(
        self, /, message: M_contra, *, block: Literal[False], timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> LightFuture[R_co]: ...

    def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        """Send a message or call a method, and return the reply once all is stored.

        It has the arguments and the errors of `tell`. A repeat with the same `message_id` gets the first outcome. For a value,
        `block=False` returns a future.

        Raises:
            HandlerFailed: The actor raised an error, or doesn't know the message. A subclass that it raises arrives as itself.
            AlreadyApplied: The actor has handled the message, but the cluster has no reply.
        """
        content, options = read_call(args, kwargs, ("block", "timeout", "message_id"))
        blocks = options.pop("block", True)
        decode = self._decoder(content)
        reply = self._begin(content, True, **options)
        return decode(reply.get()) if blocks else then(reply, decode)

    @overload
    def submit(self, method: Callable[Concatenate[Any, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> LightFuture[T]: ...
    @overload
    def submit(self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> LightFuture[T]: ...

    def submit(self, method: Callable[..., object], /, *args: object, **kwargs: object) -> LightFuture:
        """Like `ask` for a method, but return a future at once."""
        content, _ = read_call((method, *args), kwargs, ())
        decode = self._decoder(content)
        return then(self._begin(content, True), decode)

    def state(self) -> S_co:
        """Return the last committed state, without waiting for a running message.

        It is never stale, writes nothing, and needs no running instance. The class of this address decodes it, with `migrate_state`.
        Without a stored state, it is the type's default. Without a class, it is plain JSON.

        Raises:
            InvalidRequest: Nobody has registered the name.
            UndecodablePayload: The state doesn't fit the class.
            NoQuorum, AccessDenied: Nothing was read. It needs the role `operate`.
        """
        return self._state_in(self._read_state().get())


class AsyncActorAddress(_Address[M_contra, R_co, S_co]):
    """An `ActorAddress` with coroutines. A cancelled call may still take effect."""

    @overload
    async def tell(self, method: Callable[Concatenate[Any, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    async def tell(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None: ...

    async def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Send a message or call a method. See `ActorAddress.tell`."""
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        await self._begin(content, False, **options)

    @overload
    async def ask(self, method: Callable[Concatenate[Any, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def ask(self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def ask(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> R_co: ...

    async def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        """Send a message or call a method, and return the reply. See `ActorAddress.ask`."""
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        decode = self._decoder(content)
        return decode(await self._begin(content, True, **options))

    async def state(self) -> S_co:
        """Return the last committed state. See `ActorAddress.state`."""
        return self._state_in(await self._read_state())

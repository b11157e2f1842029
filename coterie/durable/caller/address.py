"""The addresses that `actor_named` returns."""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, Self, TypeVar, cast, overload

import pykka
from opentelemetry.context import get_current

from coterie.actors.errors import DeadlineExceeded, InvalidRequest, UndecodablePayload, VersionMismatch
from coterie.actors.messages.fields import to_seconds
from coterie.actors.orm.transactions import TRANSACTIONS
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.runtime.durations import Duration
from coterie.actors.runtime.futures import gather, succeeded, then
from coterie.actors.tracing import TRACING
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from coterie.durable.call.rows import K, V
from coterie.durable.caller import deferred_tells
from coterie.durable.caller.followers import AsyncFollower, Follower
from coterie.durable.caller.mailer import Call
from coterie.durable.caller.rows import AsyncRowReader, RowReader
from coterie.durable.caller.sending import is_declared, submit
from coterie.durable.definition import read_state, state_numbering
from coterie.durable.encoding import numbers
from coterie.durable.encoding.call_waits import CallWait, call_wait_of
from coterie.durable.encoding.methods import read_call
from coterie.durable.encoding.mistakes import no_attribute
from coterie.durable.encoding.names import check_actor_name, check_key
from coterie.durable.encoding.outputs import from_outside, mail_of
from coterie.durable.encoding.replies import replies_of, reply_decoder
from coterie.durable.encoding.signals import encode_signal, ticket_for
from coterie.durable.following.positions import ShownPosition, StatePosition
from coterie.durable.hints import (
    A_co,
    AddressForClass,
    AddressForMessages,
    AddressOf,
    Awaited,
    Key,
    M,
    M_contra,
    P,
    R_co,
    Receives,
    S,
    S_co,
    T,
)
from coterie.durable.rows import Rows
from coterie.proto.packing import pack
from coterie.sdk.actor_call import CURRENT_CALL, refuse_bypass, warn_of_bypass, warn_once
from coterie.sdk.calls import shutdown
from coterie.sdk.link import Link, first_call
from coterie.sdk.shared.number_checks import UNNUMBERED, Numbers
from coterie.state.codec import decode_result
from coterie.state.commands import Refused, Stepped
from coterie.state.durable.asks import Party
from coterie.state.durable.key_queries import decode_key
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, Mail, Output, label_in
from coterie.state.durable.news import decode_news
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, SignalMessage, SignalOutcome
from coterie.state.durable.replies import decode_actor, lost_to_damage, unknown_actor
from coterie.state.durable.wait_queries import OF_MESSAGE, WaitQuery, decode_waits
from coterie.state.messages import StateRead, request
from coterie.state.work_origin import is_of_record
from coterie.taskqueue.tasks import deferred

if TYPE_CHECKING:
    from uuid import UUID

C = TypeVar("C", bound="ClusterActor[Any] | AsyncClusterActor[Any]")


def _in_event_loop() -> bool:
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None


class _Address(Generic[M_contra, R_co, S_co, A_co]):
    _blocks = False  # Whether a caller that waits does so by blocking its thread.

    def __init__(self, link: Callable[[], Link], name: str | int | UUID, cls: type | None, timeout: float, key: Key | None = None) -> None:
        self.name = check_actor_name(name)
        self.key = check_key(key)
        self._link = link
        self._cls = cls
        # The reply types are resolved now, so that a wrong annotation raises when the address is created.
        replies_of(pykka.Actor if cls is None else cls)
        self._timeout = timeout
        self._waits = True  # This flag is False if the caller gets a future instead of waiting. See `Call.waits`.
        self._message_id: str | UUID | None = None
        self._on_commit: bool | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    if TYPE_CHECKING:
        _first_parameter: M_contra  # This attribute exists only for type checkers, which read the actor's class from it. See `AddressOf`.

        def _take_state(self, state: S_co, /) -> None: ...  # type: ignore[misc]  # See `AddressForClass`.

    else:

        def __getattr__(self, name):
            raise no_attribute(self, name)

    def using(self, *, timeout: Duration | None = None, message_id: str | UUID | None = None, on_commit: bool | None = None) -> Self:
        """Return this address with options for its calls.

        Args:
            timeout: Maximum seconds to wait. The default is `Config.request_timeout`.
            message_id: The actor handles one message with this id in 20 hours, or within the `keep` of its class. Another method or other
                arguments with the same id raise IdConflict.
            on_commit: Whether a `tell` inside a transaction of Django waits for the commit. Without a choice, a `tell` there raises
                InvalidRequest, and an `ask` warns.
        """
        given: object = on_commit
        if given is not None and not isinstance(given, bool):
            raise InvalidRequest(f"on_commit={given!r:.80}: give True, False or None")
        other = copy.copy(self)
        other._timeout = check_timeout(to_seconds(timeout), self._timeout)
        other._message_id = self._message_id if message_id is None else message_id
        other._on_commit = self._on_commit if on_commit is None else on_commit
        return other

    def _begin(self, content: object, asks: bool, timeout: Any = None, message_id: object = None) -> LightFuture[Output]:
        seconds = check_timeout(to_seconds(timeout), self._timeout)
        # Only a caller with a non-empty tracing context can have a span to pass on, so only then is tracing checked again.
        if not TRACING.on and get_current():
            TRACING.refresh()
        # The cluster remembers the ticket for `keep` seconds. The value stays below `ID_TIME + ID_MARGIN`, because the cluster takes a
        # message with such a long `keep` for a message with a `message_id`.
        keep = min(math.ceil(seconds), ID_TIME - 1) + ID_MARGIN
        message_id = self._message_id if message_id is None else message_id
        if asks:
            warn_of_bypass("the cluster's own actor_named(…).ask", "self.node.actor_named(…).ask")
        elif message_id is None:
            refuse_bypass("the cluster's own actor_named(…).tell", "self.node.actor_named(…).tell")
        mail = mail_of(self.name, content, message_id, self._cls, self.key, keep, asks, from_outside)
        if (own := numbers.of_message(self.name, self._cls, content)).numbering:
            if self._blocks and self._waits and not self._on_commit:
                own.check(self._link, seconds)
            else:
                own.check_briefly(self._link, is_sender=True)
        if self._on_commit and not asks:
            if deferred_tells.hold(
                deferred_tells.HeldTell(self.name, self.key, label_in(mail.headers), message_id, partial(self._submit, mail, seconds))
            ):
                return cast("LightFuture[Output]", succeeded())
        elif self._on_commit is not False and (is_open := TRANSACTIONS.is_open) is not None and is_open():
            self._report_transaction(asks)
        if asks and shutdown.is_long_ask(seconds):
            return shutdown.ask_until_server_stops(self._submit(mail, seconds), self.name)
        return self._submit(mail, seconds, blocks=self._blocks and self._waits)

    def _report_transaction(self, asks: bool) -> None:
        if self._on_commit:
            raise InvalidRequest(
                f"an ask of the actor {self.name!r} can't wait for the commit, because the transaction waits for its reply; "
                "use tell, ask after the atomic block, or choose using(on_commit=False)"
            )
        text = (
            f"the actor {self.name!r} is called inside an atomic block, so it can't see the transaction's rows, and a rollback won't undo "
            "the call; use using(on_commit=True).tell(…) to wait for the commit, or using(on_commit=False) to send at once"
        )
        if not asks and CURRENT_CALL.get() is None:
            raise InvalidRequest(text)
        warn_once(text)

    def _submit(self, mail: Mail, seconds: float, blocks: bool = False) -> LightFuture[Output]:
        link = first_call.within(seconds, self._link)
        call = Call(self.name, mail, clock.now() + seconds, LightFuture(), self._waits, is_of_record())
        submit(link, call, blocks)
        return call.reply

    def _ticket_to_cancel(self, message_id: str | UUID | None) -> bytes:
        return ticket_for("cancel", self.name, self.key, self._message_id if message_id is None else message_id)

    def _cancel_command(self, message_id: str | UUID | None) -> CancelMessage:
        return CancelMessage(self.name, self.key, self._ticket_to_cancel(message_id))

    def _signal_command(self, name: str, value: object, message_id: str | UUID | None, signal_id: str | UUID) -> SignalMessage:
        ticket = ticket_for("signal", self.name, self.key, self._message_id if message_id is None else message_id)
        signal = encode_signal(name, value, signal_id)
        return SignalMessage(self.name, self.key, name, signal.data, signal.cls, ticket, digest=signal.digest, id=signal.id)

    def _searching(self, command: CancelMessage | SignalMessage, found: list[str], own: Numbers = UNNUMBERED) -> deferred.Steps:
        """Cancel or signal a message, and add the answer to a list."""
        verb = "cancel" if isinstance(command, CancelMessage) else "signal"
        if self._on_commit and (is_open := TRANSACTIONS.is_open) is not None and is_open():
            raise InvalidRequest(f"{verb} can't wait for the commit; call it after the atomic block, or choose using(on_commit=False)")
        if (check := own.pending(self._link, self._timeout)) is not None:
            yield check
        link = first_call.within(self._timeout, self._link)
        while not found:
            applied = link.ask(request(command, self._timeout), block=False)
            yield _ended(applied)
            if isinstance(applied.error, VersionMismatch) and isinstance(command, SignalMessage) and command.digest and not command.id:
                command = command._replace(digest=b"")  # A node of 0.11.0 compares only the encodings of values.
                continue
            match decode_result(applied.get().result):
                case Stepped(next=int(after)):
                    command = command._replace(after=after)
                case Stepped(text=outcome):
                    found.append(outcome)
                case refusal:
                    assert isinstance(refusal, Refused)
                    if not (refusal.text == unknown_actor(self.name) and is_declared(link, self.name)):
                        raise InvalidRequest(refusal.text)
                    found.append("unknown")

    def _reading_waits(self, message_id: str | UUID | None, found: list[CallWait], block: bool) -> deferred.Steps:
        """Add the waits of a message to a list. See `_read` for `block`."""
        message_id = self._message_id if message_id is None else message_id
        ticket = b"" if message_id is None else ticket_for("waiting_for", self.name, self.key, message_id)
        link = first_call.within(self._timeout, self._link)
        yield (read := _read(link, StateRead(OF_MESSAGE, pack(WaitQuery(self.name, self.key, ticket)), self._timeout), block))
        page = decode_waits(read.get())
        if page.refusal and not (page.refusal == unknown_actor(self.name) and is_declared(link, self.name)):
            raise InvalidRequest(page.refusal)
        found += map(call_wait_of, page.waits)

    def _state_numbers(self) -> Numbers:
        return Numbers("actor", self.name, state_numbering(self._cls))

    def _position(self) -> StatePosition[Any]:
        return StatePosition(Party(self.name, self.key), partial(read_state, self._cls), self._timeout)

    def _shown_position(self, returns: object) -> ShownPosition:
        return ShownPosition(Party(self.name, self.key), returns, self._timeout)

    def _reading_shown(self, position: ShownPosition, block: bool) -> deferred.Steps:
        """Give a position its first item. See `_read` for `block`."""
        if (check := position.numbers.pending(self._link, self._timeout)) is not None:
            yield check
        link = first_call.within(self._timeout, self._link)
        yield (read := _read(link, position.next_read().request, block))
        news = decode_news(read.get())
        position.take(news, bool(news.refusal) and is_declared(link, self.name))

    def _reading(self, found: list[bytes | None], block: bool) -> deferred.Steps:
        """Add the stored state to a list. See `_read` for `block`."""
        if (check := self._state_numbers().pending(self._link, self._timeout)) is not None:
            yield check
        link = first_call.within(self._timeout, self._link)
        if not self.key:
            yield (read := _read(link, StateRead("actor", pack([self.name]), self._timeout), block))
            record, stored = decode_actor(read.get())
            if record is not None and record.lost:
                raise UndecodablePayload(f"the actor {self.name!r} {lost_to_damage(record)}")
            if record is None and not is_declared(link, self.name):
                raise InvalidRequest(unknown_actor(self.name))
            if record is None or stored is not None:
                found.append(stored)
                return
        read = _read(link, StateRead("key", pack((self.name, self.key, False)), self._timeout), block)
        yield gather([read])
        report = decode_key(read.get())
        if report.refusal and not (report.unknown and is_declared(link, self.name)):
            raise InvalidRequest(report.refusal)
        found.append(report.state)


def _ended(future: LightFuture) -> LightFuture:
    """Return a future that succeeds when this one has a value or an error."""
    ended = LightFuture()
    future.on_done(lambda: succeeded().pass_to(ended))
    return ended


def _read(link: Link, message: StateRead, block: bool) -> LightFuture[bytes]:
    """Send a read. With `block`, wait here, which saves two switches of threads."""
    if not block:
        return link.ask(message, block=False)
    answer: LightFuture[bytes] = LightFuture()
    answer.settle(lambda: link.ask(message))
    return answer


class ActorAddress(_Address[M_contra, R_co, S_co, A_co]):
    """Sends messages to a named actor or to one key. Any thread may use it.

    Annotate it as `ActorAddress[Cart]`, or as `ActorAddress[Message, Reply, State]`.
    """

    _blocks = True

    @overload
    def tell(self: AddressForMessages, method: Callable[Concatenate[A_co, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def tell(self: AddressForClass[C], method: Callable[Concatenate[C, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def tell(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None: ...
    @overload
    def tell(
        self: AddressOf[Receives[M, object]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> None: ...

    def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Send a message or call a method, and return when a quorum has that.

        Give a value of up to 1 MiB, or a public method of the class and its arguments. A value takes `timeout` and `message_id` as keywords.
        With `using(on_commit=True)` inside a transaction, it checks the call and returns at once.

        Raises:
            TypeError: The arguments don't fit the method.
            InvalidRequest, PayloadTooLarge, Overloaded, NoQuorum, DiskFull: The message was not sent.
            IdConflict: The `message_id` stands for another call, so this one was not sent.
            Indeterminate: The actor may still handle the message. Repeat it only with the same `message_id`.
        """
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        self._begin(content, False, **options).get()

    @overload
    def ask(self: AddressForMessages, method: Callable[Concatenate[A_co, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self: AddressForMessages, method: Callable[Concatenate[A_co, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self: AddressForClass[C], method: Callable[Concatenate[C, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self: AddressForClass[C], method: Callable[Concatenate[C, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(
        self, /, message: M_contra, *, block: Literal[True] = True, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> R_co: ...
    @overload
    def ask(
        self, /, message: M_contra, *, block: Literal[False], timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> LightFuture[R_co]: ...
    @overload
    def ask(
        self: AddressOf[Receives[M, Awaited[T]]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> T: ...
    @overload
    def ask(
        self: AddressOf[Receives[M, T]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> T: ...

    def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        """Send a message or call a method, and return the reply once all is stored.

        It has the arguments and the errors of `tell`. A repeat with the same `message_id` gets the first outcome. For a value,
        `block=False` returns a future. The call waits through the retries of its message.

        Raises:
            DeadlineExceeded: The actor may still handle the message. A repeat with the same `message_id` waits for that message.
            HandlerFailed: The actor raised an error, or doesn't know the message. A subclass that it raises arrives as itself.
            AlreadyApplied: The actor has handled the message, but the cluster has no reply. A reply stays for ten minutes, or for `keep`.
        """
        content, options = read_call(args, kwargs, ("block", "timeout", "message_id"))
        blocks = options.pop("block", True)
        decode = reply_decoder(self.name, self._cls, content)
        if blocks:
            return decode(self._wait(self._begin(content, True, **options)))
        return then(self._for_futures()._begin(content, True, **options), decode)

    def _for_futures(self) -> Self:
        other = copy.copy(self)
        other._waits = False
        return other

    def _wait(self, reply: LightFuture[Output]) -> Output:
        try:
            return reply.get()
        except DeadlineExceeded as error:
            if self._cls is not None and issubclass(self._cls, AsyncClusterActor) and _in_event_loop():
                cause = "This call has blocked an event loop, which the actor may need; await submit(…), or use an AsyncCluster"
                raise DeadlineExceeded(f"{error}. {cause}") from None
            raise

    @overload
    def submit(
        self: AddressForMessages, method: Callable[Concatenate[A_co, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> LightFuture[T]: ...
    @overload
    def submit(
        self: AddressForMessages, method: Callable[Concatenate[A_co, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> LightFuture[T]: ...
    @overload
    def submit(
        self: AddressForClass[C], method: Callable[Concatenate[C, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> LightFuture[T]: ...
    @overload
    def submit(
        self: AddressForClass[C], method: Callable[Concatenate[C, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> LightFuture[T]: ...

    def submit(self, method: Callable[..., object], /, *args: object, **kwargs: object) -> LightFuture:
        """Like `ask` for a method, but return a future at once."""
        content, _ = read_call((method, *args), kwargs, ())
        decode = reply_decoder(self.name, self._cls, content)
        return then(self._for_futures()._begin(content, True), decode)

    def cancel(self, *, message_id: str | UUID | None = None) -> CancelOutcome:
        """Cancel a message. A repeat is safe.

        A message that has begun no step or ask is removed. In any other, the first wait without an outcome raises `CallCancelled`.
        This call waits neither for that nor for the mailbox, and needs no running instance.

        Args:
            message_id: The id with which the message was sent. The default is that of `using`.

        Raises:
            InvalidRequest: The actor is unknown, or a process of 0.11.0 runs it under rules that can't cancel.
            NoQuorum, Overloaded: Nothing was cancelled.
            Indeterminate: The message may be cancelled. Repeat the call.
        """
        found: list[str] = []
        deferred.run(self._searching(self._cancel_command(message_id), found))
        return CancelOutcome(found[0])

    def signal(self, name: str, value: object, *, message_id: str | UUID | None = None, id: str | UUID = "") -> SignalOutcome:  # noqa: A002
        """Give a value to a message's `wait_for`, and return when a quorum has it.

        The value joins the queue of its name, so it may come before that wait.
        This call waits neither for the method nor for the mailbox, and needs no running instance.

        Args:
            value: Anything that a message could be, except None, with up to 64 KiB.
            message_id: The id with which the message was sent. The default is that of `using`.
            id: Stands for one value of this name until the message ends. A repeat is safe, and another value answers "conflict",
                unless it replaces one that doesn't fit. So give each further value its own id.

        Raises:
            InvalidRequest: The actor is unknown or can't wait, or the message has reached its limit of signals.
            PayloadTooLarge, NoQuorum, Overloaded, DiskFull: Nothing was stored.
            Indeterminate: The signal may be stored. Repeat the call.
        """
        found: list[str] = []
        deferred.run(self._searching(self._signal_command(name, value, message_id, id), found, numbers.of_signal(self.name, value)))
        return SignalOutcome(found[0])

    def waiting_for(self, *, message_id: str | UUID | None = None) -> list[CallWait]:
        """Return the open sleeps and waits for signals of a message, oldest first.

        The list is empty if the message is queued, works, or has ended. It is never stale, needs no running instance, and has at most
        1,000 waits.

        Args:
            message_id: The id with which the message was sent. The default is that of `using`, or else the first message is meant.

        Raises:
            InvalidRequest: Nobody has registered the name.
            NoQuorum, Overloaded, AccessDenied: Nothing was read. It needs the role `operate`.
        """
        found: list[CallWait] = []
        deferred.run(self._reading_waits(message_id, found, block=True))
        return found

    @overload
    def state(self: AddressForMessages) -> S_co: ...
    @overload
    def state(self: AddressForClass[ClusterActor[S] | AsyncClusterActor[S]]) -> S: ...

    def state(self) -> Any:
        """Return the last committed state, without waiting for a running message.

        It is never stale, writes nothing, and needs no running instance. The class of this address decodes it, with `migrate_state`.
        Without a stored state, it is the type's default. Without a class, it is plain JSON.

        Raises:
            InvalidRequest: Nobody has registered the name.
            UndecodablePayload: The state doesn't fit the class.
            NoQuorum, Overloaded, AccessDenied: Nothing was read. It needs the role `operate`.
        """
        found: list[bytes | None] = []
        deferred.run(self._reading(found, block=True))
        return read_state(self._cls, *found)

    @overload
    def watch(self: AddressForMessages) -> Follower[S_co]: ...
    @overload
    def watch(self: AddressForClass[ClusterActor[S] | AsyncClusterActor[S]]) -> Follower[S]: ...

    def watch(self) -> Follower[Any]:
        """Yield the committed state now, and again after it has changed.

        It may skip to the latest state, and never returns to an earlier one. The loop has the errors of `state`.
        """
        return Follower(self._link, self._position(), self._state_numbers())

    @overload
    def shown(self, returns: type[T]) -> T | None: ...
    @overload
    def shown(self, returns: object) -> Any: ...

    def shown(self, returns: object) -> Any:
        """Return the committed value of `self.node.show`, or None before the first one.

        It follows the rules of `state`, and has its errors.

        Args:
            returns: The type of the value. `Any` gives plain JSON.
        """
        position = self._shown_position(returns)
        deferred.run(self._reading_shown(position, block=True))
        return position.pop()

    @overload
    def watch_shown(self, returns: type[T]) -> Follower[T | None]: ...
    @overload
    def watch_shown(self, returns: object) -> Follower[Any]: ...

    def watch_shown(self, returns: object) -> Follower[Any]:
        """Yield the result of `shown` now, and again after it has changed. See `watch`."""
        position = self._shown_position(returns)
        return Follower(self._link, position, position.numbers)

    def rows(self, rows: Rows[K, V]) -> RowReader[K, V]:
        """Return a reader for rows of this key, as in `rows(Account.entries)`."""
        return RowReader(self._link, Party(self.name, self.key), self._cls, rows, self._timeout)


class AsyncActorAddress(_Address[M_contra, R_co, S_co, A_co]):
    """An `ActorAddress` with coroutines. A cancelled call may still take effect."""

    async def _check_numbers(self, content: object, timeout: Any) -> None:
        """Check the numbers now, so that `_begin` needn't block the event loop."""
        await numbers.of_message(self.name, self._cls, content).acheck(self._link, timeout or self._timeout)

    @overload
    async def tell(
        self: AddressForMessages, method: Callable[Concatenate[A_co, P], object], /, *args: P.args, **kwargs: P.kwargs
    ) -> None: ...
    @overload
    async def tell(self: AddressForClass[C], method: Callable[Concatenate[C, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    async def tell(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None: ...
    @overload
    async def tell(
        self: AddressOf[Receives[M, object]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> None: ...

    async def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Send a message or call a method. See `ActorAddress.tell`."""
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        # The tell begins in the thread that holds the coroutine's database connections, since only that thread sees their transaction.
        if self._on_commit:
            stored = await deferred.adefer(lambda: self._begin(content, False, **options), True)
        else:
            await self._check_numbers(content, options.get("timeout"))
            stored = self._begin(content, False, **options)
        await stored

    @overload
    async def ask(
        self: AddressForMessages, method: Callable[Concatenate[A_co, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def ask(self: AddressForMessages, method: Callable[Concatenate[A_co, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def ask(self: AddressForClass[C], method: Callable[Concatenate[C, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def ask(self: AddressForClass[C], method: Callable[Concatenate[C, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def ask(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> R_co: ...
    @overload
    async def ask(
        self: AddressOf[Receives[M, Awaited[T]]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> T: ...
    @overload
    async def ask(
        self: AddressOf[Receives[M, T]], /, message: M, *, timeout: Duration | None = None, message_id: str | UUID | None = None
    ) -> T: ...

    async def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        """Send a message or call a method, and return the reply. See `ActorAddress.ask`."""
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        decode = reply_decoder(self.name, self._cls, content)
        await self._check_numbers(content, options.get("timeout"))
        return decode(await self._begin(content, True, **options))

    async def cancel(self, *, message_id: str | UUID | None = None) -> CancelOutcome:
        """Cancel a message. See `ActorAddress.cancel`."""
        found: list[str] = []
        await deferred.arun(self._searching(self._cancel_command(message_id), found))
        return CancelOutcome(found[0])

    async def signal(self, name: str, value: object, *, message_id: str | UUID | None = None, id: str | UUID = "") -> SignalOutcome:  # noqa: A002
        """Give a value to a message's `wait_for`. See `ActorAddress.signal`."""
        found: list[str] = []
        await deferred.arun(self._searching(self._signal_command(name, value, message_id, id), found, numbers.of_signal(self.name, value)))
        return SignalOutcome(found[0])

    async def waiting_for(self, *, message_id: str | UUID | None = None) -> list[CallWait]:
        """Return what a message waits for. See `ActorAddress.waiting_for`."""
        found: list[CallWait] = []
        await deferred.arun(self._reading_waits(message_id, found, block=False))
        return found

    @overload
    async def state(self: AddressForMessages) -> S_co: ...
    @overload
    async def state(self: AddressForClass[ClusterActor[S] | AsyncClusterActor[S]]) -> S: ...

    async def state(self) -> Any:
        """Return the last committed state. See `ActorAddress.state`."""
        found: list[bytes | None] = []
        await deferred.arun(self._reading(found, block=False))
        return read_state(self._cls, *found)

    @overload
    def watch(self: AddressForMessages) -> AsyncFollower[S_co]: ...
    @overload
    def watch(self: AddressForClass[ClusterActor[S] | AsyncClusterActor[S]]) -> AsyncFollower[S]: ...

    def watch(self) -> AsyncFollower[Any]:
        """Yield the state to an `async for`. See `ActorAddress.watch`."""
        return AsyncFollower(self._link, self._position(), self._state_numbers())

    @overload
    async def shown(self, returns: type[T]) -> T | None: ...
    @overload
    async def shown(self, returns: object) -> Any: ...

    async def shown(self, returns: object) -> Any:
        """Return the committed value of `self.node.show`. See `ActorAddress.shown`."""
        position = self._shown_position(returns)
        await deferred.arun(self._reading_shown(position, block=False))
        return position.pop()

    @overload
    def watch_shown(self, returns: type[T]) -> AsyncFollower[T | None]: ...
    @overload
    def watch_shown(self, returns: object) -> AsyncFollower[Any]: ...

    def watch_shown(self, returns: object) -> AsyncFollower[Any]:
        """Yield the shown value to an `async for`. See `ActorAddress.watch_shown`."""
        position = self._shown_position(returns)
        return AsyncFollower(self._link, position, position.numbers)

    def rows(self, rows: Rows[K, V]) -> AsyncRowReader[K, V]:
        """Return a reader for rows of this key, as in `rows(Account.entries)`."""
        return AsyncRowReader(self._link, Party(self.name, self.key), self._cls, rows, self._timeout)

"""`ClusterActor`, and the node as such an actor sees it."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, Literal, NamedTuple, Never, Protocol, TypeVar, overload

import pykka
from pykka.messages import _ActorStop

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import Publish, PublishMany, Request, Subscribe
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import Duration
from coterie.actors.service.link import Link, R

if TYPE_CHECKING:
    from uuid import UUID

S = TypeVar("S")
M = TypeVar("M")
M_contra = TypeVar("M_contra", contravariant=True)
R_co = TypeVar("R_co", covariant=True)


class Receives(Protocol[M_contra, R_co]):
    """Gives type checkers the messages and the replies of an actor's class."""

    def on_receive(self, message: M_contra, /) -> R_co: ...


class Told(NamedTuple):
    """A message that an actor has sent to the actor `name`."""

    name: str
    message: Any
    message_id: str | UUID | None = None


Sent = Publish | PublishMany | Told


class _Inbox(queue.Queue[Any]):
    """Keeps what a call sends to its own actor, until that call has succeeded."""

    def __init__(self) -> None:
        super().__init__()
        self._caller = 0  # the thread, during a call
        self._held: list[Any] = []

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        if threading.get_ident() == self._caller:
            self._held.append(item)
        else:
            super().put(item)

    def hold(self) -> None:
        self._caller = threading.get_ident()

    def release(self, error: BaseException | None) -> None:
        """End a call. After an error, only a request to stop passes."""
        self._caller = 0
        for envelope in self._held:
            if error is None or isinstance(envelope.message, _ActorStop):
                super().put(envelope)
            elif envelope.reply_to is not None:
                envelope.reply_to.set_exception((type(error), error, error.__traceback__))
        self._held.clear()


class ClusterActor(pykka.ThreadingActor, Generic[S]):
    """An actor whose state survives its host. Register the class, with a name.

    A message's change of `state`, its reply and its tells through `node` are stored together, or not at all. The attributes exist from
    `on_start` on.

    Attributes:
        state: A value of the class's type parameter, with up to 1 MiB of JSON. The first one is what that type gives without arguments,
            unless the constructor sets another.
        node: Sends records, messages and requests.
        token: The fencing token of this instance. Each later instance has a higher one.
        record: The current message's record. None in `on_start`, in `on_stop`, and for a message to `actor_ref`.
    """

    state: S
    node: ActorNode
    token: int
    record: Record | None

    @staticmethod
    def _create_actor_inbox() -> Any:
        return _Inbox()

    @classmethod
    def start(cls, *args: Any, **kwargs: Any) -> Never:
        """Raise InvalidRequest, because only the cluster starts such an actor."""
        name = cls.__name__
        raise InvalidRequest(f"the cluster starts a ClusterActor: send RegisterHandler({name}, name=…), or test it with LocalActor({name})")

    @classmethod
    def migrate_state(cls, stored: Any) -> Any:
        """Convert the plain JSON of a stored state that doesn't fit today's type.

        Return plain JSON that fits, or a state. The default changes nothing, so the actor doesn't start.
        """
        return stored


class ActorNode:
    """`ClusterActor.node`. Its tells leave when the current message is stored."""

    def __init__(self, link: Callable[[], Link], send: Callable[[Sent], object]) -> None:
        self._link = link
        self._send = send

    def tell(self, message: Request[object] | Subscribe) -> None:
        """Publish with the current message. Any other request leaves at once."""
        if isinstance(message, (Publish, PublishMany)):
            self._send(message)
        else:
            self._link().tell(message)

    @overload
    def ask(self, message: Request[R], *, block: Literal[True] = True, timeout: float | None = None) -> R: ...
    @overload
    def ask(self, message: Request[R], *, block: Literal[False], timeout: float | None = None) -> LightFuture[R]: ...
    @overload
    def ask(self, message: Subscribe, *, timeout: float | None = None) -> Any: ...

    def ask(self, message: Any, *, block: Any = True, timeout: float | None = None) -> Any:
        """Make a request at once. It is repeated if the current message is."""
        return self._link().ask(message, block=block, timeout=timeout)

    @overload
    def actor_named(self, name: str, cls: type[Receives[M, Any]]) -> InnerAddress[M]: ...
    @overload
    def actor_named(self, name: str) -> InnerAddress[Any]: ...

    def actor_named(self, name: str, cls: object = None) -> InnerAddress[Any]:
        """Return the address of an actor, which only takes `tell`."""
        return InnerAddress(plain(name), self._send)


class InnerAddress(Generic[M_contra]):
    """The address of an actor, as another actor has it."""

    def __init__(self, name: str, send: Callable[[Sent], object]) -> None:
        self.name = name
        self._send = send

    def tell(self, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None:
        """Send a message with the current one. Nothing waits, so `timeout` is unused."""
        self._send(Told(self.name, message, message_id))

    def ask(self, message: Never, **options: object) -> Never:
        """Raise InvalidRequest, because two actors could wait for each other."""
        raise InvalidRequest(f"an actor can't ask the actor {self.name!r}, since that can deadlock; use tell, and let it tell the answer")

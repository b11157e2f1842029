"""`ClusterActor` and `AsyncClusterActor`."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Never, Self, TypeVar

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.runtime.on_demand import OnDemand
from coterie.durable.call.attributes import FREE_NAMES, check_missing, note_assignment
from coterie.durable.call.call import Inbox, open_call
from coterie.durable.call.node import ActorNode, AsyncActorNode
from coterie.durable.call.own_ref import OwnRef
from coterie.durable.call.timers import Timers
from coterie.durable.own_methods import watch_methods

if TYPE_CHECKING:
    from abc import ABCMeta as WithoutABC
    from typing import Generic
else:
    from coterie.actors.host_process.annotations import Parameterized as Generic
    from coterie.actors.host_process.annotations import WithoutABC

S = TypeVar("S")


class StatefulActor(Generic[S]):
    """The common part of `ClusterActor` and `AsyncClusterActor`."""

    state: S
    token: int
    record: Record | Any  # `Any` stands for None here, so that a method may read `self.record.seq` without a check.
    key: str
    timers: Timers

    if TYPE_CHECKING:  # With this signature, type checkers let the address of a class without `on_receive` take only calls of methods.

        def on_receive(self, message: Never) -> object: ...

        @property
        def _itself(self) -> Self: ...  # See `hints.Implements`.

    else:  # These attributes of pykka are made on first use, because they are costly and most keys never use them.
        actor_urn = OnDemand(lambda _: uuid.uuid4().urn)
        actor_stopped = OnDemand(lambda _: threading.Event())
        _actor_ref = OnDemand(OwnRef)

        def __init__(self, /, *args: object, **kwargs: object) -> None:
            if getattr(super().__init__, "__func__", None) is pykka.Actor.__init__:
                self.actor_inbox = self._create_actor_inbox()
            else:  # A mixin stands between this class and pykka's, so the mixin's constructor must run.
                super().__init__(*args, **kwargs)

        def __setattr__(self, name, value):
            if name not in FREE_NAMES and not name.startswith("_"):
                note_assignment(self, name)
            super().__setattr__(name, value)

        def __getattr__(self, name):
            check_missing(self, name)
            # Without a mixin's `__getattr__`, the usual lookup raises its error again, which may be that of a property.
            return getattr(super(), "__getattr__", super().__getattribute__)(name)

    @staticmethod
    def _create_actor_inbox() -> Any:
        return Inbox()

    @classmethod
    def start(cls, *args: object, **kwargs: object) -> Never:
        """Raise InvalidRequest, because only the cluster starts such an actor."""
        name = cls.__name__
        raise InvalidRequest(f"the cluster starts a ClusterActor: send RegisterHandler({name}, name=…), or test it with LocalActor({name})")

    @classmethod
    def migrate_state(cls, stored: Any) -> Any:
        """Convert the plain JSON of a stored state that doesn't fit today's type.

        Return plain JSON that fits, or a state. The default changes nothing, so the actor doesn't start.
        """
        return stored

    def delete_key(self) -> None:
        """Delete this key's state, rows and timers, together with the current message.

        Later messages find the first state. A later write of state, rows or timers in the same call raises InvalidRequest.
        Raises InvalidRequest in an actor without keys.
        """
        open_call(vars(self)["actor_inbox"], "delete_key").delete_key()


def setter_for(cls: type) -> Callable[[Any, str, Any], None]:
    """Return the engine's `setattr`, which skips the check that only messages need."""
    has_own = any("__setattr__" in vars(base) for base in cls.__mro__ if base not in (StatefulActor, object))
    return setattr if has_own else object.__setattr__


class ClusterActor(StatefulActor[S], pykka.ThreadingActor, metaclass=WithoutABC):
    """An actor whose state survives its host. Register the class, with a name.

    A call of a public method is a message, and `on_receive` gets all others. A message's change of `state`, its reply and all that it sends
    through `node` are stored together, or not at all. The attributes exist from `on_start` on.

    Attributes:
        state: A value of the class's type parameter, with up to 1 MiB of JSON. The first one is what that type gives without arguments,
            unless the constructor sets another.
        node: Sends records, messages, tasks and requests.
        token: The fencing token of this instance. Each later instance has a higher one.
        record: The current message's record. None in `on_start`, in `on_stop`, and for a message to `actor_ref`.
        key: With `each="key"`, the key of this instance.
        timers: Sets and cancels timers, which commit with the message too.
    """

    node: ActorNode

    if TYPE_CHECKING:  # Python has no negation of types, so this wider result keeps the class from matching `hints.NoActor`.

        def __sizeof__(self) -> object: ...  # type: ignore[override]


if TYPE_CHECKING:  # Type checkers let no coroutine override the hooks of pykka's class, so they see this stand-in as the base class.

    class _ActorWithCoroutines:
        actor_urn: str

        @property
        def actor_ref(self) -> pykka.ActorRef[Any]: ...
        def stop(self) -> None: ...
        def on_start(self) -> Awaitable[None] | None: ...
        def on_stop(self) -> Awaitable[None] | None: ...

else:
    _ActorWithCoroutines = pykka.ThreadingActor


class AsyncClusterActor(StatefulActor[S], _ActorWithCoroutines, metaclass=WithoutABC):
    """A `ClusterActor` whose methods and hooks may be coroutines.

    It runs on the event loop of `async` tasks, and handles one message at a time, also across `await`. A call that has lost its turn, or
    exceeds the class's `timeout`, is cancelled.
    """

    node: AsyncActorNode
    _coterie_awaits = True

    def __init_subclass__(cls, /, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        watch_methods(cls)

    if TYPE_CHECKING:  # See `ClusterActor`.

        def __sizeof__(self) -> object: ...  # type: ignore[override]

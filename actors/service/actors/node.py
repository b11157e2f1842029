"""The node and the addresses as an actor sees them: `self.node`."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, NamedTuple, Never, Self, overload

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import Publish, PublishMany, Request, Subscribe
from coterie.actors.messages.fields import as_actor_name
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import Duration
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.actors.hints import Key, M, M_contra, P, Receives, T
from coterie.actors.service.actors.methods import read_call
from coterie.actors.service.actors.names import check_key
from coterie.actors.service.link import Link, R
from coterie.actors.state.tasks.commands import Enqueue

if TYPE_CHECKING:
    from uuid import UUID

    from coterie.actors.service.tasks.task import Task
    from coterie.actors.service.tasks.task_results import TaskResult


class Tell(NamedTuple):
    """A message or a `MethodCall` that an actor has sent to the actor `name`."""

    name: str
    message: object
    message_id: str | UUID | None = None
    cls: type | None = None
    key: str = ""


class Enqueued(NamedTuple):
    """A task that an actor has enqueued."""

    command: Enqueue
    task: Callable[..., object]
    args: tuple[object, ...]
    kwargs: dict[str, object]


Sent = Publish | PublishMany | Tell | Enqueued


class _Node:
    """What it sends leaves when the current message is stored."""

    def __init__(self, link: Callable[[], Link], send: Callable[[Sent], object]) -> None:
        self._link = link
        self._send = send

    def tell(self, message: Request[object] | Subscribe) -> None:
        """Publish with the current message. Any other request leaves at once."""
        if isinstance(message, (Publish, PublishMany)):
            self._send(message)
        else:
            self._link().tell(message)

    def enqueue(self, task: Task[P, Any, T], /, *args: P.args, **kwargs: P.kwargs) -> TaskResult[T]:
        """Enqueue a task with the current message. `task.using(…)` sets its options.

        The task exists only once the message is stored, so keep the result's `id`, and don't wait for it in this call.

        Raises:
            TypeError, InvalidRequest, PayloadTooLarge, HookFailed: As in `Task.enqueue`.
        """
        with IMPORTING:
            from coterie.actors.service.tasks.task import Task

        given: object = task
        if not isinstance(given, Task):
            raise InvalidRequest(f"{given!r:.80} is no task of coterie; pass a function with @cluster.task, and then its arguments")
        with task._command(args, kwargs) as command:
            self._send(Enqueued(command, task._origin, args, kwargs))
        return task.get_result(command.id)

    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Receives[M, object]], *, key: Key | None = None) -> InnerAddress[M]: ...
    @overload
    def actor_named(self, name: str | int | UUID, *, key: Key | None = None) -> InnerAddress[Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None, *, key: Key | None = None) -> InnerAddress[Any]:
        """Return the address of an actor, which only takes `tell`."""
        return InnerAddress(as_actor_name(name), cls, check_key(key), self._send)


class ActorNode(_Node):
    """`ClusterActor.node`. What it sends leaves when the current message is stored."""

    @overload
    def ask(self, message: Request[R], *, block: Literal[True] = True, timeout: float | None = None) -> R: ...
    @overload
    def ask(self, message: Request[R], *, block: Literal[False], timeout: float | None = None) -> LightFuture[R]: ...
    @overload
    def ask(self, message: Subscribe, *, timeout: float | None = None) -> Any: ...

    def ask(self, message: Any, *, block: Any = True, timeout: float | None = None) -> Any:
        """Make a request at once. It is repeated if the current message is."""
        return self._link().ask(message, block=block, timeout=timeout)


class AsyncActorNode(_Node):
    """`AsyncClusterActor.node`. Only `ask` is a coroutine."""

    async def ask(self, message: Request[R]) -> R:
        """Make a request at once. It is repeated if the current message is."""
        return await self._link().ask(message, block=False)


class InnerAddress(Generic[M_contra]):
    """The address of an actor, as another actor has it."""

    def __init__(self, name: str, cls: type | None, key: str, send: Callable[[Sent], object]) -> None:
        self.name = name
        self.key = key
        self._cls = cls
        self._send = send
        self._message_id: str | UUID | None = None

    def using(self, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> Self:
        """Return this address with options for its calls. See `ActorAddress.using`."""
        other = copy.copy(self)
        other._message_id = self._message_id if message_id is None else message_id
        return other

    @overload
    def tell(self, method: Callable[Concatenate[Any, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def tell(self, /, message: M_contra, *, timeout: Duration | None = None, message_id: str | UUID | None = None) -> None: ...

    def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Send a message with the current one. Nothing waits, so `timeout` is unused."""
        content, options = read_call(args, kwargs, ("timeout", "message_id"))
        self._send(Tell(self.name, content, self.using(**options)._message_id, self._cls, self.key))  # type: ignore[arg-type]

    def ask(self, message: Never, /, *args: object, **options: object) -> Never:
        """Raise InvalidRequest, because two actors could wait for each other."""
        raise InvalidRequest(f"an actor can't ask the actor {self.name!r}, since that can deadlock; use tell, and let it tell the answer")

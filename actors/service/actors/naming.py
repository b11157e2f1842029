"""`actor_named`, for the supervisor and the cluster objects. It imports addresses on demand."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, overload

from coterie.actors.runtime.imports import IMPORTING

if TYPE_CHECKING:
    from uuid import UUID

    from coterie.actors.service.actors.address import ActorAddress, AsyncActorAddress
    from coterie.actors.service.actors.hints import Awaited, Keeps, M, Receives, S, T
    from coterie.actors.service.link import Link


class _Caller:
    if TYPE_CHECKING:

        def _route_to_actors(self) -> tuple[Callable[[], Link], float]:
            """Return what gives the link, and the default timeout."""


class Naming(_Caller):
    """Gives addresses to threads."""

    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Keeps[M, Awaited[T], S]]) -> ActorAddress[M, T, S]: ...
    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Keeps[M, T, S]]) -> ActorAddress[M, T, S]: ...
    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Receives[M, T]]) -> ActorAddress[M, T]: ...
    @overload
    def actor_named(self, name: str | int | UUID) -> ActorAddress[Any, Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None) -> ActorAddress[Any, Any]:
        """Return the address of the actor that was registered as a class with this name.

        The call sends nothing, so an unknown name fails at the first message.

        Args:
            cls: Its class, or any class with the same annotations. Without it, the replies of `on_receive` are plain JSON.
        """
        with IMPORTING:
            from coterie.actors.service.actors.address import ActorAddress
        link, timeout = self._route_to_actors()
        return ActorAddress(link, name, cls, timeout)


class AsyncNaming(_Caller):
    """Gives addresses to coroutines."""

    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Keeps[M, Awaited[T], S]]) -> AsyncActorAddress[M, T, S]: ...
    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Keeps[M, T, S]]) -> AsyncActorAddress[M, T, S]: ...
    @overload
    def actor_named(self, name: str | int | UUID, cls: type[Receives[M, T]]) -> AsyncActorAddress[M, T]: ...
    @overload
    def actor_named(self, name: str | int | UUID) -> AsyncActorAddress[Any, Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None) -> AsyncActorAddress[Any, Any]:
        """Return the address of an actor. See `SupervisorRef.actor_named`."""
        with IMPORTING:
            from coterie.actors.service.actors.address import AsyncActorAddress
        link, timeout = self._route_to_actors()
        return AsyncActorAddress(link, name, cls, timeout)

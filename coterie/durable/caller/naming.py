"""`actor_named` and `actor_keys`, for the supervisor and the cluster objects."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, overload

from coterie.actors.host_process.imports import IMPORTING

if TYPE_CHECKING:
    from uuid import UUID

    import pykka

    from coterie.durable.actor import StatefulActor
    from coterie.durable.caller.address import ActorAddress, AsyncActorAddress
    from coterie.durable.caller.key_pages import KeyPages
    from coterie.durable.hints import A, Awaited, Implements, Key, M, Receives, S, T
    from coterie.sdk.link import Link


class _Caller:
    if TYPE_CHECKING:

        def _route_to_actors(self) -> tuple[Callable[[], Link], float]:
            """Return what gives the link, and the default timeout."""

    def _key_pages(self, name: str | int | UUID, prefix: str, labels: Mapping[str, str] | None, after: Key | None) -> KeyPages:
        with IMPORTING:
            from coterie.durable.caller.key_pages import KeyPages
        link, timeout = self._route_to_actors()
        return KeyPages(link, name, prefix, labels, after, timeout)


class Naming(_Caller):
    """Gives addresses to threads."""

    # The message type of the result includes the actor's base class, so that the annotation `ActorAddress[Cart]` accepts the address.
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, Awaited[T], S, A]], *, key: Key | None = None
    ) -> ActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, T, S, A]], *, key: Key | None = None
    ) -> ActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Receives[M, T]], *, key: Key | None = None
    ) -> ActorAddress[M | pykka.Actor, T]: ...
    @overload
    def actor_named(self, name: str | int | UUID, *, key: Key | None = None) -> ActorAddress[object, Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None, *, key: Key | None = None) -> ActorAddress[Any, Any]:
        """Return the address of the actor that was registered as a class with this name.

        The call sends nothing, so an unknown name fails at the first message.

        Args:
            cls: Its class, or any class with the same annotations. Without it, the replies of `on_receive` are plain JSON.
            key: For a class with `each="key"`: text of up to 1 KiB. A whole number or a UUID stands for its text.
        """
        with IMPORTING:
            from coterie.durable.caller.address import ActorAddress
        link, timeout = self._route_to_actors()
        return ActorAddress(link, name, cls, timeout, key)

    def actor_keys(
        self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None, after: Key | None = None
    ) -> Iterator[str]:
        """Iterate over the stored keys of a class that begin with `prefix`.

        It reads them in pages, in the order of their UTF-8. A key that is stored or deleted meanwhile may be missing.

        Args:
            labels: Only the keys that show all these labels. They match exactly, and an index finds them.
            after: Only the keys that follow this one, such as the last key of a page.
        """
        return iter(self._key_pages(name, prefix, labels, after))

    def count_actor_keys(self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None) -> int:
        """Count the keys that `actor_keys` would yield. The time grows with their number."""
        return sum(1 for _ in self._key_pages(name, prefix, labels, None))


class AsyncNaming(_Caller):
    """Gives addresses to coroutines."""

    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, Awaited[T], S, A]], *, key: Key | None = None
    ) -> AsyncActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, T, S, A]], *, key: Key | None = None
    ) -> AsyncActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Receives[M, T]], *, key: Key | None = None
    ) -> AsyncActorAddress[M | pykka.Actor, T]: ...
    @overload
    def actor_named(self, name: str | int | UUID, *, key: Key | None = None) -> AsyncActorAddress[object, Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None, *, key: Key | None = None) -> AsyncActorAddress[Any, Any]:
        """Return the address of an actor. See `SupervisorRef.actor_named`."""
        with IMPORTING:
            from coterie.durable.caller.address import AsyncActorAddress
        link, timeout = self._route_to_actors()
        return AsyncActorAddress(link, name, cls, timeout, key)

    def actor_keys(
        self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None, after: Key | None = None
    ) -> AsyncIterator[str]:
        """Iterate over the stored keys of a class. See `SupervisorRef.actor_keys`."""
        return aiter(self._key_pages(name, prefix, labels, after))

    async def count_actor_keys(self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None) -> int:
        """Count the stored keys of a class. See `SupervisorRef.count_actor_keys`."""
        count = 0
        async for _ in self._key_pages(name, prefix, labels, None):
            count += 1
        return count

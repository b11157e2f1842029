"""The way from the application to a node. Other code sees only `Link`.

A node in a thread is its own link (`node.reference.ClusterRef`). A `SharedRef` reaches any other node, through the local socket (`local`)
or the network (`remote`). `start` chooses among the three. docs/internals/recipes.md says how to add a request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, Never, Protocol, TypeVar, overload

from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.outage import Outage

if TYPE_CHECKING:
    from coterie.actors.errors import CoterieError
    from coterie.actors.event_bus import EventStream
    from coterie.actors.messages import Request, Subscribe

R = TypeVar("R")


class Link(Protocol):
    """Sends requests to a node. Any thread may use it."""

    node: str
    # This future resolves to the error once the link has failed permanently, or to None once the link has stopped.
    ended: LightFuture[BaseException | None]

    @property
    def process(self) -> str:
        """The name of this process as an owner of locks and runs."""

    @overload
    def ask(self, message: Subscribe, *, timeout: float | None = None) -> EventStream: ...
    @overload
    def ask(self, message: Request[R], *, block: Literal[True] = True, timeout: float | None = None) -> R: ...
    @overload
    def ask(self, message: Request[R] | Subscribe, *, block: Literal[False], timeout: float | None = None) -> LightFuture[R]: ...

    def tell(self, message: Request[object] | Subscribe) -> None: ...

    def addresses(self) -> dict[str, str]: ...

    def failure(self) -> CoterieError | None: ...

    @property
    def outage(self) -> Outage:
        """The waits of this process in the current outage."""

    def reconnect(self) -> None:
        """Look for a missing node now, without the pause between two attempts."""

    def restarts_until(self) -> float:
        """Return the time of `clock` by which a node should be back from a clean stop."""

    def handlers(self) -> list[Ref[Never]]:
        """Return the application's actors that were started with this link."""

    def set_handlers_for_children(self, handlers: list[object]) -> None:
        """Replace the `Config.app_handlers` that start in a forked child."""

    def count_failed_tell(self, error: BaseException) -> None:
        """Show the failure of a `tell` in the node's status and metrics."""

    def release(self) -> bool:
        """Give up a client's locks and runs. Returns False if that is not confirmed."""

    def is_alive(self) -> bool: ...

    def stop(self, *, block: bool = True, timeout: float | None = None) -> object: ...


def in_thread(link: object) -> bool:
    """Return whether a link leads to a node in a thread of this process."""
    return isinstance(innermost(link), Ref)


def innermost(link: object) -> object:
    """Return the link that a `SupervisorRef` wraps, and any other link unchanged."""
    return getattr(link, "link", link)

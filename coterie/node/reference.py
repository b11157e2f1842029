"""The reference with which an application sends requests to a node.

Publishes, commands and reads go straight to the actors that handle them, because a detour through the supervisor would take longer than all
other steps. Everything else goes to the supervisor.
"""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

import pykka
from prometheus_client import Counter

from coterie.actors.delivery.commands import CommandsMessage
from coterie.actors.errors import CoterieError, DeadlineExceeded
from coterie.actors.host_process import forks
from coterie.actors.messages import Apply, GetAddresses, GetFailure, Publish, PublishMany, Read
from coterie.actors.messages.requests import shown_name
from coterie.actors.replication.publisher import PublisherMessage
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.runtime.outage import Outage
from coterie.actors.tracing import TRACING, Traced, TracedPublisher, ask_traced, tell_traced
from coterie.mesh.broadcasts.actor import LiveActorMessage
from coterie.mesh.broadcasts.messages import LIVE_REQUESTS
from coterie.mesh.cache.actor import CacheMessage
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.messages import SupervisorMessage
from coterie.state.actor import StateMessage
from coterie.state.messages import STATE_COMMANDS, StateRead

if TYPE_CHECKING:
    from coterie.node.metrics.metrics import Metrics

GRACE: Final = 1.0  # A blocking `ask` waits this many seconds beyond the request's deadline, so that the typed error arrives first.


class ClusterRef(Ref[SupervisorMessage]):
    """The supervisor's reference. Sends frequent requests straight to their actors.

    The supervisor sets the attributes. The references of actors are None until the node has started, and after it has failed.
    """

    publisher: Ref[PublisherMessage] | TracedPublisher | None = None
    commands: Ref[CommandsMessage] | None = None
    reads: Ref[Read | Traced] | None = None
    state: Ref[StateMessage] | None = None
    cache: Ref[CacheMessage] | None = None
    live: Ref[LiveActorMessage] | None = None
    refused_connections: Counter
    metrics: Metrics
    ended: LightFuture[BaseException | None]
    patience: float = 10.0
    node: str = ""
    process: str = ""  # This process owns locks and runs under this name.

    def __str__(self) -> str:
        return f"the node {self.node}"

    def tell(self, message: Any) -> None:
        forks.notice()
        actor = self._actor_for(message)
        if actor is None:
            super().tell(message)
        elif TRACING.on and message.__class__ is Apply:
            tell_traced(actor.tell, message, self.node)
        else:
            actor.tell(message)

    def ask(self, message: Any, *, block: bool = True, timeout: float | None = None) -> Any:
        """Return the reply, or raise a typed error.

        Args:
            block: If False, return a future.
            timeout: Seconds to wait. None: use the request's own timeout.

        Raises:
            DeadlineExceeded: No reply arrived in time. The error is both an Indeterminate and a `pykka.Timeout`.
        """
        forks.notice()
        publisher = self.publisher
        if message.__class__ is Publish and publisher is not None and not publisher.actor_stopped.happened:
            future = LightFuture()
            publisher.ask_for(message, future)
        else:
            future = self._begin(message)
        if not block:
            return future
        if timeout is None:
            limit = getattr(message, "timeout", None)  # An invalid timeout can be ignored here, because the actor refuses it immediately.
            timeout = (limit if isinstance(limit, (int, float)) and 0 < limit <= LONGEST else self.patience) + GRACE
        try:
            return future.get(timeout=timeout)
        except DeadlineExceeded:
            raise
        except pykka.Timeout:
            raise DeadlineExceeded(f"{shown_name(message)}: no answer within {timeout:g} s; the request may still take effect") from None
        finally:
            del future  # The traceback of the future's error refers to this frame, which would keep the message in memory.

    def _begin(self, message: Any) -> Any:
        """Send a request, and return the future of its reply."""
        actor = self._actor_for(message)
        ask = super().ask if actor is None else actor.ask
        if TRACING.on and (actor is None or actor is not self.publisher):
            return ask_traced(partial(ask, block=False), message, self.node)
        return ask(message, block=False)

    def _actor_for(self, message: Any) -> Ref[Any] | TracedPublisher | None:
        """Return the actor that handles `message`, or None for the supervisor.

        After the actors have stopped, the supervisor answers with the reason.
        """
        kind = message.__class__
        actor: Ref[Any] | TracedPublisher | None = None
        if kind is Publish or kind is PublishMany:
            actor = self.publisher
        elif kind is CacheRead or kind is CacheChange:
            actor = self.cache
        elif kind is Apply:
            actor = self.commands
        elif kind is Read and message.consistency is not None:
            actor = self.reads
        elif kind is StateRead or kind in STATE_COMMANDS:
            actor = self.state
        elif kind in LIVE_REQUESTS:
            actor = self.live
        return actor if actor is not None and not actor.actor_stopped.happened else None

    def addresses(self) -> dict[str, str]:
        """Return the addresses that other nodes dial, each as host:port.

        The keys are raft, gossip, mgmt, http and grpc.
        """
        addresses: dict[str, str] = self.ask(GetAddresses())
        return addresses

    def handlers(self) -> list[Ref[Any]]:
        """Return the handlers that were started with the node."""
        actor = self.actor
        return actor.handlers() if actor is not None else []

    def set_handlers_for_children(self, handlers: list[object]) -> None:
        """A node in a thread serves no forked child."""

    def count_failed_tell(self, error: BaseException) -> None:
        """Show the failure of a `tell` in the node's status and metrics."""
        self.metrics.dropped(f"told_{type(error).__name__}", 1)

    def release(self) -> bool:
        """Return True, since the node releases this process's items when it stops."""
        return True

    @cached_property
    def outage(self) -> Outage:
        """The waits of this process in the current outage."""
        return Outage()

    def reconnect(self) -> None:
        """A node in a thread needs no connection."""

    def restarts_until(self) -> float:
        """Return 0, because a node in a thread doesn't restart."""
        return 0.0

    def failure(self) -> CoterieError | None:
        """Return the error with which the node has failed, or None while the node serves."""
        error: CoterieError | None = self.ask(GetFailure())
        return error

"""Passes each request of the supervisor on to the component that answers it.

All code runs in the supervisor's thread. The supervisor itself answers the requests about the node's condition.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coterie.actors.errors import CoterieError
from coterie.actors.messages import (
    Apply,
    DeadLetters,
    DeleteTopics,
    Join,
    Leave,
    Publish,
    PublishMany,
    Read,
    RegisterHandler,
    Requeue,
    SetRetention,
    Subscribe,
    TransferLeadership,
    Write,
)
from coterie.actors.messages.requests import Operate
from coterie.actors.quorum.topology import Observed
from coterie.actors.raft.messages import GetRaftReport
from coterie.actors.runtime import LightFuture, Ref, WhenDone
from coterie.mesh.broadcasts.messages import LIVE_REQUESTS
from coterie.mesh.cache.actor import AwaitTakeover
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.requests import Requests
from coterie.node.start import Components
from coterie.state.messages import (
    STATE_COMMANDS,
    FetchMessages,
    GetDeliveryRules,
    ProcessEnded,
    ProcessStarted,
    StateRead,
    StopWatch,
    WatchMap,
    WatchOwned,
)


class Routes:
    """The components that answer requests.

    Args:
        when_done: `Actor.when_done` of the supervisor.
    """

    def __init__(self, components: Components, observed: Observed, requests: Requests, when_done: WhenDone) -> None:
        self._components = components
        self._observed = observed
        self._requests = requests
        self._when_done = when_done

    def respond(self, message: Any, reply: LightFuture) -> None:
        """Pass on a request whose class is in `ROUTES`."""
        ROUTES[message.__class__](self, message, reply)

    def _with_whole_cache(
        self, respond: Callable[[Any, LightFuture], None], message: Leave | TransferLeadership, reply: LightFuture
    ) -> None:
        """Delay a request that ends this node's leadership until the cache is here.

        The next leader gets only what this node has.
        """

        def proceed(_: LightFuture) -> None:
            try:
                respond(message, reply)
            except CoterieError as error:
                reply.fail(error)

        me = self._components.config.node_id
        steps_down = isinstance(message, TransferLeadership) or message.id == me
        if steps_down and self._observed.topology.leader_id in ("", me):
            self._when_done(self._components.cache.ask(AwaitTakeover(), block=False), proceed)
        else:
            respond(message, reply)


def _ask(actor: Callable[[Components], Ref[Any]]) -> Callable[[Routes, Any, LightFuture], None]:
    """Return a function that lets another actor answer a request."""
    return lambda self, message, reply: actor(self._components).ask(message, block=False).pass_to(reply)


# Each function resolves the reply itself, immediately or later.
ROUTES: Final[dict[type, Callable[[Routes, Any, LightFuture], object]]] = {
    Apply: _ask(lambda components: components.commands),
    **dict.fromkeys((*STATE_COMMANDS, StateRead), _ask(lambda components: components.replication.state)),
    **dict.fromkeys((FetchMessages, GetDeliveryRules), _ask(lambda components: components.replication.delivery)),
    **dict.fromkeys((WatchMap, WatchOwned, StopWatch, ProcessStarted, ProcessEnded), _ask(lambda components: components.replication.state)),
    **dict.fromkeys((CacheRead, CacheChange), _ask(lambda components: components.cache)),
    **dict.fromkeys(LIVE_REQUESTS, _ask(lambda components: components.live)),
    Publish: _ask(lambda components: components.publisher),
    PublishMany: _ask(lambda components: components.publisher),
    DeadLetters: lambda self, message, reply: self._components.replication.list_letters(message, reply),
    Operate: _ask(lambda components: components.replication.operators),
    Requeue: _ask(lambda components: components.replication.dead_letters),
    Subscribe: _ask(lambda components: components.events),
    RegisterHandler: lambda self, message, reply: reply.set(self._requests.register(message)),
    Write: lambda self, message, reply: self._requests.write(message, reply),
    Read: lambda self, message, reply: self._requests.read(message, reply),
    Join: lambda self, message, reply: self._requests.join(message, reply),
    Leave: lambda self, message, reply: self._with_whole_cache(self._requests.leave, message, reply),
    TransferLeadership: lambda self, message, reply: self._with_whole_cache(self._requests.transfer, message, reply),
    DeleteTopics: lambda self, message, reply: self._requests.change_topics(message, reply),
    SetRetention: lambda self, message, reply: self._requests.change_topics(message, reply),
    GetRaftReport: lambda self, message, reply: self._requests.report(reply),
}

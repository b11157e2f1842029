"""Runs an actor's class in the caller's thread, for tests."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, Never

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import PublishMany
from coterie.actors.service import payloads
from coterie.actors.service.actors.actor import ActorNode, ClusterActor, S, Sent, Told
from coterie.actors.service.actors.codec import encode_message
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.instance import Instance
from coterie.actors.service.actors.outputs import outputs_of
from coterie.actors.state.actors.commands import MAILBOX
from coterie.actors.state.messages import DeliveryRules


class LocalActor(Generic[S]):
    """A `ClusterActor` without a cluster and without a thread.

    Messages, replies and the state pass through JSON, as in a cluster. An error undoes its call, and reaches the test unchanged. So does
    the error of a tell that would become a dead letter. The constructor calls `on_start`, and the end of a `with` block calls `on_stop`.

    Args:
        state: The stored state, as a value or as the plain JSON of an earlier version. None: there is none.
        args, kwargs, type: As in `RegisterHandler`.

    Attributes:
        published: (topic, value) of each record that the actor has published.
        told: (name, message) of each message that it has sent to an actor.
    """

    def __init__(
        self,
        cls: type[ClusterActor[S]],
        state: object = None,
        *,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        type: object = None,  # noqa: A002 - as in `RegisterHandler`
    ) -> None:
        self.published: list[tuple[str, Any]] = []
        self.told: list[tuple[str, Any]] = []
        self._sent: list[Sent] = []  # by the current call
        self._seq = 0
        self._definition = ActorClass(cls, args, kwargs, type)
        self._instance = Instance(self._definition, None if state is None else payloads.encode(state), 1, ActorNode(_no_node, self._send))
        self._run(partial(self._instance.call, self._instance.actor.on_start))

    @property
    def state(self) -> S:
        """The actor's current state."""
        state: S = self._instance.actor.state
        return state

    def ask(self, message: object) -> Any:
        """Handle a message, and return its reply."""
        reply = self._receive(message, None, asks=True).reply
        return self._definition.replies.decode_reply(reply.data, reply.headers)

    def tell(self, message: object, *, topic: str | None = None) -> None:
        """Handle a message from the mailbox, or as a record of `topic`."""
        self._receive(message, topic, asks=False)

    def run_inbox(self) -> None:
        """Handle the messages that have been sent to `actor_ref` so far."""
        actor = self._instance.actor
        for _ in range(actor.actor_inbox.qsize()):
            envelope = actor.actor_inbox.get()
            result, _ = self._run(partial(self._instance.call, partial(actor._handle_receive, envelope.message)))
            if envelope.reply_to is not None:
                envelope.reply_to.set(result)

    def stop(self) -> None:
        """Call `on_stop`. Its tells are dropped, as in a cluster."""
        actor = self._instance.actor
        if not actor.actor_stopped.is_set():
            actor.actor_stopped.set()
            actor.on_stop()

    def __enter__(self) -> LocalActor[S]:
        return self

    def __exit__(self, *details: object) -> None:
        self.stop()

    def _receive(self, message: object, topic: str | None, asks: bool) -> Any:
        data, headers = (message, None) if topic and isinstance(message, bytes) else encode_message(message)
        self._seq += 1
        record = Record(topic or MAILBOX + self._definition.cls.__name__, self._seq, self._seq, time.time())
        return self._run(partial(self._instance.receive, self._instance.decode(data, headers, bool(topic)), record, asks))

    def _send(self, sent: Sent) -> None:
        self._instance.send(outputs_of(sent, DeliveryRules()))
        self._sent.append(copy.deepcopy(sent))  # it may be a part of the state, which changes later

    def _run(self, call: Callable[[], Any]) -> Any:
        self._sent = []
        result = call()
        for sent in self._sent:
            if isinstance(sent, Told):
                self.told.append((sent.name, sent.message))
            else:
                self.published += [(sent.topic, value) for value in (sent.data if isinstance(sent, PublishMany) else [sent.data])]
        return result


def _no_node() -> Never:
    raise InvalidRequest(
        "a LocalActor has no node, and can only publish and tell; for other requests, register the class with a LocalCluster"
    )

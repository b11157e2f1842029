"""Calls one instance of a class, and collects the effects of each call.

It has no thread and needs no cluster, so `runner` and `coterie.testing.LocalActor` share it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, RejectRecord, UndecodablePayload
from coterie.actors.handler import Record
from coterie.actors.service.actors.actor import ActorNode, ClusterActor
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.state import StateCodec
from coterie.actors.service.actors.turn import Effects
from coterie.actors.state.actors.commands import Output, size_of

MAX_SENT: Final = 12 << 20  # bytes that one call may send. With the rest of its checkpoint, they must fit into one request


class Instance:
    """Creates the actor, and gives it its state. Raises the errors of both steps.

    Args:
        stored: The stored state, if there is one.
    """

    def __init__(self, definition: ActorClass, stored: bytes | None, token: int, node: ActorNode) -> None:
        self._definition = definition
        self._codec = definition.state
        self._outputs: list[Output] = []  # of the current call
        self._state = b""  # as of the last call that succeeded
        self._is_stored = stored is not None
        name = definition.cls.__name__
        if self._codec is None and stored is not None:
            raise InvalidRequest(f"the actor has a stored state, but {name} is no ClusterActor; use another name, or delete the actor")
        self.actor: Any = definition.create()
        if not hasattr(self.actor, "actor_urn"):
            raise InvalidRequest(f"{name} has no actor_ref; call super().__init__() in its __init__")
        if self._codec is not None:
            self._equip(self.actor, self._codec, stored)
            self.actor.node = node
            self.actor.token = token

    def _equip(self, actor: ClusterActor[Any], codec: StateCodec, stored: bytes | None) -> None:
        if stored is not None:
            actor.state = codec.load(stored, actor.migrate_state)
        elif not hasattr(actor, "state"):
            actor.state = codec.first()
        self._state, _ = codec.encode(actor.state)
        actor.state = codec.decode(self._state)  # the constructor may give each instance the same object

    def send(self, outputs: list[Output]) -> None:
        """Add outputs to the current call."""
        self._outputs += outputs

    def decode(self, data: bytes, headers: dict[str, str] | None, from_topic: bool) -> object:
        """Return a message as the class that was sent. Raises RejectRecord."""
        name = self._definition.cls.__name__
        if not self._definition.receives:
            raise RejectRecord(f"{name} takes no messages; define on_receive")
        try:
            return self._definition.messages.decode(data, headers, from_topic)
        except UndecodablePayload as error:
            raise RejectRecord(f"the message doesn't fit {name}: {error}") from None

    def receive(self, message: object, record: Record, asks: bool) -> Effects:
        """Like `call`, for a stored message."""
        return self.call(partial(self.actor.on_receive, message), record, asks)[1]

    def call(self, function: Callable[[], object], record: Record | None = None, asks: bool = False) -> tuple[object, Effects]:
        """Return the result and the effects of a call. If it raises, it has none."""
        codec = self._codec
        self._outputs = []
        if codec is None:
            result = function()
            return result, Effects(reply=self._reply(result) if asks else None)
        self.actor.record = record
        self.actor.actor_inbox.hold()
        try:
            result = function()
            reply = self._reply(result) if asks else None
            state, self.actor.state = codec.encode(self.actor.state)
            if (size := sum(map(size_of, self._outputs))) > MAX_SENT:
                raise PayloadTooLarge(f"one call has sent {size:,} bytes, and the limit is {MAX_SENT:,}; divide the work among messages")
        except BaseException as error:
            self.actor.actor_inbox.release(error)
            vars(self.actor).pop("state", None)  # if it can't be decoded, later calls must fail rather than store the half-changed one
            self.actor.state = codec.decode(self._state)
            raise
        finally:
            self.actor.record = None
        self.actor.actor_inbox.release(None)
        changed = state != self._state or not self._is_stored
        self._state = state
        self._is_stored = True
        return result, Effects(state if changed else None, self._outputs, reply)

    def _reply(self, result: object) -> Output:
        return Output("reply", "", *self._definition.replies.encode_reply(result))

"""The proxies through which a node calls handlers in other processes."""

from __future__ import annotations

import uuid
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pykka
from pykka.messages import ProxyGetAttr

from coterie.actors.handler_messages import (
    BeginRecords,
    CommandSupport,
    Deliver,
    HandlerMessage,
    RestoreCommands,
    SnapshotCommands,
)
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref
from coterie.actors.runtime.actor import StopEvent
from coterie.actors.runtime.futures import succeeded
from coterie.actors.state_file import StateFile
from coterie.node.process.service_process import ServiceProcess


class _RemoteRef(Ref[Any]):
    """The reference of a `RemoteHandler`.

    It sends records directly, which saves a thread switch for each batch.
    """

    process: ServiceProcess  # Delivery uses this to find the handlers that die together.

    def ask_for(self, message: Any, reply: LightFuture) -> None:
        actor = self.actor
        if message.__class__ is Deliver and actor is not None and not self.actor_stopped.happened:
            actor.call(message, reply)
        elif message.__class__ is ProxyGetAttr and actor is not None:
            # This message is a sample from `metrics.inboxes`. It waits as it would in the handler's inbox, so that a handler that hangs is
            # visible.
            actor.latest.on_done(partial(super().ask_for, message, reply))
        else:
            super().ask_for(message, reply)


class RemoteHandler(Actor[HandlerMessage]):
    """A proxy for a handler actor in another process.

    Args:
        directory: The directory for snapshots of the handler's state, which are passed as files.

    Attributes:
        latest: Resolved when the handler has answered its latest call.
    """

    concern = "handler"

    def __init__(self, process: ServiceProcess, number: int, support: CommandSupport, directory: Path) -> None:
        super().__init__()
        self._actor_ref = ref = _RemoteRef(self)
        ref.process = process
        self.process, self.number, self.command_support = process, number, support
        self._directory = directory
        self.latest = succeeded()

    def call(self, message: Any, answer: LightFuture) -> None:
        """Send a message to the handler. Any thread may call this."""
        self.latest = over = LightFuture()
        answer.on_done(over.set)
        self.process.call(self.number, message, answer)

    def on_receive(self, message: HandlerMessage) -> Any:
        answer = self.reply_to or LightFuture()
        if isinstance(message, SnapshotCommands):
            message = SnapshotCommands(self._directory, list(message.first), named=True)
        elif isinstance(message, RestoreCommands):
            chunks = StateFile(self._directory, named=True, blocks=message.chunks)
            answer.on_done(chunks.close)
            message = attrs.evolve(message, chunks=chunks)
        self.call(message, answer)
        return LATER


class NamedHandlerRef(Ref[Deliver | BeginRecords]):
    """A reference to a handler with a name in another process.

    Such a handler gets only records, which the sender's thread passes to the connection. So it needs no actor and no thread in the node.
    """

    takes_turns = True  # The other process has checked that its handler takes turns.

    def __init__(self, process: ServiceProcess, number: int) -> None:
        self.process, self.number = process, number
        self.actor_class, self.actor_urn, self.actor_stopped = RemoteHandler, uuid.uuid4().urn, StopEvent()

    @property
    def actor(self) -> NamedHandlerRef:
        return self

    @property
    def started_before_fork(self) -> bool:
        return False

    def send(self, message: Deliver | BeginRecords) -> bool:
        self.ask_for(message, LightFuture())
        return self.is_alive()

    def ask_for(self, message: Deliver | BeginRecords, reply: LightFuture) -> None:
        if self.actor_stopped.happened:
            reply.fail(pykka.ActorDeadError("the handler has ended"))
        else:
            self.process.call(self.number, message, reply)

    def stop(self, *, block: bool = True, timeout: float | None = None) -> Any:
        self.actor_stopped.set()

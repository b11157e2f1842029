"""The `actor_ref` of a named actor, which keeps it from waiting for itself."""

from __future__ import annotations

import threading
from typing import Any

import pykka

from coterie.actors.errors import Deadlock
from coterie.durable.call.call import Envelope, fail


class OwnRef(pykka.ActorRef[Any]):
    """Knows the thread that handles its messages."""

    thread: int | None = None

    def ask(self, message: Any, *, block: bool = True, timeout: float | None = None) -> Any:
        reply = OwnReply()
        if self.is_alive():
            reply.receiver = self
            self.actor_inbox.put(Envelope(message, reply))  # type: ignore[arg-type]
        else:
            fail(reply, pykka.ActorDeadError(f"{self} not found"))
        return reply.get(timeout=timeout) if block else reply


class OwnReply(pykka.ThreadingFuture[Any]):
    """The reply to a message for an `OwnRef`."""

    receiver: OwnRef | None = None  # It is None once the actor has handled the message.

    def get(self, *, timeout: float | None = None) -> Any:
        receiver = self.receiver
        if receiver is None or receiver.thread != threading.get_ident() or timeout == 0:
            return super().get(timeout=timeout)
        try:
            return super().get(timeout=0)
        except pykka.Timeout:
            raise Deadlock(
                f"{receiver.actor_class.__qualname__} waits for its own actor_ref or proxy, but it handles one message at a time; "
                "call the method directly, use tell, or stop with self.stop()",
                sent=True,
            ) from None


def own_ref_of(actor: Any) -> OwnRef:
    """Return the `actor_ref` of an instance. A plain pykka class gets a new one."""
    if not isinstance(ref := actor.actor_ref, OwnRef):
        ref = actor._actor_ref = OwnRef(actor)
    return ref

"""Shows an internal actor in pykka's registry, without exposing it to broadcasts."""

from __future__ import annotations

from typing import Any

import pykka


class InternalEntry(pykka.ActorRef[Any]):
    """The registry's reference to an internal actor. It exists for `stop_all`."""

    def __init__(self, actor: pykka.Actor) -> None:
        super().__init__(actor)
        self._ref = actor.actor_ref

    def tell(self, message: object) -> None:
        """Drop a broadcast, which the application means for its own actors."""

    def ask(self, message: object, *, block: bool = True, timeout: float | None = None) -> Any:
        return self._ref.ask(message, block=block, timeout=timeout)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._ref  # pykka unregisters an actor by the actor's own reference.

    def __hash__(self) -> int:
        return hash(self._ref)

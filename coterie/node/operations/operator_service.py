"""The actor that runs operators' requests for actors and failing records.

`actor_routes` has the steps of each request. They only read the shared state and send commands to it, so any node can run them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from coterie.actors.errors import Indeterminate
from coterie.actors.messages.requests import Operate
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture
from coterie.actors.runtime.procedures import Procedures
from coterie.node.operations.actor_routes import Archive, operate
from coterie.node.operations.record_routes import ROUTES, RecordRoutes
from coterie.state.messages import StateCommand, StateRead


class OperatorService(Actor[Operate]):
    """Answers each `Operate`. A request that waits delays no other one.

    Args:
        letter_topic: The dead-letter topic.
        state: Sends a request to the shared state.
        archive: None if this node has none.
    """

    concern: ClassVar[str] = "operators"

    def __init__(
        self,
        node: str,
        letter_topic: str,
        state: Callable[[StateCommand | StateRead], LightFuture],
        on_crash: Callable[[Crash], None] | None = None,
        archive: Archive | None = None,
        *,
        records: RecordRoutes,
    ) -> None:
        super().__init__(node, on_crash)
        self._letter_topic = letter_topic
        self._state = state
        self._archive = archive
        self._records = records
        self._procedures = Procedures(self.when_done)

    def on_receive(self, message: Operate) -> object:
        if message.route in ROUTES:
            procedure = self._records.operate(message)
        else:
            procedure = operate(self.node, self._letter_topic, self._state, message, self._archive)
        self._procedures.start(procedure, self.reply_to or LightFuture())
        return LATER

    def flush(self) -> None:
        self.wake_at(self._procedures.next_time())

    def on_wake(self, now: float) -> None:
        self._procedures.wake(now)

    def on_stop(self) -> None:
        self._procedures.stop(Indeterminate("the node is stopping; the request may have taken effect"))

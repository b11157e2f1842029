"""The hooks around calls of actors: the application's, Django's and Sentry's.

Those of integrations are the outermost, and also cover the constructor and the decoding of a message.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Final

import attrs

from coterie.actors.handler import Record
from coterie.actors.orm.databases import CoroutineConnections, FreshConnections
from coterie.sdk.calls.hooks import around


@attrs.frozen
class ActorRun:
    """One call of an actor. An `around_actor` hook gets it.

    Attributes:
        name: The name of the actor.
        key: Its key, or "".
        method: The name of the method, such as `add`, `on_receive` or `on_start`.
        record: As `self.record`. None in `on_start` and `on_stop`, and for a message to `actor_ref`.
        is_async: Whether the call runs on an event loop, which the hook must not block.
    """

    name: str
    key: str
    method: str
    record: Record | None
    is_async: bool

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        return 1 if self.record is None else self.record.attempt

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of the message."""
        return {} if self.record is None else self.record.headers or {}


NO_HOOKS: Final = contextlib.nullcontext()
# Integrations such as Sentry add their hooks here. These hooks run before a message is decoded, so their `ActorRun.method` is empty.
INTEGRATIONS: Final[list[Callable[[ActorRun], AbstractContextManager[object]]]] = []


def django_hook(run: ActorRun, label: str) -> AbstractContextManager[object]:
    return CoroutineConnections(f"{run.name} {label}") if run.is_async else FreshConnections(shared=bool(run.key))


def enter(hooks: Iterable[Callable[[ActorRun], object]], run: ActorRun) -> AbstractContextManager[object]:
    """Enter the application's hooks. The result leaves them. Both raise HookFailed."""
    with contextlib.ExitStack() as stack:
        for hook in hooks:
            stack.enter_context(around(hook, run, "around_actor"))
        return stack.pop_all()

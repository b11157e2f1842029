"""Follows asyncio's timeouts inside a call, such as `timeout` and `wait_for`.

asyncio has no way to list the timers of a loop. So this module wraps `call_at` and `call_later` of each loop that runs a call.
It leaves all other timers as they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, Final

from coterie.durable.call.task_links import chain_of
from coterie.sdk.actor_call import CURRENT_CALL

_MODULES: Final = ("asyncio.timeouts", "asyncio.tasks")  # These have the callbacks of timeouts. That of `asyncio.sleep` is elsewhere.
_IS_WRAPPED: Final = "_coterie_follows_timeouts"
UNDER_TIMEOUT: Final = (
    "under one of asyncio's timeouts, which starts again whenever the call returns to a process, and so never expires; "
    "pass timeout=… to self.node.wait_for, use give_up_after, or race the wait against self.node.sleep"
)


class LoopTimeouts:
    """The timeouts of one attempt. Only the event loop's thread uses it.

    Attributes:
        fired: How many have fired.
        on_fired: Each is called after a timeout has fired.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.fired = 0
        self.on_fired: dict[object, Callable[[], object]] = {}
        self._pending: dict[object, tuple[asyncio.TimerHandle, asyncio.Task[Any] | None]] = {}  # Each timer has the task that has set it.
        attributes = getattr(loop, "__dict__", {_IS_WRAPPED: True})  # A loop that is written in C may take no attributes.
        if _IS_WRAPPED not in attributes:
            attributes.update(
                {_IS_WRAPPED: True, "call_at": partial(_schedule, loop.call_at), "call_later": partial(_schedule, loop.call_later)}
            )

    def limits(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task, or one that awaits it, has a pending timeout."""
        self._pending = {key: timer for key, timer in self._pending.items() if not timer[0].cancelled()}
        return bool(self._pending) and not chain_of(task).isdisjoint(owner for _, owner in self._pending.values())

    def add(self, schedule: Callable[[Callable[[], object]], asyncio.TimerHandle], callback: Callable[[], object]) -> asyncio.TimerHandle:
        def fire() -> None:
            self._pending.pop(key, None)
            callback()
            # The count rises behind the tasks that the timeout has woken, since a step that ends before them is not late.
            asyncio.get_running_loop().call_soon(self._count, context=Context())

        key = object()
        handle = schedule(fire)
        self._pending[key] = handle, asyncio.current_task()
        return handle

    def _count(self) -> None:
        self.fired += 1
        for callback in list(self.on_fired.values()):
            callback()


def _schedule(original: Callable[..., asyncio.TimerHandle], /, *args: Any, **options: Any) -> asyncio.TimerHandle:
    if len(args) > 1 and getattr(args[1], "__module__", "") in _MODULES:
        call: Any = CURRENT_CALL.get()
        branches = getattr(call, "branches", None)
        is_of_class = branches is not None and getattr(args[1], "__self__", ...) is call.limit
        if branches is not None and call.is_open and not is_of_class and branches.is_on_own_loop:
            handle: asyncio.TimerHandle = branches.timeouts.add(partial(original, args[0], **options), partial(args[1], *args[2:]))
            return handle
    return original(*args, **options)

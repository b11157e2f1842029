"""Passes requests from the HTTP and gRPC servers to the cluster.

Replies and errors arrive as a `LightFuture`, so no call blocks a server.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

import attrs

from coterie.actors.errors import DeadlineExceeded
from coterie.actors.messages import Condition, Join
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import refused

GRACE: Final = 1.0  # A server waits this many seconds beyond a request's own timeout, so that it can still return the cluster's error.

RUNNING: Final = Condition("running")


@attrs.define(eq=False)
class ClusterService:
    """Sends requests of the management servers to the cluster.

    Any thread may call the methods.

    Args:
        ask: Sends a client's message, and returns the future of its reply. Forwards the message if this node does not lead.
        ask_here: Does the same for a message that another node has forwarded, but fails with NotLeader if this node does not lead.
            Otherwise, two nodes that disagree about the leader could forward a request to each other forever.
        timeout: Seconds that a request may take if it has no timeout of its own.
        max_payload: The maximum size of a record, in bytes.
        metrics: Returns the text of GET /metrics.
        on_join: Called with "accepted" or "rejected" after each join request.
        on_backup: Called after each backup. The argument says whether the client has received the whole backup.
        condition: Returns the condition of the node. Must not block.
    """

    _ask: Callable[[Any], LightFuture]
    _ask_here: Callable[[Any], LightFuture]
    node_id: str = ""
    timeout: float = 10.0
    max_payload: int = 1 << 20
    metrics: Callable[[], bytes] = lambda: b""
    on_join: Callable[[str], object] = lambda result: None
    on_backup: Callable[[bool], object] = lambda complete: None
    condition: Callable[[], Condition] = lambda: RUNNING

    def patience(self, message: Any, remaining: float | None = None) -> float:
        """Return how many seconds a server should wait for the answer to `message`.

        Args:
            remaining: Seconds until the caller's deadline.
        """
        wait = (getattr(message, "timeout", None) or self.timeout) + GRACE
        return wait if remaining is None else min(wait, remaining)

    def request(self, message: Any, *, forwarded: bool = False, remaining: float | None = None) -> LightFuture:
        """Send a message to the cluster.

        Args:
            forwarded: Whether another node has forwarded the message.
            remaining: Seconds until the caller's deadline. The message's timeout is shortened to this.
        """
        limit = getattr(message, "timeout", None) or self.timeout
        if remaining is not None and remaining < limit:
            message = attrs.evolve(message, timeout=max(0.001, remaining))
        try:
            future = (self._ask_here if forwarded else self._ask)(message)
        except Exception as error:  # noqa: BLE001
            # The cluster is stopping or refuses the message, and the caller must learn that.
            future = refused(error)
        if isinstance(message, Join):
            future.on_done(lambda: self.on_join("rejected" if future.error is not None else "accepted"))
        return future

    async def answer(self, message: Any) -> Any:
        """Send a message and wait for its reply, without blocking the event loop."""
        return await result_of(self.request(message), self.patience(message))


def threadsafe_setter(event: asyncio.Event) -> Callable[[], None]:
    """Return a function that sets `event` from any thread."""
    loop = asyncio.get_running_loop()

    def wake() -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed if the server has stopped.
            loop.call_soon_threadsafe(event.set)

    return wake


async def result_of(future: LightFuture, timeout: float) -> Any:
    """Wait for a future without blocking the event loop.

    Raises its error, or DeadlineExceeded after `timeout` seconds.
    """
    done = asyncio.Event()
    future.on_done(threadsafe_setter(done))
    try:
        async with asyncio.timeout(timeout):
            await done.wait()
    except TimeoutError:
        if not future.done:  # A future that is done was answered in time, while the event loop was busy.
            raise DeadlineExceeded(f"no answer within {timeout:g} s; the request may or may not take effect") from None
    try:
        return future.get(timeout=0)
    finally:
        del future  # The traceback of the future's error would otherwise keep this frame, and so the request, in memory.

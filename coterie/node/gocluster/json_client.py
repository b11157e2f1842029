"""Calls the gRPC servers of go-cluster, whose messages are JSON.

These calls need the content type `application/grpc+json`, which grpcio can't send, so this module uses grpclib. It follows the rules of
`transport/grpc_client.py`: nothing blocks the caller, and `CallResult.sent` is False only if the request was certainly not sent.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coterie.transport.addresses import node_at, parse_address
from coterie.transport.background import NodeThread
from coterie.transport.errors import AddressError
from coterie.transport.grpc_client import CallResult, ChannelObserver, Metadata
from coterie.transport.local_users import server_refusal
from coterie.transport.tls import Tls, TlsState

if TYPE_CHECKING:
    from grpclib.client import Channel


IDLE_AFTER: Final = 300.0  # An unused channel is closed after this many seconds.
JOIN_TIMEOUT: Final = 2.0  # Closing waits this many seconds for the thread of the event loop.

_CANCELLED: Final = CallResult(None, "CANCELLED", "this node is stopping; the request may have arrived", {}, sent=True)

Work = Callable[["_Peer"], Coroutine[Any, Any, bytes]]


class _Peer:
    """A channel to one peer.

    Attributes:
        state: The TLS state of the channel. When the TLS files change, new calls use a new channel, and this one closes after its last
            call.
    """

    __slots__ = ("channel", "in_use", "last_used", "retired", "state")

    def __init__(self, channel: Channel, state: TlsState | None) -> None:
        self.channel, self.state, self.in_use, self.last_used, self.retired = channel, state, 0, 0.0, False


class JsonStream:
    """A stream of answers. Any thread may close the stream."""

    def __init__(self, closed: threading.Event, running: Future[CallResult]) -> None:
        self._closed, self._running = closed, running

    def close(self) -> None:
        self._closed.set()
        self._running.cancel()


class JsonChannels:
    """Keeps a channel for each address (host:port). Any thread may call the methods.

    The channels use an event loop in a separate thread, which starts at the first call. A cluster without go-cluster nodes never starts it.
    """

    def __init__(
        self,
        name: str = "",
        observer: ChannelObserver | None = None,
        idle_after: float = IDLE_AFTER,
        clock: Callable[[], float] = time.monotonic,
        tls: Tls | None = None,
        owner_only: bool = False,
    ) -> None:
        self._owner_only = owner_only
        self._tls = tls
        self._name = f"{name}/grpc-json" if name else "grpc-json"
        self._observer, self._idle_after, self._clock = observer, idle_after, clock
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._closed = False
        # A channel's key is its address and the id of the node that must answer. Only the loop's thread uses this dict.
        self._peers: dict[tuple[str, str], _Peer] = {}

    def call(
        self, address: str, method: str, request: bytes, timeout: float, on_done: Callable[[CallResult], None], metadata: Metadata = ()
    ) -> None:
        """Make a unary call. `on_done` gets the Answer exactly once and must not block."""

        async def work(peer: _Peer) -> bytes:
            from coterie.node.gocluster.json_channel import UnaryUnaryMethod, limit

            async with UnaryUnaryMethod(peer.channel, method, bytes, bytes).open(timeout=timeout, metadata=metadata) as stream:
                await stream.send_message(request, end=True)
                limit(stream)
                reply = await stream.recv_message()
            return reply or b""

        if not self._start(address, work, on_done):
            on_done(CallResult(None, "CANCELLED", "this node is stopping", {}, sent=False))

    def stream(
        self, address: str, method: str, request: bytes, on_message: Callable[[bytes], None], on_closed: Callable[[CallResult], None]
    ) -> JsonStream | None:
        """Open a stream of answers to `request`. Returns None after `close`.

        `on_closed` is called once after the last message, unless this node closes the stream first.
        """
        closed = threading.Event()

        async def work(peer: _Peer) -> bytes:
            from coterie.node.gocluster.json_channel import UnaryStreamMethod, limit

            async with UnaryStreamMethod(peer.channel, method, bytes, bytes).open() as stream:
                await stream.send_message(request, end=True)
                limit(stream)
                async for message in stream:
                    if closed.is_set():
                        break
                    on_message(message)
            return b""

        def ended(answer: CallResult) -> None:
            if not closed.is_set():
                closed.set()
                on_closed(answer)

        running = self._start(address, work, ended)
        return JsonStream(closed, running) if running is not None else None

    def evict_idle(self) -> None:
        """Close channels that were idle for `idle_after` seconds. Call this regularly."""
        with self._lock:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._evict)

    def close(self) -> None:
        """Close all channels. Running calls end with CANCELLED."""
        with self._lock:
            self._closed = True
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
        if loop is not None and thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            thread.join(JOIN_TIMEOUT)
            if self._observer is not None:
                self._observer.active(0)

    def _start(self, address: str, work: Work, on_done: Callable[[CallResult], None]) -> Future[CallResult] | None:
        """Run `work` in the loop's thread. Returns None after `close`."""
        with self._lock:
            if self._closed:
                return None
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = NodeThread(partial(self._run, self._loop), self._name)
                self._thread.start()
            running = asyncio.run_coroutine_threadsafe(self._answer(address, work), self._loop)
        running.add_done_callback(lambda done: on_done(_CANCELLED if done.cancelled() else done.result()))
        return running

    # -- in the loop's thread -------------------------------------------------------------------------------------------------

    async def _answer(self, address: str, work: Work) -> CallResult:
        from coterie.node.gocluster.json_channel import GRPCError, StreamTerminatedError, TooLarge

        peer = None
        try:
            if self._owner_only and (refusal := server_refusal(parse_address(address))):
                return CallResult(None, "UNAVAILABLE", refusal, {}, sent=False)
            peer = self._take(address)
            return CallResult(await work(peer), "OK", "", {}, sent=True)
        except GRPCError as error:
            return CallResult(None, error.status.name, error.message or "", {}, sent=True)
        except TooLarge as error:
            return CallResult(None, "RESOURCE_EXHAUSTED", str(error), {}, sent=True)
        except TimeoutError:
            return CallResult(None, "DEADLINE_EXCEEDED", "no answer in time", {}, sent=True)
        except (StreamTerminatedError, asyncio.IncompleteReadError) as error:
            return CallResult(None, "UNAVAILABLE", f"the connection was lost: {error}", {}, sent=True)
        except (OSError, AddressError) as error:  # No connection was made, so the request was not sent.
            return CallResult(None, "UNAVAILABLE", str(error), {}, sent=False)
        except Exception as error:  # noqa: BLE001
            # grpclib raises various errors if the peer does not speak gRPC.
            return CallResult(None, "UNKNOWN", f"{type(error).__name__}: {error}", {}, sent=True)
        finally:
            if peer is not None:
                peer.in_use -= 1
                peer.last_used = self._clock()
                if peer.retired and not peer.in_use:
                    peer.channel.close()

    def _take(self, address: str) -> _Peer:
        """Return the channel for an address, and mark it as in use. Raises AddressError."""
        from coterie.node.gocluster.json_channel import dial

        key = address, node_at(address)
        peer = self._peers.get(key)
        if peer is not None and self._tls is not None and peer.state is not self._tls.state:
            del self._peers[key]
            peer.retired = True
            if not peer.in_use:
                peer.channel.close()
            peer = None
        if peer is None:
            state = self._tls.state if self._tls is not None else None
            peer = self._peers[key] = _Peer(dial(parse_address(address), self._tls, node_at(address)), state)
            self._observe("dialled")
        else:
            self._observe("reused")
        peer.in_use += 1
        return peer

    def _evict(self) -> None:
        now = self._clock()
        for key, peer in list(self._peers.items()):
            if not peer.in_use and now - peer.last_used >= self._idle_after:
                del self._peers[key]
                peer.channel.close()
                self._observe("evicted")

    def _observe(self, what: str) -> None:
        if self._observer is not None:
            getattr(self._observer, what)()
            self._observer.active(len(self._peers))

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        asyncio.set_event_loop(loop)
        try:
            loop.run_forever()
            tasks = asyncio.all_tasks(loop)
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks) if tasks else asyncio.sleep(0))
            for peer in self._peers.values():
                peer.channel.close()
            loop.run_until_complete(asyncio.sleep(0))  # One more turn of the loop lets the transports close.
        finally:
            loop.close()

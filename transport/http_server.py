"""Runs an ASGI application with uvicorn in a thread.

We limit the number of connections, the time to send a request or read an answer, and the memory for request bodies and unread answers.
We don't run the server in the application's event loop, because the management API must answer even if the application blocks its loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, cast

import h11
import uvicorn
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from coterie.proto.errors import TLS_AT_PLAIN_PORT, TLS_RECORD
from coterie.transport.addresses import Address, parse_address, plain_ip
from coterie.transport.background import NodeThread
from coterie.transport.budget import Budget, metered
from coterie.transport.connection_limit import ConnectionLimit, allowed_connections
from coterie.transport.errors import BROKEN_OFF
from coterie.transport.limits import Complaints, Counters
from coterie.transport.listener import bind_socket, peer_text
from coterie.transport.tls import HANDSHAKE_TIMEOUT, Tls

MAX_CONNECTIONS: Final = 1024
_CERTIFICATE: Final = "certificate"  # the key in the state of a request
HEAD_TIMEOUT: Final = 15.0  # seconds that a client may take to send the head of a request
BODY_TIMEOUT: Final = 15.0  # seconds that a body may wait for its turn, and then again take to arrive
BODY_BYTES: Final = 64 << 20  # total size of the large bodies that can arrive at the same time
SMALL_BODY: Final = 64 << 10  # bytes; smaller bodies never wait
KEEP_ALIVE: Final = 75
UNREAD_TIMEOUT: Final = 15.0  # seconds that a client may take to read its answer
UNREAD_BYTES: Final = 64 << 20  # total size of the unread answers of all connections
LINGER: Final = 5.0  # seconds that a client may still send a body after we have answered, for example with a 413
STOP_TIMEOUT: Final = 1
STOP_POLL: Final = 0.01
TLS_SHUTDOWN_TIMEOUT: Final = 1.0
START_TIMEOUT: Final = 10.0

# uvicorn logs a warning for each malformed request. We count such requests ourselves, so log only uvicorn's errors.
_WIRE_LOG: Final = logging.getLogger("coterie.transport.http")
_WIRE_LOG.setLevel(logging.ERROR)


def _is_not_a_cancellation(record: logging.LogRecord) -> bool:
    """Filter out the errors of cancelled requests.

    Requests are cancelled only when the server stops.
    """
    return not (record.exc_info and record.exc_info[0] is asyncio.CancelledError)


_WIRE_LOG.addFilter(_is_not_a_cancellation)


class BodyTooLarge(ValueError):
    """The request body is larger than the limit."""


class BodyTooSlow(ValueError):
    """The request body did not arrive in time, or the connection ended early."""


class BodiesFull(RuntimeError):
    """Other large request bodies use all the memory for bodies."""


class Bodies:
    """Reads request bodies.

    Large bodies wait for their turn, so that all of them together have at most `BODY_BYTES`, or the size of two bodies.

    Args:
        limit: The maximum size of a body, in bytes.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._turns = asyncio.Semaphore(max(2, BODY_BYTES // limit))

    @contextlib.asynccontextmanager
    async def read(self, receive: Receive, declared: str | None) -> AsyncIterator[bytes]:
        """Read a body.

        A large body keeps its turn until the `async with` block ends, so do not wait for anything else inside the block.

        Args:
            declared: The request's Content-Length header.

        Raises:
            BodyTooLarge: The body is too large. If `declared` is too large, this is raised before the body is read.
            BodyTooSlow: The body did not arrive in time, or the connection ended early.
            BodiesFull: Other large bodies were arriving during the whole timeout.
        """
        size = int(declared) if declared is not None and declared.isdigit() else self._limit
        if size > self._limit:
            raise BodyTooLarge(f"the body has {declared} bytes; send at most {self._limit}")
        if size <= SMALL_BODY:  # small bodies don't wait for slow large bodies
            yield await self._read(receive)
            return
        try:
            async with asyncio.timeout(BODY_TIMEOUT):
                await self._turns.acquire()
        except TimeoutError:
            raise BodiesFull(f"too many large requests at the same time: none of them finished within {BODY_TIMEOUT} s") from None
        try:
            yield await self._read(receive)
        finally:
            self._turns.release()

    async def _read(self, receive: Receive) -> bytes:
        chunks: list[bytes] = []
        size = 0
        try:
            async with asyncio.timeout(BODY_TIMEOUT):
                while True:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise BodyTooSlow("the connection ended before the end of the body")
                    chunk = message.get("body", b"")
                    size += len(chunk)
                    if size > self._limit:
                        raise BodyTooLarge(f"the body has more than {self._limit} bytes, which is the limit; send less")
                    chunks.append(chunk)
                    if not message.get("more_body", False):
                        return b"".join(chunks)
        except TimeoutError:
            raise BodyTooSlow(f"the body did not arrive within {BODY_TIMEOUT} s") from None


def certificate_of(scope: Scope) -> bytes:
    """Return the verified certificate of a request's caller in DER, or b""."""
    certificate: bytes = scope.get("state", {}).get(_CERTIFICATE, b"")
    return certificate


class HttpServer:
    """Serves an ASGI application from its construction until `close`.

    Uses HTTPS if `tls` is given.

    Raises BindError, with `setting` in its message, and AddressError.
    """

    def __init__(
        self,
        bind: str,
        app: ASGIApp,
        name: str = "",
        setting: str = "http_addr",
        head_timeout: float = HEAD_TIMEOUT,
        tls: Tls | None = None,
    ) -> None:
        address = parse_address(bind)
        self._sock = bind_socket(address, socket.SOCK_STREAM, setting)
        self.address = Address(address.host, int(self._sock.getsockname()[1]))
        self.counters = Counters()
        complain = Complaints(f"{name} http", self.counters)
        self.budget = Budget(complain, unlimited=tls is not None and tls.mutual)

        async def within_budget(scope: Scope, receive: Receive, send: Send) -> None:
            """Call the application.

            Delays POST requests from addresses that exceed their budget, and charges the address for the processor time.
            """
            host = plain_ip(scope["client"][0]) if scope.get("client") else ""
            if scope["type"] != "http" or scope["method"] != "POST":
                await app(scope, receive, send)
                return
            if owed := self.budget.owed(host):
                await asyncio.sleep(owed)
            await metered(app(scope, receive, send), self.budget, host)

        class Protocol(_BoundedProtocol):
            pass

        Protocol.complain, Protocol.head_timeout = complain, head_timeout
        Protocol.limit, Protocol.unread = ConnectionLimit(allowed_connections(MAX_CONNECTIONS)), {}

        def handshake(**arguments: Any) -> asyncio.Protocol:
            """Create the protocol object of a TLS connection, as uvicorn requires."""
            assert tls is not None
            connections = arguments["server_state"].connections
            return _TlsHandshake(tls, connections, Protocol.limit, lambda: Protocol(**arguments), complain, head_timeout)

        config = _Config(
            within_budget,
            http=Protocol if tls is None else cast(Any, handshake),
            ws="none",
            loop="asyncio",
            lifespan="off",
            workers=1,  # otherwise uvicorn reads the application's WEB_CONCURRENCY
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=KEEP_ALIVE,
        )
        self._server = _Server(config)
        self._thread = NodeThread(self._run, f"{name}/http" if name else "http")
        self._thread.start()
        if not self._server.ready.wait(START_TIMEOUT):
            self.close()
            raise RuntimeError(f"the HTTP server on {self.address} did not start within {START_TIMEOUT} s; the machine may be overloaded")

    @property
    def port(self) -> int:
        return self.address.port

    def close(self, timeout: float = 3.0) -> None:
        """Stop accepting connections, and close all open ones.

        Running requests have one second to finish.
        """
        self._server.stop()
        self._thread.join(timeout)
        self._sock.close()

    def _run(self) -> None:
        self._server.run(sockets=[self._sock])
        if not self._server.should_exit:
            raise RuntimeError("the HTTP server ended unexpectedly")


async def _import_for_streams() -> None:
    """Stream an empty answer to nobody.

    Starlette's first stream imports parts of anyio. By then, a deploy may have replaced their files.
    """

    async def pieces() -> AsyncIterator[bytes]:
        yield b""

    messages: asyncio.Queue[Any] = asyncio.Queue()
    await StreamingResponse(pieces())({"type": "http"}, asyncio.Queue[Any]().get, messages.put)


class _Config(uvicorn.Config):
    def configure_logging(self) -> None:
        """Leave uvicorn's loggers alone, since the application's server may use them."""


class _Server(uvicorn.Server):
    """A server that stops without uvicorn's fixed waits, and without its log lines.

    A line such as "Started server process" would look like another worker of the application.
    """

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.ready = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = asyncio.Event()

    def stop(self) -> None:
        """Ask the server to stop. Any thread may call this."""
        self.should_exit = True
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._stopping.set)

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        self.config.load()
        self.lifespan = self.config.lifespan_class(self.config)
        await _import_for_streams()
        await self.startup(sockets)
        self.ready.set()
        await self.main_loop()
        await self.shutdown(sockets)

    async def main_loop(self) -> None:
        self._loop = asyncio.get_running_loop()
        while not await self.on_tick(0):  # tick 0 updates the Date header
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._stopping.wait()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        # asyncio leaks a connection that it has accepted but not set up when its server closes.
        for sock in sockets or ():
            asyncio.get_running_loop().remove_reader(sock)
        await asyncio.sleep(0)
        for server in self.servers:
            server.close()
        state, until = self.server_state, time.monotonic() + STOP_TIMEOUT
        while (
            state.connections or len(asyncio.all_tasks()) > 1
        ) and time.monotonic() < until:  # another task is a request or a new connection
            for connection in list(state.connections):
                connection.shutdown()  # closes it after its current request
            await asyncio.sleep(STOP_POLL)
        for task in state.tasks:
            task.cancel()
        for connection in list(state.connections):
            connection.evict()  # type: ignore[union-attr]  # this also closes connections whose client does not read
        await asyncio.sleep(0)  # give the event loop time to call `connection_lost`


class _BoundedProtocol(H11Protocol):
    """An HTTP connection.

    Limits the time to send the head of a request, and the time to read an answer.
    """

    complain: Complaints
    head_timeout: float
    limit: ConnectionLimit
    unread: dict[_BoundedProtocol, None]  # connections whose client has not read its whole answer, in the order in which they began to wait

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.logger, self.access_log = _WIRE_LOG, False
        self._head_timer: asyncio.TimerHandle | None = None
        self._unread_timer: asyncio.TimerHandle | None = None
        self._refused = False
        self._silent = True  # the client has not sent anything yet
        self._proven = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        peer = transport.get_extra_info("peername")
        entered, evicted = self.limit.add(self)
        if evicted is not None:
            self.complain("idle connections evicted", peer, f"the limit of {self.limit.most} connections is reached")
        if not entered:
            self.complain("connections refused", peer, f"{self.limit.most} are open")
            self._refused = True
            transport.abort()
            return
        super().connection_made(transport)
        if (session := transport.get_extra_info("ssl_object")) is not None:
            # uvicorn copies this state into the scope of each request.
            self.app_state = {**self.app_state, _CERTIFICATE: session.getpeercert(binary_form=True) or b""}
        self._start_head_timer(self.head_timeout)

    def evict(self) -> None:
        self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._refused:
            return
        self._silent = False
        if data[0] == TLS_RECORD and self.conn.their_state is h11.IDLE:
            self.complain(TLS_AT_PLAIN_PORT, self.client, "this port uses plain HTTP: set tls_enable on this node, or use http://")
            self.transport.close()
            return
        super().data_received(data)
        if self.conn.their_state is h11.IDLE:
            self._start_head_timer(self.head_timeout)
        elif self.conn.their_state is h11.SEND_BODY and self._answered:
            self._start_head_timer(LINGER)
        else:
            self._cancel_head_timer()
        if not self._proven and self.cycle is not None:  # a complete request head has arrived
            self._proven = True
            self.limit.prove(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_head_timer()
        self.resume_writing()
        self.limit.remove(self)
        if not self._refused:
            super().connection_lost(exc)

    def send_400_response(self, msg: str) -> None:
        self.complain("garbage", self.client, msg)
        super().send_400_response(msg)

    @property
    def _answered(self) -> bool:
        return self.cycle is None or self.cycle.response_complete

    # -- requests -------------------------------------------------------------------------------------------------------------

    def _start_head_timer(self, seconds: float) -> None:
        if self._head_timer is None:
            self._head_timer = self.loop.call_later(seconds, self._time_out)

    def _cancel_head_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _time_out(self) -> None:
        self._head_timer = None
        if self.conn.their_state is h11.IDLE and self._answered:
            if self._silent:  # browsers open spare connections
                self.complain.count("too slow")
            else:
                self.complain("too slow", self.client, f"no complete request head within {self.head_timeout} s")
            self.transport.close()
        elif self.conn.their_state is h11.SEND_BODY and self._answered:
            self.complain("bodies without an end", self.client, f"it was still sending its body {LINGER} s after the answer")
            self.transport.abort()

    # -- answers --------------------------------------------------------------------------------------------------------------

    def pause_writing(self) -> None:
        """Start the timeout for a client that does not read its answer.

        uvicorn calls this when the write buffer is full.
        """
        super().pause_writing()
        self.unread[self] = None
        while sum(one.transport.get_write_buffer_size() for one in self.unread) > UNREAD_BYTES:
            # Drop the client that has waited longest, because a client that reads waits only for moments.
            next(iter(self.unread))._drop_reader("the unread answers of all connections exceed the limit")
        if self in self.unread and self._unread_timer is None:
            self._unread_timer = self.loop.call_later(
                UNREAD_TIMEOUT, self._drop_reader, f"it has not read its answer within {UNREAD_TIMEOUT} s"
            )

    def resume_writing(self) -> None:
        self.unread.pop(self, None)
        if self._unread_timer is not None:
            self._unread_timer.cancel()
            self._unread_timer = None
        super().resume_writing()

    def _drop_reader(self, why: str) -> None:
        self.unread.pop(self, None)
        self.complain("answers unread", self.client, why)
        self.transport.abort()


class _TlsHandshake(asyncio.Protocol):
    """A connection during its TLS handshake.

    It already counts towards the server's limit.

    We don't use asyncio's TLS server, because it cannot replace its certificate, and does not report failed handshakes.

    Args:
        connections: The open connections of the server.
        serve: Creates the HTTP protocol after the handshake.
    """

    def __init__(
        self,
        tls: Tls,
        connections: set[Any],
        limit: ConnectionLimit,
        serve: Callable[[], asyncio.Protocol],
        complain: Complaints,
        timeout: float,
    ) -> None:
        self._tls, self._connections, self._limit, self._serve, self._complain = tls, connections, limit, serve, complain
        self._timeout = min(timeout, HANDSHAKE_TIMEOUT)
        self._raw: asyncio.Transport
        self._task: asyncio.Task[None] | None = None
        self._early: list[bytes] = []  # data that arrived together with the end of the handshake
        self._over: list[Exception | None] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        raw = cast(asyncio.Transport, transport)
        self._raw = raw
        if not self._limit.add(self)[0]:
            self._complain("connections refused", _peer(raw), f"{self._limit.most} are open")
            raw.abort()
            return
        self._connections.add(self)
        self._task = asyncio.get_running_loop().create_task(self._upgrade(raw))

    def evict(self) -> None:
        self._raw.abort()

    def shutdown(self) -> None:
        """Cancel the handshake, because the server is stopping. uvicorn calls this."""
        if self._task is not None:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        self._early.append(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._over.append(exc)

    async def _upgrade(self, raw: asyncio.Transport) -> None:
        peer = _peer(raw)
        try:
            transport = await asyncio.get_running_loop().start_tls(
                raw,
                self,
                self._tls.server(),
                server_side=True,
                ssl_handshake_timeout=self._timeout,
                ssl_shutdown_timeout=TLS_SHUTDOWN_TIMEOUT,
            )
        except (OSError, EOFError) as error:
            failure = self._tls.explain(TimeoutError() if "handshake is taking longer" in str(error) else error)
            self._complain.tls(failure, peer)
            return
        finally:
            self._connections.discard(self)
            self._limit.remove(self)
        if transport is None or self._over:
            self._complain.count(f"TLS: {BROKEN_OFF}")
            return
        protocol = self._serve()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        for data in self._early:
            protocol.data_received(data)


def _peer(transport: asyncio.Transport) -> str:
    name = transport.get_extra_info("peername")
    return peer_text(name) if name else "a disconnected client"

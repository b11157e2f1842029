"""A gRPC server whose methods receive and return bytes (protobuf or JSON).

Three thread pools keep one kind of call from blocking another. *Control* runs short calls such as health checks. *Work* runs calls that
wait for the cluster or a handler. *Streams* has a thread for each open stream, up to a limit beyond which the server refuses new ones.
A call occupies a thread as soon as its headers arrive. Its request may never follow, so we limit the number of such calls too.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, Literal, NamedTuple, NoReturn

import grpc

from coterie.transport.addresses import Address, host_of, parse_address
from coterie.transport.budget import Budget, Meter
from coterie.transport.connection_limit import ConnectionLimit, allowed_connections
from coterie.transport.errors import BindError
from coterie.transport.limits import LOG, Complaints, Counters
from coterie.transport.listener import bind_socket
from coterie.transport.tls import HANDSHAKE_TIMEOUT, Tls, TlsState
from coterie.transport.tokens import Role

MAX_MESSAGE: Final = 32 << 20
CONTROL_THREADS: Final = 8
WORK_THREADS: Final = 32
HALF_CALLS: Final = 32  # calls that may wait for their request, for each thread pool
CLIENT_STREAMS: Final = 256
NODE_STREAMS: Final = 128
STREAMS_PER_NODE: Final = 16  # enough for a change of leader, and for lost connections that this node has not noticed yet
SPARE_STREAM_THREADS: Final = 8  # threads that refuse streams above the limit
# Calls that may wait until their address is within its budget. Less than HALF_CALLS, because all of them may continue at once.
WAITING: Final = 16
LONGEST_WAIT: Final = 5.0  # maximum seconds that such a call waits
# Bytes. Control methods always answer requests up to this size. Otherwise, a flood of requests could make the node look dead to probes.
MAX_QUESTION: Final = 4 << 10
MAX_CALLS: Final = 2048
MAX_METADATA: Final = 16 << 10  # bytes of a call's headers
MAX_STREAMS_A_CONNECTION: Final = 1024
MAX_CONNECTIONS: Final = 1024
OPTIONS: Final = (
    ("grpc.so_reuseport", 0),  # otherwise a second server could bind the same port and receive half of the calls
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    ("grpc.max_metadata_size", MAX_METADATA),
    ("grpc.absolute_max_metadata_size", 2 * MAX_METADATA),
    ("grpc.max_concurrent_streams", MAX_STREAMS_A_CONNECTION),
    ("grpc.max_connection_idle_ms", 300_000),  # applies only to connections without an open call
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    # Our clients send a ping every 10 s. By default, gRPC's server would close such connections with `too_many_pings`.
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 5_000),
    ("grpc.http2.max_ping_strikes", 0),
    # For TLS and the first HTTP/2 frames. gRPC's default is two minutes.
    ("grpc.server_handshake_timeout_ms", int(2 * HANDSHAKE_TIMEOUT * 1000)),
)

Kind = Literal["control", "work", "client_stream", "server_stream", "bidi"]


class Method(NamedTuple):
    """A method of a gRPC service.

    The signature of `serve` depends on `kind`:

        "control", "work": (bytes, Call) -> bytes
        "client_stream": (Iterator[bytes], Call) -> bytes
        "server_stream": (bytes, Call) -> Iterator[bytes]
        "bidi": (Iterator[bytes], Call) -> Iterator[bytes]
    """

    kind: Kind
    serve: Callable[[Any, Call], Any]
    between_nodes: bool = False  # whether nodes open this stream to each other; some streams are reserved for nodes
    role: Role | None = None  # the lowest role that may call the method; `management.access` checks it


class CallRefused(Exception):
    """A method raises this to end its call with a status.

    Attributes:
        code: The name of a `grpc.StatusCode`.
        trailing: Trailing metadata to send.
    """

    def __init__(self, code: str, text: str, trailing: tuple[tuple[str, str | bytes], ...] = ()) -> None:
        super().__init__(text)
        self.code, self.text, self.trailing = code, text, trailing


class Call:
    """A call, as its method sees it.

    When the call is over, the method must stop waiting and return. Otherwise, it delays the shutdown of the server.
    """

    __slots__ = ("_context", "metadata", "peer", "role")

    def __init__(self, context: grpc.ServicerContext) -> None:
        self._context = context
        self.peer: str = context.peer()
        self.role = Role.NODE  # the default if no roles are checked
        self.metadata: dict[str, Any] = {str(key): value for key, value in context.invocation_metadata()}

    @property
    def certificate(self) -> bytes:
        """The caller's verified certificate in DER, or b"" if it has none."""
        found: Any = self._context.auth_context().get("x509_pem_cert")
        return ssl.PEM_cert_to_DER_cert(found[0].decode()) if found else b""

    def remaining(self) -> float | None:
        """Return the seconds until the call's deadline, or None if there is no deadline."""
        return self._context.time_remaining()

    @property
    def over(self) -> bool:
        return not self._context.is_active()

    def on_end(self, callback: Callable[[], Any]) -> None:
        """Call `callback()` when the call is over, for any reason.

        Calls it immediately if the call is already over.
        """
        if not self._context.add_callback(callback):
            callback()

    def wait(self, on_done: Callable[[Callable[[], Any]], Any], timeout: float | None) -> None:
        """Block until there is a result, the call ends, or `timeout` seconds pass.

        Args:
            on_done: Receives the callback that reports the result.
        """
        woken = threading.Event()
        on_done(woken.set)
        self.on_end(woken.set)
        woken.wait(timeout)

    def accept(self) -> None:
        """Send the stream's headers now, not with the first message.

        They tell the client that the stream is open.
        """
        self._context.send_initial_metadata(())

    def add_trailing(self, trailing: tuple[tuple[str, str | bytes], ...]) -> None:
        self._context.set_trailing_metadata(trailing)


class _HalfCall:
    """A call that waits for its request, as `ConnectionLimit` needs it."""

    __slots__ = ("_context",)

    def __init__(self, context: grpc.ServicerContext) -> None:
        self._context = context

    def evict(self) -> None:
        self._context.cancel()  # type: ignore[no-untyped-call]


class StreamLimits:
    """Limits the number of open streams of a server.

    Some streams are reserved for nodes.

    Args:
        clients: Maximum number of streams for clients.
        nodes: Maximum number of additional streams for nodes. An address gets `STREAMS_PER_NODE` for each member that gossip knows there.
        per_host: Maximum number of streams for clients at one address. None means that there is no such limit.
    """

    def __init__(self, clients: int = CLIENT_STREAMS, nodes: int = NODE_STREAMS, per_host: int | None = None) -> None:
        self.clients, self.nodes = clients, nodes
        self._per_host = clients if per_host is None else per_host
        self.members: Mapping[str, int] = {}  # {host: number of members there}; any thread may replace the mapping
        self._lock = threading.Lock()
        self._client_hosts: Counter[str] = Counter()  # {host: number of open streams}
        self._node_hosts: Counter[str] = Counter()

    def reserve(self, peer: str, between_nodes: bool) -> tuple[Callable[[], None] | None, str]:
        """Reserve a stream for `peer` (in gRPC's notation).

        Returns a function that releases it, or None and the reason for the refusal.
        """
        host = host_of(peer)
        members = self.members.get(host, 0) if between_nodes else 0
        with self._lock:
            if self._node_hosts[host] < members * STREAMS_PER_NODE and self._node_hosts.total() < self.nodes:
                return self._add(self._node_hosts, host), ""
            if self._client_hosts.total() >= self.clients:
                return None, f"{self.clients} streams are open, which is the limit"
            if self._client_hosts[host] >= self._per_host:
                return None, f"{self._per_host} streams are open from {host}, which is the limit for one address"
            return self._add(self._client_hosts, host), ""

    def _add(self, hosts: Counter[str], host: str) -> Callable[[], None]:
        hosts[host] += 1

        def release() -> None:
            with self._lock:
                hosts[host] -= 1
                if not hosts[host]:
                    del hosts[host]

        return release


class GrpcServer:
    """Serves gRPC methods from its construction until `stop`.

    Args:
        bind: The address to listen on.
        services: {name of the service: {name of the method: Method}}

    Raises:
        BindError, AddressError.
    """

    def __init__(
        self,
        bind: str,
        services: Mapping[str, Mapping[str, Method]],
        name: str = "",
        setting: str = "grpc_addr",
        stream_limits: StreamLimits | None = None,
        work_threads: int = WORK_THREADS,
        tls: Tls | None = None,
    ) -> None:
        self.counters = Counters()  # does not include failed TLS handshakes, because gRPC's core does not report them
        self._tls = tls
        self._name = name
        self._complain = Complaints(f"{name} grpc", self.counters)
        self.budget = Budget(self._complain, unlimited=tls is not None and tls.mutual)
        self._waiting = threading.BoundedSemaphore(WAITING)
        self._stream_limits = stream_limits or StreamLimits()
        streams = self._stream_limits.clients + self._stream_limits.nodes + SPARE_STREAM_THREADS
        prefix = f"{name}/" if name else ""
        self._control = ThreadPoolExecutor(CONTROL_THREADS + HALF_CALLS + WAITING, thread_name_prefix=f"{prefix}grpc-control")
        self._work = ThreadPoolExecutor(work_threads + HALF_CALLS + WAITING, thread_name_prefix=f"{prefix}grpc-work")
        self._streams = ThreadPoolExecutor(streams, thread_name_prefix=f"{prefix}grpc-stream")
        # No grace period, so that we never refuse a new call. A real client's request follows its headers long before an eviction.
        self._half_calls = {kind: ConnectionLimit(HALF_CALLS, grace=0.0) for kind in ("control", "work", "server_stream")}
        options = (*OPTIONS, ("grpc.max_allowed_incoming_connections", allowed_connections(MAX_CONNECTIONS)))
        self._server = grpc.server(self._work, options=options, maximum_concurrent_rpcs=MAX_CALLS)
        for service, methods in services.items():
            handlers = {method: self._handler(spec) for method, spec in methods.items()}
            self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
        try:
            self.address = self._bind(parse_address(bind), setting)
        except BaseException:
            self._shut_pools()
            raise
        self._server.start()

    @property
    def port(self) -> int:
        return self.address.port

    def stop(self, grace: float = 0.5, timeout: float = 1.5) -> None:
        """Refuse new calls, and cancel open calls after `grace` seconds.

        Returns after at most `timeout` seconds.
        """
        self._server.stop(grace).wait(timeout)
        self._shut_pools()

    def _shut_pools(self) -> None:
        for pool in (self._control, self._work, self._streams):
            pool.shutdown(wait=False, cancel_futures=True)

    def _bind(self, address: Address, setting: str) -> Address:
        target = str(Address(address.host or "0.0.0.0", address.port))
        if address.port:  # first try the port with a socket, because gRPC's core would write a failure to standard error
            bind_socket(address, socket.SOCK_STREAM, setting).close()
        try:
            port = (
                self._server.add_insecure_port(target)
                if self._tls is None
                else self._server.add_secure_port(target, credentials(self._tls))
            )
        except RuntimeError as error:
            bind_socket(address, socket.SOCK_STREAM, setting).close()  # raises a BindError with the reason
            raise BindError(f"{setting} {str(address)!r} cannot be bound: {error}; bind another address") from error
        if port == 0:
            bind_socket(address, socket.SOCK_STREAM, setting).close()
            raise BindError(f"{setting} {str(address)!r} cannot be bound; bind another address")
        return Address(address.host, port)

    # -- methods --------------------------------------------------------------------------------------------------------------

    def _handler(self, method: Method) -> grpc.RpcMethodHandler[Any, Any]:
        match method.kind:
            case "control" | "work":
                pool, serve = self._control if method.kind == "control" else self._work, self._unary(method)
            case "client_stream":
                pool, serve = self._streams, self._client_stream(method)
            case "server_stream" | "bidi":
                pool, serve = self._streams, self._server_stream(method)
        serve.experimental_thread_pool = pool  # type: ignore[attr-defined]  # grpcio reads this attribute
        one_reply = method.kind not in ("server_stream", "bidi")
        return (grpc.stream_unary_rpc_method_handler if one_reply else grpc.stream_stream_rpc_method_handler)(serve)

    def _request(self, method: Method, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        """Return the only request of a call.

        Aborts the call if the client sends none. Raises grpc.RpcError if the call ends before its request arrives.
        """
        limit, call = self._half_calls[method.kind], _HalfCall(context)
        _, evicted = limit.add(call)
        if evicted is not None:
            self._complain("calls without a request evicted", context.peer(), f"the limit of {limit.most} such calls is reached")
        try:
            return next(requests)
        except StopIteration:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call ended without a request")
        finally:
            limit.remove(call)

    def _unary(self, method: Method) -> Callable[[Iterator[bytes], grpc.ServicerContext], Any]:
        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            host = host_of(context.peer())
            if method.kind == "work":
                self._await_budget(host, context)
            meter = Meter(self.budget, host)
            try:
                request = self._request(method, requests, context)
                if method.kind == "control" and len(request) > MAX_QUESTION:
                    self._await_budget(host, context)
                return self._served(method, request, context)
            finally:
                meter.settle()

        return serve

    def _await_budget(self, host: str, context: grpc.ServicerContext) -> None:
        """Wait until an address is within its budget.

        Aborts the call if that would take too long, or if too many calls are already waiting.
        """
        owed = self.budget.owed(host)
        if not owed:
            return
        if owed > LONGEST_WAIT or not self._waiting.acquire(blocking=False):
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"{host} uses more than its share of the processor; send fewer requests")
        try:
            over = threading.Event()
            if context.add_callback(over.set):
                over.wait(owed)
        finally:
            self._waiting.release()

    def _served(self, method: Method, request: Any, context: grpc.ServicerContext) -> Any:
        try:
            return method.serve(request, Call(context))
        except Exception as error:  # noqa: BLE001 - sent to the caller, counted and logged
            self._abort(context, error)

    def _client_stream(self, method: Method) -> Callable[[Iterator[bytes], grpc.ServicerContext], Any]:
        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            release = self._reserve_stream(method, context)
            try:
                return self._served(method, self._until_over(requests, context), context)
            finally:
                release()

        return serve

    def _server_stream(self, method: Method) -> Callable[[Iterator[bytes], grpc.ServicerContext], Iterator[bytes]]:
        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            release = self._reserve_stream(method, context)
            try:
                request = self._until_over(requests, context) if method.kind == "bidi" else self._request(method, requests, context)
                try:
                    yield from method.serve(request, Call(context))
                except Exception as error:  # noqa: BLE001 - sent to the caller, counted and logged
                    self._abort(context, error)
            finally:
                release()

        return serve

    def _until_over(self, requests: Iterable[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Yield the requests of a stream.

        Returns without an exception if the call is cancelled or the connection is lost.
        """
        iterator = iter(requests)
        meter = Meter(self.budget, host_of(context.peer()))
        while True:
            try:
                request = next(iterator)
            except StopIteration, grpc.RpcError:
                return
            yield request
            meter.read(len(request))

    def _reserve_stream(self, method: Method, context: grpc.ServicerContext) -> Callable[[], None]:
        release, refusal = self._stream_limits.reserve(context.peer(), method.between_nodes)
        if release is None:
            self._complain("streams refused", context.peer(), refusal)
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"{refusal}; try again later")
        return release

    def _abort(self, context: grpc.ServicerContext, error: Exception) -> NoReturn:
        if isinstance(error, CallRefused):
            context.set_trailing_metadata(error.trailing)
            context.abort(grpc.StatusCode[error.code], error.text)
        if context.is_active():
            self.counters.add("methods failed")
            LOG.error("%s: a gRPC method failed", self._name, exc_info=error)
        context.abort(grpc.StatusCode.INTERNAL, f"{type(error).__name__}: {error}")


def credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return server credentials that always use the latest certificates of `tls`.

    gRPC's core calls `fetch` for each handshake.
    """
    given = [tls.state]

    def fetch() -> grpc.ServerCertificateConfiguration | None:
        """Return the new certificates, or None if they have not changed."""
        state = tls.state
        if state is given[0]:
            return None
        given[0] = state
        return _certificates(state)

    fetcher: Any = fetch  # the type stub does not allow None
    return grpc.dynamic_ssl_server_credentials(_certificates(given[0]), fetcher, require_client_authentication=tls.mutual)


def _certificates(state: TlsState) -> grpc.ServerCertificateConfiguration:
    files = state.files
    return grpc.ssl_server_certificate_configuration([(files.key, files.chain)], files.ca or None)

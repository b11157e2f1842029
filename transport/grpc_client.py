"""Makes non-blocking calls and opens streams to other nodes over gRPC.

We cache one channel for each peer. gRPC cannot change the certificates of a channel, so when they change, the next call opens a new
channel. The old channel closes when its last call has ended. If certificates contain node ids, a channel accepts only the node that
`NodeAddress` names.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import attrs
import grpc
import grpc._channel  # grpcio imports these two with its first channel, when a deploy may have replaced their files
import grpc.experimental

from coterie.transport.addresses import host_of, node_at, parse_address
from coterie.transport.certificate_ids import is_dns_name
from coterie.transport.errors import AddressError
from coterie.transport.grpc_server import MAX_MESSAGE
from coterie.transport.limits import LOG
from coterie.transport.local_users import server_refusal
from coterie.transport.tls import Tls, TlsState
from coterie.transport.tls_tunnel import TlsTunnel

IDLE_AFTER: Final = 300.0
MAX_RECONNECT_DELAY: Final = 1_000  # milliseconds; gRPC's own back-off grows to two minutes, which is too long when a peer restarts
NEW_CHANNEL_AFTER: Final = 2.0  # seconds after a failure to connect to a host name
JOIN_TIMEOUT: Final = 2.0
STREAM_BACKLOG: Final = 64 << 20
OPTIONS: Final = (
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", MAX_RECONNECT_DELAY),
    ("grpc.max_reconnect_backoff_ms", MAX_RECONNECT_DELAY),
    ("grpc.dns_min_time_between_resolutions_ms", MAX_RECONNECT_DELAY),  # by default, a moved host is found only after 30 s
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 2_000),  # gRPC also closes the connection if TCP acknowledgements take longer
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_retries", 0),  # with retries, we could not tell whether the request was sent, see `CallResult.sent`
    ("grpc.enable_http_proxy", 0),  # the cluster's connections must not use a web proxy
    ("grpc.use_local_subchannel_pool", 1),
)
_NOWHERE: Final = "unix:/dev/null"  # Calls and streams to this target fail like those to a stopped node.
_UNUSABLE_ADDRESS: Final = (AddressError, OSError)
_NOT_RESOLVED: Final = ("errors resolving", "DNS resolution failed", "empty address list")  # how gRPC's resolvers begin their errors
_NEVER_CONNECTED: Final = ("failed to connect to all addresses", *_NOT_RESOLVED)

Metadata = tuple[tuple[str, str | bytes], ...]


class CallResult(NamedTuple):
    """The result of a call.

    Attributes:
        body: The reply, or None if the call failed.
        code: The name of a `grpc.StatusCode`.
        text: The details of the status.
        trailing: The trailing metadata from the server.
        sent: False only if the request cannot have reached the server. After a timeout or a lost connection, the server may have carried it
            out.
    """

    body: bytes | None
    code: str
    text: str
    trailing: dict[str, Any]
    sent: bool


class ChannelObserver(Protocol):
    """Counts a pool's channels for the metrics. Any thread may call the methods."""

    def dialled(self) -> None: ...
    def reused(self) -> None: ...
    def evicted(self) -> None: ...
    def active(self, channels: int) -> None: ...


@attrs.define(eq=False)
class _Channel:
    channel: grpc.Channel
    last_used: float
    state: TlsState | None = None
    tunnel: TlsTunnel | None = None
    retired: bool = False  # another channel has replaced this channel, which closes after its last call
    in_use: int = 0
    named: bool = False  # whether the address has a host name
    expires: float = math.inf  # when a new channel replaces this one
    refusal: str = ""  # If the address must not be dialled, this says why, and the channel leads to `_NOWHERE`.

    def close(self) -> None:
        self.channel.close()
        if self.tunnel is not None:
            self.tunnel.close()


class ChannelPool:
    """The channels to other nodes.

    In all methods, `address` is the host:port of a node's gRPC server. Any thread may call the methods.

    With `owner_only`, calls to other users of this machine fail. gRPC doesn't show its sockets, so each call first checks who listens.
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
        self._retired: set[_Channel] = set()
        self._name = f"{name}/grpc-client" if name else "grpc-client"
        self._observer = observer
        self._idle_after = idle_after
        self._clock = clock
        self._lock = threading.Lock()
        self._channels: dict[tuple[str, str], _Channel] = {}  # {(address, id of the node that must answer, or "" for any node): channel}
        self._streams: set[ClientStream] = set()
        self._closed = False

    def call(
        self, address: str, method: str, request: bytes, timeout: float, on_done: Callable[[CallResult], None], metadata: Metadata = ()
    ) -> None:
        """Make a unary call.

        `on_done` is called exactly once with the Answer, usually in another thread, and must not block.
        """
        try:
            entry = self._take(address)
        except _UNUSABLE_ADDRESS as error:
            on_done(CallResult(None, "UNAVAILABLE", f"{address}: {error}", {}, sent=False))
            return
        if entry is None:
            on_done(CallResult(None, "CANCELLED", "this node is stopping", {}, sent=False))
            return
        try:
            call = entry.channel.unary_unary(method).future(request, timeout=timeout, metadata=metadata)  # type: ignore[call-arg]
        except ValueError as error:  # another thread has just closed the channel
            self._give_back(entry)
            on_done(CallResult(None, "CANCELLED", str(error), {}, sent=False))
            return

        def finished(done: Any) -> None:
            self._give_back(entry)
            self._ended(entry, on_done, _answer(done, unary=True))

        call.add_done_callback(finished)

    def stream(
        self,
        address: str,
        method: str,
        on_message: Callable[[bytes], None],
        on_closed: Callable[[CallResult], None],
        first: bytes | None = None,
        metadata: Metadata = (),
    ) -> ClientStream | None:
        """Open a stream.

        Returns None if the pool is closed, or if the address cannot be used.

        This also works for methods that stream in only one direction.

        Args:
            on_message: Called with each message, in the thread of the stream.
            on_closed: Called once after the last message, but not if `close` ended the stream.
            first: The first message to send, or None.
        """
        try:
            entry = self._take(address)
        except _UNUSABLE_ADDRESS as error:
            LOG.warning("%s: no stream to %s: %s", self._name, address, error)
            return None
        if entry is None:
            return None
        stream = ClientStream(self._name, on_message, partial(self._ended, entry, on_closed), lambda: self._stream_ended(entry, stream))
        if first is not None:
            stream.send(first)
        with self._lock:
            self._streams.add(stream)
        try:
            stream.start(entry.channel.stream_stream(method), metadata)  # type: ignore[call-arg]  # without serializers, messages are bytes
        except ValueError:
            self._stream_ended(entry, stream)
            return None
        return stream

    def evict_idle(self) -> None:
        """Close the channels that have not been used for `idle_after` seconds.

        Must be called regularly.
        """
        now = self._clock()
        with self._lock:
            idle = {key: entry for key, entry in self._channels.items() if not entry.in_use and now - entry.last_used >= self._idle_after}
            for key in idle:  # remove all of them before any is closed, which takes a while, so that no new call uses them
                del self._channels[key]
        for entry in idle.values():
            entry.close()
            if self._observer is not None:
                self._observer.evicted()
                self._observer.active(len(self._channels))

    def close(self) -> None:
        """Close all channels. Open calls end with the status CANCELLED."""
        with self._lock:
            self._closed = True
            channels, self._channels = [*self._channels.values(), *self._retired], {}
            streams = list(self._streams)
        for stream in streams:
            stream.close()
        for entry in channels:
            entry.close()
        for stream in streams:
            stream.join(JOIN_TIMEOUT)
        if self._observer is not None:
            self._observer.active(0)

    def _take(self, address: str) -> _Channel | None:
        """Return the channel to an address.

        Opens a new channel if necessary. Returns None if the pool is closed. Raises AddressError, OSError.
        """
        key = address, node_at(address)
        refusal = server_refusal(parse_address(address)) if self._owner_only else ""
        with self._lock:
            if self._closed:
                return None
            entry = self._channels.get(key)
            outdated = entry if entry is not None and (entry.refusal != refusal or self._is_outdated(entry)) else None
            if outdated is not None:
                outdated.retired = True
                self._retired.add(outdated)
                entry = None
            fresh = entry is None
            if entry is None:
                entry = self._channels[key] = self._refuse(refusal) if refusal else self._open(*key)
                entry.named = _is_name(host_of(address))
            entry.in_use += 1
            active = len(self._channels)
        if outdated is not None:
            self._close_retired(outdated)
        if self._observer is not None:
            if fresh:
                self._observer.dialled()
                self._observer.active(active)
            else:
                self._observer.reused()
        return entry

    def _is_outdated(self, entry: _Channel) -> bool:
        return (self._tls is not None and entry.state is not self._tls.state) or self._clock() >= entry.expires

    def _ended(self, entry: _Channel, report: Callable[[CallResult], None], answer: CallResult) -> None:
        """Report the end of a call, and replace its channel soon if a host name failed.

        The name of a stopped container has no address. gRPC then waits up to two minutes before it looks again, and has no option for that.
        """
        if entry.refusal:
            answer = answer._replace(text=entry.refusal)
        elif not answer.sent and self._owner_only:  # gRPC now reconnects in the background, to whoever listens then.
            entry.expires = -math.inf
        elif not answer.sent and entry.named:
            entry.expires = min(entry.expires, self._clock() + NEW_CHANNEL_AFTER)
        elif answer.code == "OK" and not self._owner_only:
            entry.expires = math.inf
        if not answer.sent and self._tls is not None and (remedy := self._tls.explain_grpc(answer.text)):
            answer = answer._replace(text=remedy)
        report(answer)

    def _refuse(self, refusal: str) -> _Channel:
        return _Channel(
            grpc.insecure_channel(_NOWHERE, options=OPTIONS), self._clock(), self._tls.state if self._tls else None, refusal=refusal
        )

    def _open(self, address: str, node_id: str) -> _Channel:
        if self._tls is None:
            return _Channel(grpc.insecure_channel(address, options=OPTIONS), self._clock())
        state = self._tls.state
        by_id = self._tls.verifies_ids and not self._tls.settings.skip_verify
        if by_id and not node_id:
            raise AddressError(f"cannot verify the certificate at {address!r}, because the id of its node is unknown")
        if self._tls.settings.skip_verify or (by_id and not is_dns_name(node_id)):
            tunnel = TlsTunnel(address, self._tls, self._name, node_id)
            return _Channel(grpc.insecure_channel(tunnel.target, options=OPTIONS), self._clock(), state, tunnel)
        files = state.files
        credentials = grpc.ssl_channel_credentials(files.ca or None, files.key or None, files.chain or None)
        name = node_id if by_id else self._tls.settings.server_name
        options = (*OPTIONS, ("grpc.ssl_target_name_override", name)) if name else OPTIONS
        return _Channel(grpc.secure_channel(address, credentials, options), self._clock(), state)

    def _give_back(self, entry: _Channel) -> None:
        with self._lock:
            entry.in_use -= 1
            entry.last_used = self._clock()
        if entry.retired:
            self._close_retired(entry)

    def _close_retired(self, entry: _Channel) -> None:
        with self._lock:
            unused = not entry.in_use and entry in self._retired
            if unused:
                self._retired.discard(entry)
        if unused:
            # Closing a channel waits for the thread of the call that has just ended. We are in that thread, so close it in another one.
            threading.Thread(target=entry.close, name=f"{self._name}-close", daemon=True).start()

    def _stream_ended(self, entry: _Channel, stream: ClientStream) -> None:
        with self._lock:
            self._streams.discard(stream)
        self._give_back(entry)


class ClientStream:
    """An open stream.

    `send` never blocks. The stream has a thread, which calls `on_message`.
    """

    def __init__(
        self, name: str, on_message: Callable[[bytes], None], on_closed: Callable[[CallResult], None], on_ended: Callable[[], None]
    ) -> None:
        self._name = name
        self._on_message = on_message
        self._on_closed = on_closed
        self._on_ended = on_ended
        self._outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._queued = 0
        self._closed = False
        self._call: Any = None
        self._thread: threading.Thread | None = None

    def start(self, method: Any, metadata: Metadata) -> None:
        self._call = method(self._requests(), metadata=metadata)
        self._thread = threading.Thread(target=self._read, name=self._name, daemon=True)
        self._thread.start()

    def send(self, message: bytes) -> bool:
        """Queue a message. Returns False if the stream is closed.

        If the peer does not read, and more than `STREAM_BACKLOG` bytes are queued, closes the stream and returns False.
        """
        with self._lock:
            if self._closed:
                return False
            self._queued += len(message)
            overflow = self._queued > STREAM_BACKLOG
            if not overflow:
                self._outgoing.put(message)
        if overflow:
            self._call.cancel()
        return not overflow

    def finish(self) -> None:
        """Tell the peer that we send no further messages.

        We still receive the peer's messages.
        """
        self._outgoing.put(None)

    def close(self) -> None:
        """End the stream immediately.

        Does not wait for its thread, and does not call `on_closed`. Callbacks of the stream may call this.
        """
        with self._lock:
            was, self._closed = self._closed, True
        self._outgoing.put(None)
        if not was and self._call is not None:
            self._call.cancel()

    def join(self, timeout: float) -> None:
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(timeout)

    def _requests(self) -> Iterator[bytes]:
        while (message := self._outgoing.get()) is not None:
            with self._lock:
                self._queued -= len(message)
            yield message

    def _read(self) -> None:
        try:
            with contextlib.suppress(grpc.RpcError):  # `_answer` reads the reason from the call
                for message in self._call:
                    self._on_message(message)
        finally:
            self._call.cancel()
            with self._lock:
                was_closed, self._closed = self._closed, True
            self._outgoing.put(None)
            self._on_ended()
            if not was_closed:
                self._on_closed(_answer(self._call, unary=False))


def _is_name(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def _answer(done: Any, unary: bool) -> CallResult:
    code = done.code()
    name = code.name if code is not None else "UNKNOWN"
    text = done.details() or ""
    trailing = {str(key): value for key, value in done.trailing_metadata() or ()}
    if name == "OK":
        return CallResult(done.result() if unary else None, name, text, trailing, sent=True)
    never_connected = name == "UNAVAILABLE" and text.startswith(_NEVER_CONNECTED)
    return CallResult(None, name, text, trailing, sent=not never_connected)

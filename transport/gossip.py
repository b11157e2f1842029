"""The gossip transport, compatible with hashicorp/memberlist.

It uses UDP packets and TCP streams on one port. One thread receives all packets, and each incoming stream has its own thread. A stream
contains one request and one answer, and both must arrive before one deadline. `connection_limit` limits the number of streams, and `budget`
limits the processor time that each address can use.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coterie.proto.errors import Stranger, WireError
from coterie.proto.gossip_codec import decode_packet, encode_packet
from coterie.proto.gossip_messages import Ack, Err, Message, Ping, PushPull, StreamMessage
from coterie.proto.gossip_security import Security
from coterie.proto.gossip_stream import StreamDecoder, encode_stream
from coterie.transport.addresses import Address, advertised, format_address, host_of, parse_address, plain_ip, resolve
from coterie.transport.background import NodeThread
from coterie.transport.budget import Budget, Meter
from coterie.transport.connection_limit import Accepted, ConnectionThreads, allowed_connections
from coterie.transport.errors import BindError, OtherUser, StreamError
from coterie.transport.limits import LOG, Complaints, Counters, seconds_left
from coterie.transport.listener import Listener, bind_socket
from coterie.transport.local_users import admits
from coterie.transport.stream import dial, tune

STREAM_TIMEOUT: Final = 10.0
MAX_STREAMS: Final = 128
DATAGRAM_BYTES: Final = 64 << 10
RECEIVE_BUFFER: Final = 2 << 20
READ_BYTES: Final = 64 << 10
LEAVING: Final = 32  # evicted streams whose threads have not ended yet
FREE_PORT_ATTEMPTS: Final = 32
# After we answer a stream with an error, we read its rest within these limits. Otherwise, a TCP reset could discard the answer.
LINGER: Final = 0.5  # seconds
LINGER_BYTES: Final = 4 << 20

OnPacket = Callable[[tuple[Message, ...], tuple[str, ...], tuple[str, int]], None]
OnStream = Callable[[StreamMessage, tuple[str, int]], StreamMessage | None]
OnPushPull = Callable[[PushPull, tuple[str, int]], None]


class GossipTransport:
    """Sends and receives gossip over UDP and TCP, on the same port.

    The callbacks must not block. `source` is (ip, port).

    Args:
        bind: The `host:port` to bind. If the port is 0, the transport chooses a port that is free for both UDP and TCP.
        advertise: The `host:port` at which other nodes reach this node. "" means the bound address.
        security: The label and the encryption keys. None means no label and no encryption.
        on_packet(messages, errors, source): Called for each datagram. `errors` describes the parts that could not be decoded.
        on_stream(message, source): Called for each request on a stream. Returns the answer, or None for no answer. The answer to a
            PushPull is this node's state.
        on_push_pull(message, source): Called with the other node's state, to merge it. As in Go nodes, we call it after sending the answer.
        owner_only: Whether to refuse streams from and to the other users of this machine. Datagrams have no user.

    Raises:
        AddressError, BindError.
    """

    def __init__(
        self,
        bind: str,
        advertise: str,
        security: Security | None,
        on_packet: OnPacket,
        on_stream: OnStream,
        on_push_pull: OnPushPull,
        *,
        name: str = "gossip",
        stream_timeout: float = STREAM_TIMEOUT,
        max_streams: int = MAX_STREAMS,
        owner_only: bool = False,
    ) -> None:
        self._owner_only = owner_only
        self._security = security
        self._on_packet = on_packet
        self._on_stream = on_stream
        self._on_push_pull = on_push_pull
        self._name = name
        self._stream_timeout = stream_timeout
        self._counts = Counters()
        self._complain = Complaints(f"{name}/gossip", self._counts)
        self._limit = ConnectionThreads(allowed_connections(max_streams), LEAVING, "streams", self._counts, self._complain)
        self.budget = Budget(self._complain)
        # We don't charge encrypted packets. Otherwise, an attacker could replay one from a member's address and use up its budget.
        self._charges_packets = security is None or not security.encrypts
        self._closing = threading.Event()
        address = parse_address(bind)
        tcp, self._udp = _bind_both(address)
        self.port: int = tcp.getsockname()[1]
        try:
            self.ip, self.advertised_port = resolve(advertised(address, self.port, advertise))
        except ValueError:
            tcp.close()
            self._udp.close()
            raise
        with contextlib.suppress(OSError):  # the system may allow only a smaller buffer
            self._udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER)
        self._receiver = NodeThread(self._receive, f"{name}/gossip-udp")
        self._receiver.start()
        self._listener = Listener(tcp, self._adopt, f"{name}/gossip-accept", self._complain)

    def counters(self) -> dict[str, int]:
        """Return the counters of packets and streams.

        Also returns the number of open streams, as `streams now`.
        """
        return self._counts.snapshot() | {"streams now": len(self._limit.threads)}

    def close(self) -> None:
        """Close both sockets and all incoming streams, and wait for their threads.

        Must not be called from a callback.
        """
        if self._closing.is_set():
            return
        self._closing.set()
        self._listener.close()
        self._wake_receiver()
        self._receiver.join()
        self._udp.close()
        self._limit.close()

    # Packets

    def send(self, ip: str, port: int, messages: Sequence[Message | bytes], crc: bool = False) -> bool:
        """Send a datagram. Never blocks.

        Returns:
            False if the local socket refuses the datagram, for example because the address is unreachable. A probe can then ask its helpers
                at once.

        Raises:
            ValueError: There are more than 255 messages.
        """
        packet = encode_packet(messages, crc, self._security)
        try:
            if not ip:
                raise OSError(errno.EDESTADDRREQ, "no address")
            self._udp.sendto(packet, socket.MSG_DONTWAIT, (ip, port))
        except (OSError, OverflowError) as error:
            code = errno.errorcode.get(getattr(error, "errno", None) or 0, type(error).__name__)
            self._counts.add(f"packets not sent: {code}")  # counted but not logged, because this can happen for each packet
            return False
        self._counts.add("packets sent")
        return True

    def _receive(self) -> None:
        while True:
            try:
                data, source = self._udp.recvfrom(DATAGRAM_BYTES)
            except OSError as error:
                if self._closing.is_set():
                    return
                self._complain("receive failed", "the UDP socket", error)
                self._closing.wait(0.01)
                continue
            if self._closing.is_set():
                return
            self._counts.add("packets received")
            ip = plain_ip(source[0])
            if not (self._charges_packets and self.budget.owed(ip)):
                self._handle_packet(data, (ip, source[1]))

    def _handle_packet(self, data: bytes, source: tuple[str, int]) -> None:
        meter = Meter(self.budget, source[0])
        try:
            packet = decode_packet(data, self._security)
        except Stranger as error:
            self._complain(f"packets of strangers: {error.reason}", format_address(*source), error)
            self._note_refusal(source[0], error)
            return  # not charged, because an attacker could forge the address of a member to use up its budget
        except WireError as error:
            self._complain("packets dropped", format_address(*source), error)
            self._charge_packet(meter)
            return
        for text in packet.errors:
            self._complain("packet parts dropped", format_address(*source), text)
        try:
            self._on_packet(packet.messages, packet.errors, source)
        except Exception:  # noqa: BLE001  # continue, because the next packet may succeed
            self._counts.add("callbacks failed")
            LOG.exception("%s: callback for a packet failed", self._name)
        self._charge_packet(meter)

    def _charge_packet(self, meter: Meter) -> None:
        if self._charges_packets:
            meter.settle()

    def _wake_receiver(self) -> None:
        """Send an empty datagram to our own socket to end a blocked `recvfrom`.

        The datagram is lost only if the queue is full, and then the receiver is awake.
        """
        host = self._udp.getsockname()[0]
        loopback = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        with contextlib.suppress(OSError):
            self._udp.shutdown(socket.SHUT_RDWR)
        with contextlib.suppress(OSError):
            self._udp.sendto(b"", socket.MSG_DONTWAIT, (loopback, self.port))

    # Outgoing streams

    def push_pull(self, ip: str, port: int, state: PushPull, timeout: float = STREAM_TIMEOUT) -> PushPull:
        """Send this node's state, and return the state of the other node.

        Blocks for up to `timeout` seconds.

        Raises:
            DialError: The address cannot be reached.
            StreamError: The other node did not send its state. The message includes its error, if it sent one.
        """
        answer = self._ask(ip, port, state, timeout)
        if isinstance(answer, PushPull):
            return answer
        raise StreamError(f"{ip}:{port} answered a push/pull with {_describe(answer)}")

    def stream_ping(self, ip: str, port: int, ping: Ping, timeout: float) -> bool:
        """Ping a node over TCP, in case a UDP ping was lost.

        Blocks for up to `timeout` seconds. Returns whether the node acknowledged the ping.
        """
        try:
            answer = self._ask(ip, port, ping, timeout)
        except OSError as error:
            self._counts.add("stream pings failed")
            LOG.debug("%s: stream ping: %s", self._name, error)
            return False
        return isinstance(answer, Ack) and answer.seq_no == ping.seq_no

    def _ask(self, ip: str, port: int, message: StreamMessage, timeout: float) -> StreamMessage:
        deadline = time.monotonic() + timeout
        request = encode_stream(message, self._security)
        try:
            sock = dial(Address(ip, port), timeout, owner_only=self._owner_only)
        except OtherUser as error:
            self._complain("servers of other users", format_address(ip, port), error)
            raise
        try:
            sock.settimeout(seconds_left(deadline))
            sock.sendall(request)
            return _read_message(sock, StreamDecoder(self._security, answer=True), deadline)
        except WireError as error:
            self._note_refusal(ip, error)
            raise StreamError(f"{ip}:{port} sent an invalid answer: {error}; check that both nodes have the same label and keys") from error
        except TimeoutError as error:
            raise StreamError(f"{ip}:{port} did not answer within {timeout} s") from error
        except OSError as error:
            raise StreamError(f"{ip}:{port} closed the stream: {error}") from error
        finally:
            sock.close()

    def _note_refusal(self, ip: str, error: WireError) -> None:
        if self._security is not None and isinstance(error, Stranger):
            self._security.refused(ip, error)

    # Incoming streams

    def _adopt(self, sock: socket.socket, peer: str) -> None:
        if self.budget.owed(host_of(peer)) or (self._owner_only and not admits(sock, peer, self._complain)):
            sock.close()
        else:
            stream = Accepted(sock, peer)
            self._limit.start(stream, partial(self._serve, stream), f"{self._name}/gossip-stream")

    def _serve(self, stream: Accepted) -> None:
        sock, peer = stream.sock, stream.peer
        meter = Meter(self.budget, host_of(peer))
        deadline = time.monotonic() + self._stream_timeout
        try:
            tune(sock)
            ip, port, *_ = sock.getpeername()
            message = _read_message(sock, StreamDecoder(self._security), deadline)
            self._limit.prove(stream)
            self._answer(sock, message, (plain_ip(ip), port), deadline)
        except WireError as error:
            self._complain(f"streams of strangers: {error.reason}" if isinstance(error, Stranger) else "streams dropped", peer, error)
            self._note_refusal(host_of(peer), error)
            if error.answerable:
                self._answer_error(sock, str(error))
        except TimeoutError:
            self._complain("streams overdue", peer, f"not done within {self._stream_timeout} s")
        except OSError:
            self._counts.add("streams reset")
        except Exception:  # noqa: BLE001  # the finally block closes the stream, so the peer notices the failure
            self._counts.add("callbacks failed")
            LOG.exception("%s: callback for a stream of %s failed", self._name, peer)
        finally:
            meter.settle()
            sock.close()
            self._limit.remove(stream)

    def _answer(self, sock: socket.socket, message: StreamMessage, source: tuple[str, int], deadline: float) -> None:
        answer = self._on_stream(message, source)
        if answer is not None:
            sock.settimeout(seconds_left(deadline))
            sock.sendall(encode_stream(answer, self._security, answer=True))
        if isinstance(message, PushPull):
            self._on_push_pull(message, source)

    def _answer_error(self, sock: socket.socket, text: str) -> None:
        with contextlib.suppress(OSError):  # the peer may have closed the stream already
            deadline = time.monotonic() + LINGER
            sock.settimeout(LINGER)
            sock.sendall(encode_stream(Err(text), self._security, answer=True))
            sock.shutdown(socket.SHUT_WR)
            rest = LINGER_BYTES
            while rest > 0 and (data := sock.recv(READ_BYTES)):
                rest -= len(data)
                sock.settimeout(seconds_left(deadline))


def check_bind(bind: str) -> None:
    """Check that a transport can bind an address. Raises BindError, AddressError."""
    for sock in _bind_both(parse_address(bind)):
        sock.close()


def _bind_both(address: Address) -> tuple[socket.socket, socket.socket]:
    """Return a TCP listener and a UDP socket on the same port."""
    for attempt in range(FREE_PORT_ATTEMPTS):
        tcp = bind_socket(address, socket.SOCK_STREAM, "mem_bind")
        try:
            return tcp, bind_socket(Address(address.host, tcp.getsockname()[1]), socket.SOCK_DGRAM, "mem_bind")
        except BindError:
            tcp.close()
            if address.port or attempt == FREE_PORT_ATTEMPTS - 1:
                raise
    raise AssertionError("unreachable")


def _read_message(sock: socket.socket, decoder: StreamDecoder, deadline: float) -> StreamMessage:
    """Read the only message of a stream.

    Raises WireError if it is invalid or incomplete, TimeoutError, OSError.
    """
    while True:
        sock.settimeout(seconds_left(deadline))
        data = sock.recv(READ_BYTES)
        if not data:
            decoder.finish()
            raise WireError("the stream ended without a message")
        message = decoder.feed(data)
        if message is not None:
            return message


def _describe(answer: StreamMessage) -> str:
    return f"an error: {answer.error}" if isinstance(answer, Err) else f"a {type(answer).__name__}"

"""Finds a node for a client, among the addresses of `Config.hosts`.

A node that is paused or cut off answers nothing. So the attempts overlap, and the first node that welcomes the client wins.
"""

from __future__ import annotations

import queue
import random
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import pykka

from coterie import __version__
from coterie.actors.config.hosts import Host, is_one_host, parse_hosts
from coterie.actors.errors import AccessDenied, CoterieError, NoQuorum, NoQuorumOrOverloaded, Overloaded, Unreachable, VersionMismatch
from coterie.actors.host_process import green
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.node.ipc.connection import Connection, Unanswered
from coterie.node.ipc.messages import ClientHello, ClientWelcome
from coterie.node.ipc.remote_connection import PROTOCOL, RemoteConnection
from coterie.proto.versions import is_unsupported, unsupported
from coterie.sdk.link.users import start_remedy
from coterie.transport.addresses import Address
from coterie.transport.errors import DialError, TlsError
from coterie.transport.stream import dial
from coterie.transport.tls_stream import dial_tls

if TYPE_CHECKING:
    from coterie.transport.tls import Tls

STAGGER: Final = 0.2  # The next attempt begins after this many seconds, even if the previous attempt is still under way.
TIMEOUT: Final = 3.0  # Each step of an attempt may take this many seconds. A node waits less long for its quorum.
MAX_NAMED: Final = 8  # An error names at most this many addresses.
_NETWORK_TROUBLE: Final = ("handshakes too slow", "handshakes broken off")  # A TlsError with one of these reasons may be temporary.


class Found(NamedTuple):
    """A node that has welcomed this client.

    Attributes:
        ahead: Seconds by which the node's wall clock is ahead, at least.
    """

    connection: RemoteConnection
    welcome: ClientWelcome
    address: Address
    ahead: float


class Dialler:
    """Opens connections to nodes.

    Args:
        process: The name of the client.
        credentials: Returns the current TLS configuration or None, and the current token or "".
        respond, closed: See `Connection`.
        data_dir: See `ClientHello`.
    """

    def __init__(
        self,
        hosts: str,
        process: str,
        credentials: Callable[[], tuple[Tls | None, str]],
        respond: Callable[[object, LightFuture], object],
        closed: Callable[[Connection, Unanswered], object],
        data_dir: str = "",
    ) -> None:
        self._data_dir = data_dir
        self._text, self._hosts, self._process = hosts, parse_hosts(hosts), process
        self._credentials, self._respond, self._closed = credentials, respond, closed
        self._known: dict[Host, tuple[str, ...]] = {}  # The latest answers of DNS are kept for when DNS fails.
        # The dialler has its own generator, because the application may have seeded the shared one alike in all processes.
        self._random = random.Random()

    def find(self, first: Address | None = None, last: Address | None = None, skip: Address | None = None) -> Found:
        """Try each address once, in random order. Blocks.

        Raises:
            Unreachable, NoQuorum, Overloaded: No node is of use now. The message has the cause for each address.
            AccessDenied, VersionMismatch: A node has refused this client, and no node has accepted it.
        """
        tls, token = self._credentials()
        problems: dict[str, BaseException] = {}
        outcomes: queue.SimpleQueue[tuple[Host | Address, LightFuture]] = green.new_queue()
        waiting: list[tuple[Host, Address]] = []
        running: dict[Host | Address, LightFuture] = {}

        def begin(target: Host | Address, work: Callable[[], object]) -> None:
            attempt = running[target] = run_in_thread("client/connect", work)
            attempt.on_done(lambda: outcomes.put((target, attempt)))

        for host in self._hosts:  # The lookups run in threads, because resolving the name of a dead host may take long.
            begin(host, partial(self._look_up, host))
        next_at = time.monotonic() + STAGGER  # The first attempt begins at this time, or as soon as all names are resolved.
        while running or waiting:
            if waiting and (not running or time.monotonic() >= next_at):
                self._random.shuffle(waiting)
                waiting.sort(key=lambda each: (each[1] == first) - (each[1] == last))
                host, address = waiting.pop()
                begin(address, partial(self._greet, host, address, tls, token))
                next_at = time.monotonic() + STAGGER
            try:
                target, attempt = outcomes.get(timeout=max(0.0, next_at - time.monotonic()) if waiting else None)
            except queue.Empty:
                continue
            del running[target]
            if attempt.error is not None:
                problems[str(target)], next_at = attempt.error, 0.0
            elif isinstance(target, Host):
                known = {skip, *running, *(address for _, address in waiting)}
                waiting += [(target, address) for address in attempt.get() if address not in known]
            else:
                for other, unused in running.items():
                    if isinstance(other, Address):
                        unused.on_done(partial(close_unused, unused))
                found: Found = attempt.get()
                return found
        raise self._error(problems)

    def _look_up(self, host: Host) -> list[Address]:
        try:
            self._known[host] = host.lookup()
        except ValueError:  # A failed lookup raises AddressError, which is a ValueError.
            if host not in self._known:
                raise
        return [Address(ip, host.ports.client) for ip in self._known[host]]

    def _greet(self, host: Host, address: Address, tls: Tls | None, token: str) -> Found:
        sock = dial(address, TIMEOUT)
        try:
            session = dial_tls(sock, tls, host.name, TIMEOUT) if tls is not None else None
            connection = RemoteConnection(sock, session, "client/node", self._respond, self._closed)
            connection.start()
        except BaseException:
            sock.close()
            raise
        answer = LightFuture()
        connection.ask(ClientHello(PROTOCOL, __version__, self._process, token, self._data_dir), answer, at_once=True)
        try:
            welcome = answer.get(timeout=TIMEOUT)
            if not isinstance(welcome, ClientWelcome):
                raise VersionMismatch("it is no node of coterie")
            if is_unsupported(welcome.version):
                raise VersionMismatch(unsupported(f"the node {welcome.node}", welcome.version, __version__))
        except BaseException as error:
            connection.close()
            if isinstance(error, pykka.Timeout):
                raise Unreachable(f"no answer within {TIMEOUT:g} s") from None
            if isinstance(error, Unreachable):  # In TLS 1.3, a server refuses a certificate only after the handshake.
                hint = "" if tls is not None else "; if it uses TLS, give this client its secret or a certificate"
                if tls is None and is_one_host(self._text):
                    hint += "; one host without a secret serves only processes that have its data_dir (COTERIE_DATA)"
                raise connection.error or Unreachable(f"it has closed the connection{hint}") from None
            raise
        return Found(connection, welcome, address, welcome.time - time.time())

    def _error(self, problems: dict[str, BaseException]) -> CoterieError:
        errors = problems.values()
        kind: type[CoterieError] = Unreachable
        if any(isinstance(error, NoQuorumOrOverloaded) for error in errors):
            kind = NoQuorumOrOverloaded
        elif any(isinstance(error, Overloaded) for error in errors):
            kind = Overloaded
        elif any(isinstance(error, NoQuorum) for error in errors):
            kind = NoQuorum
        elif any(isinstance(error, VersionMismatch) for error in errors):
            kind = VersionMismatch
        elif any(isinstance(e, AccessDenied) or (isinstance(e, TlsError) and e.reason not in _NETWORK_TROUBLE) for e in errors):
            kind = AccessDenied
        targets: dict[str, list[str]] = {}
        for target, error in sorted(problems.items())[:MAX_NAMED]:
            targets.setdefault(_cause(error), []).append(target)
        causes = [f"{', '.join(each)}: {cause}" for cause, each in targets.items()]
        remedy = "Check COTERIE_HOSTS, and that its nodes run" if kind is Unreachable else "See the logs of the nodes"
        if self._data_dir and kind is Unreachable:
            remedy = start_remedy(self._data_dir)
        return kind(f"this client can use no node of hosts={self._text!r} ({'; '.join(causes) or 'there is no other one'}). {remedy}")


def _cause(error: BaseException) -> str:
    if isinstance(error, DialError) and isinstance(error.__cause__, OSError):
        return error.__cause__.strerror or str(error.__cause__)
    return str(error)


def close_unused(attempt: LightFuture) -> None:
    """Close the connection of an attempt that nobody needs."""
    if attempt.error is None:
        attempt.get().connection.close()

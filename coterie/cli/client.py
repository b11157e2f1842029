"""The HTTP client of the command, which calls the management API of a node.

It uses only the standard library, so that commands start fast.
`coterie.cli.grpc` sends the same requests over gRPC, for `--mgmt-proto grpc`.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from coterie.cli.addresses import Address, format_address
from coterie.cli.output import REFUSED, CommandError, Document, NoAnswer, print_note

if TYPE_CHECKING:
    from http.client import HTTPConnection, HTTPResponse
    from socket import socket

    from coterie.transport.tls import Tls

T = TypeVar("T")

MAX_ANSWER: Final = 64 << 20  # bytes; the rest of an answer is ignored
READY_TIMEOUT: Final = 3.0  # seconds that one of several nodes gets to say that it is ready


class Target(NamedTuple):
    """The nodes to which a command can send its request, and the connection settings.

    Attributes:
        addrs: The addresses of the nodes, at least one. The command tries them in this order.
        timeout: Maximum seconds to wait for each answer.
        grpc: Whether to use gRPC instead of HTTP.
        tls: The TLS configuration, or None for plain TCP.
        token: The token to send, or "" for none.
        local: Whether a node of this machine has named the address as its own.
        tls_of_others: Replaces `tls` for other nodes.
        own_token: Replaces `token`. It returns the current token of one host, which changes at each start.
        serving: Holds the node that has served the last `get` or `post`, if any. With None, these don't look for a ready node.
        data_dir: The data directory that the node must have, or "" for any.
    """

    addrs: tuple[Address, ...]
    timeout: float
    grpc: bool
    tls: Tls | None = None
    token: str = ""
    local: bool = False
    tls_of_others: Tls | None = None
    serving: list[Address] | None = None
    own_token: Callable[[], str] | None = None
    data_dir: str = ""

    def at(self, addr: str) -> Target:
        """Return the target for another node of the same cluster."""
        return self._replace(addrs=(parse_address(addr),), tls=self.tls_of_others or self.tls, local=False, data_dir="")

    def require_http(self, what: str) -> Target:
        """Return this target, after checking that it uses HTTP.

        Raises CommandError if the target uses gRPC, which does not offer `what`.
        """
        if self.grpc:
            raise CommandError(f"--mgmt-proto grpc: {what} only over HTTP; give the HTTP address of the node, and omit --mgmt-proto")
        return self

    def token_for(self, addr: Address) -> str:
        """Return the token for a request to this address, or "" for none.

        Raises CommandError if somebody on the network could read the token.
        """
        from coterie.transport.addresses import is_loopback

        verified = self.local or (self.tls is not None and not self.tls.settings.skip_verify)
        token = self.token if self.own_token is None else self.own_token()
        if token and not verified and not is_loopback(addr[0]):
            raise CommandError(
                f"--token-file: the token is not sent to {format_address(addr)}, because the identity of that node is not verified: "
                "give --tls-enable and --tls-ca, and omit --tls-skip-verify"
            )
        return token

    def first_answer(self, ask: Callable[[Address], T], repeatable: bool) -> T:
        """Call `ask` with one address after the other, until a node answers.

        Args:
            repeatable: Whether the request can safely be repeated. If not, stop at the first node that may have received the request.

        Raises:
            NoAnswer: No node answered.
        """
        failures: list[str] = []
        for addr in self.addrs:
            try:
                answer = ask(addr)
            except NoAnswer as error:
                if error.sent and not repeatable:
                    raise
                failures.append(str(error))
            else:
                if failures:
                    print_note(f"{'; '.join(failures)}; asked {format_address(addr)} instead")
                return answer
        raise NoAnswer("; ".join(failures), sent=False)

    def get(self, path: str) -> Document:
        """Fetch the JSON document at `path`. Raises CommandError, NoAnswer."""
        return self._ask_ready_node(lambda addr: request(self, addr, "GET", path), repeatable=True)

    def post(self, operation: str, body: Document, repeatable: bool = False) -> Document:
        """Run an operation of the management API, and return the answer.

        The answer may be a refusal. Raises CommandError, NoAnswer.
        """

        def ask(addr: Address) -> Document:
            if self.grpc:
                from coterie.cli import grpc

                return grpc.post(self, addr, operation, body)
            answer = request(self, addr, "POST", f"/{operation}", body)
            if answer.get("leader"):
                answer["leader"] = _http_address(self, addr, answer["leader"])
            return answer

        return self._ask_ready_node(ask, repeatable)

    def _ask_ready_node(self, ask: Callable[[Address], Document], repeatable: bool) -> Document:
        """Like `first_answer`, but begin with a ready node, and stay until it fails."""
        serving = self.serving
        if serving is None or len(self.addrs) == 1 or self.grpc:
            return self.first_answer(ask, repeatable)

        def ask_and_remember(addr: Address) -> Document:
            answer = ask(addr)
            serving[:] = [] if "error" in answer else [addr]
            return answer

        first = serving.pop() if serving else self._first_ready()
        return self._replace(addrs=tuple(dict.fromkeys((first, *self.addrs)))).first_answer(ask_and_remember, repeatable)

    def _first_ready(self) -> Address:
        """Return the first ready node, or else the first one that answers at all."""
        unready: list[Address] = []

        def check(addr: Address) -> Address:
            try:
                status, _ = exchange(self._replace(timeout=min(self.timeout, READY_TIMEOUT)), addr, "GET", "/readyz")
            except NoAnswer as error:
                raise NoAnswer(error.message.partition(";")[0], sent=False) from None  # its advice about --timeout doesn't apply
            if status == 503:
                unready.append(addr)
                raise NoAnswer(f"{format_address(addr)} is not ready", sent=False)
            return addr

        try:
            return self.first_answer(check, repeatable=True)
        except CommandError:  # the request itself gets the full timeout, and reports the cause
            return (unready or self.addrs)[0]


# -- HTTP ---------------------------------------------------------------------------------------------------------------------------
#
# The functions import `http.client` themselves, because this import takes half of the start time of a command that sends no request.


def connect(target: Target, addr: Address) -> HTTPConnection:
    """Open a connection.

    If TLS is on, the certificate must contain the name in `--tls-server-name`, or if that is not given, the address. Raises NoAnswer.
    """
    from http.client import HTTPConnection

    connection = HTTPConnection(*addr, timeout=target.timeout)
    with _connection_errors(target, addr, sent=False):
        try:
            connection.connect()
            if target.tls is not None:
                connection.sock = target.tls.client().wrap_socket(connection.sock, server_hostname=target.tls.name_of(addr[0]))
                if target.tls.verifies_ids and (refusal := target.tls.refusal(connection.sock.getpeercert(binary_form=True) or b"")):
                    raise NoAnswer(f"{format_address(addr)} is not a node: {refusal}", sent=False)
        except BaseException:
            connection.close()
            raise
    return connection


def request(target: Target, addr: Address, method: str, path: str, body: Document | None = None) -> Document:
    """Send a request, and return the JSON object in the answer.

    The answer may be a refusal. Raises CommandError, NoAnswer.
    """
    status, text = exchange(target, addr, method, path, body)
    document = parse_object(text)
    if document is None:
        raise NoAnswer(
            f"{format_address(addr)}: the answer is not a JSON object; check that this is the management address of a node, and that it uses HTTP",
            sent=True,
        )
    if status in (401, 403, 421):  # access was denied, so the operation has not started
        raise CommandError(f"{format_address(addr)}: {document.get('error')}", REFUSED)
    if status in (404, 405):
        raise _unknown_path(addr, method, path)
    return document


def _http_address(target: Target, asked: Address, leader: str) -> str:
    """Return the HTTP address of the node with the management address `leader`.

    The two differ if that node has `mgmt_proto=grpc`.
    """
    try:
        members = request(target, asked, "GET", "/status").get("Members") or ()
    except CommandError:
        return leader
    metas = (member.get("Meta") or {} for member in members if member.get("State") != "left")
    return str(next((meta["http"] for meta in metas if meta.get("mgmt") == leader and "http" in meta), leader))


def exchange(target: Target, addr: Address, method: str, path: str, body: Document | None = None) -> tuple[int, bytes]:
    """Send a request, and return the status and the body of the answer.

    Raises CommandError, NoAnswer.
    """
    headers = _headers(target, addr)
    if body is not None:
        headers["Content-Type"] = "application/json"
    with contextlib.closing(connect(target, addr)) as connection, _connection_errors(target, addr, sent=True):
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # a node refuses a large body before its end, and says why
            connection.request(method, path, None if body is None else json.dumps(body), headers)
        answer = connection.getresponse()
        return answer.status, answer.read(MAX_ANSWER)


class StreamedAnswer:
    """An answer that the caller reads piece by piece.

    The methods raise NoAnswer if no data arrives for `timeout` seconds, or if the connection is lost.
    """

    def __init__(self, where: str, answer: HTTPResponse, sock: socket) -> None:
        self.where, self._answer, self._sock = where, answer, sock

    def read(self, size: int, timeout: float) -> bytes:
        return self._read(timeout, lambda: self._answer.read(size))

    def readline(self, timeout: float) -> bytes:
        return self._read(timeout, self._answer.readline)

    def _read(self, timeout: float, read: Callable[[], bytes]) -> bytes:
        from http.client import HTTPException

        try:
            if self._sock.fileno() >= 0:  # http.client closes the socket after the last byte
                self._sock.settimeout(timeout)
            return read()
        except TimeoutError:
            raise NoAnswer(f"{self.where}: no data arrived for {timeout:g} s", sent=True) from None
        except (OSError, HTTPException) as error:
            raise NoAnswer(f"{self.where}: the connection was lost: {error or type(error).__name__}", sent=True) from None


@contextlib.contextmanager
def stream(target: Target, addr: Address, path: str, timeout: float, refused: Callable[[str], CommandError]) -> Iterator[StreamedAnswer]:
    """Send a GET request, and return the answer for reading piece by piece.

    Args:
        timeout: Maximum seconds until the answer begins.
        refused: Creates the exception to raise for a refusal, from the text of the refusal.

    Raises:
        CommandError, NoAnswer.
    """
    headers = _headers(target, addr)
    with contextlib.closing(connect(target, addr)) as connection:
        sock = connection.sock
        sock.settimeout(timeout)
        with _connection_errors(target, addr, sent=True, timeout=timeout):
            connection.request("GET", path, headers=headers)
            answer = connection.getresponse()
            if answer.status in (404, 405):
                raise _unknown_path(addr, "GET", path)
            if answer.status != 200:
                document = parse_object(answer.read(MAX_ANSWER)) or {}
                raise refused(f"{format_address(addr)}: {document.get('error') or f'HTTP status {answer.status}'}")
        yield StreamedAnswer(format_address(addr), answer, sock)


def _headers(target: Target, addr: Address) -> dict[str, str]:
    from coterie.transport.sites import headers_for

    token = target.token_for(addr)
    return headers_for(target.data_dir) | ({"Authorization": f"Bearer {token}"} if token else {})


@contextlib.contextmanager
def _connection_errors(target: Target, addr: Address, sent: bool, timeout: float | None = None) -> Iterator[None]:
    """Convert exceptions of a connection to NoAnswer."""
    from http.client import HTTPException

    try:
        yield
    except TimeoutError:
        raise NoAnswer(
            f"{format_address(addr)}: no answer within {timeout or target.timeout:g} s; check the node, or give a longer --timeout", sent
        ) from None
    except (OSError, UnicodeError, HTTPException) as error:
        raise NoAnswer(f"{format_address(addr)} cannot be reached: {_explain(error, target, sent)}", sent) from None


def _unknown_path(addr: Address, method: str, path: str) -> CommandError:
    return CommandError(f"{format_address(addr)} does not know {method} {path}: check that the node runs the same version as this command")


def _explain(error: BaseException, target: Target, sent: bool) -> str:
    from http.client import HTTPException, RemoteDisconnected
    from socket import gaierror
    from ssl import SSLEOFError

    text, tls = str(error) or type(error).__name__, target.tls
    # A node refuses a certificate only after the client's handshake has ended, so writing the request may fail before the reason is read.
    is_cut_off = sent and tls is not None and isinstance(error, SSLEOFError | BrokenPipeError)
    if is_cut_off or isinstance(error, RemoteDisconnected | ConnectionResetError):
        if tls is None:
            return f"{text}; if the cluster has a secret, set COTERIE_SECRET; if the node uses HTTPS, give --tls-enable"
        return f"{text}; check that the node uses HTTPS, and whether it requires a client certificate (--tls-cert, --tls-key)"
    if isinstance(error, HTTPException):
        if target.grpc:
            return "the answer is not HTTP, which this command needs; give the HTTP address of the node"
        return "the answer is not HTTP; if this is the gRPC port, give --mgmt-proto grpc"
    if isinstance(error, gaierror):
        return f"{text}; check the name"
    if tls is not None and not isinstance(error, ConnectionRefusedError):
        return str(tls.explain(error))
    return f"{text}; check that a node is running at this address"


def parse_object(text: bytes) -> Document | None:
    """Parse a JSON object. Returns None if `text` is not a JSON object."""
    try:
        document = json.loads(text)
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


# -- values of flags ----------------------------------------------------------------------------------------------------------------


def tls_of_flags(flags: Mapping[str, Any]) -> Tls | None:
    """Return the TLS of the flags `--tls-*`, if any is given. Raises CommandError."""
    given = {name: value for name, value in flags.items() if value}
    if not given:
        return None
    if "tls_enable" not in given:
        raise CommandError(f"--{next(iter(given)).replace('_', '-')} needs --tls-enable: give both, or neither")
    if ("tls_cert" in given) != ("tls_key" in given):
        raise CommandError("--tls-cert and --tls-key belong together: give both, or neither")
    from coterie.transport.errors import TlsFileError
    from coterie.transport.tls import Tls
    from coterie.transport.tls_settings import TlsSettings

    settings = TlsSettings(**{name.removeprefix("tls_"): value for name, value in given.items() if name != "tls_enable"})
    try:
        return Tls(settings, role="client", watch=False)
    except TlsFileError as error:
        raise CommandError(f"--tls-{error.setting} {error.path!r}: {error.remedy}") from None


def read_token(path: str) -> str:
    """Return the token in a file. Raises CommandError."""
    from coterie.transport import tokens

    try:
        return tokens.read_token(path)
    except tokens.TokenFileError as error:
        raise CommandError(f"--token-file {path!r} {error}") from None


def parse_addresses(text: str, tls: bool) -> tuple[Address, ...]:
    """Parse the value of `--addr`. Raises CommandError."""
    from coterie.actors.runtime.arguments import items

    if not (several := items(text)):
        raise CommandError("--addr is empty: give the management address of a node, host:port")
    return tuple(parse_address(_without_scheme(addr, tls)) for addr in several)


def _without_scheme(addr: str, tls: bool) -> str:
    """Convert a URL to host:port, if its scheme agrees with the flags for TLS."""
    scheme = "https://" if tls else "http://"
    return addr.removeprefix(scheme).removesuffix("/") if addr.startswith(scheme) else addr


def parse_address(addr: str) -> Address:
    """Parse a management address, host:port. Raises CommandError."""
    host, _, port = addr.rpartition(":")
    host = host.removeprefix("[").removesuffix("]") or "127.0.0.1"
    if not (port.isascii() and port.isdigit() and 0 < int(port) <= 65535) or any(c.isspace() or c in "/@" for c in host):
        raise CommandError(f"--addr {addr!r}: give a management address, host:port (without http://; for TLS give --tls-enable)")
    return host, int(port)


def parse_duration(flag: str, text: str, zero: bool = False) -> float:
    """Parse a duration above zero, or also of `zero`, and return it in seconds.

    Raises CommandError with the name of the flag.
    """
    from coterie.actors.runtime.durations import seconds

    try:
        number = seconds(text)
    except ValueError as error:
        raise CommandError(f"{flag} {text!r}: {error}") from None
    if number == 0 and not zero:
        raise CommandError(f"{flag} {text!r}: give a duration above zero")
    return number

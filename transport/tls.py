"""Creates the TLS contexts of a node, and reloads them when their files change.

If a CA is configured, servers require client certificates (mutual TLS). If not, clients verify servers with the CA certificates of the
operating system. `certificates` checks each file when we read it. OpenSSL would report many mistakes only when a handshake fails, and with
messages such as "PEM lib".
"""

from __future__ import annotations

import contextlib
import datetime
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import attrs

from coterie.proto.errors import brief
from coterie.transport.background import NodeThread
from coterie.transport.certificate_ids import is_client_only, node_ids
from coterie.transport.errors import BROKEN_OFF, TlsError, TlsFileError
from coterie.transport.limits import LOG, Complaints, Counters
from coterie.transport.text_files import usual_pem
from coterie.transport.tls_settings import Issuer, TlsRole, TlsSettings

HANDSHAKE_TIMEOUT: Final = 5.0
EVERY: Final = 1.0  # seconds between checks for changed files
AGAIN: Final = 10.0  # seconds between attempts to load changed files that cannot be used
COMPLAIN_EVERY: Final = 60.0
JOIN_TIMEOUT: Final = 2.0
# Warn two weeks before a certificate expires. If it is valid for less than ten weeks in total, warn in the last fifth of that time.
WARN_BEFORE: Final = datetime.timedelta(days=14)
WARN_SHARE: Final = 0.2
MAX_FILE_BYTES: Final = 4 << 20


@attrs.define(frozen=True)
class TlsFiles:
    """The contents of the files, in PEM. b"" means that a file is not configured.

    Attributes:
        not_before, not_after: From when to when our own certificate is valid.
        ca_not_before, ca_not_after: The validity of the issuer that expires first. Without issuers, of the CA that expires last.
        chain_problem: Why peers with the same CAs refuse our certificate, or "".
        grpc_problem: Why gRPC between nodes fails with our certificate, or "".
        issuers: The CAs above our certificate, as far as the files contain them.
    """

    ca: bytes = attrs.field(repr=False)
    chain: bytes = attrs.field(repr=False)
    key: bytes = attrs.field(repr=False)
    subject: str = ""
    not_before: datetime.datetime | None = None
    not_after: datetime.datetime | None = None
    ca_not_before: datetime.datetime | None = None
    ca_not_after: datetime.datetime | None = None
    chain_problem: str = ""
    grpc_problem: str = ""
    issuers: tuple[Issuer, ...] = ()


@attrs.define(frozen=True, eq=False)
class TlsState:
    """The contents of the files, and the TLS contexts that use them.

    Attributes:
        number: Increases with each change.
    """

    number: int
    files: TlsFiles
    server: ssl.SSLContext | None
    client: ssl.SSLContext
    client_of_grpc: ssl.SSLContext  # for gRPC connections that gRPC's core does not open itself
    client_of_nodes: ssl.SSLContext | None = None  # does not verify the address: the caller verifies the node's id


class Tls:
    """The TLS configuration of a node or client.

    A thread checks once per second whether the files have changed, because a check at each handshake could block on a hanging disk. After a
    change, new connections use the new files, and open connections continue. If the changed files cannot be used, the old ones remain in
    use, so you can replace them one by one.

    Args:
        role: "node" or "client". A client runs no server, and needs no certificate.
        watch: Whether to reload the files when they change, until `close`.

    Raises:
        TlsFileError: The files cannot be used.
    """

    def __init__(
        self,
        settings: TlsSettings,
        name: str = "",
        role: TlsRole = "node",
        watch: bool = True,
        every: float = EVERY,
        clock: Callable[[], datetime.datetime] = lambda: datetime.datetime.now(datetime.UTC),
    ) -> None:
        self.settings = settings
        self.counters = Counters()
        self._name, self._role, self._every, self._clock = name, role, every, clock
        self._complain = Complaints(f"{name} tls", self.counters, COMPLAIN_EVERY)
        self._problem = ""
        self._logged: tuple[str, ...] = ()
        self._seen = _file_versions(settings)
        self.state = self._read(1)
        if settings.skip_verify and role == "node":
            LOG.warning(
                "%s tls: tls_skip_verify is on, so no server certificate is verified, and attackers in the network can read and change everything",
                name,
            )
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        if watch and self._can_change():
            self._thread = NodeThread(self._watch, f"{name}/tls" if name else "tls")
            self._thread.start()

    @property
    def mutual(self) -> bool:
        """Whether servers require a certificate from their clients."""
        return bool(self.settings.ca)

    def server(self) -> ssl.SSLContext:
        """Return the context for incoming connections."""
        context = self.state.server
        assert context is not None
        return context

    def client(self) -> ssl.SSLContext:
        """Return the context for outgoing connections."""
        return self.state.client

    def client_of_grpc(self) -> ssl.SSLContext:
        """Return the context for outgoing gRPC connections.

        It announces HTTP/2. `client` must not do that, because HTTP servers would then use HTTP/2.
        """
        return self.state.client_of_grpc

    def client_of_nodes(self) -> ssl.SSLContext:
        """Return the context for connections to other nodes if `verifies_ids` is true.

        This context does not check the server's host name, so the caller must check the id of the node.
        """
        context = self.state.client_of_nodes
        assert context is not None
        return context

    @property
    def verifies_ids(self) -> bool:
        """Whether a certificate is valid only for the node ids that it contains."""
        return bool(self.mutual and self.settings.node_id)

    def refusal(self, certificate: bytes, node_id: str | None = None) -> str:
        """Return why this certificate does not prove that the peer is a node, or "".

        Args:
            certificate: The peer's verified certificate in DER, or b"" if it has none.
            node_id: The id that the peer must have, or None for any node.
        """
        if not self.mutual:
            return ""
        if is_client_only(certificate):
            return "its certificate is only for clients: a node needs a certificate with the extended key usage serverAuth"
        ids = node_ids(certificate) if self.verifies_ids else frozenset()
        if not self.verifies_ids or (ids if node_id is None else node_id in ids):
            return ""
        return (
            f"its certificate is valid for {' and '.join(map(repr, sorted(ids))) or 'no node'}, not for {'a node' if node_id is None else brief(node_id)}: "
            "issue a certificate that contains the node's id, or set tls_verify_ids=False here while certificates are being reissued"
        )

    def name_of(self, host: str) -> str:
        """Return the name that the certificate of the server at `host` must have."""
        return self.settings.server_name or host or "127.0.0.1"

    def expiries(self) -> dict[str, float]:
        """Return when certificates expire, in seconds since the epoch.

        `node` is our own certificate, and `ca` the CA of its chain that expires first.
        """
        files = self.state.files
        ends = {"node": files.not_after, "ca": files.ca_not_after}
        return {which: end.timestamp() for which, end in ends.items() if end is not None}

    def warnings(self) -> tuple[str, ...]:
        """Return the problems that an operator must solve."""
        files, problems = self.state.files, []
        if self._problem:
            problems.append(f"TLS of {self._name}: the changed files cannot be used, so the old files remain in use: {self._problem}")
        if files.chain_problem:
            problems.append(f"TLS of {self._name}: {files.chain_problem}")
        if files.grpc_problem:
            problems.append(f"TLS of {self._name}: other nodes can't work with this one, because {self.settings.cert} {files.grpc_problem}")
        periods = [(f"the certificate in {self.settings.cert}", files.not_before, files.not_after)]
        periods += [(f"the CA in {issuer.path} ({issuer.subject})", issuer.not_before, issuer.not_after) for issuer in files.issuers]
        if not files.issuers:
            periods.append((f"the CA in {self.settings.ca}", files.ca_not_before, files.ca_not_after))
        for what, begin, end in periods:
            if begin is not None and end is not None and (problem := _problem_of_period(begin, end, self._clock())):
                problems.append(f"TLS of {self._name}: {what} {problem}")
        return tuple(problems)

    def close(self) -> None:
        """Stop the thread that watches the files.

        Does not wait for long if a hanging disk blocks the thread.
        """
        self._closing.set()
        if self._thread is not None:
            self._thread.join(JOIN_TIMEOUT)

    def reload(self, again: bool = False) -> bool:
        """Reload the files if they have changed, or if `again` is set.

        Returns whether `state` has changed.
        """
        seen = _file_versions(self.settings)
        if seen == self._seen and not again:
            return False
        self._seen = seen
        before = self.state
        try:
            state = self._read(before.number + 1)
            if state.files.grpc_problem and not before.files.grpc_problem:
                raise TlsFileError("cert", self.settings.cert, state.files.grpc_problem)
        except Exception as error:  # noqa: BLE001 - an unexpected exception of a parser must not end the thread
            self._problem = str(error) if isinstance(error, TlsFileError) else f"{type(error).__name__}: {error}"
            self._complain("reloads failed", "its files", self._problem)
            return False
        self._problem = ""
        if state.files == before.files:
            return False
        self.state = state
        self.counters.add("reloads")
        LOG.info("%s tls: reloaded the certificates; now using %s", self._name, state.files.subject or "no certificate of its own")
        return True

    def explain(self, error: BaseException) -> TlsError:
        """Convert an exception to a TlsError, with a remedy for these settings."""
        return explain(error)

    def explain_grpc(self, details: str) -> str:
        """Return a clearer text for the details of gRPC's failure to connect, or ""."""
        return ""

    def _can_change(self) -> bool:
        return bool(self.settings.paths)

    def _state(self, number: int, files: TlsFiles, context: Callable[[bool], ssl.SSLContext]) -> TlsState:
        """Create all contexts. The argument of `context` says whether it is for a server."""
        server = context(True) if self._role == "node" else None
        of_grpc = context(False)
        of_grpc.set_alpn_protocols(["h2"])
        of_nodes = None
        if self.settings.node_id and not self.settings.skip_verify:
            of_nodes = context(False)
            of_nodes.check_hostname = False
            of_nodes.set_alpn_protocols(["h2"])  # gRPC needs this, and Raft servers ignore it
        return TlsState(number, files, server, context(False), of_grpc, of_nodes)

    def _read(self, number: int) -> TlsState:
        settings, role = self.settings, self._role
        files = read_files(settings, self._clock(), role)
        checked = _with_chain(settings, files) if role == "node" and files.chain else files
        state = self._state(number, checked, lambda for_server: _context(settings, files, for_server))
        # OpenSSL has read the certificate and the key from the files again, so check that they have not changed meanwhile.
        if read_files(settings, self._clock(), role) != files:
            raise TlsFileError("cert", settings.cert, "is being replaced at the moment: the node will read it again")
        return state

    def _watch(self) -> None:
        waited = 0.0
        while not self._closing.wait(self._every):
            waited += self._every
            again = bool(self._problem) and waited >= AGAIN
            if again:
                waited = 0.0
            self.reload(again)
            problems = self.warnings()
            for text in problems:
                if text not in self._logged:
                    LOG.warning("%s: %s", self._name, text)
            self._logged = problems


def _problem_of_period(begin: datetime.datetime, end: datetime.datetime, now: datetime.datetime) -> str:
    if now > end:
        return f"expired at {end:%Y-%m-%d %H:%M} UTC: new connections are refused; renew it"
    if now < begin:
        return f"is not valid before {begin:%Y-%m-%d %H:%M} UTC: new connections are refused; wait, or correct this machine's clock"
    if end - now < min(WARN_BEFORE, (end - begin) * WARN_SHARE):
        return f"expires at {end:%Y-%m-%d %H:%M} UTC: renew it; no restart is needed"
    return ""


def _file_versions(settings: TlsSettings) -> list[tuple[int, int, int] | None]:
    """Return values that change when a file changes, without reading the files.

    Follows symbolic links, because Kubernetes changes them to update secrets.
    """
    versions: list[tuple[int, int, int] | None] = []
    for path in settings.paths:
        try:
            found = Path(path).stat()
            versions.append((found.st_ino, found.st_mtime_ns, found.st_size))
        except OSError:
            versions.append(None)
    return versions


def read_files(settings: TlsSettings, now: datetime.datetime, role: TlsRole = "node") -> TlsFiles:
    """Read and check all files. Raises TlsFileError.

    Args:
        now: The current time, with a time zone.
        role: A node uses its certificate as a server, and if a CA is configured, also as a client.
    """
    from coterie.transport import certificates  # imports cryptography, which a node without TLS does not need

    ca, begins, ends = b"", None, None
    if settings.ca:
        ca = _read("ca", settings.ca)
        begins, ends = certificates.check_ca(settings.ca, ca, now)
    if not settings.cert:
        return TlsFiles(ca, b"", b"", ca_not_before=begins, ca_not_after=ends)
    chain, key = _read("cert", settings.cert), _read("key", settings.key)
    ours = certificates.load("cert", settings.cert, chain)
    leaf = ours[0]
    certificates.check_time("cert", settings.cert, leaf, now)
    certificates.check_purpose(settings, leaf, role)
    certificates.check_key(settings, leaf, key)
    certificates.check_id(settings, leaf)
    return TlsFiles(
        ca,
        chain,
        key,
        leaf.subject.rfc4514_string(),
        leaf.not_valid_before_utc,
        leaf.not_valid_after_utc,
        begins,
        ends,
        grpc_problem=certificates.problem_of_grpc(settings, ours, None) if role == "node" else "",
    )


def _with_chain(settings: TlsSettings, files: TlsFiles) -> TlsFiles:
    """Add what a handshake tells about a node's chain. Raises TlsFileError."""
    from coterie.transport import certificates, chain_check

    def new_context(ca: bytes, for_server: bool) -> ssl.SSLContext:
        return _context(settings, attrs.evolve(files, ca=ca), for_server)

    issuers, authority, problem = chain_check.check_chain(settings, files.chain, files.ca, new_context)
    grpc_problem = certificates.problem_of_grpc(settings, certificates.load("cert", settings.cert, files.chain), authority)
    files = attrs.evolve(files, issuers=issuers, chain_problem=problem, grpc_problem=grpc_problem)
    if first := min(issuers, key=lambda issuer: issuer.not_after, default=None):
        return attrs.evolve(files, ca_not_before=first.not_before, ca_not_after=first.not_after)
    return files


def _read(setting: str, path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise TlsFileError(setting, path, f"cannot be read: {error.strerror or error}; give a file that this process may read") from None
    if len(data) > MAX_FILE_BYTES:
        raise TlsFileError(setting, path, f"has more than {MAX_FILE_BYTES} bytes: check that it contains certificates")
    return usual_pem(data)


@contextlib.contextmanager
def _path_for_openssl(path: str, pem: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read `pem`, the usual form of a file.

    Python loads certificates and keys only from paths. If the file has another form, a pipe keeps the key off the disk.
    """
    with Path(path).open("rb") as file:
        usual = file.read(MAX_FILE_BYTES) == pem
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb", buffering=0) as pipe:
            os.set_blocking(writing, False)
            piped = not usual and pipe.write(pem) == len(pem) and Path(f"/dev/fd/{reading}").exists()
        yield f"/dev/fd/{reading}" if piped else path
    finally:
        os.close(reading)


def new_context(for_server: bool, mutual: bool) -> ssl.SSLContext:
    """Create a context without certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if for_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    if for_server:
        context.num_tickets = 0  # no session tickets, because a client could resume a session after its certificate has expired
        context.verify_mode = ssl.CERT_REQUIRED if mutual else ssl.CERT_NONE
    return context


def _context(settings: TlsSettings, files: TlsFiles, for_server: bool) -> ssl.SSLContext:
    """Create a context.

    Raises TlsFileError if OpenSSL rejects a file, for example because the key is too weak.
    """
    context = new_context(for_server, mutual=bool(files.ca))
    try:
        if settings.cert:
            with _path_for_openssl(settings.cert, files.chain) as chain, _path_for_openssl(settings.key, files.key) as key:
                context.load_cert_chain(chain, key, password=lambda: b"")
    except (OSError, ValueError) as error:
        raise TlsFileError("cert", settings.cert, f"is rejected by OpenSSL: {error}; give another certificate") from None
    try:
        if files.ca:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust an intermediate CA without its root, as gRPC does
            context.load_verify_locations(cadata=files.ca.decode("ascii", "ignore"))
        elif not for_server:
            context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    except (OSError, ValueError) as error:
        raise TlsFileError("ca", settings.ca, f"is rejected by OpenSSL: {error}; give other CA certificates") from None
    if settings.skip_verify and not for_server:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


# What OpenSSL's reasons for errors mean. These reasons mean that the peer does not use TLS.
_PLAIN: Final = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "UNKNOWN_PROTOCOL", "RECORD_LAYER_FAILURE"})
_ALERTS: Final = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a client certificate: set tls_cert and tls_key",
    "SSLV3_ALERT_HANDSHAKE_FAILURE": "it requires a client certificate, or supports none of our ciphers",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not trust the CA of our certificate: use a certificate from a CA in its tls_ca",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "our certificate or a CA of its chain has expired: renew it",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it rejects our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "it rejects our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "our certificate is not valid for clients: it and each CA of its chain must allow clientAuth",
    "TLSV1_ALERT_PROTOCOL_VERSION": "it supports none of our TLS versions",
}


def explain(error: BaseException) -> TlsError:
    """Convert an exception of a TLS connection to a TlsError.

    Its message contains the cause and the remedy.
    """
    if isinstance(error, TlsError):
        return error
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = {
            62: "give the node a certificate with that name, or set tls_server_name to a name in it",
            64: "give the node a certificate with that IP address, or set tls_server_name to a name in it",
            10: "the other side must renew its certificate, or the CA of its chain that has expired",
            9: "check the clocks, and from when each certificate of its chain is valid",
            26: "the extended key usage of each certificate of its chain must allow serverAuth for a server, and clientAuth for a client",
        }.get(error.verify_code, "check that a CA in our tls_ca issued it, and that the peer sends the whole chain")
        return TlsError("certificates refused", f"its certificate is refused: {error.verify_message.rstrip('. ')}: {remedy}")
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionError):
        return TlsError(BROKEN_OFF, "the other side closed the connection: unless it was stopping, check that it uses TLS")
    if isinstance(error, TimeoutError):
        return TlsError("handshakes too slow", f"no handshake within {HANDSHAKE_TIMEOUT} s: check that the other side uses TLS")
    if isinstance(error, ssl.SSLError):
        word = error.reason or ""
        if word in _PLAIN:
            return TlsError("plain connections refused", "the other side does not use TLS: set tls_enable to the same value on both sides")
        if word == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return TlsError("certificates refused", "it sent no client certificate, which tls_ca requires")
        if "ALERT" in word:
            return TlsError("refused by the other side", f"{_ALERTS.get(word, 'it has ended the connection')} ({word.lower()})")
        return TlsError("handshakes failed", f"{word.lower().replace('_', ' ') or error}")
    return TlsError("handshakes failed", str(error) or type(error).__name__)

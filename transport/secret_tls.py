"""Mutual TLS with certificates that each process derives from the secret.

Peers are verified by the CA and the node id. Addresses change, so clients ask every node for the same name, `localhost`.
"""

from __future__ import annotations

import contextlib
import datetime
import io
import os
import ssl
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from coterie.transport.certificate_ids import SHARED
from coterie.transport.errors import BROKEN_OFF, SecretError, TlsError
from coterie.transport.limits import LOG
from coterie.transport.secret import SAME_SECRET, fingerprint, gossip_key, parse_secrets, read_secrets
from coterie.transport.tls import EVERY, Tls, TlsFiles, TlsState, new_context
from coterie.transport.tls_settings import TlsSettings

RENEW_AFTER: Final = datetime.timedelta(days=1)
OTHER_SECRET: Final = "connections with another secret"  # the name of a counter
_SHARE_SECRET: Final = f"it has another secret, or certificates of its own: {SAME_SECRET}"
_UNKNOWN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})  # OpenSSL's codes for a chain that leads to none of our CAs
_OUTSIDE_VALIDITY: Final = frozenset({9, 10})


class SecretTls(Tls):
    """The TLS configuration of a node or client that has the cluster's secret.

    It renews its certificate daily, and follows changes of `secret_file`. A node does that in a thread, until `close`. A client has no
    thread, so that it can fork, and checks before each connection.

    Args:
        secret: One secret, or `old,new`.
        secret_file: A file with the same, which replaces `secret`.
        node_id: The id of this node, or "" for a client.
        verify_ids: Whether a node's certificate is valid only for the id in it.

    Raises:
        SecretError: The secret cannot be used.
    """

    def __init__(
        self,
        secret: str = "",
        secret_file: str = "",
        node_id: str = "",
        verify_ids: bool = True,
        every: float = EVERY,
        clock: Callable[[], datetime.datetime] = lambda: datetime.datetime.now(datetime.UTC),
    ) -> None:
        self._file = secret_file
        self._secrets = read_secrets(secret_file) if secret_file else parse_secrets(secret)
        self._issued, self._gossip_keys = clock(), tuple(map(gossip_key, self._secrets))
        settings = TlsSettings(server_name=SHARED, node_id=node_id if verify_ids else "")
        super().__init__(settings, node_id, "node" if node_id else "client", bool(node_id), every, clock)

    @property
    def mutual(self) -> bool:
        return True

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """The public names of the secrets in use."""
        return tuple(map(fingerprint, self._secrets))

    def gossip_keys(self) -> tuple[bytes, ...]:
        """Return the gossip key of each secret."""
        return self._gossip_keys

    def client(self) -> ssl.SSLContext:
        if self._thread is None:
            self.reload()
        return super().client()

    def warnings(self) -> tuple[str, ...]:
        problems = []
        if self._problem:
            problems.append(f"{self._name} keeps its previous secret, because {self._problem}")
        if len(names := self.fingerprints) > 1:  # a forgotten rotation leaves the old secret valid
            problems.append(
                f"{self._name} accepts two secrets (fingerprints {' and '.join(names)}): "
                "when all nodes and clients have both, remove the old one"
            )
        return tuple(problems)

    def reload(self, again: bool = False) -> bool:
        """Issue a new certificate if the secret has changed, or if a day has passed."""
        before, now = self._secrets, self._clock()
        try:
            self._secrets, self._problem = read_secrets(self._file) if self._file else before, ""
        except SecretError as error:
            self._problem = f"secret_file {self._file} {error}"
        if self._secrets == before and abs(now - self._issued) < RENEW_AFTER:  # the clock can also jump back
            return False
        try:
            self.state = self._read(self.state.number + 1)
        except OSError as error:  # for example, no file descriptor is free; the next check tries again
            self._secrets, self._problem = before, f"no new certificate could be loaded: {error}"
            return False
        self._issued, self._gossip_keys = now, tuple(map(gossip_key, self._secrets))
        self.counters.add("reloads")
        if self._secrets != before:
            LOG.info("%s tls: the secret has changed; its fingerprint is now %s", self._name or "client", ",".join(self.fingerprints))
        return True

    def refusal(self, certificate: bytes, node_id: str | None = None) -> str:
        # Each node issues its own certificate, so the advice to issue another one doesn't apply.
        problem, advice, _ = super().refusal(certificate, node_id).partition(": issue a certificate")
        return f"{problem}: if a new node has taken this address, that ends when the old one is removed" if advice and node_id else problem

    def explain(self, error: BaseException) -> TlsError:
        code = error.verify_code if isinstance(error, ssl.SSLCertVerificationError) else None
        reason = (getattr(error, "reason", "") or "") if isinstance(error, ssl.SSLError) else ""
        if code in _UNKNOWN_ISSUER or reason == "TLSV1_ALERT_UNKNOWN_CA":
            return TlsError(OTHER_SECRET, _SHARE_SECRET)
        if code in _OUTSIDE_VALIDITY or reason == "SSLV3_ALERT_CERTIFICATE_EXPIRED":
            return TlsError("certificates refused", "the clocks differ by more than 30 days, or an exported certificate has expired")
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return TlsError(
                "certificates refused",
                "it sent no certificate: if it is a client of yours, give it the files of `coterie tls export`, "
                "which have the role read unless you choose another with --role",
            )
        found = super().explain(error)
        if found.reason == "plain connections refused":
            return TlsError(found.reason, f"it has no secret, and does not use TLS: {SAME_SECRET}")
        if found.reason == BROKEN_OFF:
            return TlsError(
                found.reason, "the other side closed the connection: unless it was stopping, check that it has a secret and uses TLS"
            )
        return found

    def explain_grpc(self, details: str) -> str:
        return _SHARE_SECRET if "CERTIFICATE_VERIFY_FAILED" in details and "expired" not in details and "not yet" not in details else ""

    def _can_change(self) -> bool:
        return True

    def _read(self, number: int) -> TlsState:
        from coterie.transport.secret_authority import CLOCK_SKEW, issue  # imports cryptography

        files = issue(self._secrets, self._name, self._clock(), CLOCK_SKEW + RENEW_AFTER)
        return self._state(number, files, lambda for_server: _context(files, for_server))


def _context(files: TlsFiles, for_server: bool) -> ssl.SSLContext:
    context = new_context(for_server, mutual=True)
    context.load_verify_locations(cadata=files.ca.decode())
    with _in_memory(files.chain) as chain, _in_memory(files.key) as key:
        context.load_cert_chain(chain, key)
    return context


@contextlib.contextmanager
def _in_memory(pem: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read `pem` once.

    Python loads keys only from paths. We use a memfd on Linux, and a pipe on macOS. Only a system without /dev/fd gets a file, which is
    private and exists for a moment.
    """
    with contextlib.ExitStack() as stack:
        try:
            reading = writing = os.memfd_create("coterie")
        except AttributeError, OSError:
            reading, writing = os.pipe()
        stack.callback(os.close, reading)
        with io.FileIO(writing, "w", closefd=writing != reading) as file:  # eventlet's `os.fdopen` ignores `closefd`
            file.write(pem)  # less than the 4 KiB that every pipe holds
        path = f"/dev/fd/{reading}"
        if not os.access(path, os.R_OK):
            path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/pem"
            Path(path).write_bytes(pem)
        yield path

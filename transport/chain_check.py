"""Finds out whether peers accept a node's certificate, by handshakes in memory.

OpenSSL builds and verifies the path to a CA, as it does in a peer with the same `tls_ca`.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Callable
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from coterie.transport.certificates import flaw_of_issuer
from coterie.transport.tls_settings import Issuer, TlsSettings

_ANY_TIME: Final = 0x200000  # This is OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name.
_UNKNOWN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})  # These are OpenSSL's codes for a chain that leads to no trusted CA.
_FLIGHTS: Final = 4  # Each side of a handshake sends at most this many times.

# This creates a context with the node's certificate, from the CAs to trust, and whether it is for a server.
type NewContext = Callable[[bytes, bool], ssl.SSLContext]


class Verdict(NamedTuple):
    """The result of the handshakes.

    Attributes:
        issuers: The CAs above the certificate, beginning with its issuer.
        authority: The first certificate of the path that `tls_ca` contains, if any.
        problem: Why peers refuse the certificate at any time, or "".
    """

    issuers: tuple[Issuer, ...] = ()
    authority: x509.Certificate | None = None
    problem: str = ""


def check_chain(settings: TlsSettings, chain: bytes, ca: bytes, new_context: NewContext) -> Verdict:
    """Verify the node as a server, and with a CA also as a client.

    Dates cause no problem here, because the caller compares those of the issuers with its clock.
    """
    ours = x509.load_pem_x509_certificates(chain)
    trusted = x509.load_pem_x509_certificates(ca) if ca else []
    # Without a CA, we don't know whom clients trust. So we assume the highest certificate of the chain that vouches for the node.
    for anchors in [ca] if ca else [each.public_bytes(Encoding.PEM) for each in reversed(ours)]:
        trial = _Trial(new_context(anchors, True), new_context(anchors, False))
        try:
            path = trial.path(as_client=bool(ca))
        except ssl.SSLError as error:
            if getattr(error, "verify_code", 0) in _UNKNOWN_ISSUER:
                continue
            return Verdict(problem=_refusal(settings, error, ours, trusted))
        issuers = tuple(
            Issuer(each.subject.rfc4514_string(), _file(settings, each, trusted), each.not_valid_before_utc, each.not_valid_after_utc)
            for each in path[1:]
        )
        return Verdict(issuers, next((each for each in path if each in trusted), None))
    unknown = f"no CA in {settings.ca} issued the certificate in {settings.cert}: nodes with the same CAs refuse it"
    return Verdict(problem=unknown if ca else "")


class _Trial:
    """A server and a client that both have the node's certificate."""

    def __init__(self, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
        self._server, self._client = server, client
        self._flags = server.verify_flags & ~ssl.VERIFY_X509_PARTIAL_CHAIN
        client.check_hostname = False  # Only a real client knows the name that it dials.
        client.verify_mode = ssl.CERT_REQUIRED

    def path(self, as_client: bool) -> list[x509.Certificate]:
        """Return the verified path, from the node's certificate upwards. Raises SSLError."""
        self._server.verify_mode = ssl.CERT_REQUIRED if as_client else ssl.CERT_NONE
        # Peers stop at the first CA that they trust, but the path up to a root shows more dates.
        # The time counts at first, so that OpenSSL prefers a renewed CA to its expired certificate.
        for flags in (0, ssl.VERIFY_X509_PARTIAL_CHAIN, _ANY_TIME):
            with contextlib.suppress(ssl.SSLError):
                return self._shake_hands(flags)
        return self._shake_hands(_ANY_TIME | ssl.VERIFY_X509_PARTIAL_CHAIN)

    def _shake_hands(self, flags: int) -> list[x509.Certificate]:
        self._server.verify_flags = self._client.verify_flags = self._flags | flags
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self._client.wrap_bio(to_client, to_server)
        server = self._server.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * _FLIGHTS:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return [x509.load_der_x509_certificate(each) for each in client.get_verified_chain()]


def _file(settings: TlsSettings, certificate: x509.Certificate, trusted: list[x509.Certificate]) -> str:
    return settings.ca if certificate in trusted else settings.cert


def _refusal(settings: TlsSettings, error: ssl.SSLError, ours: list[x509.Certificate], trusted: list[x509.Certificate]) -> str:
    """Return OpenSSL's reason, and the CAs that may have caused it."""
    reason = getattr(error, "verify_message", None) or error.reason
    names = {each.issuer for each in ours + trusted if each.issuer != each.subject}
    suspects = [
        f"; the CA in {_file(settings, each, trusted)} ({each.subject.rfc4514_string()}) {flaw}"
        for each in dict.fromkeys(ours[1:] + trusted)
        if each.subject in names and (flaw := flaw_of_issuer(settings, each))
    ]
    with_cas = f", given the CAs in {settings.ca}" if settings.ca else ""
    return f"peers refuse the certificate in {settings.cert}{with_cas}: {reason}{''.join(suspects)}; get a certificate without this flaw"

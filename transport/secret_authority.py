"""Issues certificates from the CA that a secret implies.

All keys are ECDSA P-256, which OpenSSL and gRPC's BoringSSL both accept. Each process builds its own certificate of the CA. These
certificates differ in their signatures, but a peer needs only the same name and key.
"""

from __future__ import annotations

import datetime
import ipaddress
from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coterie.transport.certificate_ids import ROLE_URI, SHARED, is_dns_name, node_uri
from coterie.transport.secret import authority_number, fingerprint
from coterie.transport.tls import TlsFiles

CLOCK_SKEW: Final = datetime.timedelta(days=30)  # how far the clocks of two peers may differ
_ALWAYS: Final = datetime.datetime(1970, 1, 2, tzinfo=datetime.UTC), datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC)


def issue(secrets: Sequence[str], node_id: str, now: datetime.datetime, lifetime: datetime.timedelta, role: str = "") -> TlsFiles:
    """Return a new key, its certificate, and the CAs of all `secrets`.

    The last secret issues the certificate. During a rotation, the chain also has that CA, signed by the other one. So a peer accepts the
    chain if it knows either secret.

    Args:
        node_id: The id of the node, or "" for a certificate that only a client can use.
        role: The name of the role of such a client, or "" for no limit.
    """
    authorities = [_Authority(secret) for secret in secrets]
    issuer, key = authorities[-1], ec.generate_private_key(ec.SECP256R1())
    begin, end = now - CLOCK_SKEW, now + lifetime
    name = _name("coterie node" if node_id else "coterie client")  # an id can be too long for a common name
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    extensions: list[tuple[x509.ExtensionType, bool]] = [(x509.BasicConstraints(False, None), True)]
    if node_id:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        own = x509.DNSName(node_id) if is_dns_name(node_id) else x509.UniformResourceIdentifier(node_uri(node_id))
        loopback = [x509.IPAddress(ipaddress.ip_address(address)) for address in ("127.0.0.1", "::1")]
        extensions.append((x509.SubjectAlternativeName([own, x509.DNSName(SHARED), *loopback]), False))
    elif role:
        extensions.append((x509.SubjectAlternativeName([x509.UniformResourceIdentifier(ROLE_URI + role)]), False))
    leaf = issuer.sign(name, key, begin, end, [*extensions, (x509.ExtendedKeyUsage(uses), False)])
    return TlsFiles(
        ca=b"".join(authority.certify(authority) for authority in authorities),
        chain=leaf + b"".join(other.certify(issuer) for other in authorities[:-1]),
        key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        subject=name.rfc4514_string(),
        not_before=begin,
        not_after=end,
    )


class _Authority:
    def __init__(self, secret: str) -> None:
        self.key = ec.derive_private_key(authority_number(secret), ec.SECP256R1())
        self.name = _name(f"coterie secret {fingerprint(secret)}")

    def certify(self, authority: _Authority) -> bytes:
        """Return a certificate for a CA, in PEM."""
        usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)  # signs certificates and revocation lists
        return self.sign(authority.name, authority.key, *_ALWAYS, [(x509.BasicConstraints(True, None), True), (usage, True)])

    def sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        begin: datetime.datetime,
        end: datetime.datetime,
        extensions: Sequence[tuple[x509.ExtensionType, bool]],
    ) -> bytes:
        """Return a certificate in PEM. Each extension has its flag `critical`."""
        builder = x509.CertificateBuilder(self.name, subject, key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(begin).not_valid_after(end)
        for extension, critical in (
            *extensions,
            (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
            (x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), False),
        ):
            builder = builder.add_extension(extension, critical)
        return builder.sign(self.key, SHA256()).public_bytes(Encoding.PEM)


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])

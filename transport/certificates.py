"""Checks whether a node can use its certificates and keys.

Reports each problem as a TlsFileError with the setting, the path and what to do.
"""

from __future__ import annotations

import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, ObjectIdentifier

from coterie.transport.certificate_ids import is_dns_name, node_ids, node_uri
from coterie.transport.errors import TlsFileError
from coterie.transport.tls import Role, TlsSettings


def load(setting: str, path: str, data: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError as error:
        # The library's error is useful only if the file contains a certificate.
        broken = f": {error}" if b"-----BEGIN CERTIFICATE-----" in data else ""
        raise TlsFileError(setting, path, f"contains no certificate in PEM ('-----BEGIN CERTIFICATE-----'){broken}") from None


def check_ca(path: str, data: bytes, now: datetime.datetime) -> tuple[datetime.datetime, datetime.datetime]:
    """Return the validity period of the CA certificate that expires last.

    During a rotation, the file may also contain expired certificates.
    """
    found = load("ca", path, data)
    last = max(found, key=lambda certificate: certificate.not_valid_after_utc)
    check_time("ca", path, last, now)
    return last.not_valid_before_utc, last.not_valid_after_utc


def check_time(setting: str, path: str, certificate: x509.Certificate, now: datetime.datetime) -> None:
    if now > certificate.not_valid_after_utc:
        raise TlsFileError(setting, path, f"expired at {_utc(certificate.not_valid_after_utc)}: renew it")
    if now < certificate.not_valid_before_utc:
        raise TlsFileError(
            setting, path, f"is not valid before {_utc(certificate.not_valid_before_utc)}: wait, or correct this machine's clock"
        )


def check_purpose(settings: TlsSettings, leaf: x509.Certificate, role: Role) -> None:
    try:
        uses = set(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        return
    wanted: list[tuple[ObjectIdentifier, str]] = []
    if role == "node":
        wanted.append((ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth"))
    if role == "client" or settings.ca:
        wanted.append((ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth"))
    missing = [name for use, name in wanted if use not in uses]
    if missing and ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE not in uses:
        raise TlsFileError(
            "cert",
            settings.cert,
            f"its extended key usage lacks {' and '.join(missing)}: issue a certificate that includes it, because a node is both a server and a client",
        )


def check_id(settings: TlsSettings, leaf: x509.Certificate) -> None:
    """Check that the certificate contains the id of this node.

    Other nodes would refuse it if it did not.
    """
    wanted = settings.node_id
    if wanted and wanted not in node_ids(leaf.public_bytes(Encoding.DER)):
        name = f"the DNS name {wanted!r}" if is_dns_name(wanted) else f"the URI {node_uri(wanted)!r}"
        raise TlsFileError(
            "cert",
            settings.cert,
            f"does not name this node, so other nodes refuse it: issue a certificate with {name} among its subject alternative names, "
            "or set tls_verify_ids=False on every node until all certificates are reissued",
        )


def check_key(settings: TlsSettings, leaf: x509.Certificate, data: bytes) -> None:
    try:
        key = load_pem_private_key(data, None)
    except TypeError:
        raise TlsFileError("key", settings.key, "is encrypted: give a key without a passphrase that only this process can read") from None
    except (ValueError, UnsupportedAlgorithm):
        raise TlsFileError("key", settings.key, "contains no private key in PEM ('-----BEGIN PRIVATE KEY-----')") from None
    form = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    if key.public_key().public_bytes(*form) != leaf.public_key().public_bytes(*form):
        raise TlsFileError("key", settings.key, f"does not match the certificate in {settings.cert!r}: give the key that it was issued for")


def authority_of(chain: list[x509.Certificate], ca: bytes) -> x509.Certificate | None:
    """Return the authority in `ca` that vouches for a chain, or None.

    It either issued the last certificate of the chain, or is itself part of the chain. If there are several, we return the one that expires
    last.
    """
    found = [authority for authority in x509.load_pem_x509_certificates(ca) if _issued(chain[-1], authority) or authority in chain]
    return max(found, key=lambda authority: authority.not_valid_after_utc, default=None)


def _issued(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):  # another authority issued the certificate
        return False
    return True


def _utc(moment: datetime.datetime) -> str:
    return moment.strftime("%Y-%m-%d %H:%M:%S UTC")

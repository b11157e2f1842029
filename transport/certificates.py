"""Checks whether a node can use its certificates and keys.

Reports each problem as a TlsFileError with the setting, the path and what to do.
"""

from __future__ import annotations

import contextlib
import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, ObjectIdentifier, PublicKeyAlgorithmOID

from coterie.transport.certificate_ids import is_dns_name, node_ids, node_uri
from coterie.transport.errors import TlsFileError
from coterie.transport.tls_settings import TlsRole, TlsSettings

# gRPC brings BoringSSL, which supports less than OpenSSL, and reports no reason.
_GRPC_VERIFIES: Final = frozenset({"RSA", "secp256r1", "secp384r1"})  # in a handshake
_GRPC_LOADS: Final = _GRPC_VERIFIES | {"secp521r1", "Ed25519"}
_GRPC_ISSUERS: Final = _GRPC_LOADS | {"secp224r1"}
_USUAL_KEYS: Final = "a key of the type RSA, ECDSA P-256 or ECDSA P-384"
_KEY_TYPES: Final = {
    PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5: "RSA",
    PublicKeyAlgorithmOID.RSASSA_PSS: "RSA-PSS",
    PublicKeyAlgorithmOID.ED25519: "Ed25519",
    PublicKeyAlgorithmOID.ED448: "Ed448",
    PublicKeyAlgorithmOID.DSA: "DSA",
}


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


def _missing_uses(settings: TlsSettings, certificate: x509.Certificate, role: TlsRole) -> list[str]:
    uses = _extension(certificate, x509.ExtendedKeyUsage)
    wanted: list[tuple[ObjectIdentifier, str]] = []
    if role == "node":
        wanted.append((ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth"))
    if role == "client" or settings.ca:
        wanted.append((ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth"))
    return [name for use, name in wanted if uses is not None and use not in uses]


def _extension[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def check_purpose(settings: TlsSettings, leaf: x509.Certificate, role: TlsRole) -> None:
    missing = _missing_uses(settings, leaf, role)
    if missing and ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE not in (_extension(leaf, x509.ExtendedKeyUsage) or ()):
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
    except ValueError, UnsupportedAlgorithm:
        raise TlsFileError("key", settings.key, "contains no private key in PEM ('-----BEGIN PRIVATE KEY-----')") from None
    form = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    if key.public_key().public_bytes(*form) != leaf.public_key().public_bytes(*form):
        raise TlsFileError("key", settings.key, f"does not match the certificate in {settings.cert!r}: give the key that it was issued for")


def flaw_of_issuer(settings: TlsSettings, issuer: x509.Certificate) -> str:
    """Return why the extensions of a CA keep it from vouching for a node, or ""."""
    try:
        constraints = _extension(issuer, x509.BasicConstraints)
        usage = _extension(issuer, x509.KeyUsage)
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:  # OpenSSL accepts more than this parser.
        return ""
    if (constraints is not None and not constraints.ca) or (usage is not None and not usage.key_cert_sign):
        return "may not sign certificates, by its basic constraints or its key usage"
    if missing := _missing_uses(settings, issuer, "node"):
        return f"has an extended key usage that lacks {' and '.join(missing)}"
    return ""


def problem_of_grpc(settings: TlsSettings, chain: list[x509.Certificate], authority: x509.Certificate | None) -> str:
    """Return why gRPC between nodes fails with this certificate, or "".

    Raises TlsFileError if gRPC's server can't even load it.
    """
    kind = _key_type(chain[0])
    problem = f"has a key of the type {kind}, which gRPC does not support: issue a certificate with {_USUAL_KEYS}"
    if kind not in _GRPC_LOADS:
        raise TlsFileError("cert", settings.cert, problem)
    if settings.skip_verify and not settings.ca:  # gRPC verifies nothing
        return ""
    if kind not in _GRPC_VERIFIES:
        return problem
    signed = chain[: chain.index(authority)] if authority in chain else chain
    for issuer in filter(None, (*signed[1:], authority)):
        if (kind := _key_type(issuer)) not in _GRPC_ISSUERS:
            return f"comes from a CA with a key of the type {kind}, which gRPC does not support: use a CA with {_USUAL_KEYS}"
    if not all(map(_grpc_verifies_signature, signed)):
        return "has a signature that gRPC does not support: sign it with SHA-256, SHA-384 or SHA-512, and for RSA-PSS with a salt of that length"
    return ""


def _key_type(certificate: x509.Certificate) -> str:
    algorithm = certificate.public_key_algorithm_oid
    if algorithm == PublicKeyAlgorithmOID.EC_PUBLIC_KEY:
        with contextlib.suppress(ValueError, UnsupportedAlgorithm):
            if isinstance(key := certificate.public_key(), ec.EllipticCurvePublicKey):
                return key.curve.name
    return _KEY_TYPES.get(algorithm, algorithm.dotted_string)


def _grpc_verifies_signature(certificate: x509.Certificate) -> bool:
    try:
        digest, scheme = certificate.signature_hash_algorithm, certificate.signature_algorithm_parameters
    except ValueError, UnsupportedAlgorithm:
        return False
    if isinstance(scheme, padding.PSS):
        return isinstance(digest, (hashes.SHA256, hashes.SHA384, hashes.SHA512)) and scheme._salt_length == digest.digest_size
    return digest is None or not digest.name.startswith("sha3-")


def _utc(moment: datetime.datetime) -> str:
    return moment.strftime("%Y-%m-%d %H:%M:%S UTC")

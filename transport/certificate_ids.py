"""Reads node ids and roles from certificates whose chain the caller has verified.

The subject alternative names contain the id as a DNS name. If the id is not a DNS name, they contain the URI `coterie://node/<id>`
(percent-encoded). The certificate of `coterie tls export` contains the URI `coterie://role/<role>`.
"""

from __future__ import annotations

import functools
import re
import urllib.parse
from typing import Final

from coterie.transport.tokens import GRANTED, Role

NODE_URI: Final = "coterie://node/"
ROLE_URI: Final = "coterie://role/"
# The certificates of all nodes usually contain this name, so it identifies no node.
SHARED: Final = "localhost"
_DNS_NAME: Final = re.compile(r"(?=.{1,128}\Z)[A-Za-z0-9_]([A-Za-z0-9_-]{0,62})(\.[A-Za-z0-9_]([A-Za-z0-9_-]{0,62}))*\Z")
_ALL_NUMBERS: Final = re.compile(r"[0-9.]+\Z")


def is_dns_name(node_id: str) -> bool:
    """Return whether a certificate can contain this id as a DNS name.

    IP addresses and `localhost` need the URI.
    """
    return bool(_DNS_NAME.match(node_id)) and not _ALL_NUMBERS.match(node_id) and node_id.lower() != SHARED


def node_uri(node_id: str) -> str:
    """Return the URI that a certificate contains for an id that is not a DNS name."""
    return NODE_URI + urllib.parse.quote(node_id, safe="")


@functools.lru_cache(maxsize=1024)
def is_client_only(certificate: bytes) -> bool:
    """Return whether the extended key usage of a DER certificate excludes servers.

    No node has such a certificate, because nodes are servers.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    try:
        uses = set(x509.load_der_x509_certificate(certificate).extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except ValueError, x509.ExtensionNotFound:
        return False
    return not uses & {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}


@functools.lru_cache(maxsize=1024)
def certified_role(certificate: bytes) -> Role | None:
    """Return the role in a verified DER certificate, or None if it names none."""
    if not certificate:
        return None
    from cryptography import x509

    try:
        names = x509.load_der_x509_certificate(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    # A role of a later version is unknown here, and must not count as no limit.
    return min((GRANTED.get(uri.removeprefix(ROLE_URI), Role.PROBE) for uri in uris if uri.startswith(ROLE_URI)), default=None)


@functools.lru_cache(maxsize=1024)
def node_ids(certificate: bytes) -> frozenset[str]:
    """Return the ids of nodes in a certificate.

    Ids are case-sensitive, and a name with a wildcard is not an id.

    Args:
        certificate: The peer's verified certificate in DER, or b"" if it has none.

    Returns:
        The ids. Empty for a certificate of a client, which contains no ids or is not valid for servers.
    """
    if not certificate:
        return frozenset()
    # Imported here because a node without TLS does not need this library.
    from cryptography import x509

    if is_client_only(certificate):
        return frozenset()
    try:
        extensions = x509.load_der_x509_certificate(certificate).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return frozenset()
    found = {name for name in names.get_values_for_type(x509.DNSName) if is_dns_name(name)}
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    others = (urllib.parse.unquote(uri.removeprefix(NODE_URI)) for uri in uris if uri.startswith(NODE_URI))
    # If an id is a valid DNS name, gRPC accepts only the DNS name, so we ignore the URI here too.
    found.update(node_id for node_id in others if not is_dns_name(node_id))
    return frozenset(found)

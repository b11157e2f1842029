"""Creates certificates, gossip keys and tokens.

Used by `coterie tls init`, which is for development, and `coterie token`.

The certificate of a node is valid for servers and clients, and contains all names and addresses of the node.
Existing files are never overwritten. Only the owner can read files with secrets.
"""

from __future__ import annotations

import base64
import datetime
import ipaddress
import os
import re
import secrets
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coterie.actors.runtime.arguments import items
from coterie.cli import streams
from coterie.cli.output import CommandError, as_table, print_json, program
from coterie.transport.addresses import is_ip
from coterie.transport.certificate_ids import is_dns_name, node_uri
from coterie.transport.text_files import usual_pem
from coterie.transport.tokens import line_of, new_token

LOCAL: Final = ("localhost", "127.0.0.1", "::1")
RESERVED: Final = ("ca", "client")  # file names that cannot be node ids
MAX_DAYS: Final = 3650
_NODE: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,63}\Z")
_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\Z")


def make_token(role: str, path: str) -> None:
    """Write a new token to a file, and print the line that the nodes need for it.

    Raises CommandError.
    """
    token = new_token()
    report = sys.stdout
    try:
        if streams.is_stream(path):
            with streams.writing(path) as stream:
                stream.write(token.encode() + b"\n")
                if streams.is_standard_output(stream):
                    report = sys.stderr
        else:
            _write_new(Path(path), token.encode() + b"\n", 0o600)
    except FileExistsError:
        raise CommandError(f"{path!r} already exists, and is not overwritten: give another FILE") from None
    except OSError as error:
        raise CommandError(f"{path!r}: {error.strerror}: give a FILE in a directory that this user may write to") from None
    report.write(line_of(role, token) + "\n")


def init(directory: str, nodes: str, hosts: str, days: int, output: str | None) -> None:
    """Create the files of `coterie tls init`, and print their names.

    Raises CommandError.
    """
    made = make_files(Path(directory), items(nodes), items(hosts), days)
    if as_table(output):
        sys.stdout.write(_instructions(made))
    else:
        print_json(_document(made))


class Credentials(NamedTuple):
    """The files that `make_files` has created.

    Each pair contains a certificate and its key.

    Attributes:
        new_ca: Whether the CA is new. If not, it existed before.
        gossip_key: The file with a key in base64, for `Config.gossip_key`.
    """

    ca: Path
    nodes: dict[str, tuple[Path, Path]]
    client: tuple[Path, Path]
    new_ca: bool
    gossip_key: Path


def make_files(directory: Path, nodes: list[str], hosts: list[str], days: int = 365) -> Credentials:
    """Create certificates for nodes.

    Each certificate is also valid for the names in `hosts`. Raises CommandError.
    """
    _check(directory, nodes, hosts, days)
    ca, ca_key = directory / "ca.pem", directory / "ca-key.pem"
    pairs = {name: (directory / f"{name}.pem", directory / f"{name}-key.pem") for name in nodes}
    client = directory / "client.pem", directory / "client-key.pem"
    gossip_key = directory / "gossip.key"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        new_ca = not (ca.exists() and ca_key.exists())
        paths = [path for pair in pairs.values() for path in pair]
        if new_ca:
            paths += [ca, ca_key, *client]
        existing = [str(path) for path in paths if path.exists()]
        if existing:
            raise CommandError(
                f"{', '.join(existing)}: already exists, and is not overwritten; give another --dir, or move the files to another directory"
            )
        issuer = _Issuer.new(ca, ca_key) if new_ca else _Issuer.read(ca, ca_key)
        for name, (certificate, key) in pairs.items():
            issuer.issue(name, [name, *LOCAL, *hosts], days, certificate, key)
        if not client[0].exists():
            issuer.issue("client", [], days, *client)
        if not gossip_key.exists():
            _write_new(gossip_key, base64.b64encode(secrets.token_bytes(32)) + b"\n", 0o600)
    except OSError as error:
        raise CommandError(f"--dir {str(directory)!r}: {error}; give a directory that this user may write to") from None
    return Credentials(ca, pairs, client, new_ca, gossip_key)


def _check(directory: Path, nodes: list[str], hosts: list[str], days: int) -> None:
    if not nodes:
        raise CommandError("--nodes is empty: give at least one id, such as n1,n2,n3")
    for name in nodes:
        # The certificate of a node n1-key would have the name n1-key.pem, which is the key of n1.
        taken = (*RESERVED, *(set(nodes) - {name}))
        if not _NODE.match(name) or name in RESERVED or nodes.count(name) > 1 or name.removesuffix("-key") in taken:
            raise CommandError(
                f"--nodes {name!r}: each id is used as a file name: give unique ids of letters, digits, '.', '_' and '-', and not {' or '.join(RESERVED)}"
            )
    for host in hosts:
        if not is_ip(host) and not _HOST.match(host):
            raise CommandError(f"--hosts {host!r}: give names and IP addresses without ports: node1.example,10.0.0.1")
        covered = next((name for name in nodes if host == f"*.{name.partition('.')[2]}"), None)
        if covered is not None:
            raise CommandError(
                f"--hosts {host!r} covers the node id {covered!r}, so every node could impersonate that node; give names that are not ids"
            )
        if host in nodes or (directory / f"{host}.pem").exists():
            raise CommandError(f"--hosts {host!r} is the id of a node, and only that node's certificate may contain it; omit it")
    if not 1 <= days <= MAX_DAYS:
        raise CommandError(f"--days {days}: give 1 to {MAX_DAYS}")


class _Issuer:
    """A certificate authority that can issue certificates."""

    def __init__(self, certificate: x509.Certificate, key: Any) -> None:
        self._certificate, self._key = certificate, key

    @classmethod
    def new(cls, path: Path, key_path: Path) -> _Issuer:
        key, name = ec.generate_private_key(ec.SECP256R1()), _name("coterie development CA")
        usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        builder = _builder(name, name, key, MAX_DAYS).add_extension(x509.BasicConstraints(True, 0), True).add_extension(usage, True)
        certificate = builder.sign(key, SHA256())
        _write_pair(path, certificate, key_path, key)
        return cls(certificate, key)

    @classmethod
    def read(cls, path: Path, key_path: Path) -> _Issuer:
        try:
            certificate = x509.load_pem_x509_certificate(usual_pem(path.read_bytes()))
            key = load_pem_private_key(usual_pem(key_path.read_bytes()), None)
        except (ValueError, TypeError) as error:
            raise CommandError(f"{path} and {key_path} are not a certificate and its key in PEM: {error}; give another --dir") from None
        if key.public_key() != certificate.public_key():
            raise CommandError(f"{key_path} is not the key of {path}; give another --dir")
        return cls(certificate, key)

    def issue(self, name: str, names: list[str], days: int, path: Path, key_path: Path) -> None:
        """Issue a certificate.

        Args:
            names: The host names and addresses of a server, or [] for a client.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH] if not names else [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = _builder(_name(name), self._certificate.subject, key, days)
        builder = builder.add_extension(x509.BasicConstraints(False, None), True).add_extension(x509.ExtendedKeyUsage(uses), False)
        if names:
            alternatives: list[x509.GeneralName] = [
                x509.IPAddress(ipaddress.ip_address(n)) if is_ip(n) else x509.DNSName(n) for n in dict.fromkeys(names)
            ]
            if not is_dns_name(name):
                alternatives.append(x509.UniformResourceIdentifier(node_uri(name)))
            builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), False)
        authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        _write_pair(path, builder.add_extension(authority, False).sign(self._key, SHA256()), key_path, key)


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _builder(subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: int) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))  # so that machines with a slow clock accept the certificate
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _write_pair(path: Path, certificate: x509.Certificate, key_path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    _write_new(key_path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600)
    _write_new(path, certificate.public_bytes(Encoding.PEM), 0o644)


def _write_new(path: Path, data: bytes, mode: int) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)


# -- output ---------------------------------------------------------------------------------------------------------------------------


def _document(made: Credentials) -> dict[str, Any]:
    return {
        "ca": str(made.ca),
        "newCA": made.new_ca,
        "nodes": {name: {"cert": str(certificate), "key": str(key)} for name, (certificate, key) in made.nodes.items()},
        "gossipKey": str(made.gossip_key),
        "client": {"cert": str(made.client[0]), "key": str(made.client[1])},
    }


def _instructions(made: Credentials) -> str:
    lines = [
        f"{'created' if made.new_ca else 'used'} the development CA {made.ca}; its private key is in the same directory, so don't use the CA in production"
    ]
    lines += [f"created {certificate} and {key}" for certificate, key in made.nodes.values()]
    name, (certificate, key) = next(iter(made.nodes.items()))
    client = f"--tls-enable --tls-ca {made.ca} --tls-cert {made.client[0]} --tls-key {made.client[1]}"
    lines += [
        f"client certificate: {made.client[0]}, key: {made.client[1]}",
        f"gossip key: {made.gossip_key}",
        "",
        f"gossip:   export COTERIE_GOSSIP_KEY=$(cat {made.gossip_key})",
        f"a node:   {program()} run --id {name} … --tls-enable --tls-ca {made.ca} --tls-cert {certificate} --tls-key {key}",
        f"a client: {program()} status {client}",
        f"curl:     curl --cacert {made.ca} --cert {made.client[0]} --key {made.client[1]} https://127.0.0.1:17946/status",
    ]
    return "\n".join(lines) + "\n"

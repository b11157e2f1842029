"""Certificates that `coterie tls init` did not make, and a gRPC port that a follower can't reach."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from coterie import Cluster, ConfigError
from coterie.actors.management.client import NodeClient
from coterie.testing import LocalCluster
from coterie.transport.tls import Tls
from tests.support.authority import HOUR, Files, Pair, key_pem, now
from tests.support.ports import free_address
from tests.support.waiting import eventually

ANY = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
RSA = rsa.generate_private_key(65537, 2048)


def curve(kind=ec.SECP256R1):
    return ec.generate_private_key(kind())


def certificate(name, key, issuer, issuer_key, digest=hashes.SHA256, **signing):
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={text}") for text in (name, issuer))
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), now() - HOUR, now() + 9000 * HOUR)
    builder = builder.add_extension(x509.BasicConstraints(name == "ca", None), True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
    edwards = isinstance(issuer_key, (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey))
    return builder.sign(issuer_key, None if edwards else digest(), **signing).public_bytes(Encoding.PEM)


def files(directory, name, key, ca_key, root_key=None, **signing):
    ca = certificate("ca", ca_key, "root" if root_key else "ca", root_key or ca_key)
    return Files(directory / name, ca, Pair(certificate(name, key, "ca", ca_key, **signing), key_pem(key)))


def pss(salt):
    return {"rsa_padding": padding.PSS(padding.MGF1(hashes.SHA256()), salt)}


@pytest.mark.parametrize(
    ("key", "ca_key", "more"),
    [
        (curve(ec.SECP384R1), ed25519.Ed25519PrivateKey.generate(), {"root_key": curve()}),
        pytest.param(RSA, RSA, pss(32), marks=pytest.mark.long),
    ],
    ids=["P-384 from an intermediate CA with Ed25519", "RSA with PSS"],
)
def test_a_follower_writes(tmp_path, key, ca_key, more):
    first, second = (files(tmp_path, name, key, ca_key, **more).config() | ANY for name in ("n1", "n2"))
    with Cluster(node_id="n1", in_memory=True, bootstrap=True, **first) as n1:
        n1.publish("t", b"1")
        with Cluster(node_id="n2", in_memory=True, seeds_csv=n1.ref.addresses()["gossip"], **second) as n2:
            n1.join("n2", n2.ref.addresses()["raft"])
            assert n2.publish("t", b"2").seq == 2


@pytest.mark.parametrize(
    ("key", "ca_key", "signing", "reason"),
    [
        (ed25519.Ed25519PrivateKey.generate(), curve(), {}, "has a key of the type Ed25519"),
        (ed448.Ed448PrivateKey.generate(), curve(), {}, "has a key of the type Ed448"),
        (curve(ec.SECP521R1), curve(), {}, "has a key of the type secp521r1"),
        (curve(ec.SECP256K1), curve(), {}, "has a key of the type secp256k1"),
        (curve(), curve(ec.BrainpoolP256R1), {}, "a CA with a key of the type brainpoolP256r1"),
        (curve(), RSA, {"digest": hashes.SHA3_256}, "has a signature that gRPC does not support"),
        (curve(), RSA, pss(padding.PSS.MAX_LENGTH), "has a signature that gRPC does not support"),
    ],
)
def test_a_node_with_seeds_refuses_what_grpc_cannot_use(tmp_path, key, ca_key, signing, reason):
    with pytest.raises(ConfigError, match=f"tls_cert.*{reason}"):
        Cluster(
            node_id="n2", in_memory=True, seeds_csv=free_address(), **files(tmp_path, "n2", key, ca_key, **signing).config(), **ANY
        ).start()


def test_a_single_node_starts_with_such_a_key_and_warns(tmp_path):
    tls = files(tmp_path, "n1", ed25519.Ed25519PrivateKey.generate(), curve())
    with Cluster(node_id="n1", in_memory=True, bootstrap=True, **tls.config(), **ANY) as node:
        assert node.publish("t", b"x").seq == 1
        assert any("other nodes can't work with this one" in text and "Ed25519" in text for text in node.status().warnings)


def test_a_rotation_to_such_a_key_keeps_the_working_certificate(tmp_path):
    ca_key = curve()
    tls = Tls(files(tmp_path, "n1", curve(), ca_key).settings, "n1", watch=False)
    before = tls.state
    files(tmp_path, "n1", ed25519.Ed25519PrivateKey.generate(), ca_key)
    assert not tls.reload(again=True) and tls.state is before
    assert "the old files remain in use" in tls.warnings()[0] and "Ed25519" in tls.warnings()[0]


def test_both_sides_warn_while_a_follower_cannot_reach_the_leaders_grpc_port(monkeypatch):
    call, closed_port, blocked = NodeClient._call, free_address(), [True]

    def through_firewall(client, address, *arguments, **more):
        return call(client, closed_port if blocked else address, *arguments, **more)

    def warnings(node):
        return [text for text in node.status(local=True).warnings if text.startswith("n2 can't reach the gRPC port of the leader")]

    monkeypatch.setattr(NodeClient, "_call", through_firewall)
    with LocalCluster(2, isolation="thread") as cluster:
        eventually(lambda: [len(warnings(node)) for node in cluster.nodes.values()] == [1, 1])
        blocked.clear()
        eventually(lambda: not any(map(warnings, cluster.nodes.values())))

"""The secret of a cluster: which ones are refused, and the keys and certificates that it gives."""

from __future__ import annotations

import base64
import contextlib
import datetime
import os
import random
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from coterie import Config, ConfigError
from coterie.actors.config import gossip_security, open_client_tls, open_secret
from coterie.cli import commands
from coterie.proto.errors import Stranger
from coterie.proto.gossip_codec import decode_packet, encode_packet
from coterie.proto.gossip_messages import Ack
from coterie.proto.gossip_security import Security
from coterie.proto.gossip_stream import StreamDecoder, encode_stream
from coterie.transport.certificate_ids import certified_role, node_ids
from coterie.transport.errors import TlsError
from coterie.transport.secret import authority_number, fingerprint, gossip_key, new_secret, parse_secrets
from coterie.transport.secret_authority import issue
from coterie.transport.secret_gossip import WARN_FOR, SecretSecurity
from coterie.transport.secret_tls import SecretTls
from coterie.transport.tls import Tls
from coterie.transport.tls_settings import TlsSettings
from coterie.transport.tokens import Role

OLD, NEW, OTHER = "5f1d8c0b7a3e49d2b6c4e81f09a7d35c", "Zk3vQ9xT1mB7yLw0RcHs5g", "e07b94c1d5a8426f83b1c97e2d60fa45"
BOTH = f"{OLD},{NEW}"
DAY = datetime.timedelta(days=1)


def node(secret: str = OLD, name: str = "n1", **more) -> SecretTls:
    tls = SecretTls(secret, node_id=name, **more)
    tls.close()  # the test calls `reload` itself
    return tls


def handshake(server: Tls, client: Tls) -> bytes:
    """Return the certificate that the client sees. Raises the TlsError of the side that fails first."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = client.client().wrap_bio(down, up, False, client.name_of("10.1.2.3"))
    accepting = server.server().wrap_bio(up, down, True)
    for tls, side in [(client, dialling), (server, accepting)] * 3:
        try:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        except ssl.SSLError as error:
            raise tls.explain(error) from None
    assert accepting.getpeercert(True)
    return dialling.getpeercert(True)


def gossip(secret: str, **more) -> SecretSecurity:
    return SecretSecurity(current_keys=node(secret).gossip_keys, **more)


def test_the_derivation_is_that_of_the_page_on_formats() -> None:
    derived = [gossip_key(OLD).hex(), f"{authority_number(OLD):064x}", fingerprint(OLD)]
    assert derived == [
        "ae82d28f475c9d7c85d9352932ee565b3207b7d5b12b38c23a32530b421763ab",
        "c637fb4286098aaaf26713ed3c8574b257eb74297b3d0b269cb7e045e330ddff",
        "fa545f93",
    ]
    page = (Path(__file__).parents[3] / "docs/internals/formats.md").read_text()
    assert [value for value in (OLD, *derived) if value not in page] == []


def test_a_gossip_message_keeps_its_format() -> None:
    assert gossip(BOTH, nonce=bytes).seal(b"ping", b"label").hex() == (
        "c0000000000000000000000000b511603d435a5b87c917724d0e05e5896c2ddbca2c71634a9e76be376d2129deea4b39f532fb104a59b76e"
        "9137ad256d026ef3bc01848e27c656203f06f312a773e1b4a9af61b4ba52d69ecb5e542ed10776007f"
    )


@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        ("hunter2", "too short"),
        (OLD[:-1], "too short"),
        (NEW[:-1] + "==", "too short"),
        ("80417295063184729506138472950613", "too short"),
        ("7c9e6679-7425-40de-944b-e07fc1f90ae7", "UUID"),
        ("x" * 64, "repetitions"),
        ("0123456789abcdef" * 4, "repetitions"),
        ("abcdefghijklmnopqrstuvwxyz012345", "sequences"),
        ("correct-horse-battery-staple", "words"),
        ("MySuperSecretPassword123456", "words"),
        ("PLEASE_CHANGE_THIS_SECRET_IN_PRODUCTION", "words"),
        ("a long sentence that only we know about", "space"),
        (f"{OLD}\u00e9", "ASCII"),
        (f"{OLD},hunter2", "second part"),
        (f"{BOTH},{OTHER}", "3 parts"),
        ("Zk3v" * 2000, "more than 4096"),
    ],
    ids=lambda value: value[:20],
)
def test_a_weak_secret_is_refused_and_not_shown(secret: str, reason: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(secret)
    for attempt in (
        lambda: Config(node_id="n1", secret=secret),
        lambda: open_secret(Config(node_id="n1", secret_file=tmp_path / "secret")),
    ):
        with pytest.raises(ConfigError, match=reason) as caught:
            attempt()
        assert secret[:7] not in f"{caught.value!r} {vars(caught.value)}"


@pytest.mark.parametrize(
    "secret",
    [
        "unzip-jukebox-awkward-yoga-puzzle-ivory-skyway",
        "geheimer-schluessel-fuer-produktion",
        "acme-backend-queue-key-staging-2025",
        "there-is-a-lantern-on-the-northern-shore",
    ],
)
def test_a_secret_that_an_earlier_version_accepted_keeps_working(secret: str) -> None:
    assert open_secret(Config(node_id="n1", secret=secret)).gossip_keys() == (gossip_key(secret),)


def test_128_random_bits_are_enough_in_every_usual_encoding() -> None:
    rng = random.Random(1)
    for data in (rng.randbytes(16) for _ in range(500)):
        for text in (
            data.hex(),
            data.hex(":").upper(),
            *(encode(data).decode() for encode in (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode)),
        ):
            assert parse_secrets(text) == (text,)
    assert len(bytes.fromhex(parse_secrets(new_secret())[0])) == 32


@pytest.mark.parametrize("text", [f"{OLD}\n{NEW}", f"{OLD};{NEW}", f'"{BOTH}"', f'["{OLD}", "{NEW}"]', f"{BOTH},{NEW},"])
def test_a_file_and_a_variable_with_the_same_text_give_the_same_keys(text: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(text)
    for given in ({"secret": text}, {"secret_file": tmp_path / "secret"}):
        assert open_secret(Config(node_id="n1", **given)).gossip_keys() == (gossip_key(OLD), gossip_key(NEW))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_spaces_line_ends_and_a_byte_order_mark_are_no_part_of_a_secret(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(f" {OLD} ,\r\n{NEW}\r\n".encode(encoding))
    assert Config(node_id="n1", secret_file=tmp_path / "secret").read_secret() == BOTH
    assert open_client_tls(Config(node_id="n1", secret=f"\ufeff{OLD}\n")).fingerprints == (fingerprint(OLD),)


@pytest.mark.parametrize(
    "settings", [{"secret_file": OLD}, {"secret_file": f"{NEW}/{NEW}"}, {"secret": OLD.encode() + b"\xff"}, {"secrets": OLD}]
)
def test_a_secret_in_the_wrong_place_is_not_shown(settings: dict) -> None:
    with pytest.raises((ConfigError, TypeError)) as caught:
        open_secret(Config(node_id="n1", **settings))
    assert OLD not in str(caught.value) and NEW not in str(caught.value)


@pytest.mark.parametrize(
    ("one", "other"), [(OLD, OLD), (OLD, BOTH), (NEW, BOTH), (BOTH, BOTH), (BOTH, f"{NEW},{OLD}"), (BOTH, f"{NEW},{OTHER}")]
)
def test_peers_with_a_common_secret_understand_each_other(one: str, other: str) -> None:
    for sender, receiver in ((one, other), (other, one)):
        assert node_ids(handshake(node(receiver), SecretTls(sender))) == {"n1"}
        assert decode_packet(encode_packet([Ack(7)], security=gossip(sender)), gossip(receiver)).messages == (Ack(7),)
        assert StreamDecoder(gossip(receiver)).feed(encode_stream(Ack(7), gossip(sender))) == Ack(7)


@pytest.mark.parametrize("own", [OLD, BOTH])
def test_a_peer_with_another_secret_is_refused_in_plain_words(own: str) -> None:
    with pytest.raises(TlsError, match="has another secret"):
        handshake(node(own), SecretTls(OTHER))
    careless = SecretTls(OTHER)
    careless.client().check_hostname, careless.client().verify_mode = False, ssl.CERT_NONE
    with pytest.raises(TlsError, match="has another secret"):
        handshake(node(own), careless)
    with pytest.raises(Stranger, match="has another secret"):
        decode_packet(encode_packet([Ack(7)], security=gossip(OTHER)), gossip(own))


def test_gossip_without_the_secret_is_refused_in_both_directions() -> None:
    for other in (None, Security(keys=(gossip_key(OLD),))):
        with pytest.raises(Stranger, match="has no secret"):
            decode_packet(encode_packet([Ack(7)], security=other), gossip(OLD))
        with pytest.raises(Stranger, match="secret"):
            decode_packet(encode_packet([Ack(7)], security=gossip(OLD)), other)


def test_gossip_with_any_altered_or_missing_byte_is_refused() -> None:
    security = gossip(BOTH)
    sealed = security.seal(b"ping", b"")
    assert len(sealed) == 4 + security.overhead
    for position in range(len(sealed)):
        for damaged in (sealed[:position], sealed[:position] + bytes([sealed[position] ^ 1]) + sealed[position + 1 :]):
            with pytest.raises(Stranger):
                security.open(damaged, b"")


def test_the_warning_about_another_secret_names_few_peers_and_ends() -> None:
    now = [0.0]
    security = gossip(OLD, clock=lambda: now[0])
    for number in range(100):
        security.refused(f"10.0.0.{number}", Stranger("another secret", ""))
    (warning,) = security.warnings("n1")
    assert "10.0.0.99 have different secrets" in warning and warning.count("10.0.0.") == 5
    now[0] += WARN_FOR
    assert security.warnings("n1") == ()


def test_the_advice_to_export_a_certificate_says_that_it_gives_full_access() -> None:
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    client = SecretTls(OLD)
    client.client = lambda: anonymous
    with pytest.raises(TlsError, match=r"`coterie tls export`.*the role read unless you choose another"):
        handshake(node(), client)


@pytest.mark.parametrize("name", ["n1", "Knoten 1", "10.0.0.1", "localhost", "n" * 128])
def test_a_certificate_names_only_its_node(name: str) -> None:
    assert node_ids(handshake(node(name=name), SecretTls(OLD))) == {name}


def test_a_client_s_certificate_is_not_that_of_a_node() -> None:
    certificate = ssl.PEM_cert_to_DER_cert(SecretTls(OLD).state.files.chain.decode())
    assert "only for clients" in node().refusal(certificate)


@pytest.mark.parametrize("days", [-40, -29, 29, 40])
def test_clocks_may_differ_by_thirty_days(days: int) -> None:
    skewed = node(clock=lambda: datetime.datetime.now(datetime.UTC) + days * DAY)
    with pytest.raises(TlsError, match="clocks differ") if abs(days) > 30 else contextlib.nullcontext():
        assert handshake(skewed, SecretTls(OLD))


@pytest.mark.parametrize("days", [-400, 400])
def test_a_node_and_a_client_renew_their_certificates_when_time_passes_or_jumps(days: int) -> None:
    now = [datetime.datetime.now(datetime.UTC) + days * DAY]
    server, client = node(clock=lambda: now[0]), SecretTls(OLD, clock=lambda: now[0])
    assert not server.reload()
    now[0] -= days * DAY
    assert server.reload()
    assert handshake(server, client)
    assert server.warnings() == ()


def test_a_broken_secret_file_leaves_the_previous_secret_in_use(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(OLD)
    server = node("", secret_file=str(file))
    file.write_text("hunter2")
    assert not server.reload()
    assert handshake(server, SecretTls(OLD))
    (warning,) = server.warnings()
    assert "keeps its previous secret" in warning and "hunter2" not in warning
    file.write_text(NEW)
    assert server.reload()
    assert handshake(server, SecretTls(NEW))
    assert (server.warnings(), server.gossip_keys()) == ((), (gossip_key(NEW),))


@pytest.mark.parametrize("system", ["with memfd", "without memfd", "without /dev/fd"])
def test_no_key_stays_in_a_file(system: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if system == "without /dev/fd" else tmp_path / "missing"))
    if system != "with memfd":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    if system == "without /dev/fd":
        monkeypatch.setattr(os, "access", lambda *_: False)
    assert handshake(node(BOTH), SecretTls(OLD))
    assert list(tmp_path.iterdir()) == []


def test_explicit_settings_override_the_secret() -> None:
    public = {"node_id": "n1", "secret": OLD, "raft_addr": "10.0.0.1:1", "mem_bind": "10.0.0.1:2"}
    assert Config(**public).tls_from_secret and Config(**public, tls_enable=True, auth_file="auth").tls_from_secret
    assert not Config(**public, tls_enable=True, tls_ca="ca", tls_cert="cert", tls_key="key").tls_from_secret
    assert open_client_tls(Config(node_id="n1", secret=OLD, tls_enable=False)) is None
    assert gossip_security(Config(**public, gossip_key=OTHER), node()).keys == (bytes.fromhex(OTHER),)
    with pytest.raises(ConfigError, match="other machines can reach"):
        Config(**public, tls_enable=False)
    with pytest.raises(ConfigError, match="the secret gives the certificates"):
        Config(**public, tls_skip_verify=True)


def test_files_exported_during_a_rotation_work_before_and_after_it(tmp_path: Path) -> None:
    for secret in (OTHER, BOTH):  # the second run replaces the files
        done = CliRunner().invoke(commands, ["tls", "export", str(tmp_path)], env={"COTERIE_SECRET": secret})
        assert done.exit_code == 0, done.output
    files = [tmp_path / name for name in ("ca.pem", "client.pem", "client-key.pem")]
    assert sorted(tmp_path.iterdir()) == sorted(files) and files[2].stat().st_mode & 0o777 == 0o600
    client = Tls(TlsSettings(*map(str, files), "localhost"), role="client", watch=False)
    assert all(handshake(node(secret), client) for secret in (OLD, BOTH, NEW))


def test_export_keeps_files_of_others(tmp_path: Path) -> None:
    (tmp_path / "client-key.pem").write_text("precious")
    done = CliRunner().invoke(commands, ["tls", "export", str(tmp_path)], env={"COTERIE_SECRET": OLD})
    assert done.exit_code == 2 and "not overwritten" in done.output
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"client-key.pem": "precious"}


def test_a_secret_works_after_the_patches_of_eventlet():
    code = (
        "import eventlet; eventlet.monkey_patch()\n"
        "import secrets; from coterie.transport.secret_tls import SecretTls\n"
        "SecretTls(secrets.token_urlsafe(32), '', '', False)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(("name", "role"), [("", None), ("read", Role.READ), ("node", Role.PROBE), ("auditor", Role.PROBE)])
def test_a_certificate_with_an_unknown_role_gives_no_access(name: str, role: Role | None) -> None:
    chain = issue([new_secret()], "", datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1), name).chain
    assert certified_role(ssl.PEM_cert_to_DER_cert(chain.decode())) is role

"""`coterie tls init` makes private files and never replaces any."""

from __future__ import annotations

import json
import stat
import sys
from pathlib import Path
from typing import Any

import pytest

from coterie.actors.config.fields import parse_keys
from coterie.cli.tls import make_files
from coterie.transport.tls import Tls
from coterie.transport.tls_settings import TlsSettings
from tests.support.wire.sockets import tls_pair


def settings(directory: Path, name: str) -> TlsSettings:
    return TlsSettings(str(directory / "ca.pem"), str(directory / f"{name}.pem"), str(directory / f"{name}-key.pem"))


def test_generated_files_are_private_and_work_for_server_and_client(tmp_path: Path, clusterctl: Any) -> None:
    directory = tmp_path / "certs"
    code, out, err = clusterctl("tls", "init", "--dir", str(directory), "--nodes", "n1,n2", "--hosts", "db.lan,10.0.0.9")
    assert (code, err) == (0, "")
    made = json.loads(out)
    assert (made["ca"], made["newCA"], sorted(made["nodes"])) == (str(directory / "ca.pem"), True, ["n1", "n2"])
    assert made["nodes"]["n1"] == {"cert": str(directory / "n1.pem"), "key": str(directory / "n1-key.pem")}
    assert {path.name for path in directory.iterdir()} == {
        "gossip.key",
        *(f"{name}{end}.pem" for name in ("ca", "n1", "n2", "client") for end in ("", "-key")),
    }
    assert made["gossipKey"] == str(directory / "gossip.key")
    assert [len(key) for key in parse_keys((directory / "gossip.key").read_text())] == [32]
    assert {stat.S_IMODE(path.stat().st_mode) for path in (*directory.glob("*-key.pem"), directory / "gossip.key")} == {0o600}
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    server = Tls(settings(directory, "n1"), watch=False)
    for client in ("n2", "client"):
        side = Tls(settings(directory, client), role="client", watch=False)
        for name in ("localhost", "127.0.0.1", "n1", "db.lan", "10.0.0.9"):
            side.settings = TlsSettings(server_name=name)
            with tls_pair(side, server) as ((out_stream, _), (_, reader)):
                out_stream.send(b"hello")
                assert reader.recv(5) == b"hello"


def test_existing_files_are_kept_and_a_node_can_be_added(tmp_path: Path, clusterctl: Any) -> None:
    directory = str(tmp_path / "certs")
    assert clusterctl("tls", "init", "--dir", directory, "--nodes", "n1")[0] == 0
    before = {path.name: path.read_bytes() for path in Path(directory).iterdir()}
    code, out, err = clusterctl("tls", "init", "--dir", directory, "--nodes", "n2,n1")
    assert (code, out) == (2, "")
    assert "n1.pem" in err and "is not overwritten" in err
    assert {path.name: path.read_bytes() for path in Path(directory).iterdir()} == before
    code, out, _ = clusterctl("tls", "init", "--dir", directory, "--nodes", "n2", "--output", "json")
    assert (code, json.loads(out)["newCA"]) == (0, False)
    assert {name: Path(directory, name).read_bytes() for name in before} == before
    server, client = (Tls(settings(Path(directory), name), watch=False) for name in ("n1", "n2"))
    with tls_pair(client, server):
        pass


def test_incomplete_or_invalid_authority_is_refused(tmp_path: Path, clusterctl: Any) -> None:
    make_files(tmp_path, ["n1"], [])
    (tmp_path / "ca-key.pem").rename(tmp_path / "away.pem")
    output = clusterctl("tls", "init", "--dir", str(tmp_path), "--nodes", "n2")[2]
    assert "ca.pem" in output and "already exists" in output
    (tmp_path / "ca-key.pem").write_bytes((tmp_path / "n1-key.pem").read_bytes())
    assert "is not the key of" in clusterctl("tls", "init", "--dir", str(tmp_path), "--nodes", "n2")[2]
    (tmp_path / "ca-key.pem").write_bytes(b"x")
    assert "are not a certificate and its key in PEM" in clusterctl("tls", "init", "--dir", str(tmp_path), "--nodes", "n2")[2]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--nodes", ""), "--nodes is empty: give at least one id"),
        (("--nodes", "../n1"), "--nodes '../n1'"),
        (("--nodes", "n1,n1"), "--nodes 'n1'"),
        (("--nodes", "ca"), "--nodes 'ca'"),
        (("--nodes", "client-key"), "--nodes 'client-key'"),
        (("--nodes", "n1,n1-key"), "--nodes 'n1-key'"),
        (("--nodes", "n1", "--hosts", "a:80"), "--hosts 'a:80'"),
        (("--nodes", "n1", "--hosts", "a/b"), "--hosts 'a/b'"),
        (("--nodes", "n1,n2", "--hosts", "n2"), "--hosts 'n2' is the id of a node"),
        (("--nodes", "a.db.lan,b.db.lan", "--hosts", "*.db.lan"), "--hosts '*.db.lan' covers the node id 'a.db.lan'"),
        (("--nodes", "n1", "--days", "0"), "--days 0"),
    ],
)
def test_invalid_options_are_refused_before_any_file_is_written(
    tmp_path: Path, clusterctl: Any, arguments: tuple[str, ...], expected: str
) -> None:
    code, out, err = clusterctl("tls", "init", "--dir", str(tmp_path / "certs"), *arguments)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert expected in err
    assert not (tmp_path / "certs").exists()


def test_invalid_directory_is_refused(tmp_path: Path, clusterctl: Any) -> None:
    (tmp_path / "file").write_text("")
    assert "give a directory" in clusterctl("tls", "init", "--dir", str(tmp_path / "file" / "certs"), "--nodes", "n1")[2]


def test_table_output_shows_how_to_use_the_files(tmp_path: Path, clusterctl: Any) -> None:
    _, out, _ = clusterctl("tls", "init", "--dir", str(tmp_path), "--nodes", "n1", "--output", "table")
    assert f"--tls-enable --tls-ca {tmp_path}/ca.pem --tls-cert {tmp_path}/n1.pem --tls-key {tmp_path}/n1-key.pem" in out
    assert "don't use the CA in production" in out and "curl --cacert" in out
    assert "PRIVATE" not in out
    assert "cryptography" in sys.modules


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (("--tls-ca", "none.pem"), "--tls-ca needs --tls-enable"),
        (("--tls-enable", "--tls-ca", "none.pem"), "--tls-ca 'none.pem': cannot be read"),
        (("--tls-enable", "--tls-cert", "n1.pem"), "--tls-cert and --tls-key belong together"),
    ],
)
def test_invalid_tls_options_of_a_request_are_refused(clusterctl: Any, flags: tuple[str, ...], expected: str) -> None:
    code, out, err = clusterctl("status", "--addr", "127.0.0.1:1", *flags)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert expected in err

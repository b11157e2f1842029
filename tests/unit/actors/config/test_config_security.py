"""TLS files and gossip keys in the settings. Keys never appear in a message."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from coterie.actors.config import Config, gossip_security, open_tls
from coterie.actors.config.fields import parse_keys
from coterie.actors.errors import ConfigError
from tests.support.authority import HOUR, Authority, Files, Pair

KEYS = st.sampled_from((16, 24, 32)).flatmap(lambda size: st.binary(min_size=size, max_size=size))


@given(st.lists(st.tuples(KEYS, st.booleans()), min_size=1, max_size=4))
def test_gossip_keys_are_parsed_in_hex_and_base64(keys: list[tuple[bytes, bool]]) -> None:
    assume(
        all(hexed or not set(base64.b64encode(key)) <= set(b"0123456789abcdefABCDEF") for key, hexed in keys)
    )  # this base64 text would be read as hex
    text = " , ".join(key.hex() if hexed else base64.b64encode(key).decode() for key, hexed in keys)
    assert parse_keys(text) == tuple(key for key, _ in keys)


@pytest.mark.parametrize(
    "bad", ["x", "secret-words", "MDEy", "00" * 15, "00" * 17, "MDEyMzQ1Njc4OWFiY2RlZg==,short", ",", "é" * 16, " ", 7, None, b"0" * 16]
)
def test_invalid_gossip_key_is_refused_without_showing_it(bad: Any) -> None:
    with pytest.raises(ConfigError, match=r"^gossip_key='\(hidden\)': .*16, 24 or 32") as raised:
        Config(node_id="n1", gossip_key=bad)
    if isinstance(bad, str) and len(bad) > 3:
        assert bad not in str(raised.value)


def test_gossip_key_is_not_in_the_repr() -> None:
    key = "MDEyMzQ1Njc4OWFiY2RlZg=="
    config = Config(node_id="n1", gossip_key=key, cluster_name="blue")
    assert key not in repr(config) + str(config)
    security = gossip_security(config)
    assert security is not None
    assert (security.label, security.keys) == (b"blue", (b"0123456789abcdef",))
    assert "0123456789abcdef" not in repr(security)
    assert gossip_security(Config(node_id="n1")) is None


@pytest.mark.parametrize("name", ["x" * 256, "я" * 128, "a\nb", "\x00", 5, None])
def test_invalid_cluster_name_is_refused(name: Any) -> None:
    with pytest.raises(ConfigError, match=r"^cluster_name="):
        Config(node_id="n1", cluster_name=name)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"tls_ca": "ca.pem"}, r"^tls_ca='ca.pem': has no effect, because TLS is off"),
        ({"tls_skip_verify": True}, r"^tls_skip_verify=True: has no effect, because TLS is off"),
        ({"tls_enable": True}, r"^tls_enable=True: needs tls_cert and tls_key, as PEM files"),
        ({"tls_enable": True, "tls_cert": "c"}, r"^tls_enable=True: needs tls_key, as PEM files"),
        ({"tls_enable": True, "tls_key": "k"}, r"^tls_enable=True: needs tls_cert, as PEM files"),
        ({"tls_enable": 2}, r"^tls_enable=2: must be True or False"),
        ({"tls_enable": True, "tls_cert": "c", "tls_key": "k", "tls_server_name": "a b"}, r"^tls_server_name='a b': must be a DNS name"),
    ],
)
def test_inconsistent_tls_settings_are_refused(fields: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        Config(node_id="n1", **fields)


def test_tls_files_are_checked_at_the_start_and_errors_name_the_setting(tmp_path: Path) -> None:
    authority = Authority()
    pair = authority.issue("n1")
    assert open_tls(Config(node_id="n1")) is None
    for name, files, expected in (
        ("missing", Files(tmp_path / "1", authority.pem, None), None),
        ("key", Files(tmp_path / "2", authority.pem, Pair(pair.cert, authority.issue().key)), r"^tls_key='.*key.pem': does not match"),
        (
            "expired",
            Files(tmp_path / "3", authority.pem, authority.issue(begins=-2 * HOUR, ends=-HOUR)),
            r"^tls_cert='.*cert.pem': expired",
        ),
        (
            "no CA",
            Files(tmp_path / "4", b"nothing", pair),
            r"^tls_ca='.*ca.pem': contains no certificate in PEM \('-----BEGIN CERTIFICATE-----'\)$",
        ),
        (
            "another node's",
            Files(tmp_path / "6", authority.pem, authority.issue("n2")),
            r"^tls_cert='.*cert.pem': does not name this node.* the DNS name 'n1' .* set tls_verify_ids=False",
        ),
    ):
        fields = files.config()
        if expected is None:
            fields |= {"tls_cert": str(tmp_path / "none.pem"), "tls_key": str(tmp_path / "none.key")}
            expected = r"^tls_cert='.*none.pem': cannot be read: No such file"
        with pytest.raises(ConfigError, match=expected):
            open_tls(Config(node_id="n1", **fields))
        assert name
    tls = open_tls(Config(node_id="n1", tls_server_name="node.test", **Files(tmp_path / "5", authority.pem, pair).config()))
    assert tls is not None
    assert tls.mutual and tls.name_of("127.0.0.1") == "node.test"
    tls.close()


def test_tls_verify_ids_off_accepts_certificates_without_ids_and_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = Authority()
    files = Files(tmp_path, authority.pem, authority.issue(names=("cluster.test",)))
    tls = open_tls(Config(node_id="n1", tls_verify_ids=False, **files.config()))
    assert tls is not None
    tls.close()
    assert "tls_verify_ids is off" in caplog.text

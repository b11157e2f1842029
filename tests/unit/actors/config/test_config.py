"""Settings and durations: defaults, valid values and error messages."""

from __future__ import annotations

import math
import re
import threading
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.config import Config
from coterie.actors.errors import ConfigError
from coterie.actors.messages import Retention
from coterie.actors.runtime.durations import seconds
from coterie.proto.topic_command import Rule, StoredSettings, decode_settings, encode_rules

# -- durations --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given_as", "expected"),
    [
        (0, 0.0),
        (2, 2.0),
        (1.5, 1.5),
        (timedelta(milliseconds=1500), 1.5),
        ("0", 0.0),
        ("1500ms", 1.5),
        ("1.5s", 1.5),
        ("1m30s", 90.0),
        ("2h45m", 9900.0),
        (".5s", 0.5),
        ("1.s", 1.0),
        (" 5s ", 5.0),
        ("100us", 1e-4),
        ("100µs", 1e-4),
        ("100μs", 1e-4),
        ("1ns", 1e-9),
        ("30", 30.0),
        ('"0.5"\r', 0.5),
        ("90 s", 90.0),
        ("5S", 5.0),
        ("5min", 300.0),
        ("1d", 86400.0),
        ("2 weeks", 1209600.0),
        ("1h 30m", 5400.0),
        ("1 hour and 30 minutes", 5400.0),
        ("PT5M", 300.0),
        ("P1DT1H", 90000.0),
        (str(timedelta(days=2, seconds=61)), 172861.0),
        (Decimal("1.5"), 1.5),
    ],
)
def test_duration_is_read_in_every_notation(given_as: object, expected: float) -> None:
    assert seconds(given_as) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(
    "bad",
    [
        "",
        "soon",
        "1:30",
        "s",
        "5M",
        "1y",
        "P1M",
        "PT",
        "5s5",
        "-5s",
        "1e3s",
        10**400,
        "٥s5",
        "1,5s",
        -1,
        math.nan,
        math.inf,
        None,
        True,
        [],
        b"5s",
        timedelta(-1),
    ],
)
def test_invalid_duration_is_refused(bad: object) -> None:
    with pytest.raises(ValueError, match="give"):
        seconds(bad)


@given(st.lists(st.tuples(st.integers(0, 10**6), st.sampled_from(["h", "m", "s", "ms", "us", "ns"])), min_size=1, max_size=5))
def test_parts_of_a_duration_are_added(parts: list[tuple[int, str]]) -> None:
    units = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
    assert seconds("".join(f"{number}{unit}" for number, unit in parts)) == pytest.approx(sum(n * units[u] for n, u in parts))


@given(st.text(max_size=20))
def test_random_text_is_a_finite_duration_or_raises_value_error(text: str) -> None:
    try:
        number = seconds(text)
    except ValueError:
        return
    assert number >= 0 and math.isfinite(number)


# -- the configuration ------------------------------------------------------------------------------------------------------------

DEFAULTS = {
    "raft_addr": "127.0.0.1:9520",
    "mem_bind": "127.0.0.1:7946",
    "mem_adv": "",
    "trace_keys": False,
    "mgmt_addr": "127.0.0.1:17946",
    "mgmt_proto": "http",
    "discovery_kind": "static",
    "seeds_csv": "",
    "dns_names_csv": "",
    "dns_port": 7946,
    "dns_servers_csv": "",
    "disc_refresh": 5.0,
    "file_path": "",
    "file_env": "",
    "data_dir": "",
    "in_memory": False,
    "bootstrap": False,
    "tls_enable": False,
    "tls_ca": "",
    "tls_cert": "",
    "tls_key": "",
    "tls_server_name": "",
    "tls_skip_verify": False,
    "app_handlers": None,
    "repl_window": 1024,
    "slow_member_timeout": 10.0,
    "repl_retry": 1.5,
    "position_budget": 1 << 30,
    "repl_buffer_dir": "",
    "on_leader_change": None,
    "on_election_start": None,
    "on_election_end": None,
}


def test_defaults_match_the_specification() -> None:
    config = attrs.asdict(Config(node_id="n1"))
    assert {name: config[name] for name in DEFAULTS} == DEFAULTS


BAD: list[tuple[str, Any]] = [
    ("request_timeout", 1e300),
    ("repl_retry", "9999999999h"),
    ("remove_dead_after", 1e10),
    ("trace_keys", "some"),
    ("node_id", ""),
    ("node_id", 7),
    ("node_id", "a\tb"),
    ("node_id", "x" * 129),
    ("node_id", "я" * 65),
    ("raft_addr", ""),
    ("raft_addr", "127.0.0.1"),
    ("raft_addr", "127.0.0.1:70000"),
    ("raft_addr", None),
    ("mem_bind", "::1:7946"),
    ("mem_adv", "a b:1"),
    ("mgmt_addr", 17946),
    ("mgmt_proto", "https"),
    ("http_addr", "x"),
    ("grpc_addr", "x"),
    ("discovery_kind", "dns"),  # without names
    ("discovery_kind", "file"),  # without a path
    ("discovery_kind", "gossip"),
    ("seeds_csv", "127.0.0.1"),
    ("seeds_csv", "127.0.0.1:0"),
    ("seeds_csv", ":7946"),
    ("seeds_csv", 7946),
    ("dns_names_csv", "a.b"),
    ("dns_port", 0),
    ("dns_port", "gossip"),
    ("dns_port", True),
    ("dns_port", 65536),
    ("dns_names_csv", "nodes.example.com,a..b"),
    ("dns_names_csv", "a/b"),
    ("dns_names_csv", "nodes.example.com:0"),
    ("dns_names_csv", 7),
    ("dns_servers_csv", "ns.example.com"),
    ("dns_servers_csv", "ns.example.com:53"),
    ("dns_servers_csv", "10.0.0.2:0"),
    ("dns_servers_csv", None),
    ("disc_refresh", "0s"),
    ("disc_refresh", "often"),
    ("http_addr", "127.0.0.1:8080"),
    ("file_path", "seeds"),
    ("file_env", "SEEDS"),
    ("file_env", "9 SEEDS"),
    ("file_path", 7),
    ("data_dir", None),
    ("data_dir", "a\x00b"),
    ("in_memory", "maybe"),
    ("bootstrap", 2),
    ("leave_on_stop", "maybe"),
    ("tls_enable", True),
    ("tls_ca", "ca.pem"),
    ("tls_cert", "c.pem"),
    ("tls_key", "k.pem"),
    ("tls_server_name", "n"),
    ("tls_skip_verify", True),
    ("app_handlers", 3),
    ("app_handlers", print),
    ("app_handlers", threading.Thread),  # a class that is not a handler actor
    ("repl_window", 0),
    ("repl_window", 1.5),
    ("slow_member_timeout", 0),
    ("repl_retry", -1),
    ("repl_retry", math.nan),
    ("repl_buffer_dir", "/somewhere"),
    ("retain_records", 0),
    ("retain_bytes", "1G"),
    ("retain_age", "1 month"),
    ("retain_topics", 7),
    ("retain_topics", "logs.*"),
    ("retain_topics", "logs.*:"),
    ("retain_topics", ": records=1"),
    ("retain_topics", "logs.*: records=0"),
    ("retain_topics", "logs.*: records=1,000"),
    ("retain_topics", "logs.*: age=soon"),
    ("retain_topics", "logs.*: count=5"),
    ("retain_total_bytes", -1),
    ("position_budget", 0),
    ("request_timeout", 0),
    ("max_payload", 0),
    ("max_payload", 1 << 30),
    ("heartbeat_timeout", 5.0),
    ("lease_timeout", 3.0),
    ("on_leader_change", "print"),
    ("on_election_start", 1),
    ("on_election_end", []),
]


@pytest.mark.parametrize(("field", "value"), BAD)
def test_invalid_value_is_reported_with_field_value_and_remedy(field: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"^{field}={re.escape(repr(value))}: ") as raised:
        Config(**{"node_id": "n1", field: value})
    assert (raised.value.field, raised.value.value) == (field, value)
    assert raised.value.remedy


def test_valid_values_are_accepted_in_every_notation() -> None:
    config = Config(
        node_id="узел 1",
        raft_addr="[::1]:0",
        mem_bind=":0",
        insecure_network=True,
        mem_adv="db.example.com:7946",
        seeds_csv=" 10.0.0.1:7946 ,, db-2:7946, ",
        data_dir=Path("/var/lib/x"),
        repl_buffer_dir=Path("/var/lib/y"),
        repl_retry="250ms",
        disc_refresh=timedelta(seconds=5),
        request_timeout=timedelta(minutes=1),
        election_timeout="3s",
        heartbeat_timeout="3s",
    )
    assert config.seeds() == ("10.0.0.1:7946", "db-2:7946")
    assert (config.data_dir, config.repl_buffer_dir) == ("/var/lib/x", "/var/lib/y")
    assert (config.repl_retry, config.disc_refresh, config.request_timeout, config.election_timeout) == (0.25, 5.0, 60.0, 3.0)


def test_retention_rules_for_topics_are_parsed() -> None:
    config = Config(node_id="n1", retain_age="168h", retain_topics=" logs.*: records=1000 age=1h30m; svc:audit : bytes=5000;")
    assert config.retain_age == 168 * 3600
    assert config.retention_rules() == (Retention("logs.*", 1000, None, "5400s"), Retention("svc:audit", None, 5000, None))


SECURED = {"tls_enable": True, "tls_ca": "ca.pem", "tls_cert": "n1.pem", "tls_key": "n1-key.pem"}
KEY = "00" * 32


@pytest.mark.parametrize("host", ["", "0.0.0.0", "[::]", "10.0.0.1", "[2001:db8::1]", "[::ffff:0.0.0.0]"])
@pytest.mark.parametrize(
    ("field", "protection"),
    [("raft_addr", SECURED), ("mgmt_addr", SECURED), ("grpc_addr", SECURED), ("mem_bind", {"gossip_key": KEY})],
)
def test_public_address_needs_tls_or_a_gossip_key(host: str, field: str, protection: dict[str, Any]) -> None:
    address = {field: f"{host}:7000"}
    with pytest.raises(ConfigError, match=rf"^{field}=.*`coterie tls init`.*insecure_network=True"):
        Config(node_id="n1", **address)
    with pytest.raises(ConfigError, match=f"^{field}="):
        Config(node_id="n1", **address, **({"gossip_key": KEY} if protection is SECURED else SECURED))
    Config(node_id="n1", **address, **protection)
    Config(node_id="n1", **address, insecure_network=True)


def test_public_management_address_needs_a_ca() -> None:
    with pytest.raises(ConfigError, match=r"^mgmt_addr=':1': .* needs TLS with tls_ca"):
        Config(node_id="n1", mgmt_addr=":1", tls_enable=True, tls_cert="n1.pem", tls_key="n1-key.pem")


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:1", "n1.example:1"])
def test_loopback_addresses_and_host_names_need_no_protection(address: str) -> None:
    Config(node_id="n1", raft_addr=address, mem_bind=address, mgmt_addr=address)


def test_dns_and_file_discovery_are_parsed() -> None:
    config = Config(
        node_id="n1",
        discovery_kind="dns",
        dns_names_csv=" _gossip._udp.example.com, nodes.example.com. ,10.0.0.9, ::1,db:7946,",
        dns_servers_csv="10.0.0.2, ::1,10.0.0.3:5353,[::1]:5353",
        seeds_csv="10.0.0.1:7946",
    )
    assert config.dns_names() == ("_gossip._udp.example.com", "nodes.example.com.", "10.0.0.9", "::1", "db:7946")
    assert config.dns_servers() == (("10.0.0.2", 53), ("::1", 53), ("10.0.0.3", 5353), ("::1", 5353))
    assert Config(node_id="n1", discovery_kind="file", file_path=Path("/etc/seeds/*")).file_path == "/etc/seeds/*"
    assert Config(node_id="n1", discovery_kind="file", file_env="SEEDS").file_env == "SEEDS"


def test_unused_discovery_settings_are_refused_with_the_remedy() -> None:
    with pytest.raises(ConfigError, match="set discovery_kind to 'dns'"):
        Config(node_id="n1", dns_names_csv="nodes.example.com")
    with pytest.raises(ConfigError, match="set discovery_kind to 'file'"):
        Config(node_id="n1", discovery_kind="dns", dns_names_csv="a", file_path="seeds")
    with pytest.raises(ConfigError, match="needs file_path or file_env"):
        Config(node_id="n1", discovery_kind="file")


def test_config_is_frozen_keyword_only_and_refuses_unknown_fields() -> None:
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        Config(node_id="n1").node_id = "n2"  # type: ignore[misc]
    with pytest.raises(TypeError):
        Config("n1")  # type: ignore[misc]
    with pytest.raises(TypeError, match="nodeid"):
        Config(nodeid="n1")  # type: ignore[call-arg]


@pytest.mark.parametrize("value", [0, 2, 4, 100, "4", True])
def test_number_of_voters_must_be_odd(value):
    with pytest.raises(ConfigError, match=r"^max_voters="):
        Config(node_id="n1", max_voters=value)


def test_bootstrap_excludes_bootstrap_expect():
    assert Config(node_id="n1", bootstrap_expect=3).bootstrap_expect == 3
    with pytest.raises(ConfigError, match=r"^bootstrap_expect=3: can't be used together with bootstrap"):
        Config(node_id="n1", bootstrap=True, bootstrap_expect=3)


def test_one_voter_is_enough():
    assert Config(node_id="n1", max_voters=1).max_voters == 1
    with pytest.raises(ConfigError, match=r"^min_voters=2: must be at most max_voters \(1\)"):
        Config(node_id="n1", max_voters=1, min_voters=2)


def test_min_voters_above_max_voters_is_refused():
    with pytest.raises(ConfigError, match=r"^min_voters=5: must be at most max_voters \(3\)"):
        Config(node_id="n1", max_voters=3, min_voters=5)


@pytest.mark.parametrize(("value", "seconds"), [(0, 0), ("0", 0), ("", 0), ("90s", 90), ("24h", 86400), (60, 60)])
def test_remove_dead_after_is_parsed(value, seconds):
    assert Config(node_id="n1", remove_dead_after=value).remove_dead_after == seconds
    with pytest.raises(ConfigError, match=r"^remove_dead_after="):
        Config(node_id="n1", remove_dead_after="soon")


def test_retain_topics_takes_as_many_rules_as_the_cluster_can_store():
    rules = [f"topic{number}: records=1" for number in range(4097)]
    most = Config(node_id="n1", retain_topics=";".join(rules[:-1])).retention_rules()
    settings = StoredSettings(retain_topics=tuple(Rule(rule.pattern, 1) for rule in most))
    assert decode_settings(encode_rules([], settings)) == settings
    with pytest.raises(ConfigError, match="4,097 rules, but the cluster stores at most 4,096") as refusal:
        Config(node_id="n1", retain_topics=";".join(rules))
    assert len(str(refusal.value)) < 1000

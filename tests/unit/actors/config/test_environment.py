"""`from_env`, and which settings count as explicit."""

from __future__ import annotations

import os
import pickle

import attrs
import pytest

from coterie import AsyncCluster, Cluster, Config, ConfigError, cli
from coterie.actors.config import SETTINGS, environment
from coterie.actors.runtime.arguments import warn_once
from coterie.cli import choice
from coterie.node.ipc.codec import decode, encode
from coterie.node.ipc.launch import node_settings
from coterie.transport.secret import new_secret

SECRET = new_secret()
REPLICA = {"HOSTS": "shop", "SECRET": SECRET, "DATA": "/var/lib/shop"}


@pytest.fixture
def from_env(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()

    def create(variables, kind=Config, **defaults):
        for name in [name for name in os.environ if name.startswith("COTERIE_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(f"COTERIE_{name}", value)
        return kind.from_env(**defaults)

    return create


def test_a_node_in_memory_has_no_directory_unless_one_is_named(from_env):
    for config in (from_env({}, in_memory=True), from_env({"IN_MEMORY": "true"})):
        assert (config.data_dir, config.in_memory, config.bootstrap, config.development) == ("", True, True, False)
    assert from_env({"IN_MEMORY": "false"}).data_dir.endswith(".coterie")
    assert from_env({}, in_memory=True, data_dir="/var/lib/shop").data_dir == "/var/lib/shop"


def test_three_variables_make_a_replica_and_two_a_client(from_env):
    assert from_env(REPLICA) == Config(hosts="shop", secret=SECRET, data_dir="/var/lib/shop")
    assert not from_env(REPLICA).is_client
    client = from_env({"HOSTS": "a, b c", "SECRET_FILE": "/run/secrets/none"})
    assert (client.is_client, client.hosts, client.secret_file) == (True, "a,b,c", "/run/secrets/none")
    assert SECRET not in repr(from_env(REPLICA))


@pytest.mark.parametrize("kind", [Cluster, AsyncCluster])
def test_no_variables_mean_a_node_for_development_and_nothing_touches_the_disk(from_env, tmp_path, kind):
    cluster = from_env({"LOG_LEVEL": "debug", "ADDR": "a:1", "JOIN": ""}, kind, bootstrap_expect=5, max_payload="2MiB", hosts=None)
    config = cluster.config
    assert type(cluster) is kind
    assert (config.development, config.data_dir, config.bootstrap, config.max_payload) == (True, str(tmp_path / ".coterie"), True, 2 << 20)
    assert list(tmp_path.iterdir()) == []
    assert choice.DEVELOPMENT_DIRECTORY == environment.DEVELOPMENT_DIRECTORY


def test_variables_override_keywords(from_env):
    config = from_env(REPLICA | {"RETAIN_AGE": '"7d"\r', "AUTO_JOIN": "no"}, retain_age=1, linger=9, hosts="other", secret_file="/none")
    assert (config.retain_age, config.auto_join, config.linger, config.hosts) == (7 * 86400, False, 9, "shop")
    assert (config.secret, config.secret_file) == (SECRET, "")


def test_the_variables_of_a_node_that_is_set_up_by_hand_keep_their_meaning(from_env):
    config = from_env({"ID": "n2", "JOIN": "127.0.0.1:1", "DATA": "/data", "DISK_RESERVE": "1MB"})
    assert config == Config(node_id="n2", seeds_csv="127.0.0.1:1", data_dir="/data", disk_reserve=10**6)


def test_from_env_knows_every_variable_of_the_command():
    assert cli.variables() - {environment.variable(name) for name in SETTINGS} <= environment.OF_THE_COMMAND


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"HOSTS": "shop", "DATA": "/data"}, "COTERIE_HOSTS='shop': needs COTERIE_SECRET"),
        ({"HOSTS": "10.0.0.1", "DATA": "/data"}, "To run on one host, set it to localhost"),
        ({"HOSTS": "localhost,b", "DATA": "/data"}, "needs COTERIE_SECRET"),
        ({"HOSTS": "127.0.0.1:7100,127.0.0.1:7110", "DATA": "/data"}, "needs COTERIE_SECRET"),
        ({"HOSTS": "localhost"}, "COTERIE_HOSTS='localhost': needs COTERIE_DATA"),
        ({"HOSTS": "localhost", "DATA": ""}, "needs COTERIE_DATA"),
        ({"HOSTS": "localhost", "DATA": "/data", "SECRET": ""}, "COTERIE_SECRET='': is set, but empty"),
        ({"HOSTS": "localhost", "DATA": "/data", "RAFT_ADDR": ":9520"}, "other machines can reach this address"),
        ({"SECRET": SECRET}, "COTERIE_SECRET='(hidden)': needs COTERIE_HOSTS"),
        ({"SECRET": SECRET, "DATA": "/data", "ID": "n1"}, "needs COTERIE_HOSTS"),
        ({"SECRET_FILE": SECRET}, "needs COTERIE_HOSTS"),
        ({"DATA": "/data"}, "COTERIE_DATA='/data': needs COTERIE_HOSTS"),
        ({"BOOTSTRAP_EXPECT": "3"}, "COTERIE_BOOTSTRAP_EXPECT='3': needs COTERIE_HOSTS"),
        ({"JOIN": "a:1"}, "needs COTERIE_HOSTS"),
        ({"TLS_CA": "/ca.pem"}, "needs COTERIE_HOSTS"),
        ({"HOSTS": ""}, "COTERIE_HOSTS='': is set, but empty"),
        (REPLICA | {"HOSTS": '""'}, "COTERIE_HOSTS='': is set, but empty"),
        (REPLICA | {"HOSTS": ","}, "names no host"),
        (REPLICA | {"SECRET": " "}, "COTERIE_SECRET='': is set, but empty"),
        ({"DATA": ""}, "COTERIE_DATA='': is set, but empty"),
        (REPLICA | {"SECRET_FILE": "/run/secret"}, "can't be used together with secret"),
        (REPLICA | {"MAX_VOTERS": "many"}, "COTERIE_MAX_VOTERS='many': must be a whole number"),
        ({"HOST": "shop"}, "use COTERIE_HOSTS"),
        ({"hosts": "shop"}, "use COTERIE_HOSTS"),
        ({"HOSTS": "shop", "SECRETS": SECRET}, "use COTERIE_SECRET"),
        ({"HOSTS": "shop", "SECRET": SECRET, "DATA_DIR": "/data"}, "use COTERIE_DATA"),
    ],
)
def test_half_a_setup_is_refused(from_env, variables, message):
    with pytest.raises(ConfigError) as refused:
        from_env(variables)
    assert message in str(refused.value)
    assert SECRET not in str(refused.value)


def test_a_misspelt_keyword_is_refused(from_env):
    with pytest.raises(TypeError, match="use 'linger'"):
        from_env({}, lingr=1)


def test_an_empty_data_directory_makes_a_client_that_says_so(from_env, caplog):
    assert from_env(REPLICA | {"DATA": ""}, data_dir="/default").is_client
    assert "COTERIE_DATA is empty" in caplog.text


def test_the_variables_of_kubernetes_services_are_no_settings(from_env, caplog):
    links = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "1", "SERVICE_PORT_HTTP": "1", "PORT": "tcp://10.0.0.1:1"}
    links |= {"PORT_7946_UDP_ADDR": "10.0.0.1", "DNS_PORT": "udp://10.0.0.2:53", "DATA_SERVICE_HOST": "10.0.0.3"}
    assert from_env(REPLICA | links) == from_env(REPLICA)
    assert caplog.text == ""
    assert from_env(REPLICA | {"COLOUR": "red"}) == from_env(REPLICA)
    assert "COTERIE_COLOUR is ignored" in caplog.text


def test_a_script_that_does_no_work_needs_only_the_directory(from_env):
    config = from_env({"DATA": "/data"}, worker=False)
    assert (config.node_id, config.data_dir, config.bootstrap, config.development) == ("", "/data", False, False)
    assert from_env({"DATA": "/data", "WORKER": "false"}) == config


def test_a_default_that_the_user_gives_stays_explicit():
    config = Config(hosts="shop", secret=SECRET, data_dir="/data", auto_join=False)
    handed_over = Config(**decode(encode(node_settings(config))))
    for copy in (config, attrs.evolve(config, linger=1), pickle.loads(pickle.dumps(config)), handed_over):
        assert (copy.is_explicit("auto_join"), copy.is_explicit("data_dir"), copy.is_explicit("raft_addr")) == (True, True, False)
    assert Cluster(config, remove_dead_after=0).config.is_explicit("remove_dead_after")

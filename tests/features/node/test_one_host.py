"""One host needs two variables, and a replica never takes itself for one."""

import ipaddress

import pytest

from coterie import Cluster, ConfigError
from coterie.mesh.cache import calls as cache_calls
from coterie.node.ipc.messages import Restart
from coterie.sdk.link.asking import ask_node
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.services import clusterctl
from tests.support.waiting import eventually


@pytest.fixture
def variables(tmp_path, monkeypatch, forked_nodes):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_HOSTS", free_entry().replace("127.0.0.1", "localhost"))
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "data"))


def test_two_variables_give_a_node_on_loopback_without_a_warning(variables, caplog):
    with Cluster.from_env(request_timeout=60) as cluster:
        cluster.map("flags").put("sale", 7)
        addresses = [parse_address(text).host for text in cluster.ref.addresses().values() if text]
        assert addresses and all(ipaddress.ip_address(host).is_loopback for host in addresses)
    with Cluster.from_env(request_timeout=60) as cluster:
        assert cluster.map("flags").get("sale") == 7
    assert [record.getMessage() for record in caplog.records if record.name == "coterie.cluster"] == []


def test_a_read_waits_for_the_restart_of_its_node(variables, tmp_path, monkeypatch):
    with Cluster.from_env(request_timeout=60) as cluster:
        sessions = cluster.cache("sessions", str)
        sessions.put("ada", "logged in")
        monkeypatch.setattr(cache_calls, "READ_TIMEOUT", 0.001)  # so that each restart takes longer
        monkeypatch.setattr(cache_calls, "READ_OUTAGE", 0.0)
        ask_node(tmp_path / "data", Restart(), 60)
        assert sessions.get("ada") == "logged in"


def test_localhost_with_a_secret_runs_alone_only_if_asked(variables):
    secret = new_secret()
    with pytest.raises(ConfigError, match="bootstrap_expect=1"):
        Cluster.from_env(secret=secret).start()
    with Cluster.from_env(secret=secret, bootstrap_expect=1, request_timeout=60) as cluster:
        assert cluster.publish("t", b"").seq == 1


def test_a_single_replica_on_loopback_serves_clients(tmp_path, forked_nodes):
    settings = {"hosts": free_entry(), "request_timeout": 60}
    with Cluster(data_dir=tmp_path, bootstrap_expect=1, **settings) as replica:
        replica.map("flags").put("sale", 7)
        with Cluster(**settings) as client:
            assert client.map("flags").get("sale") == 7


def test_localhost_with_seeds_is_no_single_host(variables):
    with Cluster.from_env(seeds_csv=free_entry()) as cluster:
        eventually(lambda: any("no replica answers" in warning for warning in cluster.status(local=True).warnings), within=60)
        assert not cluster.status(local=True).leader_id


def test_a_directory_for_development_from_another_machine_is_reported(variables, tmp_path, caplog):
    (tmp_path / ".coterie").mkdir()
    (tmp_path / ".coterie/machine").write_text("buildkitsandbox")
    with Cluster.from_env():
        assert "from the machine buildkitsandbox; if this is an image, add .coterie to .dockerignore" in caplog.text


def test_one_host_starts_from_its_backup(variables, tmp_path, monkeypatch):
    backup, restored = str(tmp_path / "shop.backup"), str(tmp_path / "restored")  # the command has another working directory
    with Cluster.from_env(request_timeout=60) as cluster:
        cluster.map("flags").put("sale", 7)
        clusterctl("backup", backup)
    clusterctl("restore", backup, restored)
    monkeypatch.setenv("COTERIE_DATA", restored)
    with Cluster.from_env(request_timeout=60) as cluster:
        assert cluster.map("flags").get("sale") == 7

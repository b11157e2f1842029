"""One host needs two variables, and a replica never takes itself for one."""

import contextlib
import ipaddress
import json
import sys

import pytest

from coterie import Cluster, ConfigError
from coterie.mesh.cache import calls as cache_calls
from coterie.node.ipc.messages import Restart
from coterie.sdk.link.asking import ask_node
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret
from coterie.transport.tokens import line_of, new_token
from tests.support.http import fetch
from tests.support.ports import free_address, free_entry
from tests.support.processes import commands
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


@pytest.mark.parametrize("isolation", [pytest.param("process", marks=pytest.mark.long), "thread"])
def test_a_command_needs_the_data_directory(variables, tmp_path, monkeypatch, isolation):
    data = str(tmp_path / "data")
    with Cluster.from_env(request_timeout=60, isolation=isolation) as cluster:
        cluster.map("flags").put("sale", 7)
        address = cluster.ref.addresses()["http"]
        assert commands.clusterctl("raft").returncode == commands.clusterctl("raft", "--addr", address).returncode == 0
        elsewhere = commands.clusterctl("raft", "--addr", free_address())
        assert elsewhere.returncode != 0 and "cannot be reached" in elsewhere.stderr
        monkeypatch.delenv("COTERIE_DATA")
        refused = commands.clusterctl("raft")
        assert refused.returncode != 0 and "--data or COTERIE_DATA" in refused.stderr
        assert commands.clusterctl("probe", "ready", "--wait", "60s").returncode == 0
        assert commands.clusterctl("raft", "--data", data, "--mgmt-proto", "grpc").returncode == 0
        assert commands.clusterctl("lock", "--data", data, "nightly", "--", "true").returncode == 0


def test_coterie_ui_outlasts_a_restart_of_the_node(variables):
    with contextlib.ExitStack() as stack:
        with Cluster.from_env(request_timeout=60, isolation="thread"):
            stack.callback((ui := commands.Program(sys.executable, "-m", "coterie", "ui", "--timeout", "60s")).kill)
            page, _, token = ui.wait_line("#token=", 60).partition("#token=")
        with Cluster.from_env(request_timeout=60, isolation="thread"):
            assert fetch(f"{page}status", timeout=60, headers={"Authorization": f"Bearer {token}"})[0] == 200


def test_lasting_tokens_need_no_secret_and_the_own_one_changes(variables, tmp_path):
    def status(path, token):
        return fetch(f"http://{cluster.ref.addresses()['http']}{path}", timeout=60, headers={"Authorization": f"Bearer {token}"})[0]

    lasting, own, file = new_token(), [], tmp_path / "data/credential.json"
    (tmp_path / "auth").write_text(line_of("read", lasting))
    for _ in range(2):
        with Cluster.from_env(request_timeout=60, auth_file=tmp_path / "auth", isolation="thread") as cluster:
            cluster.map("flags").put("sale", 7)
            own.insert(0, json.loads(file.read_text())["token"])
            assert (status("/status", lasting), status("/dead-letters", lasting), status("/metrics", "")) == (200, 403, 200)
            assert [status("/dead-letters", token) for token in own] == [200, 401][: len(own)]
        assert not file.exists()


def test_a_node_starts_without_its_credential_file_and_writes_it_later(variables, tmp_path):
    with Cluster.from_env(request_timeout=60, isolation="thread"):
        pass
    (obstacle := tmp_path / "data/credential.json.tmp").mkdir()
    with Cluster.from_env(request_timeout=60, isolation="thread") as cluster:
        assert cluster.publish("t", b"").seq == 1
        assert not (tmp_path / "data/credential.json").exists()
        obstacle.rmdir()
        eventually((tmp_path / "data/credential.json").exists)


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
    settings = {"hosts": free_entry(), "secret": new_secret(), "request_timeout": 60}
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

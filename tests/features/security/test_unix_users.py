"""Several Unix users share the node of one host, and root leaves no files that lock it out."""

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from coterie import AccessDenied, Cluster, Unreachable
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.scripts import ROOT, run_script
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="only root can act as another user")

SERVICE, WEB = 65534, 33
START = "import os, sys, coterie\ncluster = coterie.Cluster.from_env(request_timeout=60)\n"
PUBLISH = "print(cluster.publish('t', b'').seq, flush=True)\n"
IN_CHILD = """
@cluster.task(process=True)
def publish():
    return cluster.publish('t', b'').seq

if __name__ == '__main__':
    with cluster:
        print(publish.enqueue().result(60))
"""


@pytest.fixture
def data(monkeypatch):
    """A data directory that doesn't exist yet, in a folder of the service's user."""
    with tempfile.TemporaryDirectory() as home:  # other users can't enter `tmp_path`
        Path(home).chmod(0o755)
        os.chown(home, SERVICE, SERVICE)
        monkeypatch.chdir(home)
        monkeypatch.setenv("COTERIE_HOSTS", free_entry())
        monkeypatch.setenv("COTERIE_DATA", f"{home}/data")
        yield Path(home, "data")


@pytest.fixture
def python(data, monkeypatch):
    """An interpreter that other users may run."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(ROOT), *(path for path in sys.path if path.endswith("-packages"))]))
    for candidate in (sys.executable, os.path.realpath(sys.executable), f"/usr/bin/python3.{sys.version_info.minor}"):
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            subprocess.run([candidate, "-c", "import coterie, attrs"], check=True, **as_user(WEB))
            return candidate
    pytest.skip("other users can't run this installation")


def as_user(user):
    return {"user": user, "group": user, "extra_groups": [0] if user == SERVICE else [], "text": True, "stdout": subprocess.PIPE}


@contextlib.contextmanager
def service(python):
    """Run the service, and yield the sequence number of its first publish."""
    with subprocess.Popen([python, "-c", START + PUBLISH + "sys.stdin.read()"], stdin=subprocess.PIPE, **as_user(SERVICE)) as process:
        yield int(process.stdout.readline())


def owners(directory):
    return {path.lstat().st_uid for path in directory.rglob("*")}


@pytest.fixture
def secret(monkeypatch):
    """The settings that let other users in."""
    monkeypatch.setenv("COTERIE_SECRET", new_secret())
    monkeypatch.setenv("COTERIE_BOOTSTRAP_EXPECT", "1")


@pytest.mark.long
def test_without_a_secret_only_root_is_a_client(data, python, monkeypatch):
    with service(python):
        refused = subprocess.run([python, "-c", START + PUBLISH], check=False, stderr=subprocess.PIPE, **as_user(WEB))
        assert "AccessDenied" in refused.stderr and "the same COTERIE_SECRET" in refused.stderr
        with Cluster.from_env(request_timeout=60) as of_root:
            assert of_root.publish("t", b"").seq == 2
        assert clusterctl("probe", "ready", "--wait", "60s").returncode == 0
        monkeypatch.delenv("COTERIE_HOSTS")
        monkeypatch.delenv("COTERIE_DATA")
        assert clusterctl("backup", str(data.parent / "backup"), "--data", str(data)).returncode == 0
        assert clusterctl("lock", "--data", str(data), "nightly", "--", "true").returncode == 0
        assert owners(data) == {SERVICE}
        assert (data / "credential.json").stat().st_mode & 0o777 == 0o600


@pytest.mark.long
def test_other_users_are_clients_of_their_own_site(data, python, secret):
    with service(python):
        assert subprocess.run([python, "-c", START + PUBLISH], check=True, **as_user(WEB)).stdout == "2\n"
        with Cluster.from_env(request_timeout=60) as of_root:
            assert of_root.publish("t", b"").seq == 3
        assert owners(data) == {SERVICE}
        assert [path.stat().st_mode & 0o777 for path in (data, data / "node.sock")] == [0o700, 0o600]
        with pytest.raises(AccessDenied, match="this node has another data_dir"):
            Cluster(hosts=os.environ["COTERIE_HOSTS"], secret=os.environ["COTERIE_SECRET"], data_dir=data.parent).start()


def test_root_that_comes_first_creates_nothing(data):
    assert "Start the service first, or run this as user nobody" in run_script(START + PUBLISH, cwd=data.parent).stderr
    assert not data.exists()
    data.mkdir()
    os.chown(data, SERVICE, SERVICE)
    with pytest.raises(Unreachable, match=r"If its disk is full.*Start that user's service, or run this as that user"):
        Cluster.from_env(request_timeout=0.1).start()
    with pytest.raises(Unreachable, match="Start that user's service, or run this as that user"):
        Cluster.from_env(secret=new_secret(), bootstrap_expect=1, request_timeout=0.1).start()
    assert clusterctl("run").stderr.endswith("run this as user nobody\n")
    assert list(data.iterdir()) == []


def test_root_can_try_a_program_in_the_folder_of_a_user(data, monkeypatch):
    monkeypatch.delenv("COTERIE_HOSTS")
    monkeypatch.delenv("COTERIE_DATA")
    command = START.replace("request_timeout=60", "worker=False") + PUBLISH
    assert "Start the service first" in run_script(command, cwd=data.parent).stderr
    assert run_script(START + PUBLISH, cwd=data.parent).stdout == "1\n"


def test_one_host_runs_although_the_port_for_root_is_taken(data, caplog):
    port = int(os.environ["COTERIE_HOSTS"].rpartition(":")[2]) + 4
    with socket.create_server(("127.0.0.1", port)), Cluster.from_env(request_timeout=60, isolation="thread") as cluster:
        assert cluster.publish("t", b"").seq == 1
        eventually(lambda: "the programs of root can't use this node" in caplog.text)


@pytest.mark.long
def test_the_child_processes_of_another_user_reach_the_node(data, python, secret):
    Path("app.py").write_text(START + IN_CHILD)
    with service(python):
        assert subprocess.run([python, "app.py"], check=True, **as_user(WEB)).stdout == "2\n"


@pytest.mark.long
def test_a_fork_that_gives_up_root_becomes_a_client(data, python, secret):
    data.mkdir(mode=0o700)
    fork = f"if os.fork(): os.wait(); sys.exit()\nos.setuid({WEB})\n"
    assert subprocess.run([python, "-c", START + PUBLISH + fork + PUBLISH], check=True, **as_user(0)).stdout == "1\n2\n"


@pytest.mark.long
def test_a_read_of_another_user_waits_for_a_restart(data, python):
    with service(python), Cluster.from_env(request_timeout=60) as cluster:
        cluster.cache("sessions").put("ada", "logged in")
        subprocess.run([python, "-m", "coterie", "restart"], check=True, **as_user(SERVICE))
        assert cluster.cache("sessions").get("ada") == "logged in"


@pytest.mark.long
@pytest.mark.parametrize("owner", [SERVICE, 0])
def test_the_service_starts_after_maintenance_by_root(data, python, owner):
    data.mkdir()
    data.chmod(0o770)
    os.chown(data, owner, 0)
    with service(python):
        assert clusterctl("status").returncode == 0
        with Cluster.from_env(request_timeout=60) as cluster:
            assert cluster.publish("t", b"").seq == 2
    for lock in (data / "LOCK", *data.rglob("lock.mdb")):  # as in a copy
        lock.unlink()
    for command, works in ((["check"], True), (["backup", str(data.parent / "backup")], True), (["compact"], owner == 0)):
        done = clusterctl(command[0], str(data), *command[1:])
        assert done.returncode == 0 if works else done.stderr.endswith("run this as user nobody\n"), done.stderr
        assert owners(data) == {SERVICE}, command
    if owner == 0:
        assert run_script(START + "cluster.map('m').put('k', 1)", cwd=data.parent).returncode == 0
        assert owners(data) == {SERVICE}
    with service(python) as seq:
        assert seq == 3

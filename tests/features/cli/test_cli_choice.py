"""How the command finds a cluster and its credentials, and under which name it speaks."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import Cluster, cli
from coterie.cli import choice
from coterie.cli.invocation import without_secret
from coterie.transport import sites
from coterie.transport.secret import new_secret, parse_secrets
from tests.support.authority import Authority, Files
from tests.support.ports import free_address, free_entry
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.processes.services import ALONE
from tests.support.waiting import eventually

SECRET = new_secret()


@pytest.fixture
def run(capsys):
    def call(*arguments):
        with pytest.raises(SystemExit) as ended:
            cli.main([str(each) for each in arguments])
        out, error = capsys.readouterr()
        assert SECRET not in out + error
        return ended.value.code, out, error

    return call


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    """A cluster of one replica, which `run --secret` has started. The first of its hosts is down."""
    data, own = tmp_path_factory.mktemp("replica") / "data", free_entry()
    program = Program(CLUSTERCTL, "run", "--hosts", own, "--secret", SECRET, "--data", str(data), "--bootstrap-expect", "1")
    try:
        program.wait_line("is running", 120)
        with pytest.raises(SystemExit, match="0"):
            cli.main(["probe", "ready", "--data", str(data), "--wait", "120s"])
        yield program, data, f"{free_entry()},{own}"
    finally:
        program.stop(deadline=60)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_secret_leaves_the_arguments_of_the_process(replica):
    program, _, _ = replica
    arguments = Path(f"/proc/{program.process.pid}/cmdline").read_text()
    assert "--hosts" in arguments and SECRET not in arguments
    assert "could see --secret" in program.text and SECRET not in program.text
    assert without_secret(["lock", "--secret=a", "l", "--", "echo", "--secret", "b"]) == (["lock", "l", "--", "echo", "--secret", "b"], "a")


def test_the_command_tries_the_next_host(replica, run, monkeypatch, tmp_path):
    monkeypatch.setenv("COTERIE_HOSTS", replica[2])
    (tmp_path / "secret").write_text(SECRET + "\n")
    code, _, error = run("status")
    assert code == 2 and "set COTERIE_SECRET" in error
    monkeypatch.setenv("COTERIE_SECRET", new_secret())
    code, _, error = run("status")
    assert code == 2 and "another secret" in error
    code, _, error = run("map", "put", "flags", "a", "1", "--secret-file", tmp_path / "secret", "--timeout", "60")
    assert code == 0 and "instead" in error
    monkeypatch.setenv("COTERIE_SECRET", SECRET)
    assert json.loads(run("map", "get", "flags", "a", "--timeout", "60")[1])["value"] == 1
    assert json.loads(run("status", "--mgmt-proto", "grpc", "--timeout", "60")[1])["Healthy"] is True


def test_a_probe_never_answers_for_another_replica(replica, run, monkeypatch, tmp_path):
    for name, value in (("HOSTS", replica[2]), ("SECRET", SECRET), ("DATA", tmp_path)):
        monkeypatch.setenv(f"COTERIE_{name}", str(value))
    code, _, error = run("probe", "ready", "--wait", "0.3")
    assert code == 1 and "no node serves" in error
    code, out, error = run("members", "--timeout", "60")
    assert len(json.loads(out)["Members"]) == 1 and "asking COTERIE_HOSTS instead" in error
    monkeypatch.setenv("COTERIE_DATA", str(replica[1]))
    code, _, error = run("probe", "ready", "--wait", "60")
    assert (code, error) == (0, "")


def test_a_script_with_the_three_variables_uses_the_node_of_run(replica, monkeypatch):
    program, data, hosts = replica
    for name, value in (("HOSTS", hosts), ("SECRET", SECRET), ("DATA", data)):
        monkeypatch.setenv(f"COTERIE_{name}", str(value))
    with Cluster.from_env(worker=False, request_timeout=60) as script:
        assert script.publish("of-a-script", 1).seq == 1
        assert f"node {script.status().answered_by} is running" in program.text


def test_lock_works_remotely(replica, monkeypatch):
    monkeypatch.setenv("COTERIE_HOSTS", replica[2])
    monkeypatch.setenv("COTERIE_SECRET", SECRET)
    held = f'{CLUSTERCTL} locks --timeout 60 && echo "token $COTERIE_LOCK_TOKEN" && exit 7'
    program = Program(CLUSTERCTL, "lock", "nightly", "--ttl", "60", "--", "sh", "-c", held)
    try:
        token = int(program.wait_line(lambda line: line.startswith("token"), 120).split()[1])
        assert program.process.wait(60) == 7
    finally:
        program.kill()
    (lock,) = json.loads(program.wait_line("nightly"))["locks"]
    assert lock["token"] == token


def works_with_data(run, data, tmp_path):
    for words in ("probe ready --wait 60", "map put m k 1", "publish t 1 --mgmt-proto grpc", "tasks", "events --count 1"):
        assert run(*words.split(), "--data", data, "--timeout", "60")[0] == 0, words
    assert run("backup", tmp_path / "backup", "--data", data)[0] == 0
    return True


def test_data_is_enough_under_a_secret(replica, run, tmp_path):
    assert works_with_data(run, replica[1], tmp_path)


def test_data_is_enough_under_certificates_that_name_no_address(run, tmp_path):
    authority, nodes = Authority(), {}

    def start(name, **settings):
        files = Files(tmp_path / f"{name}-tls", authority.pem, authority.issue(name, names=(name,)))
        return Cluster(**ALONE | {"node_id": name} | settings, **files.config(), data_dir=tmp_path / name, request_timeout=60)

    with start("n1") as nodes["n1"], start("n2", bootstrap=False, seeds_csv=nodes["n1"].ref.addresses()["gossip"]) as nodes["n2"]:
        assert works_with_data(run, tmp_path / "n1", tmp_path)
        eventually(lambda: nodes["n2"].status().leader_id == "n1", "n2 knows the only voter")
        # Only the leader deletes topics, so the command must verify another node too.
        assert run("topics", "delete", "t", "--data", tmp_path / "n2", "--timeout", "60")[0] == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("run", "give --hosts (COTERIE_HOSTS) for identical replicas, or --id"),
        ("run --hosts 127.0.0.1:7100,127.0.0.1:7110 --data x", "needs COTERIE_SECRET"),
        (f"run --hosts 127.0.0.1 --secret {SECRET}", "needs --data"),
        (f"status --secret {SECRET} --secret-file x", "give only one of them"),
        (f"status --secret-file {SECRET}", "cannot be read"),
        ("status --secret short", "128"),
        ("status --hosts a:0", "--hosts (COTERIE_HOSTS): 'a:0' has the port 0"),
        ("restart", "give the node's data directory with --data"),
    ],
    ids=range(8),
)
def test_half_a_setup_is_refused(run, monkeypatch, tmp_path, arguments, message):
    monkeypatch.chdir(tmp_path)
    code, _, error = run(*arguments.split())
    assert code == 2 and message in error
    assert list(tmp_path.iterdir()) == []


def test_status_waits_no_longer_than_it_may(run):
    code, _, error = run("status", "--addr", free_address(), "--wait", "0.3")
    assert code == 2 and error.count("cannot be reached") == 1


def test_each_secret_is_new_and_valid(run):
    assert len({parse_secrets(run("secret")[1].strip()) for _ in range(3)}) == 3


@pytest.mark.parametrize(("name", "other"), [("coterie", "clusterctl"), ("clusterctl", "coterie ")])
def test_help_and_errors_use_the_name_of_the_call(run, monkeypatch, name, other):
    monkeypatch.setattr(sys, "argv", [f"/usr/bin/{name}"])
    for words in ("map put -h", "tls init -h", "restart -h", "completion -h", "completion bash", "status --token-file /none", "nonsense"):
        _, out, error = run(*words.split())
        assert name in out + error and other not in (out + error).replace(".coterie", ""), words


def test_both_names_are_installed():
    for name in ("coterie", "clusterctl"):
        shown = subprocess.run([Path(sys.executable).with_name(name), "--help"], capture_output=True, text=True, check=True)
        assert shown.stdout.startswith(f"Usage: {name} ")


def test_the_help_groups_all_commands_by_purpose(run):
    titles = [line for line in run("--help")[1].splitlines() if line.endswith(":") and not line.startswith(" ")]
    assert titles == ["Options:", "Look:", "Use:", "Operate:", "Repair:"]


@pytest.mark.parametrize(
    "words", ["backup --force file", "map put m owner 1", "status --mgmt-proto grpc", "events --count 1", "lock l -- touch file"]
)
def test_the_node_of_another_site_refuses_a_command(replica, run, monkeypatch, tmp_path, words):
    monkeypatch.chdir(tmp_path)
    for name, value in (("HOSTS", replica[2].split(",")[1]), ("SECRET", SECRET), ("DATA", tmp_path / "blog"), ("TIMEOUT", 60)):
        monkeypatch.setenv(f"COTERIE_{name}", str(value))
    code, _, error = run(*words.split())
    assert code != 0 and "this node has another data_dir" in error
    assert list(tmp_path.iterdir()) == []
    assert run("members", "--hosts", replica[2])[0] == 0


def test_the_default_address_serves_only_the_directory_of_the_variable(run, monkeypatch, tmp_path):
    with Cluster(**ALONE, data_dir=tmp_path / "the shöp", isolation="thread") as shop:
        monkeypatch.setattr(choice, "DEFAULT_ADDRESS", shop.ref.addresses()["http"])
        monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "blog"))
        code, _, error = run("members", "--timeout", "60")
        assert code == 1 and "this node has another data_dir" in error
        (tmp_path / "blog").symlink_to("the shöp")
        assert run("members", "--timeout", "60")[0] == 0


def test_the_command_recognizes_another_site_that_ignores_its_directory(run, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sites, "is_for_other_site", lambda header, names: False)  # A node of 0.11.0 doesn't know the header.
    with Cluster(**ALONE | {"node_id": "blog"}, data_dir="blog", isolation="thread"):
        pass
    with Cluster(**ALONE | {"node_id": "shop"}, data_dir="shop", isolation="thread", request_timeout=60) as shop:
        shop.map("m").put("owner", "shop")
        monkeypatch.setattr(choice, "DEFAULT_ADDRESS", shop.ref.addresses()["http"])
        monkeypatch.setenv("COTERIE_TIMEOUT", "60")
        monkeypatch.setenv("COTERIE_DATA", "blog")
        for words in ("backup --force file", "map put m owner 1"):
            code, _, error = run(*words.split())
            assert code != 0 and "this node has another data_dir" in error
        assert not Path("file").exists()
        monkeypatch.setenv("COTERIE_DATA", "shop")
        assert json.loads(run("map", "get", "m", "owner")[1])["value"] == "shop"

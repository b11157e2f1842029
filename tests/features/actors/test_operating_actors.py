"""Operators see actors under their names, and read, replace and delete their states."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pykka
import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie import AccessDenied, ActorStatus, Cluster, ClusterActor, Config, HandlerFailed, RegisterHandler
from coterie.proto.packing import pack
from coterie.state.messages import StateRead
from coterie.testing import LocalCluster, LocalNode
from coterie.transport.escaping import escaped
from coterie.transport.tokens import line_of, new_token
from tests.support.http import fetch
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually


@dataclass
class Ledger:
    total: int = 0
    note: str = ""


class Billing(ClusterActor[Ledger]):
    def on_receive(self, message: int | str) -> int:
        if message == "stop":
            self.stop()
        elif isinstance(message, str):
            raise ValueError(message)
        else:
            self.state.total += message
        return self.state.total


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3) as made:
        made["n2"].ref.ask(RegisterHandler(Billing, name="billing", topics="orders.*"))
        assert made["n1"].actor_named("billing").ask(5) == 5
        yield made


def actor(node: Cluster, name: str = "billing") -> ActorStatus:
    return {each.name: each for each in node.status().actors}[name]


def warning(node: Cluster, part: str) -> str:
    return eventually(lambda: next((text for text in node.status().warnings if part in text), ""), part)


def run(node: LocalNode, *arguments: str, code: int = 0) -> str:
    done = clusterctl(*arguments, "--addr", node.ref.addresses()["http"])
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


def url(node: LocalNode, path: str) -> str:
    return f"http://{node.ref.addresses()['http']}/{path}"


def stop_its_host(cluster: LocalCluster) -> LocalNode:
    cluster.stop("n2")
    eventually(lambda: actor(cluster["n3"]).condition == "absent")
    return cluster["n3"]


def test_a_follower_shows_an_actor_under_its_name(cluster: LocalCluster) -> None:
    node = cluster["n3"]
    assert actor(node) == ActorStatus("billing", "class", "n2", "running", 1, "orders.*", 0, len('{"total":5,"note":""}'))

    @node.on("audits", each="cluster", name="audit")
    def audit(data: bytes) -> None: ...

    eventually(lambda: node.status().actors[0] == ActorStatus("audit", "function", "n3", "running", 1))
    assert [lock["lock"] for lock in json.loads(run(node, "locks"))["locks"]] == ["coterie.on/audit"]
    assert [each["map"] for each in json.loads(run(node, "map", "list"))["maps"]] == ["coterie.on/audit"]

    with pytest.raises(HandlerFailed):
        node.actor_named("billing").ask("[red]no\x1b[2J")
    assert node.status().warnings == ()
    table = run(node, "actors", "--output", "table")
    assert "billing class n2 running 0 21 bytes" in " ".join(table.split())
    assert "[red]no" in table and "\x1b" not in table

    node.publish_many("orders.new", ["bad", 1])
    node.publish("other", 1)
    node.actor_named("billing").tell(1)
    assert warning(node, "the actor 'billing' keeps failing on a message on n2").endswith("ValueError: bad")
    eventually(lambda: actor(node).waiting == 3)
    metrics = fetch(url(cluster.leader, "metrics"))[1]
    assert 'coterie_named_actor_waiting{name="billing"} 3.0' in metrics
    assert 'coterie_named_actor_problem{name="billing",problem="retrying"} 1.0' in metrics


def test_a_deploy_warns_nobody_but_an_actor_that_stops_itself_does(cluster: LocalCluster) -> None:
    node = stop_its_host(cluster)
    node.actor_named("billing").tell(1)
    assert actor(node).problems == ()
    node.ref.ask(RegisterHandler(Billing, name="billing", topics="orders.*"))
    assert node.actor_named("billing").ask(1) == 7
    assert actor(node).problems == ()
    node.actor_named("billing").tell("stop")
    warning(node, "the actor 'billing' has stopped itself on n3")


def test_an_operator_repairs_a_state_that_the_class_cannot_read(cluster: LocalCluster, tmp_path: Path, caplog) -> None:
    (file := tmp_path / "state.json").write_text('{\r\n "total": 123456789012345678901234567890,\r\n "old": [1.10, "Zoë 😀"]}', "utf-16")
    assert "runs on 'n2'" in run(cluster["n3"], "actors", "replace", "billing", str(file), code=1)
    node = stop_its_host(cluster)
    run(node, "actors", "replace", "billing", str(file))
    assert run(node, "actors", "state", "billing") == '{"total":123456789012345678901234567890,"old":[1.10,"Zoë 😀"]}\n'
    assert "replace-actor actor='billing' state=(65 bytes), asked by" in caplog.text and "1.10" not in caplog.text

    node.ref.ask(RegisterHandler(Billing, name="billing"))
    assert "it would lose the field 'old'" in warning(node, "the actor 'billing' can't start on n3")
    file.write_text(json.dumps({"total": 40, "note": "," * 1_000_000}))
    run(node, "actors", "replace", "billing", str(file))
    assert node.actor_named("billing").ask(2, timeout=60) == 42
    assert actor(node).problems == ("large",)  # the note fills 95 % of the limit


def test_a_state_that_is_not_valid_is_refused(cluster: LocalCluster, tmp_path: Path) -> None:
    node = stop_its_host(cluster)
    too_large = b'"%b"' % (b"x" * (1 << 20))
    cases = {b"": "line 1", b"{\n1}": "line 2", b"NaN": "no NaN", b'{"a":1,"a":2}': "twice", b'"\xe9"': "UTF-8", too_large: "1048578 bytes"}
    for data, reason in cases.items():
        (file := tmp_path / "state.json").write_bytes(data)
        assert reason in run(node, "actors", "replace", "billing", str(file), code=1 if data == too_large else 2)
        code, text = fetch(url(node, "replace-actor"), json.dumps({"actor": "billing", "data": base64.b64encode(data).decode()}).encode())
        assert code == (413 if data == too_large else 400) and reason in text
    assert json.loads(run(node, "actors", "state", "billing"))["total"] == 5


def test_an_actor_without_a_process_is_deleted_with_a_large_mailbox(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.state.durable.reports.STALLED_AFTER", 0)
    assert "a process on 'n2' has the actor" in run(cluster["n3"], "actors", "delete", "billing", code=1)
    node = stop_its_host(cluster)
    for _ in range(5):
        node.actor_named("billing").tell("x" * 600_000)
    warning(node, "has waiting messages (5), but no process has its class")
    assert json.loads(run(node, "actors", "delete", "billing")) == {"deleted": True, "left": 0}
    assert json.loads(run(node, "actors")) == {"Actors": []}
    assert json.loads(run(node, "map", "list")) == {"maps": []}
    assert "nobody has registered" in run(node, "actors", "state", "billing", code=1)


def test_the_status_says_why_a_function_with_the_name_gets_no_records(cluster: LocalCluster) -> None:
    node = stop_its_host(cluster)

    @node.on("orders.*", each="cluster", name="billing")
    def bill(data: bytes) -> None: ...

    warning(node, "has a state, so the running instance or function with its name on n3 gets no records")


def test_the_command_in_the_warning_frees_a_hung_actor(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.durable.turns.named_turn.HUNG", 0.1)
    free = threading.Event()

    class Slow(pykka.ThreadingActor):
        def on_receive(self, message: int) -> None:
            free.wait()

    node = cluster["n3"]
    try:
        node.ref.ask(RegisterHandler(Slow, name="slow"))
        node.actor_named("slow").tell(1)
        command = warning(node, "the actor 'slow' hangs on n3: a call does not return").split("`")[-4]
        cluster["n1"].ref.ask(RegisterHandler(Billing, name="slow"))
        run(node, *command.split()[1:])
        assert node.actor_named("slow").ask(2) == 3
    finally:
        free.set()


def test_a_gap_shows_in_the_status(cluster: LocalCluster) -> None:
    node = stop_its_host(cluster)
    for _ in range(9):
        node.publish("orders.new", 1)
    cluster.leader.delete_topics("orders.new")
    node.publish("orders.new", 1)
    eventually(lambda: [topic.retained_from for topic in node.status(local=True).topics if topic.topic == "orders.new"] == [10])
    node.ref.ask(RegisterHandler(Billing, name="billing", topics="orders.*"))
    warning(node, "the actor 'billing' has missed records 1 to 9 of 'orders.new'")
    assert actor(node).missed == 9


def test_the_role_read_sees_no_state_message_or_reply(tmp_path: Path) -> None:
    class Broken(Billing):
        def on_start(self) -> None:
            raise ValueError("private\nprivate")

    token = new_token()
    secret = new_token()
    for name, text in (("auth", line_of("read", token)), ("token", token)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text + "\n")
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=secret, auth_file=tmp_path / "auth") as cluster:
        node = cluster["n1"]
        node.ref.ask(RegisterHandler(Billing, name="billing"))
        node.ref.ask(RegisterHandler(Broken, name="broken"))
        node.actor_named("billing").tell("private")
        assert "private" in warning(node, "keeps failing") and "private" in warning(node, "can't start")
        port = int(node.ref.addresses()["client"].rpartition(":")[2]) - 4  # `hosts` names the first port of a node
        with Cluster(Config(hosts=f"127.0.0.1:{port}", secret=secret, token_file=tmp_path / "token")) as reader:
            assert [each.problems for each in reader.status().actors] == [("retrying",), ("failed",)]
            assert "private" not in repr(reader.status())
            for op, data in {"actor": ["billing"], "mail": ["billing", 0, 0.0], "outcomes": [[], 0.0]}.items():
                with pytest.raises(AccessDenied):
                    reader.ref.ask(StateRead(op, pack(data)))
            with pytest.raises(AccessDenied):
                reader.actor_named("billing").ask(0)


@pytest.mark.parametrize("name", ["a\nb\x1b[2J\u202e", "two  spaces", "-x", "it's <b>$(x)</b> [red]/*?&#\\ 😀\u200d"])
def test_any_name_is_shown_as_text_and_the_suggested_command_works(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.state.durable.reports.STALLED_AFTER", 0)
    with LocalCluster(1, directory=tmp_path) as cluster:
        node = cluster["n1"]
        node.register(Billing, name=name)
        assert node.actor_named(name).ask(5) == 5
        assert json.loads(run(node, "actors"))["Actors"][0]["Name"] == name
        table = run(node, "actors", "--output", "table")
        assert escaped(name) in table and "\x1b" not in table
        families = {each.name: each for each in text_string_to_metric_families(fetch(url(node, "metrics"))[1])}
        assert [sample.labels["name"] for sample in families["coterie_named_actor_waiting"].samples] == [name]

        cluster.stop("n1")
        node = cluster.restart("n1")
        node.actor_named(name).tell(1)
        assert "delete" not in warning(node, "no process has its class")
        node.actor_operator(name).pause()
        command = warning(node, "has been paused").split("`")[1]
        assert command.isprintable()
        shell = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True)
        words = shell.stdout.decode().split("\0")[:-1]
        assert words[:3] == ["coterie", "actors", "resume"] and words[-1] == name
        address = ("--addr", node.ref.addresses()["http"])
        assert json.loads(clusterctl("actors", "state", *address, *words[3:]).stdout)["total"] == 5
        assert json.loads(clusterctl("actors", "resume", *address, *words[3:]).stdout)["changed"]
        assert json.loads(clusterctl("actors", "delete", *address, *words[3:]).stdout)["deleted"]


def test_a_single_host_deletes_an_actor_while_it_is_stopped(tmp_path: Path) -> None:
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    config = Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "data", request_timeout=60, **addresses)
    with Cluster(config) as node:
        for name in ("old", "kept"):
            node.register(Billing, name=name)
            assert node.actor_named(name).ask(5) == 5
        shutil.copytree(tmp_path / "data", tmp_path / "killed", ignore=shutil.ignore_patterns("node.sock"))  # its turns are held
    with Cluster(config) as node:
        for _ in range(3):
            node.actor_named("old").tell("x" * 600_000)
    for directory in (tmp_path / "data", tmp_path / "killed"):
        eventually(lambda: clusterctl("check", str(directory)).returncode == 0)  # noqa: B023 - until the node's process has ended
        assert json.loads(clusterctl("actors", "delete", "old", "--data", str(directory)).stdout) == {"deleted": True, "left": 0}
        again = clusterctl("actors", "delete", "old", "--data", str(directory))
        assert again.returncode == 1 and "nobody has registered an actor with the name 'old'" in again.stderr
        with Cluster(config.replace(data_dir=directory)) as node:
            node.register(Billing, name="old")
            assert node.actor_named("old").ask(1) == 1
            assert node.actor_named("kept", Billing).state().total == 5

"""`coterie` commands that ask a node, run against a fake cluster."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest

from coterie.actors.errors import (
    AlreadyApplied,
    AlreadyMember,
    HandlerFailed,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotDelivered,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    UnknownMember,
    Unreachable,
)
from coterie.actors.management.grpc_api import client_service, management_services
from coterie.actors.management.requests import parse_status, status_document
from coterie.actors.messages import (
    Applied,
    Apply,
    DeadLetter,
    DeadLetters,
    DeleteTopics,
    Join,
    Joined,
    Leave,
    LetterPage,
    MemberStatus,
    Publish,
    Published,
    Read,
    Requeue,
    Retention,
    SetRetention,
    Status,
    TransferLeadership,
    Write,
)
from coterie.cli.output import status_code
from coterie.proto.call_digests import call_digest
from coterie.proto.record_batch import digest_header
from coterie.testing import LocalCluster
from coterie.transport.grpc_server import GrpcServer
from coterie.transport.http_server import HttpServer
from tests.support.management_world import STATUS, FakeCluster, node_app


class Servers:
    def __init__(self) -> None:
        self.cluster, self.leader = FakeCluster(), FakeCluster()
        self.servers = [HttpServer("127.0.0.1:0", node_app(c.service()), "n1") for c in (self.cluster, self.leader)]
        services = {**management_services(self.cluster.service()), **client_service(self.cluster.service())}
        self.grpc = GrpcServer("127.0.0.1:0", services, "n1")
        self.addr, self.leader_addr = (f"127.0.0.1:{server.port}" for server in self.servers)
        self.grpc_addr = f"127.0.0.1:{self.grpc.port}"


@pytest.fixture(scope="module")
def running() -> Iterator[Servers]:
    servers = Servers()
    yield servers
    for server in servers.servers:
        server.close()
    servers.grpc.stop()


@pytest.fixture
def servers(running: Servers) -> Servers:
    running.cluster.reset()
    running.leader.reset()
    return running


# -- status -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("proto", ["http", "grpc"])
def test_status_prints_json_when_the_output_is_no_terminal(servers: Servers, clusterctl: Any, proto: str) -> None:
    addr = servers.addr if proto == "http" else servers.grpc_addr
    ran = clusterctl("status", "--addr", addr, "--mgmt-proto", proto)
    assert (ran.code, ran.err) == (0, "")
    assert ran.json == status_document(STATUS)
    assert parse_status(ran.json) == STATUS


def test_status_prints_a_table(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Status] = attrs.evolve(STATUS, warnings=("voters that do not answer: n2",))
    ran = clusterctl("status", "--addr", servers.addr, "--output", "table")
    assert ran.code == 1
    assert "degraded  leader n1 at 10.0.0.1:17946  term 7  answered by n1" in ran.out
    for cell in ("n2", "alive", "voter", "10.0.0.2:9520", "0.1 s ago", "orders", "n2 at 7", "warning: voters that do not answer: n2"):
        assert cell in ran.out


@pytest.mark.parametrize(("group", "command"), [("topics", ["delete", "orders"]), ("locks", ["break", "billing"])])
def test_an_address_before_a_subcommand_is_not_ignored(
    servers: Servers, clusterctl: Any, monkeypatch: pytest.MonkeyPatch, group: str, command: list[str]
) -> None:
    """Otherwise the command would change the cluster at the default address."""
    monkeypatch.setenv("COTERIE_ADDR", servers.addr)
    ran = clusterctl(group, "--addr", servers.leader_addr, *command)
    assert ran.code and f"--addr must come after `{group} {command[0]}`" in ran.err


def test_the_flag_data_has_priority_over_an_address_in_the_environment(
    servers: Servers, clusterctl: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("COTERIE_ADDR", servers.addr)
    ran = clusterctl("topics", "delete", "orders", "--data", str(tmp_path))
    assert ran.code and "--data: " in ran.err


VOTERS = STATUS.members


def with_states(*states: str) -> tuple[MemberStatus, ...]:
    return tuple(MemberStatus(f"n{n}", "", {}, state, "voter") for n, state in enumerate(states, 1))


WORDS = {0: "healthy", 1: "degraded", 2: "no "}


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, 0),
        ({"warnings": ("something",)}, 1),
        ({"healthy": False}, 1),
        ({"members": with_states("alive", "alive", "failed")}, 1),
        ({"members": with_states("alive", "suspect", "alive")}, 0),
        ({"members": with_states("alive", "failed", "unknown"), "healthy": False}, 2),
        ({"leader_id": "", "healthy": False}, 2),
    ],
)
def test_exit_code_of_status_shows_healthy_degraded_or_no_quorum(
    servers: Servers, clusterctl: Any, changes: dict[str, Any], code: int
) -> None:
    servers.cluster.answers[Status] = attrs.evolve(STATUS, **changes)
    assert clusterctl("status", "--addr", servers.addr).code == code
    assert clusterctl("status", "--addr", servers.addr, "--output", "table").out.startswith(WORDS[code])


def test_status_of_a_go_node_with_six_keys_is_parsed() -> None:
    document = {
        "Healthy": True,
        "Term": 3,
        "LeaderID": "n1",
        "LeaderAddr": "h:1",
        "Members": [{"ID": "n1", "Addr": "h:2", "Meta": None}],
        "Warnings": None,
    }
    assert status_code(document) == 0
    assert parse_status(document).members == (MemberStatus("n1", "h:2", {}),)


# -- join and leave ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("proto", ["http", "grpc"])
def test_join_and_leave(servers: Servers, clusterctl: Any, proto: str) -> None:
    where = ("--addr", servers.addr if proto == "http" else servers.grpc_addr, "--mgmt-proto", proto)
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "127.0.0.1:9523", *where)
    assert (ran.code, ran.json, ran.err) == (0, {"accepted": True}, "")
    ran = clusterctl("leave", "--id", "n3", *where)
    assert (ran.code, ran.json) == (0, {"accepted": True})
    assert [attrs.evolve(m, timeout=None) for m in servers.cluster.asked] == [Join("n3", "127.0.0.1:9523"), Leave("n3")]


def test_join_without_an_address_leaves_it_to_the_leader(servers: Servers, clusterctl: Any) -> None:
    assert clusterctl("join", "--id", "n3", "--addr", servers.addr).json == {"accepted": True}
    assert servers.cluster.asked == [Join("n3")]


def test_transfer_names_the_new_leader(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[TransferLeadership] = True
    servers.cluster.answers[Status] = attrs.evolve(STATUS, leader_id="n2")
    for to in ((), ("--to", "n2")):
        ran = clusterctl("transfer", *to, "--addr", servers.addr, "--output", "table")
        assert (ran.code, ran.out) == (0, "leadership moved to n2\n")
    assert clusterctl("transfer", "--addr", servers.addr).json == {"accepted": True}


def test_command_follows_a_redirect_to_the_leader_only_once(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Join] = NotLeader("n1", servers.leader_addr)
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "h:1", "--addr", servers.addr)
    assert (ran.code, ran.json) == (0, {"accepted": True})
    assert servers.leader.asked == [Join("n3", "h:1")]
    servers.leader.answers[Leave] = NotLeader("n1", servers.addr)
    servers.cluster.answers[Leave] = NotLeader("n1", servers.leader_addr)
    ran = clusterctl("leave", "--id", "n3", "--addr", servers.addr)
    assert ran.code == 1
    assert ran.json == {"accepted": False, "leader": servers.addr, "error": "not leader"}
    assert ran.err == "coterie: leave n3: not leader\n"


def test_command_finds_the_http_port_of_a_leader_whose_management_address_serves_grpc(clusterctl: Any) -> None:
    with LocalCluster(nodes=3, mgmt_proto="grpc") as cluster:
        follower = cluster["n2"].ref.addresses()["http"]
        for command in ("leave", "join"):
            ran = clusterctl(command, "--id", "n3", "--addr", follower)
            assert (ran.code, ran.err) == (0, "")
            assert ran.json == {"accepted": True}


def test_join_with_wait_retries_until_it_is_accepted(servers: Servers, clusterctl: Any) -> None:
    refusals: list[Exception] = [NoQuorum("no leader"), NotLeader("", ""), Unreachable("nobody at h:1"), Unreachable("nobody at h:1")]
    servers.cluster.answers[Join] = lambda m: refusals.pop(0) if refusals else Joined(m.id, m.raft_addr)
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "h:1", "--addr", f"127.0.0.1:1,{servers.addr}", "--wait", "1m")
    assert (ran.code, ran.json) == (0, {"accepted": True})
    assert ran.err.count("retrying") == 3, "each reason is reported once"
    assert "nobody at h:1; retrying" in ran.err


def test_join_with_wait_ends_on_a_permanent_refusal_or_timeout(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Join] = AlreadyMember("that address belongs to n2")
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "h:1", "--addr", servers.addr, "--wait", "1m")
    assert (ran.code, ran.json["kind"]) == (1, "AlreadyMember")
    assert len(servers.cluster.asked) == 1
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "h:1", "--addr", "127.0.0.1:1", "--wait", "700ms")
    assert (ran.code, ran.out) == (2, "")
    assert "127.0.0.1:1 cannot be reached" in ran.err.splitlines()[-1]
    servers.cluster.answers[Join] = NoQuorum("no leader")
    ran = clusterctl("join", "--id", "n3", "--raft-addr", "h:1", "--addr", servers.addr, "--wait", "700ms")
    assert (ran.code, ran.json["kind"]) == (2, "NoQuorum")


def test_probe_prints_its_result_and_sets_the_exit_code(servers: Servers, clusterctl: Any) -> None:
    assert clusterctl("probe", "ready", "--addr", servers.addr).json == {"ready": True, "reason": ""}
    assert clusterctl("probe", "live", "--addr", servers.addr).json == {"live": True, "reason": ""}
    servers.cluster.answers[Status] = attrs.evolve(STATUS, leader_id="")
    ran = clusterctl("probe", "ready", "--addr", servers.addr)
    assert (ran.code, ran.json) == (1, {"ready": False, "reason": "no leader is known"})
    assert ran.err == "coterie: not ready: no leader is known\n"
    assert clusterctl("probe", "live", "--addr", "127.0.0.1:1").code == 2


@pytest.mark.parametrize("proto", ["http", "grpc"])
@pytest.mark.parametrize(("error", "code"), [(UnknownMember("n9 is in no quorum"), 1), (NoQuorum("no leader within 10 s"), 2)])
def test_refusal_is_reported_on_both_outputs_and_by_the_exit_code(
    servers: Servers, clusterctl: Any, proto: str, error: Exception, code: int
) -> None:
    servers.cluster.answers[Leave] = error
    ran = clusterctl("leave", "--id", "n9", "--addr", servers.addr if proto == "http" else servers.grpc_addr, "--mgmt-proto", proto)
    assert ran.code == code
    assert ran.json == {"accepted": False, "error": str(error), "kind": type(error).__name__}
    assert ran.err == f"coterie: leave n9: {error}\n"


# -- the application's data -------------------------------------------------------------------------------------------------------


def test_publish_prints_the_position_of_the_record(servers: Servers, clusterctl: Any, tmp_path: Path) -> None:
    ran = clusterctl("publish", "orders", "42", "--addr", servers.addr, "--message-id", "m-1", "--header", "a=1", "--header", "b=x=y")
    assert (ran.code, ran.json, ran.err) == (0, {"topic": "orders", "seq": 1, "index": 1}, "")
    (tmp_path / "order").write_bytes(b"\x00\xff")
    assert clusterctl("publish", "orders", f"@{tmp_path}/order", "--addr", servers.addr).code == 0
    ran = clusterctl("publish", "orders", "--acks", "all", "--addr", servers.addr, "--output", "table")
    assert (ran.code, ran.out) == (0, "published on orders, seq 1, log index 1\n")
    assert servers.cluster.asked == [
        Publish("orders", b"42", message_id="m-1", headers={"a": "1", "b": "x=y"} | digest_header(call_digest(b"42"))),
        Publish("orders", b"\x00\xff"),
        Publish("orders", b"", "all"),
    ]


@pytest.mark.parametrize("proto", ["http", "grpc"])
def test_publish_reports_which_members_have_not_delivered_the_record(servers: Servers, clusterctl: Any, proto: str) -> None:
    servers.cluster.answers[Publish] = NotDelivered("seq 7 is published", "orders", 7, 7, 12, ("n2", "n3"))
    ran = clusterctl(
        "publish", "orders", "x", "--acks", "all", "--addr", servers.grpc_addr if proto == "grpc" else servers.addr, "--mgmt-proto", proto
    )
    place = {"topic": "orders", "seq": 7, "index": 12, "missing": ["n2", "n3"]}
    assert (ran.code, ran.json) == (1, {"error": "seq 7 is published", "kind": "NotDelivered", **place})
    assert ran.err == "coterie: publish on orders: seq 7 is published\n"


def test_publish_reads_the_data_from_standard_input(servers: Servers) -> None:
    command = [sys.executable, "-m", "coterie.cli", "publish", "t", "-", "--addr", servers.addr]
    ran = subprocess.run(command, input=b"\xfe\x00from a pipe\n", capture_output=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")
    assert servers.cluster.asked == [Publish("t", b"\xfe\x00from a pipe\n")]


def test_publish_write_and_read_over_grpc(servers: Servers, clusterctl: Any) -> None:
    where = ("--addr", servers.grpc_addr, "--mgmt-proto", "grpc")
    assert clusterctl("publish", "orders", "42", *where, "--message-id", "m", "--header", "a=1").json == {
        "topic": "orders",
        "seq": 1,
        "index": 1,
    }
    assert clusterctl("write", "reserve", "42", *where).json["text"] == "24"
    assert clusterctl("read", "stock", "42", *where).json["text"] == "read 42"
    assert clusterctl("read", "stock", "42", *where, "--consistency", "lease").json["text"] == "read 42"
    servers.cluster.answers[Apply] = lambda m: Applied(m.number or 1, m.data)
    assert clusterctl("apply", "up", "42", *where).json == {"index": 1, "result": "NDI=", "text": "42"}
    assert clusterctl("apply", "up", "42", *where, "--session", "s", "--number", "7").json["index"] == 7
    assert [attrs.evolve(message, timeout=None) for message in servers.cluster.asked] == [
        Publish("orders", b"42", message_id="m", headers={"a": "1"} | digest_header(call_digest(b"42"))),
        Write("reserve", b"42"),
        Read("stock", b"42"),
        Read("stock", b"42", consistency="lease"),
        Apply("up", b"42"),
        Apply("up", b"42", session="s", number=7),
    ]
    servers.cluster.answers[Apply] = AlreadyApplied("long ago")
    assert clusterctl("apply", "up", *where).json == {"error": "long ago", "kind": "AlreadyApplied"}
    servers.cluster.answers[Publish] = PayloadTooLarge("too large")
    ran = clusterctl("publish", "orders", "42", *where)
    assert (ran.code, ran.json) == (1, {"error": "too large", "kind": "PayloadTooLarge"})


def test_go_node_accepts_a_publish_but_no_message_id(servers: Servers, clusterctl: Any) -> None:
    server = GrpcServer("127.0.0.1:0", management_services(servers.cluster.service()), "g1")
    try:
        where = ("--addr", f"127.0.0.1:{server.port}", "--mgmt-proto", "grpc")
        assert clusterctl("publish", "orders", "42", *where).json == {"topic": "orders"}
        assert clusterctl("publish", "orders", "42", *where, "--message-id", "m").json["kind"] == "VersionMismatch"
        assert clusterctl("apply", "up", *where).json["kind"] == "VersionMismatch"
        assert [type(message) for message in servers.cluster.asked] == [Publish]
    finally:
        server.stop()


def test_write_and_read_print_the_handler_response(servers: Servers, clusterctl: Any) -> None:
    assert clusterctl("write", "reserve", "42", "--addr", servers.addr).json == {"data": "MjQ=", "text": "24"}
    assert clusterctl("read", "stock", "42", "--addr", servers.addr).json == {"data": "cmVhZCA0Mg==", "text": "read 42"}
    servers.cluster.answers[Write] = b"\xff\x00"
    assert clusterctl("write", "export", "--addr", servers.addr).json == {"data": "/wA="}
    assert [type(m).__name__ for m in servers.cluster.asked] == ["Write", "Read", "Write"]


@pytest.mark.parametrize(("output", "expected"), [("raw", b"\xff\x00"), ("table", b"\xff\x00\n")])
def test_binary_response_is_written_unchanged(servers: Servers, output: str, expected: bytes) -> None:
    servers.cluster.answers[Write] = b"\xff\x00"
    command = [sys.executable, "-m", "coterie.cli", "write", "export", "--addr", servers.addr, "--output", output]
    assert subprocess.run(command, capture_output=True, timeout=60, check=True).stdout == expected


@pytest.mark.parametrize(
    ("error", "code"),
    [(HandlerFailed("no handler is registered"), 1), (NoQuorum("no leader"), 2), (Overloaded("busy"), 1), (Indeterminate("unknown"), 2)],
)
def test_exit_code_of_a_refused_write_tells_handler_errors_from_cluster_errors(
    servers: Servers, clusterctl: Any, error: Exception, code: int
) -> None:
    servers.cluster.answers[Write] = error
    ran = clusterctl("write", "reserve", "42", "--addr", servers.addr)
    assert (ran.code, ran.json) == (code, {"error": str(error), "kind": type(error).__name__})
    assert ran.err == f"coterie: write reserve: {error}\n"


# -- several addresses ------------------------------------------------------------------------------------------------------------


def test_next_address_is_tried_when_nobody_listens_at_the_first(servers: Servers, clusterctl: Any) -> None:
    ran = clusterctl("status", "--addr", f"127.0.0.1:1, {servers.addr},127.0.0.1:2")
    assert (ran.code, ran.json["LeaderID"]) == (0, "n1")
    assert ran.err.startswith("coterie: 127.0.0.1:1 cannot be reached")
    assert ran.err.endswith(f"asked {servers.addr} instead\n")
    assert clusterctl("write", "reserve", "42", "--addr", f"127.0.0.1:1,{servers.addr}").code == 0
    ran = clusterctl("status", "--addr", "127.0.0.1:1,127.0.0.1:2")
    assert (ran.code, ran.out) == (2, "")
    assert "127.0.0.1:1 cannot" in ran.err and "127.0.0.1:2 cannot" in ran.err and ran.err.count("\n") == 1


def test_write_without_a_response_is_not_retried_elsewhere_but_status_is(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Write] = FakeCluster.PENDING
    addrs = f"{servers.addr},{servers.leader_addr}"
    ran = clusterctl("write", "reserve", "42", "--addr", addrs, "--timeout", "300ms")
    assert (ran.code, ran.out) == (2, "")
    assert "no answer within 0.3 s" in ran.err
    assert servers.leader.asked == []
    servers.cluster.answers[Status] = FakeCluster.PENDING
    assert clusterctl("status", "--addr", addrs, "--timeout", "300ms").code == 0
    assert len(servers.leader.asked) == 1


# -- members, topics, watch -------------------------------------------------------------------------------------------------------


def test_members_lists_unreachable_voters(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Status] = attrs.evolve(
        STATUS, members=with_states("alive", "alive", "unknown"), warnings=("voters that do not answer: n3",)
    )
    ran = clusterctl("members", "--addr", servers.addr)
    assert (ran.code, [(m["ID"], m["State"]) for m in ran.json["Members"]]) == (1, [("n1", "alive"), ("n2", "alive"), ("n3", "unknown")])
    assert sorted(ran.json) == ["AnsweredBy", "Healthy", "LeaderID", "Members", "Warnings"]
    ran = clusterctl("members", "--addr", servers.addr, "--output", "table")
    assert "n3" in ran.out and "unknown" in ran.out and "warning: voters that do not answer: n3" in ran.out


def test_topic_commands_follow_the_redirect_to_the_leader(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[DeleteTopics] = servers.cluster.answers[SetRetention] = NotLeader("n1", servers.leader_addr)
    servers.leader.answers[DeleteTopics] = servers.leader.answers[SetRetention] = True
    ran = clusterctl("topics", "delete", "a b", "c", "--addr", servers.addr)
    assert (ran.code, ran.json) == (0, {"accepted": True})
    ran = clusterctl("topics", "retain", "logs.*", "--records", "10", "--age", "24h", "--addr", servers.addr, "--output", "table")
    assert (ran.code, ran.out) == (0, "set-retention: logs.* accepted\n")
    assert clusterctl("topics", "retain", "logs.*", "--reset", "--addr", servers.addr).code == 0
    assert servers.leader.asked == [
        DeleteTopics(("a b", "c")),
        SetRetention(Retention("logs.*", 10, None, "86400s")),
        SetRetention(Retention("logs.*")),
    ]
    ran = clusterctl("topics", "retain", "logs.*", "--age", "30", "--addr", servers.addr)
    assert (ran.code, "needs a unit" in ran.err) == (2, True)
    for wrong in ((), ("--reset", "--bytes", "5")):
        ran = clusterctl("topics", "retain", "logs.*", *wrong, "--addr", servers.addr)
        assert (ran.code, "give --records, --bytes or --age, or only --reset" in ran.err) == (2, True)


def test_topics_shows_the_lag_of_each_node(servers: Servers, clusterctl: Any) -> None:
    ran = clusterctl("topics", "--addr", servers.addr)
    assert ran.code == 0
    assert ran.json["Topics"] == [
        {
            "Topic": "orders",
            "Seq": 9,
            "Delivered": 8,
            "RetainedFrom": 1,
            "Acked": {"n1": 9, "n2": 7},
            "Bytes": 720,
            "Retention": {"Records": 1000, "Bytes": 5000, "Age": 60.0},
            "Retained": 9,
            "Lag": {"n1": 0, "n2": 2},
        }
    ]
    ran = clusterctl("topics", "--addr", servers.addr, "--output", "table")
    for cell in ("orders", "9 (from 1)", "720", "1000 records", "5000 bytes", "60 s", "n1 9", "n2 7", "n2 2"):
        assert cell in ran.out
    servers.cluster.answers[Status] = attrs.evolve(STATUS, topics=())
    assert "nothing has been published yet" in clusterctl("topics", "--addr", servers.addr, "--output", "table").out


def test_watch_prints_one_json_document_per_line_without_a_terminal(servers: Servers, clusterctl: Any) -> None:
    ran = clusterctl("status", "--addr", servers.addr, "--watch=1ms", "--count", "3")
    assert (ran.code, [json.loads(line)["LeaderID"] for line in ran.out.splitlines()]) == (0, ["n1"] * 3)
    ran = clusterctl("members", "--addr", "127.0.0.1:1", "--watch=1ms", "--count", "2")
    assert (ran.code, ["cannot be reached" in json.loads(line)["error"] for line in ran.out.splitlines()]) == (2, [True] * 2)


def test_watch_draws_tables_on_a_terminal(servers: Servers, clusterctl: Any) -> None:
    ran = clusterctl("members", "--addr", servers.addr, "--watch=1ms", "--count", "2", "--output", "table")
    assert ran.code == 0
    assert "n2" in ran.out and "10.0.0.2:9520" in ran.out


# -- what goes wrong --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("status", "--addr", "127.0.0.1:1"), "127.0.0.1:1 cannot be reached"),
        (("status", "--addr", "127.0.0.1:1", "--mgmt-proto", "grpc"), "is the node up"),
        (("status", "--addr", "nowhere"), "give a management address, host:port"),
        (("status", "--addr", "h:99999"), "give a management address, host:port"),
        (("status", "--timeout", "soon"), "--timeout 'soon': give a duration"),
        (("status", "--timeout", "0"), "give a duration above zero"),
        (("status", "--addr", ","), "give the management address of a node"),
        (("status", "--output", "xml"), "'xml' is not one of 'table', 'json'"),
        (("status", "--mgmt-proto", "ftp"), "'ftp' is not one of 'http', 'grpc'"),
        (("status", "--bogus"), "No such option '--bogus'"),
        (("status", "--timout", "1s"), "'--timeout'"),
        (("status", "--count", "2"), "--count requires --watch"),
        (("status", "--watch=0s"), "--watch '0s': give a duration above zero"),
        (("members", "--addr", "127.0.0.1:1"), "127.0.0.1:1 cannot be reached"),
        (("sttus",), "Did you mean 'status'?"),
        (("publish",), "Missing argument 'TOPIC'"),
        (("publish", "t", "@/no/such/file"), "@/no/such/file: No such file or directory; give @ and the path of a file"),
        (("publish", "t", "x", "--header", "novalue"), "--header 'novalue': give NAME=VALUE"),
        (("completion", "tcsh"), "'tcsh' is not one of 'bash', 'zsh', 'fish'"),
        (("join", "--raft-addr", "h:1"), "Missing option '--id'"),
        (("leave",), "Missing option '--id'"),
        (("leave", "--id", "n1", "--tls-ca", "ca.pem"), "--tls-ca needs --tls-enable"),
        (("dance",), "No such command 'dance'"),
    ],
)
def test_usage_and_connection_errors_are_one_line_with_exit_code_2(clusterctl: Any, arguments: tuple[str, ...], expected: str) -> None:
    ran = clusterctl(*arguments)
    assert (ran.code, ran.out) == (2, "")
    assert expected in ran.err
    assert ran.err.count("\n") == 1


def test_port_with_another_protocol_is_reported(servers: Servers, clusterctl: Any) -> None:
    ran = clusterctl("status", "--addr", servers.grpc_addr)
    assert ran.code == 2
    assert (
        ran.err
        == f"coterie: {servers.grpc_addr} cannot be reached: the answer is not HTTP; if this is the gRPC port, give --mgmt-proto grpc\n"
    )


def test_options_are_read_from_environment_variables(servers: Servers, clusterctl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_ADDR", servers.addr)
    monkeypatch.setenv("COTERIE_ID", "n3")
    monkeypatch.setenv("COTERIE_RAFT_ADDR", "h:1")
    assert clusterctl("join").json == {"accepted": True}
    assert servers.cluster.asked == [Join("n3", "h:1")]


# -- dead letters -----------------------------------------------------------------------------------------------------------------

LETTERS = tuple(
    DeadLetter(n, 1000.0 + n, "orders", 40 + n, n, 900.0, "n2", 10, "ValueError: no", b"\x1b[31mred" if n == 2 else b"x" * 100, {})
    for n in (3, 2, 1)
)


def pages(message: DeadLetters) -> LetterPage:
    found = [letter for letter in LETTERS if message.before is None or letter.letter < message.before]
    return LetterPage(tuple(found[: min(message.limit, 2)]), found[1].letter if len(found) > 2 else None)


def test_dead_letters_are_fetched_in_pages(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[DeadLetters] = pages
    ran = clusterctl("dead-letters", "--addr", servers.addr, "--topic", "orders")
    assert (ran.code, ran.err) == (0, "")
    assert [letter["letter"] for letter in ran.json["letters"]] == [3, 2, 1] and ran.json["next"] is None
    assert [(m.topic, m.limit, m.before) for m in servers.cluster.asked] == [("orders", 100, None), ("orders", 98, 2)]
    ran = clusterctl("dead-letters", "--addr", servers.addr, "--output", "table", "--limit", "2")
    assert ran.code == 0 and "ValueError: no" in ran.out and "·[31mred" in ran.out and "\x1b" not in ran.out
    assert "higher --limit" in ran.out
    servers.cluster.answers[DeadLetters] = LetterPage(())
    assert clusterctl("dead-letters", "--addr", servers.addr, "--output", "table").out == "no dead letters\n"


def test_dead_letters_are_requeued_one_by_one(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[Requeue] = lambda m: Published("orders", 50, 60) if m.letter < 3 else InvalidRequest(f"letter={m.letter}: none")
    ran = clusterctl("dead-letters", "--addr", servers.addr, "--requeue", "1", "--requeue", "2")
    assert ran.code == 0 and ran.json["requeued"][1] == {"letter": 2, "topic": "orders", "seq": 50, "index": 60}
    ran = clusterctl("dead-letters", "--addr", servers.addr, "--requeue", "3", "--requeue", "1", "--output", "table")
    assert ran.code == 1 and "letter 3" in ran.err and ran.out == "letter 1: published again on orders, seq 50\n"
    assert clusterctl("dead-letters", "--addr", servers.addr, "--mgmt-proto", "grpc").code == 2


def test_error_of_the_dead_letter_request_is_shown(servers: Servers, clusterctl: Any) -> None:
    servers.cluster.answers[DeadLetters] = NoQuorum("stopping")
    ran = clusterctl("dead-letters", "--addr", servers.addr)
    assert ran.code == 1 and "stopping" in ran.err

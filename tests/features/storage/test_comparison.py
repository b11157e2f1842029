"""Replicas notice that they write different data, and `coterie replace` ends that."""

from __future__ import annotations

import contextlib
import logging
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from coterie import Cluster, CoterieError, NoQuorum
from coterie.proto.command import STATE_TOPIC
from coterie.proto.formats import FORMAT_14
from coterie.proto.generated import node_pb2
from coterie.state.codec import encode
from coterie.state.digests import SEGMENT
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.messages import StateCommand
from tests.support.alarms import DIFFERENCE
from tests.support.planting import plant_value
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

ODD = "is the odd replica"
UNDECIDED = "no majority tells which is right"


class Replicas:
    """Three voters, whose store has a counter at 1."""

    def __init__(self, root: Path, nodes: dict[str, Cluster]) -> None:
        self.root = root
        self.nodes = nodes

    def __getitem__(self, name: str) -> Cluster:
        return self.nodes[name]

    def warnings(self, name: str) -> str:
        with contextlib.suppress(CoterieError):  # the node restarts
            return "\n".join(self[name].status(local=True).warnings)
        return "no status"

    def leader(self) -> str:
        return eventually(lambda: self["a"].status().leader_id, within=60)

    def plant(self, name: str, count: int) -> None:
        assert self.count(name) == 1
        self[name].stop()
        plant_value(self.root / name, name, "orders", b"%d" % count)
        self[name].start()
        assert self.count(name) == count

    def count(self, name: str) -> int | None:
        with contextlib.suppress(CoterieError):  # the node is odd, or restarts
            return self[name].store("counters").get("orders")
        return None

    def increment(self, name: str) -> None:
        """Write in a segment of its own, about which restarted replicas have an opinion too."""
        time.sleep(SEGMENT)
        self[name].store("counters").incr("orders")

    def state_for_peers(self, name: str) -> list[bytes]:
        """Ask for a copy of the shared state, as a replica that has fallen behind does."""
        request = node_pb2.HandlerStateRequest(at_least=1, topic=STATE_TOPIC).SerializeToString()
        with grpc.insecure_channel(self[name].config.grpc_addr, [("grpc.enable_http_proxy", 0)]) as channel:
            return list(channel.unary_stream("/coterie.v1.Node/HandlerState")(request, timeout=60))

    def replace(self, name: str, *flags: str) -> subprocess.CompletedProcess[str]:
        return clusterctl("replace", "--data", str(self.root / name), *flags)

    def replace_when_safe(self, name: str) -> None:
        """Follow the refusal's advice, until the other voters have caught up."""

        def is_accepted() -> bool:
            result = self.replace(name)
            assert result.returncode == 0 or "try again when that has ended" in result.stderr, result.stderr
            return result.returncode == 0

        eventually(is_accepted, within=60)

    def wait_replaced(self, name: str, count: int) -> None:
        eventually(lambda: f"{name} has replaced its files" in self.warnings(name) and self.count(name), within=90)
        assert self.count(name) == count

    def assert_agree(self, count: int) -> None:
        self.increment("a")
        assert [self.count(name) for name in "abc"] == [count + 1] * 3
        eventually(lambda: not any(ODD in self.warnings(name) or UNDECIDED in self.warnings(name) for name in "abc"), within=30)
        eventually(lambda: self["a"].status().may_fail == 1, within=30)


@pytest.fixture
def replicas(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Replicas]:
    gossip = {name: free_address() for name in "abc"}

    def node(name: str) -> Cluster:
        addresses = {each: free_address() for each in ("raft_addr", "mgmt_addr", "grpc_addr")}
        forming = {"seeds_csv": ",".join(gossip.values()), "bootstrap_expect": 3, "auto_join": True}
        return Cluster(
            node_id=name, data_dir=tmp_path / name, mem_bind=gossip[name], **addresses, **forming, **getattr(request, "param", {})
        )

    with contextlib.ExitStack() as stack:
        nodes = {name: stack.enter_context(node(name)) for name in gossip}
        eventually(lambda: nodes["a"].status().may_fail == 1, within=60)
        nodes["a"].store("counters").incr("orders")
        nodes["a"].ref.ask(StateCommand(*encode(BEGIN_FORMAT[FORMAT_14]())))
        yield Replicas(tmp_path, nodes)


def test_the_odd_replica_is_found_and_gives_its_state_to_nobody(replicas: Replicas) -> None:
    replicas.plant("c", 7)
    replicas.increment("a")
    eventually(lambda: ODD in replicas.warnings("c"), within=60)
    with pytest.raises(NoQuorum, match="differs"):
        replicas["c"].store("counters").get("orders")
    assert eventually(lambda: replicas.count("b"), within=60) == 2
    assert replicas.state_for_peers("b") != []
    assert replicas.state_for_peers("c") == []


@pytest.mark.long
@pytest.mark.parametrize("leads", [False, True])
def test_the_odd_replica_stands_aside_until_the_named_command_replaces_it(
    replicas: Replicas, leads: bool, caplog: pytest.LogCaptureFixture
) -> None:
    replicas.plant("c", 7)
    leader = "c" if leads else "a"
    address = next(member.meta["mgmt"] for member in replicas["a"].status().members if member.id == "a")
    assert clusterctl("transfer", leader, "--addr", address).returncode == 0
    replicas.increment("a")

    eventually(lambda: ODD in replicas.warnings("c"), within=20)
    assert f"`coterie replace --data {replicas.root / 'c'}`" in replicas.warnings("c")
    eventually(lambda: replicas.leader() != "c" and "c can't serve" in "".join(replicas["a"].status().warnings), within=30)
    with pytest.raises(NoQuorum, match="differs"):
        replicas["c"].store("counters").get("orders")

    replicas["c"].stop()
    replicas["c"].start()
    eventually(lambda: ODD in replicas.warnings("c"), within=20)
    replicas["b"].stop()
    replicas["a"].map("flags").put("needs", "the vote of c")
    refused = replicas.replace("c")
    assert (refused.returncode, "the quorum needs it while b is down" in refused.stderr) == (1, True)
    assert not list(replicas.root.glob("*/*.damaged-*"))

    replicas["b"].start()
    assert replicas.count("b") == 2
    replicas.replace_when_safe("c")
    second = replicas.replace("b")
    assert (second.returncode, "the quorum needs it while c is" in second.stderr) == (1, True)
    replicas.wait_replaced("c", 2)
    assert [path.parent.name for path in replicas.root.glob("*/buffer.damaged-*")] == ["c"]
    replicas.assert_agree(2)
    assert DIFFERENCE.search(caplog.text), "the campaigns look for this in the logs"


@pytest.mark.long
@pytest.mark.parametrize("replicas", [{"trailing_entries": 8}], indirect=True)
def test_no_snapshot_overwrites_the_odd_replica(replicas: Replicas, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coterie")
    replicas.plant("c", 7)
    replicas.increment("a")
    eventually(lambda: ODD in replicas.warnings("c"), within=20)
    replicas["c"].stop()
    for number in range(100):
        replicas["a"].map("flags").put("last", number)
    for name in "ab":  # A stop stores the state.
        replicas[name].stop()
        replicas[name].start()
        assert replicas.count(name) == 2
    replicas["c"].start()
    eventually(lambda: "is odd, so it keeps its files" in caplog.text, within=60)
    assert ODD in replicas.warnings("c")
    replicas.replace_when_safe("c")
    replicas.wait_replaced("c", 2)
    assert "no node has a snapshot" not in caplog.text


@pytest.mark.long
def test_two_different_replicas_serve_until_the_third_decides(replicas: Replicas) -> None:
    replicas.plant("c", 7)
    replicas["b"].stop()
    replicas.increment("a")
    eventually(lambda: all(UNDECIDED in replicas.warnings(name) for name in "ac"), within=20)
    assert (replicas.count("a"), replicas.count("c")) == (2, 8)

    replicas["a"].stop()  # so that only its file has its vote
    replicas["a"].start()
    replicas["b"].start()
    eventually(lambda: f"c {ODD}" in replicas.warnings("c") and UNDECIDED not in replicas.warnings("a"), within=40)
    assert (replicas.count("a"), replicas.count("b")) == (2, 2)


@pytest.mark.long
@pytest.mark.parametrize("other", [1, 4], ids=["against the majority", "of three different ones"])
def test_an_operator_keeps_a_replica_and_replaces_the_others_in_turn(replicas: Replicas, other: int) -> None:
    assert "knows of no replica that differs" in replicas.replace("c", "--keep").stderr
    replicas.plant("b", other)
    replicas.plant("c", 7)
    replicas.increment("a")
    if other == 1:
        eventually(lambda: ODD in replicas.warnings("c"), within=20)
    else:
        eventually(lambda: all(f"state of {name} differs" in replicas.warnings(name) for name in "abc"), within=20)
        assert [replicas.count(name) for name in "abc"] == [2, 5, 8]
        assert "b and c differ too" in replicas.replace("a").stderr

    assert replicas.replace("c", "--keep").stdout.endswith(": a, b\n")
    eventually(lambda: all(f"{name} {ODD}" in replicas.warnings(name) for name in "ab") and replicas.leader() == "c", within=40)
    assert "all other voters are odd" in replicas.replace("c").stderr
    for name in "ab":
        replicas.replace_when_safe(name)
        replicas.wait_replaced(name, 8)
    replicas.assert_agree(8)

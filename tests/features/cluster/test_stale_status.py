"""A node without a quorum doesn't present its last figures as current."""

from coterie import ClusterActor
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually


class Cart(ClusterActor[int]):
    def add(self) -> None:
        self.state += 1


def test_without_a_quorum_conditions_are_unknown_and_other_figures_have_an_age():
    def show(*command):
        done = clusterctl(*command, "--addr", node.ref.addresses()["http"], "--output", "table")
        return " ".join((done.stdout + done.stderr).split())

    with LocalCluster(3, request_timeout=TIMEOUT) as cluster:
        node = cluster["n1"]
        cluster["n2"].register(Cart, name="cart", each="key")
        cluster["n2"].register(Cart, name="till")
        eventually(lambda: [actor.condition for actor in node.status().actors] == ["running", "running"])
        assert node.status().stale_for is None
        assert "2 of 2 running" in show("status")

        cluster.kill("n2")
        cluster.kill("n3")
        eventually(lambda: not node.status(local=True).leader_id)
        status = node.status()
        assert [actor.condition for actor in status.actors] == ["unknown", "unknown"]
        eventually(lambda: node.status().stale_for > status.stale_for)
        assert "actors: 2, and it is unknown how many run" in show("status")
        for command in ("status", "actors", "jobs", "stores"):
            assert "s old, because this node has no quorum" in show(command)

"""Forming a cluster: never two, and always one once failures end."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coterie.actors.membership.messages import Member
from coterie.actors.quorum.founding import FirstNode, Founding
from coterie.actors.quorum.topology import (
    META_CLUSTER,
    META_DIRECTORY,
    META_EXPECT,
    META_FOUNDER,
    META_PROMISES,
    META_RAFT,
    NO_CLUSTER,
)


class Node:
    """A node with its disk, and its knowledge of the others.

    Args:
        published: its metadata by version. Other nodes never get an older version than they know.
    """

    def __init__(self, simulation: Simulation, name: str) -> None:
        self.simulation, self.name = simulation, name
        self.up = False
        self.published: list[dict[str, str]] = []
        self.replace_disk()

    def replace_disk(self) -> None:
        self.simulation.disks += 1
        self.directory, self.disk = f"{self.simulation.disks:08}", ("", 0)  # the founder that it accepted, and how often that changed
        self.cluster: tuple[Any, ...] = ()  # the servers of the cluster whose log it has

    def start(self) -> None:
        self.up = True
        begins = (self.name, f"{self.name}:9520")
        self.core: FirstNode | Founding | None = None
        if self.name in self.simulation.first:
            self.core = FirstNode(*begins, *self.disk)
        elif not self.simulation.first:
            self.core = Founding(*begins, self.simulation.expect, *self.disk)
        self.heard: dict[str, int] = {}
        self.failed: set[str] = set()
        self.answered: set[str] = set()  # seeds that answered
        self.publish()

    def publish(self) -> None:
        meta = {META_RAFT: f"{self.name}:9520", META_CLUSTER: "some" if self.cluster else NO_CLUSTER, META_DIRECTORY: self.directory}
        if self.core is not None and not self.cluster:
            meta |= {META_EXPECT: str(self.core.expect), META_PROMISES: str(self.disk[1])}
        if self.disk[0]:
            meta[META_FOUNDER] = self.disk[0]
        self.published.append(meta)

    def members(self) -> list[Member]:
        return [
            Member(name, f"{name}:7946", self.simulation.nodes[name].published[version], "failed" if name in self.failed else "alive")
            for name, version in self.heard.items()
        ]

    def dial(self, other: Node) -> None:
        """Exchange all known metadata with another node.

        An unreachable node counts as failed some time later.
        """
        if not self.simulation.reaches(self, other):
            if self.simulation.rng.random() < 0.1:
                self.answered.discard(other.name)
                self.failed |= self.heard.keys() & {other.name}
            return
        for name, version in (other.heard | {other.name: len(other.published) - 1}).items():
            if name != self.name and (name in self.heard or name not in other.failed):
                self.heard[name] = max(self.heard.get(name, 0), version)
        self.failed.discard(other.name)
        self.answered.add(other.name)

    def look(self) -> None:
        if self.core is None or self.cluster:
            return
        missing = [seed for seed in self.simulation.seeds if seed != self.name and seed not in self.answered]
        decision = self.core.decide(self.members(), f"seeds {missing} do not answer" if missing else "", self.directory)
        if self.simulation.rng.random() < 0.02:
            self.up = False  # it crashes before it stores the decision
            return
        self.disk = decision.founder, decision.promises
        if self.simulation.rng.random() < 0.02:
            self.up = False  # it crashes before it publishes the decision
            return
        if decision.servers:
            self.simulation.formed.append(decision.servers)
            self.simulation.second_clusters += [
                f"{self.name} beside {other.name}" for other in self.simulation.nodes.values() if other.cluster
            ]
            self.cluster = decision.servers
        self.publish()


class Simulation:
    """Runs `count` nodes with random failures.

    Args:
        first: nodes with `bootstrap`. Without any, all nodes expect `expect` members.
        losses: some restarts lose the disk.

    `second_clusters` lists those formed while another node had a cluster's log.
    """

    def __init__(self, seed: int, count: int, expect: int, seeds: int, first: tuple[str, ...] = (), losses: bool = False) -> None:
        self.rng, self.expect, self.first, self.losses, self.disks = Random(seed), expect, first, losses, 0
        self.nodes = {name: Node(self, name) for name in (f"n{i}" for i in range(1, count + 1))}
        self.seeds = [f"n{i}" for i in range(1, seeds + 1)]
        self.side: dict[str, int] = {}
        self.formed: list[tuple[Any, ...]] = []
        self.second_clusters: list[str] = []
        self.formed_early = 0

    def reaches(self, one: Node, other: Node) -> bool:
        return one.up and other.up and self.side.get(one.name, 0) == self.side.get(other.name, 0)

    def contact(self) -> None:
        """Let Raft send logs to the servers of each cluster.

        A first node accepts every node.
        """
        for server in list(self.nodes.values()):
            wanted = [name for name, _ in server.cluster]
            for node in self.nodes.values():
                takes_in = node.name in wanted or (server.cluster and self.first)
                if takes_in and self.reaches(server, node) and not node.cluster and self.rng.random() < 0.3:
                    node.cluster = server.cluster
                    node.publish()

    def step(self, calm: bool) -> None:
        rng, nodes = self.rng, list(self.nodes.values())
        what = rng.random()
        node, other = rng.sample(nodes, 2)
        if what < 0.4:
            if node.up:
                node.dial(other)
        elif what < 0.8:
            if node.up:
                node.look()
        elif what < 0.81:
            self.contact()
        elif not node.up:
            if self.losses and rng.random() < 0.1:
                node.replace_disk()
            node.start()
        elif calm:
            pass
        elif what < 0.84:
            node.up = False
        elif what < 0.86:
            self.side = {name: rng.randint(0, 1) for name in self.nodes}
        elif what < 0.865:
            self.side = {}


def run(seed: int, count: int, expect: int, seeds: int, **more: Any) -> Simulation:
    """Run with failures, without until there is a cluster, and with again."""
    simulation = Simulation(seed, count, expect, seeds, **more)
    for _ in range(400):
        simulation.step(calm=False)
    simulation.formed_early = len(simulation.formed)
    simulation.side = {}
    for _ in range(3000):
        if simulation.formed:
            break
        simulation.step(calm=True)
    for _ in range(400):
        simulation.step(calm=False)
    return simulation


@pytest.mark.parametrize("count", [3, 4, 5])
def test_three_of_several_nodes_form_exactly_one_cluster_under_failures(count: int) -> None:
    formed_early = 0
    for seed in range(60):
        simulation = run(seed, count, 3, seeds=0)
        formed_early += simulation.formed_early
        assert [len(cluster) for cluster in simulation.formed] == [3], (
            f"seed {seed}: {simulation.formed}, {[(n.name, n.disk) for n in simulation.nodes.values()]}"
        )
    assert count > 3 or 5 < formed_early < 55, "the failures must end before some clusters are formed, and after others"


@pytest.mark.long
def test_lost_disks_cause_no_second_cluster_when_all_nodes_are_seeds() -> None:
    simulations = [run(seed, 5, 3, seeds=5, losses=True) for seed in range(150)]
    assert not [(seed, simulation.second_clusters) for seed, simulation in enumerate(simulations) if simulation.second_clusters]
    assert sum(bool(simulation.formed) for simulation in simulations) > 50


@pytest.mark.parametrize("first", [("n1",), ("n1", "n2"), ("n1", "n2", "n3")])
@pytest.mark.ci
def test_first_node_that_loses_its_disk_forms_no_second_cluster(first: tuple[str, ...]) -> None:
    simulations = [run(seed, 3, 3, seeds=3, first=first, losses=True) for seed in range(150)]
    assert not [(seed, simulation.second_clusters) for seed, simulation in enumerate(simulations) if simulation.second_clusters]
    assert all(simulation.formed for simulation in simulations)


# -- The simulation detects these bugs -------------------------------------------------------------------------------------------------


def test_simulation_detects_founders_that_are_not_asked_whether_they_gave_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Founding, "_gave_up", lambda self, alive: True)
    assert any(len(run(seed, 5, 3, 0).formed) > 1 for seed in range(300))


def clusters_with_old_gossip() -> list[tuple[Any, ...]]:
    """Return the clusters formed after a partition in which n3 has outdated gossip.

    n1 and n2 form a cluster. Then n2 restarts on n3's side of the partition, and n3 knows only n1's earlier metadata.
    """
    simulation = Simulation(0, 3, 2, seeds=0)
    simulation.rng = cast(Random, SimpleNamespace(random=lambda: 0.5))
    first, second, third = simulation.nodes.values()
    for node in simulation.nodes.values():
        node.start()
    third.dial(first)
    third.dial(second)
    for node, other in ((first, second), (second, first), (first, second)):
        node.dial(other)
        node.look()
    assert len(simulation.formed) == 1
    simulation.side = {"n1": 1}
    second.start()
    second.dial(third)
    second.look()
    for node, other in ((second, third), (third, second), (second, third)):
        node.failed.add("n1")
        node.dial(other)
        node.look()
    return simulation.formed


def test_gossip_from_before_a_proposal_does_not_count_as_giving_up(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(clusters_with_old_gossip()) == 1

    def gave_up(self: Founding, alive: dict[str, Member]) -> bool:
        founder = alive.get(self.founder.rpartition("#")[0])
        return founder is not None and founder.meta.get(META_FOUNDER, "") != self.founder

    monkeypatch.setattr(Founding, "_gave_up", gave_up)
    assert len(clusters_with_old_gossip()) == 2, "this test must detect the bug"


def test_simulation_detects_first_nodes_that_do_not_wait_for_silent_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = FirstNode.decide
    monkeypatch.setattr(FirstNode, "decide", lambda self, members, seeds, token: decide(self, members, "", token))
    assert any(run(seed, 3, 3, 3, first=("n1",), losses=True).second_clusters for seed in range(150))


# -- single decisions ------------------------------------------------------------------------------------------------------------------


def member(name: str, state: str = "alive", expect: str = "3", **meta: str) -> Member:
    return Member(name, f"{name}:7946", {META_RAFT: f"{name}:9520", META_EXPECT: expect, META_CLUSTER: NO_CLUSTER, **meta}, state)


def test_smallest_id_proposes_itself_and_forms_the_cluster_when_others_accept() -> None:
    first, third = Founding("n1", "n1:9520", 3, ""), Founding("n3", "n3:9520", 3, "")
    assert first.decide([member("n2")], "", "a").note == "bootstrap_expect=3: 2 nodes found so far (n1, n2)"
    assert third.decide([member("n1"), member("n2")], "", "a").founder == "", "n1 has not proposed itself yet"
    proposed = first.decide([member("n2"), member("n3")], "", "b")
    assert (proposed.founder, proposed.servers) == ("n1#b.1", ())
    let = third.decide([member("n1", founder="n1#b.1"), member("n2")], "", "c")
    assert (let.founder, let.servers) == ("n1#b.1", ())
    done = first.decide([member("n2", founder="n1#b.1"), member("n3", founder="n1#b.1")], "", "d")
    assert done.servers == (("n1", "n1:9520"), ("n2", "n2:9520"), ("n3", "n3:9520"))


@pytest.mark.parametrize(
    ("others", "seeds", "why"),
    [
        ([member("n2", cluster="77aa"), member("n3")], "", "n2 has a log"),
        ([member("n2", "failed", cluster="77aa"), member("n3"), member("n4")], "", "n2 has a log"),
        ([Member("g1", "g1:7946", {"mgmt": "g1:17946"}), member("n2"), member("n3")], "", "g1 has a log, or does not report"),
        ([member("n2", expect="5"), member("n3")], "", "n2 expects 5"),
        ([member("n2"), member("n3", raft="n2:9520")], "", "n2 and n3 have the same Raft address"),
        ([member("n2"), member("n3", "failed")], "", "2 nodes found so far"),
        ([member(f"n{n}") for n in range(2, 7)], "", "6 nodes expect 3"),
        ([member("n2"), member("n3")], "seed n9:7946: refused", "seed n9:7946"),
    ],
)
def test_node_neither_proposes_nor_accepts_while_a_cluster_may_exist(others: list[Member], seeds: str, why: str) -> None:
    decision = Founding("n1", "n1:9520", 3, "").decide(others, seeds, "a")
    assert (decision.founder, decision.servers) == ("", ())
    assert why in decision.note


def test_members_that_expect_no_cluster_are_ignored() -> None:
    plain = Member("n9", "n9:7946", {META_RAFT: "n9:9520", META_CLUSTER: NO_CLUSTER})
    decision = Founding("n1", "n1:9520", 3, "").decide([Member("probe", "x:1", {}), plain, member("n2"), member("n3")], "", "a")
    assert decision.founder == "n1#a.1"


def test_accepted_founder_stays_until_it_gives_up() -> None:
    node = Founding("n3", "n3:9520", 3, "n2#a")
    everybody = [member("n1", founder="n1#b"), member("n4")]
    assert node.decide([*everybody, member("n2", founder="n2#a")], "", "c").founder == "n2#a"
    assert node.decide([*everybody, member("n2", "failed", founder="n2#a")], "", "c").founder == "n2#a", "n2 may have formed the cluster"
    assert node.decide([*everybody, member("n2", founder="n1#b")], "", "c").founder == "n1#b"

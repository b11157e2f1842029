"""The leader's automatic quorum changes, tested against a simple model of servers."""

from __future__ import annotations

from typing import Any

import attrs
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.actors.config import Config
from coterie.actors.membership.messages import Member
from coterie.actors.quorum.manager import SMALL_LAG, STEADY, QuorumPolicy, QuorumStep
from coterie.actors.quorum.topology import META_CLUSTER, META_RAFT, META_WANTS, NO_CLUSTER
from coterie.actors.raft.messages import RaftView, ServerView
from tests.support.campaigns import share

CLUSTER = "c1"


def rules(**settings: Any) -> Config:
    return Config(node_id="n1", **settings)


class Simulation:
    """n1 leads. Every change that the policy asks for is made at once."""

    def __init__(self, rules: Config, voters: int = 1) -> None:
        self.rules, self.now = rules, 1000.0
        self.policy = QuorumPolicy(rules)
        self.servers: dict[str, str] = {f"n{i}": "voter" for i in range(1, voters + 1)}
        self.addresses = {name: f"{name}:9520" for name in self.servers}
        self.members: dict[str, Member] = {}
        self.raft_heard: dict[str, float] = {}  # when Raft last heard a server; missing: it answers
        self.lag: dict[str, int] = {}
        self.refuse: set[str] = set()
        self.done: list[QuorumStep] = []
        for name in self.servers:
            self.member(name)

    def member(self, name: str, **meta: str) -> None:
        metadata = {META_RAFT: f"{name}:9520", META_CLUSTER: NO_CLUSTER, META_WANTS: "t1", **meta}
        self.members[name] = Member(name, f"{name}:7946", {key: value for key, value in metadata.items() if value})

    def gossip(self, name: str, state: str) -> None:
        self.members[name] = attrs.evolve(self.members[name], state=state)

    def answers(self, name: str) -> bool:
        return name not in self.raft_heard

    def voters(self) -> list[str]:
        return [name for name, suffrage in self.servers.items() if suffrage == "voter"]

    def view(self) -> RaftView:
        def peer(name: str, suffrage: str) -> ServerView:
            contact = self.now - self.raft_heard[name] if name in self.raft_heard else 0.1
            where = self.addresses[name] if self.answers(name) else ""
            return ServerView(name, self.addresses[name], suffrage, 1000 - self.lag.get(name, 0), contact, "replicate", where)

        return RaftView("leader", 3, "n1", last_index=1000, ready=True, servers=tuple(peer(*server) for server in self.servers.items()))

    def look(self, elsewhere: dict[str, str] | None = None) -> QuorumStep | None:
        step = self.policy.next_step(self.view(), self.members.values(), elsewhere or {}, CLUSTER, self.now)
        if step is not None:
            refused = step.id in self.refuse
            if not refused:
                self.make(step)
            self.policy.done(step, refused, self.now)
        return step

    def make(self, step: QuorumStep) -> None:
        self.done.append(step)
        if step.kind == "leave":
            del self.servers[step.id]
        elif step.kind == "promote":
            assert self.servers[step.id] == "learner"
            self.servers[step.id] = "voter"
        elif step.kind == "learn":
            assert step.id not in self.servers
            self.servers[step.id] = "learner"
            self.addresses[step.id] = step.address
        else:
            self.addresses[step.id] = step.address

    def run(self, seconds: float) -> list[QuorumStep]:
        """Advance the clock, and return the steps made."""
        begun, end = len(self.done), self.now + seconds
        while self.now < end:
            self.look()
            self.now += 0.5
        return self.done[begun:]


def kinds(steps: list[QuorumStep]) -> list[tuple[str, str]]:
    return [(step.kind, step.id) for step in steps]


def test_policy_without_rules_changes_nothing() -> None:
    simulation = Simulation(rules(), 3)
    simulation.member("n4")
    simulation.raft_heard["n2"] = simulation.now
    simulation.gossip("n2", "failed")
    assert simulation.run(3600) == []


def test_joining_members_become_learners_then_voters_in_odd_numbers() -> None:
    simulation = Simulation(rules(auto_join=True))
    for name in ("n2", "n3", "n4"):
        simulation.member(name)
    steps = kinds(simulation.run(10))
    assert sorted(steps[:3]) == [("learn", "n2"), ("learn", "n3"), ("learn", "n4")]
    assert steps[3:] == [("promote", "n2"), ("promote", "n3")], "four voters tolerate no more failures than three"
    simulation.member("n5")
    assert kinds(simulation.run(10))[1:] == [("promote", "n4"), ("promote", "n5")]
    for name in ("n6", "n7"):
        simulation.member(name)
    simulation.run(30)
    assert len(simulation.voters()) == 5
    assert simulation.servers["n6"] == simulation.servers["n7"] == "learner"


def test_single_learner_is_not_promoted() -> None:
    simulation = Simulation(rules(auto_join=True))
    simulation.member("n2")
    assert kinds(simulation.run(60)) == [("learn", "n2")]


def test_learner_is_promoted_only_after_keeping_up_for_a_while() -> None:
    simulation = Simulation(rules(auto_join=True))
    simulation.member("n2")
    simulation.member("n3")
    simulation.lag = {"n2": SMALL_LAG + 1}
    assert ("promote", "n3") not in kinds(simulation.run(20)), "two voters are no better than one"
    for _ in range(20):  # never long enough
        simulation.lag["n2"] = 0
        simulation.run(STEADY - 0.5)
        simulation.lag["n2"] = SMALL_LAG + 1
        simulation.run(0.5)
    assert simulation.servers["n2"] == "learner"
    simulation.lag["n2"] = SMALL_LAG
    simulation.run(STEADY + 3)
    assert sorted(simulation.voters()) == ["n1", "n2", "n3"]


def test_unsuitable_members_are_not_added() -> None:
    simulation = Simulation(rules(auto_join=True))
    simulation.member("asks-nothing", **{META_WANTS: ""})
    simulation.member("another-cluster", **{META_CLUSTER: "c2"})
    simulation.member("some-log", **{META_CLUSTER: "?"})
    simulation.member("older-version", **{META_CLUSTER: ""})
    simulation.member("no-raft", **{META_RAFT: ""})
    simulation.member("suspect")
    simulation.gossip("suspect", "suspect")
    assert simulation.run(60) == []
    simulation.member("ours", **{META_CLUSTER: CLUSTER})
    assert kinds(simulation.run(5)) == [("learn", "ours")]


def test_server_removed_by_hand_rejoins_only_after_a_restart() -> None:
    simulation = Simulation(rules(auto_join=True), 3)
    simulation.policy.removed_by_operator("n3", simulation.members.values())
    del simulation.servers["n3"]
    assert simulation.run(60) == []
    simulation.gossip("n3", "failed")
    assert simulation.run(60) == []
    simulation.member("n3", **{META_WANTS: "t2", META_CLUSTER: CLUSTER})
    assert kinds(simulation.run(10)) == [("learn", "n3"), ("promote", "n3")]


def test_dead_voter_is_removed_when_gossip_and_raft_agree() -> None:
    simulation = Simulation(rules(remove_dead_after=60), 5)
    simulation.raft_heard["n5"] = simulation.now
    assert simulation.run(120) == [], "gossip still hears it"
    simulation.gossip("n5", "failed")
    assert simulation.run(59) == [], "gossip lost it less than 60 s ago"
    assert kinds(simulation.run(5)) == [("leave", "n5")]
    simulation.gossip("n4", "failed")
    assert simulation.run(600) == [], "Raft still hears it"
    simulation.raft_heard["n4"] = simulation.raft_heard["n3"] = simulation.now
    simulation.gossip("n3", "left")
    assert kinds(simulation.run(600)) == [("leave", "n3")], "three voters are left, which is min_voters"


def test_dead_voter_stays_when_the_others_would_have_no_quorum() -> None:
    simulation = Simulation(rules(remove_dead_after=10, min_voters=1), 5)
    for name in ("n3", "n4", "n5"):
        simulation.raft_heard[name] = simulation.now
        simulation.gossip(name, "failed")
    assert simulation.run(600) == [], "only two of the remaining four would answer"
    del simulation.raft_heard["n3"]
    assert [step.kind for step in simulation.run(600)] == ["leave", "leave"]


def test_new_leader_restarts_the_removal_timer() -> None:
    simulation = Simulation(rules(remove_dead_after=60), 5)
    simulation.raft_heard["n5"] = simulation.now - 10_000
    simulation.gossip("n5", "failed")
    simulation.run(55)
    simulation.policy.begin()
    assert simulation.run(55) == []
    assert kinds(simulation.run(10)) == [("leave", "n5")]


def test_dead_voter_is_removed_before_a_learner_takes_its_place() -> None:
    simulation = Simulation(rules(auto_join=True, remove_dead_after=60, max_voters=3), 3)
    simulation.member("n4")
    assert kinds(simulation.run(20)) == [("learn", "n4")]
    simulation.raft_heard["n2"] = simulation.now
    simulation.gossip("n2", "failed")
    assert kinds(simulation.run(120)) == [("leave", "n2"), ("promote", "n4")]


def test_dead_voter_stays_while_its_replacement_lags() -> None:
    simulation = Simulation(rules(auto_join=True, remove_dead_after=10), 3)
    simulation.raft_heard["n2"] = simulation.now
    simulation.gossip("n2", "failed")
    simulation.member("n4")
    simulation.lag["n4"] = 500
    assert kinds(simulation.run(120)) == [("learn", "n4")]


def test_quorum_does_not_grow_while_a_voter_is_down() -> None:
    simulation = Simulation(rules(auto_join=True), 3)
    simulation.raft_heard["n2"] = simulation.now
    simulation.member("n4")
    simulation.member("n5")
    assert kinds(simulation.run(120)) == [("learn", "n4"), ("learn", "n5")], "two healthy voters are no quorum of four"
    del simulation.raft_heard["n2"]
    assert kinds(simulation.run(5)) == [("promote", "n4"), ("promote", "n5")]


def test_node_with_a_new_id_at_the_address_of_a_dead_voter_replaces_it() -> None:
    """For example, a machine was reinstalled with another name."""
    simulation = Simulation(rules(auto_join=True, remove_dead_after=60), 3)
    simulation.raft_heard["n3"] = simulation.now
    simulation.gossip("n3", "failed")
    assert simulation.run(120) == [], "only two voters would be left, and there is no other node"
    simulation.member("renamed", **{META_RAFT: simulation.addresses["n3"]})
    assert kinds(simulation.run(10)) == [("leave", "n3"), ("learn", "renamed"), ("promote", "renamed")]


def test_dead_learner_is_removed() -> None:
    simulation = Simulation(rules(remove_dead_after=60), 3)
    simulation.servers["n4"], simulation.addresses["n4"] = "learner", "n4:9520"
    simulation.member("n4")
    simulation.raft_heard["n4"] = simulation.now
    simulation.gossip("n4", "failed")
    assert kinds(simulation.run(120)) == [("leave", "n4")]


def test_server_address_changes_only_after_it_answers_there() -> None:
    simulation = Simulation(rules(), 3)
    assert simulation.look({"n2": "elsewhere:1"}) is None, "it still answers at its old address"
    view = simulation.view()
    servers = tuple(attrs.evolve(s, reached_at="elsewhere:1") if s.id == "n2" else s for s in view.servers)
    step = simulation.policy.next_step(attrs.evolve(view, servers=servers), [], {"n2": "elsewhere:1"}, CLUSTER, simulation.now)
    assert step is not None
    assert (step.kind, step.id, step.address) == ("move", "n2", "elsewhere:1")
    own = simulation.policy.next_step(view, [], {"n1": "n1-moved:9520"}, CLUSTER, simulation.now)
    assert own is not None
    assert (own.kind, own.id, own.address) == ("move", "n1", "n1-moved:9520")


def test_refused_step_is_retried_with_back_off_and_does_not_block_others() -> None:
    simulation = Simulation(rules(auto_join=True), 1)
    simulation.member("n2")
    simulation.member("n3")
    simulation.refuse = {"n2"}
    tries = 0
    for _ in range(240):
        step = simulation.look()
        tries += step is not None and step.id == "n2"
        simulation.now += 0.5
    assert simulation.servers.get("n3") == "learner"
    assert 5 <= tries <= 9, "retries follow after 1, 2, 4… seconds"


NAMES = [f"n{i}" for i in range(2, 9)]
EVENTS = st.lists(
    st.tuples(st.sampled_from(["up", "down", "deaf", "mute", "lag", "leave", "restart", "refuse", "wait"]), st.sampled_from(NAMES)),
    max_size=60,
)


@settings(max_examples=share(60), deadline=None)
@given(EVENTS, st.sampled_from([1, 3, 5]), st.sampled_from([3, 5]), st.integers(1, 3), st.booleans())
def test_random_events_never_cost_the_cluster_its_quorum(
    events: list[tuple[str, str]], voters: int, most: int, least: int, auto: bool
) -> None:
    simulation = Simulation(rules(auto_join=auto, remove_dead_after=20, max_voters=most, min_voters=least), voters)
    for what, name in events:
        act(simulation, what, name)
        for _ in range(12):
            before, state = dict(simulation.servers), snapshot(simulation)
            step = simulation.look()
            if step is not None and step.id not in simulation.refuse:
                check(simulation, step, before, state)
            simulation.now += 1.0


def act(simulation: Simulation, what: str, name: str) -> None:
    if what in ("up", "restart"):
        token = f"t{simulation.now}" if what == "restart" else "t1"
        simulation.member(name, **{META_WANTS: token})
        simulation.raft_heard.pop(name, None)
    elif what == "down":
        simulation.raft_heard.setdefault(name, simulation.now)
        if name in simulation.members:
            simulation.gossip(name, "failed")
    elif what == "deaf" and name in simulation.members:
        simulation.gossip(name, "failed")
    elif what == "mute":
        simulation.raft_heard.setdefault(name, simulation.now)
    elif what == "lag":
        simulation.lag[name] = 0 if simulation.lag.get(name) else 10_000
    elif what == "leave" and len(simulation.voters()) > 1 and name in simulation.servers:
        simulation.policy.removed_by_operator(name, simulation.members.values())
        del simulation.servers[name]
    elif what == "refuse":
        simulation.refuse ^= {name}


def snapshot(simulation: Simulation) -> dict[str, Any]:
    return {
        "answering": {n for n in simulation.servers if simulation.answers(n)},
        "heard": {
            n for n in simulation.servers if simulation.answers(n) or (n in simulation.members and simulation.members[n].state == "alive")
        },
    }


def check(simulation: Simulation, step: QuorumStep, before: dict[str, str], state: dict[str, Any]) -> None:
    voters = [name for name, suffrage in before.items() if suffrage == "voter"]
    after = simulation.voters()
    assert abs(len(after) - len(voters)) <= 1, "more than one change at a time"
    if step.kind == "leave":
        assert step.id not in state["heard"], "gossip or Raft still hears it"
        if before[step.id] == "voter":
            spares = [name for name in state["answering"] if before[name] == "learner" and not simulation.lag.get(name)]
            assert len(after) + len(spares) * simulation.rules.auto_join >= simulation.rules.min_voters
            assert 2 * len([name for name in after if name in state["answering"]]) > len(after)
    if step.kind == "promote":
        assert step.id in state["answering"]
        assert not simulation.lag.get(step.id)
        assert len(voters) == 1 or 2 * len(state["answering"].intersection(voters)) > len(after), "the new voter is needed"
        living = [name for name in after if name in state["heard"]]
        assert len(living) <= simulation.rules.max_voters or len(after) <= simulation.rules.max_voters

"""Events and callbacks on every node.

Followers, a member outside the quorum, and late or slow listeners.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import (
    AsyncCluster,
    Cluster,
    Config,
    ElectionEnd,
    ElectionStart,
    Event,
    EventsMissed,
    LeaderChanged,
    LeaderInfo,
    MemberEvent,
    MemberFailed,
    MemberJoin,
    MemberLeave,
)
from coterie.actors.event_bus import MISSED, Emit
from tests.support.processes.nodes import process_cluster
from tests.support.waiting import eventually

TIMEOUT = 60.0
ANY = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}


class Calls:
    """Records the calls of a node's callbacks, in order."""

    def __init__(self) -> None:
        self.received: list[tuple[str, Any]] = []

    def config(self) -> dict[str, Any]:
        return {
            "on_leader_change": lambda info: self.received.append(("change", info)),
            "on_election_start": lambda: self.received.append(("start", None)),
            "on_election_end": lambda info: self.received.append(("end", info)),
        }


class Collected:
    """Collects the events of a node."""

    def __init__(self, cluster: Cluster) -> None:
        self.stream, self.events = cluster.events(), list[Event]()

    def read(self) -> list[Event]:
        while (event := self.stream.get(0)) is not None:
            self.events.append(event)
        return self.events

    def of(self, *kinds: type[Event]) -> list[Any]:
        return [event for event in self.read() if isinstance(event, kinds)]

    def wait(self, what: str, count: int, *kinds: type[Event]) -> None:
        eventually(
            lambda: len(self.of(*kinds)) >= count, f"{what}: {count} of {[kind.__name__ for kind in kinds]}; {self.events}", within=TIMEOUT
        )


class ThreeVoters:
    """The voters n1, n2 and n3 in this process, and the member n4 outside the quorum."""

    def __init__(self) -> None:
        self.nodes: dict[str, Cluster] = {}
        self.seen: dict[str, Collected] = {}
        self.calls: dict[str, Calls] = {}

    def add(self, name: str, seeds: str = "", **config: Any) -> Cluster:
        self.calls[name] = Calls()
        node = Cluster(
            Config(node_id=name, in_memory=True, seeds_csv=seeds, bootstrap=not seeds, **ANY, **self.calls[name].config(), **config)
        ).start()
        self.nodes[name], self.seen[name] = node, Collected(node)
        return node

    @property
    def leader(self) -> str:
        return next(iter(self.nodes.values())).status().leader_id

    def stop(self) -> None:
        for node in self.nodes.values():
            node.stop()


@pytest.fixture
def voters() -> Iterator[ThreeVoters]:
    made = ThreeVoters()
    try:
        first = made.add("n1")
        seed = first.ref.addresses()["gossip"]
        for name in ("n2", "n3", "n4"):
            made.add(name, seed)
        for name in ("n2", "n3"):
            first.join(name, made.nodes[name].ref.addresses()["raft"], timeout=30)
        for name, seen in made.seen.items():
            seen.wait(name, 3, MemberJoin)
            seen.wait(name, 1, LeaderChanged)
        yield made
    finally:
        made.stop()


def rounds(events: list[Event]) -> list[tuple[str, str]]:
    return [(type(event).__name__, getattr(event, "leader_id", "")) for event in events if isinstance(event, (ElectionStart, ElectionEnd))]


def test_every_node_reports_each_election_and_member_by_events_and_callbacks(voters: ThreeVoters) -> None:
    old = voters.leader
    assert old == "n1"
    for name in ("n2", "n3", "n4"):
        assert rounds(voters.seen[name].read()) == [], "they joined a cluster that had a leader"
    voters.nodes.pop(old).stop()  # transfers the leadership; its events are not read any longer
    for name in ("n2", "n3", "n4"):
        seen = voters.seen[name]
        seen.wait(name, 1, ElectionEnd)
        seen.wait(name, 1, MemberFailed)
        ends = [event for event in seen.of(ElectionEnd) if event.leader_id]
        assert rounds(seen.read())[:2] == [("ElectionStart", ""), ("ElectionEnd", ends[0].leader_id)]
        assert ends[0].leader_id != old and ends[0].term > 1
        assert {event.member_id for event in seen.of(MemberJoin)} >= {"n1", "n2", "n3", "n4"} - {name}
        assert [event.member_id for event in seen.of(MemberFailed)] == [old]
        assert seen.of(MemberLeave) == []
        last = seen.of(LeaderChanged)[-1]
        assert (last.leader_id, last.term) == (seen.of(ElectionEnd)[-1].leader_id, seen.of(ElectionEnd)[-1].term)
        assert last.leader_addr == voters.nodes[last.leader_id].ref.addresses()["mgmt"]
        calls = voters.calls[name]
        eventually(
            lambda calls=calls, seen=seen: len(calls.received) >= len(seen.of(ElectionStart, ElectionEnd, LeaderChanged)),
            "callbacks",
            within=TIMEOUT,
        )
        kinds = [kind for kind, _ in calls.received if kind != "change"]
        assert kinds == ["start", "end"] * (len(kinds) // 2)
        assert ("change", LeaderInfo(last.leader_id, last.leader_addr, last.term)) in calls.received
        assert ("end", LeaderInfo(last.leader_id, last.leader_addr, last.term)) in calls.received


def test_a_late_listener_first_gets_the_current_leader_and_members(voters: ThreeVoters) -> None:
    for name in ("n1", "n3", "n4"):
        late = Collected(voters.nodes[name])
        late.wait(name, 1, LeaderChanged)
        assert all(event.current for event in late.read())
        assert [event.leader_id for event in late.of(LeaderChanged)] == ["n1"]
        assert {event.member_id: event.addr for event in late.of(MemberEvent)} == {
            other: node.ref.addresses()["gossip"] for other, node in voters.nodes.items() if other != name
        }


def test_a_slow_listener_gets_the_number_of_missed_events_and_the_current_state(voters: ThreeVoters) -> None:
    node = voters.nodes["n2"]
    with node.events(capacity=1, replay=True) as slow:
        while slow.get(0) is not None:
            pass
        bus = node.ref.actor._components.events  # type: ignore[union-attr]
        for number in range(5):
            bus.tell(Emit(ElectionStart(0.0, number)))
        assert node.status(local=True).dropped[f"events: {MISSED}"] == 4
        assert isinstance(slow.get(0), ElectionStart)
        gap = slow.get(0)
        assert isinstance(gap, EventsMissed) and gap.count == 4
        now = [event for event in iter(lambda: slow.get(0), None) if event is not None]
        assert all(event.current for event in now)
        assert {type(event) for event in now} == {LeaderChanged, MemberJoin}
        assert slow.missed == 4


def test_async_cluster_events_arrive_as_they_happen(voters: ThreeVoters) -> None:
    seed = voters.nodes["n1"].ref.addresses()["gossip"]

    async def main() -> None:
        async with AsyncCluster(Config(node_id="n5", in_memory=True, seeds_csv=seed, **ANY)) as cluster:
            here = set[str]()
            async for event in cluster.events():
                if isinstance(event, MemberJoin):
                    here.add(event.member_id)
                if here == {"n1", "n2", "n3", "n4"}:
                    break
            async with cluster.events(replay=False) as news:

                async def first_join() -> MemberJoin:
                    return await anext(event async for event in news if isinstance(event, MemberJoin))

                wanted = asyncio.create_task(first_join())
                voters.add("n6", seed)
                event = await asyncio.wait_for(wanted, TIMEOUT)
                assert event.member_id == "n6" and not event.current
            assert not [event async for event in news if isinstance(event, MemberJoin)]  # the iteration ends with the block

    asyncio.run(main())


@pytest.mark.long
def test_all_remaining_nodes_report_the_same_election_after_the_leader_is_killed(tmp_path: Path) -> None:
    """Real processes: the killed leader cannot announce anything."""
    with process_cluster(tmp_path) as cluster:
        outsider = cluster.add("outsider").start()
        cluster.wait_all_alive()
        leader = cluster.leader()
        begin = {node.name: len(node.lines) for node in cluster.nodes}
        leader.kill()
        new = cluster.wait_leader(cluster.others(leader), TIMEOUT)
        for node in cluster.others(leader):
            line = node.wait_line(
                lambda line: line.get("event") == "ElectionEnd" and line["leader_id"] == new.name, TIMEOUT, begin[node.name]
            )
            elections = [said["event"] for said in node.lines[begin[node.name] :] if said.get("event") in ("ElectionStart", "ElectionEnd")]
            assert elections[:2] == ["ElectionStart", "ElectionEnd"], (node.name, elections)
            assert line["leader_addr"] == new.mgmt_addr
            node.wait_line(lambda line: line.get("event") == "MemberFailed" and line["member_id"] == leader.name, TIMEOUT, begin[node.name])
        assert outsider.count("ElectionStart") == outsider.count("ElectionEnd") >= 1

"""Turns the latest views of the components into metrics for a scrape.

Views are immutable and replaced as a whole, so no lock is needed. When a server disappears from the view, its metrics disappear too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coterie.actors.membership.messages import MembershipView
from coterie.actors.raft.messages import RaftView

ROLES: Final = ("follower", "pre-candidate", "candidate", "leader")
STATES: Final = ("alive", "suspect", "failed", "left")
LEVEL: Final = " now"  # A counter whose name ends with this text is a gauge.
HEALTH: Final = "health"  # This gauge of gossip has its own metric.

# This type maps the value of a label, or the values of several labels, to the value of the series.
Values = Mapping[str, float] | Mapping[tuple[str, str], float] | Mapping[tuple[str, str, str], float]


class Views(Collector):
    """The latest views of the components.

    Any thread may replace the views or collect the metrics.

    Args:
        me: This node's id.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self.raft = RaftView()
        self.membership = MembershipView()
        self.applied_index = self.waiting = 0
        self.counters: dict[str, Mapping[str, int]] = {}  # This dict maps a component to its counters.
        self.events_missed = self.events_missed_elsewhere = 0
        self.log_records_dropped = 0
        self.backups_failed = 0

    def collect(self) -> Iterable[Metric]:
        yield from self._raft()
        yield from self._gossip()
        yield from self._replication()
        yield from self._components()

    def _raft(self) -> Iterable[Metric]:
        raft = self.raft
        role = raft.role if raft.servers else "none"
        yield gauge_family("coterie_raft_role", "1 for the role of this node's Raft server", ["role"], {r: r == role for r in ROLES})
        yield GaugeMetricFamily("coterie_raft_commit_index", "Last committed log index", raft.commit_index)
        yield GaugeMetricFamily("coterie_raft_last_index", "Last log index on this node's disk", raft.last_index)
        peers = [server for server in raft.servers if server.id != self._me] if raft.role == "leader" else []
        yield gauge_family(
            "coterie_raft_peer_lag",
            "Entries in the leader's log that a Raft server has not confirmed yet",
            ["node"],
            {p.id: max(0, raft.last_index - p.match_index) for p in peers if p.match_index is not None},
        )
        yield gauge_family(
            "coterie_raft_peer_last_contact_seconds",
            "Time since a Raft server last answered the leader",
            ["node"],
            {p.id: max(0.0, p.last_contact) for p in peers if p.last_contact is not None},
        )
        failures = {"backup": self.backups_failed, "node": raft.counters.get("snapshots_failed", 0)}
        yield counter_family("coterie_snapshot_failures", "Snapshots that did not arrive, by purpose", ["purpose"], failures)

    def _gossip(self) -> Iterable[Metric]:
        members, counters = self.membership.members, self.membership.counters

        def count(name: str, text: str, what: str) -> Metric:
            return CounterMetricFamily(f"coterie_gossip_{name}", text, counters.get(what, 0))

        yield GaugeMetricFamily("coterie_gossip_health_score", "Lifeguard score of this node; 0 is healthy", counters.get(HEALTH, 0))
        states = {state: sum(member.state == state for member in members) for state in STATES}
        yield gauge_family("coterie_gossip_members", "Members by state in gossip, including this node", ["state"], states)
        yield count("probes_failed", "Probes of a member that got no answer", "probe_failed")
        yield count("suspicions", "Members that were suspected to have failed", "suspected")
        yield count("refutations", "False reports about this node that it refuted", "refuted")
        packets = {"received": counters.get("packets received", 0), "sent": counters.get("packets sent", 0)}
        yield counter_family("coterie_gossip_packets", "Gossip packets", ["direction"], packets)
        dropped = packets_dropped(counters)
        yield counter_family("coterie_gossip_packets_dropped", "Gossip packets that were not used or not sent", ["reason"], dropped)

    def _replication(self) -> Iterable[Metric]:
        yield GaugeMetricFamily("coterie_applied_index", "Last log index in this node's state machine", self.applied_index)
        yield GaugeMetricFamily("coterie_publish_waiting_records", "Publishes that wait for a leader or for the window", self.waiting)
        missed = self.events_missed + self.events_missed_elsewhere
        yield CounterMetricFamily("coterie_events_missed", "Events that slow listeners missed", missed)
        text = "Log records of this process that its log handlers did not take in time"
        yield CounterMetricFamily("coterie_log_records_dropped", text, self.log_records_dropped)

    def _components(self) -> Iterable[Metric]:
        counts: dict[tuple[str, str], int] = {}
        levels: dict[tuple[str, str], int] = {}
        for component, counters in tuple(self.counters.items()):
            for what, count in counters.items():
                if what.endswith(LEVEL):
                    levels[component, what.removesuffix(LEVEL)] = count
                elif what != HEALTH:
                    counts[component, what] = count
        yield counter_family("coterie_room_events", "Counters of the node's components", ["room", "what"], counts)
        yield gauge_family("coterie_room_level", "Gauges of the node's components", ["room", "what"], levels)


def packets_dropped(counters: Mapping[str, int]) -> dict[str, int]:
    """Return {reason: number of dropped gossip packets}.

    Decoding errors are listed even while they are 0, so that an alert notices the first one.
    """
    dropped = {"undecodable": 0, "undecodable part": 0, "inbox full": counters.get("inbox_full", 0)}
    for name, count in counters.items():
        for prefix, reason in (("packets dropped", "undecodable"), ("packet parts dropped", "undecodable part"), ("packets not sent", "")):
            if name.startswith(prefix):
                detail = name.removeprefix(prefix).lstrip(": ")
                key = f"not sent: {detail}" if not reason else detail or reason
                dropped[key] = dropped.get(key, 0) + count
    return dropped


def gauge_family(name: str, text: str, labels: list[str], values: Values) -> Metric:
    return _filled(GaugeMetricFamily(name, text, labels=labels), values)


def counter_family(name: str, text: str, labels: list[str], values: Values) -> Metric:
    return _filled(CounterMetricFamily(name, text, labels=labels), values)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, values: Values) -> Metric:
    for key, value in values.items():
        family.add_metric([key] if isinstance(key, str) else key, value)
    return family

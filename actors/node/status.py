"""Combines the views of the components into one `ClusterStatus`.

The status contains all members in gossip and in the quorum's configuration. A leader considers voters alive if they answer its requests.
Other nodes use gossip.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import attrs

from coterie.actors.event_bus import MISSED, GetMissed
from coterie.actors.membership.messages import GetMembership, Member, MembershipView
from coterie.actors.messages import ClusterStatus, JobStatus, MemberStatus, Status
from coterie.actors.node.start import Components
from coterie.actors.quorum.manager import TWO_CLUSTERS, wanted_voters
from coterie.actors.quorum.topology import LIVE, META_RAFT, META_WANTS, Observed
from coterie.actors.raft.messages import GetRaftView, RaftView, ServerView
from coterie.actors.replication.messages import GetReplicationView, ReplicationView
from coterie.actors.replication.publish_queue import check_timeout
from coterie.actors.runtime import LightFuture, WhenDone, gather
from coterie.actors.state.messages import GetJobs
from coterie.actors.tracing import TRACING
from coterie.transport import logs

# Counters of normal operation. The metrics contain them, but the status only shows what was refused, lost or not understood.
ORDINARY: Final = {
    "raft": {
        "elections",
        "leaderships",
        "take-overs",
        "read_rounds",
        "reads_by_round",
        "reads_by_lease",
        "entries compacted",
        "followers_behind_the_log",
        "snapshots_sent",
        "snapshots_installed",
        "server: connections",
        "server: connections now",
        "server: requests",
        "server: half bytes now",
        "links: dials",
        "links: connections",
    },
    "gossip": {
        "packets received",
        "packets sent",
        "streams",
        "streams now",
        "merged",
        "join_merged",
        "alive_old",
        "accusation_old",
        "refuted",
        "suspected",
        "forgotten",
        "health",
    },
    "management": {"tls: reloads", "foreign records", "records sent again"},
}

LEADER_PATIENCE: Final = 2.0  # seconds that a follower waits for the leader's view
LOCAL_PATIENCE: Final = 1.0  # seconds that this node waits for its own components
MOST_TOPICS: Final = 10_000  # topics in a status; more would block the publisher for too long
RECENT: Final = 900.0  # seconds; the alerts in deploy/prometheus cover the same period


def combine(
    me: str,
    raft: RaftView,
    membership: MembershipView,
    replication: ReplicationView,
    mgmt_addr: Mapping[str, str],
    notes: tuple[str, ...] = (),
    management: Mapping[str, int] | None = None,
    events: Mapping[str, int] | None = None,
    two_clusters: bool = False,
    jobs: tuple[JobStatus, ...] = (),
    max_voters: int = 0,
) -> ClusterStatus:
    """Combine the views of this node's components.

    Args:
        mgmt_addr: {member: management address}, for live members.
        notes: Warnings about this node itself.
        management: Numbers of requests that the servers refused, by reason.
        events: Numbers of events that listeners missed.
        two_clusters: Whether gossip shows a second cluster.
        max_voters: The setting of that name if `auto_join` is set, else 0.
    """
    known = {member.id: member for member in membership.members}
    servers = {server.id: server for server in raft.servers}
    rows = tuple(
        _row(name, known.get(name), servers.get(name))
        for name in sorted(known.keys() | servers.keys())
        if name in servers or known[name].state != "left"
    )
    voters, living = living_voters(me, raft, membership)
    needed = len(voters) // 2 + 1
    healthy = bool(raft.leader_id) and bool(voters) and len(set(living) - raft.doubtful) >= needed and not two_clusters and not raft.refuses
    return ClusterStatus(
        healthy=healthy,
        term=raft.term,
        leader_id=raft.leader_id,
        leader_addr=mgmt_addr.get(raft.leader_id, ""),
        members=rows,
        warnings=(
            *notes,
            *_warnings(me, raft, voters, living, needed, rows, max_voters),
            *membership.warnings,
            *membership.discovery,
            *replication.warnings,
            *_job_warnings(jobs),
        ),
        answered_by=me,
        role=raft.role,
        commit_index=raft.commit_index,
        applied_index=replication.applied_index,
        last_index=raft.last_index,
        topics=replication.topics,
        topics_left_out=replication.left_out,
        dropped=_dropped(
            raft=raft.counters,
            gossip=membership.counters,
            replication=replication.counters,
            management=management or {},
            events=events or {},
        ),
        seeds=membership.seeds,
        roster=replication.roster,
        failing=replication.failing,
        dead_letters=replication.dead_letters,
        silent=tuple(server.id for server in voters if server.id not in living),
        may_fail=max(0, len(set(living) - raft.doubtful) - needed) if healthy else 0,
        jobs=jobs,
    )


def _job_warnings(jobs: Iterable[JobStatus]) -> Iterator[str]:
    for job in jobs:
        for schedule, node in job.others.items():
            yield (
                f"the job {job.name!r} has the schedule {job.schedule!r}, but a process on {node} wants {schedule!r}; "
                "run the same version everywhere"
            )


def living_voters(me: str, raft: RaftView, membership: MembershipView) -> tuple[list[ServerView], list[str]]:
    """Return the voters, and the ids of the voters that `me` considers alive."""
    known = {member.id: member for member in membership.members}
    voters = [server for server in raft.servers if server.suffrage == "voter"]
    return voters, [server.id for server in voters if _lives(server, known.get(server.id), me, raft)]


def _lives(server: ServerView, member: Member | None, me: str, raft: RaftView) -> bool:
    if server.id == me:
        return True
    if raft.role == "leader" and server.last_contact is not None:
        return server.id not in raft.silent
    return member is not None and member.state in LIVE


def _row(name: str, member: Member | None, server: ServerView | None) -> MemberStatus:
    return MemberStatus(
        id=name,
        addr=member.addr if member is not None else "",
        meta=member.meta if member is not None else {},
        state=member.state if member is not None else "unknown",
        suffrage=server.suffrage if server is not None else "none",
        raft_addr=server.address if server is not None else (member.meta.get(META_RAFT, "") if member is not None else ""),
        match_index=server.match_index if server is not None else None,
        last_contact=server.last_contact if server is not None else None,
    )


def _warnings(
    me: str, raft: RaftView, voters: list[ServerView], living: list[str], needed: int, rows: tuple[MemberStatus, ...], max_voters: int
) -> list[str]:
    found: list[str] = []
    if not voters:
        found.append(
            "this node is in no quorum: join it (POST /join on the leader, or clusterctl join), or start the first node with bootstrap; "
            "if it was a voter and lost its disk, start the other voters, and it catches up by itself"
        )
    elif len(living) < needed:
        found.append(
            f"no quorum: {len(living)} of {len(voters)} voters are alive ({', '.join(living) or 'none'}), {needed} are needed; start the others"
        )
    others = sorted(raft.doubtful - {me})
    if others:
        found.append(
            f"voters that do not vote yet: {', '.join(others)}; each started with an empty, older or damaged data directory and waits until a quorum of the others "
            "has brought it up to date; if too few are left for that, see clusterctl recover"
        )
    if voters and not raft.leader_id:
        found.append("no leader is known")
    dead = [server.id for server in voters if server.id not in living]
    if dead and len(living) >= needed:
        spare = len(living) - needed
        found.append(
            f"voters that do not answer: {', '.join(dead)}; " + (f"{spare} more may fail" if spare else "one more failure stops all writes")
        )
    found += filter(None, (raft.refuses, raft.waits_for))
    spares = [row.id for row in rows if row.suffrage == "learner" and row.state in LIVE and META_WANTS in row.meta]
    if len(living) < max(3, wanted_voters(len(living) + len(spares), max_voters)) or not max_voters:
        spares = []  # some of them should vote
    for row in rows:
        if row.state == "failed" and row.suffrage == "none":
            found.append(f"member {row.id} at {row.addr} failed")
        elif row.suffrage == "learner" and row.id not in spares:
            found.append(f"{row.id} is a learner: it has no vote until it has caught up and joined")
    return found


def _dropped(**components: Mapping[str, int]) -> dict[str, int]:
    return {
        f"{component}: {reason.removeprefix(component + ' ')}": count
        for component, counters in components.items()
        for reason, count in counters.items()
        if count and reason.removeprefix(component + " ") not in ORDINARY.get(component, ())
    }


class StatusReporter:
    """Answers `Status` requests. Runs in the supervisor's thread.

    Args:
        notes: {subject: warning of the supervisor}.
        disks: {store: warning about its disk}.
        recent: Warnings about past events.
    """

    def __init__(
        self,
        components: Components,
        observed: Observed,
        notes: dict[str, str],
        disks: Mapping[str, str],
        recent: RecentWarnings,
        when_done: WhenDone,
    ) -> None:
        self._components, self._observed, self._notes, self._disks, self._when_done = components, observed, notes, disks, when_done
        self._recent = recent
        self._waiting: deque[tuple[float, Callable[[], None]]] = deque()  # (deadline, function that answers without the missing views)

    def next_time(self) -> float | None:
        """Return when to call `expire`."""
        return self._waiting[0][0] if self._waiting else None

    def expire(self, now: float) -> None:
        while self._waiting and self._waiting[0][0] <= now:
            self._waiting.popleft()[1]()

    def recent_warnings(self, now: float) -> list[str]:
        """Return warnings about recent events.

        Call this regularly, so that it notices when a counter has grown.
        """
        recent, me = self._recent, self._observed.me
        recent.counted(
            "log records",
            logs.backlog.dropped,
            f"log records were dropped on {me}: a log handler of this process is blocked or too slow; use a faster one, or log less",
            now,
        )
        recent.counted(
            "spans",
            TRACING.finished.dropped,
            f"spans were dropped on {me}: a span processor of this process blocks; use a BatchSpanProcessor",
            now,
        )
        return recent.warnings(now)

    def answer(self, message: Status, reply: LightFuture, failed: bool) -> None:
        """Resolve `reply` with the leader's ClusterStatus, or else this node's own.

        Args:
            failed: Whether this node has failed. If so, it doesn't ask the leader.

        Raises:
            InvalidRequest: The timeout is not valid.
        """
        topology = self._observed.topology
        leader, address = topology.leader_id, topology.grpc_addr.get(topology.leader_id, "")
        if message.local or leader in ("", self._observed.me) or not address or failed:
            self._local(reply)
            return
        patience = min(LEADER_PATIENCE, check_timeout(message.timeout, self._components.config.request_timeout))

        def answered(asked: LightFuture) -> None:
            if asked.error is None:
                self._with_own(asked.get(timeout=0), reply)
            else:
                self._local(reply, f"the leader {leader} at {address} did not answer ({asked.error}); this status is this node's own view")

        self._when_done(self._components.client.status(address, patience), answered)

    def _with_own(self, status: ClusterStatus, reply: LightFuture) -> None:
        """Add this node's seeds, warnings, jobs and failing records to `status`."""
        asks = [
            self._components.publisher.ask(GetReplicationView(most=0), block=False),
            self._components.replication.state.ask(GetJobs(), block=False),
        ]

        def complete(_: Any) -> None:
            own, jobs = (ask.get(timeout=0) if ask.error is None else None for ask in asks)
            own, jobs, membership = own or ReplicationView(), jobs or (), self._observed.membership
            warnings = (*status.warnings, *self._own_warnings(), *membership.discovery, *own.warnings, *_job_warnings(jobs))
            reply.set(
                attrs.evolve(
                    status, seeds=membership.seeds, failing=status.failing + own.failing, warnings=tuple(dict.fromkeys(warnings)), jobs=jobs
                )
            )

        self._when_done(gather(asks), complete)

    def _own_warnings(self) -> tuple[str, ...]:
        return (*self._disks.values(), *self.recent_warnings(time.monotonic()), *self._components.own_warnings())

    def _local(self, reply: LightFuture, note: str = "") -> None:
        """Resolve `reply` with this node's own view.

        If a component does not answer in time, use its last known view.
        """
        components, observed = self._components, self._observed
        asks = [
            components.raft.ask(GetRaftView(), block=False),
            components.membership.ask(GetMembership(), block=False),
            components.publisher.ask(GetReplicationView(MOST_TOPICS), block=False),
            components.events.ask(GetMissed(), block=False),
            components.replication.state.ask(GetJobs(), block=False),
        ]

        def answer(_: Any = None) -> None:
            if reply.done:
                return
            raft, membership, replication, missed, jobs = (ask.get(timeout=0) if ask.done and ask.error is None else None for ask in asks)
            if raft is None:
                raft = observed.raft if not asks[0].done else RaftView(term=observed.raft.term, servers=observed.raft.servers)
            if observed.stalled or not observed.topology.in_quorum:  # this node learns the leader from gossip
                raft = attrs.evolve(raft, term=observed.topology.term, leader_id=observed.topology.leader_id)
            status = combine(
                observed.me,
                raft,
                membership or observed.membership,
                replication or ReplicationView(),
                observed.topology.mgmt_addr,
                (*self._notes.values(), *([note] if note else []), *self._own_warnings()),
                components.management_counters(),
                {MISSED: missed or 0},
                TWO_CLUSTERS in self._notes,
                jobs or (),
                components.config.max_voters if components.config.auto_join else 0,
            )
            reply.set(attrs.evolve(status, commits=components.metrics.commits(), syncs=components.metrics.syncs()))

        self._when_done(gather(asks), answer)
        self._waiting.append((time.monotonic() + LOCAL_PATIENCE, answer))


class RecentWarnings:
    """Stores warnings about past events for `RECENT` seconds. Not thread-safe."""

    def __init__(self) -> None:
        self._warnings: dict[str, tuple[float, str]] = {}  # {subject: (time, text)}
        self._counts: dict[str, int] = {}

    def happened(self, subject: str, text: str, now: float) -> None:
        """Warn about an event. Replaces the last warning about the same `subject`."""
        self._warnings[subject] = (now, text)

    def counted(self, subject: str, count: int, text: str, now: float) -> None:
        """Warn if `count` has grown since the last call."""
        if count > self._counts.get(subject, 0):
            self._counts[subject] = count
            self.happened(subject, f"{count} {text}", now)

    def warnings(self, now: float) -> list[str]:
        self._warnings = {subject: warning for subject, warning in self._warnings.items() if now - warning[0] < RECENT}
        return [text for _, text in self._warnings.values()]

"""Combines the views of the components into one `ClusterStatus`.

The status contains all members in gossip and in the quorum's configuration. A leader considers voters alive if they answer its requests.
Other nodes use gossip.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import attrs

from coterie.actors.config.hosts import parse_hosts
from coterie.actors.disk.remedies import RECOVER
from coterie.actors.errors import InvalidRequest
from coterie.actors.event_bus import MISSED, GetMissed
from coterie.actors.membership.messages import GetMembership, Member, MembershipView
from coterie.actors.membership.seeds import THIS_NODE
from coterie.actors.messages import ClusterStatus, JobStatus, MemberStatus, Status
from coterie.actors.messages.status import warnings_of, with_warnings
from coterie.actors.quorum.identities import known_cluster
from coterie.actors.quorum.manager import TWO_CLUSTERS, wanted_voters
from coterie.actors.quorum.readiness import TOLERANT
from coterie.actors.quorum.replicas import some
from coterie.actors.quorum.topology import LIVE, META_CLUSTER, META_RAFT, META_STOPPING, META_UNFIT, META_WANTS, NO_CLUSTER, Observed
from coterie.actors.raft.messages import GetRaftView, RaftView, ServerView
from coterie.actors.replication.messages import GetReplicationView, ReplicationView
from coterie.actors.replication.publish_checks import check_timeout
from coterie.actors.runtime import LightFuture, WhenDone, gather
from coterie.actors.tracing import TRACING
from coterie.mesh.broadcasts.actor import GetBroadcasts
from coterie.mesh.cache.actor import GetCacheStatus
from coterie.node import clocks
from coterie.node.actor_reports import ActorReporter
from coterie.node.archive.reports import mismatch_warnings
from coterie.node.events import stopped_quorum
from coterie.node.fitness import SICKNESSES, Cause, sick_members
from coterie.node.leader_probe import LeaderProbe, cut_off_members
from coterie.node.start import Components
from coterie.node.warnings import REPEAT, Problems, RecentWarnings, WarningSender, old_members
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import NO_WARNING, StatusWarning
from coterie.state.durable.reports import ActorReport
from coterie.state.jobs.reports import job_warnings
from coterie.state.messages import GetJobs, GetTasks
from coterie.state.tasks.reports import TaskReport
from coterie.transport import logs
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

# These counters count normal operation. The metrics contain them, but the status only shows what was refused, lost or not understood.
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
    "replication": {"ended handlers now"},
    "management": {"tls: reloads", "foreign records", "records sent again"},
}

LEADER_PATIENCE: Final = 2.0  # A follower waits this many seconds for the leader's view.
LOCAL_PATIENCE: Final = 1.0  # This node waits this many seconds for its own components.
MOST_TOPICS: Final = 10_000  # A status lists at most this many topics. More would block the publisher for too long.
RECHECK: Final = 1.0  # A node with warnings checks them at this interval, in seconds, so that the leader drops them soon after they end.
MAPS_NEARLY_FULL: Final = 0.8  # The status warns once the maps use this share of their limit, as does the alert in deploy/prometheus.
REPORT_TIMEOUT: Final = 2.0  # Sending this node's warnings may take this many seconds.
LEADERLESS_PATIENCE: Final = 10.0  # A node logs a warning after this many seconds without a leader.
STOPPED_PATIENCE: Final = 300.0  # If clean stops explain the missing leader, as in a deploy, the warning waits this many seconds longer.
NO_LEADER_REMEDY: Final = (
    f"{RECOVER}. Otherwise start the voters that are down; if they run, a firewall or the network cuts this node off from them"
)

# The warning about an incomplete status uses these names for its parts.
_RAFT, _MEMBERS, _TOPICS, _HANDLERS, _EVENTS, _JOBS = "Raft state", "members", "topics", "handlers", "missed events", "jobs"
_TASKS, _CACHE, _BROADCASTS = "tasks", "cache", "broadcasts"
_ACTORS = "actors"


def combine(
    me: str,
    raft: RaftView,
    membership: MembershipView,
    replication: ReplicationView,
    mgmt_addr: Mapping[str, str],
    notes: tuple[StatusWarning, ...] = (),
    management: Mapping[str, int] | None = None,
    events: Mapping[str, int] | None = None,
    two_clusters: bool = False,
    jobs: tuple[JobStatus, ...] = (),
    max_voters: int = 0,
    replicas: bool = False,
) -> ClusterStatus:
    """Combine the views of this node's components.

    Args:
        mgmt_addr: {member: management address}, for live members.
        notes: Warnings about this node itself.
        management: Numbers of requests that the servers refused, by reason.
        events: Numbers of events that listeners missed.
        two_clusters: Whether gossip shows a second cluster.
        max_voters: The setting of that name if `auto_join` is set, else 0.
        replicas: Whether the seeds come from `hosts`, and so list every node that should run.
    """
    known = {member.id: member for member in membership.members}
    servers = {server.id: server for server in raft.servers}
    replaced = _replaced(membership) if replicas else set()
    rows = tuple(
        _row(name, known.get(name), servers.get(name))
        for name in sorted(known.keys() | servers.keys())
        if name in servers or (known[name].state != "left" and name not in replaced)
    )
    voters, living = living_voters(me, raft, membership)
    needed = len(voters) // 2 + 1
    healthy = bool(raft.leader_id) and bool(voters) and len(set(living) - raft.doubtful) >= needed and not two_clusters and not raft.refuses
    sick = sick_members(membership.members)
    status = ClusterStatus(
        healthy=healthy,
        term=raft.term,
        leader_id=raft.leader_id,
        leader_addr=mgmt_addr.get(raft.leader_id, ""),
        members=rows,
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
        may_fail=max(0, len(set(living) - raft.doubtful - sick.keys()) - needed) if healthy else 0,
        jobs=jobs,
    )
    warnings = (
        *(
            warning_kinds.MEMBER_UNFIT(f"{name} can't serve: {why}")
            for name, why in sorted(sick.items())
            if why != SICKNESSES[Cause.CUT_OFF]
        ),
        *map(warning_kinds.LEADER_UNREACHABLE, cut_off_members(me, raft.term, membership.members)),
        *notes,
        *_warnings(me, raft, voters, living, needed, rows, max_voters),
        *membership.warnings,
        *map(warning_kinds.DISCOVERY, membership.discovery),
        *replication.warnings,
        *job_warnings(jobs),
    )
    return with_warnings(status, warnings)


def _replaced(membership: MembershipView) -> set[str]:
    """Return the failed replicas that nobody expects back.

    `hosts` no longer lists their address, or a live member has it. Gossip remembers them for a day, and each deploy may add some.
    """
    if not membership.seeds:  # No lookup of `hosts` has succeeded yet.
        return set()
    vacant = membership.seeds.keys() - {member.addr for member in membership.members if member.state in LIVE}
    return {member.id for member in membership.members if member.state == "failed" and member.addr not in vacant}


def _missing_replicas(raft: RaftView, membership: MembershipView, entries: int) -> str:
    """Return the leader's warning if replicas that `hosts` lists have not joined.

    Three replicas survive a failure, so further addresses, which may be outdated, don't hold up a deploy.

    Args:
        entries: The number of entries in `hosts`. One that doesn't resolve has no seed.
    """
    listed = max(entries, len(membership.seeds))
    servers = {server.id for server in raft.servers}
    if raft.role != "leader" or len(servers) >= min(listed, TOLERANT):
        return ""
    joined = {member.addr for member in membership.members if member.id in servers}
    vacant = [seed for seed, state in membership.seeds.items() if state != THIS_NODE and seed not in joined]
    copies = "one copy" if len(servers) == 1 else "two copies"
    where = f" at {some(vacant)}" if vacant else ""
    return (
        f"only {len(servers)} of {listed} replicas in hosts joined the cluster, so all data has {copies}; "
        f"start the others{where} with the same secret and open ports, or remove them from hosts"
    )


def _as_stale(status: ClusterStatus, seconds: float) -> ClusterStatus:
    """Mark the figures of a node without a quorum, which sees no lease expire."""
    actors = status.actors and tuple(attrs.evolve(actor, condition="unknown") for actor in status.actors)
    return attrs.evolve(status, stale_for=seconds, actors=actors)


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
) -> list[StatusWarning]:
    found: list[StatusWarning] = []
    if not voters and not raft.leader_id and any(known_cluster(row.meta) for row in rows):
        found.append(
            warning_kinds.NOT_IN_QUORUM(f"this node is in no quorum, and its cluster has no leader that could add it. {NO_LEADER_REMEDY}")
        )
    elif not voters:
        found.append(
            warning_kinds.NOT_IN_QUORUM(
                "this node is in no quorum: join it (POST /join on the leader, or coterie join), or start the first node of a new cluster with bootstrap; "
                "if it was a voter and lost its disk, start the other voters, and it catches up by itself"
            )
        )
    elif len(living) < needed:
        found.append(
            warning_kinds.NO_QUORUM(
                f"no quorum: {len(living)} of {len(voters)} voters are alive ({', '.join(living) or 'none'}), {needed} are needed. {NO_LEADER_REMEDY}"
            )
        )
    others = sorted(raft.doubtful - {me})
    if others:
        remedy = f". {RECOVER}" if len(set(living) - raft.doubtful) < needed else ""
        found.append(
            warning_kinds.VOTERS_IN_DOUBT(
                f"voters that do not vote yet: {', '.join(others)}; each started with an empty, older or damaged data directory and waits until a quorum "
                f"of the others has brought it up to date{remedy}"
            )
        )
    if voters and not raft.leader_id:
        found.append(warning_kinds.NO_LEADER("no leader is known"))
    dead = [server.id for server in voters if server.id not in living]
    if dead and len(living) >= needed:
        unfit = {row.id for row in rows if META_UNFIT in row.meta}
        spare = max(0, len(set(living) - unfit) - needed)
        found.append(
            warning_kinds.VOTERS_SILENT(
                f"voters that do not answer: {', '.join(dead)}; "
                + (f"{spare} more may fail" if spare else "one more failure stops all writes")
            )
        )
    found += filter(None, (warning_kinds.WRITES_REFUSED(raft.refuses), warning_kinds.NODE_WAITS(raft.waits_for)))
    spares = [row.id for row in rows if row.suffrage == "learner" and row.state in LIVE and META_WANTS in row.meta]
    if len(living) < max(3, wanted_voters(len(living) + len(spares), max_voters)) or not max_voters:
        spares = []  # These learners are not spares, because some of them should vote.
    for row in rows:
        if row.state == "failed" and row.suffrage == "none":
            found.append(warning_kinds.MEMBER_FAILED(f"member {row.id} at {row.addr} failed"))
        elif row.suffrage == "learner" and row.id not in spares:
            found.append(warning_kinds.LEARNER(f"{row.id} is a learner: it has no vote until it has caught up and joined"))
    return found


def _dropped(**components: Mapping[str, int]) -> dict[str, int]:
    return {
        f"{component}: {reason.removeprefix(component + ' ')}": count
        for component, counters in components.items()
        for reason, count in counters.items()
        if count and reason.removeprefix(component + " ") not in ORDINARY.get(component, ())
    }


class StatusReporter:
    """Answers `Status` requests, and sends this node's warnings to the leader.

    Runs in the supervisor's thread.

    Args:
        notes: {subject: warning of the supervisor}.
        disks: {store: warning about its disk}.
        recent: Warnings about past events.
        update_meta: Announces `probe.meta()` in gossip.
    """

    def __init__(
        self,
        components: Components,
        observed: Observed,
        notes: dict[str, StatusWarning],
        disks: Mapping[str, StatusWarning],
        recent: RecentWarnings,
        when_done: WhenDone,
        update_meta: Callable[[], object] = lambda: None,
    ) -> None:
        self._components, self._observed, self._notes, self._disks, self._when_done = components, observed, notes, disks, when_done
        self._recent = recent
        self._log = logs.Log(f"coterie.{observed.me}.supervisor", observed.me, "supervisor")
        self.problems = Problems(self._log, components.metrics.problem)
        self._sender = WarningSender(partial(components.client.report_warnings, timeout=REPORT_TIMEOUT))
        self.probe = LeaderProbe(observed.me, partial(components.client.ping, timeout=LEADER_PATIENCE), when_done, self._probed)
        self._clocks = clocks.ClockCheck(observed.me, partial(components.client.clock, timeout=LEADER_PATIENCE), when_done, self._compared)
        self._update_meta = update_meta
        self._actors = ActorReporter(components, observed, when_done)
        self._repeats = Repeats(FAILURES_EVERY)
        self._replication = ReplicationView()  # This view comes from the latest check, and has no topics.
        self._failed = False
        self._check_at = 0.0  # This node next checks its warnings at this time.
        self._led_at = time.monotonic()  # The node last knew a leader, or started, at this time.
        self._leaderless_since: float | None = self._led_at  # This time is None while the node knows a leader.
        # The node warns of a missing leader at this time. It is None while no warning is needed, and infinite once it is logged.
        self._log_leaderless_at: float | None = None
        # Each pair holds a deadline, and a function that then answers without the missing views.
        self._waiting: deque[tuple[float, Callable[[], None]]] = deque()

    def next_time(self) -> float:
        """Return when to call `on_wake`."""
        return min(self._waiting[0][0], self._check_at) if self._waiting else self._check_at

    def on_wake(self, now: float) -> None:
        while self._waiting and self._waiting[0][0] <= now:
            self._waiting.popleft()[1]()
        if now >= self._check_at:
            self._check_at = now + REPEAT
            if not self._failed:
                self._check_leader(now)
                self._probe_leader()
                self._clocks.check(self._observed.topology, self._observed.membership.members, now)
                self._actors.ask()  # This report updates the metrics, and reveals an actor that makes no progress.
            asks = {_HANDLERS: self._ask_publisher(0)}
            if self._components.config.hosts and self._observed.topology.leads:  # No event announces a change of the seeds.
                asks[_MEMBERS] = self._components.membership.ask(GetMembership(), block=False)
            self._collect(asks, self._report)

    def _check_leader(self, now: float) -> None:
        """Log once in each outage that an existing cluster has no leader."""
        observed = self._observed
        members = observed.membership.members
        if observed.topology.leader_id:
            self._led_at = now
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        has_empty_member = any(member.state in LIVE and member.meta.get(META_CLUSTER) == NO_CLUSTER for member in members)
        # The journal names the stopped voters. But they won't return if empty nodes have taken their places.
        is_planned = now < self._led_at + STOPPED_PATIENCE and not has_empty_member and stopped_quorum(members, observed.raft)
        if observed.topology.leader_id or is_planned or not any(known_cluster(member.meta) for member in members):
            self._log_leaderless_at = None
        elif self._log_leaderless_at is None:
            self._log_leaderless_at = now + LEADERLESS_PATIENCE
        elif now >= self._log_leaderless_at:
            self._log_leaderless_at = math.inf
            self._log.warning("this node has known no leader for %.0f s. %s", now - self._led_at, NO_LEADER_REMEDY)

    def _probe_leader(self) -> None:
        """Check the leader's port, unless that leader has announced its stop."""
        topology = self._observed.topology
        is_stopping = any(each.id == topology.leader_id and META_STOPPING in each.meta for each in self._observed.membership.members)
        self.probe.check(attrs.evolve(topology, leader_id="") if is_stopping else topology)

    def _probed(self) -> None:
        self.problems.set("leader_unreachable", warning_kinds.LEADER_UNREACHABLE(self.probe.warning()))
        self._update_meta()
        self._check_at = min(self._check_at, time.monotonic() + RECHECK)

    def _compared(self, offsets: Mapping[str, float]) -> None:
        self._components.metrics.clocks(offsets)
        self.problems.set("clock_skew", warning_kinds.CLOCK_SKEW(clocks.warning(offsets)))

    def report_soon(self) -> None:
        """Check this node's warnings now, because they or the leader have changed."""
        self._check_at = 0.0

    def report_failure(self) -> None:
        """Send the warnings of a node that has failed, before its process ends."""
        self._failed, self._replication = True, ReplicationView()
        self._report({}, [])

    def _recent_warnings(self, now: float) -> list[StatusWarning]:
        recent, me = self._recent, self._observed.me
        recent.counted(
            "log records",
            logs.backlog.dropped,
            warning_kinds.LOGS_DROPPED(
                f"log records were dropped on {me}: a log handler of this process is blocked or too slow; use a faster one, or log less"
            ),
            now,
        )
        recent.counted(
            "spans",
            TRACING.finished.dropped,
            warning_kinds.SPANS_DROPPED(f"spans were dropped on {me}: a span processor of this process blocks; use a BatchSpanProcessor"),
            now,
        )
        failed = self._components.metrics.failed_tells()
        errors = ", ".join(sorted(filter(str.isidentifier, failed)))  # Only identifiers are shown, because clients report these names.
        recent.counted(
            "tells",
            sum(failed.values()),
            warning_kinds.TELLS_FAILED(
                f"of the messages sent with tell on {me} failed ({errors:.200}); see the log of their process, or use ask to get the error"
            ),
            now,
        )
        return recent.warnings(now)

    def answer(self, message: Status, reply: LightFuture) -> None:
        """Resolve `reply` with the leader's ClusterStatus, or else this node's own.

        A node that has failed doesn't ask the leader.

        Raises:
            InvalidRequest: The timeout is not valid.
        """
        leader = self._observed.topology.leader_id
        if message.local or self._failed:
            self._local(reply)
        elif self._can_ask(leader):
            self._ask_leader(leader, self._patience(message), reply)
        else:
            own: LightFuture[ClusterStatus] = LightFuture()
            own.on_done(lambda: self._answer_alone(message, own.get(timeout=0), reply))
            self._local(own)

    def _answer_alone(self, message: Status, status: ClusterStatus, reply: LightFuture) -> None:
        if not self._can_ask(status.leader_id):
            reply.set(status)
            return
        try:  # The leader was just elected, and only the leader knows which voters answer.
            self._ask_leader(status.leader_id, self._patience(message), reply)
        except InvalidRequest as error:
            reply.fail(error)

    def _patience(self, message: Status) -> float:
        return min(LEADER_PATIENCE, check_timeout(message.timeout, self._components.config.request_timeout))

    def _can_ask(self, leader: str) -> bool:
        return leader not in ("", self._observed.me) and bool(self._observed.topology.grpc_addr.get(leader))

    def _ask_leader(self, leader: str, patience: float, reply: LightFuture) -> None:
        address = self._observed.topology.grpc_addr[leader]

        def answered(asked: LightFuture) -> None:
            if asked.error is None:
                self._with_own(asked.get(timeout=0), reply)
            else:
                self._local(
                    reply,
                    warning_kinds.LEADER_SILENT(
                        f"the leader {leader} at {address} did not answer ({asked.error}); this status is this node's own view"
                    ),
                )

        self._when_done(self._components.client.status(address, patience), answered)

    def _with_own(self, status: ClusterStatus, reply: LightFuture) -> None:
        """Add this node's seeds, warnings, jobs and failing records to `status`."""

        def answer(views: Mapping[str, Any], late: list[str]) -> None:
            own, jobs = views.get(_HANDLERS, ReplicationView()), views.get(_JOBS, ())
            # The leader's copy of this node's warnings is older.
            others = (warning for warning in warnings_of(status) if warning.facts.reporter != self._observed.me)
            warnings = tuple(dict.fromkeys((*others, *self._incomplete(late), *self._for_leader(own), *job_warnings(jobs))))
            seeds = self._observed.membership.seeds
            checked = self._with_last_check(status)
            reply.set(with_warnings(attrs.evolve(checked, seeds=seeds, failing=status.failing + own.failing, jobs=jobs), warnings))

        self._collect({_HANDLERS: self._ask_publisher(0), _JOBS: self._components.replication.state.ask(GetJobs(), block=False)}, answer)

    def _with_last_check(self, status: ClusterStatus) -> ClusterStatus:
        finished = self._components.last_check
        return attrs.evolve(status, last_checks=status.last_checks | {self._observed.me: finished}) if finished else status

    def _ask_publisher(self, topics: int) -> LightFuture:
        asked: LightFuture = self._components.publisher.ask(GetReplicationView(topics), block=False)
        return asked

    def _collect(self, asks: Mapping[str, LightFuture], then: Callable[[Mapping[str, Any], list[str]], None]) -> None:
        """Call `then({name: view}, names without an answer)` within `LOCAL_PATIENCE`."""
        pending = dict(asks)  # This copy is emptied afterwards, because `_waiting` would keep large views in memory.

        def finish(_: Any = None) -> None:
            if not pending:
                return
            late = [name for name, ask in pending.items() if not ask.done]
            views = {name: ask.get(timeout=0) for name, ask in pending.items() if name not in late and ask.error is None}
            pending.clear()
            then(views, late)

        self._when_done(gather(list(asks.values())), finish)
        self._waiting.append((time.monotonic() + LOCAL_PATIENCE, finish))

    def _incomplete(self, late: list[str]) -> list[StatusWarning]:
        """Count and log a status that lacks the parts `late`. Returns its warning."""
        if not late:
            return []
        text = (
            f"this status is incomplete: {self._observed.me} needed more than {LOCAL_PATIENCE:g} s for its {', '.join(late)}; "
            "ask again, and check the load and the disk of that node if it happens often"
        )
        self._components.metrics.incomplete_statuses.inc()
        if (held := self._repeats.held_back("incomplete")) is not None:
            self._log.warning("%s%s", text, not_logged(held))
        return [warning_kinds.STATUS_LACKS_TASKS(text) if _TASKS in late else warning_kinds.STATUS_INCOMPLETE(text)]

    def _check_maps(self) -> None:
        """Measure the maps. All nodes have the same, so only the leader warns."""
        size = self._components.replication.maps_bytes()
        limit = self._components.replication.state_limits().map_bytes
        self._components.metrics.maps(size, limit)
        text = (
            f"the maps are {100 * size // limit} % full: they have {size:,} of {limit:,} bytes, and writes beyond that are refused; "
            "delete keys, give them a ttl, or store large values elsewhere"
        )
        self.problems.set(
            "maps_nearly_full",
            warning_kinds.MAPS_NEARLY_FULL(text if self._observed.topology.leads and size >= MAPS_NEARLY_FULL * limit else ""),
        )

    def _check_replicas(self, raft: RaftView, membership: MembershipView) -> None:
        if hosts := self._components.config.hosts:
            text = _missing_replicas(raft, membership, len(parse_hosts(hosts)))
            self.problems.set("replicas_missing", warning_kinds.REPLICAS_MISSING(text))

    def _check_versions(self) -> None:
        """Warn of members that run an unsupported version."""
        old = old_members(self._observed.topology)
        first, *others = old or ("",)
        text = old.get(first, "") + (f". Too old as well: {some(others)}" if others else "")
        self.problems.set("old_version", warning_kinds.OLD_VERSION(text))

    def _own_warnings(self) -> tuple[StatusWarning, ...]:
        now = time.monotonic()
        self._check_maps()
        self._check_versions()
        return (
            *self._notes.values(),
            *self.problems.warnings(now),
            *self._disks.values(),
            *self._recent_warnings(now),
            *self._components.own_warnings(),
            *mismatch_warnings(self._components.config.archive, self._observed),
        )

    def _for_leader(self, replication: ReplicationView) -> list[StatusWarning]:
        """Return the warnings of this node that the leader can't find out by itself."""
        observed = self._observed
        return [
            *self._own_warnings(),
            *filter(None, [warning_kinds.NODE_WAITS(observed.raft.waits_for)]),
            *map(warning_kinds.DISCOVERY, observed.membership.discovery),
            *replication.warnings,
        ]

    def _report(self, views: Mapping[str, Any], late: list[str]) -> None:
        """Send this node's warnings to the leader."""
        if _HANDLERS in views:
            self._replication = views[_HANDLERS]
        if _MEMBERS not in late:
            self._check_replicas(self._observed.raft, views.get(_MEMBERS, self._observed.membership))
        topology, me, now = self._observed.topology, self._observed.me, time.monotonic()
        warnings = self._for_leader(self._replication)
        # A failed node takes no part in Raft, so it doesn't learn who leads. go-cluster nodes have no entry in `grpc_addr`.
        receivers = [address for name, address in topology.grpc_addr.items() if name != me and (self._failed or name == topology.leader_id)]
        self._sender.update(receivers, topology.term, warnings, self._failed, now)
        if warnings:
            self._check_at = min(self._check_at, now + RECHECK)

    def _local(self, reply: LightFuture, note: StatusWarning = NO_WARNING) -> None:
        """Resolve `reply` with this node's own view.

        If a component does not answer in time, use its last known view, and warn.
        """
        components, observed = self._components, self._observed
        asks = {
            _RAFT: components.raft.ask(GetRaftView(), block=False),
            _MEMBERS: components.membership.ask(GetMembership(), block=False),
            _TOPICS: self._ask_publisher(MOST_TOPICS),
            _EVENTS: components.events.ask(GetMissed(), block=False),
            _JOBS: components.replication.state.ask(GetJobs(), block=False),
            _TASKS: components.replication.state.ask(GetTasks(), block=False),
            _ACTORS: self._actors.ask(),
            _CACHE: components.cache.ask(GetCacheStatus(), block=False),
            _BROADCASTS: components.live.ask(GetBroadcasts(), block=False),
        }

        def answer(views: Mapping[str, Any], late: list[str]) -> None:
            raft = views.get(_RAFT)
            if raft is None:
                raft = observed.raft if _RAFT in late else RaftView(term=observed.raft.term, servers=observed.raft.servers)
            # A node that is stalled or outside the quorum learns the leader from gossip.
            if observed.stalled or not observed.topology.in_quorum:
                raft = attrs.evolve(raft, term=observed.topology.term, leader_id=observed.topology.leader_id)
            membership = views.get(_MEMBERS, observed.membership)
            self._check_replicas(raft, membership)
            status = combine(
                observed.me,
                raft,
                membership,
                views.get(_TOPICS, self._replication),  # The fallback view has all its topics in `left_out`.
                observed.topology.mgmt_addr,
                (note, *self._own_warnings(), *self._incomplete(late)),
                components.management_counters(),
                {MISSED: views.get(_EVENTS, 0)},
                TWO_CLUSTERS in self._notes,
                views.get(_JOBS, ()),
                components.config.max_voters if components.config.auto_join else 0,
                bool(components.config.hosts),
            )
            members = {member.id for member in status.members}
            own = warnings_of(status)
            reported = components.peers.warnings.warnings(members, own, time.monotonic()) if raft.role == "leader" else []
            commits, syncs = components.metrics.commits(), components.metrics.syncs()
            tasks: TaskReport = views.get(_TASKS, TaskReport())
            actors: ActorReport = views.get(_ACTORS, ActorReport())
            warnings = (*own, *reported, *tasks.warnings, *actors.warnings)
            queues = tuple(sorted(tasks.queues, key=lambda queue: queue.name))
            status = attrs.evolve(status, cache=views.get(_CACHE), broadcasts=views.get(_BROADCASTS, ()), stores=tasks.stores)
            status = attrs.evolve(self._with_last_check(status), archive=components.archive_status())
            status = attrs.evolve(status, commits=commits, syncs=syncs, tasks=queues, actors=actors.actors)
            if not raft.leader_id or any(each.facts.code == warning_kinds.NO_QUORUM.code for each in own):
                since = self._leaderless_since
                status = _as_stale(status, 0.0 if since is None else time.monotonic() - since)
            reply.set(with_warnings(status, warnings))

        self._collect(asks, answer)

"""Prometheus metrics of one node.

Each node has its own registry, so that its metrics don't mix with those of other nodes or of the application. Dashboards made for
go-cluster rely on the names, types and labels of `go_cluster_*`. Our own metrics begin with `coterie_`. The components update the values
after each batch or change. A scrape reads the values without asking an actor or taking an actor's lock.
"""

from __future__ import annotations

import copy
import platform
from collections.abc import Iterable, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import Metric

from coterie.actors.membership.messages import MembershipView
from coterie.actors.messages import Durations
from coterie.actors.raft.messages import DiskTimes, RaftView
from coterie.actors.replication.messages import ReplicationView
from coterie.node.metrics.archive import ArchiveMetrics
from coterie.node.metrics.broadcasts import BroadcastMetrics
from coterie.node.metrics.cache import CacheMetrics
from coterie.node.metrics.inboxes import Inboxes
from coterie.node.metrics.jobs import JobMetrics
from coterie.node.metrics.named_actors import NamedActorMetrics
from coterie.node.metrics.peers import MOST_TOPICS
from coterie.node.metrics.replication import LATENCY_BUCKETS, ReplicationSeries
from coterie.node.metrics.series import Counter, Gauge, Histogram
from coterie.node.metrics.stores import StoreMetrics
from coterie.node.metrics.tasks import TaskMetrics
from coterie.node.metrics.views import Views

SAMPLE_EVERY: Final = 1.0  # The inboxes are sampled at this interval, in seconds.
# The metric `coterie_problem` has these kinds.
PROBLEMS: Final = (
    "killed",
    "failed",
    "data_lost",
    "maps_nearly_full",
    "handler_ended",
    "settings_refused",
    "leader_unreachable",
    "ports_closed",
    "node_behind",
    "clock_skew",
    "old_version",
    "damaged",
    "repaired",
    "rule_failed",
    "rows_unprotected",
    "replica_odd",
    "replicas_differ",
    "replicas_missing",
)
UNFIT: Final = ("disk_full", "disk_stalled", "damaged", "unreachable", "cut_off", "odd")  # The metric `coterie_unfit` has these causes.


class Metrics(ReplicationSeries):
    """All metrics of a node.

    Any thread may update them, and no method blocks or raises.

    Args:
        version, commit: The version and the commit of this package.
        topics: The number of topics that have their own series.
    """

    def __init__(self, node_id: str = "", version: str = "", topics: int = MOST_TOPICS, commit: str = "") -> None:
        self.registry = CollectorRegistry()
        super().__init__(self.registry, topics)
        self.channels = ChannelMetrics(self.registry)
        self.inboxes = Inboxes("supervisor", SAMPLE_EVERY)
        self._cluster_metrics()
        self._own_metrics(version, commit)
        self._views = Views(node_id)
        self.registry.register(self._views)
        self.registry.register(self.inboxes)
        self.tasks = TaskMetrics()
        self.registry.register(self.tasks)
        self.jobs = JobMetrics()
        self.registry.register(self.jobs)
        self.named_actors = NamedActorMetrics()
        self.registry.register(self.named_actors)
        self.stores = StoreMetrics()
        self.registry.register(self.stores)
        self.cache = CacheMetrics()
        self.registry.register(self.cache)
        self.broadcasts = BroadcastMetrics()
        self.registry.register(self.broadcasts)
        self.archive = ArchiveMetrics()
        self.registry.register(self.archive)
        ProcessCollector(registry=self.registry)

    def text(self) -> bytes:
        """Return the body of GET /metrics, always in the plain text format (0.0.4).

        In OpenMetrics, only counters may end in `_total`, and `go_cluster_members_total` is a gauge.
        """
        return generate_latest(_WithoutCreated(self.registry))

    def _cluster_metrics(self) -> None:
        registry = self.registry
        self.members = Gauge("go_cluster_members_total", "Live members of the cluster", registry=registry)
        self._is_leader = Gauge("go_cluster_is_leader", "1 if this node leads, else 0", registry=registry)
        self.leader_changes = Counter("go_cluster_leader_changes_total", "Changes of the leader that this node saw", registry=registry)
        self.join_requests = Counter(
            "go_cluster_join_requests_total", "Join requests that this node answered", ["result"], registry=registry
        )
        for result in ("accepted", "rejected"):
            self.join_requests.labels(result)

    def _own_metrics(self, version: str, commit: str) -> None:
        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"coterie_{name}", text, labels, registry=self.registry)

        build = gauge("build_info", "Always 1; the labels name the versions", "version", "commit", "python")
        build.labels(version, commit, platform.python_version()).set(1)
        self.failed = gauge("failed", "1 if this node has failed and no longer serves requests")
        self._problems = gauge("problem", "1 while the status of this node warns of this kind of problem", "kind")
        for kind in PROBLEMS:
            self._problems.labels(kind)
        self._unfit = gauge("unfit", "1 while this fault of its host keeps this node from serving", "cause")
        self.unfit("")
        self._clocks = gauge("clock_offset_seconds", "Time by which the clock of a member is ahead of the others", "member")
        self._compared: set[str] = set()
        self._maps_bytes = gauge("maps_bytes", "Size of all shared maps, as their limit counts it")
        self._maps_limit = gauge("maps_limit_bytes", "Limit for all shared maps together")
        self.incomplete_statuses = Counter(
            "coterie_incomplete_statuses_total", "Statuses that lack a part because the node was slow", registry=self.registry
        )
        self._leader_known = gauge("leader_known", "1 if this node knows the leader")
        self._in_quorum = gauge("in_quorum", "1 if this node is a Raft server of the cluster")
        self._voters = gauge("voters", "Voters in the latest configuration that this node knows; 0 outside the quorum")
        self._voters_live = gauge("voters_live", "Voters that this node considers alive")
        self.term = gauge("term", "Current term")
        self.elections = Counter("coterie_elections_total", "Elections that this node started", registry=self.registry)
        self.actor_restarts = Counter(
            "coterie_actor_restarts_total", "Actors that crashed and were restarted", ["concern"], registry=self.registry
        )
        self.fsync_seconds = Histogram(
            "coterie_fsync_seconds", "Duration of a synced transaction of the Raft log", buckets=LATENCY_BUCKETS, registry=self.registry
        )
        self.interpreter_wait = Histogram(
            "coterie_interpreter_wait_seconds",
            "Time that a thread of the node waits for the Python interpreter",
            buckets=LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.refused_connections = Counter(
            "coterie_refused_connections_total",
            "Connections of local processes that the node closed, because of another user or garbage",
            ["reason"],
            registry=self.registry,
        )
        for reason in ("garbage", "user"):
            self.refused_connections.labels(reason)
        self._map_bytes = gauge("storage_map_bytes", "Address space of an LMDB file", "store")
        self._used_bytes = gauge("storage_used_bytes", "Pages of an LMDB file, including free ones", "store")
        self._disk_bytes = gauge("storage_disk_bytes", "Size of the store's file system", "store")
        self._disk_free_bytes = gauge("storage_disk_free_bytes", "Free space on the store's file system", "store")
        self._free_bytes = gauge("storage_room_bytes", "Space that a store can still use, on its file system and inside its file", "store")
        self.last_check = gauge("storage_last_check_timestamp_seconds", "When the regular check last found a store intact", "store")
        self._reserve_bytes = gauge("storage_reserve_bytes", "Space that a store keeps free; below it, publishes are refused", "store")
        self.stalled = gauge(
            "storage_stalled_seconds", "Time that a write has waited for a disk that does not answer; 0 if it answers", "store"
        )
        self._backup_time = gauge(
            "backup_timestamp_seconds", "Time of the latest complete backup of this node; 0 if there was none since the node started"
        )
        self.certificates = gauge("tls_certificate_expiry_timestamp_seconds", "Time at which a certificate in use expires", "certificate")
        self.certificate_starts = gauge(
            "tls_certificate_start_timestamp_seconds", "Time from which a certificate in use is valid", "certificate"
        )

    # -- the cluster ----------------------------------------------------------------------------------------------------------

    def leader(self, is_me: bool, known: bool | None = None) -> None:
        """Set whether this node leads, and whether it knows the leader."""
        self._is_leader.set(1 if is_me else 0)
        self._leader_known.set(1 if is_me or known else 0)
        self.leading(is_me)

    def quorum(self, member: bool, voters: int, live: int) -> None:
        """Set whether this node is in the quorum, and the numbers of (live) voters."""
        self._in_quorum.set(1 if member else 0)
        self._voters.set(voters)
        self._voters_live.set(live)

    def unfit(self, cause: str) -> None:
        """Set which of `UNFIT` keeps this node from serving, or "" for none."""
        for each in UNFIT:
            self._unfit.labels(each).set(each == cause)

    def problem(self, kind: str, present: bool) -> None:
        """Set whether this node has one of the `PROBLEMS`."""
        self._problems.labels(kind).set(present)

    def clocks(self, offsets: Mapping[str, float]) -> None:
        """Set the offsets of the members' clocks, and forget those of other members."""
        for member in self._compared - offsets.keys():
            self._clocks.remove(member)
        for member, offset in offsets.items():
            self._clocks.labels(member).set(offset)
        self._compared = set(offsets)

    def maps(self, size: int, limit: int) -> None:
        """Set the bytes in all shared maps, and their limit."""
        self._maps_bytes.set(size)
        self._maps_limit.set(limit)

    def backup(self, complete: bool) -> None:
        """Record that a backup of this running node has ended."""
        if complete:
            self._backup_time.set_to_current_time()
        else:
            self._views.backups_failed += 1

    # -- views of the components ----------------------------------------------------------------------------------------------

    def raft(self, view: RaftView) -> None:
        self._views.raft = view
        self.component_counters("raft", view.counters)

    def membership(self, view: MembershipView) -> None:
        self._views.membership = view
        self.component_counters("gossip", view.counters)

    def replication(self, view: ReplicationView) -> None:
        self._views.applied_index, self._views.waiting = view.applied_index, view.waiting
        self.component_counters("replication", view.counters)
        self.problem("handler_ended", bool(view.counters.get("ended handlers now")))

    def component_counters(self, component: str, counters: Mapping[str, int]) -> None:
        """Set the counters of a component, which have the names used in the status."""
        self._views.counters[component] = {what.removeprefix(component + " "): count for what, count in counters.items()}

    def events_missed(self, n: int) -> None:
        """Set how many events slow listeners have missed since the node started."""
        self._views.events_missed = n

    def events_missed_elsewhere(self, n: int) -> None:
        """Add events that listeners in another process of the service have missed."""
        with self._lock:
            self._views.events_missed_elsewhere += n

    def log_records_dropped(self, n: int) -> None:
        """Set how many log records were dropped since the process started."""
        self._views.log_records_dropped = n

    # -- disks and certificates -----------------------------------------------------------------------------------------------

    def commits(self) -> Durations:
        """Return the time from packing records to their commit, while this node led."""
        return _durations(self._commit_seconds)

    def syncs(self) -> Durations:
        """Return the durations of the Raft log's transactions."""
        return _durations(self.fsync_seconds)

    def disk_times(self) -> DiskTimes:
        """Return statistics of the Raft log's transactions.

        Median and p99 are upper bounds of histogram buckets.
        """
        samples = [sample for family in self.fsync_seconds.collect() for sample in family.samples]
        count = next(sample.value for sample in samples if sample.name.endswith("_count"))
        total = next(sample.value for sample in samples if sample.name.endswith("_sum"))
        bounds = [(float(sample.labels["le"]), sample.value) for sample in samples if sample.name.endswith("_bucket")]
        if not count:
            return DiskTimes()
        median, p99 = (next(bound for bound, below in bounds if below >= share * count) for share in (0.5, 0.99))
        return DiskTimes(int(count), total / count, median, p99)

    def storage(self, store: str, map_bytes: int, used_bytes: int) -> None:
        """Set the size of a store.

        Args:
            store: "raft" or "buffer".
            map_bytes: Reserved address space.
            used_bytes: Size of the file, including reusable pages.
        """
        self._map_bytes.labels(store).set(map_bytes)
        self._used_bytes.labels(store).set(used_bytes)

    def disk(self, store: str, total_bytes: int, free_bytes: int) -> None:
        """Set the size and the free space of a store's file system.

        Args:
            free_bytes: Free space for a process without privileges.
        """
        self._disk_bytes.labels(store).set(total_bytes)
        self._disk_free_bytes.labels(store).set(free_bytes)

    def free_space(self, store: str, free: int, reserve: int) -> None:
        """Set how many bytes a store can still use, and how many it keeps free."""
        self._free_bytes.labels(store).set(free)
        self._reserve_bytes.labels(store).set(reserve)


def _durations(histogram: Histogram) -> Durations:
    values = {sample.name.rpartition("_")[2]: sample.value for family in histogram.collect() for sample in family.samples}
    return Durations(int(values["count"]), values["sum"])


class _WithoutCreated:
    """The metrics of a registry without the `…_created` series.

    The client library can only switch off these series for the whole process.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterable[Metric]:
        for metric in self._registry.collect():
            metric.samples = [sample for sample in metric.samples if not sample.name.endswith("_created")]
            yield metric


class ChannelMetrics:
    """Counts the gRPC channels of the node's pools. Implements `ChannelObserver`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        # This dict maps the observer of each pool to its number of open channels. All observers share the dict.
        self._open: dict[ChannelMetrics, int] = {}
        self._dials = Counter("go_cluster_grpc_conn_dials_total", "gRPC channels opened", registry=registry)
        self._reuse = Counter("go_cluster_grpc_conn_reuse_total", "Calls that used an open gRPC channel", registry=registry)
        self._evictions = Counter("go_cluster_grpc_conn_evictions_total", "Idle gRPC channels closed", registry=registry)
        self._active = Gauge("go_cluster_grpc_conn_active", "Open gRPC channels", registry=registry)

    def dialled(self) -> None:
        self._dials.inc()

    def reused(self) -> None:
        self._reuse.inc()

    def evicted(self) -> None:
        self._evictions.inc()

    def active(self, channels: int) -> None:
        self._open[self] = channels
        self._active.set(sum(self._open.values()))

    def second_pool(self) -> ChannelMetrics:
        """Return an observer that adds another pool's channels to the same metrics."""
        return copy.copy(self)

"""All metrics with their types and labels.

`CONTRACT` has the metrics of go-cluster, which existing dashboards and alerts read; it never changes.
`OURS` has our additions, which docs/reference/monitoring.md and `deploy/` use.
"""

from __future__ import annotations

import queue
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from coterie.actors.messages import ActorStatus, ArchiveStatus, JobStatus, StoreStatus, TaskQueueStatus
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.actors.runtime import LightFuture
from coterie.node.metrics.metrics import Metrics
from coterie.state.durable.calls import Tally
from coterie.state.durable.replies import ActorRecord
from coterie.state.tasks.reports import TaskReport

TOPIC = ("topic",)
NODE = ("node", "topic")
CONTRACT: dict[str, tuple[str, tuple[str, ...]]] = {
    "go_cluster_members_total": ("gauge", ()),
    "go_cluster_is_leader": ("gauge", ()),
    "go_cluster_leader_changes_total": ("counter", ()),
    "go_cluster_join_requests_total": ("counter", ("result",)),
    "go_cluster_grpc_conn_dials_total": ("counter", ()),
    "go_cluster_grpc_conn_reuse_total": ("counter", ()),
    "go_cluster_grpc_conn_evictions_total": ("counter", ()),
    "go_cluster_grpc_conn_active": ("gauge", ()),
    "go_cluster_repl_published_total": ("counter", TOPIC),
    "go_cluster_repl_broadcast_total": ("counter", TOPIC),
    "go_cluster_repl_acks_total": ("counter", TOPIC),
    "go_cluster_repl_seq": ("gauge", TOPIC),
    "go_cluster_repl_ack_seq": ("gauge", TOPIC),
    "go_cluster_repl_lag": ("gauge", TOPIC),
    "go_cluster_repl_subs": ("gauge", ()),
    "go_cluster_repl_acks_per_node_total": ("counter", NODE),
    "go_cluster_repl_ack_seq_per_node": ("gauge", NODE),
    "go_cluster_repl_lag_per_node": ("gauge", NODE),
}

Shape = tuple[str, tuple[str, ...]]
OURS: dict[str, Shape] = {
    "coterie_build_info": ("gauge", ("commit", "python", "version")),
    "coterie_failed": ("gauge", ()),
    "coterie_leader_known": ("gauge", ()),
    "coterie_in_quorum": ("gauge", ()),
    "coterie_voters": ("gauge", ()),
    "coterie_voters_live": ("gauge", ()),
    "coterie_term": ("gauge", ()),
    "coterie_elections_total": ("counter", ()),
    "coterie_raft_role": ("gauge", ("role",)),
    "coterie_raft_commit_index": ("gauge", ()),
    "coterie_raft_last_index": ("gauge", ()),
    "coterie_applied_index": ("gauge", ()),
    "coterie_raft_peer_lag": ("gauge", ("node",)),
    "coterie_raft_peer_last_contact_seconds": ("gauge", ("node",)),
    "coterie_commit_seconds": ("histogram", ()),
    "coterie_fsync_seconds": ("histogram", ()),
    "coterie_interpreter_wait_seconds": ("histogram", ()),
    "coterie_refused_connections_total": ("counter", ("reason",)),
    "coterie_buffer_commit_seconds": ("histogram", ()),
    "coterie_buffer_batches_total": ("counter", ()),
    "coterie_backup_timestamp_seconds": ("gauge", ()),
    "coterie_archive_configured": ("gauge", ()),
    "coterie_archive_behind_seconds": ("gauge", ()),
    "coterie_snapshot_failures_total": ("counter", ("purpose",)),
    "coterie_storage_map_bytes": ("gauge", ("store",)),
    "coterie_storage_used_bytes": ("gauge", ("store",)),
    "coterie_storage_disk_bytes": ("gauge", ("store",)),
    "coterie_storage_disk_free_bytes": ("gauge", ("store",)),
    "coterie_storage_room_bytes": ("gauge", ("store",)),
    "coterie_storage_last_check_timestamp_seconds": ("gauge", ("store",)),
    "coterie_storage_reserve_bytes": ("gauge", ("store",)),
    "coterie_storage_stalled_seconds": ("gauge", ("store",)),
    "coterie_publish_seconds": ("histogram", ("outcome",)),
    "coterie_publish_refused_total": ("counter", ("reason",)),
    "coterie_publish_waiting_records": ("gauge", ()),
    "coterie_applied_total": ("counter", TOPIC),
    "coterie_topics_unlabelled": ("gauge", ()),
    "coterie_metrics_unshown_total": ("counter", ()),
    "coterie_dropped_total": ("counter", ("reason",)),
    "coterie_delivered_total": ("counter", TOPIC),
    "coterie_delivery_lag": ("gauge", TOPIC),
    "coterie_delivery_seconds": ("histogram", ()),
    "coterie_slow_member": ("gauge", NODE),
    "coterie_redelivered_total": ("counter", TOPIC),
    "coterie_dead_letters_total": ("counter", TOPIC),
    "coterie_undelivered_dropped_total": ("counter", TOPIC),
    "coterie_events_missed_total": ("counter", ()),
    "coterie_gossip_health_score": ("gauge", ()),
    "coterie_gossip_members": ("gauge", ("state",)),
    "coterie_gossip_probes_failed_total": ("counter", ()),
    "coterie_gossip_suspicions_total": ("counter", ()),
    "coterie_gossip_refutations_total": ("counter", ()),
    "coterie_gossip_packets_total": ("counter", ("direction",)),
    "coterie_gossip_packets_dropped_total": ("counter", ("reason",)),
    "coterie_maps_bytes": ("gauge", ()),
    "coterie_maps_limit_bytes": ("gauge", ()),
    "coterie_tasks": ("gauge", ("state", "task")),
    "coterie_tasks_bytes": ("gauge", ()),
    "coterie_tasks_limit_bytes": ("gauge", ()),
    "coterie_task_oldest_seconds": ("gauge", ("task",)),
    "coterie_task_workers": ("gauge", ("task",)),
    "coterie_task_paused": ("gauge", ("task",)),
    "coterie_task_dropped_timestamp_seconds": ("gauge", ("task",)),
    "coterie_task_evicted_timestamp_seconds": ("gauge", ("task",)),
    "coterie_task_priority": ("gauge", ("task",)),
    "coterie_task_progress_ratio": ("gauge", ("task",)),
    "coterie_task_troubles": ("gauge", ("kind", "task")),
    "coterie_task_events_total": ("counter", ("event", "task")),
    "coterie_queue_backlog": ("gauge", ("queue",)),
    "coterie_queue_workers": ("gauge", ("queue",)),
    "coterie_task_attempts_total": ("counter", ("task",)),
    "coterie_task_wait_seconds_total": ("counter", ("task",)),
    "coterie_task_run_seconds_total": ("counter", ("task",)),
    "coterie_task_outcomes_total": ("counter", ("outcome", "task")),
    **dict.fromkeys(("coterie_cache_keys", "coterie_cache_bytes", "coterie_cache_limit_bytes"), ("gauge", ())),
    **{f"coterie_cache_{name}_total": ("counter", ()) for name in ("hits", "misses", "evictions", "expired")},
    **{f"coterie_store_{name}": ("gauge", ("store",)) for name in ("keys", "bytes", "budget_bytes", "groups", "groups_bytes")},
    "coterie_store_dropped_total": ("counter", ("store",)),
    "coterie_broadcast_listeners": ("gauge", ()),
    **{f"coterie_broadcast_{name}_total": ("counter", ()) for name in ("sent", "delivered")},
    "coterie_broadcast_dropped_total": ("counter", ("reason",)),
    "coterie_job_last_success_timestamp_seconds": ("gauge", ("job_name",)),
    "coterie_job_running_since_timestamp_seconds": ("gauge", ("job_name",)),
    "coterie_job_failures": ("gauge", ("job_name",)),
    "coterie_job_overdue": ("gauge", ("job_name",)),
    "coterie_job_processes": ("gauge", ("job_name",)),
    "coterie_job_paused": ("gauge", ("job_name",)),
    "coterie_job_runs_total": ("counter", ("job_name", "outcome")),
    "coterie_named_actor_info": ("gauge", ("condition", "host", "name")),
    "coterie_named_actor_waiting": ("gauge", ("name",)),
    "coterie_named_actor_state_bytes": ("gauge", ("name",)),
    "coterie_named_actor_last_error_timestamp_seconds": ("gauge", ("name",)),
    "coterie_named_actor_missed_records_total": ("counter", ("name",)),
    "coterie_named_actor_asks_accepted_total": ("counter", ("name",)),
    "coterie_named_actor_asks_refused_total": ("counter", ("name", "queue")),
    "coterie_named_actor_asks_timed_out_total": ("counter", ("name",)),
    "coterie_named_actor_oldest_wait_seconds": ("gauge", ("name",)),
    "coterie_named_actor_open_waits": ("gauge", ("name",)),
    "coterie_named_actor_timers": ("gauge", ("name",)),
    "coterie_named_actor_timer_delay_seconds": ("gauge", ("name",)),
    "coterie_named_actor_dead_letters": ("gauge", ("name",)),
    "coterie_named_actor_keys": ("gauge", ("name", "state")),
    "coterie_named_actor_rows": ("gauge", ("name",)),
    "coterie_named_actor_row_bytes": ("gauge", ("name",)),
    "coterie_named_actor_row_budget_bytes": ("gauge", ("name",)),
    "coterie_named_actor_calls_total": ("counter", ("method", "name", "outcome")),
    "coterie_named_actor_call_seconds": ("histogram", ("method", "name")),
    "coterie_named_actor_problem": ("gauge", ("name", "problem")),
    "coterie_lock_oldest_seconds": ("gauge", ()),
    "coterie_unfit": ("gauge", ("cause",)),
    "coterie_problem": ("gauge", ("kind",)),
    "coterie_clock_offset_seconds": ("gauge", ("member",)),
    "coterie_incomplete_statuses_total": ("counter", ()),
    "coterie_inbox_depth": ("gauge", ("concern",)),
    "coterie_inbox_age_seconds": ("gauge", ("concern",)),
    "coterie_actor_restarts_total": ("counter", ("concern",)),
    "coterie_tls_certificate_expiry_timestamp_seconds": ("gauge", ("certificate",)),
    "coterie_tls_certificate_start_timestamp_seconds": ("gauge", ("certificate",)),
    "coterie_log_records_dropped_total": ("counter", ()),
    "coterie_room_events_total": ("counter", ("room", "what")),
    "coterie_room_level": ("gauge", ("room", "what")),
}
# metrics of the process, from the client library
PROCESS: dict[str, Shape] = {
    "process_virtual_memory_bytes": ("gauge", ()),
    "process_resident_memory_bytes": ("gauge", ()),
    "process_start_time_seconds": ("gauge", ()),
    "process_cpu_seconds_total": ("counter", ()),
    "process_open_fds": ("gauge", ()),
    "process_max_fds": ("gauge", ()),
}


def shapes(text: str) -> dict[str, set[Shape]]:
    """Return {name: (type, labels) of every series}, read by the official parser.

    A histogram counts as one series without its own label.
    """
    found: dict[str, set[Shape]] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            name = family.name if family.type == "histogram" else sample.name
            found.setdefault(name, set()).add((family.type, tuple(sorted(set(sample.labels) - {"le"}))))
    return found


def declared(text: str) -> dict[str, str]:
    """Return {name: type} from the TYPE lines.

    Metrics without series have them, too.
    """
    lines = [line.split() for line in text.splitlines() if line.startswith("# TYPE ")]
    return {name: kind for _, _, name, kind in lines}


class FakeActor:
    """The part of an actor reference that the metrics use."""

    def __init__(self, urn: str = "urn:1") -> None:
        self.actor_urn = urn
        self.actor_inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.asked: list[LightFuture] = []

    def ask(self, message: Any, *, block: bool) -> LightFuture:
        assert not block
        self.asked.append(LightFuture())
        return self.asked[-1]


def leading() -> Metrics:
    metrics = Metrics("n1")
    metrics.leader(True)
    metrics.subscribers(3)
    metrics.published("a/b", 10)
    metrics.seq("a/b", 10)
    for node, seq in (("n1", 10), ("n2", 8), ("n3", 4)):
        metrics.acked(node, "a/b", seq, seq)
        metrics.lag(node, "a/b", 10 - seq, slow=node == "n3")
    metrics.clocks({"n1": 0.0})
    return metrics


def full() -> Metrics:
    """Return metrics with at least one series of each kind."""
    metrics = leading()
    servers = ServerView("n1", "a:1", "voter", 9), ServerView("n2", "b:1", "voter", 4, 0.25)
    metrics.raft(RaftView(role="leader", servers=servers, last_index=9, counters={"elections": 1, "server: connections now": 2}))
    metrics.stores.show((StoreStatus("results"),))
    metrics.broadcasts.show(1, 2, 3, {"process": 4})
    metrics.position("a/b", 7)
    metrics.delivered("a/b", 7)
    metrics.redelivered("a/b", 1)
    metrics.dead_letter("a/b")
    metrics.undelivered("a/b", 1)
    metrics.dropped("no handler", 1)
    metrics.publish_refused("queue_full", 1)
    metrics.actor_restarts.labels("events").inc()
    metrics.storage("raft", 2, 1)
    metrics.disk("raft", 2, 1)
    metrics.last_check.labels("raft").set(1.8e9)
    metrics.archive.show(True, ArchiveStatus("file:///mnt/backups/shop", behind=1.0))
    metrics.free_space("raft", 2, 1)
    metrics.stalled.labels("raft").set(0.0)
    metrics.certificates.labels("node").set(1.0)
    metrics.certificate_starts.labels("node").set(0.0)
    metrics.tasks.show(TaskReport((TaskQueueStatus("mail", workers=1, progress=0.5),), {"mail": {"started": 1}}, processes={"default": 1}))
    metrics.named_actors.show(
        (ActorStatus("billing", host="n1", condition="hung", waiting=1, last_error_at=1.0, problems=("hung",), keys=1),),
        {"billing": {"charge": Tally([1, 0, 0, 0], [1] + [0] * 9)}},
        [ActorRecord("billing", 1)],
    )
    metrics.jobs.show((JobStatus("report"),))
    metrics.inboxes.sample([("events", FakeActor())])
    return metrics


# metrics without a series in a healthy cluster
RARE = {
    *(name for name, (_, labels) in OURS.items() if {"task", "job_name", "queue"} & set(labels)),
    *(name for name in OURS if name.startswith("coterie_store_")),  # test_stores.py checks their values
    *(name for name in OURS if name.startswith("coterie_named_actor_")),  # see test_operating_actors.py
    "coterie_named_actor_call_seconds_bucket",
    "coterie_actor_restarts_total",
    "coterie_archive_behind_seconds",  # only on a leader with an archive
    "coterie_clock_offset_seconds",  # only on a leader, after its first comparison; test_warnings.py checks its value
    "coterie_dead_letters_total",
    "coterie_dropped_total",
    "coterie_publish_refused_total",
    "coterie_redelivered_total",
    "coterie_slow_member",
    "coterie_tls_certificate_expiry_timestamp_seconds",
    "coterie_tls_certificate_start_timestamp_seconds",
    "coterie_undelivered_dropped_total",
}

"""Updates the node's metrics from the views of its components.

So a scrape never waits for an actor. The leader and the members are up to date. Other values are up to `REFRESH` seconds old. All code runs
in the supervisor's thread.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from coterie.actors.errors import StorageError
from coterie.actors.event_bus import GetMissed
from coterie.actors.membership.messages import GetMembership
from coterie.actors.messages import TopicStatus
from coterie.actors.quorum.topology import Observed
from coterie.actors.raft.messages import GetRaftView, RaftView
from coterie.actors.replication.messages import GetReplicationView, Topology
from coterie.actors.runtime import LightFuture, Ref, WhenDone
from coterie.mesh.cache.actor import GetCacheStatus
from coterie.node.metrics.metrics import SAMPLE_EVERY
from coterie.node.start import Components
from coterie.node.status import living_voters
from coterie.state.messages import GetJobs, GetTasks
from coterie.state.space import describe_largest
from coterie.state.tasks.reports import TaskReport
from coterie.state.tasks.warnings import warnings
from coterie.transport import logs

REFRESH: Final = 5.0  # The updater asks for the components' views at this interval, in seconds.
MOST_TOPICS: Final = 1000  # On a full disk, we look for the largest among this many topics. More would hold up the publisher.
# The node logs these troubles of tasks, because no single process sees them.
LOGGED: Final = frozenset({"options", "functions", "evicted", "dropped", "cut_off"})


class MetricsUpdater:
    def __init__(self, components: Components, observed: Observed, supervisor: Ref[Any], when_done: WhenDone) -> None:
        self._components, self._observed, self._supervisor, self._when_done = components, observed, supervisor, when_done
        self.metrics = components.metrics
        self._raft = observed.raft  # This is Raft's latest view, from a change or a refresh.
        self._log = logs.Log(f"coterie.{observed.me}.supervisor", observed.me, "supervisor")
        self._logged: set[tuple[str, str]] = set()  # This set holds the kind and the name of each present trouble.
        self._refresh_at = self.next_time = time.monotonic()
        self._lacked_room = False  # This flag is true if a disk lacked room at the latest refresh.

    def topology_changed(self, topology: Topology) -> None:
        self.metrics.term.set(topology.term)
        self.metrics.members.set(len(topology.live))
        self.metrics.leader(topology.leads, bool(topology.leader_id))
        self._show_quorum(topology)

    def raft_changed(self, view: RaftView) -> None:
        self._raft = view
        self.metrics.raft(view)

    def on_wake(self, now: float) -> bool:
        """Update the metrics that are due. Returns whether it requested new views."""
        if now < self.next_time:
            return False
        self.next_time = now + SAMPLE_EVERY
        self.metrics.inboxes.sample(self._actors())
        if now < self._refresh_at and self._lacks_room == self._lacked_room:
            return False
        self._lacked_room = self._lacks_room
        self._refresh_at = now + REFRESH
        self._refresh()
        return True

    @property
    def _lacks_room(self) -> bool:
        return bool(self._observed.raft.refuses) or any(room.level for room in tuple(self._components.reserve.rooms.values()))

    def _actors(self) -> Iterator[tuple[str, Any]]:
        yield "supervisor", self._supervisor
        for concern, ref in self._components.actors():
            if ref.is_alive():
                yield concern, ref

    def _refresh(self) -> None:
        components, metrics = self._components, self.metrics
        metrics.component_counters("management", components.management_counters())
        metrics.component_counters("reads", components.replication.read_counters())
        metrics.log_records_dropped(logs.backlog.dropped)
        self._show_storage()
        metrics.archive.show(components.archiver is not None, components.archive_status())
        if (live := components.live.actor) is not None:
            metrics.broadcasts.show(live.router.listeners, live.router.sent, live.router.delivered, live.router.dropped)
        for name, end in components.tls.expiries().items() if components.tls is not None else ():
            metrics.certificates.labels(name).set(end)
        files = components.tls.state.files if components.tls is not None else None
        for name, start in (("node", files.not_before), ("ca", files.ca_not_before)) if files is not None else ():
            if start is not None:
                metrics.certificate_starts.labels(name).set(start.timestamp())
        self._show(components.raft.ask(GetRaftView(), block=False), self.raft_refreshed)
        self._show(components.membership.ask(GetMembership(), block=False), metrics.membership)
        self._show(components.publisher.ask(GetReplicationView(most=0), block=False), metrics.replication)
        self._show(components.events.ask(GetMissed(), block=False), metrics.events_missed)
        self._show(components.replication.state.ask(GetTasks(), block=False), self._show_tasks)
        self._show(components.replication.state.ask(GetJobs(), block=False), metrics.jobs.show)
        self._show(components.cache.ask(GetCacheStatus(), block=False), metrics.cache.show)

    def _show_tasks(self, report: TaskReport) -> None:
        """Update the metrics. The leader also logs the troubles that have begun."""
        self.metrics.tasks.show(report)
        self._name_largest(report)
        self.metrics.stores.show(report.stores or ())
        present = [each for each in report.findings if each.kind in LOGGED] if self._observed.topology.leads else []
        for text in warnings((each for each in present if (each.kind, each.name) not in self._logged), 0, report.limit_bytes):
            self._log.warning("%s", text)
        self._logged = {(each.kind, each.name) for each in present}

    def _name_largest(self, report: TaskReport) -> None:
        """Update what the errors and warnings about full disks name."""

        def name(topics: Iterable[TopicStatus]) -> None:
            uses = [*report.largest, *((each.size, f"the topic {each.topic!r}") for each in topics)]
            self._components.reserve.largest = describe_largest(uses)

        if self._lacks_room:
            self._show(self._components.publisher.ask(GetReplicationView(most=MOST_TOPICS), block=False), lambda view: name(view.topics))
        else:
            name(())

    def _show(self, asked: LightFuture, show: Callable[[Any], None]) -> None:
        self._when_done(asked, lambda asked: None if asked.error is not None else show(asked.get(timeout=0)))

    def raft_refreshed(self, view: RaftView) -> None:
        """Show the view from a refresh, unless Raft has sent a newer one since."""
        if (view.term, view.commit_index) >= (self._raft.term, self._raft.commit_index):
            self.raft_changed(view)
            self._show_quorum(self._observed.topology)

    def _show_quorum(self, topology: Topology) -> None:
        voters, living = living_voters(self._observed.me, self._raft, self._observed.membership)
        self.metrics.quorum(topology.in_quorum, len(voters), len(living))

    def _show_storage(self) -> None:
        for name, store in self._components.stores.items():
            self.metrics.last_check.labels(name).set(self._components.last_check)
            with contextlib.suppress(StorageError):  # The store may be closed already.
                usage = store.usage()
                self.metrics.storage(name, usage.map_bytes, usage.used_bytes)
            with contextlib.suppress(OSError):  # The directory may be gone, which the store itself reports.
                system = os.statvfs(store.path)
                self.metrics.disk(name, system.f_frsize * system.f_blocks, system.f_frsize * system.f_bavail)
        for name, room in tuple(self._components.reserve.rooms.items()):
            self.metrics.free_space(name, room.free, room.reserve)

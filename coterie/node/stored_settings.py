"""Stores this node's explicit retention settings in the cluster, once per start.

So a later node without them deletes nothing that they keep. Nodes with different values each follow their own, and the one that started
last decides the stored value.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Final

from coterie.actors.buffer.messages import SettingsKnown
from coterie.actors.quorum.topology import Observed
from coterie.actors.replication.messages import AwaitHorizon, StoreSettings
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.node.start import Components
from coterie.proto.formats import FORMAT_15
from coterie.transport.logs import Log

PATIENCE: Final = 5.0  # The node waits this many seconds for the leader's answer.
PAUSE: Final = 1.0  # After a failure, the node asks again after this many seconds.


class SettingsKeeper:
    """Runs in the supervisor's thread.

    Attributes:
        next_time: When to call `on_wake`, or None.
    """

    def __init__(self, components: Components, observed: Observed, when_done: WhenDone, log: Log) -> None:
        self._log = log
        self._components = components
        self._observed = observed
        self._when_done = when_done
        self._has_caught_up = False
        self._must_ask = False  # This is true while only the leader can tell the stored values, and no request is under way.
        self._is_due = False  # This is true while the explicit values must be stored, and no request is under way.
        self.next_time: float | None = None

    def log_applied(self, has_log: bool) -> None:
        """Note that this node has applied all that the cluster had when the node started."""
        if self._has_caught_up:
            return
        self._has_caught_up = True
        replication = self._components.replication
        # The publisher answers only after it has passed the changes of these entries to the writer.
        passed_on = replication.publisher.ask(AwaitHorizon(replication.applied[0]), block=False)
        self._when_done(passed_on, partial(self._passed_on, has_log))

    def _passed_on(self, has_log: bool, passed_on: LightFuture) -> None:
        if passed_on.error is not None:  # The node is stopping.
            return
        replication = self._components.replication
        # A member outside the quorum may join it later, and would never get back what it has removed. But limits for disks must not
        # fill the memory of a member without one.
        self._must_ask = not has_log and bool(self._components.stores)
        if not self._must_ask:
            replication.writer.send(SettingsKnown())
        self._is_due = replication.retention.explicit.over(replication.stored_settings) != replication.stored_settings
        self.topology_changed()

    def topology_changed(self) -> None:
        if self._must_ask:
            self._ask_leader()
        topology = self._observed.topology
        # The limits of a member outside the quorum concern only its own copy.
        if not (self._is_due and topology.in_quorum and topology.all_read(FORMAT_15, self._observed.me)):
            return
        replication = self._components.replication
        settings = replication.retention.explicit
        address = topology.grpc_addr.get(topology.leader_id)
        if topology.leads:
            asked = replication.publisher.ask(StoreSettings(settings), block=False)
        elif address and topology.leader_id not in (self._observed.me, *topology.foreign):
            asked = self._components.client.store_settings(address, settings, PATIENCE)
        else:
            return
        self._is_due = False
        self._when_done(asked, self._answered)

    def _answered(self, asked: LightFuture) -> None:
        if asked.error is None:
            given = self._components.replication.retention.explicit._asdict()
            self._log.info("the cluster has stored this node's %s", ", ".join(name for name in given if given[name] is not None))
        else:
            self._is_due = True
            self.next_time = time.monotonic() + PAUSE

    def _ask_leader(self) -> None:
        topology = self._observed.topology
        if topology.leads or topology.foreign_leader or topology.leader_id in topology.lacking(FORMAT_15):
            self._must_ask = False
            self._components.replication.writer.send(SettingsKnown())
        elif address := topology.grpc_addr.get(topology.leader_id):
            self._must_ask = False
            self._when_done(self._components.client.stored_settings(address, PATIENCE), self._leader_answered)

    def _leader_answered(self, asked: LightFuture) -> None:
        if asked.error is None:
            self._components.replication.writer.send(asked.get(timeout=0))
        else:
            self._must_ask = True
            self.next_time = time.monotonic() + PAUSE

    def on_wake(self, now: float) -> None:
        if self.next_time is not None and now >= self.next_time:
            self.next_time = None
            self.topology_changed()

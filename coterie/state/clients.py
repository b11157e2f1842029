"""Renews the leases of the clients that this node hears.

A client may move to another node at any time, so no node ever releases its items. It gives them up itself, or the leader ends its lease.
Several nodes may renew for one client at once. That is safe, because a renewal never shortens a lease.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial

from coterie.actors.runtime import LightFuture
from coterie.proto.client_names import client_node
from coterie.state.leases import NodeLease
from coterie.state.ownership import ASK_BEFORE, RENEWALS, Owned
from coterie.state.ports import Ports
from coterie.state.processes import PAUSE, RENEWAL_TIMEOUT
from coterie.state.state import SharedState


class Clients:
    """The clients of one node. Call `check` soon after changes, and at `wake_at`.

    They have renewals of their own, so that a leader that refuses these doesn't affect the node's processes.
    """

    def __init__(self, state: SharedState, ports: Ports) -> None:
        self.state, self._ports = state, ports
        self._heard: Mapping[str, float] = {}
        self._leader = ""
        self._lease = NodeLease()
        self._renewal: LightFuture | None = None  # the open request to the leader
        self._urgent = False
        self._retry_at = -math.inf
        self.wake_at = math.inf

    def __bool__(self) -> bool:
        return bool(self._heard)

    def heard(self, until: Mapping[str, float]) -> None:
        """Replace the clients. See `ClientsHeard`."""
        arrived = until.keys() - self._heard.keys()
        self._urgent |= any(client_node(process) in self.state.ownership.nodes for process in arrived)  # from another node
        self._heard, self.wake_at = until, -math.inf

    def set_leader(self, leader: str) -> None:
        if leader != self._leader:
            self._leader, self._renewal, self._retry_at = leader, None, -math.inf  # the old leader may never answer
            self.wake_at = -math.inf if self._heard else math.inf

    def seconds_left(self, owned: Owned, token: int, ttl: float) -> float | bool | None:
        """Like `Processes.seconds_left`, for an item of a client."""
        if self.state.token(client_node(owned.process), owned) != token:
            return False if self.state.revision >= token else None
        left = self._lease.end(owned.process, ttl) - self._ports.now()
        if left < ttl * ASK_BEFORE:
            self._urgent, self.wake_at = True, -math.inf
        return left if left > -math.inf else None

    def applied(self) -> bool:
        """Note the state's progress. Returns whether a renewal has begun to count."""
        counts = self._lease.applied(self.state.revision)
        if counts:
            self.wake_at = -math.inf
        return counts

    def check(self, now: float) -> None:
        """Renew the leases of the clients that own something, if that is due."""
        self.wake_at = math.inf
        if self._renewal is not None or self._lease.waits or not self._leader:  # a node that doesn't apply the log renews nothing
            return
        owned = self.state.ownership.items
        owners = {name: min(items) for name, until in self._heard.items() if now < until and (items := owned(client_node(name), name))}
        if not owners:
            self._urgent = False
            return
        due = max(self._retry_at, -math.inf if self._urgent else self._lease.renewed + min(owners.values()) / RENEWALS)
        if now < due:
            self.wake_at = due
            return
        self._urgent, self._renewal = False, self._ports.renew(self._leader, tuple(owners), RENEWAL_TIMEOUT)
        self._ports.when_done(self._renewal, partial(self._renewed, now, frozenset(owners)))

    def _renewed(self, sent: float, processes: frozenset[str], renewal: LightFuture) -> None:
        if self._renewal is renewal:
            self._renewal = None
        if renewal.error is None:
            self._lease.answered(sent, renewal.get(), processes)
        else:
            self._urgent, self._retry_at = True, self._ports.now() + PAUSE
        self.wake_at = -math.inf

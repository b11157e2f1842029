"""Hands the work of a stopping node over, and takes it out of the cluster.

They run in the supervisor's thread, before the components close. Each step has a time limit.
"""

from __future__ import annotations

import contextlib
import threading
import time
from functools import partial
from typing import Final

import attrs
import pykka

from coterie.actors.errors import CoterieError, NoQuorum, UnknownMember, Unreachable
from coterie.actors.membership.messages import LeaveGossip
from coterie.actors.messages import TransferLeadership
from coterie.actors.raft.messages import GetRaftView, RaftView
from coterie.mesh.cache.actor import AwaitHandover, Offered
from coterie.node.start import STOP_PATIENCE, Components
from coterie.state.messages import ReleaseEnded, StoreState

TRANSFER_PATIENCE: Final = 2.0  # A transfer of the leadership may take this many seconds.
# Handing the cache over may take this many seconds while it makes progress. Platforms allow a minute for a stop.
HANDOVER_PATIENCE: Final = 30.0
RELEASE_PATIENCE: Final = 1.0  # Releasing the locks of ended processes may take this many seconds.


class Departure:
    """The clean stop of one node."""

    def __init__(self, components: Components) -> None:
        self._components = components

    def leave_gracefully(self, raft: RaftView, process: str, returns: bool) -> None:
        """Release the locks of ended processes, hand over, and commit the state.

        If `leave_on_stop` is set, also leave the quorum and gossip, unless the node `returns` at once. If a step fails, continue with the
        next one.
        """
        self._components.attempt(
            lambda: self._components.replication.state.ask(ReleaseEnded(process), timeout=RELEASE_PATIENCE), "releasing locks"
        )
        others = self._other_voters(raft) if self._components.peers.topology.in_quorum else []
        leads = raft.role == "leader"
        if others:
            with contextlib.suppress(CoterieError, pykka.Timeout, pykka.ActorDeadError):
                leads = self._take_over_late()
        self._await_cache(transferred=False)  # The cache may be arriving, or leaving after an earlier transfer.
        if leads and others:
            self._components.attempt(partial(self._hand_over, self._components.peers.topology.heir(others)), "transferring the leadership")
        if self._components.config.leave_on_stop and not returns:
            if others:
                self._components.attempt(self._leave_quorum, "leaving the quorum")
            self._components.attempt(lambda: self._components.membership.ask(LeaveGossip(), timeout=STOP_PATIENCE), "leaving gossip")
        self._components.attempt(self._commit_state, "committing the state")

    def _commit_state(self) -> None:
        """Store the shared state, so that the next start has little to replay."""
        # A commit needs a thread. An interpreter that is exiting starts none.
        if self._components.stores and self._components.saves_cache and threading.main_thread().is_alive():
            self._components.replication.state.ask(StoreState(applied_only=True), timeout=STOP_PATIENCE)

    def _take_over_late(self) -> bool:
        """Return whether this node leads, and let the cache know if that is news.

        A stopping supervisor sends no topology. But a leader that stops too may just have chosen this node as its heir.
        """
        until = time.monotonic() + TRANSFER_PATIENCE
        view: RaftView = self._components.raft.ask(GetRaftView(), timeout=1)
        while view.role in ("candidate", "leader") and not view.ready and time.monotonic() < until:
            time.sleep(0.02)
            view = self._components.raft.ask(GetRaftView(), timeout=1)
        known = self._components.peers.topology
        if view.ready and view.role == "leader" and not (known.leads and known.term == view.term):
            self._components.cache.send(Offered(view.term))
            self._components.cache.send(attrs.evolve(known, term=view.term, leader_id=view.leader_id, leads=True))
        return view.role == "leader"

    def _hand_over(self, heir: str | None) -> None:
        self._components.raft.ask(TransferLeadership(heir), timeout=TRANSFER_PATIENCE)
        self._await_cache(transferred=True)

    def _await_cache(self, transferred: bool) -> None:
        self._components.attempt(
            lambda: self._components.cache.ask(AwaitHandover(transferred), timeout=HANDOVER_PATIENCE), "handing the cache over"
        )

    def _other_voters(self, raft: RaftView) -> list[str]:
        """Return the other voters of this node's quorum, [] if it is in none."""
        voters = [server.id for server in raft.servers if server.id != self._components.config.node_id and server.suffrage == "voter"]
        return voters if any(server.id == self._components.config.node_id for server in raft.servers) else []

    def _leave_quorum(self) -> None:
        """Ask the leader to remove this node, and retry if the leader changes.

        If the removal failed, the last other voter would have no quorum. A leader that is stopping too removes nobody, so another voter
        must lead. If all voters are stopping, the quorum stays as it is.
        """
        me, until = self._components.config.node_id, time.monotonic() + STOP_PATIENCE
        stopping: set[str | None] = set()
        chances, handovers = 2, 0
        while True:
            problem: Exception = NoQuorum("no other node leads")
            leader, asked = "", None
            try:
                view: RaftView = self._components.raft.ask(GetRaftView(), timeout=1)
                others = [voter for voter in self._other_voters(view) if voter not in stopping]
                if not others:
                    if not stopping or not chances:
                        return
                    chances -= 1
                    stopping.clear()  # The voters get another chance, because a slow voter looks like a stopping one.
                    time.sleep(0.5)
                    continue
                leader = asked = view.leader_id
                if leader == me:
                    # The node asks each voter in turn. The most up-to-date one may be stopping too, and hand the leadership back for ever.
                    asked = others[handovers % len(others)] if stopping or handovers else self._components.peers.topology.heir(others)
                    handovers += 1
                    self._components.raft.ask(TransferLeadership(asked), timeout=TRANSFER_PATIENCE)
                elif address := self._components.peers.topology.grpc_addr.get(leader, ""):
                    self._components.client.leave(address, me, STOP_PATIENCE, f"{me} itself, which stops").get(timeout=STOP_PATIENCE)
                    return
            except (CoterieError, pykka.Timeout) as error:
                if isinstance(error, UnknownMember) and leader != me:  # An earlier attempt has removed this node.
                    return
                if isinstance(error, Unreachable) and (leader != me or stopping):
                    stopping.add(asked)
                problem = error
            if time.monotonic() > until:
                raise problem
            time.sleep(0.1)

"""Asks the other nodes whether they can replace this node's damaged files.

This happens before the stores are open. Gossip runs alone for a moment to find the leader, whose status shows the quorum.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

import attrs
import pykka

from coterie.actors.config import Config
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import BindFailed, CoterieError
from coterie.actors.management.client import NodeClient
from coterie.actors.membership.actor import MembershipActor
from coterie.actors.membership.discovery import configured_discovery
from coterie.actors.membership.member_store import MemberStore
from coterie.actors.membership.messages import GetMembership, MembershipView
from coterie.actors.messages import ClusterStatus
from coterie.actors.quorum.topology import LIVE, META_CLUSTER, META_GRPC, SOME_CLUSTER, is_foreign, leader_by_gossip
from coterie.node.fitness import (
    NO_HEALTHY_QUORUM,
    SOLE_VOTER,
    Signs,
    judge,
    lagging_members,
    repair_obstacle,
    sound_members,
    voting_members,
)
from coterie.node.maintenance.repair import NO_PEERS
from coterie.proto.gossip_security import Security
from coterie.transport.addresses import NodeAddress
from coterie.transport.errors import AddressError, BindError
from coterie.transport.gossip import check_bind
from coterie.transport.grpc_client import ChannelPool
from coterie.transport.tls import Tls

PATIENCE: Final = 20.0  # If this node can't run without a repair, it waits this many seconds for the others to start and elect a leader.
SHORT_PATIENCE: Final = 3.0  # If this node can run without a repair, it waits only this many seconds, since the others may need its vote.
CALL_PATIENCE: Final = 2.0  # One call may take this many seconds.
PAUSE: Final = 0.2  # Two attempts are this many seconds apart.


@attrs.frozen
class Survey:
    """The means to reach the other nodes.

    Attributes:
        cluster: The id of this node's cluster, if known.
    """

    config: Config
    directory: DataDir
    cluster: str
    tls: Tls | None
    security: Security | None
    owner_only: bool

    def ask(self, voters: list[str] | None, needed: bool) -> str:
        """See `repair.AskPeers`. Blocks, and raises BindFailed."""
        config, me = self.config, self.config.node_id
        if voters == [me]:
            return SOLE_VOTER
        if voters is None and not MemberStore(self.directory.members_path, me).load().members:
            return NO_PEERS
        try:
            check_bind(config.mem_bind)
        except (BindError, AddressError) as error:
            raise BindFailed(str(error)) from error
        until = time.monotonic() + (PATIENCE if needed else SHORT_PATIENCE)
        with contextlib.ExitStack() as stack:
            client = NodeClient(stack.enter_context(contextlib.closing(ChannelPool(me, tls=self.tls, owner_only=self.owner_only))), me)
            gossip = MembershipActor.start(
                me,
                config.mem_bind,
                config.mem_adv,
                judge(Signs(damaged="starting", damage="starting")).meta(),
                configured_discovery(config),
                lambda view, event: None,
                members_path=self.directory.members_path,
                security=self.security,
                owner_only=self.owner_only,
            )
            stack.callback(gossip.stop)
            while time.monotonic() < until:
                with contextlib.suppress(CoterieError, pykka.Timeout):
                    if self._can_replace(gossip.ask(GetMembership(), timeout=CALL_PATIENCE), client, voters or []):
                        return ""
                time.sleep(PAUSE)
        return NO_HEALTHY_QUORUM

    def _can_replace(self, view: MembershipView, client: NodeClient, voters: list[str]) -> bool:
        me = self.config.node_id
        live = {member.id: member.meta for member in view.members if member.state in LIVE and member.id != me}
        sound = sound_members(view.members)
        _, leader = leader_by_gossip(live)
        if not leader:  # A leader that runs go-cluster doesn't announce itself.
            return any(is_foreign(live.get(voter, {})) for voter in voters) and not repair_obstacle(me, voters, sound)
        is_ours = self.cluster in ("", SOME_CLUSTER) or live[leader].get(META_CLUSTER, SOME_CLUSTER) in (self.cluster, SOME_CLUSTER)
        if not is_ours or leader not in sound:
            return False
        status: ClusterStatus = client.status(NodeAddress(live[leader][META_GRPC], leader), CALL_PATIENCE).get(timeout=2 * CALL_PATIENCE)
        current = [member.id for member in status.members if member.suffrage == "voter"]
        lagging = lagging_members(status, status.commit_index)
        return status.healthy and status.leader_id == leader and not repair_obstacle(me, current, voting_members(view.members), lagging)

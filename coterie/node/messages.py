"""Internal messages to the supervisor.

They are reports from the node's components, and questions about the node.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from coterie.actors.errors import CoterieError
from coterie.actors.management.messages import TakeBackup
from coterie.actors.membership.messages import MembershipEvent, MembershipView
from coterie.actors.messages import GetAddresses, GetFailure, NodeRequest
from coterie.actors.raft.messages import GetRaftReport, RaftView
from coterie.actors.runtime import Crash
from coterie.actors.tracing import Traced
from coterie.proto.status_warnings import StatusWarning
from coterie.state.messages import StateRequest


class GetReadiness(NamedTuple):
    """Ask why the node is not ready. The reply is "" when the node is ready."""


class RaftChanged(NamedTuple):
    """The Raft actor has a new role, term, leader or configuration.

    Attributes:
        events: See `raft.ready.Event`.
    """

    view: RaftView
    events: list[Any]


class MembershipChanged(NamedTuple):
    """Gossip has found a change.

    Attributes:
        event: None if no member has joined, failed, left or changed its metadata.
    """

    view: MembershipView
    event: MembershipEvent | None


class LeaderReported(NamedTuple):
    """A go-cluster node says that `leader` leads in `term`.

    A node outside the quorum learns the leader this way.
    """

    term: int
    leader: str


class Started(NamedTuple):
    """All components have started. The message contains their first views."""

    raft: RaftView
    membership: MembershipView


class QuorumFileFailed(NamedTuple):
    """The quorum file could not be written."""

    error: CoterieError


class SetProblem(NamedTuple):
    """A component outside the supervisor has found a problem. See `Problems.set`."""

    kind: str
    text: StatusWarning
    until: float = math.inf


class DamageFound(NamedTuple):
    """A part of the node has proof that a store is damaged.

    Attributes:
        where: "raft log" or "replication buffer", as in `Finding.where`.
        what: The damage, for operators.
    """

    where: str
    what: str


class DamageSuspected(NamedTuple):
    """Something has happened that damage would explain. See `Suspicions.settle`."""

    sign: str
    is_reported: bool = False


class Compared(NamedTuple):
    """The comparison of the replicas has a new verdict.

    Attributes:
        odd: Why this replica is odd, or "".
        rivals: The voters that differ from this one, if nobody can tell who is odd.
    """

    odd: str = ""
    rivals: tuple[str, ...] = ()


class CheckTracer(NamedTuple):
    """This process has a new tracer provider, which the next publish must use."""


SupervisorMessage = (
    NodeRequest
    | StateRequest
    | Traced
    | GetAddresses
    | GetFailure
    | GetReadiness
    | GetRaftReport
    | TakeBackup
    | RaftChanged
    | MembershipChanged
    | LeaderReported
    | Started
    | QuorumFileFailed
    | SetProblem
    | DamageFound
    | DamageSuspected
    | Compared
    | CheckTracer
    | Crash
)

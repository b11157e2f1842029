"""The exceptions with which the Raft core refuses requests of its own node.

A refused request has no effect.
"""

from __future__ import annotations

from coterie.proto.raft_messages import Server


class Refusal(Exception):
    """Base of all refusals of the Raft core."""


class NotLeading(Refusal):
    """This server is not the leader. `leader` is the leader, if this server knows it."""

    def __init__(self, leader: Server | None) -> None:
        super().__init__(f"not the leader; it is {leader.id} at {leader.address}" if leader else "not the leader; no leader is known")
        self.leader = leader


class TransferInProgress(Refusal):
    """A leader accepts no proposals while it hands leadership over."""

    def __init__(self, target: str) -> None:
        super().__init__(f"leadership is being transferred to {target}; retry when a leader is known")


class ChangeInProgress(Refusal):
    """Only one configuration may be uncommitted at a time (Raft thesis, 4.1)."""

    def __init__(self, index: int) -> None:
        super().__init__(f"the configuration change at index {index} is not committed yet; retry when it is")


class NoEntryInTerm(Refusal):
    """A new leader must commit an entry of its term before a configuration change.

    Otherwise the changes of two leaders can have quorums that do not overlap (the correction to single-server changes in the Raft thesis).
    """

    def __init__(self, term: int) -> None:
        super().__init__(f"no entry of term {term} is committed yet; retry in a moment")


class NotCaughtUp(Refusal):
    """Too few servers of the new quorum have caught up.

    A server that does not answer, or is in doubt, does not count towards the quorum.
    """

    def __init__(self, server_id: str) -> None:
        super().__init__(
            f"{server_id!r} does not answer or has not caught up yet, so it can't count towards the new quorum; retry in a moment"
        )


class UnknownServer(Refusal):
    """The configuration has no such server, or the server lacks the necessary role."""

    def __init__(self, server_id: str, wanted: str = "server") -> None:
        super().__init__(f"{server_id!r} is not a {wanted} in the configuration")


class AlreadyConfigured(Refusal):
    """The server is already in the configuration with this role and address."""

    def __init__(self, server: Server) -> None:
        super().__init__(f"{server.id!r} at {server.address} is already in the configuration")


class AddressInUse(Refusal):
    """Another server of the configuration has that address."""

    def __init__(self, holder: Server) -> None:
        super().__init__(f"address {holder.address} already belongs to {holder.id!r}")


class LastVoter(Refusal):
    """The change would remove the only voter."""

    def __init__(self, server_id: str) -> None:
        super().__init__(f"{server_id!r} is the only voter; add another one first")


class NotEmpty(Refusal):
    """Only a server without Raft state can bootstrap a cluster."""

    def __init__(self, term: int, last_index: int) -> None:
        super().__init__(f"this server already has Raft state (term {term}, last index {last_index}), so it cannot form a new cluster")


class LogBehindState(Refusal):
    """The state machine is ahead of the log, so one of the two was replaced."""

    def __init__(self, applied: int, last_index: int) -> None:
        super().__init__(
            f"the state machine has applied up to index {applied}, but the log ends at {last_index}: the log was lost or replaced"
        )

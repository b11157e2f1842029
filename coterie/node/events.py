"""Derives events and log lines from the changes that a node sees in its cluster.

All code runs in the supervisor's thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import attrs

from coterie.actors.membership.messages import Member
from coterie.actors.messages import ElectionEnd, ElectionStart, Event, LeaderChanged, MemberEvent, MemberFailed, MemberLeave
from coterie.actors.quorum.topology import META_STOPPING
from coterie.actors.raft.messages import RaftView
from coterie.transport.logs import Log

PATIENCE: Final = 5.0  # The node logs a warning after this many seconds without a leader.


class Journal:
    """Logs each change of the leader, the quorum and the members.

    The log line includes the reason if this node knows it. Changes are warnings, so that they show up without any configuration of logging.
    The state that a node finds when it starts does not count as a change.

    Attributes:
        members: As gossip knows them.
    """

    def __init__(self, me: str, log: Log) -> None:
        self._me, self._log = me, log
        self._leader, self._term = "", 0  # These are the last known leader and its term.
        self._lost_at: float | None = None
        self._warned = False
        self.members: tuple[Member, ...] = ()
        self._gone: set[str] = set()  # These members have failed or left.
        self._servers: dict[str, tuple[str, str]] | None = None  # This dict maps each server of the quorum to its suffrage and address.
        # This dict maps a server to the requester of its next change. The key "" stands for a change of the leader.
        self._requests: dict[str, str] = {}

    def requested(self, server: str, by: str) -> None:
        """Remember who asked this leader to add or remove `server`.

        `server` is "" for a transfer of leadership.
        """
        self._requests[server] = by

    def event(self, event: Event, raft: RaftView, now: float) -> None:
        if isinstance(event, LeaderChanged):
            self._leader_changed(event, raft, now)
        elif isinstance(event, MemberEvent):
            self._member_changed(event)

    def update(self, raft: RaftView, now: float) -> None:
        """Log changes of the quorum, and a missing leader.

        Called when `raft` changes, and once a second.
        """
        if self._lost_at is not None and not self._warned and now - self._lost_at >= PATIENCE:
            self._warned = True
            self._log.warning("no leader for %.0f s%s", now - self._lost_at, self._stopped_voters(raft) or self._reason(raft))
        servers = {server.id: (server.suffrage, server.address) for server in raft.servers}
        before, self._servers = self._servers, servers or self._servers
        if before is None or not servers or servers == before:
            return
        for server in servers.keys() | before.keys():
            self._server_changed(server, before.get(server), servers.get(server), raft)

    def _leader_changed(self, event: LeaderChanged, raft: RaftView, now: float) -> None:
        fields = _fields(event)
        if not event.leader_id:
            self._lost_at = now
            return
        if not self._leader:
            self._log.info("%s leads in term %d", event.leader_id, event.term, extra=fields)
        elif event.leader_id == self._leader:
            self._log.warning("%s leads again, in term %d%s", event.leader_id, event.term, self._reason(raft), extra=fields)
        else:
            self._log.warning(
                "%s leads in term %d, after %s%s", event.leader_id, event.term, self._leader, self._reason(raft), extra=fields
            )
        self._leader, self._term = event.leader_id, event.term
        self._lost_at, self._warned = None, False

    def _reason(self, raft: RaftView) -> str:
        """Return why the last leadership ended, or "" if Raft doesn't know."""
        term, reason = raft.leader_lost
        by = self._requests.pop("", "")
        if not reason or term < self._term:
            return ""
        return f": {reason}, requested by {by}" if by and self._leader == self._me else f": {reason}"

    def _stopped_voters(self, raft: RaftView) -> str:
        """Return why there is no leader if clean stops explain that, or else ""."""
        if not (stopped := stopped_quorum(self.members, raft)):
            return ""
        return f": {', '.join(stopped)} {'has' if len(stopped) == 1 else 'have'} stopped, so writes wait for a quorum"

    def _member_changed(self, event: MemberEvent) -> None:
        member, address, fields = event.member_id, event.addr, _fields(event)
        if isinstance(event, MemberFailed):
            self._gone.add(member)
            what = "has stopped" if member in _stopped(self.members) else "failed: it does not answer gossip"
            self._log.warning("member %s at %s %s", member, address, what, extra=fields)
        elif isinstance(event, MemberLeave):
            self._gone.add(member)
            self._log.warning("member %s at %s left the cluster", member, address, extra=fields)
        elif member in self._gone:
            self._gone.discard(member)
            self._log.warning("member %s at %s is back", member, address, extra=fields)
        else:
            log = self._log.warning if self._leader else self._log.info
            log("member %s at %s joined the cluster", member, address, extra=fields)

    def _server_changed(self, server: str, before: tuple[str, str] | None, now: tuple[str, str] | None, raft: RaftView) -> None:
        if before == now:
            return
        if now is None:
            text = f"{server} was removed from the quorum"
        elif now[0] != "voter":
            return  # A learner is not reported, since it usually becomes a voter within seconds.
        elif before is None or before[0] != "voter":
            text = f"{server} at {now[1]} joined the quorum as a voter"
        else:
            text = f"{server} moved in the quorum from {before[1]} to {now[1]}"
        by = self._requests.pop(server, "")
        if by:
            text += f", requested by {by}"
        elif raft.role != "leader" and raft.leader_id:
            text += f"; the log of the leader {raft.leader_id} says who requested this"
        self._log.warning("%s", text, extra={"server": server, "asked_by": by})


def stopped_quorum(members: Iterable[Member], raft: RaftView) -> list[str]:
    """Return the voters that have stopped cleanly, if the rest form no quorum."""
    voters = {server.id for server in raft.servers if server.suffrage == "voter"}
    stopped = sorted(voters & _stopped(members))
    return stopped if 2 * len(stopped) >= len(voters) else []


def _stopped(members: Iterable[Member]) -> set[str]:
    return {member.id for member in members if META_STOPPING in member.meta}


def _fields(event: Event) -> dict[str, Any]:
    """Return the event's fields, for structured logging."""
    return {"event": type(event).__name__, **attrs.asdict(event, filter=lambda field, value: field.name not in ("time", "current"))}


class Elections:
    """Derives the events about elections and leaders.

    `ElectionStart` and `ElectionEnd` always alternate.
    """

    def __init__(self) -> None:
        self._known = ("", 0)  # This pair holds the last known leader and its term.
        self._running = False

    def campaigning(self, now: float, term: int) -> list[Event]:
        """Return the events for an election that starts. `term` is the current term."""
        if self._running:
            return []
        self._running = True
        return [ElectionStart(now, term)]

    def update(self, now: float, leader: str, addr: str, term: int) -> list[Event]:
        """Return the events for the current leader.

        Args:
            leader: The leader's id, "" if there is none.
            addr: The leader's management address.
        """
        before, self._known = self._known, (leader, term) if leader else ("", 0)
        changed = self._known != before
        events: list[Event] = []
        if changed and before[0]:
            events += self.campaigning(now, term)
        if leader and self._running:
            self._running = False
            events.append(ElectionEnd(now, term, leader, addr))
        if changed:
            events.append(LeaderChanged(now, term, leader, addr))
        return events

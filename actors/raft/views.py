"""A Raft server's state: `RaftView` for the node, `RaftReport` for operators.

A leader also reports what it knows about the other servers. Any other server knows only its own state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.log import RaftLog
from coterie.actors.raft.messages import RaftReport, RaftView, ServerReport, ServerView
from coterie.actors.raft.node import Progress
from coterie.proto.raft_messages import NONVOTER, VOTER, Server

SUFFRAGE: Final = {VOTER: "voter", NONVOTER: "learner"}
UNREACHABLE: Final = "unreachable"


def raft_view(
    core: RaftCore,
    now: float,
    counters: dict[str, int],
    where: Callable[[str], str] = lambda peer: "",
    waits_for: str = "",
    refuses: str = "",
) -> RaftView:
    """Return the view for the status, metrics and the supervisor.

    Args:
        where: Returns the address at which a peer is connected.
        counters, waits_for, refuses: See `RaftView`.
    """
    leader = core.leader
    return RaftView(
        role=core.role.value,
        term=core.term,
        leader_id=leader.id if leader else "",
        leader_addr=leader.address if leader else "",
        leader_lost=core.leader_lost,
        commit_index=core.commit,
        applied_index=core.applied,
        last_index=core.last_index,
        ready=core.serving,
        catch_up_to=core.catch_up_to,
        silent=core.silent(now),
        in_doubt=core.doubt is not None,
        doubtful=core.doubtful(),
        waits_for=waits_for,
        refuses=refuses,
        servers=tuple(
            _server_view(core, server, core.followers.get(server.id), now, where(server.id)) for server in core.configuration.servers
        ),
        configuration_is_news=core.configuration_is_news,
        counters=counters,
    )


def _server_view(core: RaftCore, server: Server, progress: Progress | None, now: float, reached_at: str) -> ServerView:
    match, contact, state = None, None, ""
    if server.id == core.me.id:
        match, contact, state = core.log.stored_index, 0.0, core.role.value
    elif progress is not None:
        match, contact, state = progress.match, now - progress.contact, progress.state.value
    return ServerView(server.id, server.address, SUFFRAGE.get(server.suffrage, "staging"), match, contact, state, reached_at)


def raft_report(core: RaftCore, log: RaftLog, now: float) -> RaftReport:
    """Return the report for operators.

    It includes removed servers that do not know of their removal yet.

    Raises:
        StorageError: The log can't be read.
    """
    leader, before = core.leader, log.first_index - 1
    silent = core.silent(now)
    return RaftReport(
        node=core.me.id,
        role=core.role.value,
        term=core.term,
        voted_for=core.voted_for,
        leader_id=leader.id if leader else "",
        leader_addr=leader.address if leader else "",
        first_index=log.first_index,
        last_index=core.last_index,
        last_term=core.log.last_term,
        stored_index=core.log.stored_index,
        commit_index=core.commit,
        applied_index=core.applied,
        snapshot_index=before,
        snapshot_term=log.term(before) if before else 0,
        configuration_index=core.configuration_index,
        servers=tuple(_server_report(core, server, core.followers.get(server.id), server.id in silent, now) for server in core.servers()),
    )


def _server_report(core: RaftCore, server: Server, progress: Progress | None, silent: bool, now: float) -> ServerReport:
    suffrage = SUFFRAGE.get(server.suffrage, "staging") if core.configuration.get(server.id) is not None else "removed"
    if server.id == core.me.id:
        lag = core.last_index - core.log.stored_index if core.leader is not None and core.leader.id == core.me.id else None
        return ServerReport(server.id, server.address, suffrage, core.role.value, core.log.stored_index, lag=lag, last_contact=0.0)
    if progress is None:
        return ServerReport(server.id, server.address, suffrage)
    return ServerReport(
        server.id,
        server.address,
        suffrage,
        UNREACHABLE if silent else progress.state.value,
        progress.match,
        progress.next,
        progress.inflight,
        max(0, core.last_index - progress.match),
        max(0.0, now - progress.contact),
        bool(progress.removal_index),
    )

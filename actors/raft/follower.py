"""The follower: accepts the leader's entries and snapshots (Raft paper, 5.3, 7).

A follower skips the entries that it already has, and truncates its log only at an entry with a different term. So delayed, duplicated and
reordered requests do no harm. A follower refuses a whole request, before it stores anything, if the entries have gaps, obsolete types or an
invalid configuration.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final

import attrs

from coterie.actors.raft.doubt import heed, judge_alone, matched
from coterie.actors.raft.log import SnapshotMark
from coterie.actors.raft.node import Node, RaftRole
from coterie.actors.raft.ready import Contradicted
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import (
    BARRIER,
    COMMAND,
    CONFIGURATION,
    FULL,
    GO_SNAPSHOT,
    NOOP,
    OTHER_FORM,
    OWN_SNAPSHOT,
    AppendRequest,
    AppendResponse,
    Configuration,
    Header,
    LogEntry,
    RpcError,
    SnapshotRequest,
    SnapshotResponse,
)

KNOWN_KINDS: Final = frozenset({COMMAND, NOOP, BARRIER, CONFIGURATION})

_indexes = itemgetter(0)
_terms = itemgetter(1)
_kinds = itemgetter(2)


class Unacceptable(Exception):
    """The request cannot come from a correct leader. The message is the answer."""


def on_append_request(node: Node, request: AppendRequest) -> AppendResponse | RpcError:
    """Handle AppendEntries (Raft paper, figure 2).

    A heartbeat of hashicorp/raft has neither a previous entry nor a commit index, so it matches every log.
    """
    if _is_strange(node, request.header):
        node.counters["append_requests_of_strangers"] += 1
        judge_alone(node, request)
        return _refuse_stranger(node, request.header)
    if request.term < node.term:
        return AppendResponse(node.header, node.term, node.log.last_index, success=False)
    if request.term == node.term and node.role is RaftRole.LEADER:
        return _refuse_second_leader(node)
    if request.notes is not None:
        heed(node, request, request.notes)
        if node.is_outgrown:
            return RpcError(f"{node.me.id} elected itself as the only voter in its log, so it must stop")
    _follow(node, request.header, request.term)
    node.leader_commit = max(node.leader_commit, request.commit)
    if request.prev_index or request.entries:
        node.leader_end = max(request.commit, request.prev_index + len(request.entries or ()))
        node.first_leader_end = node.first_leader_end or node.leader_end
        node.leader_end_when_heard = node.leader_end_when_heard or node.leader_end
    try:
        return _append(node, _above_the_start(node, request))
    except Unacceptable as problem:
        node.counters["unacceptable_append_requests"] += 1
        return RpcError(str(problem), AppendResponse(node.header, node.term, node.log.last_index, success=False))


def _append(node: Node, request: AppendRequest) -> AppendResponse | RpcError:
    refusal = _mismatch(node, request)
    if refusal is not None:
        return refusal
    limit = node.full_at + (node.overflow if request.needed else 0)
    if node.log.total_bytes >= limit and request.entries and request.entries[-1].index > node.log.last_index:
        node.counters["entries_refused_for_room"] += 1
        return RpcError(
            "the disk has no space for entries", AppendResponse(node.header, node.term, node.log.last_index, success=False, room=FULL)
        )
    _take(node, request)
    return AppendResponse(node.header, node.term, node.log.last_index, success=True)


def _check_committed(node: Node, index: int, term: int) -> None:
    """Raise Unacceptable if entry (index, term) contradicts our committed entries.

    This server must then stop. Terms never decrease along a log, so an entry before or after ours can contradict them too.
    """
    start = node.log.first_index - 1
    nearest = max(start, min(index, node.commit))  # This is the closest committed entry whose term we know.
    ours = node.log.term(nearest)
    if index and ((index <= nearest and term > ours) or (index >= nearest and term < ours)):
        node.counters["committed_entry_contradicted"] += 1
        node.events.append(Contradicted(node.leader.id if node.leader is not None else "", (index, term), (nearest, ours)))
        raise Unacceptable(f"entry {index} of term {term} contradicts a committed entry of term {ours}")


def _refuse_stranger(node: Node, sender: Header) -> RpcError:
    return RpcError(f"{sender.id!r} is not in the configuration of {node.me.id}, which has its own leader in term {node.term}")


def _refuse_second_leader(node: Node) -> RpcError:
    node.counters["second_leader_of_term"] += 1
    return RpcError(f"term {node.term} already has a leader: {node.me.id}, which is this server")


def _is_strange(node: Node, sender: Header) -> bool:
    """Return whether to refuse a sender that is in none of our configurations.

    We refuse such a sender while our own leader is alive. The sender may be a legitimate leader whose configuration we do not have yet.
    Then our own leader falls silent, and we follow the sender one heartbeat timeout later. But the sender may also be a removed server, a
    server of another cluster, or an attacker. None of these may depose a leader, although hashicorp/raft lets them.

    The only voter of a cluster never follows an unknown server, not even before it has elected itself. Its cluster can have no other
    leader. An operator may have added such a server to another cluster without emptying its log. If the terms happened to agree, Raft would
    treat the two logs as one. The answer is an error without a term field, because a higher term would depose the leader of the other
    cluster.
    """
    if node.is_outgrown:
        return True
    if not node.configuration.servers or node.configurations.lists(sender.id):
        return False
    if node.decides_alone:
        return True
    return node.leader_is_alive() and (node.leader is None or node.leader.id != sender.id)


def _follow(node: Node, header: Header, term: int) -> None:
    """Accept the sender as the one leader of this term (Raft paper, 5.2)."""
    leader = node.leader
    node.leader_seen = node.now
    node.bound_until = node.now + node.settings.voters_hold
    if term > node.term or node.role is not RaftRole.FOLLOWER:
        node.become_follower(term, node.server_of(header), "another server leads")
    else:
        if leader is None or leader.id != header.id or leader.address != header.address:
            node.set_leader(node.server_of(header))
        node.reset_election_timer()
    if node.voted_for == node.me.id:
        # This server lost its own election. Record a vote for the leader, or `decides_alone` would take the own vote for a won election.
        node.vote_for(header.id or header.address)


def _above_the_start(node: Node, request: AppendRequest) -> AppendRequest:
    """Remove the entries from the request that this log has already compacted.

    They are committed, so they must not differ from ours.
    """
    entries, start = request.entries or (), node.log.first_index - 1
    if request.prev_index >= start or not (request.prev_index or entries):
        return request
    compacted = entries[: start - request.prev_index]
    _check_committed(node, request.prev_index + len(compacted), compacted[-1].term if compacted else request.prev_term)
    if request.prev_index + len(entries) <= start:
        return attrs.evolve(request, prev_index=0, prev_term=0, entries=())
    rest = tuple(entry for entry in entries if entry.index > start)
    return attrs.evolve(request, prev_index=start, prev_term=node.log.term(start), entries=rest)


def _mismatch(node: Node, request: AppendRequest) -> AppendResponse | None:
    """Return a refusal if our log does not match the leader's at `prev_index`.

    The refusal contains the term of the conflicting entry, so that the leader can skip that whole term (Raft paper, end of 5.3).
    """
    log = node.log
    if log.matches(request.prev_index, request.prev_term):
        return None
    _check_committed(node, request.prev_index, request.prev_term)
    conflict = None
    if log.first_index <= request.prev_index <= log.last_index:
        conflict = (log.term(request.prev_index), log.first_of_term(request.prev_index))
    return AppendResponse(node.header, node.term, log.last_index, success=False, no_retry_backoff=True, conflict=conflict)


def _take(node: Node, request: AppendRequest) -> None:
    """Append the new entries and advance the commit index (Raft paper, figure 2).

    These are steps 3 to 5. The commit index goes at most to the last entry of the request.
    """
    entries = request.entries
    if entries:
        configurations = _check(request, entries)
        new = _cut_conflict(node, entries)
        if new:
            node.log.append(new)
            for index, configuration in configurations:
                if index >= new[0].index:
                    node.configurations.append(index, configuration)
                    node.configuration_changed()
    # This request proves only that our log matches the leader's up to the request's last entry. After that we may still have entries of
    # a deposed leader. Suppose that the logs match up to entry 7, our entry 8 is stale, and the leader has committed its own entry 8.
    # If we took its commit index as it is, we would apply the stale entry, and never apply the acknowledged one.
    commit = min(request.commit, request.prev_index + len(entries or ()))
    if commit > node.commit:
        node.set_commit(commit)
    if node.doubt is not None:
        matched(node, request.prev_index + len(entries or ()))


def _check(request: AppendRequest, entries: tuple[LogEntry, ...]) -> list[tuple[int, Configuration]]:
    """Validate the entries and return their configurations, each with its index.

    This runs for every replicated entry, so it works on whole lists, which is faster than a loop.
    """
    first = request.prev_index + 1
    if list(map(_indexes, entries)) != list(range(first, first + len(entries))):
        raise Unacceptable(f"the entries from index {first} on are not consecutive")
    terms = list(map(_terms, entries))
    if terms[0] != terms[-1] and terms != sorted(terms):
        raise Unacceptable(f"the terms of the entries from index {first} on decrease")
    if terms[0] < request.prev_term or terms[-1] > request.term:
        raise Unacceptable(f"the entries from index {first} on have terms outside of {request.prev_term}..{request.term}")
    kinds = set(map(_kinds, entries))
    if not kinds <= KNOWN_KINDS:
        raise Unacceptable(f"entry types {sorted(kinds - KNOWN_KINDS)} are not supported")
    if CONFIGURATION not in kinds:
        return []
    return [(entry.index, _decoded(entry)) for entry in entries if entry.kind == CONFIGURATION]


def _decoded(entry: LogEntry) -> Configuration:
    try:
        return decode_configuration(entry.data or b"")
    except WireError as problem:
        raise Unacceptable(f"the configuration at index {entry.index} does not decode: {problem}") from problem


def _cut_conflict(node: Node, entries: tuple[LogEntry, ...]) -> tuple[LogEntry, ...]:
    """Truncate our log at the first conflict, and return the entries that it lacks."""
    log = node.log
    if entries[0].index == log.last_index + 1:
        return entries
    # A request may arrive late or twice. Suppose that we have acknowledged entries 5 to 9, and then an old request with only 5 and 6
    # arrives. If we truncated at each request, we would drop 7 to 9, although the leader has counted our copies and may have committed
    # them. So we skip the entries that we have, and truncate only where the terms differ.
    for position, entry in enumerate(entries):
        if entry.index > log.last_index:
            return entries[position:]
        if log.term(entry.index) != entry.term:
            _check_committed(node, entry.index, entry.term)
            truncate(node, entry.index)
            return entries[position:]
    return ()


def truncate(node: Node, index: int) -> None:
    node.log.truncate(index)
    if node.configurations.truncate(index):
        node.configuration_changed()


# -- snapshots ---------------------------------------------------------------------------------------------------------------------------
#
# The Raft actor first replaces the state machine with the snapshot, durably. Then it calls `install`, which replaces the log. After a
# crash between the two steps, the state machine is ahead of the log, and `recovery` finishes the installation at the next start. In the
# opposite order, a crash could lose both.
# A snapshot contains only committed entries, so this server may install it even if the leader has changed meanwhile.


def on_snapshot_request(node: Node, request: SnapshotRequest) -> SnapshotResponse | RpcError | None:
    """Handle InstallSnapshot (Raft paper, 7).

    Returns:
        The answer, or None if this server needs the content. The answer then follows when the snapshot is installed.
    """
    if _is_strange(node, request.header):
        node.counters["snapshots_of_strangers"] += 1
        return _refuse_stranger(node, request.header)
    if request.term < node.term:
        return SnapshotResponse(node.header, node.term, success=False)
    if request.term == node.term and node.role is RaftRole.LEADER:
        return _refuse_second_leader(node)
    refusal = _unusable(request)
    if refusal is not None:
        node.counters["snapshots_refused"] += 1
        return RpcError(refusal, SnapshotResponse(node.header, node.term, success=False))
    if request.term > node.term and node.doubt is None:
        # A snapshot must not raise the term. This server may not know yet that it has lost entries: only an AppendEntries request tells
        # it (see `doubt.judge`).
        return SnapshotResponse(node.header, node.term, success=False)
    _follow(node, request.header, request.term)
    try:
        _check_committed(node, request.last_index, request.last_term)
    except Unacceptable as problem:
        return RpcError(str(problem), SnapshotResponse(node.header, node.term, success=False))
    if request.last_index <= node.commit:
        return SnapshotResponse(node.header, node.term, success=True)
    return None


def _unusable(request: SnapshotRequest) -> str | None:
    if request.snapshot_version not in (OWN_SNAPSHOT, GO_SNAPSHOT):
        return f"{OTHER_FORM} {request.snapshot_version}"
    if not request.size:
        return "the snapshot is empty"
    if not request.last_index or not request.last_term or request.configuration_index > request.last_index:
        return (
            f"the snapshot ends at entry {request.last_index} of term {request.last_term} and has the configuration of entry "
            f"{request.configuration_index}, which is not possible"
        )
    try:
        configuration = decode_configuration(request.configuration)
    except WireError as problem:
        return f"the configuration of the snapshot does not decode: {problem}"
    return None if configuration.voters() else "the configuration of the snapshot has no voter"


def install(node: Node, mark: SnapshotMark) -> bool:
    """Update the log after the state machine has installed a snapshot.

    If the log already has the last entry of the snapshot, it keeps the entries after that one. A snapshot does not end the doubt of this
    server (see `doubt`), because its sender may have been deposed long ago. Only an AppendEntries request can end the doubt.

    Returns:
        True if the snapshot replaces the log and the applied state.
    """
    if mark.index <= node.commit or node.role is RaftRole.LEADER:  # A leader already has every committed entry.
        return False
    if node.log.matches(mark.index, mark.term):
        node.set_commit(mark.index)
        return False
    node.abandon_contexts(committed=0)
    before = node.configuration
    node.log.reset(mark.index, mark.term)
    node.configurations.reset(mark.configuration_index, mark.configuration)
    if node.configuration != before:
        node.configuration_changed()
    node.set_commit(mark.index)
    node.mark = mark
    node.counters["snapshots_installed"] += 1
    return True

"""Keeps a server *in doubt* while it may lack entries that it once acknowledged.

A server in doubt grants no votes and does not campaign, and its answers count towards no quorum. "A node that forgot" in
`docs/internals/architecture.md` explains why. This module contains the part of the server in doubt, and the positions that its peers remember.
`leader.on_doubt_changed` is the leader's part.
"""

from __future__ import annotations

from typing import Final

import attrs

from coterie.actors.errors import StorageError
from coterie.actors.raft.log import Doubt, HardState
from coterie.actors.raft.node import Node, Progress, RaftRole
from coterie.actors.raft.ready import DoubtSettled, Outdated
from coterie.proto.raft_messages import AppendRequest, AppendResponse, Notes, PreVoteRequest, RpcError, Seen, VoteRequest


class Outgrown(StorageError):
    """This server is the only voter in its own log, but a voter in a larger cluster."""


EMPTY: Final = Doubt(0, 0)  # A server without any Raft state has this doubt. It is new, or its disk was emptied.

# -- the server in doubt -----------------------------------------------------------------------------------------------------------------


def at_start(stored: Doubt | None, hard_state: HardState, last_index: int) -> Doubt | None:
    """Return the doubt with which a server starts, or None.

    A server without any Raft state may have lost its disk, so it starts in doubt.
    """
    return stored or (EMPTY if hard_state == HardState() and not last_index else None)


def begin(node: Node, lost: Doubt) -> None:
    """Put this server in doubt, because it has lost entries.

    The doubt is stored before this server sends another answer.
    """
    node.doubt, node.doubt_token, node.settled_at = lost, 0, 0
    node.doubt_stored = False
    # A pending `DoubtSettled` would delete the stored doubt.
    node.events = [event for event in node.events if not isinstance(event, DoubtSettled)]
    node.hard_state_changed = True
    node.counters["rollbacks_found"] += 1
    if node.role is not RaftRole.FOLLOWER:
        node.become_follower(node.term, None, "the data directory is older than what a peer has seen of it")


def judge(node: Node, peer: str, seen: tuple[int, int] | None) -> None:
    """Put this server in doubt if `peer` has seen it at a later (term, index).

    Call this before the peer's message changes the term.
    """
    if seen is not None and node.doubt is None and seen > (node.term, node.log.last_index):
        if node.decides_alone:
            _outgrow(node, peer, seen)
        else:
            begin(node, Doubt(last=seen[1], term=seen[0]))


def _outgrow(node: Node, peer: str, seen: tuple[int, int]) -> None:
    """Report that this server must stop: it elected itself, but has fellow voters.

    It is a voter in the cluster of `peer`. It may have committed entries alone, so it must not follow the leader of that cluster.
    """
    begin(node, Doubt(last=seen[1], term=seen[0]))
    node.set_term(max(node.term, seen[0]) + 1)
    node.vote_for(node.me.id)  # `Node.is_outgrown` recognizes this server by its own vote in a term after the doubt's term.
    node.events.append(Outdated(peer, seen))


def judge_alone(node: Node, request: AppendRequest) -> None:
    """Stop this server if its log is an old copy from when it was the only voter.

    Call this on a server that elects itself, when an unknown leader sends a request. The leader's notes tell whether it knows this server.
    """
    if node.doubt is not None and node.is_outgrown:
        node.events.append(Outdated(request.header.id, (node.doubt.term, node.doubt.last)))
        return
    if node.alone_since is None or request.notes is None:
        return
    for server, *position in request.notes.seen:
        seen = (position[0], position[1])
        before = seen > node.alone_since and seen[0] <= node.alone_since[0]
        if server == node.me.id and (before or seen > (node.term, node.log.last_index)):
            _outgrow(node, request.header.id, seen)


def token(node: Node) -> int:
    """Return the token that identifies the current doubt, or 0 without a doubt.

    A leader's confirmation for an earlier token does not count.
    """
    if node.doubt is None:
        return 0
    if not node.doubt_token:
        node.doubt_token = node.random.getrandbits(62) + 1
    return node.doubt_token


def marked(node: Node, answer: AppendResponse | RpcError) -> AppendResponse | RpcError:
    """Add the token of the current doubt to an answer."""
    return attrs.evolve(answer, doubt=token(node)) if isinstance(answer, AppendResponse) else answer


def heed(node: Node, request: AppendRequest, notes: Notes) -> None:
    """Process the notes that a coterie leader adds to a request.

    Call this before the request changes the term.
    """
    for server, term, index in notes.seen:
        if server == node.me.id:
            judge(node, request.header.id, (term, index))
        else:
            node.remember(server, (term, index))
    node.heeded_term = request.term
    if notes.token and notes.token == node.doubt_token:
        node.settled_at = notes.settled_at


def matched(node: Node, index: int) -> None:
    """End the doubt if matching the leader's log up to `index` is enough to catch up."""
    doubt = node.doubt
    if doubt is None:
        return
    if node.heeded_term == node.term or node.settled_at:
        over = 0 < node.settled_at <= index
    else:
        over = _over_without_help(node, doubt, index)
    if over:
        settle(node, index)


def settle(node: Node, index: int) -> None:
    node.doubt, node.doubt_token, node.settled_at, node.doubt_stored = None, 0, 0, True
    node.events.append(DoubtSettled(node.term, index))


def _over_without_help(node: Node, doubt: Doubt, index: int) -> bool:
    """Return whether the doubt ends under a leader that does not support doubts.

    A leader of hashicorp/raft is one. The doubt ends when the log has the lost entries again, or has a committed entry
    of a later term. That is safe if the server kept its term and vote. After the loss of a whole disk a risk remains: see
    docs/reference/guarantees.md.
    """
    if node.term < doubt.term or not 0 < node.leader_commit <= index:  # A heartbeat of hashicorp/raft has no commit index.
        return False
    reaches = bool(doubt.last) and index >= doubt.last
    return reaches or (node.commit >= node.log.first_index - 1 and node.log.term(node.commit) > doubt.term)


def may_found(node: Node, request: VoteRequest | PreVoteRequest) -> bool:
    """Return whether a Go server is asking an empty server for its first vote.

    In that case the candidate's log has only the first configuration. Its request does not say at which position it has seen this server.
    """
    return request.seen is None and (request.last_index, request.last_term) == (1, 1) and not node.log.last_index and node.doubt == EMPTY


# -- the positions that peers remember ---------------------------------------------------------------------------------------------------


def notes(node: Node, progress: Progress) -> Notes:
    """Return the notes that a leader adds to a request for this follower."""
    for other in node.followers.values():
        node.remember(other.id, (node.term, other.match))
    node.remember(node.me.id, (node.term, node.log.stored_index))
    seen = tuple(Seen(server.id, *node.seen[server.id]) for server in node.configuration.servers if server.id in node.seen)
    doubt, proof = progress.proof
    return Notes(doubt, proof if proof and node.commit >= proof else 0, seen)


def is_behind_itself(node: Node, candidate: str, request: VoteRequest | PreVoteRequest) -> bool:
    """Return whether the candidate was seen at a later position than it has now.

    A candidate asks for votes in the term after its own, so we subtract 1.
    """
    seen = node.seen.get(candidate)
    return seen is not None and (request.term - 1, request.last_index) < seen

"""Elections: timeouts, pre-votes and votes.

A server that no longer hears its leader first asks for pre-votes, which change nothing (Raft thesis, 9.6). It starts an election only if a
quorum grants them. A server whose leader is alive grants no vote and no pre-vote (thesis, 4.2.3), except when the leader hands over or is
taken over. So a server that was cut off, paused or removed cannot depose the leader when it returns.
"""

from __future__ import annotations

import math
from typing import Final

from coterie.actors.raft import doubt
from coterie.actors.raft.leader import become_leader
from coterie.actors.raft.node import Node, RaftRole
from coterie.actors.raft.ready import ElectionEnded, ElectionStarted, Send, VoteToken
from coterie.actors.raft.settings import CLOCK_MARGIN
from coterie.proto.raft_messages import (
    PreVoteRequest,
    PreVoteResponse,
    Response,
    RpcError,
    Server,
    TimeoutNowRequest,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)

# A hashicorp/raft server whose pre-votes are disabled answers pre-vote requests with an error that contains this text.
WITHOUT_PRE_VOTE: Final = "unexpected command"

# hashicorp/raft before 1.7 does not know pre-vote requests, and closes the connection within SOON seconds. If a peer does so HANG_UPS
# times in a row, the peer must prove that it is a Raft server (see `_lacks_pre_vote`).
SOON: Final = 0.5
HANG_UPS: Final = 2

# A vote request with this term only tests whether the peer is a Raft server. No server campaigns in term 0, so every server refuses.
NO_TERM: Final = 0

# For this many heartbeat timeouts after this server last heard a leader, a candidate must be a voter in our configuration.
PATIENCE: Final = 4

# For this many timeouts, a server that is unfit to lead leaves the election to the others. Each of them tries within two.
DEFERENCE: Final = 4


# -- candidates --------------------------------------------------------------------------------------------------------------------------


def election_timeout(node: Node) -> None:
    """Start a campaign if this server may (Raft paper, 5.2).

    It must be a voter, have a working disk and not be in doubt.
    """
    node.lost_leader(f"was not heard for {node.now - node.leader_seen:.1f} s")
    node.set_leader(None)
    if not node.may_campaign or node.disk_is_stuck() or node.doubt is not None:
        if node.role is not RaftRole.FOLLOWER:
            node.become_follower(node.term, None, "may not campaign")
        node.reset_election_timer()
    elif node.quorum > 1 or not node.is_voter:
        _pre_campaign(node)
    elif node.decides_alone:
        campaign(node)
    else:
        node.reset_election_timer()  # This server still has only the beginning of the log.


def _pre_campaign(node: Node) -> None:
    """Ask the other voters for a pre-vote for the next term (Raft thesis, 9.6)."""
    _end_round(node)
    node.role = RaftRole.PRE_CANDIDATE
    node.votes = {node.me.id: True}
    _ask_all(node, node.term + 1)


def campaign(node: Node, transfer: bool = False) -> None:
    """Start an election in the next term (Raft paper, 5.2).

    This server's own vote counts only when it is on disk, like every other vote.
    """
    if node.role is RaftRole.LEADER:
        node.become_follower(node.term, None, "asked to campaign")
    _end_round(node)
    node.set_leader(None)
    node.role = RaftRole.CANDIDATE
    node.set_term(node.term + 1)
    node.vote_for(node.me.id)
    node.votes = {}
    node.transferring_to_me = transfer
    _ask_all(node, node.term)


def _end_round(node: Node) -> None:
    """End a round that elected nobody, so each ElectionStarted has an ElectionEnded."""
    if node.role in (RaftRole.PRE_CANDIDATE, RaftRole.CANDIDATE):
        node.events.append(ElectionEnded(node.term, None))


def _ask_all(node: Node, term: int) -> None:
    node.election_deadline = node.now + node.spread(node.settings.election_timeout)
    pre_vote = node.role is RaftRole.PRE_CANDIDATE
    node.events.append(ElectionStarted(term, pre_vote, transfer=node.transferring_to_me and not pre_vote))
    for peer in node.other_voters():
        ask(node, peer)


def ask(node: Node, peer: Server) -> None:
    """Ask a voter for its vote or pre-vote.

    If the voter is not connected, `RaftCore.connected` asks later.
    """
    link = node.links.get(peer.id)
    if link is None or peer.id in node.votes:
        return
    log, seen = node.log, node.seen.get(peer.id, (0, 0))
    if node.role is RaftRole.PRE_CANDIDATE and node.pre_vote_hang_ups[peer.id] >= HANG_UPS and node.proven.get(peer.id) != link:
        node.before.append(Send(peer.id, peer.address, VoteRequest(node.header, NO_TERM, 0, 0), VoteToken(link, NO_TERM, pre_vote=False)))
    elif node.role is RaftRole.PRE_CANDIDATE:
        term = node.term + 1
        node.pre_vote_asked[peer.id] = node.now
        pre_vote = PreVoteRequest(node.header, term, log.last_index, log.last_term, seen)
        node.before.append(Send(peer.id, peer.address, pre_vote, VoteToken(link, term, pre_vote=True)))
    else:
        vote = VoteRequest(node.header, node.term, log.last_index, log.last_term, node.transferring_to_me, seen)
        node.after.append(Send(peer.id, peer.address, vote, VoteToken(link, node.term, pre_vote=False)))


def take_over(node: Node, leader_id: str, reason: str) -> bool:
    """Campaign against a live leader. Returns False if this server does not campaign.

    A go-cluster leader accepts no publishes from coterie nodes, so one of these takes over (see `gocluster/quorum`). The vote request has
    the flag of a leadership transfer, so that the other servers vote although their leader is alive. This is always safe, because all other
    rules for votes still apply (Raft paper, 5.4.1). But each election interrupts the cluster. So a server campaigns only if it is a voter,
    is in contact with the leader, and has stored all entries that it knows of.
    """
    if node.role is not RaftRole.FOLLOWER or node.leader is None or node.leader.id != leader_id or not node.leader_is_alive():
        return False
    behind = node.log.last_index < node.leader_end or node.log.has_unsaved or bool(node.storing)
    if behind or not node.is_voter or node.quorum == 1 or node.disk_is_stuck() or node.doubt is not None:
        return False
    node.lost_leader(reason)
    campaign(node, transfer=True)
    return True


def on_timeout_now(node: Node, request: TimeoutNowRequest) -> TimeoutNowResponse:
    """Campaign without pre-votes in a leadership transfer (Raft thesis, 3.10).

    Only the leader that this server follows may request this, and only in its current term. Voters ignore all leases in this election,
    but the leader has given up only the lease of its current term. Requests without a term come from hashicorp/raft.
    """
    hands_over = _leads(node, node.server_of(request.header)) and request.term in (0, node.term)
    able = node.is_voter and node.may_lead and node.doubt is None and not node.disk_is_stuck()
    if hands_over and able and node.role is not RaftRole.LEADER:
        node.lost_leader(f"handed leadership over to {node.me.id}")
        campaign(node, transfer=True)
    else:
        node.counters["timeout_now_ignored"] += 1
    return TimeoutNowResponse(node.header)


# -- answers -----------------------------------------------------------------------------------------------------------------------------


def on_vote_response(node: Node, peer: str, token: VoteToken, message: Response | RpcError | None) -> None:
    """Handle the answer to a vote or pre-vote request (Raft paper, 5.2; thesis, 9.6)."""
    if token.term == NO_TERM:
        _on_proof(node, peer, token, message)
        return
    granted = False
    if message is None:
        granted = token.pre_vote and _lacks_pre_vote(node, peer, token)
        if not granted:
            return  # We ask again on the next connection.
    elif token.pre_vote:
        del node.pre_vote_hang_ups[peer]
        node.proven.pop(peer, None)  # The peer answers pre-votes, so a closed connection must not count as a pre-vote.
    if isinstance(message, (VoteResponse, PreVoteResponse)):
        granted = message.granted
        (node.refused_in_doubt.add if message.doubt else node.refused_in_doubt.discard)(peer)
        if isinstance(message, PreVoteResponse) and message.seen is not None:
            doubt.judge(node, peer, message.seen)
        # When hashicorp/raft refuses a pre-vote, it may return the requested term instead of its own. So only a later term matters.
        if message.term > (token.term if token.pre_vote else node.term) and not granted:
            if message.term > node.term:
                node.become_follower(message.term, None, "a peer is in a later term")
            return
    elif isinstance(message, RpcError):
        granted = token.pre_vote and WITHOUT_PRE_VOTE in message.error
    asking, term = (RaftRole.PRE_CANDIDATE, node.term + 1) if token.pre_vote else (RaftRole.CANDIDATE, node.term)
    if node.role is not asking or token.term != term:
        return
    node.votes[peer] = granted
    if token.pre_vote and not granted:
        _retry_after_its_start(node, peer)
    count_votes(node)


def _retry_after_its_start(node: Node, peer: str) -> None:
    """Retry early if the peer may have refused only because it had just started.

    See `Node.is_bound`.
    """
    free_at = node.connected_at.get(peer, float("-inf")) + node.settings.voters_hold / (1.0 - CLOCK_MARGIN)
    if node.now < free_at:
        node.election_deadline = min(node.election_deadline, free_at)


def _lacks_pre_vote(node: Node, peer: str, token: VoteToken) -> bool:
    """Return whether the peer hung up because it does not know pre-votes.

    Such a peer must count as willing. Otherwise a quorum that needs its vote could never elect a leader. But a server with an expired
    certificate, or a proxy without a backend, also closes the connection. So the peer counts only if it has answered another request on the
    same connection. `ask` sends that request.
    """
    if node.now - node.pre_vote_asked.get(peer, float("-inf")) >= SOON:
        return False
    node.pre_vote_hang_ups[peer] += 1
    return node.proven.get(peer) == token.link


def _on_proof(node: Node, peer: str, token: VoteToken, message: Response | RpcError | None) -> None:
    """Ask for the pre-vote again if the peer has proved that it is a Raft server."""
    voter = node.configuration.get(peer)
    if isinstance(message, VoteResponse):
        node.proven[peer] = token.link
        if node.role is RaftRole.PRE_CANDIDATE and voter is not None:
            ask(node, voter)


def own_vote_stored(node: Node) -> None:
    node.votes[node.me.id] = True
    count_votes(node)


def count_votes(node: Node) -> None:
    """Start the election, or become the leader, once a quorum has granted its votes."""
    granted = sum(node.votes.get(voter.id, False) for voter in node.configuration.voters())
    if granted < node.quorum:
        return
    if node.role is RaftRole.PRE_CANDIDATE:
        if node.may_lead or _is_last_resort(node):
            campaign(node)
    elif node.role is RaftRole.CANDIDATE and node.votes.get(node.me.id, False):
        node.events.append(ElectionEnded(node.term, node.me))
        become_leader(node)


def _is_last_resort(node: Node) -> bool:
    """Note a won pre-vote, and return whether the others have had their time.

    An unfit leader is better than none, and its log may be the only one that can win. Behind a firewall, a server hears no leader even if
    there is one. So the time counts from its first won pre-vote, which shows that a quorum has none.
    """
    patience = DEFERENCE * max(node.settings.election_timeout, node.settings.heartbeat_timeout)
    first, latest = node.vacancy
    if node.leader_seen > latest or node.now - latest >= patience:
        first = node.now
    node.vacancy = (first, node.now)
    return node.now - first >= patience


# -- voters ------------------------------------------------------------------------------------------------------------------------------


def on_vote_request(node: Node, request: VoteRequest) -> VoteResponse:
    """Handle RequestVote (Raft paper, 5.2, 5.4.1; thesis, 4.2.3)."""
    candidate = node.server_of(request.header)
    if node.decides_alone or not _may_stand(node, candidate) or _forgot(node, candidate, request):
        return VoteResponse(node.header, node.term, granted=False, doubt=doubt.token(node))
    loyal = not request.leadership_transfer and _has_leader(node) and not _leads(node, candidate)
    if loyal or request.term < node.term or request.term == NO_TERM:
        return VoteResponse(node.header, node.term, granted=False)
    deadline = node.election_deadline if node.role is not RaftRole.LEADER else math.inf
    if request.term > node.term:
        if request.leadership_transfer:
            node.lost_leader(f"handed leadership over to {candidate.id}")
        elif node.role is RaftRole.LEADER:
            node.lost_leader(f"was deposed by {candidate.id}")
        else:
            node.lost_leader(f"was not heard for {node.now - node.leader_seen:.1f} s")
        known = node.leader_lost
        node.become_follower(request.term, None, f"{candidate.id} campaigns in a later term")
        node.leader_lost = known
    if not _log_suffices(node, request):
        # Only a granted vote delays our own election (Raft paper, 5.2). Our log may be the only one that can win.
        node.election_deadline = min(node.election_deadline, deadline)
        return VoteResponse(node.header, node.term, granted=False)
    # With two votes in one term, this server could elect two leaders. Both would append different entries with the same index and term,
    # and followers would take those for the same entry. So only the candidate that has our vote may get it again. The answer leaves
    # only after the vote is on disk (see `Ready`), so a restart does not free the vote either.
    if node.voted_for not in ("", candidate.id):
        return VoteResponse(node.header, node.term, granted=False)
    if node.role is not RaftRole.FOLLOWER:
        node.become_follower(node.term, None, f"{candidate.id} campaigns in the same term")
    if node.voted_for != candidate.id:
        node.vote_for(candidate.id)
    node.reset_election_timer()
    return VoteResponse(node.header, node.term, granted=True)


def on_pre_vote_request(node: Node, request: PreVoteRequest) -> PreVoteResponse:
    """Answer whether we would grant our vote (RequestPreVote, Raft thesis, 9.6).

    This changes neither our vote nor our term. If both servers ask for pre-votes at the same time, only one of them goes on. Otherwise both
    would vote for themselves, and nobody would win.
    """
    candidate = node.server_of(request.header)
    forgot = _forgot(node, candidate, request)
    willing = (
        not node.decides_alone
        and not forgot
        and _may_stand(node, candidate)
        and (not _has_leader(node) or _leads(node, candidate))
        and request.term >= node.term
        and _log_suffices(node, request)
        and not _goes_first(node, candidate, request)
    )
    seen = node.seen[candidate.id] if forgot and node.doubt is None else None
    return PreVoteResponse(node.header, request.term if willing else node.term, willing, doubt.token(node), seen)


def _goes_first(node: Node, candidate: Server, request: PreVoteRequest) -> bool:
    """Return whether this server wins the tie with a simultaneous pre-candidate.

    It is a tie if the candidate has the same log and we asked for its pre-vote a moment ago. The higher id wins.
    """
    asked = node.role is RaftRole.PRE_CANDIDATE and node.now - node.pre_vote_asked.get(candidate.id, -math.inf) < SOON
    same_log = (request.last_term, request.last_index) == (node.log.last_term, node.log.last_index)
    return node.may_lead and asked and same_log and node.me.id > candidate.id


def _log_suffices(node: Node, request: VoteRequest | PreVoteRequest) -> bool:
    """Return whether the candidate's log is up-to-date enough (Raft paper, 5.4.1)."""
    log = node.log
    # A leader overwrites the entries that differ from its own, so a winner that lacks a committed entry would erase it. Each quorum of
    # voters includes a server that has the entry, and that server refuses here. The term must count before the index. A deposed leader
    # that was cut off can have the longest log, full of uncommitted entries, and still lack all that its successor has committed.
    return (request.last_term, request.last_index) >= (log.last_term, log.last_index)


def _may_stand(node: Node, candidate: Server) -> bool:
    """Return whether we accept this candidate, which usually must be a known voter.

    A server without a configuration accepts every candidate, since it is being added to a cluster.

    hashicorp/raft never votes for a server that is not a voter in its own configuration. But our configuration may be older than the
    candidate's, and the candidate may need our vote for its quorum. If we always refused, the cluster could never elect a leader again.
    That is why the Raft thesis (4.1) ignores the voter's configuration. So we refuse such a candidate only while we lead, and for a while
    after we last heard a leader.
    """
    if not node.configuration.servers or node.configuration.is_voter(candidate.id):
        return True
    return node.role is not RaftRole.LEADER and node.now - node.leader_seen >= PATIENCE * node.settings.heartbeat_timeout


def _forgot(node: Node, candidate: Server, request: VoteRequest | PreVoteRequest) -> bool:
    """Return whether we or the candidate may lack acknowledged entries.

    We must then refuse our vote.
    """
    doubt.judge(node, candidate.id, request.seen)
    if node.doubt is not None:
        return not doubt.may_found(node, request)
    return doubt.is_behind_itself(node, candidate.id, request)


def _has_leader(node: Node) -> bool:
    return node.leader_is_alive() or node.is_bound()


def _leads(node: Node, candidate: Server) -> bool:
    return node.leader is not None and node.leader.id == candidate.id and candidate.id != node.me.id

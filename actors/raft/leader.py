"""The leader: replication, commitment, the lease, reads and leadership transfers.

A proposal is not sent at once. `pump` runs once for each `Ready`, so that proposals that arrive together are sent together. The commit
index is sent with new entries if there are any. Followers at the same index get the same tuple of entries, so that the caller encodes it
only once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from coterie.actors.raft import doubt
from coterie.actors.raft.node import Node, Progress, ProgressState, RaftRole, Transfer
from coterie.actors.raft.ready import (
    AppendToken,
    BecameLeader,
    ReadConfirmed,
    Send,
    SendSnapshot,
    SnapshotToken,
    TransferFailed,
    TransferToken,
)
from coterie.actors.raft.refusals import UnknownServer
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import (
    CONFIGURATION,
    FULL,
    NOOP,
    AppendRequest,
    AppendResponse,
    Configuration,
    LogEntry,
    Response,
    RpcError,
    SnapshotResponse,
    TimeoutNowRequest,
)

HAND_OVER_PAUSE: Final = 10.0  # Attempts to hand leadership to a server with more disk space are this many seconds apart.
FULL_PATIENCE: Final = 5.0  # A follower with a full disk has this many seconds to make space by itself, before we send it a snapshot.
HANG_PATIENCE: Final = 5.0  # After this many seconds without an answer, a voter's disk space stops counting.
NEVER: Final = float("-inf")

Shared = dict[tuple[int, int], tuple[tuple[LogEntry, ...], int]]


def become_leader(node: Node) -> None:
    """Become the leader (Raft paper, 5.2).

    Appends a no-op, which commits the entries of earlier terms (5.4.2).
    """
    node.role = RaftRole.LEADER
    node.votes.clear()
    node.transferring_to_me = False
    node.set_leader(node.me)
    node.events.append(BecameLeader(node.term))
    # Committed entries of an earlier leadership keep their contexts until the state machine receives them. All later entries have none.
    if not node.contexts:
        node.contexts_from = node.log.last_index + 1
    node.contexts += [None] * (node.log.last_index + 1 - node.contexts_from - len(node.contexts))
    sync_progress(node)
    node.first_of_leadership = append(node, NOOP, None, None)


def append(node: Node, kind: int, data: bytes | None, context: object | None) -> int:
    """Append one entry of the current term. Returns its index."""
    index = node.log.last_index + 1
    node.log.append((LogEntry(index, node.term, kind, data),))
    node.contexts.append(context)
    node.pump_wanted = True
    return index


def append_configuration(node: Node, configuration: Configuration, context: object | None) -> int:
    """Append a configuration and return its log index.

    The configuration takes effect at once (Raft thesis, 4.1).
    """
    index = append(node, CONFIGURATION, encode_configuration(configuration), context)
    node.configurations.append(index, configuration)
    node.configuration_changed()
    sync_progress(node)
    return index


def sync_progress(node: Node) -> None:
    """Make `node.followers` match the servers of the configuration.

    A removed server still gets entries until it knows of its removal, for at most an election timeout.
    """
    present = {server.id: server.address for server in node.configuration.servers if server.id != node.me.id}
    for peer, address in present.items():
        progress = node.followers.get(peer)
        if progress is None or progress.removal_index:
            node.followers[peer] = Progress(peer, address, node.next_number(), peer in node.links, node.log.last_index + 1, node.now)
        else:
            progress.address = address
    for peer, progress in node.followers.items():
        if peer not in present and not progress.removal_index:
            progress.removal_index = node.configurations.index
            progress.removal_deadline = progress.contact + node.settings.election_timeout
    node.pump_wanted = True


def _forget_removed(node: Node) -> None:
    for peer, progress in list(node.followers.items()):
        # The server must also know that its removal is committed: see `Node.may_campaign`.
        knows = min(progress.match, progress.commit_sent) >= progress.removal_index
        if progress.removal_index and (knows or node.now >= progress.removal_deadline):
            del node.followers[peer]


# -- time --------------------------------------------------------------------------------------------------------------------------------


def tick(node: Node) -> None:
    """Step down if the lease has ended, or else send due entries and heartbeats."""
    if not _keeps_lease(node):
        return
    if node.transferring is not None:
        if node.now >= node.transferring.deadline:
            _fail_transfer(node, node.transferring, "it did not take over within the election timeout")
        else:
            try_transfer(node, node.transferring)
    _forget_removed(node)
    pump(node)
    for progress in node.followers.values():
        if progress.connected and node.now >= _heartbeat_at(node, progress):
            _send_heartbeat(node, progress)
            progress.last_sent = node.now


def deadline(node: Node) -> float:
    """Return when `tick` must be called next."""
    moments = [lease_end(node)]
    for progress in node.followers.values():
        if progress.connected:
            moments.append(_heartbeat_at(node, progress))
            if progress.waits_to_retry():
                moments.append(progress.retry_at)
        if progress.removal_index:
            moments.append(progress.removal_deadline)
    if node.transferring is not None:
        moments.append(node.transferring.deadline)
    if node.storing:
        moments.append(node.storing[0].since + node.settings.store_timeout)
    return min(moments)


# -- sending -----------------------------------------------------------------------------------------------------------------------------


def pump(node: Node) -> None:
    """Send each follower as many entries as its window allows."""
    node.pump_wanted = False
    shared: Shared = {}
    for progress in node.followers.values():
        if not progress.connected:
            continue
        if progress.state is ProgressState.REPLICATE:
            _fill_window(node, progress, shared)
        elif node.now >= progress.retry_at and progress.waits_to_retry():
            if progress.state is ProgressState.PROBE:
                _probe(node, progress, shared)
            else:
                _retry_snapshot(node, progress)


def _fill_window(node: Node, progress: Progress, shared: Shared) -> None:
    settings, last = node.settings, node.log.last_index
    while progress.next <= last and progress.inflight < settings.max_inflight and progress.inflight_bytes < settings.max_inflight_bytes:
        if _needs_snapshot(node, progress):
            _send_snapshot(node, progress)
            return
        if progress.room == FULL and not _is_needed(node, progress):
            break  # The follower's answers to heartbeats tell us when it has space again.
        # Reading old entries from the disk would delay new ones, so a follower that needs them gets few requests at a time.
        if progress.next < node.log.first_in_memory and progress.inflight >= settings.max_catch_up_inflight:
            break
        _send_entries(node, progress, *_batch(node, progress.next, shared))
    if _lacks_commit(node, progress) and node.now >= _heartbeat_at(node, progress):
        _send_heartbeat(node, progress)


def _is_needed(node: Node, progress: Progress) -> bool:
    """Return whether to send entries to this follower although its disk is full.

    We do if nothing can commit without full followers, since only an entry can delete records. Otherwise it should keep its last space
    for the snapshot.
    """
    if node.now < progress.retry_at or progress.id not in node.configurations.voting:
        return False
    able = sum(each.room != FULL and not each.in_doubt for each in present_voters(node))
    return able + node.is_voter < node.quorum


def present_voters(node: Node) -> list[Progress]:
    """Return the other voters that are neither down nor hung, whose space counts.

    A voter hangs if a quorum has answered a request that we sent `HANG_PATIENCE` after we began to wait for that voter. So a short stall
    doesn't make new work fail, and neither does a pause of this server while it waits for no answer from that voter.
    """
    since = of_quorum(node, node.now, lambda progress: progress.answered, NEVER) - HANG_PATIENCE
    voting = node.configurations.voting
    return [each for each in node.followers.values() if each.id in voting and each.connected and each.awaited > since]


def _needs_snapshot(node: Node, progress: Progress) -> bool:
    """Return whether this follower needs a snapshot instead of entries.

    It does if our log no longer has the entries, or if its disk has been full for a while. The entries that it lacks may delete topics or
    lower the retention. A snapshot frees that space before it needs any.
    """
    lacks_entries = progress.next <= node.commit
    return progress.next < node.log.first_index or (lacks_entries and node.now >= progress.full_since + FULL_PATIENCE)


def _probe(node: Node, progress: Progress, shared: Shared) -> None:
    """Send one request to find the last common entry.

    The first probe assumes that the logs match, so it carries new entries. Later probes carry none.
    """
    if _needs_snapshot(node, progress):
        _send_snapshot(node, progress)
    elif progress.optimistic and progress.room < FULL and progress.next <= node.log.last_index:
        _send_entries(node, progress, *_batch(node, progress.next, shared))
    else:
        _send_entries(node, progress, (), 0)


def _batch(node: Node, first: int, shared: Shared) -> tuple[tuple[LogEntry, ...], int]:
    """Return entries from index `first` on, and their total size.

    Followers at the same index get the same objects.
    """
    settings = node.settings
    most = settings.max_append_entries if first >= node.log.first_in_memory else settings.max_catch_up_entries
    last = min(node.log.last_index, first + most - 1)
    found = shared.get((first, last))
    if found is None:
        entries = node.log.entries(first, last, settings.max_append_bytes)
        found = shared[first, last] = (tuple(entries), node.log.size(entries))
    return found


def _send_entries(node: Node, progress: Progress, entries: tuple[LogEntry, ...], size: int) -> None:
    _send(node, progress, progress.next - 1, entries, size)
    progress.inflight += 1
    progress.inflight_bytes += size
    if progress.state is ProgressState.REPLICATE:
        progress.next += len(entries)


def _send_heartbeat(node: Node, progress: Progress) -> None:
    """Send a request without entries, which also carries the commit index.

    While we search for the last common entry, `match` is the previous index of the request. If `match` is 0, the request looks like a
    heartbeat of hashicorp/raft.
    """
    if progress.unanswered_heartbeats >= node.settings.max_unanswered_heartbeats:
        return
    progress.unanswered_heartbeats += 1
    prev = progress.next - 1 if progress.state is ProgressState.REPLICATE else progress.match
    _send(node, progress, prev if prev >= node.log.first_index - 1 else 0, (), -1)


def _send(node: Node, progress: Progress, prev: int, entries: tuple[LogEntry, ...], size: int) -> None:
    # A follower of hashicorp/raft commits up to its own last entry, even where its log may differ from ours. So we never send a commit
    # index beyond the entries that this request compares.
    commit = min(node.commit, prev + len(entries))
    notes = None
    if node.now >= progress.tell_at:
        notes = doubt.notes(node, progress)
        if not progress.doubt:
            progress.tell_at = node.now + node.settings.heartbeat_timeout
    request = AppendRequest(
        node.header, node.term, prev, node.log.term(prev), commit, entries, notes, bool(entries) and progress.room == FULL
    )
    token = AppendToken(progress.session, progress.epoch, node.term, prev, len(entries), size, node.now, node.reads.round)
    node.before.append(Send(progress.id, progress.address, request, token))
    progress.last_sent, progress.round_sent = node.now, node.reads.round
    progress.awaited = min(progress.awaited, node.now)
    progress.commit_sent = max(progress.commit_sent, commit)


def _heartbeat_at(node: Node, progress: Progress) -> float:
    """Return when the follower needs a heartbeat, if it gets no other request first."""
    if not _lacks_commit(node, progress) or progress.unanswered_heartbeats >= node.settings.max_unanswered_heartbeats:
        return progress.last_sent + node.settings.heartbeat_interval
    if progress.inflight:
        return progress.last_sent + node.settings.commit_timeout
    return node.committed_at + node.commit_pause


def _lacks_commit(node: Node, progress: Progress) -> bool:
    return progress.state is ProgressState.REPLICATE and progress.commit_sent < min(node.commit, progress.next - 1)


# -- answers -----------------------------------------------------------------------------------------------------------------------------


def on_append_response(node: Node, progress: Progress, token: AppendToken, message: Response | RpcError | None) -> None:
    """Handle an AppendEntries answer of this session and term (Raft paper, 5.3)."""
    current = token.epoch == progress.epoch
    if token.size < 0:
        progress.unanswered_heartbeats -= 1
    elif current:
        progress.inflight -= 1
        progress.inflight_bytes -= token.size
    if isinstance(message, AppendResponse):
        if message.term > node.term:
            node.become_follower(message.term, None, f"{progress.id} is in a later term")
            return
        if message.doubt != progress.doubt:
            on_doubt_changed(node, progress, message.doubt)
        progress.has_room(message.room, node.now)
        progress.spent = message.spent
        progress.contact = node.now
        progress.awaited = node.now if progress.inflight or progress.unanswered_heartbeats else math.inf
        if not message.doubt:  # The answer of a follower in doubt counts towards no quorum.
            progress.answered = max(progress.answered, token.sent_at)
            progress.round = max(progress.round, token.round)
            progress.heard = node.now
        if progress.state is ProgressState.SNAPSHOT:
            progress.reaches = message.last_index
        if message.success:
            # The token tells how far the logs match now. The `last_index` of hashicorp/raft dates from before the request.
            _accepted(node, progress, token.prev + token.length)
        elif current:
            _backtrack(node, progress, token, message)
    else:
        node.counters["append_requests_failed"] += 1
        if isinstance(message, RpcError) and isinstance(message.body, AppendResponse):
            progress.has_room(message.body.room, node.now)
        if current and token.size >= 0:
            progress.probe(token.prev + 1)
            progress.back_off(node.now)
            if progress.room == FULL:
                progress.retry_at = node.now + node.settings.heartbeat_timeout
    node.pump_wanted = True


def on_doubt_changed(node: Node, progress: Progress, token: int) -> None:
    """Handle the start or end of a follower's doubt. `token` is 0 at the end.

    A follower in doubt may lack entries that it acknowledged. To catch up, it must store the no-op that we append here. The other voters
    must commit that no-op without its help: see "A node that forgot" in docs/internals/architecture.md. The follower changes its token each time it
    loses entries, because an earlier no-op then proves nothing.
    """
    progress.doubt = token
    if not token:
        advance_commit(node)
        return
    progress.tell_at = NEVER
    if progress.proof[0] != token:
        progress.proof = (token, append(node, NOOP, None, None))
        node.counters["followers_in_doubt"] += 1


def _accepted(node: Node, progress: Progress, match: int) -> None:
    if progress.state is ProgressState.SNAPSHOT or not progress.advanced(match):
        return
    advance_commit(node)
    if node.transferring is not None:
        try_transfer(node, node.transferring)
    if progress.removal_index and progress.match >= progress.removal_index:
        _forget_removed(node)


def _backtrack(node: Node, progress: Progress, token: AppendToken, message: AppendResponse) -> None:
    """Choose the next index to probe after a mismatch. It is always above `match`."""
    prev, log = token.prev, node.log
    if prev <= progress.match:
        node.counters["mismatch_below_match"] += 1
        progress.back_off(node.now)
    if not message.no_retry_backoff:
        progress.back_off(node.now)
    if message.last_index < prev:
        following = message.last_index + 1
    elif message.conflict is not None:
        following = _after_conflict(node, prev, *message.conflict)
    else:
        # hashicorp/raft sends only its last index. So we double the step, but skip at most one term's entries (Raft paper, end of 5.3).
        following = max(log.first_of_term(prev), prev + 1 - progress.step) if prev else 1
        progress.step *= 2
    progress.probe(min(following, prev) if prev else 1)


def _after_conflict(node: Node, prev: int, term: int, first: int) -> int:
    """Return the next index to probe, using the follower's hint about the conflict.

    The follower's entry at `prev` is of `term`, which begins at index `first` in its log. If our log also has entries of that term, the
    logs match up to the last of these.
    """
    if not 0 < first <= prev:
        return prev
    ours = node.log.last_not_above(prev, term)
    if ours >= first and node.log.term(ours) == term:
        return ours + 1
    return min(ours + 1, first)


def advance_commit(node: Node) -> None:
    """Commit the highest index that a quorum has on disk (Raft paper, 5.3).

    The entry at that index must be of the current term (5.4.2).
    """
    index = of_quorum(node, node.log.stored_index, _counted_match, 0)
    # A quorum of copies does not make an entry of an earlier term safe (Raft paper, figure 8). Suppose that we lead in term 4, copy an
    # entry of term 2 to a quorum, acknowledge it, and crash. A server whose last entry is of term 3 can still win the election, and it
    # overwrites that entry. Once a quorum has an entry of our own term, no server without that entry can win. So we count only those,
    # and they commit all earlier entries.
    if index > node.commit and node.log.term(index) == node.term:
        node.set_commit(index)
        node.pump_wanted = True
        if not node.is_voter and node.configurations.index <= index:
            pump(node)
            node.become_follower(node.term, None, "this server was removed from the voters")


def _counted_match(progress: Progress) -> int:
    # A follower in doubt may have forgotten its term and its vote. Suppose that it helps to elect a new leader, loses its disk, and
    # then accepts entries from us, the deposed leader. With its copy we could reach a quorum, and acknowledge entries that the new
    # leader overwrites. So its copy counts only after the doubt has ended. Before its first answer in a session, `doubt` is -1, so it
    # does not count then either.
    return 0 if progress.doubt else progress.match


def of_quorum[Reached: (int, float)](node: Node, own: Reached, reached: Callable[[Progress], Reached], least: Reached) -> Reached:
    """Return the highest value that a quorum of the voters has reached.

    Args:
        own: The value of this server.
        reached: Returns the value of one follower.
        least: The value of a voter that this leader does not track. Also the result if there are too few voters.
    """
    followers, me, voters = node.followers, node.me.id, node.configurations.voters
    values = [own if voter == me else reached(followers[voter]) if voter in followers else least for voter in voters]
    values.sort(reverse=True)
    return values[node.quorum - 1] if len(values) >= node.quorum else least


# -- snapshots ---------------------------------------------------------------------------------------------------------------------------


def _send_snapshot(node: Node, progress: Progress) -> None:
    """Send a snapshot to a follower (Raft paper, 7)."""
    progress.state = ProgressState.SNAPSHOT
    progress.reaches = 0
    progress.snapshot_under_way, progress.snapshot_began = True, node.now
    node.snapshots.append(SendSnapshot(progress.id, progress.address, SnapshotToken(progress.session, node.term)))
    node.counters["followers_behind_the_log"] += 1


def _retry_snapshot(node: Node, progress: Progress) -> None:
    """Send the snapshot again, unless the follower's log now reaches ours.

    In that case the follower installed the snapshot, and only its answer was lost.
    """
    if progress.reaches >= node.log.first_index - 1:
        progress.probe(node.log.first_index)
        node.pump_wanted = True
    else:
        _send_snapshot(node, progress)


def on_snapshot_sent(node: Node, progress: Progress, index: int, message: Response | RpcError | None) -> None:
    """Handle the outcome of a snapshot up to `index`.

    The delay before each retry grows, because the follower may never succeed.
    """
    progress.snapshot_under_way = False
    if isinstance(message, SnapshotResponse) and message.term > node.term:
        node.become_follower(message.term, None, f"{progress.id} is in a later term")
    elif isinstance(message, SnapshotResponse) and message.success:
        node.counters["snapshots_sent"] += 1
        progress.snapshot_installed(index, node.now)
        node.pump_wanted = True
    else:
        node.counters["snapshots_failed"] += 1
        if progress.state is ProgressState.SNAPSHOT:
            progress.back_off_snapshot(node.now)


# -- the leader's own lease --------------------------------------------------------------------------------------------------------------


def lease_end(node: Node) -> float:
    """Return when this leader steps down if no further answer arrives."""
    return counts_until(node, of_quorum(node, node.now, lambda progress: progress.heard, NEVER))


def counts_until(node: Node, heard: float) -> float:
    """Return when a peer is silent, if its last answer arrived at `heard`.

    The time runs from the arrival of the answer, not from the sending of the request, because a follower with a slow disk answers late.
    While this server waited for its own disk, it could not read any answers. So the time starts again after such a wait, but only once.
    """
    lease = node.settings.lease_timeout
    began, ended = node.standstill
    return ended + lease if began - lease < heard < ended else heard + lease


def answers(node: Node, progress: Progress, now: float) -> bool:
    """Return whether a follower is connected and has not stopped answering."""
    return progress.connected and now <= counts_until(node, progress.contact)


def _keeps_lease(node: Node) -> bool:
    """Step down if no quorum answers (Raft thesis, 6.2) or if our disk is stuck.

    Returns:
        Whether this server still leads.
    """
    if node.now >= lease_end(node):
        node.become_follower(node.term, None, "no quorum answered within the lease")
        return False
    if node.disk_is_stuck():
        node.become_follower(node.term, None, "the disk does not answer")
        return False
    return True


# -- reads (ReadIndex, Raft thesis, 6.4) -------------------------------------------------------------------------------------------------
#
# A read needs the commit index, and a proof that no other leader was elected before the read arrived. There are two kinds of proof:
#
# - A round of requests. Each round has a number, which the tokens of all later AppendEntries requests contain. When a quorum has answered
#   such requests, the reads that arrived before the round are confirmed. Reads that arrive during a round wait for the next one, so only
#   one round runs at a time.
# - The lease. A quorum answered a request that we sent less than `Settings.read_lease` ago. Each of those servers votes for no other
#   server for at least `Settings.voters_hold` (`Node.is_bound`). This requires that the clocks of two servers differ in speed by less than
#   CLOCK_MARGIN. Votes after a leadership transfer ignore leases, and the offer to take over may arrive late. So a leader that has made
#   such an offer no longer uses its lease.
#
# The only voter needs neither proof again while its log ends at a confirmed index. No other server can commit or be elected before this
# one appends an entry, since each change of the voters is an entry too.


def ask_read(node: Node, context: object, lease: bool) -> None:
    """Confirm a read by the lease if allowed and valid, or queue it for a round."""
    if lease and serves(node) and lease_holds(node):
        node.counters["reads_by_lease"] += 1
        node.reads.confirmed.append(ReadConfirmed(context, node.commit, by_lease=True))
    else:
        node.reads.waiting.append(context)


def advance_reads(node: Node) -> None:
    """End the round if a quorum has answered, and begin the next if reads wait."""
    reads = node.reads
    while True:
        if reads.asked:
            if quorum_round(node) < reads.round:
                return
            node.counters["reads_by_round"] += len(reads.asked)
            reads.confirmed += [ReadConfirmed(context, reads.index, by_lease=False) for context in reads.asked]
            reads.asked = []
        if not reads.waiting or not serves(node):
            return
        node.counters["read_rounds"] += 1
        reads.round += 1
        reads.index = node.commit
        reads.asked, reads.waiting = reads.waiting, []


def send_read_round(node: Node) -> None:
    """Send a heartbeat to each follower that has had no request in this round."""
    for progress in node.followers.values():
        if progress.connected and progress.round_sent < node.reads.round:
            _send_heartbeat(node, progress)


def log_ends_at(node: Node, term: int, index: int) -> bool:
    """Return whether this server still leads in `term`, with no entry after `index`."""
    # Other threads call this. They read the term last, which proves that the other two values belong to that term.
    return node.log.last_index == index and node.role is RaftRole.LEADER and node.term == term


def quorum_round(node: Node) -> int:
    return of_quorum(node, node.reads.round, lambda progress: progress.round, 0)


def lease_holds(node: Node) -> bool:
    return node.now < lease_until(node)


def lease_until(node: Node) -> float:
    """Return the time before which no other server can be elected, or `NEVER`."""
    if node.role is not RaftRole.LEADER or node.reads.lease_void:
        return NEVER
    return of_quorum(node, node.now, lambda progress: progress.answered, NEVER) + node.settings.read_lease


def serves(node: Node) -> bool:
    """Return whether this server leads and has committed an entry of this leadership.

    It then knows all entries that earlier leaders acknowledged.
    """
    return node.role is RaftRole.LEADER and node.commit >= node.first_of_leadership


# -- leadership transfer -----------------------------------------------------------------------------------------------------------------


def begin_transfer(node: Node, target: str | None) -> None:
    """Hand leadership to `target`, or to the best prepared voter (Raft thesis, 3.10).

    Raises:
        UnknownServer: `target` is not one of the other voters, or there are none.
    """
    voters = [node.followers[server.id] for server in node.other_voters() if target in (None, server.id)]
    if not voters:
        raise UnknownServer(target or "", "voter other than this server")
    _hand_over(node, max(voters, key=lambda progress: (progress.connected, not progress.in_doubt, -progress.room, progress.match)))


def _hand_over(node: Node, heir: Progress) -> None:
    node.transferring = Transfer(heir.id, node.now + node.settings.election_timeout)
    try_transfer(node, node.transferring)


def try_transfer(node: Node, transfer: Transfer) -> None:
    """Ask the target to campaign once it has the whole log, and that is committed.

    This way a transfer leaves no publish with an unknown outcome.
    """
    progress = node.followers.get(transfer.target)
    if progress is None or progress.removal_index:
        _fail_transfer(node, transfer, "it left the configuration")
    elif progress.in_doubt:
        _fail_transfer(node, transfer, "it has lost entries and has not caught up yet")
    elif not transfer.sent and progress.connected and progress.match == node.log.last_index == node.commit:
        transfer.sent = node.reads.lease_void = True
        token = TransferToken(progress.session, node.term)
        node.before.append(Send(transfer.target, progress.address, TimeoutNowRequest(node.header, node.term), token))


def on_transfer_response(node: Node, message: Response | RpcError | None) -> None:
    if node.transferring is not None and (message is None or isinstance(message, RpcError)):
        _fail_transfer(node, node.transferring, message.error if message else "it did not answer")


def _fail_transfer(node: Node, transfer: Transfer, reason: str) -> None:
    node.transferring = None
    node.events.append(TransferFailed(transfer.target, reason))


def hand_over_for_room(node: Node) -> None:
    """Hand leadership to a voter with enough disk space, if there is one."""
    heirs = [
        progress
        for server in node.other_voters()
        if (progress := node.followers.get(server.id)) is not None
        and answers(node, progress, node.now)
        and not progress.room
        and not progress.in_doubt
        and progress.state is ProgressState.REPLICATE
    ]
    if heirs:
        node.hand_over_at = node.now + HAND_OVER_PAUSE
        node.counters["handed_over_for_room"] += 1
        _hand_over(node, max(heirs, key=lambda progress: progress.match))

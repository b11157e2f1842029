"""The state of one Raft server, with a leader's `Progress` for each follower.

All state is in one mutable object, like the table in figure 2 of the Raft paper. The functions in `election`, `leader` and `follower`
change it. They add the messages to send and the events to report to its output fields, which `RaftCore.ready` collects. The role changes
only in `become_follower`, `leader.become_leader` and at the start of an election.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, deque
from random import Random
from typing import Final, NamedTuple

import attrs

from coterie.actors.raft.log import Configurations, Doubt, HardState, LogCache, RaftLog, SnapshotMark
from coterie.actors.raft.ready import (
    ConfigurationChanged,
    ElectionEnded,
    Event,
    LeaderKnown,
    LostLeadership,
    ReadConfirmed,
    Send,
    SendSnapshot,
)
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import FULL, Configuration, Header, Response, RpcError, Server

INITIAL_BACKOFF: Final = 0.01  # The four backoff constants are in seconds.
MAX_BACKOFF: Final = 1.0
INITIAL_SNAPSHOT_BACKOFF: Final = 0.5
MAX_SNAPSHOT_BACKOFF: Final = 30.0
SNAPSHOT_SHARE: Final = 10  # A follower with a full disk gets no new snapshot for this many times as long as the last one took.


class RaftRole(enum.Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class ProgressState(enum.Enum):
    PROBE = "probe"  # The leader searches for the last common entry, with one request at a time.
    REPLICATE = "replicate"  # The logs match, so the leader sends many requests without waiting for answers.
    SNAPSHOT = "snapshot"  # The follower needs a snapshot. Until it has one, the leader sends only heartbeats.


class Progress:
    """The leader's record of one follower.

    It belongs to a *session*, which is one connection during one leadership and one membership of the follower. The token of each request
    has the number of the session, and the core drops answers from other sessions. So a late answer can never change `match` (etcd-io/raft
    issue 349).

    Attributes:
        match: The highest index that is known to be on the follower's disk. Always less than `next`.
        next: The first index that we have not sent.
    """

    def __init__(self, peer: str, address: str, session: int, connected: bool, next_index: int, now: float) -> None:
        self.id, self.address = peer, address
        self.contact = now  # The latest answer arrived at this time. Before the first answer, it is the time when this progress began.
        # At this time, we sent the latest request that the follower answered without doubt. Leases rely on it.
        self.answered = float("-inf")
        # We have waited for the follower's next answer since this time. It is infinite while the follower is connected and owes none.
        self.awaited = now
        self.heard = now  # The latest answer without doubt arrived at this time.
        self.room = 0  # This is the follower's disk space according to its latest answer: 0 (enough), LOW or FULL.
        self.spent = False  # This is true if the follower has less than half of its disk reserve left.
        self.full_since = math.inf  # The follower has reported FULL since this time.
        self.proof = (0, 0)  # In this (token, index) pair, the doubt with the token can end when the entry at the index is committed.
        # The entry at this index removed the follower from the configuration. It is 0 while the follower is a member.
        self.removal_index = 0
        self.removal_deadline = 0.0
        self.snapshot_backoff = INITIAL_SNAPSHOT_BACKOFF
        self.begin(session, connected, next_index, now)

    def begin(self, session: int, connected: bool, next_index: int, now: float) -> None:
        """Start a new session, which assumes nothing from earlier ones."""
        self.session = session
        self.connected = connected
        self.state = ProgressState.PROBE
        self.doubt = -1  # This is the token of the follower's doubt. It is 0 without a doubt, and -1 before the follower's first answer.
        self.tell_at = float("-inf")  # The first request after this time carries notes.
        self.match = 0
        self.next = next_index
        self.epoch = 0
        self.inflight = 0
        self.inflight_bytes = 0
        self.unanswered_heartbeats = 0
        self.commit_sent = 0
        self.last_sent = float("-inf")
        # `round` is the latest round of reads that the follower answered, and `round_sent` the latest that we sent.
        self.round = self.round_sent = 0
        self.step = 1
        self.optimistic = True
        self.retry_at = now
        self.backoff = INITIAL_BACKOFF
        self.snapshot_under_way = False
        self.snapshot_began = now
        self.reaches = 0  # In the state SNAPSHOT, this is the last index of the follower's log, according to its latest answer.

    @property
    def in_doubt(self) -> bool:
        return self.doubt > 0

    def probe(self, next_index: int) -> None:
        """Return to one request at a time.

        The answers to earlier requests can still increase `match`, but do not change `next`.
        """
        self.state = ProgressState.PROBE
        self.next = max(next_index, self.match + 1)
        self.epoch += 1
        self.inflight = 0
        self.inflight_bytes = 0
        self.commit_sent = 0
        self.optimistic = False

    def advanced(self, match: int) -> bool:
        """Record that the follower has stored up to `match`. Returns True if that is new.

        A probe succeeds when `match` reaches the index before `next`. The answer to a heartbeat may confirm only what we already knew. In
        that case the probe continues.
        """
        news = match > self.match
        if news:
            self.match = match
            if self.state is not ProgressState.PROBE:
                self.next = max(self.next, match + 1)
        if self.state is ProgressState.PROBE and self.match >= self.next - 1:
            self.state = ProgressState.REPLICATE
            self.next = self.match + 1
            self.step = 1
        self.backoff = INITIAL_BACKOFF
        return news

    def has_room(self, room: int, now: float) -> None:
        """Record the disk space that the follower reports.

        If its disk is no longer full, it can get a snapshot at once.
        """
        if room == FULL:
            self.full_since = min(self.full_since, now)
        elif self.room == FULL:
            self.full_since, self.retry_at = math.inf, min(self.retry_at, now)
        self.room = room

    def back_off(self, now: float) -> None:
        self.retry_at = now + self.backoff
        self.backoff = min(self.backoff * 2, MAX_BACKOFF)

    def snapshot_installed(self, index: int, now: float) -> None:
        """Record that the follower installed a snapshot up to `index`, and probe again."""
        self.full_since = max(self.full_since, now)
        self.snapshot_backoff = INITIAL_SNAPSHOT_BACKOFF
        self.match = max(self.match, index)
        self.probe(self.match + 1)

    def back_off_snapshot(self, now: float) -> None:
        """Set the time of the next snapshot attempt.

        While the follower's disk is full, snapshots take only a small share of the time.
        """
        took = now - self.snapshot_began if self.room == FULL else 0.0
        self.retry_at = now + max(self.snapshot_backoff, SNAPSHOT_SHARE * took)
        self.snapshot_backoff = min(self.snapshot_backoff * 2, MAX_SNAPSHOT_BACKOFF)

    def waits_to_retry(self) -> bool:
        """Return whether the next probe or snapshot is due, now or at `retry_at`."""
        if self.state is ProgressState.PROBE:
            return self.connected and not self.inflight
        return self.connected and self.state is ProgressState.SNAPSHOT and not self.snapshot_under_way


@attrs.define
class Transfer:
    """A leadership transfer to `target` (Raft thesis, 3.10)."""

    target: str
    deadline: float
    sent: bool = False


class PendingReads:
    """The linearizable reads that wait for an index (see "reads" in `leader`)."""

    def __init__(self) -> None:
        self.round = 0  # This is the number of the latest round.
        self.index = 0  # The reads in `asked` will get this index.
        self.asked: list[object] = []  # The latest round will confirm the reads with these contexts.
        self.waiting: list[object] = []  # The reads with these contexts wait for the next round.
        self.confirmed: list[ReadConfirmed] = []
        self.unconfirmed: list[object] = []
        # This is true once this leader has offered its leadership to another server. It then has no lease until it steps down.
        self.lease_void = False

    def lose(self) -> None:
        """Fail all reads, since this server no longer leads."""
        self.unconfirmed += self.asked
        self.unconfirmed += self.waiting
        self.asked, self.waiting, self.lease_void = [], [], False


class Storing(NamedTuple):
    """A Ready that the caller must store, and the end of the log after that."""

    last_index: int
    last_term: int
    generation: int
    hard_state: HardState | None
    since: float


class Node:
    """The whole state of a Raft server. `now` is the time of the latest call."""

    def __init__(
        self,
        me: Server,
        settings: Settings,
        log: RaftLog,
        now: float,
        random: Random,
        doubt: Doubt | None = None,
    ) -> None:
        hard_state = log.hard_state()
        self.me, self.settings, self.now, self.random = me, settings, now, random
        self.header = Header(me.id, me.address)
        self.log = LogCache(log, settings.cache_bytes)
        self.configurations = Configurations(log.configuration(), log.configuration_before)
        self.counters: Counter[str] = Counter()

        self.role = RaftRole.FOLLOWER
        self.term, self.voted_for = hard_state.term, hard_state.voted_for
        self.hard_state_changed = False
        self.commit = 0
        self.committed_at = now  # `commit` last advanced at this time.
        self.commit_pause = settings.commit_pause  # The pause is longer during a stream of proposals.
        self.storing: deque[Storing] = deque()
        # This holds the start and end of the latest period in which the caller waited for its disk and read no messages.
        self.standstill = (float("-inf"), float("-inf"))

        # The next fields track doubts, which the module `doubt` explains.
        self.doubt = doubt
        self.doubt_stored = doubt is None
        self.doubt_token = self.settled_at = 0
        self.heeded_term = 0  # This is the latest term whose leader sent notes, and so supports doubts.
        self.seen = dict(log.seen())  # This maps each server to the highest position (term, index) at which we have seen it.
        self.store_seen_at = now  # The first write after this time includes `seen`.
        self.refused_in_doubt: set[str] = set()  # These voters refused a vote because they are in doubt.

        # The next fields track disk space.
        self.room = 0  # This is the level of our own disk: 0 (enough), LOW or FULL.
        self.spent = False  # This is true if less than half of our reserve is left.
        self.full_at = 1 << 62  # A follower refuses entries once its log has received this many bytes in total.
        self.overflow = 0  # This many bytes after `full_at`, a follower also refuses entries that the quorum needs.
        self.hand_over_at = now  # This is the earliest time to hand leadership to a server with more space.

        # The next fields describe the leader, as a follower knows it.
        self.leader: Server | None = None
        self.leader_term = 0
        self.leader_end = 0  # The leader's log reaches at least this index, according to its latest request.
        # This is `leader_end` of the first leader after our start. All later entries were appended after our start.
        self.first_leader_end = 0
        self.leader_end_when_heard = 0  # This is `leader_end` from when we first heard the current leader in its term, or 0 before that.
        self.leader_commit = 0  # This is the highest commit index that a leader has sent. Our log may end before it.
        self.last_contact = now  # We last heard a leader or granted a vote at this time.
        self.leader_seen = now  # We last heard a leader, or were the leader, at this time.
        self.leader_lost = (0, "")  # This holds the term of the last leadership whose end this server saw, and why it ended.
        self.leader_disconnected_at: float | None = None
        # An earlier process of this server may have answered a leader just before it ended, at a time that we don't know (see `is_bound`).
        has_lived = hard_state.term > 0 or log.last_index > 0
        self.bound_until = now + settings.voters_hold if has_lived else float("-inf")

        # The next fields track elections.
        self.election_deadline = now
        self.may_lead = True  # If this is false, this server refuses transfers, and campaigns only if no other server wins.
        # At these times, this server won the first and the latest pre-vote in a row without campaigning.
        self.vacancy = (float("-inf"), float("-inf"))
        self.votes: dict[str, bool] = {}
        self.transferring_to_me = False
        self.pre_vote_asked: dict[str, float] = {}  # This maps each voter to the time when we last asked it.
        # This counts how many times in a row each voter closed the connection instead of answering.
        self.pre_vote_hang_ups: Counter[str] = Counter()
        # This maps each voter that proved to be a Raft server to the number of the connection on which it did.
        self.proven: dict[str, int] = {}
        # If this server elects itself, this holds its term and last index at the start. This process then follows no other server in that
        # term.
        self.alone_since = (hard_state.term, log.last_index) if self.decides_alone else None

        # The next fields track connections.
        self.links: dict[str, int] = {}  # This maps each peer to the number of its connection.
        self.connected_at: dict[str, float] = {}
        self.last_number = 0  # This is the latest number given to a connection or session.

        # The next fields hold the state of a leader.
        self.followers: dict[str, Progress] = {}  # Removed servers stay here until they know of their removal.
        self.first_of_leadership = 0  # This leadership began with the no-op at this index.
        self.pump_wanted = False
        self.transferring: Transfer | None = None
        self.reads = PendingReads()
        self.contexts: list[object | None] = []  # These are the contexts of the entries from index `contexts_from` on.
        self.contexts_from = 0

        # The next fields hold the output, which `RaftCore.ready` collects.
        self.before: list[Send] = []
        self.after: list[Send] = []
        self.replies: list[tuple[object, Response | RpcError]] = []
        self.abandoned: list[object] = []
        self.events: list[Event] = []
        self.mark: SnapshotMark | None = None
        self.snapshots: list[SendSnapshot] = []
        self.reset_election_timer()

    def has_output(self) -> bool:
        return bool(
            self.before
            or self.replies
            or self.log.has_unsaved
            or self.hard_state_changed
            or self.after
            or self.events
            or self.abandoned
            or self.mark is not None
            or self.snapshots
            or self.reads.confirmed
            or self.reads.unconfirmed
        )

    # -- questions ---------------------------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        return self.configurations.latest

    @property
    def is_voter(self) -> bool:
        return self.me.id in self.configurations.voting

    @property
    def may_campaign(self) -> bool:
        """Whether this server is a voter, or was one until a possibly uncommitted entry.

        Until that entry is committed, other voters may need this server's vote. But this server votes for nobody whose log lacks the entry,
        so it may be the only one that can win the election (Raft thesis, 4.2.2).
        """
        return self.configurations.has_voter(self.me.id)

    @property
    def quorum(self) -> int:
        return self.configurations.quorum

    @property
    def decides_alone(self) -> bool:
        """Whether this server alone is a quorum, and can be sure of that.

        When a server that lost its log is added again, it first receives the beginning of the log. The configuration there may list it as
        the only voter. If it elected itself then, it would commit a second history. The term shows the difference. A server that decides
        alone has voted for itself in its current term, or has an entry of that term. A server that is catching up has the later term of its
        leader, and only older entries.
        """
        if not self.is_voter or self.quorum > 1 or self.doubt is not None:
            return False
        return self.voted_for == self.me.id or self.log.last_term == self.term

    @property
    def is_outgrown(self) -> bool:
        """Whether this server elected itself, but is a voter in a larger cluster.

        Its log and the log of that cluster may have different entries with the same index and term. So it must follow no leader until its
        log is removed. A server whose log was emptied or damaged may also be the only voter in its configuration. But such a server has not
        voted for itself since its doubt began, and must catch up.
        """
        if self.doubt is None or self.voted_for != self.me.id or self.term <= self.doubt.term:
            return False
        return self.quorum == 1 and self.is_voter

    def other_voters(self) -> list[Server]:
        return [server for server in self.configuration.voters() if server.id != self.me.id]

    def server_of(self, header: Header) -> Server:
        """Return the server that sent a message.

        hashicorp/raft before 1.5 sends no id, so we find such a server by its address.
        """
        known = self.configuration.get(header.id)
        if known is None and not header.id:
            known = next((server for server in self.configuration.servers if server.address == header.address), None)
        return Server(known.id, header.address or known.address, known.suffrage) if known else Server(header.id, header.address)

    def leader_is_alive(self) -> bool:
        """Return whether we heard a leader within the *shortest* election timeout.

        If so, no other server gets our vote (Raft thesis, 4.2.3).
        """
        if self.role is RaftRole.LEADER:
            return True
        if self.leader is None:
            return False
        if self.leader_disconnected_at is not None and self.last_contact <= self.leader_disconnected_at:
            return self.now - self.leader_disconnected_at < self.settings.disconnect_grace
        return self.now - self.last_contact < self.settings.heartbeat_timeout

    def is_bound(self) -> bool:
        """Return whether a leader's lease may still rely on an answer from this server.

        If so, this server votes for no other, unless the leader hands over. This also applies after this server hears of a later term, and
        for `voters_hold` after each start of a server that has Raft state.
        """
        return self.now < self.bound_until

    def disk_is_stuck(self) -> bool:
        return bool(self.storing) and self.now - self.storing[0].since >= self.settings.store_timeout

    # -- changes -----------------------------------------------------------------------------------------------------------------

    def remember(self, server: str, position: tuple[int, int]) -> None:
        """Record the highest position (term, index) at which `server` was seen."""
        if position[1] and position > self.seen.get(server, (0, 0)):
            self.seen[server] = position

    def next_number(self) -> int:
        self.last_number += 1
        return self.last_number

    def spread(self, timeout: float) -> float:
        """Return a random time in [timeout, 2 * timeout).

        This makes split votes rare (Raft paper, 5.2).
        """
        return timeout * (1.0 + self.random.random())

    def reset_election_timer(self) -> None:
        self.last_contact = self.now
        self.leader_disconnected_at = None
        self.election_deadline = self.now + self.spread(self.settings.heartbeat_timeout)

    def set_term(self, term: int) -> None:
        if term > self.term:
            self.term, self.voted_for = term, ""
            self.hard_state_changed = True
            self.leader_end_when_heard = 0

    def vote_for(self, server_id: str) -> None:
        self.voted_for = server_id
        self.hard_state_changed = True

    def set_leader(self, leader: Server | None) -> None:
        if leader != self.leader or (leader is not None and self.leader_term != self.term):
            self.leader, self.leader_term = leader, self.term
            self.events.append(LeaderKnown(self.term, leader))

    def lost_leader(self, reason: str) -> None:
        """Record why the current leader, if there is one, no longer leads."""
        if self.leader is not None:
            self.leader_lost = (self.leader_term, f"{self.leader.id} {reason}")

    def become_follower(self, term: int, leader: Server | None, reason: str) -> None:
        """Enter `term` as a follower (Raft paper, figure 2, all servers).

        `term` must not be lower than the current term.
        """
        alone = self.decides_alone and leader is None
        if self.role is RaftRole.LEADER:
            self._lose_leadership(reason)
        elif self.role is not RaftRole.FOLLOWER:
            self.events.append(ElectionEnded(term, leader))
        self.set_term(term)
        if alone and self.voted_for != self.me.id:
            self.vote_for(self.me.id)  # No other vote counts, and this vote keeps `decides_alone` true in the new term.
        self.role = RaftRole.FOLLOWER
        self.votes.clear()
        self.transferring_to_me = False
        self.set_leader(leader)
        self.reset_election_timer()

    def _lose_leadership(self, reason: str) -> None:
        self.events.append(LostLeadership(self.term, reason))
        self.lost_leader(f"stepped down: {reason}")
        self.leader_seen = self.now
        for progress in self.followers.values():
            self.remember(progress.id, (self.term, progress.match))
        self.followers.clear()
        self.snapshots.clear()
        self.transferring = None
        self.reads.lose()
        self.abandon_contexts(self.commit)

    def abandon_contexts(self, committed: int) -> None:
        """Move the contexts of proposals after index `committed` to `Ready.abandoned`."""
        keep = max(0, committed - self.contexts_from + 1)
        self.abandoned += [context for context in self.contexts[keep:] if context is not None]
        del self.contexts[keep:]

    def set_commit(self, index: int) -> None:
        self.commit, self.committed_at = index, self.now
        self.configurations.committed(index)

    def configuration_changed(self) -> None:
        self.events.append(ConfigurationChanged(self.configurations.index, self.configuration))

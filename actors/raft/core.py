"""A Raft server as a pure state machine, after the design of etcd-io/raft.

Every call passes in a message and the time. `RaftCore.ready` returns all effects together, so that the caller can store them in batches.
`Node` holds the state, and the functions in `election`, `leader` and `follower` handle the messages. The rules on the wire are those of
hashicorp/raft.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import repeat
from random import Random
from typing import Final

import attrs

from coterie.actors.raft import doubt as doubts
from coterie.actors.raft import election, follower, leader
from coterie.actors.raft.configurations import AddVoter, Change, RemoveServer, changed
from coterie.actors.raft.log import Doubt, HardState, RaftLog, SnapshotMark, quorum
from coterie.actors.raft.node import Node, ProgressState, RaftRole, Storing
from coterie.actors.raft.ready import AppendToken, Ready, SnapshotToken, Token, VoteToken
from coterie.actors.raft.refusals import (
    ChangeInProgress,
    LogBehindState,
    NoEntryInTerm,
    NotCaughtUp,
    NotEmpty,
    NotLeading,
    TransferInProgress,
    UnknownServer,
)
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import (
    COMMAND,
    CONFIGURATION,
    FULL,
    AppendRequest,
    AppendResponse,
    Configuration,
    LogEntry,
    PreVoteRequest,
    Request,
    Response,
    RpcError,
    Server,
    SnapshotRequest,
    SnapshotResponse,
    TimeoutNowRequest,
    VoteRequest,
)

SUPPORTED_VERSIONS: Final = (2, 3)
UNSUPPORTED_VERSION: Final = "operation not supported with current protocol version"

_new_entry = tuple.__new__

STREAM_PAUSES: Final = 3  # Proposals count as a stream if they follow a commit within this many times `Settings.commit_pause`.


class RaftCore(Node):
    """One Raft server.

    Args:
        me: Id and advertised Raft address of this server.
        log: The stored log. The core only reads it.
        applied: Index of the last entry that the state machine has applied durably.
        now: Monotonic time in seconds, as in every method that takes it.
        random: The source of random numbers, for example for election timeouts.
        doubt: Describes which entries this server may have lost, as returned by `doubt.at_start`.

    Raises:
        LogBehindState: The log ends before `applied`.
    """

    def __init__(
        self,
        me: Server,
        settings: Settings,
        log: RaftLog,
        applied: int,
        now: float,
        random: Random,
        doubt: Doubt | None = None,
    ) -> None:
        if applied > log.last_index:
            raise LogBehindState(applied, log.last_index)
        super().__init__(me, settings, log, now, random, doubt)
        self.configurations.started(applied)
        self.set_commit(applied)
        self._applying = Applying(self, applied)
        if self.decides_alone:
            self.election_deadline = now

    # -- messages ----------------------------------------------------------------------------------------------------------------

    def request(self, handle: object, message: Request, now: float) -> bool:
        """Handle a request from another server.

        `Ready.replies` returns the answer with the same `handle`, in the order of the calls.

        Returns:
            True if the request announces a snapshot and the caller must receive its content. The caller must then call `installed` or
                `not_installed`.
        """
        self.now = now
        answer = self._answer(message)
        if answer is None:
            return True
        self.replies.append((handle, answer))
        return False

    def _answer(self, message: Request) -> Response | RpcError | None:
        if message.header.version not in SUPPORTED_VERSIONS:
            self.counters["unsupported_versions"] += 1
            return RpcError(UNSUPPORTED_VERSION)
        match message:
            case AppendRequest():
                answer = follower.on_append_request(self, message)
                if self.room and isinstance(answer, AppendResponse):
                    answer = attrs.evolve(answer, room=self.room, spent=self.spent)
                return answer if self.doubt is None else doubts.marked(self, answer)
            case VoteRequest():
                return election.on_vote_request(self, message)
            case PreVoteRequest():
                return election.on_pre_vote_request(self, message)
            case TimeoutNowRequest():
                return election.on_timeout_now(self, message)
            case SnapshotRequest():
                return follower.on_snapshot_request(self, message)

    def installed(self, handle: object, mark: SnapshotMark, now: float) -> None:
        """Report that the state machine has a snapshot on disk, or no longer needs it."""
        self.now = now
        if follower.install(self, mark):
            self._applying.reset(mark.index)
        self.replies.append((handle, SnapshotResponse(self.header, self.term, success=True)))

    def not_installed(self, handle: object, reason: str, now: float) -> None:
        self.now = now
        self.counters["snapshots_refused"] += 1
        self.replies.append((handle, RpcError(reason, SnapshotResponse(self.header, self.term, success=False))))

    def response(self, peer: str, token: Token, message: Response | RpcError | None, now: float) -> None:
        """Handle the answer to a request. `message` is None if there was no answer.

        Answers from an earlier session or term are dropped.
        """
        self.now = now
        message = self._from(peer, message)
        if isinstance(token, VoteToken):
            if self.links.get(peer) == token.link:
                election.on_vote_response(self, peer, token, message)
                return
        else:
            progress = self.followers.get(peer)
            # An answer says what the follower had when it answered. Suppose that it acknowledges entry 9, is removed, and joins again
            # with an empty disk. If its late answer counted now, we could commit entry 9 with a copy that is gone. So each connection,
            # membership and leadership has its own session, which starts with `match` at 0 and accepts only the answers to its own
            # requests.
            if progress is not None and progress.session == token.session and self.term == token.term:
                if isinstance(token, AppendToken):
                    leader.on_append_response(self, progress, token, message)
                else:
                    leader.on_transfer_response(self, message)
                return
        self.counters["late_answers"] += 1

    def snapshot_sent(self, peer: str, token: SnapshotToken, index: int, message: Response | RpcError | None, now: float) -> None:
        """Handle the answer to a snapshot up to `index`, as `response` does for requests."""
        self.now = now
        progress = self.followers.get(peer)
        if progress is None or (progress.session, self.term) != token:
            self.counters["late_answers"] += 1
        else:
            leader.on_snapshot_sent(self, progress, index, self._from(peer, message))

    def _from(self, peer: str, message: Response | RpcError | None) -> Response | RpcError | None:
        """Return `message`, or None if another server answered at the peer's address.

        Without this check, one server could count as two.
        """
        if message is not None and message.header.id not in ("", peer):
            self.counters["answers_of_others"] += 1
            return None
        return message

    def connected(self, peer: str, now: float) -> None:
        """Start a new session with a peer."""
        self.now = now
        self.links[peer] = self.next_number()
        self.connected_at[peer] = now
        progress = self.followers.get(peer)
        if progress is not None:
            self.remember(peer, (self.term, progress.match))
            progress.begin(self.next_number(), True, self.log.last_index + 1, now)
            self.pump_wanted = True
        voter = self.configuration.get(peer)
        if voter is not None and self.configuration.is_voter(peer) and self.role in (RaftRole.PRE_CANDIDATE, RaftRole.CANDIDATE):
            election.ask(self, voter)

    def disconnected(self, peer: str, now: float) -> None:
        """Handle a connection that broke or could not be made.

        When the leader's process dies, its connections break at once. A follower then starts an election sooner, unless the leader
        reconnects within `Settings.disconnect_grace`.
        """
        self.now = now
        self.links.pop(peer, None)
        progress = self.followers.get(peer)
        if progress is not None:
            progress.connected = False
            progress.awaited = min(progress.awaited, now)  # If the peer reconnects but hangs, its absence still counts.
        if self.role is RaftRole.FOLLOWER and self.leader is not None and self.leader.id == peer and self.leader_disconnected_at is None:
            self.leader_disconnected_at = now
            self.election_deadline = min(self.election_deadline, now + self.spread(self.settings.disconnect_grace))

    # -- requests of this node ---------------------------------------------------------------------------------------------------

    def propose(
        self,
        commands: Sequence[bytes],
        contexts: Sequence[object | None],
        now: float,
        appended_at: bytes = b"",
        extensions: Iterable[bytes | None] = repeat(None),
    ) -> int:
        """Append commands to the log.

        `Ready` returns each context with its committed entry, or in `abandoned`.

        Returns:
            The index of the first command.

        Raises:
            NotLeading, TransferInProgress: Nothing was appended.
        """
        self.now = now
        self._must_lead()
        if len(commands) != len(contexts):
            raise ValueError(f"{len(commands)} commands with {len(contexts)} contexts: give one context for each command")
        first = self.log.last_index + 1
        if not commands:
            return first
        # In a stream of proposals, the next one will carry the commit index, even if it takes a little longer.
        longer = STREAM_PAUSES * self.settings.commit_pause
        self.commit_pause = longer if now < self.committed_at + longer else self.settings.commit_pause
        indexes = range(first, first + len(commands))
        fields = zip(indexes, repeat(self.term), repeat(COMMAND), commands, extensions, repeat(appended_at))
        self.log.append([_new_entry(LogEntry, values) for values in fields])
        self.contexts += contexts
        self.pump_wanted = True
        return first

    def change(self, change: Change, context: object, now: float) -> int:
        """Propose a single-server change (Raft thesis, 4.1) and return its log index.

        Raises:
            Refusal: NotLeading, TransferInProgress, NoEntryInTerm, ChangeInProgress, NotCaughtUp, UnknownServer, AlreadyMember,
                AddressInUse or LastVoter.
        """
        self.now = now
        self._must_lead()
        # Quorums are sure to overlap only if their configurations differ by one voter. If A, B and C added D and E at once, A and B
        # could commit in the old configuration, while C, D and E elect a leader that lacks those entries. So a change waits until the
        # previous one is committed. An earlier leader may also have begun a change that our log lacks. Once we have committed an entry
        # of our own term, no server with that change can win an election.
        if self.commit < self.first_of_leadership:
            raise NoEntryInTerm(self.term)
        if self.configurations.index > self.commit:
            raise ChangeInProgress(self.configurations.index)
        progress = self.followers.get(change.id)
        if isinstance(change, AddVoter) and progress is not None and progress.doubt and not self.configuration.is_voter(change.id):
            raise NotCaughtUp(change.id)
        configuration = changed(self.configuration, change)
        if isinstance(change, RemoveServer):
            self._must_have_quorum(configuration.voters())
        return leader.append_configuration(self, configuration, context)

    def _must_have_quorum(self, voters: Sequence[Server]) -> None:
        """Raise NotCaughtUp if fewer than a quorum of `voters` can store entries now."""
        unfit = self.unfit(self.now)
        missing = [server.id for server in voters if server.id in unfit]
        if len(voters) - len(missing) < quorum(len(voters)):
            raise NotCaughtUp(missing[0])

    def _must_lead(self) -> None:
        if self.role is not RaftRole.LEADER:
            raise NotLeading(self.leader)
        if self.transferring is not None:
            raise TransferInProgress(self.transferring.target)

    def bootstrap(self, configuration: Configuration, now: float) -> None:
        """Start a new cluster with `configuration` as entry 1 of term 1.

        hashicorp/raft bootstraps in the same way.

        Raises:
            NotEmpty: This server already has Raft state.
            UnknownServer: This server is not a voter in `configuration`.
        """
        self.now = now
        if self.term or self.log.last_index:
            raise NotEmpty(self.term, self.log.last_index)
        if not configuration.is_voter(self.me.id):
            raise UnknownServer(self.me.id, "voter")
        self.doubt, self.doubt_stored = None, True
        self.set_term(1)
        self.log.append((LogEntry(1, 1, CONFIGURATION, encode_configuration(configuration)),))
        self.configurations.append(1, configuration)
        self.configuration_changed()
        self.election_deadline = now

    def agree_to_founding(self) -> None:
        """Let this server vote if it is empty.

        Call this if the data directory records that this node lets another node form a new cluster. The record proves that the disk was not
        emptied since then.
        """
        if not self.term and not self.log.last_index:
            self.doubt, self.doubt_stored = None, True

    def transfer(self, target: str | None, now: float) -> None:
        """Hand leadership to another voter (Raft thesis, 3.10).

        Proposals are refused until the transfer succeeds or fails. It fails after an election timeout, with the event TransferFailed.

        Args:
            target: The id of the voter. None picks the best prepared one.

        Raises:
            Refusal: NotLeading, TransferInProgress or UnknownServer.
        """
        self.now = now
        self._must_lead()
        leader.begin_transfer(self, target)

    def take_over(self, leader_id: str, now: float, reason: str = "was replaced") -> bool:
        """Campaign against the leader `leader_id`, although it is alive.

        Returns:
            False if this server does not campaign: see `election.take_over`.
        """
        self.now = now
        return election.take_over(self, leader_id, reason)

    def read_index(self, context: object, now: float, lease: bool = False) -> None:
        """Request the index to apply before a linearizable read (Raft thesis, 6.4).

        `Ready.confirmed` returns `context` with the index. If this server steps down first, `Ready.unconfirmed` returns `context`.

        Args:
            lease: Whether the leader's lease is enough to prove that this server still leads.

        Raises:
            NotLeading: This server does not lead.
        """
        self.now = max(self.now, now)
        if self.role is not RaftRole.LEADER:
            raise NotLeading(self.leader)
        leader.ask_read(self, context, lease)

    def watch_read_index(self, index: int) -> Callable[[], bool] | None:
        """Return a function that says whether a confirmed index serves new reads too.

        Any thread may call that function. Returns None unless this server is the only voter.
        """
        return partial(leader.log_ends_at, self, self.term, index) if self.decides_alone else None

    def set_room(self, room: int, spare: int, now: float, spent: bool = False, overflow: int = 0) -> None:
        """Report this server's free disk space. A leader that is short of it hands over.

        Args:
            room: 0 if there is enough space, LOW, or FULL.
            spare: How many more bytes of entries this server can store as a follower.
            spent: Less than half of the reserve is left.
            overflow: How many bytes it stores beyond those if the quorum needs it. They count from the moment when the disk became full.
        """
        total = self.log.total_bytes
        self.full_at = min(self.full_at, total) if room == FULL else total + spare
        self.room, self.spent, self.overflow, self.now = room, spent, overflow, now
        if room and self.role is RaftRole.LEADER and self.transferring is None and now >= self.hand_over_at:
            leader.hand_over_for_room(self)

    # -- time --------------------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Handle timeouts. Call this at `deadline()`. Calls at other times do no harm."""
        self.now = now
        if self.role is RaftRole.LEADER:
            leader.tick(self)
        elif now >= self.election_deadline:
            election.election_timeout(self)

    def announce_commit(self) -> None:
        """Send the commit index now, without waiting for new entries to carry it.

        Does nothing on a follower.
        """
        self.committed_at = float("-inf")
        self.pump_wanted = True

    def deadline(self) -> float:
        """Return when `tick` must be called next."""
        return leader.deadline(self) if self.role is RaftRole.LEADER else self.election_deadline

    def stood_still(self, since: float, now: float) -> None:
        """Report that the caller read no messages during a disk wait from `since` on."""
        self.standstill = (since, now)

    # -- output ------------------------------------------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return everything that the caller must do now, or None if there is nothing.

        Call this until it returns None, since committed entries come in chunks.
        """
        if self.role is RaftRole.LEADER:
            if self.reads.asked or self.reads.waiting:
                leader.advance_reads(self)
            if self.pump_wanted:
                leader.pump(self)
            if self.reads.asked:
                leader.send_read_round(self)
        if not (self.has_output() or self._applying.has_more()):
            return None
        truncate_from, entries = self.log.take_unsaved()
        hard_state = HardState(self.term, self.voted_for) if self.hard_state_changed else None
        doubt = None
        if hard_state is not None and not self.doubt_stored:
            doubt, self.doubt_stored = self.doubt, True
        ready = Ready(
            hard_state,
            truncate_from,
            entries,
            self.before,
            self.after,
            self.replies,
            self._applying.take(),
            self.abandoned,
            self.events,
            self.mark,
            self.snapshots,
            self.reads.confirmed,
            self.reads.unconfirmed,
            doubt,
        )
        if entries or hard_state is not None or truncate_from is not None or self.mark is not None:
            ready.must_store = True
            self.hard_state_changed = False
            if self.now >= self.store_seen_at and self.seen:
                self.store_seen_at = self.now + self.settings.store_seen_every
                ready.seen = dict(self.seen)
            self.storing.append(Storing(self.log.last_index, self.log.last_term, self.log.generation, hard_state, self.now))
        self.before, self.after, self.replies, self.abandoned, self.events = [], [], [], [], []
        self.mark, self.snapshots = None, []
        self.reads.confirmed, self.reads.unconfirmed = [], []
        return ready

    def stored(self, last_index: int, last_term: int) -> None:
        """Report that the next Ready with `must_store` is durable.

        Call this once for each such Ready, in order.

        Args:
            last_index, last_term: Index and term of the last entry that the log now has.

        Raises:
            ValueError: The log does not end where the Ready left it. The caller's log and the core then differ, and the server must stop.
        """
        if not self.storing:
            return
        expected = self.storing[0]
        if (last_index, last_term) != (expected.last_index, expected.last_term):
            raise ValueError(
                f"the log was stored up to index {last_index} of term {last_term}, but the next Ready to be stored "
                f"ends at index {expected.last_index} of term {expected.last_term}: report each Ready once, in order"
            )
        self.storing.popleft()
        self.log.stored(expected.last_index, expected.generation)
        if self.role is RaftRole.LEADER:
            leader.advance_commit(self)
            if self.transferring is not None:
                leader.try_transfer(self, self.transferring)
        elif self.role is RaftRole.CANDIDATE and expected.hard_state == HardState(self.term, self.me.id):
            election.own_vote_stored(self)

    def applied_to(self, index: int) -> None:
        """Report entries up to `index` as applied, so that `ready` can return more."""
        self._applying.applied_to(index)

    # -- views: these change nothing ---------------------------------------------------------------------------------------------

    @property
    def applied(self) -> int:
        return self._applying.applied

    @property
    def handed_out(self) -> int:
        """Index of the last committed entry that `ready` has returned.

        The caller must not compact later entries.
        """
        return self._applying.handed_out

    @property
    def last_index(self) -> int:
        return self.log.last_index

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the log has this entry, or begins right after it."""
        return self.log.matches(index, term)

    @property
    def configuration_index(self) -> int:
        return self.configurations.index

    @property
    def configuration_is_news(self) -> bool:
        """Whether the configuration in force was appended after this server started.

        An older configuration was already in the log of the first leader that this server heard.
        """
        return self.configurations.index > self.first_leader_end

    @property
    def serving(self) -> bool:
        """Whether this server leads and has committed an entry of this leadership.

        It then knows all entries that earlier leaders acknowledged.
        """
        return leader.serves(self)

    @property
    def catch_up_to(self) -> int:
        """Index up to which this server must apply entries to catch up, or 0 if unknown.

        The index covers all entries that were acknowledged before this server first heard the current leader.
        """
        if self.role is RaftRole.LEADER:
            return self.first_of_leadership if self.serving else 0
        return self.leader_end_when_heard

    @property
    def leads_alone_until(self) -> float:
        """Time before which no other server can be elected.

        Minus infinity if this server does not lead, or has offered its leadership to another server.
        """
        return leader.lease_until(self)

    @property
    def may_be_succeeded(self) -> bool:
        """Whether another server could be elected at any moment, so no lease is valid."""
        return self.role is not RaftRole.LEADER or self.reads.lease_void

    def pending(self) -> list[object]:
        """Return the contexts of the proposals that the state machine has not received.

        The caller fails them when the node stops.
        """
        return [context for context in self.contexts if context is not None]

    def reading(self) -> list[object]:
        """Return the contexts of unanswered reads, for the caller to fail when it stops."""
        return [*self.reads.asked, *self.reads.waiting]

    def doubtful(self) -> frozenset[str]:
        """Return the voters that this server knows to be in doubt.

        A leader learns this from the answers of its followers, and a candidate from refused votes.
        """
        if self.role is RaftRole.LEADER:
            known = {peer for peer, progress in self.followers.items() if progress.in_doubt}
        else:
            known = set() if self.leader is not None else set(self.refused_in_doubt)
        if self.doubt is not None:
            known.add(self.me.id)
        return frozenset(server.id for server in self.configuration.voters() if server.id in known)

    def waits_to_vote(self) -> str:
        """Return why this voter does not vote yet, or "" if it votes."""
        if self.doubt is None or not self.is_voter:
            return ""
        others = ", ".join(server.id for server in self.other_voters())
        return (
            "this node does not vote yet, because its data directory was empty, damaged or out of date when it started; it votes when it has caught up, "
            f"which needs a quorum of {others}; if too few of them still have their data, see coterie recover"
        )

    def short_of_room(self, now: float) -> frozenset[str]:
        """Return the voters that are short of disk space, if that blocks writes.

        It blocks writes if the other voters are too few for a quorum, or if this server's disk is full. Only a leader knows the disk space
        of other servers.
        """
        self.now = max(self.now, now)
        short, able, present = set(), 0, leader.present_voters(self)
        for server in self.configuration.voters():
            progress = self.followers.get(server.id)
            room = self.room if server.id == self.me.id else progress.room if progress is not None else 0
            if room:
                short.add(server.id)
            else:
                able += progress is None or progress in present
        return frozenset(short) if short and (able < self.quorum or self.room == FULL) else frozenset()

    def has_half_reserve(self) -> bool:
        """Return whether a quorum with this leader has half of its reserve left."""
        able = sum(not each.spent and each.room != FULL for each in leader.present_voters(self))
        return not self.spent and self.room != FULL and able + self.is_voter >= self.quorum

    def followers_have(self) -> int:
        """Return the lowest match index of the followers that accept entries.

        If there are no such followers, return the end of the log.
        """
        taking = [
            progress.match
            for progress in self.followers.values()
            if progress.connected and progress.room < FULL and progress.state is not ProgressState.SNAPSHOT
        ]
        return min(taking, default=self.log.last_index)

    def silent(self, now: float) -> frozenset[str]:
        """Return the followers that are disconnected or have stopped answering.

        The rule is that of the leader's own lease, so a leader does not report a lost quorum while it has one. Only a leader has followers.
        """
        return frozenset(peer for peer, progress in self.followers.items() if not leader.answers(self, progress, now))

    def unfit(self, now: float) -> set[str]:
        """Return the followers that a change of the voters can't count on.

        This is stricter than `silent`, because a wrong guess costs the quorum. A follower must have answered a request sent within the
        last `lease_timeout`. One in doubt must catch up first.
        """
        since = now - self.settings.lease_timeout
        return {peer for peer, progress in self.followers.items() if not progress.connected or progress.doubt or progress.answered < since}

    def servers(self) -> tuple[Server, ...]:
        """Return the servers of the configuration.

        A leader adds the removed servers that do not know of their removal yet.
        """
        followers = self.followers.values()
        return (*self.configuration.servers, *(Server(each.id, each.address) for each in followers if each.removal_index))

    def peers(self) -> tuple[Server, ...]:
        """Return the servers to connect to.

        A leader connects to all other servers, and a voter connects to the other voters.
        """
        if self.role is RaftRole.LEADER:
            return tuple(server for server in self.servers() if server.id != self.me.id)
        return tuple(self.other_voters()) if self.may_campaign else ()


class Applying:
    """Returns committed entries for the state machine in chunks.

    A node that was offline may have millions of entries to apply. If the state machine received them all at once, they would fill the
    memory and delay everything else. So `take` returns nothing while too many entries or bytes are not applied yet.
    """

    def __init__(self, node: Node, applied: int) -> None:
        self._node = node
        self.handed_out = self.applied = applied
        self._chunks: deque[tuple[int, int]] = deque()  # Each item is the (last index, size in bytes) of a chunk that is not applied yet.
        self._bytes = 0

    def applied_to(self, index: int) -> None:
        self.applied = max(self.applied, index)
        while self._chunks and self._chunks[0][0] <= index:
            self._bytes -= self._chunks.popleft()[1]

    def reset(self, index: int) -> None:
        """Continue after a snapshot that ends with entry `index`."""
        self.handed_out = self.applied = index
        self._chunks.clear()
        self._bytes = 0

    def has_more(self) -> bool:
        node, settings = self._node, self._node.settings
        return (
            self.handed_out < node.commit
            and self.handed_out - self.applied < settings.apply_window_entries
            and self._bytes < settings.apply_window_bytes
        )

    def take(self) -> Sequence[tuple[LogEntry, object | None]]:
        """Return the next chunk, each entry with the context of its proposal."""
        if not self.has_more():
            return ()
        node, settings = self._node, self._node.settings
        room = settings.apply_window_entries - (self.handed_out - self.applied)
        first = self.handed_out + 1
        last = min(node.commit, self.handed_out + min(room, settings.apply_chunk_entries))
        entries = node.log.entries(first, last, settings.apply_chunk_bytes)
        size = node.log.size(entries)
        self.handed_out = entries[-1].index
        self._chunks.append((self.handed_out, size))
        self._bytes += size
        return list(zip(entries, self._take_contexts(first, len(entries)), strict=True))

    def _take_contexts(self, first: int, count: int) -> Sequence[object | None]:
        """Remove and return the contexts of `count` entries, starting at index `first`.

        Entries that `Node.contexts` does not cover have the context None.
        """
        node = self._node
        unknown = min(max(0, node.contexts_from - first), count) if node.contexts else count
        taken = node.contexts[: count - unknown]
        del node.contexts[: count - unknown]
        node.contexts_from += len(taken)
        return [*repeat(None, unknown), *taken, *repeat(None, count - unknown - len(taken))] if len(taken) < count else taken

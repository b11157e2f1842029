"""The output of the Raft core: `Ready` and its messages, events and tokens.

The design follows etcd-io/raft. `Ready` says in which order to process its fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import attrs

from coterie.actors.raft.log import Doubt, HardState, SnapshotMark
from coterie.proto.raft_messages import (
    AppendRequest,
    Configuration,
    LogEntry,
    PreVoteRequest,
    Response,
    RpcError,
    Server,
    TimeoutNowRequest,
    VoteRequest,
)


class AppendToken(NamedTuple):
    """Describes an AppendEntries request, since the answer does not identify it.

    Attributes:
        session: The session of `Progress` that sent the request.
        epoch: The epoch of `Progress`. It changes with each mismatch, so that the leader recognizes answers to earlier requests.
        size: The size of the entries in bytes, or -1 for a heartbeat, which does not count as in flight.
        round: The latest round of reads when the request was sent.
    """

    session: int
    epoch: int
    term: int
    prev: int
    length: int
    size: int
    sent_at: float
    round: int = 0


class VoteToken(NamedTuple):
    """Identifies a vote request.

    Attributes:
        link: The number of the connection.
        term: The term in which the candidate wants to lead.
    """

    link: int
    term: int
    pre_vote: bool


class TransferToken(NamedTuple):
    session: int
    term: int


class SnapshotToken(NamedTuple):
    session: int
    term: int


Token = AppendToken | VoteToken | TransferToken


class Send(NamedTuple):
    """Send a request to a peer. Pass the answer and `token` to `RaftCore.response`."""

    peer: str
    address: str
    request: AppendRequest | VoteRequest | PreVoteRequest | TimeoutNowRequest
    token: Token


class SendSnapshot(NamedTuple):
    """Send the current snapshot to a peer that cannot catch up from the log.

    Pass the outcome to `RaftCore.snapshot_sent` once.
    """

    peer: str
    address: str
    token: SnapshotToken


class ReadConfirmed(NamedTuple):
    """The read with this `context` may be answered once entry `index` is applied.

    Attributes:
        by_lease: Whether the lease was the proof of leadership.
    """

    context: object
    # This field hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    by_lease: bool


@attrs.define(frozen=True)
class LeaderKnown:
    term: int
    leader: Server | None


@attrs.define(frozen=True)
class ElectionStarted:
    term: int
    pre_vote: bool
    transfer: bool = False  # This is true if the leader has asked this server to campaign.


@attrs.define(frozen=True)
class ElectionEnded:
    term: int
    leader: Server | None


@attrs.define(frozen=True)
class BecameLeader:
    term: int


@attrs.define(frozen=True)
class LostLeadership:
    term: int
    reason: str


@attrs.define(frozen=True)
class ConfigurationChanged:
    """Another configuration is in force, after an append or a truncation."""

    index: int
    configuration: Configuration


@attrs.define(frozen=True)
class TransferFailed:
    target: str
    reason: str


@attrs.define(frozen=True)
class DoubtSettled:
    """This server has all entries that it may have lost, and votes from now on."""

    term: int
    index: int


@attrs.define(frozen=True)
class Contradicted:
    """The leader's log contradicts a committed entry, so this server must stop.

    Attributes:
        entry: Index and term of the leader's entry.
        committed: Index and term of our entry.
    """

    leader: str
    entry: tuple[int, int]
    committed: tuple[int, int]


@attrs.define(frozen=True)
class Outdated:
    """This server elected itself with an outdated log, and must stop.

    It is the only voter in its log, but `peer` has seen it in a larger cluster, at position `seen`.
    """

    peer: str
    seen: tuple[int, int]


Event = (
    Contradicted
    | Outdated
    | DoubtSettled
    | LeaderKnown
    | ElectionStarted
    | ElectionEnded
    | BecameLeader
    | LostLeadership
    | ConfigurationChanged
    | TransferFailed
)


@attrs.define
class Ready:
    """Everything that the caller must do since the last `Ready`.

    Process the fields in this order:

    1. Send `before`, start to send `snapshots`, answer the reads in `confirmed` and fail those in `unconfirmed`. Do not wait for the disk,
       since the leader's own disk is only one member of the quorum (Raft thesis, 10.2.1).
    2. Replace the log by `mark` if there is one. Store `truncate_from`, `entries`, `hard_state`, `doubt` and `seen` in one transaction.
       Then call `RaftCore.stored`, once for each Ready with `must_store`.
    3. Send `after` and `replies`.
    4. Apply `committed`, except what an installed snapshot contains. Fail `abandoned`, and publish `events`.

    Steps 3 and 4 must wait until every earlier Ready is stored, even if this one stores nothing. A reply can acknowledge entries of an
    earlier Ready.

    Attributes:
        committed: Committed entries, each with the context of its proposal. The context is None if this server did not propose the entry.
        abandoned: The contexts of proposals whose outcome is unknown, because this server stepped down before they were committed.
        mark: The end of a snapshot that has replaced the state machine.
        unconfirmed: The contexts of reads that failed because this server stepped down.
        seen: The positions at which this server has seen other servers. Only some of the Readys contain them.
        must_store: Whether step 2 has anything to write.
    """

    hard_state: HardState | None
    truncate_from: int | None
    entries: list[LogEntry]
    before: list[Send]
    after: list[Send]
    replies: list[tuple[object, Response | RpcError]]
    committed: Sequence[tuple[LogEntry, object | None]]
    abandoned: list[object]
    events: list[Event]
    mark: SnapshotMark | None = None
    snapshots: Sequence[SendSnapshot] = ()
    confirmed: Sequence[ReadConfirmed] = ()
    unconfirmed: Sequence[object] = ()
    doubt: Doubt | None = None
    seen: Mapping[str, tuple[int, int]] | None = None
    must_store: bool = False

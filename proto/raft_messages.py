"""The messages of hashicorp/raft's network transport, protocol version 3.

See `raft_codec` for the encoding.

The fields are named as in the Raft paper (figure 2). Some names in the encoded messages are different.
"""

from __future__ import annotations

from typing import ClassVar, Final, NamedTuple

import attrs

PROTOCOL_VERSION: Final = 3

# The kinds of log entries (`LogType` in hashicorp/raft).
COMMAND: Final = 0
NOOP: Final = 1
ADD_PEER_DEPRECATED: Final = 2
REMOVE_PEER_DEPRECATED: Final = 3
BARRIER: Final = 4
CONFIGURATION: Final = 5

# Whether a server votes (`ServerSuffrage` in hashicorp/raft).
VOTER: Final = 0
NONVOTER: Final = 1
STAGING: Final = 2


class LogEntry(NamedTuple):
    """A log entry. It is a tuple because Python creates tuples quickly.

    Attributes:
        data, extensions: None means a nil slice of Go.
        appended_at: When the leader appended the entry, in the format of Go's `Time.MarshalBinary` (15 or 16 bytes). b"" if unknown.
    """

    index: int  # type: ignore[assignment]  # the log index; the field hides tuple.index(), which nobody calls here
    term: int
    kind: int
    data: bytes | None
    extensions: bytes | None = None
    appended_at: bytes = b""


class Server(NamedTuple):
    """A server in a configuration. `address` is its Raft address, `host:port`."""

    id: str
    address: str
    suffrage: int = VOTER


@attrs.define(frozen=True)
class Configuration:
    """The servers of the cluster, in the order of the log entry that contains them."""

    servers: tuple[Server, ...] = ()
    _voters: tuple[Server, ...] = attrs.field(init=False, eq=False, repr=False)
    _by_id: dict[str, Server] = attrs.field(init=False, eq=False, repr=False)

    @_voters.default
    def _find_voters(self) -> tuple[Server, ...]:
        return tuple(server for server in self.servers if server.suffrage == VOTER)

    @_by_id.default
    def _index(self) -> dict[str, Server]:
        return {server.id: server for server in reversed(self.servers)}

    def voters(self) -> tuple[Server, ...]:
        return self._voters

    def get(self, server_id: str) -> Server | None:
        return self._by_id.get(server_id)

    def is_voter(self, server_id: str) -> bool:
        server = self._by_id.get(server_id)
        return server is not None and server.suffrage == VOTER


@attrs.define(frozen=True)
class Header:
    """The sender's id, advertised Raft address and protocol version.

    Some answers of Go servers have an empty header. Before hashicorp/raft 1.5, all answers have an empty header.
    """

    id: str = ""
    address: str = ""
    version: int = PROTOCOL_VERSION


class Seen(NamedTuple):
    """How far a server's log matched the leader's log: up to `index`, in `term`.

    This position decreases only if the server has lost data.
    """

    id: str
    term: int
    index: int  # type: ignore[assignment]  # the log index; the field hides tuple.index(), which nobody calls here


class Notes(NamedTuple):
    """Information for servers that may have lost data (`actors/raft/doubt.py`).

    A coterie leader adds it to some AppendRequests.

    Attributes:
        token: The last token that the receiver has sent in `AppendResponse.doubt`, or 0.
        settled_at: The receiver has all its lost entries again when its log matches the leader's up to this index. 0 while the leader does
            not know the index.
        seen: The latest positions of the servers that the leader knows.
    """

    token: int = 0
    settled_at: int = 0
    seen: tuple[Seen, ...] = ()


@attrs.define(frozen=True)
class AppendRequest:
    """AppendEntries (Raft paper, 5.3).

    Attributes:
        entries: None in some heartbeats of Go leaders.
        notes: Only coterie leaders send them.
        needed: The leader knows that the follower's disk is full, but the voters with room are no quorum.
    """

    header: Header
    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[LogEntry, ...] | None
    notes: Notes | None = None
    needed: bool = False


LOW: Final = 1  # values of `AppendResponse.room`
FULL: Final = 2


@attrs.define(frozen=True)
class AppendResponse:
    """The answer to an AppendRequest.

    Only coterie followers send `conflict`, `doubt`, `room` and `spent`.

    Attributes:
        last_index: The last index in the follower's log. On success, a Go follower sends the last index from *before* this request.
        conflict: If the logs do not match, the term of the follower's entry at prev_index, and the first index of that term.
        doubt: A token above 0 while the follower may lack entries that it has acknowledged earlier. Such an answer does not count towards a
            quorum.
        room: LOW while the follower's disk has less free space than its reserve. FULL while the follower stores no entries for that reason,
            apart from a few that are `needed`.
        spent: The follower has less than half of its reserve left.
    """

    header: Header
    term: int
    last_index: int
    success: bool
    no_retry_backoff: bool = False
    conflict: tuple[int, int] | None = None
    doubt: int = 0
    room: int = 0
    spent: bool = False


@attrs.define(frozen=True)
class VoteRequest:
    """RequestVote (Raft paper, 5.2).

    Attributes:
        seen: The last position (term, index) of the voter that the candidate knows, or (0, 0) if it knows none. Go candidates send None.
    """

    header: Header
    term: int
    last_index: int
    last_term: int
    leadership_transfer: bool = False
    seen: tuple[int, int] | None = None


@attrs.define(frozen=True)
class VoteResponse:
    """The answer to a VoteRequest.

    Attributes:
        doubt: As in AppendResponse.
        peers: A deprecated field of Go, which is always nil.
    """

    header: Header
    term: int
    granted: bool
    doubt: int = 0
    peers: ClassVar[None] = None


@attrs.define(frozen=True)
class PreVoteRequest:
    """Asks whether the receiver would vote for the sender.

    Attributes:
        term: The sender's current term plus one.
        seen: As in VoteRequest.
    """

    header: Header
    term: int
    last_index: int
    last_term: int
    seen: tuple[int, int] | None = None


@attrs.define(frozen=True)
class PreVoteResponse:
    """The answer to a PreVoteRequest.

    Attributes:
        doubt: As in AppendResponse.
        seen: The position (term, index) at which the voter has seen the candidate's log, if that log now ends earlier. Only coterie voters
            send it.
    """

    header: Header
    term: int
    granted: bool
    doubt: int = 0
    seen: tuple[int, int] | None = None


@attrs.define(frozen=True)
class TimeoutNowRequest:
    """Asks the receiver to start an election immediately.

    The leader sends this to transfer leadership. Go leaders send `term` 0.
    """

    header: Header
    term: int = 0


@attrs.define(frozen=True)
class TimeoutNowResponse:
    header: Header


# Values of SnapshotVersion, the format of the snapshot. hashicorp/raft accepts 0 and 1, and refuses others before it stores anything.
# If we sent our format as version 1, a Go server would store the snapshot, and could then not start again.
GO_SNAPSHOT: Final = 1
OWN_SNAPSHOT: Final = 100
# How hashicorp/raft's error for other versions begins. Our servers answer in the same way.
OTHER_FORM: Final = "unsupported snapshot version"


@attrs.define(frozen=True)
class SnapshotRequest:
    """InstallSnapshot (Raft paper, 7).

    The snapshot itself follows on the connection, as `size` raw bytes.
    """

    header: Header
    term: int
    last_index: int
    last_term: int
    configuration: bytes
    configuration_index: int
    size: int
    peers: tuple[bytes, ...] | None = None
    snapshot_version: int = GO_SNAPSHOT


@attrs.define(frozen=True)
class SnapshotResponse:
    header: Header
    term: int
    success: bool


@attrs.define(frozen=True)
class RpcError:
    """An answer that contains an error.

    Attributes:
        body: The message that was sent with the error, or None if Go sent nil.
    """

    error: str
    body: Response | None = None

    @property
    def header(self) -> Header:
        """The header of the body, or an empty one."""
        return self.body.header if self.body is not None else Header()


Request = AppendRequest | VoteRequest | PreVoteRequest | TimeoutNowRequest | SnapshotRequest
Response = AppendResponse | VoteResponse | PreVoteResponse | TimeoutNowResponse | SnapshotResponse

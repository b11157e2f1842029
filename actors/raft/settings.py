"""The settings of one Raft server.

Times are in seconds, sizes in bytes. The default timings are those of hashicorp/raft.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

MIB: Final = 1 << 20
CLOCK_MARGIN: Final = 0.1  # The clocks of two servers may differ in speed by at most this fraction.


def _positive(default: float) -> Any:
    return attrs.field(default=default, validator=attrs.validators.gt(0))


@attrs.define(frozen=True, kw_only=True)
class Settings:
    """Timings and limits of a Raft server.

    Attributes:
        heartbeat_timeout: A follower that does not hear the leader for a random time in [t, 2t) asks for pre-votes. A leader sends a
            heartbeat every t/10.
        election_timeout: How long a candidate waits for votes, also random in [t, 2t). This is also the deadline of a leadership transfer.
        lease_timeout: A leader steps down if no quorum answers for this long. At most heartbeat_timeout.
        commit_timeout: How long a leader waits before it sends a newer commit index to a follower that has unanswered requests.
        commit_pause: How long a newer commit index waits for entries that can carry it. This way a stream of single proposals needs only
            one request each.
        disconnect_grace: Replaces heartbeat_timeout on a follower whose connection to the leader broke.
        store_timeout: A leader steps down if its disk does not answer for this long.
        store_seen_every: How often a server stores the positions of its peers. It adds them to a write that is necessary anyway.
    """

    heartbeat_timeout: float = _positive(1.0)
    election_timeout: float = _positive(1.0)
    lease_timeout: float = _positive(0.5)
    commit_timeout: float = _positive(0.05)
    commit_pause: float = _positive(0.001)
    disconnect_grace: float = _positive(0.15)
    store_timeout: float = _positive(1.5)
    store_seen_every: float = _positive(10.0)

    # We send at most this many entries in one AppendEntries request. Incoming requests may have any number.
    max_append_entries: int = _positive(4096)
    max_append_bytes: int = _positive(1 * MIB)
    max_inflight: int = _positive(64)  # Each follower may have this many unanswered requests with entries.
    max_inflight_bytes: int = _positive(8 * MIB)
    max_catch_up_entries: int = _positive(1024)  # A request has at most this many entries if they must be read from the disk.
    max_catch_up_inflight: int = _positive(2)  # Each follower may have this many unanswered requests with entries from the disk.
    max_unanswered_heartbeats: int = _positive(4)
    # This many bytes of recent entries stay in memory. The cache is small, because Python's garbage collector visits every entry.
    cache_bytes: int = _positive(8 * MIB)

    trailing_entries: int = _positive(10_240)  # The log keeps this many applied entries for followers that were offline.
    trailing_bytes: int = _positive(64 * MIB)
    trailing_age: float = 0.0  # The log keeps applied entries for at most this many seconds. 0.0 means no limit.

    apply_chunk_entries: int = _positive(2048)  # One `Ready` has at most this many committed entries.
    apply_chunk_bytes: int = _positive(4 * MIB)
    apply_window_entries: int = _positive(16384)  # The state machine may hold this many committed entries that it has not applied yet.
    apply_window_bytes: int = _positive(32 * MIB)

    @property
    def heartbeat_interval(self) -> float:
        return self.heartbeat_timeout / 10

    @property
    def voters_hold(self) -> float:
        """How long a server that heard a leader votes for no other server.

        Leases rely on this time, so it must be the same on all servers of a quorum.
        """
        return min(self.disconnect_grace, self.heartbeat_timeout)

    @property
    def read_lease(self) -> float:
        """How long a leader's lease lasts, during which no other leader can be elected.

        The lease begins when the leader sends a request that a quorum answers.
        """
        return min(self.lease_timeout, self.voters_hold) * (1.0 - CLOCK_MARGIN)

    def __attrs_post_init__(self) -> None:
        if self.lease_timeout > self.heartbeat_timeout:
            raise ValueError(
                f"lease_timeout must be at most heartbeat_timeout, got {self.lease_timeout!r} and {self.heartbeat_timeout!r}: "
                "otherwise two servers can believe that they lead"
            )

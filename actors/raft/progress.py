"""The leader's record of one follower.

A `Progress` belongs to a *session*, which is one connection during one leadership and one membership of the follower. The token of each
request has the number of the session, and the core drops answers from other sessions. So a late answer can never change `match`
(etcd-io/raft issue 349).
"""

from __future__ import annotations

import enum
import math
from typing import Final

from coterie.proto.raft_messages import FULL

INITIAL_BACKOFF: Final = 0.01  # seconds; so are the next three
MAX_BACKOFF: Final = 1.0
INITIAL_SNAPSHOT_BACKOFF: Final = 0.5
MAX_SNAPSHOT_BACKOFF: Final = 30.0
SNAPSHOT_SHARE: Final = 10  # a follower with a full disk gets no new snapshot for this many times as long as the last one took


class ProgressState(enum.Enum):
    PROBE = "probe"  # we search for the last common entry, with one request at a time
    REPLICATE = "replicate"  # the logs match, so we send many requests without waiting for answers
    SNAPSHOT = "snapshot"  # the follower needs a snapshot; until it has one, we send only heartbeats


class Progress:
    """The state of one follower.

    Attributes:
        match: The highest index that is known to be on the follower's disk. Always less than `next`.
        next: The first index that we have not sent.
    """

    def __init__(self, peer: str, address: str, session: int, connected: bool, next_index: int, now: float) -> None:
        self.id, self.address = peer, address
        self.contact = now  # when we sent the latest request that the follower answered; before the first answer: when this progress began
        self.answered = float("-inf")  # when we sent the latest request that the follower answered without doubt; leases rely on it
        self.heard = now  # when the latest answer without doubt arrived
        self.room = 0  # the follower's disk space according to its latest answer: 0 (enough), LOW or FULL
        self.full_since = math.inf  # when the follower reported FULL
        self.proof = (0, 0)  # (token, index): the doubt with this token can end when the entry at this index is committed
        self.removal_index = 0  # the entry that removed the follower from the configuration, 0 while it is a member
        self.removal_deadline = 0.0
        self.snapshot_backoff = INITIAL_SNAPSHOT_BACKOFF
        self.begin(session, connected, next_index, now)

    def begin(self, session: int, connected: bool, next_index: int, now: float) -> None:
        """Start a new session, which assumes nothing from earlier ones."""
        self.session = session
        self.connected = connected
        self.state = ProgressState.PROBE
        self.doubt = -1  # the token of the follower's doubt, 0 if it is not in doubt, -1 before its first answer
        self.tell_at = float("-inf")  # the first request after this time has notes
        self.match = 0
        self.next = next_index
        self.epoch = 0
        self.inflight = 0
        self.inflight_bytes = 0
        self.unanswered_heartbeats = 0
        self.commit_sent = 0
        self.last_sent = float("-inf")
        self.round = self.round_sent = 0  # the latest round of reads that the follower answered, and the latest that we sent
        self.step = 1
        self.optimistic = True
        self.retry_at = now
        self.backoff = INITIAL_BACKOFF
        self.snapshot_under_way = False
        self.snapshot_began = now
        self.reaches = 0  # in state SNAPSHOT: the last index of the follower's log, according to its latest answer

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

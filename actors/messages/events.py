"""The events of a cluster, which subscribers and callbacks receive."""

from __future__ import annotations

import attrs


@attrs.define(frozen=True)
class Event:
    """The base class of all events.

    Attributes:
        time: When the event happened, in seconds since the epoch.
        term: The latest Raft term that this node knew at that time.
        current: True if the event repeats the current state for a listener that is new or has missed events.
    """

    time: float
    term: int
    current: bool = attrs.field(default=False, kw_only=True)


@attrs.define(frozen=True)
class LeaderChanged(Event):
    """The leader or its term has changed.

    Attributes:
        leader_id: The leader's id. "" if there is no leader.
        leader_addr: The leader's management address. "" if it is unknown.
    """

    leader_id: str = ""
    leader_addr: str = ""


@attrs.define(frozen=True)
class ElectionStart(Event):
    """The leader was lost or replaced, or this node has started an election.

    An `ElectionEnd` follows once a leader is known.
    """


@attrs.define(frozen=True)
class ElectionEnd(Event):
    """The election is over, and the leader is known."""

    leader_id: str = ""
    leader_addr: str = ""


@attrs.define(frozen=True)
class MemberEvent(Event):
    """The base class of events about a member.

    Attributes:
        addr: The member's gossip address.
    """

    member_id: str = ""
    addr: str = ""


@attrs.define(frozen=True)
class MemberJoin(MemberEvent):
    """A member has joined or returned."""


@attrs.define(frozen=True)
class MemberLeave(MemberEvent):
    """A member has left the cluster by itself."""


@attrs.define(frozen=True)
class MemberFailed(MemberEvent):
    """A member no longer answers, and did not leave by itself."""


@attrs.define(frozen=True)
class EventsMissed(Event):
    """`count` events were dropped, because the listener's queue was full.

    With `Subscribe.replay`, the current state follows.
    """

    count: int = 0


@attrs.define(frozen=True)
class ReplicationGap(Event):
    """Records were removed before this node delivered them.

    This node's handler will never receive them.

    Attributes:
        topic: The topic of the records. "" if it is unknown, which can happen after a snapshot from a go-cluster leader.
        first_missing, last_missing: Sequence numbers of the first and last missing record.
        first_index, last_index: If the topic is unknown: the Raft indexes of the first and last log entry whose records are missing.
            Otherwise 0.
    """

    topic: str = ""
    first_missing: int = 0
    last_missing: int = 0
    first_index: int = 0
    last_index: int = 0


@attrs.define(frozen=True)
class DeadLettered(Event):
    """A record has become a dead letter. Every node reports this event.

    The handler of `node` failed too often on record `seq` of `topic`. `letter` is the number of the dead letter.
    """

    topic: str = ""
    seq: int = 0
    node: str = ""
    reason: str = ""
    letter: int = 0


@attrs.define(frozen=True)
class LeaderInfo:
    """A leader, as passed to the callbacks in `Config`.

    Attributes:
        addr: The leader's management address. "" if it is unknown.
    """

    id: str
    addr: str
    term: int

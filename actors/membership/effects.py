"""The output of the gossip core: packets, streams and events."""

from __future__ import annotations

from typing import NamedTuple

import attrs

from coterie.proto.gossip_messages import META_MAX, Message, Ping


class PeerView(NamedTuple):
    """The state of one member.

    Attributes:
        state: ALIVE, SUSPECT, DEAD or LEFT (see `gossip_messages`).
        since: When the state began, in monotonic seconds.
        vsn: The six protocol version numbers that the member announced.
    """

    name: str
    ip: str
    port: int
    meta: bytes
    state: int
    incarnation: int
    since: float
    vsn: bytes


class SendPacket(NamedTuple):
    """One datagram.

    Attributes:
        node: The receiver's name, or "" if it is unknown.
        crc: Whether the receiver supports checksums.
    """

    ip: str
    port: int
    node: str
    messages: tuple[Message, ...]
    crc: bool


class StreamPing(NamedTuple):
    """A ping over TCP.

    Report the result to `MembershipCore.stream_pinged` within `timeout` seconds.
    """

    ip: str
    port: int
    ping: Ping
    timeout: float


@attrs.define(frozen=True)
class MemberJoined:
    """A previously unknown, dead or left member is now alive."""

    member: PeerView


@attrs.define(frozen=True)
class MemberUpdated:
    """The metadata or the address of a live member has changed."""

    member: PeerView


@attrs.define(frozen=True)
class MemberSuspected:
    member: PeerView
    accuser: str


@attrs.define(frozen=True)
class MemberRefuted:
    """A suspect has proved that it is alive."""

    member: PeerView


@attrs.define(frozen=True)
class PeerFailed:
    member: PeerView
    accuser: str


@attrs.define(frozen=True)
class MemberLeft:
    member: PeerView


@attrs.define(frozen=True)
class SelfRefuted:
    """This node refuted a false message about itself.

    Attributes:
        incarnation: The new incarnation of this node.
        accused: The incarnation in the false message.
        reason: The kind of the false message: "alive", "suspect" or "dead".
    """

    incarnation: int
    accused: int
    reason: str


@attrs.define(frozen=True)
class AddressConflict:
    """Two addresses claim the same member name.

    Either two nodes use the name, or a member moved before the others noticed that its old address is dead.
    """

    name: str
    held: tuple[str, int]
    claimed: tuple[str, int]


Event = MemberJoined | MemberUpdated | MemberSuspected | MemberRefuted | PeerFailed | MemberLeft | SelfRefuted | AddressConflict


@attrs.define(frozen=True)
class Effects:
    """The actions that the core requests from the actor. Each list is in order.

    Attributes:
        push_pulls: The addresses of nodes with which to exchange all members. Pass each answer to `MembershipCore.merge`, with the address
            as `partner`.
    """

    packets: tuple[SendPacket, ...] = ()
    stream_pings: tuple[StreamPing, ...] = ()
    push_pulls: tuple[tuple[str, int], ...] = ()
    events: tuple[Event, ...] = ()


class MergeRefused(Exception):
    """A whole push/pull was refused because one member speaks another protocol."""

    def __init__(self, name: str, vsn: bytes) -> None:
        super().__init__(
            f"push/pull refused: member {name!r} announces the protocol versions {list(vsn)}, but version 2 of memberlist's protocol is required; "
            "upgrade or remove that member"
        )
        self.name, self.vsn = name, vsn


class MetaTooLarge(ValueError):
    """The metadata exceeds the limit, and would crash a Go node that received it."""

    def __init__(self, size: int) -> None:
        super().__init__(f"meta has {size} bytes, but the limit is {META_MAX}; use less metadata")
        self.size = size

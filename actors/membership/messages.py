"""The messages to and from the membership actor."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final, Literal

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.membership.effects import PeerView
from coterie.proto.gossip_messages import ALIVE, DEAD, LEFT, META_MAX, SUSPECT
from coterie.proto.status_warnings import StatusWarning
from coterie.transport.addresses import format_address

STATES: Final = {ALIVE: "alive", SUSPECT: "suspect", DEAD: "failed", LEFT: "left"}


@attrs.define(frozen=True)
class Member:
    """A member as gossip knows it. `state` is "alive", "suspect", "failed" or "left"."""

    id: str
    addr: str
    meta: dict[str, str]
    state: str = "alive"

    @classmethod
    def of(cls, peer: PeerView) -> Member:
        return cls(peer.name, format_address(peer.ip, peer.port), decode_meta(peer.meta), STATES[peer.state])


@attrs.define(frozen=True)
class MembershipView:
    """The membership state that the actor sends to the supervisor after each change.

    Attributes:
        counters: Counts of protocol events, including dropped packets by reason.
    """

    members: tuple[Member, ...] = ()
    counters: dict[str, int] = attrs.field(factory=dict)
    # This maps each configured or discovered seed to the result of the latest attempt to reach it.
    seeds: dict[str, str] = attrs.field(factory=dict)
    warnings: tuple[StatusWarning, ...] = ()
    discovery: tuple[str, ...] = ()  # These texts describe problems with this node's own seeds.
    sought: bool = False  # This is true once the lookup of seeds has succeeded.
    unheard: tuple[Member, ...] = ()  # A seed reports these members as dead or suspect, and gossip does not know them.
    # This maps a seed to the id and gossip address of the member that answered there.
    answered_by: dict[str, tuple[str, str]] = attrs.field(factory=dict)
    lookup_problems: tuple[str, ...] = ()  # These are the problems in `discovery` that concern the lookup itself.
    settled: bool = True  # This is false while the next lookups are likely to show further seeds.


@attrs.define(frozen=True)
class MembershipEvent:
    """A change of a member. "update" means that its metadata or address changed."""

    kind: Literal["join", "leave", "failed", "update"]
    member: Member


@attrs.define(frozen=True)
class SetMeta:
    """Tell the membership actor to spread this metadata (at most 512 bytes as JSON)."""

    meta: dict[str, str]


@attrs.define(frozen=True)
class GetMembership:
    """Ask the membership actor for a MembershipView."""


@attrs.define(frozen=True)
class LeaveGossip:
    """Ask the membership actor to announce that this node leaves.

    The reply is True. It arrives once the announcement has spread, or after `timeout` seconds.
    """

    timeout: float = 3.0


def encode_meta(meta: Mapping[str, str]) -> bytes:
    """Encode metadata as JSON.

    Raises:
        InvalidRequest: The result is too large, or a key or value is not a string.
    """
    if not all(isinstance(part, str) for item in meta.items() for part in item):
        raise InvalidRequest(f"meta={dict(meta)!r} has a key or value that is not a string; use only strings")
    data = json.dumps(dict(meta), separators=(",", ":"), ensure_ascii=False).encode()
    if len(data) > META_MAX:
        raise InvalidRequest(f"meta has {len(data)} bytes as JSON, but the limit is {META_MAX}; use fewer entries or shorter addresses")
    return data


def decode_meta(data: bytes) -> dict[str, str]:
    """Return the string values in a member's metadata.

    Other programs may use any format. The result is empty if `data` is not a JSON object.
    """
    try:
        document = json.loads(data)
    except ValueError, RecursionError:
        return {}
    if not isinstance(document, dict):
        return {}
    return {key: value for key, value in document.items() if isinstance(value, str)}

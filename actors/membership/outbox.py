"""Collects the output of the gossip core.

Updates about members fill the free space in each packet (SWIM, section 4.1).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

import attrs

from coterie.actors.membership.effects import Effects, Event, SendPacket, StreamPing
from coterie.actors.membership.members import Members
from coterie.actors.membership.settings import GossipSettings
from coterie.proto.gossip_messages import Message

COMPOUND_BYTES: Final = 2  # A compound message has one byte for its type and one for its number of parts.
PART_BYTES: Final = 2  # The length of each part takes this many bytes.
MAX_PARTS: Final = 255
CRC_BYTES: Final = 5  # A checksum header has one byte for its type and four for the checksum.
CRC_SINCE: Final = 5  # This is the first protocol version with checksums.


@attrs.define
class _Broadcast:
    message: Message
    size: int
    serial: int
    sent: int = 0


class Broadcasts:
    """A queue of updates to send several times, with at most one update per member.

    Args:
        encode: Encodes a message. Only the length of the result is used.
    """

    def __init__(self, encode: Callable[[Message], bytes]) -> None:
        self._encode = encode
        self._queue: dict[str, _Broadcast] = {}
        self.serial = 0  # This counts the updates so far.

    def __len__(self) -> int:
        return len(self._queue)

    def __contains__(self, name: str) -> bool:
        return name in self._queue

    def add(self, name: str, message: Message) -> None:
        """Queue an update about the member `name`, replacing any older one."""
        self.serial += 1
        self._queue[name] = _Broadcast(message, len(self._encode(message)), self.serial)

    def take(self, room: int, limit: int, parts: int = MAX_PARTS) -> list[Message]:
        """Return the updates for one packet.

        Updates that were sent least often come first, then the longest, then the newest.

        Args:
            room: How many bytes the updates may take.
            limit: How many times an update is sent before it is removed.
            parts: The maximum number of updates.
        """
        if not self._queue or room <= PART_BYTES or parts <= 0:
            return []
        chosen: list[Message] = []
        for name, update in sorted(self._queue.items(), key=lambda item: (item[1].sent, -item[1].size, -item[1].serial)):
            if len(chosen) == parts:
                break
            if update.size + PART_BYTES > room:
                continue
            room -= update.size + PART_BYTES
            chosen.append(update.message)
            update.sent += 1
            if update.sent >= limit:
                del self._queue[name]
        return chosen


class GossipOutbox:
    """Collects packets, streams and events until `take` is called.

    Attributes:
        counters: Ignored messages by reason, and other events by name.
    """

    def __init__(self, settings: GossipSettings, members: Members, encode: Callable[[Message], bytes]) -> None:
        self.counters: Counter[str] = Counter()
        self.updates = Broadcasts(encode)
        self._settings, self._members, self._encode = settings, members, encode
        self._packets: list[SendPacket] = []
        self._stream_pings: list[StreamPing] = []
        self._push_pulls: list[tuple[str, int]] = []
        self._events: list[Event] = []

    def send(self, address: tuple[str, int], node: str, *messages: Message) -> None:
        """Send a packet with these messages, and with as many updates as fit into it."""
        crc = self._understands_crc(node)
        updates: list[Message] = []
        if self.updates:
            room = self._settings.packet_bytes - COMPOUND_BYTES - (CRC_BYTES if crc else 0)
            room -= sum(len(self._encode(message)) + PART_BYTES for message in messages)
            limit = self._settings.retransmit_limit(self._members.present())
            updates = self.updates.take(room, limit, MAX_PARTS - len(messages))
        if messages or updates:
            self._packets.append(SendPacket(*address, node, (*messages, *updates), crc))

    def send_alone(self, address: tuple[str, int], node: str, *messages: Message) -> None:
        """Send a packet without updates, because the member will probably not receive it."""
        self._packets.append(SendPacket(*address, node, messages, self._understands_crc(node)))

    def stream_ping(self, ping: StreamPing) -> None:
        self._stream_pings.append(ping)

    def push_pull(self, address: tuple[str, int]) -> None:
        self._push_pulls.append(address)

    def event(self, event: Event) -> None:
        self._events.append(event)

    def take(self) -> Effects:
        """Return everything that was collected since the last call."""
        effects = Effects(tuple(self._packets), tuple(self._stream_pings), tuple(self._push_pulls), tuple(self._events))
        for taken in (self._packets, self._stream_pings, self._push_pulls, self._events):
            taken.clear()
        return effects

    def _understands_crc(self, node: str) -> bool:
        peer = self._members.get(node)
        return peer is not None and peer.protocol_max >= CRC_SINCE

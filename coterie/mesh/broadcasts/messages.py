"""The messages of broadcasts between a process and its node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Protocol, TypeVar

import attrs

from coterie.actors.errors import CoterieError
from coterie.actors.messages import Request

T = TypeVar("T")

MAX_MESSAGE: Final = 1 << 20  # bytes of a value
MAX_DATA: Final = MAX_MESSAGE + 1024  # with the envelope of the channel layer
MAX_NAMES: Final = 100_000  # to which one process listens
NAMES_AT_ONCE: Final = 1000  # in one message
MAX_QUEUED: Final = 32 << 20  # bytes that may wait for one process, and again for one listener
RESERVED: Final = "coterie."  # begins the names that this library uses itself
EVERY_NAME: Final = ""  # in `LiveMissed`


@attrs.define(eq=False)
class LiveMessage:
    """A message for the listeners of a process.

    Attributes:
        sender, number: As in `Broadcast`. "" and 0 for a `SendToOne`.
        time: When the node passed it on, by the clock of the receiver's machine. 0: unknown.
    """

    name: str
    data: bytes
    sender: str = ""
    number: int = 0
    time: float = 0.0

    def takers(self, candidates: tuple[T, ...], turns: Iterator[int]) -> tuple[T, ...]:
        """Return those of a process's listeners that get this message."""
        return candidates if self.sender or not candidates else (candidates[next(turns) % len(candidates)],)


@attrs.define(eq=False)
class LiveMissed:
    """Tells a process how many messages it has missed, by name.

    An interruption counts as one message of `EVERY_NAME`.
    """

    counts: dict[str, int]


class Receiver(Protocol):
    """Takes the messages for one process. Any thread calls it, and it never blocks."""

    def deliver(self, message: LiveMessage | LiveMissed) -> bool:
        """Take a message. Returns False if there is no room."""

    def end(self, error: CoterieError) -> None:
        """Note that no further message will come."""


@attrs.define(eq=False)
class Broadcast(Request[bool]):
    """Send a message to all listeners of a name. Returns False if there is none.

    Attributes:
        sender, number: The numbers of a sender increase. Receivers skip those that don't, so a repeat or a move to another node is safe.
    """

    harmless = True

    name: str
    data: bytes
    sender: str
    number: int
    timeout: float | None = None


@attrs.define(eq=False)
class SendToOne(Request[None]):
    """Send a message to one listener of a name, or keep it until there is one.

    Raises Overloaded if `capacity` messages wait already.

    Attributes:
        ttl: Seconds for which the message may wait.
    """

    name: str
    data: bytes
    capacity: int
    ttl: float


@attrs.define(eq=False)
class DiscardKept(Request[None]):
    """Let all nodes drop what they keep of `SendToOne`, for names with a prefix."""

    prefix: str


@attrs.define(eq=False)
class Listen(Request[None]):
    """Register a process for some names. Returns when the other nodes know them.

    Attributes:
        receiver: None between two processes, where it is the connection.
        again: An earlier node has accepted these names.
    """

    harmless = True

    names: tuple[str, ...]
    receiver: Receiver | None = None
    again: bool = False


@attrs.define(eq=False)
class StopListening(Request[None]):
    """Undo `Listen` for one name, or for all if `name` is None."""

    harmless = True

    name: str | None
    receiver: Receiver | None = None


@attrs.define(eq=False)
class LiveDropped(Request[None]):
    """Report messages that a process has dropped, for the node's metrics."""

    count: int


LiveRequest = Broadcast | SendToOne | DiscardKept | Listen | StopListening | LiveDropped
LIVE_REQUESTS: Final = frozenset({Broadcast, SendToOne, DiscardKept, Listen, StopListening, LiveDropped})

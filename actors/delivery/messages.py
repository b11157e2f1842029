"""Messages to the actor that delivers records."""

from __future__ import annotations

from typing import NamedTuple

import attrs

from coterie.proto.status_warnings import StatusWarning


@attrs.define(eq=False)
class CommandsMoved:
    """Reports the progress of `Commands` to `Delivery`."""

    channel: str  # This is the topic of the commands.
    acked: int  # This is the index of the last command that this node acknowledges.
    delivered: int  # This is the index of the last command that this node's handler has applied.
    warnings: tuple[StatusWarning, ...]
    counters: dict[str, int]


@attrs.define(frozen=True)
class FindHandlers:
    """Ask for this node's handlers of a topic. Returns {name: FoundHandler}."""

    topic: str
    seq: int


class FoundHandler(NamedTuple):
    """How often a handler of this node has failed on a record, and its last error."""

    failures: int = 0
    error: str = ""


@attrs.define(frozen=True)
class ForgetHandler:
    """Asks `Delivery` to end a handler's hold. Returns whether it had one.

    Raises:
        InvalidRequest: The handler runs.
    """

    name: str

"""Messages to the actor that delivers records."""

from __future__ import annotations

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

"""The settings of delivery."""

from __future__ import annotations

from pathlib import Path

import attrs

from coterie.actors.replication.publish_queue import Limits


@attrs.define(frozen=True, kw_only=True)
class DeliverySettings:
    """Settings of the actors that deliver to the application's handler.

    Times are in seconds, sizes in bytes. The defaults are those of `Config`.

    Attributes:
        limits: The publisher's limits. A handler call longer than `slow_member_timeout` is reported to the leader.
        retry: First pause before the node retries a record that the handler failed to handle.
        attempts: Number of failures after which a record becomes a dead letter, unless its handler is strict. 0: never.
        deliver_from: See `Config`.
        memory: Bytes of records that may wait for one handler in memory. All handlers together may have twice as many.
        directory: Directory for temporary files. None: the system's temporary directory.
        snapshot_every: Number of commands after which the next snapshot of the handler's state is due.
        snapshot_bytes: The same limit, in bytes of commands.
    """

    limits: Limits = attrs.field(factory=Limits)
    retry: float = 1.5
    attempts: int = 10
    dead_letter_topic: str = "dead-letters"
    deliver_from: str = "resume"
    memory: int = 64 << 20
    directory: Path | None = None
    snapshot_every: int = 10_000
    snapshot_bytes: int = 64 << 20

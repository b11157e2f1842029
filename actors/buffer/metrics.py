"""The interface through which the buffer writer reports its metrics."""

from __future__ import annotations


class BufferMetrics:
    """Ignores all values. A subclass overrides the methods that it exports.

    The methods must not block or raise.
    """

    def undelivered(self, topic: str, n: int) -> None:
        """`n` unhandled records were removed, because the disk was full."""

    def buffer_write_seconds(self, seconds: float, n: int) -> None:
        """A buffer transaction with `n` batches took `seconds`."""

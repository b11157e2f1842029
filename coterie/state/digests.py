"""Digests of what commands write, which the replicas compare. Pure code.

The log is cut wherever the time of its entries reaches another second. Two digests are comparable only if their `Span` is the same.
A replica that starts inside a segment gets a span that no other one has, so it has no opinion about that segment.
"""

from __future__ import annotations

import unicodedata
from typing import Final, NamedTuple

import msgspec

from coterie import __version__

SEGMENT: Final = 1.0  # seconds of the log
KEPT: Final = 4096  # segments that a replica remembers
# Rows may contain the texts of errors and encoded values, which can change with each of these versions.
RULES: Final = f"{__version__} {unicodedata.unidata_version} {msgspec.__version__}"


class Span(NamedTuple):
    """Consecutive commands, and all that must be equal for equal writes.

    Attributes:
        first, last: The indexes of the commands.
        time: That of the first command's entry. It tells the logs of two clusters apart.
        epoch: See `commands.SkipTo`. Each restore or recovery begins another one.
    """

    first: int
    last: int
    time: float
    epoch: int
    rules: str = RULES


class Digests:
    """The digests of one replica. Only the state's thread may change them.

    Attributes:
        in_use: Whether the log has a format whose writes are compared.
        copied_at: The last command that this replica had when it last took the state of another one, or 0.
    """

    def __init__(self) -> None:
        self.in_use = False
        self.copied_at = 0
        self._closed: dict[Span, int] = {}
        self._open: tuple[Span, int] | None = None  # the last segment, which may still grow

    @property
    def latest(self) -> tuple[Span, int] | None:
        """The last segment so far, and its digest."""
        return self._open

    def add(self, commands: Span, written: int) -> None:
        """Note the `SharedState.take_written` of some commands of one entry."""
        self.in_use = True
        if self._open is not None:
            span, digest = self._open
            is_next = (span.last + 1, span.epoch) == (commands.first, commands.epoch)
            if is_next and span.time // SEGMENT == commands.time // SEGMENT:
                # A sum doesn't depend on how many commands a replica applies at a time.
                self._open = Span(span.first, commands.last, span.time, span.epoch), (digest + written) % (1 << 64)
                return
            self._closed[span] = digest
            if len(self._closed) > KEPT:
                del self._closed[next(iter(self._closed))]
        self._open = commands, written % (1 << 64)

    def known(self) -> dict[Span, int]:
        """Return the digests of all remembered segments, the oldest first."""
        latest = self._open  # first, since the state's thread may close it meanwhile
        known = self._closed.copy()
        if latest is not None:
            known[latest[0]] = latest[1]
        return known

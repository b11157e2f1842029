"""Keeps the outcomes of accepted work's writes for senders that ask late.

The cluster forgets a session after some thousand others. So a node notes these outcomes while it applies the log.
They are not replicated, and end with the node's process.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import attrs

from coterie.actors.commands.sessions import Row, Sessions

# The node tracks at most this many requests. A sender asks every few seconds, so the oldest requests have no sender.
MAX_TRACKED: Final = 4096

# The next four constants are values of `Indeterminate.reason`.
UNSETTLED: Final = "unsettled"  # This node may still find out whether the log has the request.
COMMITTED: Final = "committed"  # The log has the request, but this node has not applied it.
FORGOTTEN: Final = "forgotten"  # This node will never know whether the log has the request.
RESULT_LOST: Final = "result_lost"  # The log has the request, but this node will never know its result.


@attrs.define(eq=False)
class Tracked:
    """This node's knowledge about all attempts of one request."""

    numbers: range  # The request's commands have these numbers in their session.
    after: int  # All commands of the request have a higher index than this.
    gapless: bool  # This is true if `rows` has each command of the request that this node's copy contains.
    rows: dict[int, Row] = attrs.field(factory=dict)  # The key is the command's number in its session.
    committed: bool = False

    def search(self, session: str, sessions: Sessions) -> None:
        for number in self.numbers:
            if (row := sessions.find(session, number)) is not None:
                self.rows[number] = row


class Tracker:
    """The tracked requests, by their sessions."""

    def __init__(self) -> None:
        self._requests: OrderedDict[str | None, Tracked] = OrderedDict()

    def get(self, session: str | None) -> Tracked | None:
        return self._requests.get(session)

    def track(self, session: str, numbers: range, after: int, sessions: Sessions) -> None:
        """Begin or continue to track a request."""
        if session in self._requests:
            self._requests.move_to_end(session)
            return
        tracked = self._requests[session] = Tracked(numbers, after, sessions.remembers(after))
        tracked.search(session, sessions)
        if len(self._requests) > MAX_TRACKED:
            self._requests.popitem(last=False)

    def forget(self, session: str | None) -> None:
        self._requests.pop(session, None)

    def applied(self, *rows: Row) -> None:
        """Note the commands of one record, whichever node has proposed it."""
        if (tracked := self._requests.get(rows[0].session)) is not None:
            tracked.rows.update({row.number: row for row in rows if row.number in tracked.numbers})

    def skipped(self, applied: int, sessions: Sessions) -> None:
        """Note that a snapshot with `sessions` replaces the commands after `applied`."""
        for session, tracked in self._requests.items():
            tracked.search(session or "", sessions)
            tracked.gapless &= sessions.remembers(max(applied, tracked.after))

"""Describes the node waits of a message for its record. Pure code.

All facts come from the journal, so a wait adds nothing to the draft.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from coterie.proto.record_batch import MAX_NAME
from coterie.state.durable import paths
from coterie.state.durable.history_tables import PastStep
from coterie.state.durable.journal_entries import Entry
from coterie.state.durable.journal_values import DROPPED, KEPT_TEXT, SIGNALLED, TIMED_WAITS, UNFIT, EventKind, MarkKind, cut, mark_of
from coterie.state.durable.messages import Output


class PastWaits:
    """The node waits of one message.

    Args:
        entries: Its whole journal, including the marks.
        ended_at: The Unix time at which the message has ended, or None if it continues.
    """

    def __init__(self, entries: Sequence[Entry], ended_at: float | None) -> None:
        self._entries = entries
        self._ended_at = ended_at

    @cached_property
    def _by_id(self) -> dict[bytes, Entry]:
        return {each.id: each for each in self._entries}

    @cached_property
    def _receivers(self) -> dict[bytes, str]:
        """The actor of each signal and cancel, which only the path names."""
        events = paths.read_path(self._entries, 0.0, is_cancelled=False, is_too_late=False).events
        return {each.wait: each.callee for each in events if each.callee}

    def describe(self, kind: EventKind, entry: Entry, outcome: Output | None) -> PastStep:
        actor = "" if kind in TIMED_WAITS else self._receivers.get(entry.id, "")
        step = PastStep(kind.value, entry.id.hex(), entry.label[:MAX_NAME], actor[:MAX_NAME], "", entry.since, "waiting")
        # The call has seen this mark, so the mark counts even if an outcome has arrived meanwhile.
        if (mark := self._by_id.get(paths.failure_id(entry.id))) is not None and (ending := mark_of(mark)) is not None:
            seconds = max(0.0, mark.since + mark.took - entry.since)
            return step._replace(outcome="stopped" if ending is MarkKind.INTERRUPTED else ending.value, seconds=seconds)
        if outcome is None:
            return step if self._ended_at is None else step._replace(outcome="stopped", seconds=max(0.0, self._ended_at - entry.since))
        step = step._replace(seconds=max(0.0, entry.took))
        if outcome.kind == "error":
            return step._replace(outcome="failed", error=outcome.data[:KEPT_TEXT].decode(errors="ignore"))
        if kind is not EventKind.WAIT_FOR:
            return step._replace(outcome="succeeded", result=cut(outcome.data) if outcome.data else None)
        if outcome.target == SIGNALLED:
            return step._replace(outcome="unfit" if UNFIT in (outcome.headers or ()) else "signalled", result=cut(outcome.data))
        return step._replace(outcome="dropped" if outcome.target == DROPPED else "timed out")

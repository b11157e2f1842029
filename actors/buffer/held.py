"""Measures the records that positions hold beyond the retention.

Only those count towards a budget, so a function that keeps up holds nothing, however busy its topics are. The buffer writer names the
topics whose records it could not remove, and `survey` looks at no others. `budgets` has the rules.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

import attrs

from coterie.actors.buffer import budgets
from coterie.actors.buffer.budgets import Holding, Owner, Position
from coterie.actors.buffer.contract import UNBOUNDED, ReplicationBuffer, TopicState, Trim
from coterie.actors.errors import StorageError
from coterie.proto.record_batch import time_of
from coterie.proto.status_warnings import StatusWarning

INTERNAL: Final = "coterie."  # The names of coterie's own topics begin with this prefix.
# The next three numbers are the pause before a survey. It is short after a change, and long while positions only stay as they are.
SHORT_PAUSE: Final = 0.05  # seconds
LONG_PAUSE: Final = 1.0  # seconds
SURVEY_SHARE: Final = 20  # The pause after a survey is at least this many times as long as the survey.
# A server that has returned needs time to fetch its records. They stay as long as it was away, within these limits in seconds.
LEAST_CATCH_UP: Final = 5.0
MOST_CATCH_UP: Final = 60.0

AWAY: Final = Position(Owner.AWAY, "", is_running=False)
Cursor = tuple[Position, int]  # A position with its next record in a topic.


@attrs.define(eq=False)
class Verdict:
    """The result of the latest survey. Any thread may read it.

    Attributes:
        refused: {topic: why it refuses new publishes}.
    """

    refused: Mapping[str, str] = attrs.field(factory=dict)
    warnings: tuple[StatusWarning, ...] = ()


class HeldRecords:
    """Only the buffer writer calls the methods.

    Args:
        letter_topic: The dead-letter topic, which refuses nobody.

    Attributes:
        survey_at: The monotonic time of the next survey, or None.
    """

    def __init__(self, node: str, buffer: ReplicationBuffer, letter_topic: str = "") -> None:
        self._node = node
        self._buffer = buffer
        self._letter_topic = letter_topic
        self.verdict = Verdict()
        self.survey_at: float | None = None
        self._rest_until = 0.0  # No survey begins before this monotonic time.
        self._topics: set[str] = set()  # These topics may have records beyond their retention.
        # A position that has passed its budget holds these topics only from this record on.
        self._firsts: dict[Position, dict[str, int]] = {}
        self._away_since = 0.0
        self._away_until = 0.0  # Until this monotonic time, records stay for servers that are or were away. 0 after the end.

    def note(self, topic: str) -> None:
        """Note that retention had to spare records of a topic."""
        self._topics.add(topic)
        self.survey_at = self._rest_until

    def changed(self) -> None:
        """Note that a position has moved, begun or ended."""
        if self._topics:
            self.survey_at = self._rest_until

    def set_away(self, is_away: bool, now: float) -> None:
        """Note whether a server of the quorum is away."""
        if is_away and self._away_until != math.inf:
            self._away_since = self._away_since if self._away_until else now
            self._away_until = math.inf
        elif not is_away and self._away_until == math.inf:
            self._away_until = now + min(max(now - self._away_since, LEAST_CATCH_UP), MOST_CATCH_UP)
            self.survey_at = self._rest_until

    def first(self, topic: str, ended: Iterable[Cursor]) -> int:
        """Return the first record that positions without a process hold, or `UNBOUNDED`.

        Args:
            ended: The positions on this node that hold only within their budget.
        """
        cursors = [*ended, *self._away()]
        return min((max(cursor, self._firsts.get(position, {}).get(topic, 0)) for position, cursor in cursors), default=UNBOUNDED)

    def _away(self) -> list[Cursor]:
        return [(AWAY, 1)] if self._away_until else []

    def survey(
        self,
        budget: int,
        cursors: Callable[[str, TopicState], Iterable[Cursor]],
        limits: Callable[[str, TopicState], Trim],
        clock: Callable[[], float],
    ) -> bool:
        """Replace the verdict. Return whether further records may go now.

        Args:
            budget: The bytes that each position may hold.
            cursors: Returns the positions that hold a topic.
            limits: Returns what retention would remove from a topic without any position. No record from its `ceiling` on counts.
            clock: Returns the monotonic time.
        """
        began = clock()
        all_are_back = 0 < self._away_until <= began
        if all_are_back:
            self._away_until = 0.0
        held: defaultdict[Position, dict[str, Holding]] = defaultdict(dict)
        for name, topic in self._buffer.states(self._topics).items():
            if holders := [*cursors(name, topic), *self._away()]:
                with suppress(StorageError):  # The buffer has reported the damage, and this topic counts again after its repair.
                    for position, holding in self._holdings(topic, limits(name, topic), holders):
                        held[position][name] = holding
        self._topics = {name for holdings in held.values() for name in holdings}
        before = self._firsts
        self._judge(held, budget)
        now = clock()
        self._rest_until = now + max(SHORT_PAUSE, SURVEY_SHARE * (now - began))
        awaits_end = 0 < self._away_until < math.inf
        self.survey_at = max(self._rest_until, now + LONG_PAUSE) if self._topics or awaits_end else None
        return all_are_back or (bool(self._firsts) and self._firsts != before)

    def _holdings(self, topic: TopicState, trim: Trim, cursors: Iterable[Cursor]) -> Iterable[tuple[Position, Holding]]:
        """Yield what each position holds of a topic, by the mean size of its records."""
        count = topic.next_seq - topic.first_seq
        if not count or not topic.size:
            return
        retained_from = max(trim.below, topic.next_seq - count * trim.size // topic.size, self._first_since(topic, trim))
        for position, cursor in cursors:
            first = max(cursor, topic.first_seq)
            if (records := min(retained_from, trim.ceiling) - first) > 0:
                yield position, Holding(first, records, max(1, topic.size * records // count))

    def _first_since(self, topic: TopicState, trim: Trim) -> int:
        """Return the first record that is not too old."""
        if not trim.since:
            return topic.first_seq
        seqs = range(topic.first_seq, topic.next_seq)
        return topic.first_seq + bisect_left(seqs, trim.since, key=lambda seq: time_of(self._buffer.read(trim.topic, seq, 1, 1)[0].data))

    def _judge(self, held: Mapping[Position, Mapping[str, Holding]], budget: int) -> None:
        refused: dict[Position, list[str]] = {}
        self._firsts = {}
        for position, holdings in held.items():
            if position.owner is Owner.CLUSTER:
                refused[position] = [name for name in budgets.refused_topics(holdings, budget) if self._may_refuse(name)]
            elif not position.is_running and (firsts := budgets.firsts_within(holdings, budget)):
                self._firsts[position] = firsts
        reasons = {position: budgets.refusal(position, budget) for position, names in refused.items() if names}
        self.verdict.refused = {name: reason for position, reason in reasons.items() for name in refused[position]}
        self.verdict.warnings = tuple(budgets.warnings(held, refused, budget, self._node))

    def _may_refuse(self, topic: str) -> bool:
        return topic != self._letter_topic and not topic.startswith(INTERNAL)

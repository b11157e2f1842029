"""Lets a record that may have killed its process run alone in that process.

All records in a dying process look alike, whatever their topic or handler. So a death proves something only if one record was there.
Other records wait for such a trial only for a limited time, because the suspect may hang, or may wait for one of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coterie.actors.delivery.topic_queue import TopicQueue

MAX_DOUBLINGS: Final = 9  # The time for a trial is one second, and doubles with each of the suspect's first deaths.


class Trials:
    """The batches that one process has, and the topics that wait for it."""

    def __init__(self) -> None:
        self.until = 0.0  # While there are suspects, topics wait for them until this monotonic time.
        self._unanswered = 0  # The process has this many batches.
        self._alone: object = None  # The process has had no other batch since it got this one.
        # These topics wait for their trial or are in it. Each value ends the topic's wait.
        self._suspects: dict[TopicQueue, Callable[[], None]] = {}
        self._others: dict[TopicQueue, Callable[[], None]] = {}  # These topics wait until no suspect is left.

    @property
    def has_suspects(self) -> bool:
        return bool(self._suspects)

    def must_wait(self, topic: TopicQueue, is_suspect: bool, now: float, wake: Callable[[], None]) -> bool:
        """Return whether a topic must wait for `wake`, or at most until `until`."""
        if is_suspect:
            if not self._suspects:
                self.until = now + (1 << min(topic.deaths, MAX_DOUBLINGS))
            self._suspects[topic] = wake
            return self._unanswered > 0 and now < self.until
        if self._suspects and now < self.until:
            self._others[topic] = wake
            return True
        return False

    def sent(self, batch: object) -> None:
        self._alone = None if self._unanswered else batch
        self._unanswered += 1

    def answered(self, topic: TopicQueue, batch: object) -> bool:
        """Note the end of a batch. Return whether it was alone all the time."""
        was_alone, self._alone = self._alone is batch, None
        self._unanswered -= 1
        self.leave(topic)
        return was_alone

    def leave(self, topic: TopicQueue) -> None:
        """End the trial or the wait of a topic, and wake the topics that come next."""
        self._suspects.pop(topic, None)
        self._others.pop(topic, None)
        if not self._suspects:
            for wake in self._others.values():
                wake()
            self._others.clear()
        elif not self._unanswered:
            next(iter(self._suspects.values()))()

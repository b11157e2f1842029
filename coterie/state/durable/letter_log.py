"""Logs the dead letters of actors at a limited rate, and counts the rest."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from coterie.proto.dead_letter import PREFIX
from coterie.state.durable.messages import key_in, label_in
from coterie.state.durable.outputs import LetterMade
from coterie.state.ports import Ports
from coterie.transport.escaping import as_argument, escaped

PERIOD: Final = 10.0  # The limit for logged letters applies to periods of this many seconds.
MOST_LINES: Final = 10  # Each actor can log this many letters in a period, so that a flood from one actor hides no other actor's letter.


class LetterLog:
    """Call `end_period` at `wake_at`, and when the node stops."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._started = ports.wall()
        self._counts: Counter[str] = Counter()  # This counts each actor's dead letters in the current period.
        self.wake_at = math.inf

    def add(self, letter: LetterMade) -> None:
        # A restart replays the Raft log, and letters from before the restart must not be logged again.
        if letter.time < self._started <= self._ports.wall():
            return
        self.wake_at = min(self.wake_at, self._ports.now() + PERIOD)
        self._counts[letter.actor] += 1
        if self._counts[letter.actor] <= MOST_LINES:
            key = key_in(letter.headers)
            call = f"{label_in(letter.headers) or 'on_receive':.200}" + (f" of the key {key!r}" if key else "")
            reason = letter.headers.get(PREFIX + "reason", "")[:500]
            text = "the actor %r has a dead letter for %s: %s; see `coterie actors letters %s`"
            self._ports.log.error(text, letter.actor, escaped(call), escaped(reason), as_argument(letter.actor))

    def end_period(self) -> None:
        for actor, count in self._counts.items():
            if count > MOST_LINES:
                text = "the actor %r has more dead letters (%d), which were not logged; see `coterie actors letters %s`"
                self._ports.log.error(text, actor, count - MOST_LINES, as_argument(actor))
        self._counts.clear()
        self.wake_at = math.inf

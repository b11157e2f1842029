"""Tells the open letters of actors the numbers of their copies on the topic.

Every node does this, so it outlasts a leader. A node that starts also searches its buffer, in case all nodes have ended too early.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from coterie.actors.errors import CoterieError
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.procedures import Procedure
from coterie.proto.dead_letter import LETTER_ID
from coterie.proto.packing import pack
from coterie.proto.record_batch import Record, content_of
from coterie.state.codec import decode_result
from coterie.state.durable.key_queries import decode_unnumbered
from coterie.state.durable.repairs import NumberLetters
from coterie.state.messages import StateCommand, StateRead, request

STEP: Final = 512  # One command numbers at most this many letters.
DELAY: Final = (0.02, 0.3)  # A node waits a random number of seconds in this range, so the later nodes usually find nothing to do.
RETRY_PAUSE: Final = 1.0  # A failed attempt is retried after this many seconds.


class LetterNumbers:
    def __init__(self, state: Callable[[StateCommand | StateRead], LightFuture], start: Callable[[Procedure[None]], None]) -> None:
        self._state = state
        self._start = start
        self._new: dict[int, str] = {}  # This dict maps a new letter's number to its `LETTER_ID`. `_drain` runs while it has entries.

    def arrived(self, records: Iterable[tuple[int, Record]]) -> None:
        was_idle = not self._new
        self._new |= _ids(records)
        if was_idle and self._new:
            self._start(self._drain())

    def search(self, latest_first: Iterator[tuple[int, Record]]) -> Procedure[None]:
        """Go through stored records until each open letter has a number."""
        # A search reads fewer than `STEP` records at a time, since each may be large.
        while records := list(islice(latest_first, STEP // 8)):
            if not (yield from self._store(_ids(records))):
                return

    def _drain(self) -> Procedure[None]:
        while self._new:
            if len(self._new) < STEP:
                yield random.SystemRandom().uniform(*DELAY)
            numbers = dict(islice(self._new.items(), STEP))
            yield from self._store(numbers)
            for number in numbers:
                del self._new[number]

    def _store(self, numbers: dict[int, str]) -> Procedure[int]:
        """Store the numbers that are news. Returns how many letters still lack one."""
        while True:
            try:
                lacking, news = decode_unnumbered((yield self._state(StateRead("unnumbered", pack(list(numbers.items()))))))
                if news:
                    command = request(NumberLetters(dict(news)))
                    command.continues = True
                    decode_result((yield self._state(command)).result)  # Decoding raises the error if the batch has failed.
            except CoterieError:
                yield RETRY_PAUSE
            else:
                return lacking - len(news)


def _ids(records: Iterable[tuple[int, Record]]) -> dict[int, str]:
    return {number: header for number, record in records if (header := (content_of(record)[1] or {}).get(LETTER_ID))}

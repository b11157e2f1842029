"""Salvages the dead letters of actors. Their index by number is built anew.

A lost letter counts as dismissed, so its copy can still be requeued once. A closed letter with a lost fate counts as requeued.
"""

from __future__ import annotations

from collections.abc import Iterator

from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Remains
from coterie.proto.formats import FORMAT_11
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.letters import EARLIER, FATES, FATES_IN_ROW, NUMBERS, OPEN_LETTERS, Fate, Letter
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import FAILED
from coterie.state.tables import number_key


class OldLetters:
    """Call `load` before the journals are loaded.

    Attributes:
        journals: The actor and the row of each journal that an intact letter owns.
        lost: The number of lost letters, for each actor that has some.
    """

    def __init__(self, old: Remains, actors: ActorTable) -> None:
        self._old = old
        self._actors = actors
        self._letters = actors.open_letters
        self._last_stored = self._letters.last_id
        self._lacks_fates = old.missing(FATES.letter) > 0
        self._intact: set[int] = set()
        self._lost_marks: list[str] = []  # These actors have lost a row of `FAILED`.
        # This is the last letter id that is certain, because a lost output may have taken the next one.
        self._last_certain: int | None = None
        self._skipped = 0  # This many lost outputs may have taken a letter id.
        self.journals: set[tuple[str, bytes]] = set()
        self.lost: dict[str, int] = {}

    def load(self) -> Iterator[None]:
        old = self._old
        yield from self._load_fates()
        for name, table in self._letters.items():
            self._actors[name].letter_bytes = 0
            for _, body in old.rows(table.prefix):
                self._add(OPEN_LETTERS.decode(body))
                yield
            if missing := old.counts.get(table.prefix, 0) - len(table):
                self.lost[name] = missing
            marks = self._actors.timers[name].failed
            for row, body in old.rows(marks.prefix):
                marks.add(row, FAILED.decode(body))
                yield
            if old.counts.get(marks.prefix, 0) > len(marks):
                self._lost_marks.append(name)

    def _load_fates(self) -> Iterator[None]:
        fates = self._letters.fates
        for row, body in self._old.rows(FATES.letter):
            fates.add(row, FATES.decode(body))
            yield
        for first in range(0, self._last_stored + 1, FATES_IN_ROW) if self._lacks_fates else ():
            row = number_key(first // FATES_IN_ROW)
            if fates.get(row) is None:
                ids = range(first, first + FATES_IN_ROW)
                fates.add(row, bytes(Fate.REQUEUED if 0 < each <= self._last_stored else Fate.UNKEPT for each in ids))
                yield

    def _add(self, letter: Letter) -> None:
        self._letters[letter.actor].add(number_key(letter.id), letter)
        self._letters.set_fate(letter.id, Fate.OPEN)
        self._actors[letter.actor].letter_bytes += letter.size
        self._intact.add(letter.id)
        if letter.number:
            self._letters.numbers.add(number_key(letter.number), (letter.actor, letter.id))
        if (identity := letter.identity) is not None and identity.is_kept:
            self.journals.add((letter.actor, journal_key(letter.key, identity.topic, identity.seq)))

    # -- later commands ---------------------------------------------------------------------------------------------------------

    def lacks_fate(self, letter_id: int) -> bool:
        """Return whether a lost row may have said what became of a letter."""
        if not self._lacks_fates or letter_id in self._intact or self._last_stored < letter_id < EARLIER:
            return False
        return self._old.get(FATES.letter + number_key(letter_id // FATES_IN_ROW)) is None

    def note_lost_output(self) -> None:
        """Note that a lost output is sent. The first time, it may have become a letter."""
        if self._actors.format >= FORMAT_11:
            self._skipped += 1
            if self._last_certain is None:
                self._last_certain = self._letters.last_id

    def finish(self, filler: bytes) -> Iterator[Loss]:
        """Close the lost letters. `filler` is the data that stands for a lost `tell`."""
        letters = self._letters
        if self._last_certain not in (None, letters.last_id):  # If a letter and its copy had different ids, both could be requeued.
            raise Unsalvageable("an output of an actor is damaged, and the ids of later dead letters may depend on it")
        letters.last_id += self._skipped
        for name, table in letters.items():
            for letter_id in [each.id for _, each in table.items(number_key(self._last_stored + 1)) if each.data == filler]:
                letters.close(name, letter_id, Fate.DISMISSED)
        if self.lost:
            yield from self._dismiss_lost()
        if self._lacks_fates:
            yield Loss("letters", "", "", "the fates of some closed letters are lost, so they count as requeued, even if they were not")
            yield Loss("letters", "", "", "a letter from before version 0.8.0 may have lost its fate, so a second requeue may repeat it")
        for name in self._lost_marks:
            yield Loss("letters", name, "", "some letters of its timers count as outdated, so their requeue has no effect")

    def _dismiss_lost(self) -> Iterator[Loss]:
        letters = self._letters
        for row, body in self._old.rows(FATES.letter):
            for letter_id, fate in enumerate(FATES.decode(body), int.from_bytes(row) * FATES_IN_ROW):
                if fate == Fate.OPEN and letter_id not in self._intact and letters.fate_of(letter_id) is Fate.OPEN:
                    letters.set_fate(letter_id, Fate.DISMISSED)
        unnamed = dict(self.lost)
        for row, body in self._old.rows(NUMBERS.letter):
            name, letter_id = NUMBERS.decode(body)
            if letter_id not in self._intact and name in unnamed:
                unnamed[name] -= 1
                yield Loss("letters", name, str(int.from_bytes(row)), "this open letter is lost; `coterie dead-letters` may have its copy")
        for name, count in unnamed.items():
            if count > 0:
                yield Loss("letters", name, "", f"open letters are lost, but `coterie dead-letters` may have their copies: {count}")

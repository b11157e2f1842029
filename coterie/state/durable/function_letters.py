"""Keeps the letters of unfit records of topic functions, from format 15 on.

Unlike an actor's letter, such a letter is on the topic first, and its node then stores it here. Its copy has no id of its own, so its
`Fate` is stored under `earlier_id`. Its row takes its id from those of actors, so one list can page through both. Pure code.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from coterie.proto import warning_kinds
from coterie.proto.dead_letter import PREFIX
from coterie.proto.status_warnings import StatusWarning
from coterie.state.commands import NOTHING, Done, Result
from coterie.state.durable.grants import Clock
from coterie.state.durable.letters import KEPT_ON, MAX_OPEN, MAX_OPEN_BYTES, Fate, Letter, OpenLetters, earlier_id
from coterie.state.durable.repairs import KeepLetter
from coterie.state.table_kinds import REBUILT, Copied, Kind, Scope
from coterie.state.tables import Tables, number_key, pack, text_key
from coterie.transport.escaping import as_argument


class Totals(NamedTuple):
    """The letters of one function."""

    name: str
    open: int = 0
    size: int = 0  # The size of the open letters, in bytes.
    unkept: int = 0  # This many letters have exceeded the limits, so only the topic has them.
    last_unkept: int = 0  # The number of the latest such letter. Each host reports it, but it counts once.


# This table holds the open letters, by the name of their function and their id.
FUNCTION_LETTERS: Final = Kind[Letter](
    b"fl", pack, msgspec.msgpack.Decoder(Letter).decode, scope=Scope.ALL_ACTORS, salvage=Copied("letters of topic functions")
)
# This table maps the `earlier_id` of a copy to the key of its open letter.
COPIES: Final = Kind[bytes](b"fc", scope=Scope.ALL_ACTORS, salvage=REBUILT, index_of=(FUNCTION_LETTERS,))
TOTALS: Final = Kind[Totals](b"ft", pack, msgspec.msgpack.Decoder(Totals).decode, scope=Scope.ALL_ACTORS, salvage=REBUILT)
# This table maps a function and a record to the number of the letter that was opened for them, for ever. A host that has been away, or
# a process that replays the topic, writes another copy, which must not open a second letter.
ORIGINS: Final = Kind[int](b"fo", scope=Scope.ALL_ACTORS, salvage=Copied("records that topic functions have set aside"))


def copy_id(letter: Letter) -> int:
    """Return the id under which the fate of a function's letter is stored."""
    return earlier_id(letter.number, letter.headers)


def _key(name: str, letter_id: int) -> bytes:
    return text_key(name) + number_key(letter_id)


class FunctionLetters:
    """The open letters of all topic functions."""

    def __init__(self, tables: Tables, of_actors: OpenLetters, clock: Clock) -> None:
        self._of_actors = of_actors
        self._clock = clock
        self.rows = tables.open(FUNCTION_LETTERS)
        self._copies = tables.open(COPIES)
        self._totals = tables.open(TOTALS)
        self._origins = tables.open(ORIGINS)

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def __contains__(self, name: str) -> bool:
        return self._totals.get(text_key(name)) is not None

    def totals_of(self, name: str) -> Totals:
        return self._totals.get(text_key(name)) or Totals(name)

    def of_copy(self, letter_id: int) -> Letter | None:
        """Return the open letter whose copy has this `earlier_id`."""
        key = self._copies.get(number_key(letter_id))
        return None if key is None else self.rows[key]

    def has(self, letter: Letter) -> bool:
        return self.rows.get(_key(letter.actor, letter.id)) is not None

    def between(self, name: str, after: int, through: int) -> Iterator[Letter]:
        """Yield a function's letters in a range of ids, oldest first."""
        return (letter for _, letter in self.rows.items(_key(name, after + 1), _key(name, through + 1)))

    def latest(self, topic: str, before: int) -> Iterator[Letter]:
        """Yield the letters whose numbers on this topic are below one, latest first."""
        low, high = (number_key(earlier_id(number, {KEPT_ON: topic})) for number in (0, before))
        return (self.rows[key] for _, key in self._copies.items(low, high, reverse=True))

    def warnings(self) -> Iterator[StatusWarning]:
        for _, totals in self._totals.items():  # noqa: PERF102 - A Table is not a dict.
            if totals.open or totals.unkept:
                name = as_argument(totals.name)
                unkept = f"only the topic has {totals.unkept:,} of them, so its retention may remove those; " if totals.unkept else ""
                yield warning_kinds.FUNCTION_LETTERS(
                    f"the topic function {totals.name!r} has dead letters ({totals.open + totals.unkept:,}) of records that don't fit it; "
                    f"{unkept}see `coterie actors letters {name}`, correct the cause, and run `coterie actors requeue {name}`, "
                    f"or run `coterie actors dismiss {name}`"
                )

    # -- changes ----------------------------------------------------------------------------------------------------------------

    def keep(self, command: KeepLetter, index: int) -> Result:
        letter = Letter(self._of_actors.last_id + 1, command.function, self._clock.time, command.data, command.headers, command.number)
        if self.of_copy(copy_id(letter)) is not None or self._of_actors.fate_of(copy_id(letter)) is not Fate.UNKEPT:
            return NOTHING
        origin = text_key(letter.actor, *(letter.headers.get(PREFIX + field, "") for field in ("topic", "seq", "index")))
        totals = self.totals_of(letter.actor)
        if self._origins.get(origin) is not None:
            self._of_actors.set_fate(copy_id(letter), Fate.DISMISSED)
        elif totals.open < MAX_OPEN and totals.size < MAX_OPEN_BYTES:
            self._of_actors.last_id = letter.id
            self._origins.add(origin, letter.number)
            self.rows.add(_key(letter.actor, letter.id), letter)
            self.index(letter)
        elif letter.number > totals.last_unkept:
            self._store(totals._replace(unkept=totals.unkept + 1, last_unkept=letter.number))
        return Done(index)

    def index(self, letter: Letter) -> None:
        """Enter a letter that has a row into the other tables."""
        self._copies.add(number_key(copy_id(letter)), _key(letter.actor, letter.id))
        totals = self.totals_of(letter.actor)
        self._store(totals._replace(open=totals.open + 1, size=totals.size + letter.size))

    def close(self, letter: Letter, fate: Fate) -> None:
        self.rows.remove(_key(letter.actor, letter.id))
        self._copies.remove(number_key(copy_id(letter)))
        totals = self.totals_of(letter.actor)
        self._store(totals._replace(open=totals.open - 1, size=totals.size - letter.size))
        self._of_actors.set_fate(copy_id(letter), fate)

    def dismiss_unkept(self, name: str) -> bool:
        """Stop counting the letters that only the topic has. Returns False for none."""
        totals = self.totals_of(name)
        if totals.unkept:
            self._store(totals._replace(unkept=0, last_unkept=0))
        return totals.unkept > 0

    def _store(self, totals: Totals) -> None:
        (self._totals.replace if totals.name in self else self._totals.add)(text_key(totals.name), totals)

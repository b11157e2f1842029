"""Reads the open letters of actors and functions. They are often personal data.

op              data                                       answer
open_letters    [name, key, method, after, most]           a `LetterList` of one name, oldest first. It continues by id
latest_letters  [before, most, topic]                      a `LetterList` of all owners, latest first. It continues by number
letter_fates    [id, …]                                    [`Fate`, …]
"""

from __future__ import annotations

import heapq
from typing import Annotated, Final, NamedTuple

import msgspec

from coterie.state.durable.letters import Fate, Letter, first_letters
from coterie.state.durable.messages import Number
from coterie.state.durable.repairs import MAX_STEP, Rows
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.requeues import owns_letters, page_of_letters
from coterie.state.durable.table import ActorTable

QUERIES: Final = ("open_letters", "latest_letters", "letter_fates")


class LetterList(msgspec.Struct, array_like=True):
    letters: list[Letter]
    next: int | None = None  # The next page continues from this value, and may be empty. None means that there is no next page.
    total: int = 0  # The number of the actor's open letters, whether they match the query or not.
    unkept: int = 0  # The number of the actor's dead letters that exist only on the topic.
    last_id: int = 0  # The id of the newest letter in the cluster. Pass it as `ChangeLetters.through`.
    refusal: str = ""


class _Latest(NamedTuple):
    before: Number
    most: Rows
    topic: str = ""  # The dead-letter topic, on which the letters of functions have their numbers.


_OPEN: Final = msgspec.msgpack.Decoder(tuple[str, str, str, Number, Rows])
_LATEST: Final = msgspec.msgpack.Decoder(_Latest)
_FATES: Final = msgspec.msgpack.Decoder(Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=MAX_STEP)])
decode_letters: Final = msgspec.msgpack.Decoder(LetterList).decode
decode_fates: Final = msgspec.msgpack.Decoder(list[Fate]).decode


def answer(table: ActorTable, op: str, data: bytes) -> LetterList | list[Fate]:
    """Raises msgspec.DecodeError."""
    if op == "letter_fates":
        return [Fate.OPEN if table.function_letters.of_copy(each) else table.open_letters.fate_of(each) for each in _FATES.decode(data)]
    if op == "open_letters":
        return _of_actor(table, *_OPEN.decode(data))
    before, most, topic = _LATEST.decode(data)
    both = table.open_letters.latest(before), table.function_letters.latest(topic, before)
    letters, is_full = first_letters(heapq.merge(*both, key=lambda letter: letter.number, reverse=True), most)
    return LetterList(letters, letters[-1].number if is_full else None)


def _of_actor(table: ActorTable, name: str, key: str, method: str, after: int, most: int) -> LetterList:
    if not owns_letters(table, name):
        return LetterList([], refusal=unknown_actor(name))
    rows = table.open_letters
    letters, following = page_of_letters(table, name, after, rows.last_id, most)
    of_function = table.function_letters.totals_of(name)
    total = len(rows.get(name, ())) + of_function.open
    unkept = (table.unkept[name].number if name in table.unkept else 0) + of_function.unkept
    return LetterList([each for each in letters if each.matches(key, method)], following, total, unkept, rows.last_id)

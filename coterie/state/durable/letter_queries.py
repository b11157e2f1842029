"""Reads the open letters of actors. They are often personal data.

op              data                                       answer
open_letters    [name, key, method, after, most]           a `LetterList` of one actor, oldest first. It continues by id
latest_letters  [before, most]                             a `LetterList` of all actors, latest first. It continues by number
letter_fates    [id, …]                                    [`Fate`, …]
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from coterie.state.durable.letters import Fate, Letter, first_letters
from coterie.state.durable.messages import Number
from coterie.state.durable.repairs import MAX_STEP, Rows
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.table import ActorTable

QUERIES: Final = ("open_letters", "latest_letters", "letter_fates")


class LetterList(msgspec.Struct, array_like=True):
    letters: list[Letter]
    next: int | None = None  # The next page continues from this value, and may be empty. None means that there is no next page.
    total: int = 0  # The number of the actor's open letters, whether they match the query or not.
    unkept: int = 0  # The number of the actor's dead letters that exist only on the topic.
    last_id: int = 0  # The id of the newest letter in the cluster. Pass it as `ChangeLetters.through`.
    refusal: str = ""


_OPEN: Final = msgspec.msgpack.Decoder(tuple[str, str, str, Number, Rows])
_LATEST: Final = msgspec.msgpack.Decoder(tuple[Number, Rows])
_FATES: Final = msgspec.msgpack.Decoder(Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=MAX_STEP)])
decode_letters: Final = msgspec.msgpack.Decoder(LetterList).decode
decode_fates: Final = msgspec.msgpack.Decoder(list[Fate]).decode


def answer(table: ActorTable, op: str, data: bytes) -> LetterList | list[Fate]:
    """Raises msgspec.DecodeError."""
    if op == "letter_fates":
        return [table.open_letters.fate_of(each) for each in _FATES.decode(data)]
    if op == "open_letters":
        return _of_actor(table, *_OPEN.decode(data))
    before, most = _LATEST.decode(data)
    letters, is_full = first_letters(table.open_letters.latest(before), most)
    return LetterList(letters, letters[-1].number if is_full else None)


def _of_actor(table: ActorTable, name: str, key: str, method: str, after: int, most: int) -> LetterList:
    if name not in table:
        return LetterList([], refusal=unknown_actor(name))
    rows = table.open_letters
    letters, following = rows.page(name, after, rows.last_id, most)
    unkept = table.unkept[name].number if name in table.unkept else 0
    return LetterList([each for each in letters if each.matches(key, method)], following, len(rows[name]), unkept, rows.last_id)

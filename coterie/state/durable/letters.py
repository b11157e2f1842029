"""Keeps the dead letters of actors, from format 11 on. Pure code.

An *open* letter is a row, and its record on the topic is only a *copy*. Each letter also has one byte that stays for ever, its `Fate`.
So no copy can be requeued twice, however long some node retains it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgspec

from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.proto.dead_letter import FIRST_TICKET, LETTER_ID, LETTER_TIMER, PREFIX, letter_headers
from coterie.proto.formats import FORMAT_14
from coterie.proto.record_batch import CALLER_HEADER, IDENTITY_HEADER, KEY_HEADER, NUMBER_HEADER, ORDER_HEADER, TIMER_HEADER
from coterie.state.durable.grants import Clock
from coterie.state.durable.mailbox import PAGE_BYTES
from coterie.state.durable.messages import MAILBOX, METHOD, Identity, Message, Output, Waiting, key_in, label_in, seq_of, size_of
from coterie.state.durable.replies import ActorRecord
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key

# The next two limits bound the open letters of one actor, class with keys or topic function. They are part of the protocol.
MAX_OPEN: Final = 250_000
MAX_OPEN_BYTES: Final = 256 << 20
FATES_IN_ROW: Final = 256
EARLIER: Final = 1 << 62  # Ids from this number on stand for copies without an id: those of topic functions, or from before format 11.
# This header names the dead-letter topic that has a letter's copy. The code that reads the copy adds the header.
KEPT_ON: Final = PREFIX + "kept-on"
_NOT_COPIED: Final = (PREFIX, ORDER_HEADER, TIMER_HEADER, NUMBER_HEADER)


class Fate(IntEnum):
    """The state of a dead letter. Only the first three states allow a requeue."""

    UNKEPT = 0  # Only the topic has the letter, because it exceeded the limits for open letters, or is from before format 11.
    OPEN = 1
    DISMISSED = 2
    REQUEUED = 3
    OUTDATED = 4  # Somebody has tried to requeue the letter after its timer was replaced, cancelled or deleted.
    ERASED = 5


class Letter(NamedTuple):
    """An open dead letter, with the data and the headers of its copy on the topic.

    From format 14 on, it also names the actor that has sent its message. The copy doesn't, because no erasure could clear that.
    """

    id: int
    actor: str  # The name of the actor that has failed on the message, or could not send it.
    time: float
    data: bytes
    headers: dict[str, str]
    number: int = 0  # The number of the letter's copy on the topic, or 0 if that is not known yet.

    @property
    def key(self) -> str:
        return key_in(self.headers)

    @property
    def topic(self) -> str:
        return self.headers.get(PREFIX + "topic", "")

    @property
    def identity(self) -> Identity | None:
        return Identity.parse(self.headers.get(IDENTITY_HEADER, ""))

    @property
    def size(self) -> int:
        return size_of(Output("publish", "", self.data, self.headers))

    def matches(self, key: str, method: str) -> bool:
        # If the actor failed to send the message, the key in the headers belongs to the receiver, and not to this actor.
        own_key = self.key if self.topic == MAILBOX + self.actor else ""
        return key in ("", own_key) and method.removesuffix(METHOD) in ("", label_in(self.headers).removesuffix(METHOD))

    def requeued_headers(self, with_sender: bool) -> dict[str, str]:
        """Return the headers of its message, apart from that of a timer."""
        kept = (FOR_HANDLER, IDENTITY_HEADER, FIRST_TICKET, *([CALLER_HEADER] if with_sender else []))
        headers = {name: value for name, value in self.headers.items() if name in kept or not name.startswith(_NOT_COPIED)}
        return headers | {REQUEUED: str(self.number)}


# This table holds an actor's open letters by id.
OPEN_LETTERS: Final = Kind[Letter](b"B", pack, msgspec.msgpack.Decoder(Letter).decode, scope=Scope.ACTOR, salvage=REBUILT)
# This table has one byte for the `Fate` of each letter. The row `id // FATES_IN_ROW` holds the byte for an id.
FATES: Final = Kind[bytes](b"C", scope=Scope.ALL_ACTORS, salvage=REBUILT)
# This table maps the number of a copy on the topic to the actor and the id of its open letter, once that number is known.
NUMBERS: Final = Kind[tuple[str, int]](b"E", scope=Scope.ALL_ACTORS, salvage=REBUILT)


class OpenLetters(dict[str, Table[Letter]]):
    """The open letters of each actor, and the fates of all."""

    def __init__(self, tables: Tables, actors: Mapping[str, ActorRecord], clock: Clock) -> None:
        super().__init__()
        self._tables = tables
        self._actors = actors
        self._clock = clock
        self.fates = tables.open(FATES)
        self.numbers = tables.open(NUMBERS)
        self.last_id = 0

    def add_actor(self, name: str) -> None:
        self[name] = self._tables.open(OPEN_LETTERS, text_key(name))

    def all_tables(self) -> list[Table[Any]]:
        return [self.fates, self.numbers, *self.values()]

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def fate_of(self, letter_id: int) -> Fate:
        row, place = divmod(letter_id, FATES_IN_ROW)
        fates = self.fates.get(number_key(row))
        return Fate.UNKEPT if fates is None else Fate(fates[place])

    def find(self, name: str, letter_id: int) -> Letter | None:
        return self[name].get(number_key(letter_id)) if name in self else None

    def numbered(self, number: int) -> Letter | None:
        place = self.numbers.get(number_key(number))
        return None if place is None else self.find(*place)

    def between(self, name: str, after: int, through: int) -> Iterator[Letter]:
        """Yield an actor's letters in a range of ids, oldest first."""
        return (letter for _, letter in self[name].items(number_key(after + 1), number_key(through + 1)))

    def latest(self, before: int) -> Iterator[Letter]:
        """Yield the letters of all actors whose numbers are below this one, latest first."""
        for _, (name, letter_id) in self.numbers.items(high=number_key(before), reverse=True):  # noqa: PERF102 - A Table is not a dict.
            yield self[name][number_key(letter_id)]

    # -- changes ----------------------------------------------------------------------------------------------------------------

    def add(self, name: str, copy: Output) -> tuple[Output, bool]:
        """Give a new letter its id. Returns its copy, and whether it is open."""
        self.last_id += 1
        headers = (copy.headers or {}) | {LETTER_ID: f"{self.last_id} {name}"}
        letter = Letter(self.last_id, name, self._clock.time, copy.data, headers)
        has_outcomes = (identity := letter.identity) is not None and identity.is_kept
        is_open = name in self and (has_outcomes or (len(self[name]) < MAX_OPEN and self._actors[name].letter_bytes < MAX_OPEN_BYTES))
        if is_open:
            self[name].add(number_key(letter.id), letter)
            self._actors[name].letter_bytes += letter.size
            self.set_fate(letter.id, Fate.OPEN)
        return copy._replace(headers=without_sender(headers) if self._clock.format >= FORMAT_14 else headers), is_open

    def set_number(self, name: str, letter_id: int, number: int) -> None:
        letter = self.find(name, letter_id)
        # If the dead-letter topic was changed, an earlier letter may already have this number.
        if letter is not None and number and not letter.number and self.numbers.get(number_key(number)) is None:
            self[name].replace(number_key(letter_id), letter._replace(number=number))
            self.numbers.add(number_key(number), (name, letter_id))

    def close(self, name: str, letter_id: int, fate: Fate) -> None:
        """Set the fate of a letter, and remove its row if it has one."""
        if (letter := self.find(name, letter_id)) is not None:
            self[name].remove(number_key(letter_id))
            self._actors[name].letter_bytes -= letter.size
            if letter.number:
                self.numbers.remove(number_key(letter.number))
        self.set_fate(letter_id, fate)

    def set_fate(self, letter_id: int, fate: Fate) -> None:
        row, place = divmod(letter_id, FATES_IN_ROW)
        before = self.fates.get(number_key(row))
        fates = bytearray(before or FATES_IN_ROW)
        fates[place] = fate
        (self.fates.add if before is None else self.fates.replace)(number_key(row), bytes(fates))

    def drop_some(self, name: str) -> int:
        """Dismiss some letters of a deleted actor. Returns how many are left."""
        for letter in first_letters(self.between(name, 0, self.last_id), FATES_IN_ROW)[0]:
            self.close(name, letter.id, Fate.DISMISSED)
        return len(self[name])


def first_letters(letters: Iterable[Letter], most: int) -> tuple[list[Letter], bool]:
    """Return as many letters as fit into a page, and whether that is full."""
    found = []
    size = 0
    for letter in letters:
        found.append(letter)
        size += letter.size
        if len(found) == most or size >= PAGE_BYTES:
            return found, True
    return found, False


def place_of(number: int, headers: Mapping[str, str]) -> tuple[str, int] | None:
    """Return the actor and the id of a copy. None: these rules don't concern it."""
    letter_id, _, name = headers.get(LETTER_ID, "").partition(" ")
    if name and letter_id.isdecimal() and len(letter_id) < 19:
        return name, int(letter_id) or earlier_id(number, headers)
    topic = headers.get(PREFIX + "topic", "")
    return (topic.removeprefix(MAILBOX), earlier_id(number, headers)) if topic.startswith(MAILBOX) else None


def earlier_id(number: int, headers: Mapping[str, str]) -> int:
    """Return the id that a copy has if it is from before format 11.

    Each dead-letter topic numbers its copies from 1, so 22 bits of its name's checksum choose a range of ids.
    """
    checksum = zlib.crc32(headers.get(KEPT_ON, "").encode())
    return EARLIER + (checksum >> 10 << 40) + number


def with_owner(headers: dict[str, str], name: str) -> dict[str, str]:
    """Mark a copy from before format 11 as that of an actor, for `place_of`."""
    return {LETTER_ID: f"0 {name}"} | headers


def without_sender(headers: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name != CALLER_HEADER}


class Failed(NamedTuple):
    """Who has failed on a message, and why."""

    actor: str
    key: str
    node: str
    attempts: int
    reason: str


def letter_for(message: Message, failed: Failed, letters: str, with_identity: bool) -> Output:
    """Return the output that sets a message aside."""
    topic = message.topic or MAILBOX + failed.actor
    own = {name: value for name, value in (message.headers or {}).items() if not name.startswith(_NOT_COPIED)}
    own |= {KEY_HEADER: failed.key} if failed.key else {}
    own |= {IDENTITY_HEADER: str(Identity.of(message))} if with_identity else {}
    failure = letter_headers(topic, seq_of(message), message.entry, message.time, failed.node, failed.attempts, failed.reason)
    return Output("publish", letters, message.data or b"", own | failure | {FOR_HANDLER: failed.actor})


def failed_mail(name: str, outputs: Sequence[Output], letters: str) -> dict[int, int]:
    """Return {`seq_of` a message of the mailbox: its letter's place in the outputs}."""
    found = {}
    for place, output in enumerate(outputs):
        if output.target == letters and (headers := output.headers) and headers.get(PREFIX + "topic") == MAILBOX + name:
            seq = headers.get(PREFIX + "seq", "")
            if seq.isdecimal() and len(seq) < 20:
                found[int(seq)] = place
    return found


def with_origins(outputs: Sequence[Output], failed: Mapping[int, int], handled: Sequence[Waiting], form: int) -> list[Output]:
    """Return the outputs, in which each letter names its timer or its sending actor."""
    named = list(outputs)
    for message, *_ in handled if failed else ():
        if message.headers and (place := failed.get(seq_of(message))) is not None:
            headers = dict(named[place].headers or {})
            if TIMER_HEADER in message.headers:
                headers[LETTER_TIMER] = message.headers[TIMER_HEADER]
            if CALLER_HEADER in message.headers and form >= FORMAT_14:
                headers[CALLER_HEADER] = message.headers[CALLER_HEADER]
            named[place] = named[place]._replace(headers=headers)
    return named

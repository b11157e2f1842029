"""Salvages maps and stores. A later command never builds on a lost value."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from coterie.actors.buffer.storage import Row
from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.salvage.part import Part, Remains, first_texts
from coterie.state.codec import of_row
from coterie.state.commands import Command, Delete, PutKey
from coterie.state.map_tables import LETTER, SORTING_BYTES
from coterie.state.maps import StoredValue
from coterie.state.positions import BEGUN, NEXT, PREFIX, TOKEN
from coterie.state.state import SharedState
from coterie.state.stores.commands import AddPart, DeleteStored, ExpectParts, IncrStored, PutStored
from coterie.state.stores.entries import EXPIRING, GROUP_ROWS, PLACES, VALUE_ROWS, Group, Value
from coterie.state.stores.parts import CONTENT, ID_BYTES, PARTS, REASON
from coterie.state.tables import number_key, text_key, unpack


def _map_key(row: Row) -> tuple[str, ...]:
    """Return the map and the key of a damaged row, if two of its three copies agree."""
    readable = row[0][1:-ID_BYTES]
    in_value = first_texts(row, 2)
    for texts in (in_value, tuple(readable.decode(errors="replace").split("\0")[:2])):
        if len(texts) == 2 and text_key(*texts) == row[0][-ID_BYTES:]:
            return texts
    return in_value if 0 < len(readable) < SORTING_BYTES and "\0".join((*in_value, "")).encode() == readable else ()


class Maps(Part):
    """Load it first, since only the first commit writes all keys."""

    def __init__(self, old: Remains, state: SharedState) -> None:
        super().__init__(old, state)
        self._lost = {(texts[0], texts[1]) for row in old.damaged if row[0][:1] != PLACES.letter and (texts := _map_key(row))}
        self._unnamed = old.missing(LETTER) - len(self._lost)
        self._doubtful: set[tuple[str, str]] = set()

    def load(self) -> Iterator[None]:
        for _, body in self._old.rows(LETTER):
            name, key, *values = unpack(body)
            self._state.maps.load(name, key, of_row(StoredValue, values))
        for name, key in self._lost:
            if name.startswith(PREFIX) and key == BEGUN:
                self._state.maps.load(name, key, StoredValue(b"1", self._state.revision))
        yield

    def screen(self, command: Command) -> Command | None:
        if isinstance(command, (PutKey, Delete)):
            place = command.map, command.key
            if command.if_revision is None:
                self._lost.discard(place)
                self._doubtful.discard(place)
            elif place in self._lost:
                return None
            elif self._unnamed > 0 and self._state.maps.entry(*place) is None:
                self._doubtful.add(place)
        return command

    def finish(self) -> Iterator[Loss]:
        for name, key in sorted(self._lost):
            is_position = name.startswith(PREFIX)
            if self._state.maps.entry(name, key) is not None or (is_position and key == TOKEN):
                continue
            if not (is_position and key.startswith(NEXT)):
                yield Loss("maps", name, key, "this key is lost")
                continue
            text = "its position in this topic is lost, so it gets the retained records again"
            actor = self._state.actors.get(name.removeprefix(PREFIX))
            if actor is not None and actor.state_bytes is not None:  # The actor's state would count the repeated records twice.
                actor.lost = f"its position in {key.removeprefix(NEXT)!r}"
                text += ", after `coterie actors replace`"
            yield Loss("actors", name.removeprefix(PREFIX), key.removeprefix(NEXT), text)
        if self._unnamed > 0:
            yield Loss("maps", "", "", f"keys are lost: {self._unnamed}")
            for actor in self._state.actors.values():
                if actor.topics and actor.state_bytes is not None and not actor.lost:
                    actor.lost = "a key that may be its position in a topic"
                    text = "a lost key may be its position, so it may get the retained records again, after `coterie actors replace`"
                    yield Loss("actors", actor.name, "", text)
        for name, key in sorted(self._doubtful):
            yield Loss("maps", name, key, "if this is a lost key, a conditional change has had another outcome")


class Stores(Part):
    def __init__(self, old: Remains, state: SharedState) -> None:
        super().__init__(old, state)
        self._stores = state.stores
        self._unnamed: Counter[str] = Counter()  # This counts the lost entries of each store.
        self._digests: set[bytes] = set()  # These are the digests of the lost entries' stores and keys.
        self._lost: dict[tuple[str, str], str] = {}  # This dict maps a store and a key to the text that reports their loss.
        self._incomplete: dict[tuple[str, str], int] = {}  # This dict maps a group's store and key to the number of its lost parts.

    def load(self) -> Iterator[None]:
        old = self._old
        for name, budget, dropped, *_ in old.beside["store_tables"][0][0]:
            self._stores.load("store", [name, budget, dropped])
            digest = text_key(name)
            for _, body in old.rows(VALUE_ROWS.letter + digest):
                value = Value(*unpack(body))
                self._stores.load("stored", [name, value.key, value.final, value.value, value.revision, value.ttl, value.deadline])
                yield
            for _, body in old.rows(GROUP_ROWS.letter + digest):
                yield from self._load_group(name, Group(*unpack(body)))
            kept = len(self._stores[name].values) + len(self._stores[name].groups)
            self._unnamed[name] = old.counts.get(VALUE_ROWS.letter + digest, 0) + old.counts.get(GROUP_ROWS.letter + digest, 0) - kept
            if not kept:
                del self._stores[name]
        if +self._unnamed:
            self._find_lost()

    def _load_group(self, name: str, group: Group) -> Iterator[None]:
        counts = dict(unpack(body) for _, body in self._old.rows(PARTS.letter + group.id + REASON))
        rest = group.needed - sum(counts.values())  # The sum must stay the same, or the group would be complete too early.
        if group.announced and "" not in counts:
            counts[""] = rest
        elif rest:
            counts[f"lost before {group.revision}"] = rest
        self._stores.load("group", [name, group.key, counts, group.changed, b"", group.revision, group.ttl])
        missing = group.parts
        for _, body in self._old.rows(PARTS.letter + group.id + CONTENT):
            self._stores.load("part", [name, group.key, *unpack(body)])
            missing -= 1
            yield
        self._stores.loaded()
        if missing:
            self._incomplete[name, group.key] = missing
        yield

    def _find_lost(self) -> None:
        old = self._old
        stores = [text_key(name) for name in self._unnamed]
        for digest, body in old.rows(PLACES.letter):
            is_value, revision = unpack(body)
            if all(
                old.get((VALUE_ROWS.letter if is_value else GROUP_ROWS.letter) + store + number_key(revision)) is None for store in stores
            ):
                self._digests.add(digest)
        for name, key, *_ in (unpack(body) for _, body in old.rows(EXPIRING.letter)):
            self._recognize(name[1:], key)
        for name in +self._unnamed:
            for row in old.damaged:
                for key in first_texts(row, 1):
                    self._recognize(name, key)

    def _recognize(self, name: str, key: str) -> None:
        if (digest := text_key(name, key)) in self._digests:
            self._digests.remove(digest)
            self._unnamed[name] -= 1
            self._lost[name, key] = "this value or group is lost"

    def screen(self, command: Command) -> Command | None:
        if not isinstance(command, (PutStored, DeleteStored, IncrStored, AddPart, ExpectParts)):
            return command
        place = command.store, command.key
        self._recognize(*place)
        is_absent = self._stores.entry(*place) is None
        if isinstance(command, DeleteStored):
            self._lost.pop(place, None)
        elif place in self._lost and is_absent:
            if not isinstance(command, PutStored):
                return None
            self._lost[place] = "it has the value of a later put, which is wrong if the lost value was final"
        elif isinstance(command, IncrStored) and is_absent and self._unnamed[command.store] and self._unnamed.total() > len(self._digests):
            self._lost[place] = "if this is a lost key, its count is too low"
        return command

    def finish(self) -> Iterator[Loss]:
        for (name, key), text in self._lost.items():
            yield Loss("stores", name, key, text)
        for name, count in (+self._unnamed).items():
            yield Loss("stores", name, "", f"values or groups are lost: {count}")
        for (name, key), count in self._incomplete.items():
            if self._stores.group(name, key) is not None:
                yield Loss("groups", name, key, f"it has lost {count} of its parts, and stays open until they arrive again or it expires")

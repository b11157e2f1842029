"""The maps of the shared state. Pure code: `expiry` decides when keys expire."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from coterie.state.commands import (
    KEY_OVERHEAD,
    NOTHING,
    Conflict,
    Delete,
    Done,
    Expire,
    ExpireMany,
    PutKey,
    Refused,
    Result,
)
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.tables import sorted_in_parts

# A running leader removes a value within this many seconds after its deadline. Until then, no node's own clock decides anything.
GRACE: Final = 0.5


def deadline_of(ttl: float | None, now: float) -> float | None:
    """Return when a value expires. `now` is its log entry's time, or 0 if unknown."""
    return now + ttl if ttl is not None and now else None


def is_overdue(deadline: float | None, now: float) -> bool:
    """Return whether a value counts as absent, although no leader has removed it yet."""
    return deadline is not None and now > deadline + GRACE


class StoredValue(NamedTuple):
    """The value of a key in a map."""

    value: bytes
    revision: int
    ttl: float | None = None
    deadline: float | None = None  # From format 15 on, the `ttl` ends at this time, in seconds since the epoch.

    def row(self) -> tuple[Any, ...]:
        """Return the fields to store. Earlier formats have no deadline."""
        return self[:3] if self.deadline is None else self


class KeyChanged(msgspec.Struct, frozen=True, gc=False):  # faster than a named tuple
    """A key of a map was set or removed.

    Attributes:
        value: None if the key was removed.
        expired: The key's time to live has ended.
    """

    map: str
    key: str
    value: bytes | None
    revision: int
    ttl: float | None = None
    expired: bool = False


class MapTable(dict[str, dict[str, StoredValue]]):
    """{map: {key: value}}. A map exists while it has keys.

    Args:
        now: Returns the time of the command's log entry, or 0 before format 15.

    Attributes:
        size: Bytes in all maps, as `limits` count them.
        expiring: The number of keys with a time to live.
    """

    def __init__(self, changed: Callable[[KeyChanged], object], now: Callable[[], float]) -> None:
        super().__init__()
        self._changed = changed
        self._now = now
        self.limits = BEFORE_FORMAT_8
        self.size = self.expiring = 0
        self.written = 0  # as in `Tables`
        self.unsaved: set[tuple[str, str]] | None = None  # the keys that have changed since the last commit. None: there was none

    def entry(self, name: str, key: str) -> StoredValue | None:
        entries = self.get(name)
        return entries.get(key) if entries is not None else None

    def _expire_overdue(self, name: str, key: str, index: int) -> StoredValue | None:
        """Remove a key if it is overdue, and otherwise return its value."""
        entry = self.entry(name, key)
        if entry is None or entry.deadline is None or not is_overdue(entry.deadline, self._now()):
            return entry
        self._remove(name, key, index, True)
        return None

    def put(self, command: PutKey, index: int, limited: bool = True) -> Result:
        name, key, value, if_revision, ttl = command
        before = self._expire_overdue(name, key, index)
        if if_revision is not None and if_revision != (before.revision if before is not None else 0):
            return Conflict(before.revision if before is not None else 0)
        grows = len(value) - len(before.value) if before is not None else _size(name, key, value)
        if limited and grows > 0 and self.size + grows > self.limits.map_bytes:
            text = f"the maps have {self.size} bytes, and the limit for all maps together is {self.limits.map_bytes}"
            return Refused(f"{text}; delete keys, or store large values elsewhere")
        self.size += grows
        self.expiring += (ttl is not None) - (before is not None and before.ttl is not None)
        self.setdefault(name, {})[key] = StoredValue(value, index, ttl, None if ttl is None else deadline_of(ttl, self._now()))
        if self.unsaved is not None:
            self.unsaved.add((name, key))
        self.written += crc32(value, _checksum(name, key, index))
        self._changed(KeyChanged(name, key, value, index, ttl))
        return Done(index)

    def delete(self, command: Delete, index: int) -> Result:
        entry = self._expire_overdue(command.map, command.key, index)
        revision = entry.revision if entry is not None else 0
        if command.if_revision is not None and command.if_revision != revision:
            return Conflict(revision)
        return self._remove(command.map, command.key, index, False) if entry is not None else NOTHING

    def expire(self, command: Expire, index: int) -> Result:
        entry = self.entry(command.map, command.key)
        return self._remove(command.map, command.key, index, True) if entry is not None and entry.revision == command.revision else NOTHING

    def expire_many(self, command: ExpireMany, index: int) -> Result:
        results = [self.expire(Expire(*each), index) for each in command.keys]
        return Done(index) if any(result != NOTHING for result in results) else NOTHING

    def load(self, name: str, key: str, entry: StoredValue) -> None:
        """Add a key of a snapshot."""
        self.setdefault(name, {})[key] = entry
        self.size += _size(name, key, entry.value)
        self.expiring += entry.ttl is not None

    def _remove(self, name: str, key: str, index: int, expired: bool) -> Result:
        entries = self[name]
        entry = entries.pop(key)
        self.size -= _size(name, key, entry.value)
        self.expiring -= entry.ttl is not None
        if not entries:
            del self[name]
        if self.unsaved is not None:
            self.unsaved.add((name, key))
        self.written += _checksum(name, key, index) << 32
        self._changed(KeyChanged(name, key, None, index, expired=expired))
        return Done(index)


def sorted_keys(entries: Mapping[str, StoredValue], prefix: str = "", now: float = 0.0) -> list[str]:
    """Return the keys that begin with `prefix` and aren't overdue at `now`, sorted."""
    return list(sorted_in_parts(key for key, entry in entries.items() if key.startswith(prefix) and not is_overdue(entry.deadline, now)))


def _checksum(name: str, key: str, revision: int) -> int:
    return crc32(f"{name}\0{key}\0{revision}".encode())


def _size(name: str, key: str, value: bytes) -> int:
    return len(name.encode()) + len(key.encode()) + len(value) + KEY_OVERHEAD

"""The entries of all caches: their size, their order of use, and their expiry.

No call takes time in proportion to the number of entries, because Raft runs in the same interpreter.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict, defaultdict
from typing import Final

from coterie.mesh.cache.hashes import Value
from coterie.mesh.cache.mirror import Mirror

ENTRY_BYTES: Final = 384  # memory that an entry takes besides its key and value
SPACE_BYTES: Final = 1024  # the same for a cache that has entries
MOST_ENTRIES: Final = 1 << 20  # a dict that grows blocks all threads, for about 0.1 s at this size
PREFIX: Final = 6  # bytes
BUCKETS: Final = 4096
SCAN_STEP: Final = 1000  # keys after which a step of a scan begins no further bucket

Entry = tuple[Value, float, int, int]  # value, expiry, its slot in `Store._expiring` or 0, time of use. The collector ignores such tuples


class Space:
    """The entries of one cache, the least recently used first.

    Attributes:
        prefix: Begins each key. A cache gets a new space when it is cleared.
    """

    __slots__ = ("bytes", "entries", "name", "prefix")

    def __init__(self, name: str, prefix: bytes) -> None:
        self.name, self.prefix, self.bytes = name, prefix, SPACE_BYTES
        self.entries: OrderedDict[bytes, Entry] = OrderedDict()


class Store:
    """Keeps at most `size` bytes.

    Attributes:
        spaces: The caches that have entries, by name.
        bytes: The memory in use. It includes cleared and expired entries until `reclaim` has freed them.
        mirror: Has copies of some entries. Each change of an entry removes it first, which drops its copy.
    """

    def __init__(self, size: int) -> None:
        self.size, self.bytes = size, 0
        self.evictions = self.expired = 0
        self.mirror: Mirror | None = None
        self.spaces: OrderedDict[str, Space] = OrderedDict()
        self._by_prefix: dict[bytes, Space] = {}  # also the cleared ones
        self._cleared: OrderedDict[bytes, Space] = OrderedDict()
        self._oldest: list[tuple[int, bytes]] = []  # a heap with each space's prefix, under a time of use that none of its entries precedes
        self._expiring: dict[int, set[bytes]] = {}  # {time: keys that have expired by then}
        self._due: list[int] = []  # those times that have passed
        # Each use reorders the entries, but a key never changes its bucket. So a scan can continue from the number of a bucket.
        self._buckets: defaultdict[int, dict[bytes, None]] = defaultdict(dict)  # smaller than sets
        self._entries = self._uses = self._prefixes = 0

    def get(self, cache: str, key: bytes, now: float) -> Entry | None:
        """Return an entry, and count that as a use."""
        space = self.spaces.get(cache)
        if space is None or (entry := space.entries.get(key := space.prefix + key)) is None:
            return None
        if entry[1] <= now:
            self.expired += 1
            self._remove(space, key)
            return None
        self._uses += 1
        space.entries[key] = entry[0], entry[1], entry[2], self._uses
        space.entries.move_to_end(key)
        return entry

    def note_mirror_hits(self, now: float) -> None:
        """Count the latest hits in the mirror as uses."""
        if self.mirror is not None:
            for cache, key in self.mirror.take_used():
                self.get(cache, key, now)

    def put(self, cache: str, key: bytes, value: Value, expiry: float, now: float, used: int = 0) -> None:
        """Store an entry, and evict others if necessary.

        Args:
            used: The time of use that another store has given it. The entries of a cache must come with the latest first.
        """
        self.delete(cache, key, now)
        if expiry <= now or not self.fits(key, value):  # it would evict everything, and then itself
            return
        size = PREFIX + len(key) + len(value) + ENTRY_BYTES
        if self.bytes + size + SPACE_BYTES > self.size or self._entries >= MOST_ENTRIES:
            self.note_mirror_hits(now)  # before an eviction, and so that the new entry is the latest
        self._uses = max(self._uses, used) + 1
        space = self.spaces.get(cache) or self._new_space(cache)
        key, slot = space.prefix + key, _slot(expiry, now)
        space.entries[key] = value, expiry, slot, used or self._uses
        self._buckets[_bucket(key)][key] = None
        if used:
            space.entries.move_to_end(key, last=False)
        if slot:
            self._expiring.setdefault(slot, set()).add(key)
        space.bytes += size
        self.bytes += size
        self._entries += 1
        while self.bytes > self.size or self._entries > MOST_ENTRIES:
            if not self._reclaim_one():
                self._evict(now)

    def fits(self, key: bytes, value: Value) -> bool:
        """Return whether the empty store has room for an entry."""
        return len(value) <= self.room_for(key)

    def room_for(self, key: bytes) -> int:
        """Return the size of the largest value that fits."""
        return self.size - PREFIX - len(key) - ENTRY_BYTES - SPACE_BYTES

    def scan(self, cache: str, beginning: bytes, bucket: int, now: float) -> tuple[list[bytes], int]:
        """Return some keys with a beginning, and the next bucket, or 0 at the end."""
        if (space := self.spaces.get(cache)) is None:
            return [], 0
        keys: list[bytes] = []
        if len(space.entries) <= SCAN_STEP:  # other caches may fill the buckets
            keys += (key for key in space.entries if _bucket(key) >= bucket)
            bucket = BUCKETS
        while bucket < BUCKETS and len(keys) < SCAN_STEP:
            keys += self._buckets.get(bucket, ())
            bucket += 1
        beginning = space.prefix + beginning
        found = [key[PREFIX:] for key in keys if key.startswith(beginning) and space.entries[key][1] > now]
        return found, bucket if bucket < BUCKETS else 0

    def delete(self, cache: str, key: bytes, now: float) -> bool:
        """Remove an entry. Returns whether there was one that had not expired."""
        space = self.spaces.get(cache)
        if space is None or (key := space.prefix + key) not in space.entries:
            return False
        return self._remove(space, key)[1] > now

    def clear(self, cache: str) -> None:
        """Make the entries of a cache unreachable. `reclaim` frees them."""
        if (space := self.spaces.pop(cache, None)) is not None:
            self._cleared[space.prefix] = space
            if self.mirror is not None:
                self.mirror.clear()

    def clear_all(self) -> None:
        self._cleared |= {space.prefix: space for space in self.spaces.values()}
        self.spaces.clear()
        if self.mirror is not None:
            self.mirror.clear()

    def take(self) -> tuple[str, bytes, Entry]:
        """Remove and return the most recently used entry, of each cache in turn."""
        space = next(iter(self.spaces.values()))
        self.spaces.move_to_end(space.name)
        key = next(reversed(space.entries))
        return space.name, key[PREFIX:], self._remove(space, key)

    def reclaim(self, now: float, most: int) -> bool:
        """Free up to `most` cleared or expired entries. Returns whether more may remain."""
        self._due = [slot for slot in self._expiring if slot <= now]
        return all(self._reclaim_one() for _ in range(most))

    def _reclaim_one(self) -> bool:
        if self._cleared:
            space = next(reversed(self._cleared.values()))
            self._remove(space, next(iter(space.entries)))
            return True
        while self._due:
            if keys := self._expiring.get(self._due[-1]):
                key = keys.pop()
                self.expired += 1
                self._remove(self._by_prefix[key[:PREFIX]], key)
                return True
            self._due.pop()
        return False

    def _evict(self, now: float) -> None:
        """Remove the least recently used entry of all caches."""
        while True:
            noted, prefix = self._oldest[0]
            if (space := self._by_prefix.get(prefix)) is None:
                heapq.heappop(self._oldest)
                continue
            key = next(iter(space.entries))
            if (used := space.entries[key][3]) <= noted:
                break
            heapq.heapreplace(self._oldest, (used, prefix))
        if self._remove(space, key)[1] > now:
            self.evictions += 1
        else:
            self.expired += 1

    def _new_space(self, cache: str) -> Space:
        if len(self._oldest) > 2 * len(self._by_prefix) + 16:  # most items belong to spaces that have gone
            self._oldest = sorted(item for item in self._oldest if item[1] in self._by_prefix)
        self._prefixes += 1
        prefix = self._prefixes.to_bytes(PREFIX)
        space = self.spaces[cache] = self._by_prefix[prefix] = Space(cache, prefix)
        heapq.heappush(self._oldest, (0, prefix))
        self.bytes += SPACE_BYTES
        return space

    def _remove(self, space: Space, key: bytes) -> Entry:
        entry = space.entries.pop(key)
        if self.mirror is not None:
            self.mirror.drop(space.name, key[PREFIX:])
        del self._buckets[_bucket(key)][key]
        size = len(key) + len(entry[0]) + ENTRY_BYTES
        space.bytes -= size
        self.bytes -= size
        self._entries -= 1
        if slot := entry[2]:
            keys = self._expiring[slot]
            keys.discard(key)
            if not keys:
                del self._expiring[slot]
        if not space.entries:
            self.bytes -= SPACE_BYTES
            del self._by_prefix[space.prefix]
            if self._cleared.pop(space.prefix, None) is None:
                del self.spaces[space.name]
        return entry


def _bucket(key: bytes) -> int:
    return hash(key[PREFIX:]) % BUCKETS  # a cache gets a new prefix when its only entry is replaced


def _slot(expiry: float, now: float) -> int:
    """Round an expiry up, by at most 1 s or a sixteenth, so that slots are few."""
    if expiry == math.inf:
        return 0
    step = 1 << (int(expiry - now) >> 5).bit_length()
    return (int(expiry) // step + 1) * step

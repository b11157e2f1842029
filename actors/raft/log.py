"""The Raft log: how it is stored, and how the core sees it.

`RaftLog` is the interface of the storage, which only the Raft actor writes. `MemoryLog` and `LmdbLog` implement it, and
tests/unit/actors/raft/test_raft_log_contract.py tests both. The core sees the log through `LogCache` and `Configurations`, which also contain what is
not stored yet.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Final, Protocol

import attrs

from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, LogEntry

# `coterie recover` writes a configuration entry whose term is this much above that of the last entry. No election reaches such a term.
FORCED_TERMS: Final = 1 << 20
ENTRY_OVERHEAD: Final = 64  # Each entry counts this many bytes besides its data, which is roughly its overhead on the wire.


@attrs.define(frozen=True)
class HardState:
    """The state that a server must never forget (Raft paper, figure 2).

    Attributes:
        voted_for: The server that got this server's vote in `term`, or "".
    """

    term: int = 0
    voted_for: str = ""


@attrs.define(frozen=True)
class SnapshotMark:
    """The last entry of a snapshot, and the configuration in force at that entry."""

    index: int
    term: int
    configuration_index: int
    configuration: Configuration


@attrs.define(frozen=True)
class Doubt:
    """Which entries this server may have lost (see the module `doubt`).

    Attributes:
        last: The index of the last entry that this server had, 0 if unknown.
        term: The latest term in which this server may have acknowledged entries, 0 if unknown.
    """

    last: int
    term: int


class LogReader(Protocol):
    """The readable part of the log, from `first_index` to `last_index`.

    In an empty log, `last_index` is `first_index - 1`.
    """

    @property
    def first_index(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    def term(self, index: int) -> int:
        """Return the term of an entry, or of the entry before `first_index`.

        The term at index 0 is 0.

        Raises:
            KeyError: The log does not have the entry.
            StorageError: The entry is damaged.
        """
        ...

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        """Return the entries from `first` to `last`.

        The result ends early with the entry that reaches `max_bytes` of data.

        Raises:
            KeyError: The log does not have all of them, or `last` is below `first`.
            StorageError: An entry is damaged.
        """
        ...


class RaftLog(LogReader, Protocol):
    """The log of one server. One thread writes, and any thread may read."""

    def hard_state(self) -> HardState: ...

    def doubt(self) -> Doubt | None: ...

    def seen(self) -> dict[str, tuple[int, int]]:
        """Return the stored positions (term, index) at which other servers were seen."""
        ...

    def settle(self) -> None:
        """Delete the doubt, in one transaction."""
        ...

    def configuration(self) -> tuple[int, Configuration]:
        """Return the latest configuration with its index, or 0 and an empty one."""
        ...

    def configuration_before(self, index: int) -> tuple[int, Configuration]:
        """Return the latest configuration below `index`."""
        ...

    def append(
        self,
        entries: list[LogEntry],
        hard_state: HardState | None = None,
        truncate_from: int | None = None,
        doubt: Doubt | None = None,
        seen: Mapping[str, tuple[int, int]] | None = None,
    ) -> None:
        """Write everything in one transaction, which is on disk when this method returns.

        Args:
            entries: Consecutive entries that continue the log.
            hard_state, doubt, seen: Replace the stored values. None keeps them.
            truncate_from: Remove all entries from this index on before adding `entries`.

        Raises:
            ValueError: The entries leave a gap, or truncate_from is below first_index. Nothing was changed.
            StorageError: The disk failed. Every later append raises this error again.
        """
        ...

    def compact(self, index: int) -> None:
        """Remove the entries up to `index` in one transaction.

        The log keeps the term at `index` and the configuration in force there.

        Raises:
            ValueError: The log ends before `index`.
        """
        ...

    def reset(self, mark: SnapshotMark) -> None:
        """Atomically replace all entries with a snapshot's mark. The hard state stays."""
        ...

    def close(self) -> None: ...


class MemoryLog:
    """`RaftLog` for nodes without a data directory.

    After a restart, the state of such a server is the same as if its disk had been emptied (see the module `doubt`).
    """

    def __init__(self) -> None:
        self._entries: list[LogEntry] = []
        self._start, self._start_term = 0, 0
        self._configurations: list[tuple[int, Configuration]] = []
        self._hard_state = HardState()
        self._doubt: Doubt | None = None
        self._seen: dict[str, tuple[int, int]] = {}
        self._lock = threading.Lock()

    @property
    def first_index(self) -> int:
        return self._start + 1

    @property
    def last_index(self) -> int:
        return self._start + len(self._entries)

    def hard_state(self) -> HardState:
        return self._hard_state

    def doubt(self) -> Doubt | None:
        return self._doubt

    def seen(self) -> dict[str, tuple[int, int]]:
        return self._seen

    def settle(self) -> None:
        self._doubt = None

    def term(self, index: int) -> int:
        with self._lock:
            if index == self._start:
                return self._start_term
            if not self._start < index <= self.last_index:
                raise KeyError(f"entry {index}: the log holds {self.first_index}..{self.last_index}")
            return self._entries[index - 1 - self._start].term

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        with self._lock:
            if not self._start < first <= last <= self.last_index:
                raise KeyError(f"entries {first}..{last}: the log holds {self.first_index}..{self.last_index}")
            found = self._entries[first - 1 - self._start : last - self._start]
        size = 0
        for count, entry in enumerate(found, 1):
            size += len(entry.data or b"")
            if size >= max_bytes:
                return found[:count]
        return found

    def configuration(self) -> tuple[int, Configuration]:
        return self.configuration_before(self.last_index + 1)

    def configuration_before(self, index: int) -> tuple[int, Configuration]:
        with self._lock:
            return next((stored for stored in reversed(self._configurations) if stored[0] < index), (0, Configuration()))

    def append(
        self,
        entries: list[LogEntry],
        hard_state: HardState | None = None,
        truncate_from: int | None = None,
        doubt: Doubt | None = None,
        seen: Mapping[str, tuple[int, int]] | None = None,
    ) -> None:
        with self._lock:
            keep = self.last_index if truncate_from is None else min(truncate_from - 1, self.last_index)
            if keep < self._start:
                raise ValueError(f"truncate_from={truncate_from}: entries below {self.first_index} are committed and compacted")
            for expected, entry in enumerate(entries, keep + 1):
                if entry.index != expected:
                    raise ValueError(
                        f"entry {entry.index} must be {expected}: the entries of one append must be consecutive and continue the log"
                    )
            del self._entries[keep - self._start :]
            self._entries.extend(entries)
            self._configurations = [stored for stored in self._configurations if stored[0] <= keep]
            self._configurations += [(e.index, decode_configuration(e.data or b"")) for e in entries if e.kind == CONFIGURATION]
            if hard_state is not None:
                self._hard_state = hard_state
            if doubt is not None:
                self._doubt = doubt
            if seen is not None:
                self._seen = dict(seen)

    def compact(self, index: int) -> None:
        with self._lock:
            if index > self.last_index:
                raise ValueError(f"index={index}: the log ends at {self.last_index}")
            if index <= self._start:
                return
            self._start_term = self._entries[index - 1 - self._start].term
            del self._entries[: index - self._start]
            self._start = index
            below = [stored for stored in self._configurations if stored[0] <= index]
            self._configurations = below[-1:] + [stored for stored in self._configurations if stored[0] > index]

    def reset(self, mark: SnapshotMark) -> None:
        with self._lock:
            self._entries = []
            self._start, self._start_term = mark.index, mark.term
            self._configurations = [(mark.configuration_index, mark.configuration)]

    def close(self) -> None:
        pass


class LogCache:
    """The core's view of the log: stored entries and those not stored yet.

    Recent entries stay in memory, so that sending and committing them reads nothing from the disk. If they need too much memory, stored
    entries are evicted. Indexes start at 1, and index 0 has term 0. Only one thread may use the cache.

    Attributes:
        stored_index: The last entry that is durable.
        generation: Changes with each truncation (see `stored`).
    """

    def __init__(self, reader: LogReader, max_bytes: int) -> None:
        self._reader = reader
        self._max_bytes = max_bytes
        self.last_index = reader.last_index
        self.last_term = reader.term(self.last_index) if self.last_index else 0
        self.stored_index = self.last_index
        self._first = self.last_index + 1
        self._entries: list[LogEntry] = []
        # Each item is the total bytes up to and including an entry, so that one subtraction gives the size of a range.
        self._ends: list[int] = []
        self._total_before = 0
        self._unsaved_from = self.last_index + 1
        self._truncate_from: int | None = None
        self.generation = 0
        self._base = (0, 0)  # This is the (index, term) of the last snapshot that replaced the log since the start.

    @property
    def first_index(self) -> int:
        return max(self._reader.first_index, self._base[0] + 1)

    @property
    def first_in_memory(self) -> int:
        """The first entry that can be read without the disk."""
        return self._first

    @property
    def total_bytes(self) -> int:
        """Total size of the entries appended since the start, except truncated ones."""
        return self._ends[-1] if self._ends else self._total_before

    @property
    def cached_bytes(self) -> int:
        return self._ends[-1] - self._total_before if self._ends else 0

    def term(self, index: int) -> int:
        """Return the term at `index`. Raises KeyError if the log lacks that entry."""
        if index == self.last_index:
            return self.last_term
        if index >= self._first:
            if index > self.last_index:
                raise KeyError(index)
            return self._entries[index - self._first].term
        if index == 0:
            return 0
        return self._base[1] if index == self._base[0] else self._reader.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry at `index` is of `term` (Raft paper, 5.3)."""
        if index > self.last_index or (index and index < self.first_index - 1):
            return False
        return self.term(index) == term

    def first_of_term(self, index: int) -> int:
        """Return the first index with the same term as entry `index`.

        A binary search works because terms never decrease along a log.
        """
        term, low, high = self.term(index), max(self.first_index, 1), index
        while low < high:
            middle = (low + high) // 2
            if self.term(middle) < term:
                low = middle + 1
            else:
                high = middle
        return low

    def last_not_above(self, index: int, term: int) -> int:
        """Return the highest index <= `index` with a term <= `term`, or first_index - 1."""
        low, high = self.first_index - 1, index
        while low < high:
            middle = (low + high + 1) // 2
            if self.term(middle) <= term:
                low = middle
            else:
                high = middle - 1
        return low

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        """Return at least one entry, beginning with `first`.

        The result ends at `last`, at the byte limit, or at the last entry that is only on disk.
        """
        if first < self._first:
            return self._reader.entries(first, min(last, self._first - 1), max_bytes)
        start, stop = first - self._first, last - self._first + 1
        before = self._ends[start - 1] if start else self._total_before
        if self._ends[stop - 1] - before > max_bytes:
            stop = min(stop, bisect_left(self._ends, before + max_bytes, start, stop) + 1)
        return self._entries[start:stop]

    def size(self, entries: Sequence[LogEntry]) -> int:
        """Return the total size of entries that `entries()` returned."""
        if not entries:
            return 0
        start, stop = entries[0].index - self._first, entries[-1].index - self._first
        if start < 0:
            return sum(len(entry.data or b"") + ENTRY_OVERHEAD for entry in entries)
        return self._ends[stop] - (self._ends[start - 1] if start else self._total_before)

    def append(self, entries: Sequence[LogEntry]) -> None:
        """Append consecutive entries."""
        total = self._ends[-1] if self._ends else self._total_before
        sizes = [len(entry[3]) + ENTRY_OVERHEAD if entry[3] else ENTRY_OVERHEAD for entry in entries]
        sizes[0] += total
        self._ends.extend(accumulate(sizes))
        self._entries.extend(entries)
        self.last_index, self.last_term = entries[-1].index, entries[-1].term

    def truncate(self, index: int) -> None:
        """Remove all entries from `index` on."""
        last_term = self.term(index - 1)
        if index >= self._first:
            keep = index - self._first
            del self._entries[keep:], self._ends[keep:]
        else:
            self._entries.clear()
            self._ends.clear()
            self._first = index
        self.last_index, self.last_term = index - 1, last_term
        if index < self._unsaved_from:
            self._unsaved_from = index
            self._truncate_from = index if self._truncate_from is None else min(index, self._truncate_from)
            self.generation += 1
        self.stored_index = min(self.stored_index, self.last_index)

    def reset(self, index: int, term: int) -> None:
        """Replace the whole log, stored or not, with a snapshot that ends at this entry."""
        self._total_before = self.total_bytes
        self._entries.clear()
        self._ends.clear()
        self._base = (index, term)
        self.last_index, self.last_term = index, term
        self.stored_index = 0
        self._first = self._unsaved_from = index + 1
        self._truncate_from = None
        self.generation += 1

    @property
    def has_unsaved(self) -> bool:
        return self._unsaved_from <= self.last_index or self._truncate_from is not None

    def take_unsaved(self) -> tuple[int | None, list[LogEntry]]:
        """Return `truncate_from` and the entries to store, each change only once."""
        truncate_from, self._truncate_from = self._truncate_from, None
        entries = self._entries[self._unsaved_from - self._first :] if self._unsaved_from <= self.last_index else []
        self._unsaved_from = self.last_index + 1
        return truncate_from, entries

    def stored(self, index: int, generation: int) -> None:
        """Record that all entries up to `index` were durable in `generation`.

        This has no effect if the log was truncated since then. The same index may have been truncated and appended again, and the new entry
        may not be stored yet.
        """
        if generation == self.generation and index > self.stored_index:
            self.stored_index = index
            if self.cached_bytes > self._max_bytes:
                self._evict()

    def _evict(self) -> None:
        """Evict stored entries until the cache has three quarters of its maximum size.

        Evicting many at once avoids frequent copying of the list.
        """
        target = self._ends[-1] - self._max_bytes * 3 // 4
        count = min(bisect_left(self._ends, target) + 1, self.stored_index - self._first + 1)
        if count > 0:
            self._total_before = self._ends[count - 1]
            del self._entries[:count], self._ends[:count]
            self._first += count


class Configurations:
    """The configuration in force, and the earlier ones that a truncation can restore.

    A configuration is in force as soon as its entry is appended, even if it is not committed yet (Raft thesis, 4.1). If a new leader
    truncates that entry, the previous configuration is in force again.

    Attributes:
        latest: The configuration in force.
        index: The index of the entry with that configuration.
        voters: The ids of the voters.
        quorum: How many voters form a quorum.
    """

    def __init__(self, latest: tuple[int, Configuration], before: Callable[[int], tuple[int, Configuration]]) -> None:
        """Start with the `latest` configuration and its index.

        Args:
            before: Reads the last configuration below an index from storage.
        """
        self._history: list[tuple[int, Configuration]] = [latest]
        self._before = before
        self._update()

    def _update(self) -> None:
        self.index, self.latest = self._history[-1]
        self.voters = [server.id for server in self.latest.voters()]
        self.voting = frozenset(filter(self.latest.is_voter, self.voters))  # If an id occurs twice, its first row decides.
        self.quorum = quorum(len(self.voters))

    def lists(self, server_id: str) -> bool:
        """Return whether the server is in the current or a restorable configuration."""
        return any(configuration.get(server_id) is not None for _, configuration in self._history)

    def has_voter(self, server_id: str) -> bool:
        """Return whether the server is a voter in any of these configurations."""
        return any(configuration.is_voter(server_id) for _, configuration in self._history)

    def started(self, commit: int) -> None:
        """At the start, load the previous configuration if the latest may be uncommitted."""
        if self.index > commit:
            self._history.insert(0, self._before(self.index))

    def append(self, index: int, configuration: Configuration) -> None:
        self._history.append((index, configuration))
        self._update()

    def truncate(self, index: int) -> bool:
        """Drop the configurations from `index` on. Returns True if there were any."""
        if self.index < index:
            return False
        while self._history and self._history[-1][0] >= index:
            self._history.pop()
        if not self._history:
            self._history.append(self._before(index))
        self._update()
        return True

    def reset(self, index: int, configuration: Configuration) -> None:
        """Replace all configurations with the one from a snapshot."""
        self._history = [(index, configuration)]
        self._update()

    def committed(self, commit: int) -> None:
        """Drop the configurations that a committed one has replaced.

        A truncation never removes committed entries, so it cannot restore them.
        """
        while len(self._history) > 1 and self._history[1][0] <= commit:
            del self._history[0]


def quorum(voters: int) -> int:
    return voters // 2 + 1

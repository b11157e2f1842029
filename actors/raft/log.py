"""The interface of the Raft log, and an implementation in memory.

`LmdbLog` implements the same interface on disk, and tests/unit/test_raft_log_contract.py tests both. The core reads the log through
`LogReader`. Only the Raft actor writes it.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Final, Protocol

import attrs

from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, Entry

# `clusterctl recover` writes a configuration entry whose term is this much above that of the last entry. No election reaches such a term.
FORCED_TERMS: Final = 1 << 20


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

    def entries(self, first: int, last: int, max_bytes: int) -> list[Entry]:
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
        entries: list[Entry],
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
        self._entries: list[Entry] = []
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

    def entries(self, first: int, last: int, max_bytes: int) -> list[Entry]:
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
        entries: list[Entry],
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

"""A simulated disk that keeps only synced writes.

Each write is a transaction: it happens completely or not at all.

The server cannot read compacted entries, but `log` keeps them so that the simulator can compare the servers.
"""

from __future__ import annotations

from collections.abc import Mapping

from coterie.actors.raft import doubt
from coterie.actors.raft.log import Doubt, HardState, SnapshotMark
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, LogEntry


class SimDisk:
    """Implements `LogReader` on durable entries.

    start: the index up to which the log is compacted.
    agreed: the server agreed to be a first member of a new cluster, which is stored on this disk. An empty replacement lacks it.

    """

    def __init__(self, agreed: bool = False) -> None:
        self.agreed = agreed
        self.log: list[LogEntry] = []
        self.start = 0
        self.hard = HardState()
        self.doubt: Doubt | None = None
        self.positions: dict[str, tuple[int, int]] = {}
        self.older = False  # an earlier copy whose server has not caught up yet
        self.lost: list[LogEntry] = []  # the entries before a loss, or on the disk that this one replaced

    def doubt_at_start(self) -> Doubt | None:
        return self.doubt if self.agreed else doubt.at_start(self.doubt, self.hard, self.last_index)

    def damage(self, index: int) -> None:
        """Make the entries from `index` on unreadable."""
        assert index > self.start
        if index <= len(self.log):
            last = max(len(self.log), self.doubt.last if self.doubt else 0)
            self.doubt = Doubt(last, self.hard.term)
            self.lost = list(self.log)
            del self.log[index - 1 :]

    def emptied(self) -> SimDisk:
        """Return an empty disk that replaces this one."""
        fresh = SimDisk()
        fresh.lost = self.lost if len(self.lost) > len(self.log) else self.log
        return fresh

    def copied(self) -> SimDisk:
        copy = SimDisk(self.agreed)
        copy.log, copy.start, copy.hard, copy.doubt, copy.positions = (
            list(self.log),
            self.start,
            self.hard,
            self.doubt,
            dict(self.positions),
        )
        return copy

    def replaced_by(self, older: SimDisk) -> SimDisk:
        """Return an earlier copy that replaces this disk."""
        older.older, older.lost = True, self.log
        return older

    @property
    def forgot(self) -> bool:
        """Return whether the disk lacks something that it had.

        Its server may not know yet.
        """
        return self.older or self.doubt_at_start() is not None

    def held(self, index: int, term: int) -> bool:
        """Return whether the entry was here before a loss that has not been repaired."""
        return self.forgot and index <= len(self.lost) and self.lost[index - 1].term == term

    @property
    def first_index(self) -> int:
        return self.start + 1

    @property
    def last_index(self) -> int:
        return len(self.log)

    @property
    def last_term(self) -> int:
        return self.log[-1].term if self.log else 0

    def term(self, index: int) -> int:
        if not self.start <= index <= len(self.log):
            raise KeyError(index)
        return self.log[index - 1].term if index else 0

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        if not self.start < first <= last <= len(self.log):
            raise KeyError((first, last))
        taken: list[LogEntry] = []
        size = 0
        for entry in self.log[first - 1 : last]:
            taken.append(entry)
            size += len(entry.data or b"")
            if size >= max_bytes:
                break
        return taken

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is in the log, or was before its compaction."""
        return 0 <= index <= len(self.log) and (self.log[index - 1].term if index else 0) == term

    def hard_state(self) -> HardState:
        return self.hard

    def seen(self) -> dict[str, tuple[int, int]]:
        return self.positions

    def configuration(self) -> tuple[int, Configuration]:
        return self.configuration_before(len(self.log) + 1)

    def configuration_before(self, index: int) -> tuple[int, Configuration]:
        assert index > self.start, f"the configuration before {index} is asked of a log that begins after {self.start}"
        for entry in reversed(self.log[: index - 1]):
            if entry.kind == CONFIGURATION:
                return entry.index, decode_configuration(entry.data or b"")
        return 0, Configuration()

    def write(
        self,
        entries: list[LogEntry],
        hard_state: HardState | None,
        truncate_from: int | None,
        doubt: Doubt | None = None,
        seen: Mapping[str, tuple[int, int]] | None = None,
    ) -> None:
        if truncate_from is not None:
            assert truncate_from > self.start, f"compacted entries are cut off: {truncate_from} of a log that begins after {self.start}"
            del self.log[truncate_from - 1 :]
        if entries:
            assert entries[0].index == len(self.log) + 1, f"a gap on the disk: {entries[0].index} after {len(self.log)}"
            self.log += entries
        if hard_state is not None:
            self.hard = hard_state
        if doubt is not None:
            self.doubt = doubt
        if seen is not None:
            self.positions = dict(seen)

    def compact(self, index: int) -> None:
        assert index <= len(self.log)
        self.start = max(self.start, index)

    def reset(self, mark: SnapshotMark, history: list[LogEntry]) -> None:
        """Replace the log after a snapshot.

        `history` has the entries that the snapshot covers.
        """
        assert (history[-1].index, history[-1].term) == (mark.index, mark.term)
        self.log, self.start = list(history), mark.index

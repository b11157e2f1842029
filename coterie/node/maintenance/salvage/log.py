"""Salvages the Raft log. Only the entries that the buffer lacks must be intact."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Final

from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.raft import log_format
from coterie.actors.raft.lmdb_log import LAYOUT, LmdbLog
from coterie.actors.raft.log import SnapshotMark
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.node.maintenance.salvage.source import Source
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import CONFIGURATION, LogEntry

STEP_BYTES: Final = 4 << 20  # One transaction writes about this many bytes.
ENTRY_BYTES: Final = 200  # An entry takes about this many bytes of memory besides its data.


class OldLog(Source):
    """A log that may be damaged."""

    def __init__(self, path: Path, identity: Identity) -> None:
        super().__init__(path, LAYOUT, identity, (log_format.KEY_SEEN, log_format.KEY_SNAPSHOT))
        self._identity = identity
        if not {log_format.KEY_START, log_format.KEY_HARD_STATE} <= self.meta.keys():
            raise Unsalvageable(f"{path} lacks its term or its first index")
        self.first, self._previous_term = log_format.unpack_start(self.meta[log_format.KEY_START])
        self.last = self.first + self.count("log") - 1
        entries = chain(self.entries("configurations"), self.entries())
        self._configurations = {each.index: decode_configuration(each.data or b"") for each in entries if each.kind == CONFIGURATION}
        if len(self._configurations) < max(1, self.count("configurations")):
            raise Unsalvageable(f"the list of servers in {path} is damaged")
        self.is_whole = not self.damaged["log"] and all(entry.index == index for index, entry in enumerate(self.entries(), self.first))
        self.voters = [server.id for server in self._configurations[max(self._configurations)].voters()]

    def entries(self, table: str = "log") -> Iterator[LogEntry]:
        """Yield the intact entries."""
        return (log_format.unpack_entry(log_format.key_index(key), body) for key, body in self.rows(table))

    def after(self, index: int) -> Iterator[LogEntry]:
        """Yield all entries after this one."""
        last = self.last
        for entry in self.entries():
            last = max(last, entry.index)
            if entry.index == index + 1:
                index += 1
                yield entry
        if index < last:
            raise Unsalvageable(f"entry {index + 1} of the Raft log is damaged or missing, and the replication buffer lacks it too")

    def mark(self, index: int, term: int) -> SnapshotMark:
        """Describe a snapshot that ends with this entry."""
        in_force = max(each for each in self._configurations if each <= index)
        return SnapshotMark(index, term, in_force, self._configurations[in_force])

    def write(self, path: Path, applied: tuple[int, int]) -> None:
        """Write a new log. If an entry is damaged, it begins after `applied`."""
        before, term = (self.first - 1, self._previous_term) if self.is_whole else applied
        hard_state = log_format.unpack_hard_state(self.meta[log_format.KEY_HARD_STATE])
        with closing(LmdbLog.open(path, self._identity)) as log:
            if before:
                log.reset(self.mark(before, term))
            step = []
            size = 0
            for entry in self.after(before):
                step.append(entry)
                size += ENTRY_BYTES + len(entry.data or b"")
                if size >= STEP_BYTES:
                    log.append(step, hard_state)
                    step = []
                    size = 0
            log.append(step, hard_state)

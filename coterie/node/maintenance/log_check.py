"""Checks that all records of a Raft log are intact and consistent.

See docs/internals/formats.md, "Raft log".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, TypeVar

import attrs

from coterie.actors.disk.lmdb_format import META
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.raft.follower import KNOWN_KINDS
from coterie.actors.raft.log import Doubt, HardState
from coterie.actors.raft.log_format import (
    KEY_DOUBT,
    KEY_HARD_STATE,
    KEY_SEEN,
    KEY_SNAPSHOT,
    KEY_START,
    key_index,
    unpack_doubt,
    unpack_hard_state,
    unpack_seen,
    unpack_start,
)
from coterie.actors.raft.recovery import stored_entries
from coterie.node.maintenance.findings import Reporter
from coterie.proto.errors import WireError
from coterie.proto.raft_codec import decode_configuration
from coterie.proto.raft_messages import CONFIGURATION, Configuration, LogEntry

STEP: Final = 4096  # The check reports its progress after this many entries.

T = TypeVar("T")


@attrs.define
class LogSummary:
    """A summary of the log's contents.

    Attributes:
        first: Index of the first entry.
        last: Index of the last entry, or `first - 1` if the log is empty.
        previous_term: Term of the entry before the first one.
        kinds: The number of entries by kind.
    """

    first: int = 1
    last: int = 0
    last_term: int = 0
    previous_term: int = 0
    entries: int = 0
    data_bytes: int = 0
    kinds: Counter[int] = attrs.field(factory=Counter)
    hard_state: HardState = attrs.field(factory=HardState)
    configuration_index: int = 0
    configuration: Configuration = attrs.field(factory=Configuration)
    doubt: Doubt | None = None


class LogCheck:
    """Checks one log. `run` raises StorageError if the rest is unreadable."""

    def __init__(self, view: LmdbView, report: Reporter) -> None:
        self._view, self._report = view, report
        self._log = LogSummary()
        self._configurations: dict[int, LogEntry] = {}  # This dict holds the log's configuration entries by index.

    def run(self) -> LogSummary:
        self._check_meta()
        self._check_entries()
        self._check_configurations()
        return self._log

    def _meta(self, key: bytes, unpack: Callable[[bytes], T]) -> T | None:
        return self._report.unpack("meta", f"its record {key.decode()}", key, self._view.get(META, key), unpack)

    def _check_meta(self) -> None:
        log, report = self._log, self._report
        start = self._meta(KEY_START, unpack_start)
        hard_state = self._meta(KEY_HARD_STATE, unpack_hard_state)
        snapshot = self._meta(KEY_SNAPSHOT, unpack_start)
        log.doubt = self._meta(KEY_DOUBT, unpack_doubt)
        self._meta(KEY_SEEN, unpack_seen)
        if log.doubt is not None:
            report.note(
                "doubt",
                f"this server may have lost acknowledged entries, up to entry {log.doubt.last or '(unknown)'}; it does not vote until it has caught up",
                "start the node while the other servers run",
            )
        if start is not None:
            log.first, log.previous_term = start
            log.last, log.last_term = log.first - 1, log.previous_term
        elif self._view.count("log"):
            report.note("start", "the record with the first index is missing, so the log begins at entry 1")
        if hard_state is not None:
            log.hard_state = hard_state
        elif self._view.count("log") or log.first > 1:
            report.damage("hard state", "the log has entries but no hard state, so this server has lost its term and its vote")
        if log.first > 1 and snapshot is None:
            report.damage("start", f"the log begins at entry {log.first}, but the record of the last compaction is missing")
        elif snapshot is not None and snapshot != (log.first - 1, log.previous_term):
            report.damage(
                "start",
                f"the log begins after entry {log.first - 1} (term {log.previous_term}), but the record of the last compaction says {snapshot}",
            )

    def _check_entries(self) -> None:
        log, report, total = self._log, self._report, self._view.count("log")
        for number, (key, entry) in enumerate(stored_entries(self._view, "log"), 1):
            if number % STEP == 0:
                report.progress(number, total)
            if len(key) != 8:
                report.damage("index", f"a record has the key {key.hex()}, which is not an index")
                continue
            index = key_index(key)
            if index < log.first:
                report.damage("index", f"entry {index} is before the beginning of the log, entry {log.first}")
            elif index > log.last + 1:
                report.damage("index", f"entries {log.last + 1}..{index - 1} are missing")
            log.last = max(log.last, index)
            log.entries += 1
            if isinstance(entry, LogEntry):
                self._check_entry(entry)
            else:
                report.damage("checksum", f"entry {index} is damaged: {entry}")
        report.progress(total, total)

    def _check_entry(self, entry: LogEntry) -> None:
        log, report, index = self._log, self._report, entry.index
        if entry.term < log.last_term:
            report.damage(
                "term", f"entry {index} is of term {entry.term}, but an earlier entry is of term {log.last_term}: terms never decrease"
            )
        if entry.term > log.hard_state.term:
            report.damage("term", f"entry {index} is of term {entry.term}, but this server's latest term is {log.hard_state.term}")
        log.last_term = max(log.last_term, entry.term)
        log.kinds[entry.kind] += 1
        log.data_bytes += len(entry.data or b"")
        if entry.kind == CONFIGURATION:
            self._configurations[index] = entry
        elif entry.kind not in KNOWN_KINDS:
            report.damage("entry", f"entry {index} has the unknown kind {entry.kind}")

    def _check_configurations(self) -> None:
        log, compacted = self._log, 0

        def damage(text: str) -> None:
            self._report.damage("configuration", text)

        for key, entry in stored_entries(self._view, "configurations"):
            index = key_index(key) if len(key) == 8 else 0
            try:
                if not isinstance(entry, LogEntry):
                    raise entry
                configuration = decode_configuration(entry.data or b"")
            except (ValueError, WireError) as error:
                damage(f"the configuration of entry {index} is damaged: {error}")
                continue
            for what in ("id", "address"):
                values = [getattr(server, what) for server in configuration.servers]
                for value in sorted({value for value in values if values.count(value) > 1})[:1]:
                    damage(f"the configuration of entry {index} has the {what} {value!r} twice")
            if not configuration.voters():
                damage(f"the configuration of entry {index} has no voter")
            if index < log.first:
                compacted += 1
            elif self._configurations.pop(index, None) != entry:
                damage(f"the configuration of entry {index} differs from that entry in the log")
            if index >= log.configuration_index:
                log.configuration_index, log.configuration = index, configuration
        for index in self._configurations:
            damage(f"the configuration of entry {index} is missing in the table of configurations")
        if compacted > 1:
            damage(f"{compacted} configurations are before the beginning of the log, but there can be only one")
        if log.first > 1 and not compacted:
            damage(f"the log begins at entry {log.first}, but the configuration in force there is missing")

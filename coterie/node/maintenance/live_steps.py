"""The child process of `live_check`, which reads a store in short steps.

Each step opens the file again, and compares only rows of its own transaction. So no write between two steps can look like damage.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

import attrs
import lmdb
import msgspec

from coterie.actors.buffer import lmdb_buffer
from coterie.actors.buffer.format import KEY_TABLES, ROW_TABLES
from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged, unseal
from coterie.actors.disk.lmdb_opening import CORRUPT
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.errors import StorageError
from coterie.actors.raft import lmdb_log
from coterie.node.maintenance.findings import Finding, Reporter
from coterie.node.maintenance.references import References
from coterie.node.maintenance.tree_check import check_count, check_head, limit_processor_time, reachable_rows
from coterie.state.table_kinds import prefix_of

BUFFER: Final = "replication buffer"
LOG: Final = "raft log"
LAYOUTS: Final = {BUFFER: lmdb_buffer.LAYOUT, LOG: lmdb_log.LAYOUT}

# A count and a copy each need a single transaction. Beyond these limits, only `coterie check` does them.
COUNT_SECONDS: Final = 2.0
COPY_BYTES: Final = 1 << 30
MOST_FINDINGS: Final = 20


class Position(msgspec.Struct):
    """Where the check of a store continues."""

    table: int = 0  # This is an index into `Layout.all_databases`.
    start: bytes = b""  # This is the lowest unread key.
    last: bytes = b""  # This was the last key of the topic or list that contains `start`, when a step first ended there.


class Request(msgspec.Struct):
    where: str
    path: bytes
    position: Position
    seconds: float


class Answer(msgspec.Struct):
    """The child sends an empty one once it has started, and once a step has begun."""

    position: Position | None = None  # The position is None after the last step.
    findings: list[Finding] = []
    failure: str = ""  # This text describes a failure of the check itself, which says nothing about the file.
    disagreement: Finding | None = None  # This is the first finding that `may_be_bug`. The search for damage continues after it.

    def add(self, finding: Finding) -> None:
        if finding.may_be_bug:
            self.disagreement = self.disagreement or finding
        else:
            self.findings.append(finding)


class _Step:
    def __init__(self, view: LmdbView, report: Reporter, findings: list[Finding], seconds: float) -> None:
        self._view = view
        self._report = report
        self._findings = findings
        self._references = References(view, report, COUNT_SECONDS)
        self._end = time.monotonic() + seconds

    def run(self, position: Position) -> Position | None:
        tables = self._view.layout.all_databases
        while position.table < len(tables):
            table = tables[position.table]
            if (rest := self._scan(table, position)) is not None or self._findings:
                return rest
            self._count(table)
            position = Position(position.table + 1)
            if time.monotonic() > self._end:
                return position
        if (self._view.path / DATA_FILE).stat().st_size <= COPY_BYTES:
            self._view.count_pages()
        return None

    def _scan(self, table: str, position: Position) -> Position | None:
        start = position.start
        if position.last and start > position.last:
            # A busy list can grow faster than we read. Its new rows wait for the next check.
            start = max(start, self._view.last_key(table, _list_of(table, position.last)))
        for key, value in reachable_rows(self._view, table, self._report, start):
            body = unseal(key, value)
            if body is None:
                self._report.damage("checksum", f"a row of the table {table!r} is damaged: its checksum does not match")
            elif table == self._references.table:
                self._references.check_row(key, body)
            if len(self._findings) >= MOST_FINDINGS:
                break
            if key > start and time.monotonic() > self._end:
                own = _list_of(table, key)
                known = position.last and _list_of(table, position.last) == own
                return Position(position.table, key + b"\0", position.last if known else self._view.last_key(table, own))
        return None

    def _count(self, table: str) -> None:
        end = time.monotonic() + COUNT_SECONDS
        has_state = table == self._references.table
        keys = self._view.keys(table)
        found: Counter[bytes] = Counter()
        total = 0
        while some := list(islice(keys, 256)):
            if time.monotonic() > end:
                return
            total += len(some)
            if has_state:
                found.update(map(prefix_of, some))
        check_count(self._view, table, total, self._report)
        if has_state:
            self._references.check_counts(found)


def _list_of(table: str, key: bytes) -> bytes:
    """Return the prefix of the keys that grow together with this one."""
    if table in (*ROW_TABLES, *KEY_TABLES.values()):
        return prefix_of(key)
    return key[:4] if table == "batches" else b""


def _step(request: Request) -> Answer:
    answer = Answer()
    report = Reporter(request.where, answer.add, lambda *_: None)
    layout = attrs.evolve(LAYOUTS[request.where], metasync=False)  # With `metasync`, each step would check the meta pages.
    view = None
    try:
        with closing(LmdbView.open(Path(os.fsdecode(request.path)), layout)) as view:
            if request.position == Position():
                check_head(view, report)
            _send(Answer())
            answer.position = _Step(view, report, answer.findings, request.seconds).run(request.position)
    except (StorageError, OSError) as error:
        cause = error.__cause__
        # LMDB's own verdicts begin with MDB_. Its other errors come from the system, such as a lack of memory.
        is_verdict = isinstance(cause, lmdb.Error) and "MDB_" in str(cause)
        if isinstance(error, Damaged) or isinstance(cause, (*CORRUPT, lmdb.IncompatibleError)) or (view is not None and is_verdict):
            report.damage("file", f"{error}; the rest of the file was not read")
        else:
            answer.failure = ascii(str(error))
    del answer.findings[MOST_FINDINGS:]
    return answer


def _send(answer: Answer) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
    sys.stdout.buffer.flush()


def _receive(requests: queue.SimpleQueue[bytes]) -> None:
    # This thread avoids `sys.stdin`, whose lock would turn an exception of the main thread into SIGABRT.
    with suppress(OSError), open(0, "rb", closefd=False) as lines:
        for line in lines:
            requests.put(line)
    os._exit(0)  # The end of the input means that the node has ended.


def serve() -> None:
    """Answer each line of the standard input, until the node closes it."""
    os.set_blocking(0, True)  # The input may be non-blocking if the application has set a default timeout for its sockets.
    requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=_receive, args=(requests,), daemon=True).start()
    _send(Answer())
    while True:
        request = msgspec.json.decode(requests.get(), type=Request)
        limit_processor_time()
        _send(_step(request))

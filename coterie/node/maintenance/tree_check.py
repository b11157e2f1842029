"""Checks the trees of an LMDB file, whatever its records mean.

LMDB's own pages have no checksums. So we compare its answers: a scan, a look-up and a count must agree.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Final

from coterie.actors.buffer.copied_keys import COMPLETE, KEY_PROGRESS, is_outdated
from coterie.actors.buffer.format import KEY_SHARED, KEY_TABLES, unpack_rows_head
from coterie.actors.disk import lmdb_meta
from coterie.actors.disk.lmdb_format import DATA_FILE, META, unseal
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.remedies import REPLACE
from coterie.node.maintenance.findings import Finding, Reporter

CRASHES: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP)
LOOP_SECONDS: Final = 10.0  # A check may use this many seconds of processor time without progress.
SLOWEST: Final = 2 << 20  # Every part of a check reads at least this many bytes in a second of processor time.


def limit_processor_time(file_bytes: int = 0) -> None:
    """End this process if it loops before the next call.

    The kernel does that, since no Python code runs during a loop inside LMDB. Waiting for the disk or for a core doesn't count.
    """
    signal.signal(signal.SIGVTALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_VIRTUAL, LOOP_SECONDS + file_bytes / SLOWEST)


def finding_of_exit(where: str, code: int) -> Finding | None:
    """Return the damage that the exit code of a reading process proves, if any."""
    if -code == signal.SIGVTALRM:
        what = "LMDB went into an endless loop while reading the file"
    elif -code in CRASHES:
        what = f"LMDB crashed while reading the file ({signal.Signals(-code).name})"
    else:
        return None
    return Finding(where, "file", f"{what}, so its pages are damaged; the rest of the file was not read", REPLACE)


def check_trees(view: LmdbView, report: Reporter) -> None:
    """Check a whole file whose records seem intact. Raises StorageError."""
    for table in view.layout.all_databases:
        if report.damaged:  # All further findings would repeat the first damage.
            return
        rows = 0
        for key, value in reachable_rows(view, table, report):
            rows += 1
            if table == META and unseal(key, value) is None:  # The earlier look-ups by name have missed this damaged record.
                report.damage("meta", f"its record {key[:40]!r} is damaged: its checksum does not match")
            elif table in KEY_TABLES.values() and unseal(key, value) is None:
                report.damage("checksum", f"a row of the table {table!r} is damaged: its checksum does not match")
        if not report.damaged:
            check_count(view, table, rows, report)
    check_head(view, report)
    if not report.damaged:
        view.count_pages()
        _check_copies(view, report)


def _check_copies(view: LmdbView, report: Reporter) -> None:
    """Compare the current rows with the copies of their keys, as reads do."""
    state = unseal(KEY_SHARED, view.get(META, KEY_SHARED) or b"")
    if state is None or (head := unpack_rows_head(state)) is None:
        return
    copies = KEY_TABLES[head.table]
    is_complete = view.get(copies, KEY_PROGRESS) == COMPLETE
    has_outdated = any(is_outdated(key, value, view.get(copies, key), is_complete) for key, value in view.rows(head.table))
    if has_outdated or any(key != KEY_PROGRESS and view.get(head.table, key) is None for key in view.keys(copies)):
        report.damage("tree", f"the tables {head.table!r} and {copies!r} contradict each other")


def check_head(view: LmdbView, report: Reporter) -> None:
    """Check the meta pages and the names of the tables. Nobody may write meanwhile."""
    if problem := lmdb_meta.damage(view.path / DATA_FILE):
        report.damage("file", f"{problem}, so its last transaction may be missing")
    known = [name.encode() for name in view.layout.all_databases]
    for name in view.names():
        # Names have no checksum, and a later version may have added a table.
        if name.decode(errors="replace") not in view.tables() and any(_resembles(name, each) for each in known):
            report.damage("file", f"its table of tables is damaged at the name {name[:40]!r}")


def _resembles(name: bytes, known: bytes) -> bool:
    return sum(a != b for a, b in zip(name, known, strict=False)) <= 1


def reachable_rows(view: LmdbView, table: str, report: Reporter, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows from `start` on, until one is misplaced, which is reported."""
    for key, value in view.rows(table, start):
        if key < start or not key:
            report.damage("tree", f"the table {table!r} has a key that is out of order")
            return
        if view.get(table, key) != value:
            report.damage("tree", f"the table {table!r} has a row that a look-up does not find")
            return
        start = key + b"\0"
        yield key, value


def check_count(view: LmdbView, table: str, found: int, report: Reporter) -> None:
    if found != view.count(table):
        report.damage("tree", f"the table {table!r} has {found} readable rows, but LMDB has counted {view.count(table)}")

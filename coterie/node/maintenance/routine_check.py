"""Runs `check_running` once in each `Config.check_interval`, in a thread.

A file keeps the schedule and the progress, so that a node that restarts often still finishes its checks.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from coterie.actors.disk.data_dir import write_durably
from coterie.actors.errors import StorageError
from coterie.node.maintenance.findings import Finding
from coterie.node.maintenance.live_check import Progress, check_running
from coterie.node.maintenance.own_files import CHECKED_FILE
from coterie.transport.logs import Log

SHARE: Final = 0.025  # The check uses this share of a core.
UNPACED_BELOW: Final = 60.0  # If `check_interval` is below this many seconds, the check runs without pauses.
SETTLE: Final = 300.0  # After a start, the first check waits between this many seconds and twice as many.
RETRY: Final = 3600.0  # A check that gave no verdict or found damage is repeated after this many seconds.
SAVE_EVERY: Final = 30.0  # A check saves its progress at this interval, in seconds.
STOP_PATIENCE: Final = 2.0  # A stopping node waits this many seconds for the thread.


class _Record(msgspec.Struct):
    """The content of `CHECKED_FILE`. Times are seconds since 1970."""

    due: float
    finished: float = 0.0
    progress: Progress = {}


class RoutineCheck:
    """The regular check of one node.

    Args:
        found: Called in the check's thread, with the first finding in each damaged store.
    """

    def __init__(self, directory: Path, buffer_path: Path, interval: float, found: Callable[[Finding], object], log: Log) -> None:
        self._directory = directory
        self._buffer_path = buffer_path
        self._interval = interval
        self._found = found
        self._log = log
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self._saved_at = 0.0
        try:
            self._record = msgspec.json.decode((directory / CHECKED_FILE).read_bytes(), type=_Record)
        except OSError, ValueError, msgspec.DecodeError:
            # The first check is due at a random time, so that the nodes take turns.
            self._record = _Record(time.time() + random.uniform(0, interval))

    @property
    def finished(self) -> float:
        """When a check last found both stores intact, or 0.0. Any thread may read it."""
        return self._record.finished

    def start(self, node_id: str) -> None:
        if self._interval:
            self._thread = threading.Thread(target=self._run, name=f"{node_id}/check", daemon=True)
            self._thread.start()

    def close(self) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(STOP_PATIENCE)

    def _run(self) -> None:
        record = self._record
        if self._stop.wait(min(SETTLE, self._interval / 2) * random.uniform(1, 2)):
            return
        record.due = min(record.due, time.time() + self._interval)  # The setting or the clock may have changed since the record was saved.
        self._save()
        while not self._stop.wait(min(max(0.0, record.due - time.time()), self._interval)):
            pause = self._interval * random.uniform(0.9, 1) if self._check() else min(RETRY, self._interval)
            record.due = time.time() + pause
            self._save()

    def _check(self) -> bool:
        """Run or continue a check, and return whether it ruled out damage."""
        record = self._record
        share = SHARE if self._interval >= UNPACED_BELOW else 1.0
        try:
            findings = check_running(
                self._directory, self._buffer_path, share=share, stop=self._stop, progress=record.progress, stepped=self._stepped
            )
        except StorageError as error:
            if not self._stop.is_set():
                self._log.warning("%s; the node continues it later", error)
            return False
        record.progress = {}
        for finding in {each.where: each for each in reversed(findings)}.values():
            self._found(finding)
        if not findings:
            record.finished = time.time()
        return all(finding.may_be_bug for finding in findings)

    def _stepped(self) -> None:
        if time.monotonic() > self._saved_at + SAVE_EVERY:
            self._save()

    def _save(self) -> None:
        self._saved_at = time.monotonic()
        if not self._stop.is_set():  # Nothing is saved after a stop. The directory may be unlocked, and an interrupted check must stay due.
            with suppress(OSError):  # If the disk is full, the next start only repeats some work.
                write_durably(self._directory / CHECKED_FILE, msgspec.json.encode(self._record))

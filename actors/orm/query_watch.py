"""Follows the statements of a query thread, as one of Django's execute wrappers.

SQLite fails a transaction at once if it has read, and then meets another writer. So the functions that write take turns.
"""

from __future__ import annotations

import contextlib
import re
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from coterie.actors.host_process import forks
from coterie.actors.orm import open_cursors
from coterie.actors.runtime.arguments import warn_once

LONGEST_TURN: Final = 5.0  # A turn lasts at most this many seconds after a write, since its holder may be waiting for the next writer.
_IN_STATEMENT: Final = 1  # libpq reports this status while a statement runs.
_IN_TRANSACTION: Final = (2, 3)  # libpq reports these statuses for an open and for a failed transaction.
_READS: Final = re.compile(r"[\s(]*SELECT\b", re.IGNORECASE)


class _Turns:
    """Lets one thread at a time write to SQLite."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._free = threading.Condition()
        self._holder: QueryWatch | None = None
        self._ends_at = 0.0

    def take(self, writer: QueryWatch) -> None:
        with self._free:
            while self._holder not in (None, writer) and (left := self._ends_at - time.monotonic()) > 0:
                self._free.wait(left)
            has_expired = self._holder not in (None, writer)
            self._holder = writer
            self._ends_at = time.monotonic() + LONGEST_TURN
        if has_expired:
            warn_once(
                "a slow function of sync_to_async holds up other writes to SQLite; "
                "end it soon after it writes, and wait for an ask or a result only outside its atomic block"
            )

    def renew(self, writer: QueryWatch) -> None:
        with self._free:
            if self._holder is writer:
                self._ends_at = time.monotonic() + LONGEST_TURN

    def release(self, writer: QueryWatch) -> None:
        with self._free:
            if self._holder is writer:
                self._holder = None
                self._free.notify()


_TURNS: Final = _Turns()
forks.reset_after_fork(_TURNS.reset)


def in_transaction(connection: Any) -> bool:
    """Tell whether the application has begun a transaction, even by raw SQL."""
    if connection.in_atomic_block or connection.connection is None:
        return bool(connection.in_atomic_block)
    is_manual = connection.autocommit != connection.settings_dict["AUTOCOMMIT"]
    return bool(is_manual or (connection.autocommit and _driver_in_transaction(connection)))


def has_uncommitted_work(connection: Any) -> bool:
    """Also see a running statement, and implicit transactions without autocommit."""
    if connection.connection is None:
        return bool(connection.in_atomic_block)
    return in_transaction(connection) or _driver_in_transaction(connection) or _status(connection) == _IN_STATEMENT


def _driver_in_transaction(connection: Any) -> bool:
    if (status := _status(connection)) is not None:
        return status in _IN_TRANSACTION
    if connection.vendor == "sqlite":
        with contextlib.suppress(connection.Database.Error):  # The connection may be closed.
            return bool(getattr(connection.connection, "in_transaction", False))
    return not connection.autocommit


def _status(connection: Any) -> int | None:
    return getattr(getattr(connection.connection, "info", None), "transaction_status", None)


class QueryWatch:
    """Watches the connections of one thread."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._written: Any = None  # This is the connection of the latest write to SQLite.

    def begin(self) -> None:
        """Call this in the thread, before each function."""
        if self._thread is None:
            from django.db.backends.signals import connection_created

            self._thread = threading.current_thread()
            connection_created.connect(self._attach)  # Django holds the receiver weakly.

    def end_turn(self) -> None:
        """Let other threads write, since the function has ended."""
        _TURNS.release(self)

    def before_wait(self) -> None:
        """Let other threads write meanwhile, unless that would fail a transaction."""
        if self._written is not None and not in_transaction(self._written):
            self.end_turn()

    def _attach(self, connection: Any, **_: object) -> None:
        if threading.current_thread() is not self._thread:
            return
        open_cursors.watch_new_cursors(connection)
        if self._execute in connection.execute_wrappers:
            return
        # Our wrapper goes first, because the application's `with` block removes the last wrapper.
        connection.execute_wrappers.insert(0, self._execute)
        if connection.vendor == "sqlite":
            connection.features.can_use_chunked_reads = False  # A half-read result would lock out all other writers.

    def _execute(self, execute: Callable[..., object], sql: object, params: object, many: bool, context: dict[str, Any]) -> object:
        connection = context["connection"]
        if threading.current_thread() is not self._thread:  # The cursor's call has moved to another thread.
            if in_transaction(connection):  # The rollback of another call would undo this statement.
                connection.validate_thread_sharing()
            open_cursors.before_statement(context["cursor"])
            return execute(sql, params, many, context)
        open_cursors.before_statement(context["cursor"])
        # A transaction that has outlasted its turn takes no other, since that turn's holder may wait for its commit.
        if connection.vendor == "sqlite" and not _READS.match(str(sql)):
            self._written = connection
            has_begun = connection.connection is not None and connection.connection.in_transaction
            (_TURNS.renew if has_begun else _TURNS.take)(self)
        return execute(sql, params, many, context)

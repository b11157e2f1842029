"""Tracks the cursors that a call keeps open between its functions.

Django reports a cursor only when it runs a statement. A pooled connection must not serve two owners, so there psycopg reports each new one.
Elsewhere, a cursor whose connection has closed before its first statement gets a new connection.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final


class OpenCursors:
    """The cursors of one call. Its function adds, and any thread may read."""

    def __init__(self) -> None:
        self._entries: list[tuple[weakref.ref[Any], Any]] = []  # the driver's cursor, and Django's connection

    def add(self, cursor: Any, connection: Any) -> None:
        others = [(ref, owner) for ref, owner in self._entries if ref() is not cursor and _is_open(ref())]
        self._entries = [*others, (weakref.ref(cursor), connection)]

    def connections(self) -> set[Any]:
        return {connection for ref, connection in self._entries if _is_open(ref())}


class _Running(threading.local):
    cursors: OpenCursors | None = None


RUNNING: Final = _Running()  # the cursors of the call whose function runs in this thread


def before_statement(wrapper: Any) -> None:
    """Note Django's cursor for the running call, and reconnect it if necessary."""
    if RUNNING.cursors is None:
        return
    cursor = wrapper.cursor
    has_lost_connection = getattr(cursor, "connection", None) not in (None, wrapper.db.connection)
    if has_lost_connection and _is_open(cursor) and not getattr(cursor, "name", None):  # a named cursor lives in the server
        fresh = sys.modules["django.db"].connections[wrapper.db.alias].cursor()  # the call may have moved to another thread
        wrapper.cursor = fresh.cursor
        wrapper.db = fresh.db
    try:
        RUNNING.cursors.add(wrapper.cursor, wrapper.db)
    except TypeError:  # the driver allows no weak reference
        RUNNING.cursors.add(wrapper, wrapper.db)


def is_pooled(connection: Any) -> bool:
    return bool(connection.settings_dict["OPTIONS"].get("pool"))


def watch_new_cursors(connection: Any) -> None:
    """Have psycopg report the cursors of a connection that has just left the pool."""
    factory = getattr(connection.connection, "cursor_factory", None)
    if factory is not None and not isinstance(factory, _NotingFactory):
        connection.connection.cursor_factory = _NotingFactory(factory, connection.alias)


class _NotingFactory:
    """A cursor factory for psycopg, which affects only query threads."""

    def __init__(self, factory: Callable[..., object], alias: str) -> None:
        self._factory = factory
        self._alias = alias

    def __call__(self, *args: object, **kwargs: object) -> object:
        cursor = self._factory(*args, **kwargs)
        if RUNNING.cursors is not None:
            RUNNING.cursors.add(cursor, sys.modules["django.db"].connections[self._alias])
        return cursor


def _is_open(cursor: Any) -> bool:
    # MySQL's drivers unset `connection`. SQLite's cursors don't say, so they count while they exist.
    return cursor is not None and not getattr(cursor, "closed", False) and getattr(cursor, "connection", True) is not None

"""Tracks the cursors that a call keeps open between its functions.

Django reports a cursor only when it runs a statement. So psycopg reports each new one, through its `cursor_factory`.
With other drivers, a cursor whose connection has closed before its first statement gets a new connection.
"""

from __future__ import annotations

import sys
import threading
import weakref
from typing import Any, Final


class OpenCursors:
    """The cursors of one call. Its function adds, and any thread may read."""

    def __init__(self) -> None:
        self._entries: list[tuple[weakref.ref[Any], Any]] = []  # Each entry holds the driver's cursor and Django's connection.

    def add(self, cursor: Any, connection: Any) -> None:
        others = [(ref, owner) for ref, owner in self._entries if ref() is not cursor and _is_open(ref())]
        self._entries = [*others, (weakref.ref(cursor), connection)]

    def __contains__(self, cursor: object) -> bool:
        return any(ref() is cursor for ref, _ in self._entries)

    def connections(self) -> set[Any]:
        return {connection for ref, connection in self._entries if _is_open(ref())}

    def named(self, connection: Any) -> list[Any]:
        """Return the cursors that live in the server of this connection."""
        cursors = (ref() for ref, owner in self._entries if owner is connection)
        return [cursor for cursor in cursors if getattr(cursor, "name", None)]


class _Running(threading.local):
    cursors: OpenCursors | None = None


RUNNING: Final = _Running()  # This holds the cursors of the call whose function runs in this thread.


def before_statement(wrapper: Any) -> None:
    """Note Django's cursor for the running call, and reconnect it if necessary."""
    if RUNNING.cursors is None:
        return
    cursor = wrapper.cursor
    has_lost_connection = getattr(cursor, "connection", None) not in (None, wrapper.db.connection)
    # A named cursor lives in the server, so it can't be reconnected.
    if has_lost_connection and _is_open(cursor) and not getattr(cursor, "name", None):
        if cursor in RUNNING.cursors:  # The cursor's session is gone, so the driver must refuse the statement.
            cursor.close()
            return
        fresh = sys.modules["django.db"].connections[wrapper.db.alias].cursor()  # The call may have moved to another thread.
        wrapper.cursor = fresh.cursor
        wrapper.db = fresh.db
    try:
        RUNNING.cursors.add(wrapper.cursor, wrapper.db)
    except TypeError:  # The driver's cursor allows no weak reference.
        RUNNING.cursors.add(wrapper, wrapper.db)


def watch_new_cursors(connection: Any) -> None:
    """Have psycopg report the cursors of a new or newly borrowed connection."""
    factory = getattr(connection.connection, "cursor_factory", None)
    if isinstance(factory, type) and not issubclass(factory, _NotedCursor):
        connection.connection.cursor_factory = _noted_class(factory, connection.alias)


# Tools that measure queries make a factory for each connection, so nothing here may keep one alive.
# Each class keeps its own base, whose id therefore stays unique.
_NOTED_CLASSES: Final[weakref.WeakValueDictionary[tuple[int, str], type]] = weakref.WeakValueDictionary()


def _noted_class(factory: type, alias: str) -> type:
    if (noted := _NOTED_CLASSES.get((id(factory), alias))) is None:
        noted = _NOTED_CLASSES[id(factory), alias] = type(factory.__name__, (_NotedCursor, factory), {"_django_alias": alias})
    return noted


class _NotedCursor:
    """A mixin for psycopg's cursor class, which affects only query threads."""

    _django_alias: str

    def __init__(self, *args: object, **kwargs: object) -> None:
        super().__init__(*args, **kwargs)
        if RUNNING.cursors is not None:
            RUNNING.cursors.add(self, sys.modules["django.db"].connections[self._django_alias])


def _is_open(cursor: Any) -> bool:
    # MySQL's drivers unset `connection`. SQLite's cursors don't say, so they count while they exist.
    return cursor is not None and not getattr(cursor, "closed", False) and getattr(cursor, "connection", True) is not None

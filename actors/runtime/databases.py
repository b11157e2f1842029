"""Gives the application's calls the start and the clean-up of a Django request.

Django closes old connections and caches only when a request begins or ends. Without that, a thread keeps a broken connection forever.
Its other state, such as language and time zone, is in context variables, so each call needs a context of its own.
Django is never imported here, so other applications pay nothing.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Awaitable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Final, TypeVar

from coterie.actors.runtime import forks
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")

T = TypeVar("T")

_queued: Final[list[Future[None]]] = []  # the latest call in the thread of `sync_to_async`
forks.reset_after_fork(_queued.clear)


class FreshConnections:
    """Does before and after a `with` block what Django does around a request.

    It doesn't send `request_started` and `request_finished`, whose other receivers expect a request.

    Args:
        last: The thread ends after the block, so all its connections close, whatever `CONN_MAX_AGE` says.
        shared: Unrelated calls follow in this thread, so an `atomic` block that this one leaves open is rolled back.
    """

    def __init__(self, last: bool = False, shared: bool = False) -> None:
        self._last, self._shared = last, shared

    def __enter__(self) -> None:
        if "django.conf" in sys.modules:
            _set_script_prefix()
            close_old_connections()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if "django.conf" in sys.modules:
            if self._shared or self._last:
                _drop_open_transactions()
            close_old_connections(self._last)
            _close_caches()


def like_a_request(awaitable: Awaitable[T]) -> Awaitable[T]:
    """Do for a coroutine what `FreshConnections` does for a plain function."""
    return _like_a_request(awaitable) if "django.conf" in sys.modules else awaitable


async def _like_a_request(awaitable: Awaitable[T]) -> T:
    _set_script_prefix()
    close_old_async_connections()
    try:
        return await awaitable
    finally:
        close_old_async_connections()
        _close_caches()


def close_old_connections(everything: bool = False) -> None:
    """Close this thread's broken and old connections. Never raises."""
    for connection in _connections():
        try:
            connection.queries_log.clear()  # it grows with DEBUG
            if connection.in_atomic_block:  # the application keeps a transaction open between calls
                continue
            if everything:
                connection.close()
            else:
                connection.close_if_unusable_or_obsolete()
        except Exception as error:  # noqa: BLE001 - the outcome of the application's call counts
            LOG.warning("Django's connection %r was not closed: %r", connection.alias, error)


def close_old_async_connections() -> None:
    """Do the same in the thread where Django runs the queries of coroutines.

    That thread works in order, so the caller need not wait, and a long call there can't delay it.
    """
    executor = getattr(getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None), "single_thread_executor", None)
    if executor is None or "django.db" not in sys.modules or any(not (call.running() or call.done()) for call in _queued):
        return
    try:
        _queued[:] = [executor.submit(close_old_connections)]
    except RuntimeError:  # the interpreter is exiting
        return


def _drop_open_transactions() -> None:
    """Roll back `atomic` blocks that were never left.

    Later calls would write into them, succeed, and never be committed.
    """
    for connection in _connections():
        if connection.in_atomic_block and not connection.allow_thread_sharing:  # a test may share its own connection
            LOG.error("a function left an atomic block open on the database %r, so its changes are rolled back", connection.alias)
            del sys.modules["django.db"].connections[connection.alias]  # Django can't reopen a connection inside a block
            with contextlib.suppress(Exception):  # it is broken
                connection.connection.rollback()  # `close` leaves a SQLite database in memory as it is
            with contextlib.suppress(Exception):
                connection.close()


def _close_caches() -> None:
    for cache in _opened("django.core.cache", "caches"):
        try:
            cache.close()
        except Exception as error:  # noqa: BLE001 - the outcome of the application's call counts
            LOG.warning("Django's cache %s was not closed: %r", type(cache).__name__, error)


def _set_script_prefix() -> None:
    """Let `reverse` respect FORCE_SCRIPT_NAME outside the main thread too."""
    settings = getattr(sys.modules["django.conf"], "settings", None)
    set_prefix = getattr(sys.modules.get("django.urls"), "set_script_prefix", None)
    if set_prefix is not None and settings is not None and settings.configured and settings.FORCE_SCRIPT_NAME:
        set_prefix(settings.FORCE_SCRIPT_NAME)


def _connections() -> list[Any]:
    return _opened("django.db", "connections")


def _opened(module: str, name: str) -> list[Any]:
    """Return the databases or caches that this thread or context has used."""
    handler = getattr(sys.modules.get(module), name, None)
    # Django caches `settings` at the first use. Reading it earlier would fix the settings, or raise.
    if handler is None or "settings" not in vars(handler):
        return []
    return list(handler.all(initialized_only=True))

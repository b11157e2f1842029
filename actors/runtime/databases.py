"""Closes Django's old database connections in our threads, as a request does.

Django closes broken and old connections only when a request begins or ends. Without that, a thread keeps a broken one forever.
Django is never imported here, so other applications pay nothing.
"""

from __future__ import annotations

import sys
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Final

from coterie.actors.runtime import forks
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")

_queued: Final[list[Future[None]]] = []  # the latest call in the thread of `sync_to_async`
forks.reset_after_fork(_queued.clear)


class FreshConnections:
    """Closes broken and old connections before and after a `with` block.

    Args:
        last: The thread ends after the block, so all its connections close, whatever `CONN_MAX_AGE` says.
    """

    def __init__(self, last: bool = False) -> None:
        self._last = last

    def __enter__(self) -> None:
        close_old_connections()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        close_old_connections(self._last)


def close_old_connections(everything: bool = False) -> None:
    """Close this thread's broken and old connections. Never raises."""
    for connection in _connections():
        try:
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


def _connections() -> list[Any]:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # Django caches `settings` at the first use of a database. Reading it earlier would fix the settings, or raise.
    if connections is None or "settings" not in vars(connections):
        return []
    return list(connections.all(initialized_only=True))

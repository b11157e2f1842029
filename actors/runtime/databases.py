"""Gives the application's calls the start and the clean-up of a Django request.

Django closes old connections and caches only when a request begins or ends. Without that, a thread keeps a broken connection forever.
Its other state, such as language and time zone, is in context variables, so each call needs a context of its own.
That context would lose the thread's cache backends with their connections, so `_Backends` carries them from call to call.
Django is never imported here, so other applications pay nothing.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Awaitable, Iterator, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Final, TypeVar

from coterie.actors.runtime import forks
from coterie.actors.runtime.long_waits import BLOCKED_THREAD
from coterie.actors.runtime.query_threads import CallExecutor, QueryThreads, Upkeep
from coterie.actors.runtime.query_watch import in_transaction
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")

T = TypeVar("T")

QUERY_THREADS: Final = "query_threads"  # a key of `settings.COTERIE`
DEFAULT_QUERY_THREADS: Final = 8

# Where Django keeps an object for each thread and alias, in a context variable. Its databases are in real thread-local storage.
_HANDLERS: Final = (
    ("django.core.cache", "caches"),
    ("django.tasks", "task_backends"),
    ("django_tasks", "task_backends"),
    ("django_tasks", "tasks"),
)
MAX_IDLE: Final = 64  # sets of backends that one thread keeps; an event loop needs one for each coroutine that runs at a time


class _Backends:
    """The backends that one call uses alone, and then leaves to its thread's next."""

    _idle = threading.local()  # `sets` has those that no call uses

    def __init__(self) -> None:
        self._forks = forks.count
        self._objects: dict[Any, tuple[object, dict[str, object]]] = {}  # {handler: (its storage, {alias: backend})}

    @classmethod
    def take(cls) -> _Backends | None:
        """Give idle backends to the caller's context. Returns None if it has its own."""
        if any(_opened(*each) for each in _HANDLERS):
            return None
        try:
            backends: _Backends = vars(cls._idle)["sets"].pop()
        except LookupError:
            return cls()
        if backends._forks != forks.count:  # the parent uses their connections
            return cls()
        for handler, (storage, objects) in backends._objects.items():
            if handler._connections is storage:  # `override_settings` replaces it
                for alias, backend in objects.items():
                    handler[alias] = backend
        return backends

    def leave(self) -> None:
        self._objects = {}
        for handler in filter(None, (_handler(*each) for each in _HANDLERS)):
            storage = handler._connections
            self._objects[handler] = storage, {alias: handler[alias] for alias in handler if hasattr(storage, alias)}
        sets = vars(self._idle).setdefault("sets", [])
        if len(sets) < MAX_IDLE:
            sets.append(self)


class FreshConnections:
    """Does before and after a `with` block what Django does around a request.

    It doesn't send `request_started` and `request_finished`, whose other receivers expect a request.

    Args:
        last: The thread ends after the block, so all its connections close, whatever `CONN_MAX_AGE` says.
        shared: Unrelated calls follow in this thread, so an `atomic` block that this one leaves open is rolled back.
    """

    def __init__(self, last: bool = False, shared: bool = False) -> None:
        self._last, self._shared = last, shared
        self._backends: _Backends | None = None

    def __enter__(self) -> None:
        if "django.conf" in sys.modules:
            _set_script_prefix()
            self._backends = _Backends.take()
            close_old_connections()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if "django.conf" in sys.modules:
            if self._shared or self._last:
                _drop_open_transactions()
            close_old_connections(self._last)
            _close_caches()
            if self._backends is not None:
                self._backends.leave()


class CoroutineConnections:
    """Like `FreshConnections`, for a coroutine, whose queries need a thread."""

    def __init__(self, kind: str) -> None:
        self._executor = CallExecutor(_THREADS, kind)

    def __enter__(self) -> None:
        _set_script_prefix()
        self._backends = _Backends.take()
        self._token = None
        sync: Any = sys.modules.get("asgiref.sync")
        if hasattr(sync, "ThreadSensitiveContext") and hasattr(sync, "SyncToAsync"):  # it may be old, or half imported
            # Only new versions take the executor as an argument, and they then refuse the tasks that `on_start` leaves running.
            context = sync.ThreadSensitiveContext()
            sync.SyncToAsync.context_to_thread_executor[context] = self._executor
            self._token = sync.SyncToAsync.thread_sensitive_context.set(context)
            self._blocked = BLOCKED_THREAD.set(partial(getattr, self._executor, "notify"))

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._executor.end()
        if self._token is not None:
            with contextlib.suppress(ValueError):  # the garbage collector may close a coroutine in another context
                self._token.var.reset(self._token)
                BLOCKED_THREAD.reset(self._blocked)
        _close_caches()
        if self._backends is not None:
            self._backends.leave()


def like_a_request(awaitable: Awaitable[T], kind: str = "") -> Awaitable[T]:
    """Do for a coroutine what `FreshConnections` does for a plain function."""
    return _like_a_request(awaitable, kind) if "django.conf" in sys.modules else awaitable


async def _like_a_request(awaitable: Awaitable[T], kind: str) -> T:
    with CoroutineConnections(kind):
        return await awaitable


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


def query_threads() -> int:
    """Return the setting QUERY_THREADS. Raises ImproperlyConfigured."""
    settings = sys.modules["django.conf"].settings
    given = getattr(settings, "COTERIE", None) if settings.configured else None
    entries = given.items() if isinstance(given, Mapping) else ()
    databases = getattr(settings, "DATABASES", {}) if settings.configured else {}
    # The connections to a SQLite database in memory never wait for each other's locks, not even to read.
    is_in_memory = any(mark in str(each.get("NAME")) for each in databases.values() for mark in (":memory:", "mode=memory"))
    default = 1 if is_in_memory else DEFAULT_QUERY_THREADS
    count = next((value for key, value in entries if str(key).lower() == QUERY_THREADS), default)
    if type(count) is not int or count < 1:
        text = f"settings.COTERIE: QUERY_THREADS must be an integer of at least 1, got {count!r:.80}"
        raise sys.modules["django.core.exceptions"].ImproperlyConfigured(text)
    return count


def _tidy_query_thread(is_alone: bool) -> None:
    if is_alone:
        close_old_connections()
        return
    for connection in _connections():  # another call may have a cursor, so age alone closes nothing
        with contextlib.suppress(Exception):  # the query that follows reports it
            if connection.connection is not None and not connection.is_usable():
                connection.close()


@contextlib.contextmanager
def _keep_open() -> Iterator[None]:
    """Let no connection expire in the block, since Channels closes expired ones."""
    expiries = {connection: connection.close_at for connection in _connections()}
    for connection in expiries:
        connection.close_at = None
    try:
        yield
    finally:
        for connection, close_at in expiries.items():
            connection.close_at = connection.close_at or close_at  # it may have connected anew


def _in_transaction() -> bool:
    return any(map(in_transaction, _connections()))


def _close_query_thread() -> None:
    _drop_open_transactions()
    close_old_connections(everything=True)


_THREADS: Final = QueryThreads(Upkeep(query_threads, _tidy_query_thread, _keep_open, _in_transaction, _close_query_thread))
forks.reset_after_fork(_THREADS.reset)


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
    handler = _handler(module, name)
    if handler is None:
        return []
    # Not `all(initialized_only=True)`, which Django 4.0 and earlier lack.
    return [handler[alias] for alias in handler if hasattr(handler._connections, alias)]


def _handler(module: str, name: str) -> Any:
    """Return one of Django's handlers of connections, or None if nobody has used it."""
    handler = getattr(sys.modules.get(module), name, None)
    # Django caches `settings` at the first use. Reading it earlier would fix the settings, or raise.
    return handler if {"settings", "_connections"} <= getattr(handler, "__dict__", {}).keys() else None

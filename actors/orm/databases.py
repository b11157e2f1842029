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
from concurrent.futures import Future
from functools import lru_cache, partial
from importlib import import_module
from types import TracebackType
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process import forks
from coterie.actors.host_process.contexts import restore
from coterie.actors.orm.open_cursors import OpenCursors
from coterie.actors.orm.query_threads import CallExecutor, QueryThreads, Upkeep
from coterie.actors.orm.query_watch import has_uncommitted_work, in_transaction
from coterie.actors.orm.thread_connections import has_own_block, may_be_in_atomic_block, outside_loop
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.long_waits import BLOCKED_THREAD
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")


QUERY_THREADS: Final = "query_threads"  # This is a key of `settings.COTERIE`.
DEFAULT_QUERY_THREADS: Final = 8
# A coroutine waits this many seconds for a busy thread that is in a transaction. It then raises, since that thread may be waiting for it.
LONGEST_WAIT: Final = 30.0

_queued: Final[list[Future[None]]] = []  # This list holds the latest clean-up that was queued in asgiref's own thread.
forks.reset_after_fork(_queued.clear)

# In these places, Django keeps an object for each thread and alias in a context variable. Its databases are in real thread-local storage.
_HANDLERS: Final = (
    ("django.core.cache", "caches"),
    ("django.tasks", "task_backends"),
    ("django_tasks", "task_backends"),
    ("django_tasks", "tasks"),
)
MAX_IDLE: Final = 64  # One thread keeps this many idle sets of backends. An event loop needs one set for each concurrent coroutine.


class _Backends:
    """The backends that one call uses alone, and then leaves to its thread's next."""

    _idle = threading.local()  # The attribute `sets` holds the sets of backends that no call uses.

    def __init__(self) -> None:
        self._forks = forks.count
        self._objects: dict[Any, tuple[object, dict[str, object]]] = {}  # This maps each Django handler to (its storage, {alias: backend}).

    @classmethod
    def take(cls) -> _Backends | None:
        """Give idle backends to the caller's context. Returns None if it has its own."""
        if any(_opened(*each) for each in _HANDLERS):
            return None
        try:
            backends: _Backends = vars(cls._idle)["sets"].pop()
        except LookupError:
            return cls()
        if backends._forks != forks.count:  # After a fork, the parent process still uses the connections of these backends.
            return cls()
        for handler, (storage, objects) in backends._objects.items():
            if handler._connections is storage:  # `override_settings` may have replaced the storage.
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
        self._is_left_to_asgiref = _given_threads(None) == 0
        sync: Any = sys.modules.get("asgiref.sync")
        if self._is_left_to_asgiref:
            _tidy_thread_of_asgiref()
        elif hasattr(sync, "ThreadSensitiveContext") and hasattr(sync, "SyncToAsync"):  # asgiref may be old, or only half imported.
            # Only new versions take the executor as an argument, and they then refuse the tasks that `on_start` leaves running.
            context = sync.ThreadSensitiveContext()
            sync.SyncToAsync.context_to_thread_executor[context] = self._executor
            self._token = sync.SyncToAsync.thread_sensitive_context.set(context)
            self._blocked = BLOCKED_THREAD.set(partial(getattr, self._executor, "notify"))

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._executor.end()
        if kind is GeneratorExit:  # The garbage collector runs in another context, whose variables and backends are not ours.
            return
        if self._is_left_to_asgiref:
            _tidy_thread_of_asgiref()
        if self._token is not None:
            restore(self._token, kind)
            restore(self._blocked, kind)
        _close_caches()
        if self._backends is not None:
            self._backends.leave()


def like_a_request[T](awaitable: Awaitable[T], kind: str = "") -> Awaitable[T]:
    """Do for a coroutine what `FreshConnections` does for a plain function."""
    return _like_a_request(awaitable, kind) if "django.conf" in sys.modules else awaitable


async def _like_a_request[T](awaitable: Awaitable[T], kind: str) -> T:
    with CoroutineConnections(kind):
        return await awaitable


def close_old_connections(everything: bool = False) -> None:
    """Close this thread's broken and old connections. Never raises."""
    for connection in _connections():
        with _logging_failure(connection):
            connection.queries_log.clear()  # With DEBUG on, the log of queries keeps growing.
            if connection.in_atomic_block:  # The application keeps a transaction open between calls.
                continue
            if everything:
                connection.close()
            else:
                connection.close_if_unusable_or_obsolete()


def in_atomic_block() -> bool:
    """Return whether this thread is inside `atomic`, apart from that of a `TestCase`."""
    return "django.db" in sys.modules and any(map(has_own_block, _connections()))


def loop_is_in_atomic_block() -> bool:
    """Return whether code inside `atomic` runs the caller's event loop."""
    if "django.db" not in sys.modules:
        return False
    with outside_loop():
        return in_atomic_block()


async def queries_are_in_transaction(asks_request: bool = False) -> bool:
    """Return whether a coroutine's queries would join an open transaction.

    Args:
        asks_request: Whether to ask the thread of an ASGI request too, which serves only that request.

    Raises:
        InvalidRequest: With `asks_request`, the thread is in a transaction and doesn't answer.
    """
    sync: Any = sys.modules.get("asgiref.sync")
    if "django.db" not in sys.modules or not hasattr(sync, "ThreadSensitiveContext"):
        return False
    if (executor := getattr(sync.AsyncToSync.executors, "current", None)) is not None:
        threads: Any = [executor._work_thread]  # This thread waits for the coroutine, and runs its queries.
    else:
        context = sync.SyncToAsync.thread_sensitive_context.get(None)
        executor = None if context is None else sync.SyncToAsync.context_to_thread_executor.get(context)
        if isinstance(executor, CallExecutor):
            return executor.in_transaction
        if executor is None or not asks_request:  # Any other thread may be busy, and the caller must not wait for it.
            return False
        # An executor lists a new thread only after its start, and holds this lock until then.
        with getattr(executor, "_shutdown_lock", contextlib.nullcontext()):
            threads = getattr(executor, "_threads", None)
    others = None if threads is None else {thread.ident for thread in tuple(threads)} - {threading.get_ident()}
    return others != set() and may_be_in_atomic_block(others) and await _ask_query_thread(sync, LONGEST_WAIT if asks_request else None)


async def _ask_query_thread(sync: Any, timeout: float | None) -> bool:
    """Return whether the query thread is inside `atomic` once it is free.

    Until then, its transaction may be that of a parallel function, whose rollback doesn't concern the coroutine.
    """
    import asyncio  # The import costs nothing here, because the caller has already loaded asyncio.

    answers: list[bool] = []  # The thread fills this list itself, so that a slow event loop can't miss its answer.

    async def ask() -> None:
        try:
            await sync.sync_to_async(lambda: answers.append(in_atomic_block()))()
        except RuntimeError:  # asgiref raises this if the thread has left the request.
            answers.append(False)

    asking = asyncio.ensure_future(ask())
    try:
        await asyncio.sleep(0)  # The time counts only once the thread has the question.
        await asyncio.wait([asking], timeout=timeout)
    finally:
        asking.cancel()
    if not answers:
        raise InvalidRequest(
            f"the task was not enqueued, because the thread of this coroutine's queries has been busy in a transaction for {timeout:g} s; "
            "if that thread waits for the coroutine, let it use async_to_sync, or give the task on_commit=False"
        )
    return answers[0]


def query_threads() -> int:
    """Return the setting QUERY_THREADS. Raises ImproperlyConfigured."""
    count = _given_threads(_default_threads())
    if type(count) is not int or count < 0:
        text = f"settings.COTERIE: QUERY_THREADS must be a number of threads, or 0 to leave them to asgiref, got {count!r:.80}"
        raise sys.modules["django.core.exceptions"].ImproperlyConfigured(text)
    return count


def _setting(name: str) -> Mapping[Any, Any]:
    settings = getattr(sys.modules["django.conf"], "settings", None)
    value = getattr(settings, name, None) if settings is not None and settings.configured else None
    return value if isinstance(value, Mapping) else {}


def _given_threads(default: int | None) -> object:
    return next((value for key, value in _setting("COTERIE").items() if str(key).lower() == QUERY_THREADS), default)


def _default_threads() -> int:
    databases = _setting("DATABASES").values()
    # The connections to a SQLite database in memory never wait for each other's locks, not even to read.
    is_in_memory = any(mark in str(each.get("NAME")) for each in databases for mark in (":memory:", "mode=memory"))
    engines = {each.get("ENGINE") for each in databases} - {None, "", "django.db.backends.dummy"}
    # SQLite has no row locks, so its programs rely on functions that don't overlap.
    is_all_sqlite = bool(engines) and all(map(_is_sqlite, engines))
    return 1 if is_in_memory or is_all_sqlite else DEFAULT_QUERY_THREADS


def _warn_of_single_thread() -> None:
    if _given_threads(None) is None and _default_threads() == 1:
        warn_once(
            "async queries and functions of sync_to_async wait for each other, because they share one thread with SQLite; "
            'raise COTERIE["QUERY_THREADS"] if they may overlap, or set it to 1 to accept the wait'
        )


@lru_cache
def _is_sqlite(engine: str) -> bool:
    if engine.startswith("django."):  # The name of a built-in engine is enough, which saves importing a driver.
        return engine.endswith((".sqlite3", ".spatialite"))
    try:
        return bool(import_module(f"{engine}.base").DatabaseWrapper.vendor == "sqlite")
    except Exception:  # noqa: BLE001
        # Django reports the error at the first query.
        return False


def _tidy_thread_of_asgiref() -> None:
    """Close the broken and old connections of asgiref's shared thread.

    That thread works in order, so the caller need not wait, and a long function there can't delay it.
    """
    executor = getattr(getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None), "single_thread_executor", None)
    if executor is None or "django.db" not in sys.modules or any(not (call.running() or call.done()) for call in _queued):
        return
    with contextlib.suppress(RuntimeError):  # The executor refuses work while the interpreter exits.
        _queued[:] = [executor.submit(close_old_connections)]


def _tidy_shared_thread(with_cursors: set[Any]) -> None:
    """Close the broken connections, and the old ones that no call needs."""
    for connection in _connections():
        with _logging_failure(connection):
            if has_uncommitted_work(connection):
                continue
            if connection not in with_cursors:
                connection.close_if_unusable_or_obsolete()
            if connection.connection is not None and not connection.is_usable():
                connection.close()


def _return_to_pools(with_cursors: set[Any]) -> None:
    for connection in _connections():
        with _logging_failure(connection):
            if _is_pooled(connection) and connection not in with_cursors and not has_uncommitted_work(connection):
                connection.close()


def _end_pooled_cursors(cursors: OpenCursors) -> None:
    """Close server-side cursors, which would keep using the pool's connection."""
    for connection in filter(_is_pooled, _connections()):
        for cursor in cursors.named(connection):
            with contextlib.suppress(connection.Database.Error):  # An error means that the connection is broken, so the pool discards it.
                cursor.close()


def _is_pooled(connection: Any) -> bool:
    return bool(connection.settings_dict["OPTIONS"].get("pool"))


@contextlib.contextmanager
def _logging_failure(connection: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001
        # A failed clean-up must not replace the outcome of the application's call.
        LOG.warning("Django's connection %r was not closed: %r", connection.alias, error)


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
            connection.close_at = connection.close_at or close_at  # A connection that was reopened keeps its new expiry.


def _in_transaction() -> bool:
    return any(map(in_transaction, _connections()))


def _close_query_thread() -> None:
    _drop_open_transactions()
    for connection in _connections():
        # A raw `BEGIN` can leave a transaction open despite autocommit.
        if connection.autocommit and in_transaction(connection) and not connection.allow_thread_sharing:
            LOG.error("a call left a transaction open on the database %r, so its changes are rolled back", connection.alias)
            with contextlib.suppress(Exception):  # The connection may be broken.
                connection.connection.rollback()  # `close` alone would not roll back a SQLite database in memory.
    close_old_connections(everything=True)


_THREADS: Final = QueryThreads(
    Upkeep(
        limit=lambda: query_threads() or 1,  # A call may have begun before the settings were loaded.
        on_delay=_warn_of_single_thread,
        tidy=close_old_connections,
        tidy_shared=_tidy_shared_thread,
        release=_return_to_pools,
        end_cursors=_end_pooled_cursors,
        keep_open=_keep_open,
        in_transaction=_in_transaction,
        close=_close_query_thread,
    )
)
forks.reset_after_fork(_THREADS.reset)


def _drop_open_transactions() -> None:
    """Roll back `atomic` blocks that were never left.

    Later calls would write into them, succeed, and never be committed.
    """
    for connection in _connections():
        # A test may share its own connection, which must stay as it is.
        if connection.in_atomic_block and not connection.allow_thread_sharing:
            LOG.error("a function left an atomic block open on the database %r, so its changes are rolled back", connection.alias)
            del sys.modules["django.db"].connections[connection.alias]  # Django can't reopen a connection inside an atomic block.
            with contextlib.suppress(Exception):  # The connection may be broken.
                connection.connection.rollback()  # `close` alone would not roll back a SQLite database in memory.
            with contextlib.suppress(Exception):
                connection.close()


def _close_caches() -> None:
    for cache in _opened("django.core.cache", "caches"):
        try:
            cache.close()
        except Exception as error:  # noqa: BLE001
            # A failed clean-up must not replace the outcome of the application's call.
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
    # Django 4.0 and earlier lack `all(initialized_only=True)`.
    return [handler[alias] for alias in handler if hasattr(handler._connections, alias)]


def _handler(module: str, name: str) -> Any:
    """Return one of Django's handlers of connections, or None if nobody has used it."""
    handler = getattr(sys.modules.get(module), name, None)
    # Django caches `settings` at the first use. Reading it earlier would fix the settings, or raise.
    return handler if {"settings", "_connections"} <= getattr(handler, "__dict__", {}).keys() else None

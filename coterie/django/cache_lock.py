"""`cache.lock` of django-redis: a lock of the cluster with redis-py's interface."""

from __future__ import annotations

import contextlib
import functools
import math
import threading
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime.durations import LONGEST
from coterie.django.loading import project_cluster
from coterie.proto.record_batch import MAX_NAME
from coterie.sdk.shared.cache_client import CacheClient
from coterie.sdk.shared.keeper import TaskLock
from coterie.sdk.shared.names import shortened
from coterie.sdk.shared.timed_locks import TimedLocks

__all__ = ["CacheLock", "LockError", "LockNotOwnedError"]


class LockError(ValueError):
    """A lock was not free in time, or is not held. redis-py's class replaces it."""


class LockNotOwnedError(LockError):
    """A lock has ended before its holder released or extended it."""


if not TYPE_CHECKING:
    with contextlib.suppress(ImportError):
        from redis.exceptions import LockError, LockNotOwnedError


@functools.cache
def _locks() -> TimedLocks:
    # Applications import this module without `IMPORTING`. To import the cluster then could deadlock with another thread's first use.
    with IMPORTING:
        from coterie.django.cache_link import LOCKS

    return LOCKS


class CacheLock:
    """A lock that ends at `release`, with its process, or at its timeout.

    Without a quorum, the methods raise a CoterieError, but `release` continues in the background.

    Args:
        cache: The name of the cache. Each cache has its own locks.
        timeout: Seconds from the grant to the end of the lock. None or 0: no limit.
        sleep: Has no effect, because waiters queue.
        blocking, blocking_timeout: Whether `acquire` waits, and for how many seconds. None: without a limit.
        thread_local: False lets a thread release what another one has acquired.
        raise_on_release_error: False lets a `with` block end quietly after its lock has ended.
    """

    def __init__(
        self,
        client: CacheClient,
        cache: str,
        name: str,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> None:
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = thread_local
        self.raise_on_release_error = raise_on_release_error
        self._client, self._cache = client, cache
        self._shared_name = _shared_name(cache, name)
        self._local = threading.local() if thread_local else SimpleNamespace()

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._error(LockError, "it was not free in time; `coterie locks` shows its holder")
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.release()
        except LockError:
            if self.raise_on_release_error:
                raise

    def acquire(
        self, sleep: float | None = None, blocking: bool | None = None, blocking_timeout: float | None = None, token: object = None
    ) -> bool:
        """Take the lock. Returns False if it was not free in time. Ignores `token`."""
        timeout = _seconds("timeout", self.timeout or 0)
        if timeout < 0:
            raise InvalidRequest(f"the timeout of a lock must not be negative, got {timeout:g}; use None for no limit")
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            wait = 0.0
        elif wait is not None:
            wait = max(0.0, _seconds("blocking_timeout", wait))
        self._await_leader()
        item = _locks().take(self._shared_name, wait, timeout, project_cluster().config.request_timeout)
        if item is not None:
            self._local.item = item
        return item is not None

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        self._await_leader()
        return bool(_locks().token(self._shared_name))

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        if (item := getattr(self._local, "item", None)) is None:
            return False
        self._await_leader()
        return _locks().holds(item)

    def release(self) -> None:
        """Release the lock. Raises LockNotOwnedError if it has ended earlier."""
        item = self._acquired()
        self._local.item = None  # first, because the next holder may share this object
        self._check(item, _locks().release(item))

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add seconds to the time that is left, or replace that time. Returns True."""
        item = self._acquired()
        if not item.timeout:
            raise self._error(LockError, "it has no timeout to extend; pass one to `cache.lock`")
        seconds = _seconds("additional_time", additional_time)
        if seconds < 0 and not replace_ttl:
            raise InvalidRequest(f"additional_time must not be negative, got {seconds:g}; shorten a lock with replace_ttl=True")
        self._await_leader()
        self._check(item, _locks().extend(item, seconds, bool(replace_ttl)) if seconds > 0 else _locks().holds(item))
        return True

    def reacquire(self) -> bool:
        """Let the timeout begin again. Returns True."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def _await_leader(self) -> None:
        self._client.run(self._client.await_leader(self._cache))

    def _acquired(self) -> TaskLock:
        item: TaskLock | None = getattr(self._local, "item", None)
        if item is None:
            raise self._error(LockError, "it is not acquired; call `acquire` on this object first, and in this thread if `thread_local`")
        return item

    def _check(self, item: TaskLock, held: bool) -> None:
        if not held:
            why = item.why or "its lease has ended, or an operator broke it"
            if item.timeout:
                why = f"its timeout has passed, or {why}"
            raise self._error(LockNotOwnedError, f"{why}; another process may have worked at the same time, so check the result")

    def _error(self, kind: type[LockError], text: str) -> LockError:
        error = kind(f"lock {self.name!r:.200}: {text}")
        vars(error)["lock_name"] = self.name  # earlier versions of redis-py don't take it as an argument
        return error


def _seconds(name: str, given: Any) -> float:
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if not math.isnan(number := float(given)):
            return min(number, LONGEST)
    raise InvalidRequest(f"{name}={given!r:.80}: give a number of seconds")


def _shared_name(cache: str, key: str) -> str:
    """Return the name in the cluster. Different caches or keys never share one."""
    return shortened(f"cache/{quote(cache, safe='')}/{key}", MAX_NAME)

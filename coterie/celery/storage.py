"""Keeps Celery's results in a store. `backend` adds waiting and chords."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, TypeVar
from urllib.parse import urlsplit
from uuid import UUID

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes
from kombu.utils.functional import retry_over_time

from coterie.actors.errors import DiskFull, InvalidRequest
from coterie.actors.runtime import arguments
from coterie.actors.runtime.durations import LONGEST
from coterie.celery import continuing, early_acks, outages, worker
from coterie.celery.options import BACKEND_OPTIONS, check_backend, expiry
from coterie.celery.process import UNAVAILABLE, cluster, namespace
from coterie.celery.resending import current_occasion
from coterie.state.stores.commands import DEFAULT, DOUBLED, MAX_CONTENT
from coterie.stores import MAX_BUDGET, Store

T = TypeVar("T")
Key = str | bytes

LOG: Final = logging.getLogger("coterie.celery")
STORE: Final = "celery-results"
OPTIONS: Final = BACKEND_OPTIONS
BUDGET: Final = 512 << 20
FULL_DISK_RETRIES: Final = 2  # all 20 of the default policy would block each request that sends a chord for 19 s
REPEAT_TTL: Final = 86_400  # least seconds for which a chord remembers that it has sent its callback


class Unstored(NamedTuple):
    """The encoded state of a task."""

    key: str
    content: bytes
    ttl: float | None


# Set while a task of a chord reports its success. The list takes its result, which then shares the commit of its part.
HELD_RESULT: Final[ContextVar[list[Unstored] | None]] = ContextVar("coterie_held_result", default=None)


class Storage(KeyValueStoreBackend):
    """Keeps the states and results of tasks, and saved groups.

    Attributes:
        budget: Bytes for results, and as many again for open chords.
        max_size: Bytes of one encoded result.
        chord_ttl: Seconds after which an idle chord is dropped, or None.
        repeat_ttl: Seconds for which a chord recognizes repeated tasks, however soon results expire.
    """

    supports_autoexpire = True
    supports_result_compression = True
    supports_failure_expires = True

    def __init__(self, url: str | None = None, **more: Any) -> None:
        super().__init__(url=url, **more)
        self.options: dict[str, Any] = self.app.conf.get(OPTIONS) or {}
        check_backend(url or "", self.options)
        self.budget = self._size("budget", BUDGET, MAX_BUDGET)
        self.max_size = self._size("max_size", MAX_CONTENT, MAX_CONTENT)
        self.retry_policy = {**KeyValueStoreBackend.retry_policy, **self.options.get("retry_policy", {})}
        failure_expires = expiry("result_failure_expires", self.app.conf.get("result_failure_expires"))
        self.failure_expires = self.expires if failure_expires is None else failure_expires
        self.chord_ttl = expiry("result_chord_expires", self.app.conf.get("result_chord_expires")) or None  # from Celery 5.7 on
        self.repeat_ttl: float = max(self.expires or 0, REPEAT_TTL)
        self._name = namespace(urlsplit(url or "").path, {}) + STORE  # Celery applies `global_keyprefix` itself
        self.thread_safe = True

    @staticmethod
    def key_t(part: object) -> Any:
        """Encode a part of a key. Before 5.7, Celery passes an id that is a UUID as is."""
        return ensure_bytes(str(part) if isinstance(part, UUID) else part)

    def prepare_expires(self, value: object, type: Any = None) -> Any:  # noqa: A002 - Celery's name
        time = expiry("result_expires", self.app.conf.result_expires if value is None else value)
        return super().prepare_expires(time, type)

    def _size(self, option: str, default: int, most: int) -> int:
        given = self.options.get(option, default)
        try:
            size = arguments.size(given)
        except ValueError as error:
            raise ImproperlyConfigured(f"{OPTIONS}[{option!r}] is {given!r}: {error}") from None
        if not 1024 <= size <= most:
            raise ImproperlyConfigured(f"{OPTIONS}[{option!r}] must be from 1 KiB to {most >> 20} MiB, got {given!r}")
        return size

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "expires": self.expires, "url": self.url})

    def as_uri(self, include_password: bool = False) -> str:
        if include_password:
            return self.url or "coterie://"
        parts = urlsplit(self.url or "")
        return "coterie://" + (parts.path.rpartition("@")[2] if parts.netloc else parts.path)  # a password may have a slash

    def store(self, doubled: bool = False) -> Store[bytes]:
        """Return the store, in the cluster that this process uses now.

        Args:
            doubled: Its groups may take twice the budget. Use such a store only to add parts.
        """
        store = cluster().store(self._name, bytes, budget=min(2 * self.budget, MAX_BUDGET) if doubled else self.budget)
        if doubled:
            store._source = DOUBLED
        elif "budget" not in self.options:
            store._source = DEFAULT
        return store

    def retried(self, write: Callable[[], T]) -> T:
        """Repeat a write until it is stored. Outside tasks, `retry_policy` limits that."""
        return continuing.call(write, self._by_policy, of_state=True)

    def ensure(self, fun: Callable[..., T], args: Iterable[Any], **policy: Any) -> T:
        """Like `retried`, with changes to `retry_policy`."""
        return continuing.call(partial(fun, *args), lambda write: self._by_policy(write, **policy), of_state=True)

    def _by_policy(self, write: Callable[[], T], **changes: Any) -> T:
        policy = {**self.retry_policy, **changes}

        def pause(error: Exception, intervals: Iterator[float], retries: int) -> float:
            stays_full = isinstance(error, DiskFull) and retries >= FULL_DISK_RETRIES and not worker.runs_here()
            if policy == KeyValueStoreBackend.retry_policy and (stays_full or outages.fails_fast()):
                raise error
            return self.on_connection_error(policy["max_retries"], error, intervals, retries)

        result: T = retry_over_time(lambda: outages.call(write), UNAVAILABLE, errback=pause, **policy)
        return result

    def on_connection_error(self, max_retries: int | None, exc: Exception, intervals: Iterator[float], retries: int) -> float:
        LOG.warning("a result is not stored yet, trying again: %s", exc)
        return next(intervals)

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, UNAVAILABLE)

    @property
    def client(self) -> NoReturn:
        raise AttributeError("the result backend coterie:// has no client of Redis; use its own get, mget, set, delete, incr and expire")

    def task_key(self, task_id: str) -> str:
        """Return the key of a task in the store. Celery's own keys are bytes."""
        return _text(self.get_key_for_task(task_id))

    def chord_key(self, group_id: str) -> str:
        return _text(self.get_key_for_chord(group_id))

    def get(self, key: Key) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Key | Iterable[Key]) -> list[bytes | None]:
        wanted = [_text(keys)] if isinstance(keys, Key) else [_text(key) for key in keys]
        found = continuing.call(lambda: self.store().get_many(wanted), outages.call)
        return [found.get(key) for key in wanted]

    def set(self, key: Key, value: str | bytes | float, expires: float | timedelta | None = None, **retry_policy: Any) -> None:
        content = ensure_bytes(repr(value) if type(value) in (int, float) else value)
        ttl = self.expires if expires is None else expiry("expires", expires)
        while not self.ensure(lambda: self.store().put(_text(key), content, ttl or None), (), **retry_policy):
            self.delete(key)  # it has a success, which is final for tasks but not for this call

    def delete(self, key: Key) -> None:
        self.retried(lambda: self.store().delete(_text(key)))

    def incr(self, key: Key) -> int:
        return outages.call(lambda: self.store().incr(_text(key)))  # a retry could count twice

    def expire(self, key: Key, value: int | str | timedelta) -> bool:
        ttl = value.total_seconds() if isinstance(value, timedelta) else float(value)
        if ttl <= 0:
            return self.retried(lambda: self.store().delete(_text(key)))
        return self.retried(lambda: self.store().touch(_text(key), min(ttl, LONGEST)))

    def drop_earlier(self, key: str) -> bool:
        """Delete what an earlier call has left under a key, and return whether it had."""
        # This call may be a chord's callback that is sent again. The broker then ignores it, so what the first one has stored must stay.
        occasion = current_occasion().encode()
        marker = f"{key}.run"
        if occasion and self.retried(lambda: self.get(marker)) == occasion:
            return False
        found = self.retried(lambda: self.store().delete(key))
        if occasion:
            self.retried(lambda: self.store().put(marker, occasion, self.repeat_ttl))
        return found

    def _store_result(self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any) -> Any:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        try:
            content = self.encoded(meta, task_id, request)
        except EncodeError as error:
            if state not in states.EXCEPTION_STATES:
                raise  # Celery lets the task fail with this error
            brief = self._get_result_meta(self.prepare_exception(error), state, None, None)
            content = ensure_bytes(self.encode({**brief, "task_id": meta["task_id"]}))
        key = self.task_key(task_id)
        ttl = self.failure_expires if state == states.FAILURE else self.expires
        if state == states.SUCCESS and (held := HELD_RESULT.get()) is not None and not held:
            held.append(Unstored(key, content, ttl or None))
        else:
            self.put_state(Unstored(key, content, ttl or None), state)
        return result

    def put_state(self, unstored: Unstored, state: str) -> None:
        # A second run of the task, for example by a worker that was cut off, must not replace a success.
        def write() -> object:
            try:
                return self.store().put(*unstored, final=state == states.SUCCESS)
            except InvalidRequest as error:
                if state != states.SUCCESS or "budget" in self.options:
                    raise
                # The stored budget may be below the default, which `encoded` assumes. Celery lets the task fail with this error.
                raise EncodeError(f"{error}; see {OPTIONS}") from None

        if state == states.STARTED and continuing.is_outside_function() and not getattr(self.app.current_task, "acks_late", True):
            early_acks.store_started(write)
        else:
            self.retried(write)

    def encoded(self, value: object, task_id: str, request: Any) -> bytes:
        """Serialize what a task has returned. Raises EncodeError."""
        content: bytes = ensure_bytes(self.encode(value))
        most = min(self.max_size, self.budget // 2)
        if len(content) <= most:
            return content
        task = getattr(request, "task", None) or ""  # a name in a task, and the task itself in the worker's main process
        option = "max_size" if most == self.max_size else "budget"
        remedy = "store it elsewhere, and return its address" if len(content) > MAX_CONTENT else "raise that setting, or return less"
        raise EncodeError(
            f"the result of the task {getattr(task, 'name', task)}[{task_id}] has {len(content):,} bytes, "
            f"and {OPTIONS}[{option!r}] allows {most:,}; {remedy}"
        )


def _text(key: Key) -> str:
    return key.decode(errors="surrogateescape") if isinstance(key, bytes) else key  # the store refuses what is not UTF-8

"""A backend for Django's cache framework, with the additions of django-redis.

Whole numbers are stored as text, so that the leader can add to them. All other values are pickled.
"""

from __future__ import annotations

import functools
import logging
import math
import pickle
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, cast

import pykka
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.module_loading import import_string

from coterie.actors.errors import ConfigError, CoterieError, InvalidRequest, PayloadTooLarge, VersionMismatch, describe
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.durations import LONGEST
from coterie.django.cache_checks import refuse_shared_default
from coterie.django.cache_keys import Pattern, escaped, is_shortened, listable, stored_key
from coterie.django.cache_locations import name_in
from coterie.mesh.cache.bounds import COUNTS
from coterie.transport.interruptions import raise_if_interrupted
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.django.cache_link import ProjectClient
    from coterie.django.cache_lock import CacheLock
    from coterie.mesh.cache.calls import Steps
    from coterie.mesh.cache.commands import Command
    from coterie.sdk.shared.cache_client import CacheClient

LOG: Final = Log("coterie.django")
_ABSENT: Final = object()
_UNLOADABLE: Final = object()
_RAISE: Final = object()  # A call with this in place of an answer raises while the cache is off.
_IGNORED: Final = object()  # the result of a call whose error was ignored

_warnings: Final = Repeats(FAILURES_EVERY)  # for the module, since Django creates a backend for each thread


@functools.cache
def _client() -> ProjectClient:
    """Import the client at the first call. Each command's checks create a backend."""
    with IMPORTING:
        from coterie.django.cache_link import CLIENT

    return CLIENT


def _warn(subject: object, text: str) -> None:
    if (held := _warnings.held_back(subject)) is not None:
        LOG.warning("%s%s", text, not_logged(held))


def _dumps(value: object) -> bytes:
    return b"%d" % value if type(value) is int and value in COUNTS else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _original_key(key: str) -> str:
    return key.split(":", 2)[-1]


class Connections(NamedTuple):
    """`cache.client`, which `get_redis_connection` asks for a connection."""

    cache: str
    decodes: bool

    def get_client(self, write: bool = True, tried: object = None) -> Any:
        with IMPORTING:
            from coterie.django.raw_connection import RawConnection  # it imports redis, which other projects lack

        return RawConnection(_client(), self.cache, self.decodes)

    def __getattr__(self, name: str) -> NoReturn:
        text = f"coterie's cache has no cache.client.{name}; use the cache's own methods, or cache.client.get_client()"
        if not name.startswith("_") and (held := _warnings.held_back(text)) is not None:
            logging.getLogger("coterie.django").error("%s%s", text, not_logged(held))  # applications swallow exceptions
        raise AttributeError(text)


class Cache(BaseCache):
    """Keeps Django's cache in the cluster. `LOCATION` is its name, or a URL with it."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._ignores_errors = bool(options.get("IGNORE_EXCEPTIONS"))
        self._name = name_in(location)
        if not location and settings.configured:  # The settings may have changed since the app has checked them.
            refuse_shared_default()
        reverse = params.get("REVERSE_KEY_FUNCTION") or _original_key
        self._original_key = reverse if callable(reverse) else import_string(reverse)
        self._decodes = bool((options.get("CONNECTION_POOL_KWARGS") or {}).get("decode_responses"))

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the seconds for which a key lives, or None for ever."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, min(float(timeout), LONGEST))

    def _key(self, key: object, version: int | None) -> bytes:
        return stored_key(self.make_and_validate_key(key, version).encode(errors="surrogatepass"))

    def _call(self, call: Callable[[CacheClient], Steps[Any]], while_off: object, is_optional: bool = False) -> Any:
        """Run a call. While some node keeps the cache off, answer as `DummyCache` does."""
        client = _client()
        try:
            return client.run_optional(call) if is_optional else client.run(call(client))
        except InvalidRequest, PayloadTooLarge, ConfigError:  # mistakes, which no outage explains
            raise
        except (CoterieError, pykka.ActorDeadError) as error:
            if isinstance(error, VersionMismatch) and while_off is not _RAISE:
                warn_once(f"Django's cache only misses: {error}")
                return while_off
            if not self._ignores_errors:
                raise
            _warn(type(error), f"Django's cache ignores an error: {describe(error)}")
            return _IGNORED

    def _change(self, call: Callable[[CacheClient], Steps[Any]], while_off: object = None, ignored: object = None) -> Any:
        """Run a change. Returns `ignored` in place of an error that the options ignore."""
        result = self._call(call, while_off, is_optional=self._ignores_errors)
        return ignored if result is _IGNORED else result

    def _get(self, keys: list[object], version: int | None) -> list[object]:
        """Return the value of each key, or `_ABSENT`, or `_UNLOADABLE`."""
        encoded = [self._key(key, version) for key in keys]
        found = self._call(lambda client: client.get(self._name, encoded), _IGNORED)
        if found is _IGNORED:
            return [_ABSENT] * len(keys)
        return [_ABSENT if data is None else self._loads(data) for data in found]

    def _loads(self, data: bytes) -> object:
        try:
            return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)
        except Exception as error:  # noqa: BLE001 - entries outlive their classes, and unpickling runs the application's code
            raise_if_interrupted(error)
            # Other errors may quote the value.
            cause = describe(error) if isinstance(error, (ImportError, AttributeError)) else type(error).__name__
            _warn((self._name, type(error)), f"cache {self._name!r}: a value can't be loaded, and counts as a miss: {cause}")
            return _UNLOADABLE

    def get(self, key: object, default: Any = None, version: int | None = None) -> Any:
        (value,) = self._get([key], version)
        return value if _is_hit(value) else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        return {key: value for key, value in zip(keys, self._get(keys, version), strict=True) if _is_hit(value)}

    def has_key(self, key: object, version: int | None = None) -> bool:
        return _is_hit(self._get([key], version)[0])

    def get_or_set(self, key: object, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        (value,) = self._get([key], version)
        if _is_hit(value):
            return value
        return self._fill(key, value, default() if callable(default) else default, timeout, version)

    def _fill(self, key: object, found: object, value: object, timeout: Any, version: int | None) -> Any:
        """Store the value for a key that has missed, and return the key's value."""
        if found is _UNLOADABLE:  # `add` would leave it there, and each call would compute the value again
            self.set(key, value, timeout, version)
        else:
            self.add(key, value, timeout, version)
        return self.get(key, value, version)  # another process may have been first

    def set(
        self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None, *, nx: bool = False, xx: bool = False
    ) -> Any:
        """Set a key, and return whether it was set.

        Args:
            nx, xx: Set it only if it is absent, or only if it is present.
        """
        if nx and xx:
            raise InvalidRequest("nx and xx exclude each other; pass one of them")
        if nx:
            return self.add(key, value, timeout, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return self.delete(key, version)
        if xx:
            return self._execute(_client().command("SET", self._key(key, version), [_dumps(value), b"XX"], ttl))
        refused = self._put({self._key(key, version): _dumps(value)}, timeout)
        return None if refused is None else not refused

    def set_many(self, data: Mapping[Any, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> list[Any]:
        """Set several keys. Returns those that it may have failed to set."""
        if not data:  # its success would seem to end an outage
            return []
        encoded = {key: self._key(key, version) for key in data}
        failed = self._put({encoded[key]: _dumps(value) for key, value in data.items()}, timeout)
        return [key for key in data if failed is None or encoded[key] in failed]

    def _put(self, items: Mapping[bytes, bytes], timeout: Any) -> Collection[bytes] | None:
        """Store values. Returns the keys of too large ones, or None if it has failed."""
        ttl = self.get_backend_timeout(timeout)
        refused: dict[bytes, str] | None = self._change(lambda client: client.put_fitting(self._name, items, ttl), while_off={})
        if refused is None:
            return None
        for key, reason in refused.items():
            _warn((self._name, PayloadTooLarge), str(_client().too_large(self._name, key, reason, "the key is now absent")))
        return refused

    def add(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        encoded, data, ttl = self._key(key, version), _dumps(value), self.get_backend_timeout(timeout)
        try:
            return self._change(lambda client: client.add(self._name, encoded, data, ttl), while_off=True)
        except PayloadTooLarge as error:
            _warn((self._name, PayloadTooLarge), str(error))
            return False

    def touch(self, key: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        ttl = self.get_backend_timeout(timeout)
        return self._change(lambda client: client.touch(self._name, self._key(key, version), ttl), while_off=False)

    def incr(self, key: object, delta: Any = 1, version: int | None = None, *, ignore_key_check: bool = False) -> Any:
        encoded = self._key(key, version)
        if isinstance(delta, str) and re.fullmatch(r"-?[0-9]{1,19}", delta):  # Redis gets each number as text
            delta = int(delta)
        try:
            if ignore_key_check:
                return self._change(lambda client: client.incr(self._name, encoded, delta, None), while_off=delta)
            count = self._change(lambda client: client.incr_existing(self._name, encoded, delta), ignored=_IGNORED)
        except InvalidRequest:  # the leader adds only whole numbers of 64 bits
            count = self._change(lambda client: self._add_here(client, encoded, delta, ignore_key_check), _RAISE, ignored=_IGNORED)
        if count is None:
            raise ValueError(f"Key '{key}' not found")
        return None if count is _IGNORED else count

    def _add_here(self, client: CacheClient, key: bytes, delta: Any, creates: bool) -> Steps[Any]:
        """Add numbers of any type by compare-and-swap. Returns None for an absent key."""
        # No InvalidRequest: it is a ValueError, which Django's callers take for an absent key.
        if not isinstance(cast(object, delta), Number):
            raise TypeError(f"an increment must be a number, got {type(delta).__name__}; use int() or float()")
        while True:  # a round fails only because another change has succeeded
            (data,) = yield from client.execute(self._name, [_client().command("GET", key)])
            if data is None:
                if not creates:
                    return None
                total = delta
                command = _client().command("SET", key, [_dumps(total), b"NX"])
            elif isinstance(data, bytes) and isinstance(value := self._loads(data), Number):
                total = value + delta
                command = _client().command("SWAP", key, [data, _dumps(total)])
            else:
                raise TypeError(f"cache {self._name!r}: the key's value is not a number; delete it, or count under another key")
            (reply,) = yield from client.execute(self._name, [command])
            if isinstance(reply, str):
                raise TypeError(f"cache {self._name!r}: {reply}")
            if reply:
                return total

    def delete(self, key: object, version: int | None = None) -> Any:
        count = self._change(lambda client: client.delete(self._name, [self._key(key, version)]), while_off=0)
        return None if count is None else bool(count)

    def delete_many(self, keys: Iterable[object], version: int | None = None) -> Any:
        return self._delete([self._key(key, version) for key in keys])

    def _delete(self, keys: list[bytes]) -> Any:
        return self._change(lambda client: client.delete(self._name, keys), while_off=0) if keys else 0

    def clear(self) -> None:
        self._change(lambda client: client.clear(self._name))

    # The additions of django-redis.

    @property
    def client(self) -> Connections:
        return Connections(self._name, self._decodes)

    def ttl(self, key: object, version: int | None = None) -> int | None:
        """Return the seconds left: 0 for an absent key, and None without an expiry."""
        return self._time_left(key, version, per_second=1)

    def pttl(self, key: object, version: int | None = None) -> int | None:
        """Like `ttl`, in milliseconds."""
        return self._time_left(key, version, per_second=1000)

    def _time_left(self, key: object, version: int | None, per_second: int) -> int | None:
        left = self._call(lambda client: client.ttl(self._name, self._key(key, version)), _RAISE)
        if left is None or left is _IGNORED:
            return 0
        return None if left == math.inf else round(left * per_second)

    def expire(self, key: object, timeout: Any, version: int | None = None) -> Any:
        return self.touch(key, timeout.total_seconds() if isinstance(timeout, timedelta) else timeout, version)

    def pexpire(self, key: object, timeout: Any, version: int | None = None) -> Any:
        """Like `expire`, in milliseconds."""
        is_number = not (timeout is None or timeout is DEFAULT_TIMEOUT or isinstance(timeout, timedelta))
        return self.expire(key, float(timeout) / 1000 if is_number else timeout, version)

    def expire_at(self, key: object, when: datetime | float, version: int | None = None) -> Any:
        """Let a key expire at a datetime or a Unix time, by this machine's clock."""
        return self.touch(key, (when.timestamp() if isinstance(when, datetime) else float(when)) - time.time(), version)

    def pexpire_at(self, key: object, when: datetime | float, version: int | None = None) -> Any:
        """Like `expire_at`, in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else float(when) / 1000, version)

    def persist(self, key: object, version: int | None = None) -> Any:
        """Remove the expiry of a key. Returns whether it had one."""
        return self._execute(_client().command("EXPIRE", self._key(key, version), [b"XX"]))

    def _execute(self, command: Command) -> Any:
        (reply,) = self._change(lambda client: client.execute(self._name, [command]), _RAISE, ignored=[None])
        if isinstance(reply, str):
            raise InvalidRequest(f"cache {self._name!r}: {reply}")
        return reply

    def keys(self, search: str, version: int | None = None) -> list[str]:
        return list(self.iter_keys(search, version=version))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        """Yield each key that matches a pattern once. `itersize` has no effect."""
        seen = set()  # a scan begins again after a change of leader
        for keys in self._scan(search, version, None):
            for key in listable(self._name, keys or []):
                if key not in seen:
                    seen.add(key)
                    yield self._original_key(key.decode(errors="surrogatepass"))

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int | None:
        """Delete the keys that match a pattern, and return their number."""
        total = 0
        for keys in self._scan(pattern, version, prefix):
            if keys is None or (deleted := self._delete(keys)) is None:
                return None
            total += deleted
        return total

    def _scan(self, search: str, version: int | None, prefix: str | None) -> Iterator[list[bytes] | None]:
        """Yield the stored keys that may match, in parts, or None at an ignored error."""
        prefix = self.key_prefix if prefix is None else prefix
        version = self.version if version is None else version
        pattern = Pattern(self.key_func(search, escaped(str(prefix)), escaped(str(version))).encode(errors="surrogatepass"))
        cursor = b""
        while True:
            # Like a change, a scan waits for the full timeout in an outage.
            part = self._change(
                functools.partial(type(_client()).scan, cache=self._name, beginning=pattern.beginning, cursor=cursor), _RAISE
            )
            if part is None:
                yield None
                return
            keys, cursor = part
            # The end of a shortened key is unknown. To delete too many is safe, since a cache may forget.
            yield [key for key in keys if is_shortened(key) or pattern.matches(key)]
            if not cursor:
                return

    def lock(self, key: object, version: int | None = None, *args: Any, client: object = None, **options: Any) -> CacheLock:
        """Return a lock of the cluster, as django-redis does. See `CacheLock`."""
        with IMPORTING:  # only now, because it imports redis-py
            from coterie.django.cache_lock import CacheLock

        return CacheLock(_client(), self._name, self.make_key(key, version), *args, **options)

    # `BaseCache` runs the other methods in a thread too, since pickling may query the database. It would make these of several calls.

    async def aincr(self, key: object, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def ahas_key(self, key: object, version: int | None = None) -> Any:
        return await sync_to_async(self.has_key)(key, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(self, data: Mapping[Any, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    async def aget_or_set(self, key: object, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        (value,) = await sync_to_async(self._get)([key], version)
        if _is_hit(value):
            return value
        # `default` runs on the event loop, as with Django's own backends.
        return await sync_to_async(self._fill)(key, value, default() if callable(default) else default, timeout, version)


def _is_hit(value: object) -> bool:
    return value is not _ABSENT and value is not _UNLOADABLE

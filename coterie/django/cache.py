"""A backend for Django's cache framework.

Whole numbers are stored as text, so that the leader can add to them. All other values are pickled.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeVar

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, VersionMismatch
from coterie.actors.memory.cache_calls import Steps, checked_name
from coterie.actors.memory.cache_messages import COUNTS, MAX_KEY, MAX_VALUE
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.service.shared.cache_client import CacheClient
from coterie.django.project import cluster

T = TypeVar("T")

DEFAULT_NAME: Final = "django"
_MISS: Final[list[bytes | None]] = [None]

# Django creates a backend for each thread.
_client: Final = CacheClient(lambda: cluster.ref, lambda: cluster.config.request_timeout, cluster._started_for_cache)


def _dumps(value: object) -> bytes:
    return b"%d" % value if type(value) is int and value in COUNTS else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _loads(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)


def _run(steps: Steps[T], while_old: T) -> T:
    """Run a call. While old nodes keep the cache empty, answer as `DummyCache` does."""
    try:
        return _client.run(steps)
    except VersionMismatch as error:
        warn_once(f"Django's cache only misses: {error}")
        return while_old


class Cache(BaseCache):
    """Keeps Django's cache in the cluster. `LOCATION` is the name of the cache."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        try:
            self._name = checked_name(location or DEFAULT_NAME)
        except InvalidRequest as error:
            raise ImproperlyConfigured(f"CACHES: LOCATION: {error}") from None
        if "://" in self._name:  # it may contain a password, and the status shows the name
            raise ImproperlyConfigured("CACHES: the LOCATION of coterie.django.Cache is a name, not a URL; remove it")

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the seconds for which a key lives, or None for ever."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, min(float(timeout), LONGEST))

    def _key(self, key: object, version: int | None) -> bytes:
        data: bytes = self.make_and_validate_key(key, version).encode(errors="surrogatepass")
        return data if len(data) < MAX_KEY else data[: MAX_KEY - 32] + hashlib.sha256(data).digest()

    def _get(self, keys: list[object], version: int | None) -> list[bytes | None]:
        misses: list[bytes | None] = [None] * len(keys)
        return _run(_client.get(self._name, [self._key(key, version) for key in keys]), misses)

    def get(self, key: object, default: Any = None, version: int | None = None) -> Any:
        (data,) = _run(_client.get(self._name, [self._key(key, version)]), _MISS)
        return default if data is None else _loads(data)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        return {key: _loads(data) for key, data in zip(keys, self._get(keys, version), strict=True) if data is not None}

    def has_key(self, key: object, version: int | None = None) -> bool:
        return self._get([key], version) != [None]

    def set(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        _run(_client.put(self._name, {self._key(key, version): _dumps(value)}, self.get_backend_timeout(timeout)), None)

    def set_many(self, data: Mapping[Any, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> list[Any]:
        """Set several keys. Returns those that it has deleted as too large."""
        values = {key: _dumps(value) for key, value in data.items()}
        items = {self._key(key, version): value for key, value in values.items()}
        try:
            _run(_client.put(self._name, items, self.get_backend_timeout(timeout)), None)
        except PayloadTooLarge as error:
            warn_once(str(error))  # few callers read the result
        return [key for key, value in values.items() if len(value) > MAX_VALUE]

    def add(self, key: object, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return _run(_client.add(self._name, self._key(key, version), _dumps(value), self.get_backend_timeout(timeout)), True)

    def touch(self, key: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return _run(_client.touch(self._name, self._key(key, version), self.get_backend_timeout(timeout)), False)

    def incr(self, key: object, delta: int = 1, version: int | None = None) -> int:
        try:
            count = _run(_client.incr_existing(self._name, self._key(key, version), delta), None)
        except InvalidRequest as error:  # a ValueError, which Django's callers take for an absent key
            raise TypeError(str(error)) from None
        if count is None:
            raise ValueError(f"Key '{key}' not found")
        return count

    def delete(self, key: object, version: int | None = None) -> bool:
        return bool(_run(_client.delete(self._name, [self._key(key, version)]), 0))

    def delete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        _run(_client.delete(self._name, [self._key(key, version) for key in keys]), 0)

    def clear(self) -> None:
        _run(_client.clear(self._name), None)

    # `BaseCache` runs the other methods in a thread too, since pickling may query the database. It would make these of several calls.

    async def aincr(self, key: object, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def ahas_key(self, key: object, version: int | None = None) -> Any:
        return await sync_to_async(self.has_key)(key, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(self, data: Mapping[Any, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

"""Caches: values and counters that all processes share, in the leader's memory.

A cache may forget any key, but it never returns a value that a finished call has replaced or deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeVar, overload

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.mesh.cache.bounds import checked_key, checked_name
from coterie.mesh.cache.calls import Steps
from coterie.sdk.payloads import encoder
from coterie.sdk.payloads.renames import decoder
from coterie.sdk.shared.cache_client import CacheClient

__all__ = ["AsyncCache", "Cache"]

T = TypeVar("T")
D = TypeVar("D")

MOST_KEPT: Final = 1024  # objects of one `Cluster`; an application may have a cache for each user


def _seconds(name: str, given: Duration | None) -> float | None:
    if given is None:
        return None
    try:
        number = seconds(given)
    except ValueError as error:
        raise InvalidRequest(f"{name}={given!r:.80}: {error}") from None
    if not 0 < number <= LONGEST:
        raise InvalidRequest(f"{name}={given!r:.80}: give more than 0 seconds and at most 31 years, or None")
    return number


def _listed(keys: Iterable[str]) -> list[str]:
    if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
        raise InvalidRequest(f"keys={keys!r:.80}: give a list of keys")
    return list(keys)


class _Calls[T]:
    """The base class of `Cache` and `AsyncCache`: checks, encodes and decodes."""

    def __init__(self, client: CacheClient, name: str, kind: Any) -> None:
        self.name = checked_name(name)
        self._client, self._kind = client, kind
        self._encode, self._decode = encoder(kind), decoder(kind)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def _encoded(self, key: str, value: T) -> bytes:
        try:
            if isinstance(value, (bytes, bytearray, memoryview)) and self._kind is not bytes:
                raise InvalidRequest("got bytes; use `cluster.cache(name, bytes)` for them")
            return self._encode(value)
        except InvalidRequest as error:
            raise InvalidRequest(f"cache {self.name!r}, key {key!r:.80}: {error}") from None

    def _get(self, keys: list[str], timeout: Duration | None) -> Steps[dict[str, T]]:
        values = yield from self._client.get(self.name, [*map(checked_key, keys)], _seconds("timeout", timeout))
        found: dict[str, T] = {}
        for key, data in zip(keys, values, strict=True):
            if data is not None:
                try:
                    found[key] = self._decode(data)
                except UndecodablePayload as error:  # entries outlive a deploy that changes their type
                    warn_once(f"cache {self.name!r}: a value does not fit the type, and counts as a miss: {error}")
        return found

    def _ttl(self, key: str, timeout: Duration | None) -> Steps[float | None]:
        return self._client.ttl(self.name, checked_key(key), _seconds("timeout", timeout))

    def _put(self, items: Mapping[str, T], ttl: Duration | None, timeout: Duration | None) -> Steps[None]:
        if not isinstance(items, Mapping):
            raise InvalidRequest(f"items must be a dict of keys and values, got {type(items).__name__}")
        encoded = {checked_key(key): self._encoded(key, value) for key, value in items.items()}
        return self._client.put(self.name, encoded, _seconds("ttl", ttl), _seconds("timeout", timeout))

    def _add(self, key: str, value: T, ttl: Duration | None, timeout: Duration | None) -> Steps[bool]:
        return self._client.add(self.name, checked_key(key), self._encoded(key, value), _seconds("ttl", ttl), _seconds("timeout", timeout))

    def _touch(self, key: str, ttl: Duration | None, timeout: Duration | None) -> Steps[bool]:
        return self._client.touch(self.name, checked_key(key), _seconds("ttl", ttl), _seconds("timeout", timeout))

    def _incr(self, key: str, by: int, ttl: Duration | None, timeout: Duration | None) -> Steps[int]:
        if self._kind not in (int, None):
            raise InvalidRequest(f"cache {self.name!r} has another type than int; count in `cluster.cache(name, int)`")
        return self._client.incr(self.name, checked_key(key), by, _seconds("ttl", ttl), _seconds("timeout", timeout))

    def _delete(self, keys: Iterable[str], timeout: Duration | None) -> Steps[int]:
        return self._client.delete(self.name, [*map(checked_key, _listed(keys))], _seconds("timeout", timeout))

    def _clear(self, timeout: Duration | None) -> Steps[None]:
        return self._client.clear(self.name, _seconds("timeout", timeout))


class Cache(_Calls[T]):
    """Values and counters that all processes share. Get one with `Cluster.cache`.

    A key is a string of 1 to 1,024 bytes. `ttl` is seconds, a `timedelta`, or text such as "5m". None means no expiry.
    `timeout` is the same. None means 3 s for reads, and `Config.request_timeout` for changes. Any thread may call the methods.

    Without a quorum, reads miss. Changes then raise NoQuorum if they had no effect, and Indeterminate if they may have had one.
    While the cluster has a server of go-cluster or a node of an unsupported version, all calls raise VersionMismatch.
    """

    @overload
    def get(self, key: str, *, timeout: Duration | None = None) -> T | None: ...

    @overload
    def get(self, key: str, default: D, *, timeout: Duration | None = None) -> T | D: ...

    def get(self, key: str, default: object = None, *, timeout: Duration | None = None) -> object:
        """Return the value of a key, or `default` if it is absent."""
        return self._client.run(self._get([key], timeout)).get(key, default)

    def get_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> dict[str, T]:
        """Return those of the keys that are present, with their values."""
        return self._client.run(self._get(_listed(keys), timeout))

    def ttl(self, key: str, *, timeout: Duration | None = None) -> float | None:
        """Return the seconds until a key expires.

        Returns:
            None if the key is absent, and `math.inf` if it has no expiry.
        """
        return self._client.run(self._ttl(key, timeout))

    def put(self, key: str, value: T, *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Set the value and the expiry of a key.

        Raises:
            PayloadTooLarge: The encoded value has more than 16 MiB, or exceeds `cache_size`. The key is now absent.
        """
        checked_key(key)
        self._client.run(self._put({key: value}, ttl, timeout))

    def put_many(self, items: Mapping[str, T], *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Set several keys, as `put` does. After an error, some of them may be set."""
        self._client.run(self._put(items, ttl, timeout))

    def add(self, key: str, value: T, *, ttl: Duration | None = None, timeout: Duration | None = None) -> bool:
        """Set a key only if it is absent. Returns whether it was."""
        return self._client.run(self._add(key, value, ttl, timeout))

    def touch(self, key: str, *, ttl: Duration | None, timeout: Duration | None = None) -> bool:
        """Give a key a new expiry. Returns False if it is absent."""
        return self._client.run(self._touch(key, ttl, timeout))

    def incr(self, key: str, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Add to a count atomically, and return the new count.

        An absent key counts from 0, and gets the `ttl`. A present one keeps its expiry. `by` may be negative.

        Raises:
            InvalidRequest: The value is no whole number, or the count would need more than 64 bits.
        """
        return self._client.run(self._incr(key, by, ttl, timeout))

    def delete(self, key: str, *, timeout: Duration | None = None) -> bool:
        """Remove a key. Returns whether it was present."""
        return bool(self._client.run(self._delete([key], timeout)))

    def delete_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> int:
        """Remove several keys. Returns how many were present."""
        return self._client.run(self._delete(keys, timeout))

    def clear(self, *, timeout: Duration | None = None) -> None:
        """Remove all keys of this cache, in constant time."""
        self._client.run(self._clear(timeout))


class AsyncCache(_Calls[T]):
    """A `Cache` whose methods are coroutines. Get one with `AsyncCluster.cache`."""

    @overload
    async def get(self, key: str, *, timeout: Duration | None = None) -> T | None: ...

    @overload
    async def get(self, key: str, default: D, *, timeout: Duration | None = None) -> T | D: ...

    async def get(self, key: str, default: object = None, *, timeout: Duration | None = None) -> object:
        """Return the value of a key, or `default` if it is absent."""
        return (await self._client.run_async(self._get([key], timeout))).get(key, default)

    async def get_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> dict[str, T]:
        """Return those of the keys that are present, with their values."""
        return await self._client.run_async(self._get(_listed(keys), timeout))

    async def ttl(self, key: str, *, timeout: Duration | None = None) -> float | None:
        """Return the seconds until a key expires. See `Cache.ttl`."""
        return await self._client.run_async(self._ttl(key, timeout))

    async def put(self, key: str, value: T, *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Set the value and the expiry of a key. See `Cache.put`."""
        checked_key(key)
        await self._client.run_async(self._put({key: value}, ttl, timeout))

    async def put_many(self, items: Mapping[str, T], *, ttl: Duration | None = None, timeout: Duration | None = None) -> None:
        """Set several keys. See `Cache.put_many`."""
        await self._client.run_async(self._put(items, ttl, timeout))

    async def add(self, key: str, value: T, *, ttl: Duration | None = None, timeout: Duration | None = None) -> bool:
        """Set a key only if it is absent. Returns whether it was."""
        return await self._client.run_async(self._add(key, value, ttl, timeout))

    async def touch(self, key: str, *, ttl: Duration | None, timeout: Duration | None = None) -> bool:
        """Give a key a new expiry. Returns False if it is absent."""
        return await self._client.run_async(self._touch(key, ttl, timeout))

    async def incr(self, key: str, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Add to a count atomically, and return the new count. See `Cache.incr`."""
        return await self._client.run_async(self._incr(key, by, ttl, timeout))

    async def delete(self, key: str, *, timeout: Duration | None = None) -> bool:
        """Remove a key. Returns whether it was present."""
        return bool(await self._client.run_async(self._delete([key], timeout)))

    async def delete_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> int:
        """Remove several keys. Returns how many were present."""
        return await self._client.run_async(self._delete(keys, timeout))

    async def clear(self, *, timeout: Duration | None = None) -> None:
        """Remove all keys of this cache, in constant time."""
        await self._client.run_async(self._clear(timeout))


class Caches[C: _Calls[Any]]:
    """The caches of a `Cluster`. Keeps them, because preparing a type takes long."""

    def __init__(self, client: CacheClient, made: Callable[[CacheClient, str, Any], C]) -> None:
        self._client, self._made = client, made
        self._kept: dict[tuple[str, Any], C] = {}

    def get(self, name: str, kind: Any) -> C:
        if (cache := self._kept.get((checked_name(name), kind))) is None:
            if len(self._kept) >= MOST_KEPT:
                self._kept.clear()
            cache = self._kept[name, kind] = self._made(self._client, name, kind)
        return cache

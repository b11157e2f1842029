"""A backend for Flask-Caching: `CACHE_TYPE = "coterie.flask.Cache"`.

It is a cache of cachelib, and encodes values as cachelib does for Redis.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final, Self

from cachelib.serializers import RedisSerializer
from flask_caching.backends.base import BaseCache

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.durations import LONGEST
from coterie.adapters import cache_client, cache_name
from coterie.entry_points import limits_url  # noqa: F401 - registers the URL
from coterie.mesh.cache.bounds import checked_name
from coterie.mesh.cache.messages import MAX_KEY
from coterie.sdk.shared.cache_client import too_large
from coterie.sdk.shared.names import shortened
from coterie.transport.interruptions import raise_if_interrupted
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

__all__ = ["Cache"]

LOG: Final = Log("coterie.flask")
Timeout = float | timedelta | None

_client: Final = cache_client()
_warnings: Final = Repeats(FAILURES_EVERY)
_ABSENT: Final = object()


class Cache(BaseCache):
    """Keeps a cache in the cluster. Without a quorum, reads miss and changes raise.

    Args:
        default_timeout: Seconds for which a key lives. 0: no expiry.
        key_prefix: A text, or a function that returns one. Each prefix is a cache of its own, also for `clear`.
        url: `coterie:///name` keeps applications with the same prefix apart.
        ignore_delete_many_errors: Has no effect, because no single key can fail.
    """

    serializer: Any = RedisSerializer()  # stores whole numbers as text, so that the leader can add to them

    def __init__(
        self,
        default_timeout: Any = 300,
        key_prefix: str | Callable[[], str] | None = None,
        url: str = "coterie://",
        ignore_delete_many_errors: bool = False,
        **others: object,
    ) -> None:
        super().__init__()
        self.default_timeout = default_timeout
        self.key_prefix = key_prefix or ""
        self._application = cache_name("flask", url)
        self._ttl(None)  # so that a wrong setting stops the start
        if others:
            warn_once(f"coterie.flask.Cache ignores the options {sorted(others)}; its own are default_timeout, key_prefix and url")

    @classmethod
    def factory(cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> Self:
        """Create the backend from the settings of Flask-Caching."""
        settings: dict[str, Any] = {"key_prefix": config.get("CACHE_KEY_PREFIX")}
        if url := config.get("CACHE_REDIS_URL"):
            settings["url"] = _with_database(url, config.get("CACHE_REDIS_DB"))
        elif database := config.get("CACHE_REDIS_DB"):  # it may be all that keeps two caches apart
            settings["url"] = f"coterie:///{database}"
        return cls(*args, **(settings | kwargs))

    @property
    def _name(self) -> str:
        prefix = self.key_prefix() if callable(self.key_prefix) else self.key_prefix
        return checked_name(f"{self._application}:{prefix}" if prefix else self._application)

    def _ttl(self, timeout: Timeout) -> float | None:
        given = self.default_timeout if timeout is None else timeout
        try:
            seconds = given.total_seconds() if isinstance(given, timedelta) else float(given or 0)
        except TypeError, ValueError, OverflowError:
            seconds = math.nan
        if math.isnan(seconds):
            raise InvalidRequest(f"the cache's timeout is {given!r:.80}; give seconds or a timedelta, or 0 for no expiry")
        return None if seconds in (0, -1) else max(0.0, min(seconds, LONGEST))  # -1 is for ever with cachelib's Redis too

    def _warn(self, kind: type, text: str) -> None:
        if (held := _warnings.held_back((self._name, kind))) is not None:
            LOG.warning("%s%s", text, not_logged(held))

    def _dumps(self, value: object) -> bytes:
        data = self.serializer.dumps(value)
        if not isinstance(data, bytes):  # serializers of cachelib return None for an error
            raise InvalidRequest(f"{type(self.serializer).__name__} can't encode this {type(value).__name__}; use another serializer")
        return data

    def _loads(self, data: bytes) -> object:
        try:
            return self.serializer.loads(data)
        except Exception as error:  # noqa: BLE001 - entries outlive their classes, and unpickling runs the application's code
            raise_if_interrupted(error)
            self._warn(type(error), f"cache {self._name!r}: a value can't be loaded, and counts as a miss: {type(error).__name__}")
            return _ABSENT

    def _get(self, *keys: str) -> list[object]:
        found = _client.run(_client.get(self._name, [*map(_key, keys)]))
        return [_ABSENT if data is None else self._loads(data) for data in found]

    def get(self, key: str) -> Any:
        return self.get_many(key)[0]

    def get_many(self, *keys: str) -> list[Any]:
        return [None if value is _ABSENT else value for value in self._get(*keys)]

    def has(self, key: str) -> bool:
        # It loads the value, because `cache_none` would take an unloadable one for a stored None.
        return self._get(key)[0] is not _ABSENT

    def set(self, key: str, value: object, timeout: Timeout = None) -> bool:
        return bool(self.set_many({key: value}, timeout))

    def set_many(self, mapping: Mapping[str, object], timeout: Timeout = None) -> list[Any]:
        """Set keys, and return them. The key of a too large value is removed instead."""
        items = {_key(key): self._dumps(value) for key, value in mapping.items()}
        refused = _client.run(_client.put_fitting(self._name, items, self._ttl(timeout)))
        for encoded, reason in refused.items():
            self._warn(PayloadTooLarge, str(too_large(self._name, encoded, reason, "the key is now absent")))
        return [key for key in mapping if _key(key) not in refused]

    def add(self, key: str, value: object, timeout: Timeout = None) -> bool:
        try:
            return _client.run(_client.add(self._name, _key(key), self._dumps(value), self._ttl(timeout)))
        except PayloadTooLarge as error:
            self._warn(PayloadTooLarge, str(error))
            return False

    def delete(self, key: str) -> bool:
        return bool(_client.run(_client.delete(self._name, [_key(key)])))

    def delete_many(self, *keys: str) -> list[Any]:
        _client.run(_client.delete(self._name, [*map(_key, keys)]))
        return list(keys)

    unlink = delete_many

    def clear(self) -> bool:
        _client.run(_client.clear(self._name))
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        return _client.run(_client.incr(self._name, _key(key), delta, None))

    def dec(self, key: str, delta: int = 1) -> int:
        return self.inc(key, -delta)


def _with_database(url: str, database: object) -> str:
    """Add a database to a URL. As in redis-py, the URL's own number wins."""
    _, _, name = cache_name("flask", url).partition("/")
    if not database or database == "0" or name.isdecimal():
        return url
    return f"coterie:///{name}/{database}"


def _key(key: object) -> bytes:
    return shortened(f"{key}", MAX_KEY).encode()

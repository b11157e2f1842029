"""The storage `coterie://` for `limits`, which Flask-Limiter and slowapi use.

Importing this module makes the URL known. The counts are in the cluster's cache.
"""

from __future__ import annotations

import math
import time

import pykka
from limits.errors import ConfigurationError
from limits.storage import Storage

from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.runtime.arguments import warn_once
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.adapters import cache_client, cache_name, cluster
from coterie.mesh.cache.bounds import checked_name
from coterie.mesh.cache.calls import READ_TIMEOUT
from coterie.mesh.cache.messages import MAX_KEY
from coterie.sdk.shared.names import shortened

__all__ = ["FixedWindowStorage"]


class FixedWindowStorage(Storage):
    """Counts for the strategy `fixed-window`. `limits` refuses the others.

    Args:
        uri: `coterie://`, or `coterie:///name` to keep applications apart.
        key_prefix: Keeps them apart too.
        socket_timeout: Maximum seconds for each call. None means `Config.request_timeout`.
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012 - as in the base class

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        key_prefix: str = "",
        socket_timeout: Duration | None = None,
        **others: object,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            application = cache_name("limits", uri or "coterie://")
        except InvalidRequest as error:
            raise ConfigurationError(str(error)) from None
        self._name = checked_name(f"{application}:{key_prefix}" if key_prefix else application)
        try:
            self._timeout = min(seconds(socket_timeout), LONGEST) if socket_timeout else None
        except ValueError as error:
            raise ConfigurationError(f"socket_timeout={socket_timeout!r}: {error}") from None
        self._client = cache_client(self._timeout)
        if self._timeout:
            others.pop("socket_connect_timeout", None)  # the timeout covers the connection too
        if others:
            warn_once(
                f"the storage coterie:// ignores the options {sorted(others)}; its own are key_prefix, socket_timeout and wrap_exceptions"
            )

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        return CoterieError, pykka.ActorDeadError

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Add to a count, and return it. Only `limits` before 5 has `elastic_expiry`."""
        ttl = min(float(expiry), LONGEST)
        count = self._client.run(self._client.incr(self._name, _key(key), amount, ttl))
        if elastic_expiry:
            self._client.run(self._client.touch(self._name, _key(key), ttl))
        return count

    def get(self, key: str) -> int:
        """Return a count."""
        # Without a quorum, a read would miss and silently lift the limit. A change raises.
        return self._client.run(self._client.incr_existing(self._name, _key(key), 0)) or 0

    def get_expiry(self, key: str) -> float:
        """Return when the window of a count ends, in seconds since the epoch."""
        left = cluster().cache(self._name, int).ttl(_key(key).decode(), timeout=self._timeout or None)
        return time.time() + (0 if left is None or left == math.inf else left)

    def check(self) -> bool:
        """Return whether the cluster can count now."""
        try:
            self._client.run(self._client.delete(self._name, [b"coterie.check"], min(READ_TIMEOUT, self._timeout or math.inf)))
        except self.base_exceptions:
            return False
        return True

    def reset(self) -> None:
        """Remove all counts of this storage."""
        self._client.run(self._client.clear(self._name))

    def clear(self, key: str) -> None:
        """Remove one count."""
        self._client.run(self._client.delete(self._name, [_key(key)]))


def _key(key: str) -> bytes:
    return shortened(key, MAX_KEY).encode()

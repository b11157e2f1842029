"""Calls the callbacks of `result.then` under gevent and eventlet, as Celery does.

Celery's results are not thread-safe. So without greenlets, a callback runs when its own result is read.
"""

from __future__ import annotations

import logging
import math
import time
import weakref
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from celery import states

from coterie.actors.host_process import forks, green
from coterie.celery.storage import Storage
from coterie.sdk.calls.shutdown import outlast_server
from coterie.stores import StoreWatch

LOG: Final = logging.getLogger("coterie.celery")
INTERVAL: Final = 60.0  # most seconds between two searches for results that nobody needs


class _Pending(NamedTuple):
    """A result with callbacks. `result` returns None once a weak one is collected."""

    result: Callable[[], Any]
    until: float


class Callbacks:
    """Watches the results that have callbacks, in one greenlet while there are any."""

    def __init__(self, backend: Storage) -> None:
        self._backend = backend
        self._reset()

    def _reset(self) -> None:
        self._forks = forks.count
        self._new: list[_Pending] = []
        self._pending: dict[str, list[_Pending]] = {}
        self._watch: StoreWatch[bytes] | None = None

    def add(self, result: Any, weak: bool) -> None:
        if not green.patcher():
            return
        if self._forks != forks.count:
            self._reset()
        if not self._new:  # `get` calls this too, and `then` adds its callback only afterwards
            green.soon(self._take_new)
        until = time.monotonic() + (self._backend.expires or math.inf)  # a task may never have been sent
        self._new.append(_Pending(weakref.ref(result) if weak else lambda: result, until))

    def _take_new(self) -> None:
        new, self._new = self._new, []
        keys = []
        for each in new:
            result = each.result()
            if result is not None and not result.on_ready.ready and any(result.on_ready.listeners):
                keys.append(self._backend.task_key(result.id))
                self._pending.setdefault(keys[-1], []).append(each)
        if self._watch is not None:
            self._watch.add(keys)
        elif keys:
            self._watch = outlast_server(self._backend.store().watch(keys))
            try:
                self._follow(self._watch)
            finally:
                self._watch = None
                self._pending = {}

    def _follow(self, watch: StoreWatch[bytes]) -> None:
        search_at = time.monotonic() + INTERVAL
        while self._pending:
            for key, content in watch.get(INTERVAL):
                try:
                    self._arrived(watch, key, self._backend.decode_result(content))
                except Exception:
                    LOG.exception("a callback for %s has failed", key)
            if (now := time.monotonic()) >= search_at:
                search_at = now + INTERVAL
                for key, same in tuple(self._pending.items()):
                    if all(each.result() is None or each.until <= now for each in same):
                        watch.discard(key)
                        del self._pending[key]

    def _arrived(self, watch: StoreWatch[bytes], key: str, meta: dict[str, Any]) -> None:
        if meta["status"] in states.READY_STATES:
            watch.discard(key)
            for each in self._pending.pop(key, ()):
                if (result := each.result()) is not None and not result.on_ready.ready:
                    result._maybe_set_cache(meta)

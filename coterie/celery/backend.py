"""Celery's result backend `coterie://`, on a store of the cluster.

It keeps no connection and no subscription. Each call that waits has a watch of its own, so threads and greenlets can share the backend.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from celery import states
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult, ResultSet

from coterie.celery import chords, outages
from coterie.celery.callbacks import Callbacks
from coterie.celery.storage import HELD_RESULT, Storage, Unstored
from coterie.sdk.calls.shutdown import outlast_server
from coterie.sdk.link.first_call import LEAST_WAIT
from coterie.stores import StoreWatch
from coterie.taskqueue.tasks import deferred

BRIEF: Final = 1.0  # seconds; a shorter timeout may end before the cluster has answered, so a last read follows it


class Backend(Storage):
    """Adds waiting without polling, and chords, to `Storage`."""

    supports_native_join = True
    is_async = True  # Celery then calls the callbacks of `GroupResult.then`

    def __init__(self, url: str | None = None, **more: Any) -> None:
        super().__init__(url=url, **more)
        self._callbacks = Callbacks(self)

    # -- waiting ----------------------------------------------------------------------------------------------------------------

    def wait_for_pending(
        self, result: AsyncResult, callback: Any = None, propagate: bool = True, on_interval: Any = None, **options: Any
    ) -> Any:
        """Wait for a task, or for the failure of an earlier one in its chain or chord.

        Args:
            on_interval: A promise. Its function reads all earlier tasks, and raises their error. Its listener is the caller's function.
        """
        follows = getattr(on_interval, "fun", None) is not None
        earlier = [each for each in _members(result._parents()) if not each._cache] if follows else []
        regular = on_interval if not follows or any(on_interval.listeners) else None
        for each in self._as_ready([result, *earlier], on_interval=regular, **options):
            if follows and each._cache["status"] in states.PROPAGATE_STATES:
                on_interval()  # as on Redis, the error of a header's task goes before that of its chord
            if each is result:
                break
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: ResultSet, **options: Any) -> Iterator[tuple[str, Any]]:
        waiting = []
        for each in result.results:
            if isinstance(each, ResultSet):
                yield each.id, each.results  # Celery joins these itself
            elif each._cache:
                yield each.id, each._cache
            else:
                waiting.append(each)
        for each in self._as_ready(waiting, **options):
            yield each.id, each._cache

    def _as_ready(
        self,
        results: list[AsyncResult],
        timeout: float | None = None,
        interval: float | None = None,
        on_message: Callable[[dict[str, Any]], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: Any,
    ) -> Iterator[AsyncResult]:
        """Yield each result when its task has ended. Raises Celery's TimeoutError."""
        self._ensure_not_eager()
        waiting: dict[str, list[AsyncResult]] = {}
        for result in results:
            waiting.setdefault(self.task_key(result.id), []).append(result)
        if not waiting:
            return
        outages.start(timeout)
        deferred.send_all(uncommitted=False)  # a batch may still hold the message
        watch = outlast_server(self.store().watch(waiting, every=on_message is not None))
        for found in self._news(watch, waiting, timeout, interval or 0.5, on_interval):
            latest = {}
            for key, content in found:
                latest[key] = self.decode_result(content)
                if on_message is not None:
                    on_message(latest[key])
            for key, meta in latest.items():
                if meta["status"] in states.READY_STATES:
                    watch.discard(key)
                    for result in waiting.pop(key):
                        result._maybe_set_cache(meta)
                        yield result
            if not waiting:
                return
        raise ResultTimeout("The operation timed out.")

    def _news(
        self,
        watch: StoreWatch[bytes],
        keys: Iterable[str],
        timeout: float | None,
        interval: float,
        on_interval: Callable[[], object] | None,
    ) -> Iterator[Iterable[tuple[str, bytes]]]:
        """Yield the new values until `timeout`, and call `on_interval` meanwhile."""
        now = time.monotonic()
        until = math.inf if timeout is None else now + timeout
        call_at = now + interval
        while now < until:
            yield watch.get(max(0.0, min(until, call_at) - now))
            if time.monotonic() >= call_at:
                call_at = time.monotonic() + interval
                if on_interval is not None:
                    on_interval()
            now = time.monotonic()
        if timeout is not None and timeout < BRIEF:
            yield outages.call(lambda: self.store().get_many(keys, timeout=LEAST_WAIT)).items()

    def add_pending_result(self, result: AsyncResult, weak: bool = False, start_drainer: bool = True) -> AsyncResult:
        self._callbacks.add(result, weak)
        return result

    def add_pending_results(self, results: Iterable[AsyncResult], weak: bool = False) -> list[AsyncResult]:
        return [self.add_pending_result(result, weak) for result in results]

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Do nothing, since waiting needs no earlier subscription."""

    def on_result_fulfilled(self, result: AsyncResult) -> None:
        """Do nothing, since there is no subscription to end."""

    # -- chords -----------------------------------------------------------------------------------------------------------------

    @outages.raising()
    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args[:2]
        chords.Chord(self, group_id).begin(results)

    @outages.raising()
    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        chords.Chord(self, group_id).expect(chord_size)

    def add_to_chord(self, chord_id: str, result: AsyncResult) -> None:
        chords.Chord(self, chord_id).expect(1, reason=str(result.id))

    def mark_as_done(self, task_id: str, result: Any, request: Any = None, *more: Any, **options: Any) -> None:
        held: list[Unstored] = []
        try:
            if request and request.chord and type(self) is Backend:  # a subclass may read the result between the two writes
                HELD_RESULT.set(held)
            super().mark_as_done(task_id, result, request, *more, **options)
        finally:
            HELD_RESULT.set(None)
            for unstored in held:
                self.put_state(unstored, states.SUCCESS)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            chords.Chord(self, request.group).add(request, state, result)


def _members(results: Iterable[Any]) -> Iterator[AsyncResult]:
    """Yield the results, and in place of each group its members."""
    for each in results:
        yield from _members(each.results) if isinstance(each, ResultSet) else [each]

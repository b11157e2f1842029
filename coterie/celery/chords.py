"""Celery's chords, as groups of a store.

Each task of the header adds its outcome as a part, so a chord needs no other result. The worker that completes the group sends the callback.
If it dies first and its task is delivered again, the next worker does. An open chord never expires, since its next task may wait for any time.
"""

from __future__ import annotations

import json
import logging
import math
import weakref
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from celery import VERSION, signals, states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import ResultSet, allow_join_result
from celery.utils.functional import _regen
from kombu.exceptions import EncodeError

from coterie.actors.errors import InvalidRequest, LockLost
from coterie.actors.host_process.patches import patching
from coterie.celery.process import UNAVAILABLE
from coterie.celery.resending import sent_once
from coterie.celery.storage import HELD_RESULT, Storage
from coterie.state.messages import random_id
from coterie.stores import Group, OpenGroup
from coterie.transport.interruptions import raise_if_interrupted

LOG: Final = logging.getLogger("coterie.celery")
SHAPE: Final = "shape"  # the part with the ids of a header that has nested groups, as nested lists

Shape = list["str | Shape"]


class _Outcome(NamedTuple):
    """A part.

    Attributes:
        position: That of its task in the header.
        nonce: Tells this run of the chord from another one with the same ids.
    """

    id: str
    position: int | None
    state: str
    result: Any
    nonce: str


class Chord:
    """One chord, by the id of its header."""

    def __init__(self, backend: Storage, group_id: str) -> None:
        self._backend, self._id = backend, group_id
        self._sent = False

    def _group(self, doubled: bool = False) -> Group[bytes]:
        backend = self._backend
        key = backend.chord_key(self._id)
        return backend.store(doubled).group(key, backend.chord_ttl, closed_ttl=backend.repeat_ttl)

    def forget(self) -> None:
        """Give up the chord, so that its callback never runs."""
        self._backend.retried(lambda: self._group().close())

    def begin(self, header: Iterable[Any]) -> None:
        """Start a run of the chord, before its header is sent."""
        # An earlier chord with this id may have left its parts, or the mark that its callback was sent.
        if self._backend.drop_earlier(key := self._backend.chord_key(self._id)):
            self._backend.retried(self._await_sender)
            self._backend.delete(key)
        # A header that a generator yields must stay unread, and Celery flattens its results.
        nested = not isinstance(header, _regen) and any(isinstance(each, ResultSet) for each in header)
        if nested:
            self.expect(1, reason=SHAPE)
            self._backend.retried(lambda: self._group().add(SHAPE, json.dumps(_shape(header)).encode()))

    def _await_sender(self) -> None:
        """Wait for the worker that sends an earlier callback, and then leaves its mark."""
        with self._group().claim():
            pass

    def expect(self, parts: int, reason: str = "") -> None:
        self._backend.retried(lambda: self._group().expect(parts, reason=reason))

    def add(self, request: Any, state: str, result: Any) -> None:
        """Add the outcome of a task, and send the callback if it was the last."""
        try:
            complete = self._add(request, state, result)
        except (EncodeError, InvalidRequest) as error:
            # The chord must fail rather than wait for ever. This small part may exceed the budget.
            failure = ChordError(f"the chord can't keep this result: {error}; see result_backend_transport_options")
            complete = self._add(request, states.FAILURE, failure, doubled=True)
        if complete:
            try:
                self._backend.retried(lambda: self._finish(request))
            except LockLost:
                LOG.warning("this worker was cut off while it sent the callback of the chord %s, which may run twice", self._id)

    def _add(self, request: Any, state: str, result: Any, doubled: bool = False) -> bool:
        backend = self._backend
        position = request.group_index
        content = backend.encoded([request.id, position, state, backend.encode_result(result, state), random_id(8)], request.id, request)
        # A frozen signature can be in a header twice, with one id.
        name = f"{request.id}:{position}"
        held = HELD_RESULT.get()
        HELD_RESULT.set(None)  # the callback may store results too
        if not held:
            return backend.retried(lambda: self._group(doubled).add(name, content))
        complete = backend.retried(lambda: self._group(doubled).add_and_put(name, content, *held[0]))
        held.clear()
        return complete

    def _finish(self, request: Any) -> None:
        with self._group().claim() as parts:
            if parts is None or self._sent:  # only closing the group has failed
                return
            callback = maybe_signature(request.chord, app=self._backend.app)
            step = "Join"
            try:
                outcomes = [_Outcome(*self._backend.decode(content)) for name, content in parts.items() if name != SHAPE]
                results = self._results(outcomes, parts.get(SHAPE))
                step = "Callback"
                with sent_once(outcomes[0].nonce):  # this worker may die before it has closed the group
                    callback.delay(results)
            except Exception as error:
                raise_if_interrupted(error)  # the limit of this task is no failure of the chord
                LOG.exception("the chord %s has failed", self._id)
                failure = error if isinstance(error, ChordError) else ChordError(f"{step} error: {error!r}")
                self._backend.chord_error_from_stack(callback, failure)
            self._sent = True  # only now, or an outage would close a chord that has neither a callback nor an error

    def _results(self, outcomes: list[_Outcome], shape: bytes | None) -> list[Any]:
        """Return the results in the header's order. Raises ChordError for a failure."""
        if self._backend.options.get("result_chord_ordered", True):
            outcomes = sorted(outcomes, key=lambda each: math.inf if each.position is None else each.position)
        results = [self._value(each) for each in outcomes]
        if shape is None:
            return results
        by_id = {str(each.id): value for each, value in zip(outcomes, results, strict=True)}
        return [self._nested(each, by_id) for each in json.loads(shape)]

    def _value(self, outcome: _Outcome) -> Any:
        if outcome.state not in states.EXCEPTION_STATES:
            return outcome.result
        error = self._backend.exception_to_python(outcome.result)
        if outcome.state in states.PROPAGATE_STATES:
            raise ChordError(f"Dependency {outcome.id} raised {error!r}") from error
        return error

    def _nested(self, shape: str | Shape, results: dict[str, Any]) -> Any:
        if isinstance(shape, list):
            return [self._nested(each, results) for each in shape]
        if shape in results:
            return results[shape]
        app = self._backend.app
        with allow_join_result():  # another task has reported to the chord in its place
            return app.AsyncResult(shape, backend=self._backend).get(timeout=app.conf.result_chord_join_timeout)


@patching("celery.Request._success_was_stored", "a chord may not finish if a child dies just after its task")
def _cover_lost_child(request: Any, **_: Any) -> None:
    """Let a worker report to a chord for a child that died after its success.

    Celery 5.7 acknowledges such a task, although the child may not have reached the chord. It has no hook for that moment.
    """
    if not (request.chord and VERSION[:2] >= (5, 7) and isinstance(backend := request.task.backend, Storage)):
        return
    was_stored = type(request)._success_was_stored
    request = weakref.proxy(request)  # a cycle would keep the task's arguments in memory

    def was_stored_and_reported() -> Any:
        if meta := was_stored(request):
            try:
                backend.on_chord_part_return(request._context, states.SUCCESS, meta["result"])
            except UNAVAILABLE:
                return False  # so Celery handles it as any lost task
        return meta

    request._success_was_stored = was_stored_and_reported


signals.task_received.connect(_cover_lost_child)


def open_chords(backend: Storage) -> dict[str, OpenGroup]:
    """Return the chords that are idle longest, by the ids of their headers."""
    prefix = backend.chord_key("x").removesuffix("x")
    return {each.key.removeprefix(prefix): each for each in backend.store().open_groups() if each.key.startswith(prefix)}


def _shape(results: Iterable[Any]) -> Shape:
    return [_shape(each.results) if isinstance(each, ResultSet) else str(each.id) for each in results]

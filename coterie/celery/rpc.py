"""Takes the place of the backend `rpc://`, whose results last for one call."""

from __future__ import annotations

import contextvars
from collections.abc import Mapping
from typing import Any, Final

from celery import signals

from coterie.celery import outages
from coterie.celery.backend import Backend
from coterie.celery.resending import current_occasion

_calling: Final[contextvars.ContextVar[_Replies | None]] = contextvars.ContextVar("calling", default=None)


class _Replies(Backend):
    """Drops the earlier result with a call's id, which `get` would otherwise return."""

    def on_task_call(self, producer: Any, task_id: str) -> None:
        self._drop(task_id)
        _calling.set(self)  # only the signal that follows shows the rest of a chain

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **more: Any) -> None:
        self.drop_last(body)
        super().apply_chord(header_result_args, body, **more)

    def drop_last(self, signature: Mapping[str, Any]) -> None:
        """Drop the result for which the caller of a chain or chord waits."""
        is_continued = self.app.current_worker_task is not None or current_occasion()  # then that result may be the new one
        if not is_continued and (task_id := _last_id(signature)):
            self._drop(task_id)

    @outages.raising()
    def _drop(self, task_id: str) -> None:
        self._cache.pop(task_id, None)
        self.drop_earlier(self.task_key(task_id))


def _last_id(signature: Mapping[str, Any]) -> str | None:
    """Return the id of the task that runs last."""
    options, kind = signature.get("options") or {}, signature.get("subtask_type")
    if later := options.get("chain"):  # in reverse order
        return _last_id(later[0])
    if kind == "chord" and signature["kwargs"].get("body"):
        return _last_id(signature["kwargs"]["body"])
    if kind == "chain" and signature["kwargs"]["tasks"]:
        return _last_id(signature["kwargs"]["tasks"][-1])
    return options.get("task_id")


def _before_publish(body: Any, **_: Any) -> None:
    backend = _calling.get()
    _calling.set(None)
    if backend is not None and isinstance(body, tuple | list) and (later := body[2].get("chain")):
        backend.drop_last(later[0])


def replies(app: Any, broker: str, **more: Any) -> Backend:
    """Return the backend for `rpc://` on the broker `coterie://`.

    Celery's own sends each result as a message. Those that nobody reads would take the room of tasks.
    """
    signals.before_task_publish.connect(_before_publish)
    return _Replies(app=app, url=broker, **more)

"""Lets a worker start a prefetched task only while it holds the task's message.

After a pause or a partition, the cluster may have given the message to another worker. Celery has no hook just before the start of a
task, so this module wraps the method through which every pool gets its work.
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from billiard.einfo import ExceptionInfo

from coterie.actors.host_process.patches import patching
from coterie.celery import early_acks
from coterie.celery.envelope import Incoming
from coterie.queues import Message

LOG: Final = logging.getLogger("coterie.celery")
PATIENCE: Final = 5.0  # seconds for the node to confirm a lease
# In these pools, a task waits for its turn. The others get it only when they can start it.
WAITING_POOLS: Final = ("celery.concurrency.thread", "celery.concurrency.gevent", "celery.concurrency.eventlet")


def guard(sender: Any, **_: Any) -> None:
    """Wrap the pool of a worker. `sender` is its consumer."""
    with patching("celery.BasePool.on_apply", "a prefetched task may run twice after a pause or a partition"):
        if not isinstance(sender.pool.on_apply, _Guard):
            sender.pool.on_apply = _Guard(sender)


class _Guard:
    """Takes the place of `on_apply` in a pool."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._apply: Callable[..., object] = consumer.pool.on_apply
        self._tasks_wait = any(kind.__module__ in WAITING_POOLS for kind in type(consumer.pool).__mro__)
        self._has_threads = any(kind.__module__ == WAITING_POOLS[0] for kind in type(consumer.pool).__mro__)
        self._dropped_at = -math.inf

    def __call__(self, target: Callable[..., object], *args: Any, **options: Any) -> object:
        request = getattr(options.get("accept_callback"), "__self__", None)
        if not isinstance(getattr(request, "message", None), Incoming):
            return self._apply(target, *args, **options)
        limits = {name: options.get(name) or self._consumer.pool.options.get(name) for name in ("timeout", "soft_timeout")}
        # While the prefork pool stops, it fails on a limit that is text, and no longer waits for its tasks.
        options |= {name: float(limit) for name, limit in limits.items() if isinstance(limit, str) and _seconds(limit) < math.inf}
        if (early := _EarlyAck.of(request, options)) is not None:
            target = partial(early_acks.run, early_acks.Ticket.of(early.stored, *map(_seconds, limits.values())), target)
            options = options | early.callbacks()
        if self._tasks_wait:
            # The time limit of gevent already runs during the wait.
            limit = _seconds(options.get("timeout") or getattr(self._consumer.pool, "timeout", None))
            if self._has_threads:  # this pool has no time limits
                limit = math.inf
            start = _Start(
                partial(self._may_start, request, min(PATIENCE, limit / 10)), options["accept_callback"], target, options["callback"]
            )
            return self._apply(start.run, *args, **options | {"accept_callback": start.accept, "callback": start.finish})
        if self._may_start(request):
            return self._apply(target, *args, **options)
        if (semaphore := self._consumer.controller.semaphore) is not None:
            self._consumer.call_soon(semaphore.release)  # a call from here would recurse through all prefetched tasks
        return None

    def _may_start(self, request: Any, patience: float = PATIENCE) -> bool:
        """Return whether the worker holds a request's message. Otherwise drop it."""
        message: Incoming = request.message
        if message.stored is None or message.acknowledged:
            return True
        # The tasks that were prefetched beside a dropped one must not block the worker as long again.
        if message.stored.confirm(0 if message.received < self._dropped_at else patience):
            return True
        self._dropped_at = time.monotonic()
        LOG.warning("the task %s[%s] returns to its queue, because this worker may have lost its lease", request.name, request.id)
        message.stored.release()
        message.ack()  # it has no effect after `release`, but the channel forgets the message
        _forget(request)
        return False


def _seconds(limit: Any) -> float:
    """Return a time limit as kombu's timer reads it, which also takes text."""
    try:
        return float(limit) or math.inf
    except TypeError, ValueError:  # it has none, or its pool decides what that means
        return math.inf


def _forget(request: Any) -> None:
    state = sys.modules["celery.worker.state"]
    state.reserved_requests.discard(request)
    state.active_requests.discard(request)
    if state.requests.get(request.id) is request:  # this worker may have got the message again
        state.requests.pop(request.id, None)


class _EarlyAck:
    """The callbacks of a task that `early_acks.run` acknowledges.

    Only a plain result proves the acknowledgement. After any other ending, the worker settles the message itself.
    """

    def __init__(self, request: Any, options: dict[str, Any]) -> None:
        self.stored: Message = request.message.stored
        self._request = request
        self._options = options

    @classmethod
    def of(cls, request: Any, options: dict[str, Any]) -> _EarlyAck | None:
        if request.task.acks_late or request.acknowledged or request.message.acknowledged or request.message.stored is None:
            return None
        return cls(request, options)

    def callbacks(self) -> dict[str, Callable[..., None]]:
        own: dict[str, Callable[..., None]] = {
            "accept_callback": self._accept,
            "callback": self._finish,
            "error_callback": self._fail,
            "timeout_callback": self._time_out,
        }
        return {name: callback for name, callback in own.items() if self._options.get(name)}

    def _accept(self, *args: Any) -> None:
        message = self._request.message
        message.channel.detach(message.delivery_tag)
        self._options["accept_callback"](*args)

    def _finish(self, result: object) -> None:
        if isinstance(result, early_acks.Skipped):
            LOG.warning("the task %s[%s] does not start here, because %s", self._request.name, self._request.id, result.value)
            self.stored.release()
            _forget(self._request)
        elif isinstance(result, early_acks.Unconfirmed):
            self.stored.ack()
            self._options["callback"](result.result)
        else:
            if isinstance(result, ExceptionInfo):  # the pool has made it, so the acknowledgement may be missing
                self.stored.ack()
            else:
                self.stored._forget()
            self._options["callback"](result)

    def _fail(self, *args: Any, **kwargs: Any) -> None:
        if self._request.acknowledged:  # otherwise the pool has never accepted it
            self.stored.ack()
        self._options["error_callback"](*args, **kwargs)

    def _time_out(self, soft: bool, timeout: float) -> None:
        if not soft:
            self.stored.ack()
        self._options["timeout_callback"](soft, timeout)


class _Start:
    """The three functions that a pool calls for a task, in this order."""

    def __init__(
        self, may_start: Callable[[], bool], accept: Callable[..., object], target: Callable[..., object], callback: Callable[..., object]
    ) -> None:
        self._may_start = may_start
        self._accept = accept
        self._target = target
        self._callback = callback
        self._accepted = False

    def accept(self, *args: Any) -> None:
        self._accepted = self._may_start()
        if self._accepted:
            self._accept(*args)

    def run(self, *args: Any, **kwargs: Any) -> object:
        return self._target(*args, **kwargs) if self._accepted else None

    def finish(self, result: object) -> None:
        if self._accepted:
            self._callback(result)

"""Runs the plain function of a step in a thread, and abandons it at its timeout.

Nothing can stop a thread. So abandoned threads are limited, for each function by itself: one service that hangs must not stop the others.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from contextvars import copy_context
from typing import Any, Final

from coterie.actors.host_process import forks
from coterie.sdk.calls.wrappers import innermost

MAX_ABANDONED: Final = 32  # One function may have this many abandoned threads in a process.

# Each abandoned try that still runs has the `_identity` of its function. Every access is a single operation, so it needs no lock.
_abandoned: Final[dict[Future[Any], object]] = {}


class NewThread(Executor):
    """Starts a thread for each function.

    In a pool, a step could wait until its call had timed out, and would still run.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> None:
            try:
                future.set_result(function(*args, **kwargs))
            except StopIteration:  # An asyncio future refuses StopIteration, and would never end.
                future.set_exception(RuntimeError("the function of a step has raised StopIteration"))
            except BaseException as error:  # noqa: BLE001 - The future passes the error to the call.
                future.set_exception(error)

        future = Future[Any]()
        future.set_running_or_notify_cancel()
        forks.own_thread("coterie/step", run).start()
        return future


def timed_out(step: str, timeout: float) -> TimeoutError:
    """Return the error of a try that has lasted too long."""
    return TimeoutError(f"the step {step!r} has exceeded its attempt_timeout of {timeout:g} s, and may still take effect")


def call_with_timeout(step: str, function: object, call: Callable[[], object], timeout: float) -> object:
    """Return the result of `call`, which runs `function`. Raises TimeoutError."""
    identity = _identity(function)
    if list(_abandoned.copy().values()).count(identity) >= MAX_ABANDONED:
        raise TimeoutError(
            f"the step {step!r} was not called, because {MAX_ABANDONED} abandoned tries of its function still run in this process; "
            "give its client a timeout, so that they end"
        )
    future = NewThread().submit(copy_context().run, call)
    if wait([future], min(timeout, threading.TIMEOUT_MAX)).done:
        return future.result()
    _abandoned[future] = identity
    future.add_done_callback(_abandoned.pop)
    raise timed_out(step, timeout)


def _identity(function: object) -> object:
    """Return a value that a function's closures, methods and partials share."""
    inner = innermost(function)
    names = [getattr(inner, name, None) for name in ("__module__", "__qualname__", "__code__")]
    return forks.count, type(inner), *names  # A forked child has none of its parent's threads.

"""Finds the retry policy under which kombu calls the transport.

kombu doesn't pass it on, and has no hook for that. So this module reads the variables of the callers.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any, Final, NamedTuple

from coterie.actors.host_process.frame_names import expect

_FIELDS: Final = "max_retries", "interval_start", "interval_step", "interval_max"
_OF_CELERY: Final = 3, 0, 0.2, 1  # the default of `task_publish_retry_policy`
_OF_CONNECTING: Final = (None, 2, 2, 30), (1, 2, 2, 30)  # kombu's, when it connects on demand
_IGNORED: Final = "sending may not follow its retry policy during an outage"

expect("kombu.connection", "Connection._ensure_connection", _IGNORED, uses=" ".join(_FIELDS))
expect("kombu.connection", "Connection.ensure_connection", _IGNORED)
expect("kombu.connection", "Connection.ensure.<locals>._ensured", _IGNORED, uses=" ".join((*_FIELDS, "retries", "errback", "retry_errors")))
expect("kombu.pidbox", "Mailbox._publish", _IGNORED)


class Policy(NamedTuple):
    """The retry policy of the current attempt.

    Attributes:
        is_default: The application has not chosen it.
        publishes: It repeats an operation, and not only the attempt to connect.
        pause: The seconds before the next attempt that kombu would skip. It pauses only while it can't connect.
    """

    is_default: bool
    publishes: bool
    pause: float


def of_caller() -> Policy | None:
    """Return the caller's policy, or None if kombu makes only one attempt."""
    policy = None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        function = frame.f_code.co_name
        if module == "kombu.connection" and function == "_ensure_connection":
            policy = Policy(_settings(frame) in (_OF_CELERY, *_OF_CONNECTING), False, 0.0)
        elif module == "kombu.connection" and function == "ensure_connection":
            return Policy(False, False, 0.0)
        elif module == "kombu.connection" and function == "_ensured":
            policy = Policy(_settings(frame) == _OF_CELERY, True, _pause(frame) if policy is None else policy.pause)
        elif module == "kombu.pidbox" and function == "_publish" and policy is not None:  # it has no setting, and would retry forever
            return policy._replace(is_default=True)
        frame = frame.f_back
    return policy


def arguments_of_caller() -> dict[str, Any] | None:
    """Return the policy of the caller's publish, as `Connection.ensure` takes it."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "_ensured" and frame.f_globals.get("__name__") == "kombu.connection":
            return {name: value for name, value in frame.f_locals.items() if name in (*_FIELDS, "errback", "retry_errors")}
        frame = frame.f_back
    return None


def _settings(frame: FrameType) -> tuple[float | None, ...]:
    return tuple(frame.f_locals.get(name) for name in _FIELDS)


def _pause(frame: FrameType) -> float:
    most, start, step, longest = _settings(frame)
    retries: int = frame.f_locals.get("retries", 0)
    if most is not None and retries >= most:
        return 0.0
    return min((start or 0) + retries * (step or 0), longest or 0)

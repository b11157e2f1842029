"""Tells the decoder which commands of tasks format 5 can express.

That format knows no pools, no reserves and no notes on attempts. It drops the label of a task, and the headers that only serve tracing.
"""

from __future__ import annotations

from typing import Any, Final

from coterie.state.tasks.commands import (
    HOOK_PREFIX,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    Work,
)

FIELDS_IN_5: Final[dict[type[Any], int]] = {Enqueue: 7, Work: 10, EndAttempt: 7, ChangeTasks: 4}


def _is_optional(header: str) -> bool:
    """Return whether a header only serves tracing, so that it may be dropped."""
    return header in ("baggage", "traceparent", "tracestate") or header.startswith("sentry-")


def needs_upgrade(command: object) -> bool:
    """Return whether a command would have a wrong effect by the rules of format 5."""
    if isinstance(command, Enqueue):
        essential = command.headers and not all(map(_is_optional, command.headers))
        return bool(command.priority or command.expires or command.timeout or command.queue or essential)
    if isinstance(command, Work):
        return command.task.startswith(HOOK_PREFIX)
    return isinstance(command, NoteAttempt) or (isinstance(command, ChangeTasks) and command.force)

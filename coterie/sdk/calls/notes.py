"""The notes of a failed attempt: the type and the traceback of its exception.

The task keeps them as its `result`. They are JSON, and the reports of `coterie.django` extend the same form.
"""

from __future__ import annotations

import json
from traceback import format_exception
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from coterie.state.tasks.commands import TaskRecord

MAX_TRACEBACK: Final = 16 << 10  # A stored traceback has at most this many bytes as JSON.


class Raised(NamedTuple):
    """An exception as text. `exception` is the path of its class."""

    exception: str = ""
    traceback: str = ""

    @classmethod
    def of(cls, error: BaseException) -> Raised:
        kind = type(error)
        return cls(f"{kind.__module__}.{kind.__qualname__}", end_of("".join(format_exception(error)), MAX_TRACEBACK))


def encode(attempt: int, error: BaseException) -> bytes:
    """Return the notes of the attempt with this number."""
    return to_json({"seen": attempt, "attempts": [Raised.of(error)._asdict()]})


def raised_by(task: TaskRecord) -> Raised:
    """Return the exception of a task's latest attempt. It is empty if there was none."""
    try:
        notes = json.loads(task.result)
        latest = notes["attempts"][-1]
        if notes["seen"] == task.attempt:  # A killed attempt writes no notes, so the notes may belong to an earlier attempt.
            return Raised(latest["exception"], latest["traceback"])
    except ValueError, LookupError, TypeError:
        pass
    return Raised()


def to_json(value: object) -> bytes:
    # msgspec's JSON is not used here, because it supports neither NaN nor lone surrogates.
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(errors="surrogatepass")


def end_of(text: str, limit: int) -> str:
    """Return the end of a traceback, which has at most `limit` bytes as JSON."""
    # Lone surrogates are escaped, because a hook may put the text into an email or a database.
    text = text.encode(errors="backslashreplace").decode()
    if len(to_json(text)) <= limit:
        return text
    text = text[-limit:]
    while (excess := len(to_json(f"…{text}")) - limit) > 0:
        text = text[max(1, excess // 6) :]  # A character takes up to six bytes in JSON.
    return f"…{text}"

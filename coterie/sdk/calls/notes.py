"""The notes of a failed attempt: the type and the traceback of its exception.

The task keeps them as its `result`. They are JSON, and the reports of `coterie.django` extend the same form.
"""

from __future__ import annotations

import json
from traceback import format_exception
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from coterie.state.tasks.commands import TaskRecord

MAX_TRACEBACK: Final = 16 << 10  # bytes of JSON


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
        if notes["seen"] == task.attempt:  # an attempt that is killed leaves the notes of the one before
            return Raised(latest["exception"], latest["traceback"])
    except (ValueError, LookupError, TypeError):
        pass
    return Raised()


def to_json(value: object) -> bytes:
    # Not msgspec's JSON, which lacks NaN and lone surrogates.
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(errors="surrogatepass")


def end_of(text: str, limit: int) -> str:
    """Return the end of a traceback, which has at most `limit` bytes as JSON."""
    text = text.encode(errors="backslashreplace").decode()  # a hook may put it into a mail or a database
    if len(to_json(text)) <= limit:
        return text
    text = text[-limit:]
    while (excess := len(to_json(f"…{text}")) - limit) > 0:
        text = text[max(1, excess // 6) :]  # a character has up to six bytes
    return f"…{text}"

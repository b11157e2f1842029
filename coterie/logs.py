"""Formatters and a handler for the log of an application.

They write each record as a readable line, or as a JSON object.

    import coterie.logs

    coterie.logs.configure(level="info", style="json")  # the whole process, to standard error

The library's loggers are named `coterie.<node id>.<concern>`, with a concern such as raft, membership or publisher.
The library never logs secrets, the data of records or the values of maps.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import IO, Any, Final

from coterie.transport import logs
from coterie.transport.background import Background
from coterie.transport.escaping import escaped, escaped_json, indented
from coterie.transport.interruptions import raise_if_interrupted
from coterie.transport.logs import MAX_WAITING, span_fields

__all__ = ["LEVELS", "STYLES", "BackgroundHandler", "JsonFormatter", "QuietLibraries", "TextFormatter", "configure"]

LEVELS: Final = ("debug", "info", "warning", "error")
STYLES: Final = ("text", "json")
QUIET: Final = ("uvicorn", "grpc", "httpx", "httpcore", "asyncio", "opentelemetry", "urllib3", "pykka")
REPEAT_EVERY: Final = 60.0  # seconds
MAX_REMEMBERED: Final = 1000  # maximum number of different lines that the filter remembers
FLUSH_TIMEOUT: Final = 1.0  # seconds to write the remaining lines when the handler closes

# Fields that every record has, or that `JsonFormatter` writes itself. All other fields come from `extra`.
_STANDARD: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName", "node", "concern", "trace_id", "span_id"}


class JsonFormatter(logging.Formatter):
    """Formats a record as a JSON object on one line.

    The fields are `time` (ISO 8601, UTC), `level`, `logger`, `message`, and every field of `extra`.
    If they are known, the object also contains `node`, `concern`, `trace_id`, `span_id` and `exception`, which includes the traceback.
    """

    def format(self, record: logging.LogRecord) -> str:
        fields = vars(record)
        document: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
        }
        document.update((name, fields[name]) for name in ("node", "concern") if fields.get(name))
        document["message"] = record.getMessage()
        if record.exc_info:
            document["exception"] = self.formatException(record.exc_info)
        elif record.exc_text:
            document["exception"] = record.exc_text
        if record.stack_info:
            document["stack"] = record.stack_info
        document.update({name: fields[name] for name in ("trace_id", "span_id") if name in fields} or span_fields())
        for name, value in fields.items():
            if name not in _STANDARD and name not in document:
                document[name] = value
        return _line(document)


class TextFormatter(logging.Formatter):
    """Formats a record as one line with its time, level, logger and message.

    If there is an exception, its traceback follows on indented lines.
    """

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        """Escape control characters.

        Any logger may quote untrusted input, which could otherwise forge a log line.
        """
        record.message, record.asctime = record.getMessage(), self.formatTime(record)
        traceback = record.exc_text or (record.exc_info and self.formatException(record.exc_info))
        return "\n".join([escaped(self.formatMessage(record)), *(indented(text) for text in (traceback, record.stack_info) if text)])


def _line(document: dict[str, Any]) -> str:
    try:
        text = json.dumps(document, ensure_ascii=False, allow_nan=False, default=str)
    # A key that is not a string, a number that JSON does not support, or a circular reference.
    except TypeError, ValueError, RecursionError:
        text = json.dumps(
            {name: value if isinstance(value, (str, int)) else str(value) for name, value in document.items()}, ensure_ascii=False
        )
    return escaped_json(text)


class BackgroundHandler(logging.Handler):
    """Writes records to `stream` in a separate thread.

    A slow reader of the stream therefore never delays the application.

    If the queue is full, further records are dropped. The handler logs their number as soon as the stream accepts lines again.
    """

    def __init__(self, stream: IO[str], formatter: logging.Formatter | None = None, capacity: int = MAX_WAITING) -> None:
        super().__init__()
        self.setFormatter(formatter or TextFormatter())
        self._stream = stream
        self._queue: Background[str] = Background("coterie/log-writer", self._write, capacity, self._report_dropped, size=len)

    @property
    def dropped(self) -> int:
        return self._queue.dropped

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if not self._queue.put(self.format(record)):
                logs.backlog.elsewhere += 1
        except Exception as error:  # noqa: BLE001 - the `__str__` of a value can raise any exception
            raise_if_interrupted(error)
            self.handleError(record)

    def close(self) -> None:
        """Write the remaining lines, for at most one second."""
        self._queue.close(FLUSH_TIMEOUT)
        super().close()

    def _write(self, line: str) -> None:
        self._stream.write(line + "\n")
        self._stream.flush()

    def _report_dropped(self, count: int) -> None:
        text = f"{count} log records were dropped because the reader of the log is too slow"
        self._write(self.format(logging.LogRecord("coterie.log", logging.WARNING, __file__, 0, text, (), None)))


class QuietLibraries(logging.Filter):
    """Suppresses repeated lines of other libraries.

    One of them passes every `every` seconds, with the number of suppressed lines.
    """

    def __init__(self, every: float = REPEAT_EVERY, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._every, self._clock = every, clock
        self._lock = threading.Lock()
        # {line: (when it last passed, number of lines suppressed since then)}
        self._seen: dict[tuple[str, int, str], tuple[float, int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name.partition(".")[0] not in QUIET:
            return True
        key, now = (record.name, record.lineno, str(record.msg)), self._clock()
        with self._lock:
            last, held = self._seen.get(key, (None, 0))
            if last is not None and now - last < self._every:
                self._seen[key] = (last, held + 1)
                return False
            if len(self._seen) >= MAX_REMEMBERED:
                self._seen.clear()
            self._seen[key] = (now, 0)
        if held:
            record.msg, record.args = f"{record.getMessage()} (similar lines suppressed: {held})", None
        return True


def configure(level: str = "info", style: str = "text", stream: IO[str] | None = None) -> BackgroundHandler:
    """Write the log of the whole process to one stream.

    This replaces any earlier configuration of `logging`.

    Other libraries (uvicorn, gRPC, asyncio, HTTP clients) log only warnings and errors, and repeat a line at most once a minute.

    Args:
        level: `debug`, `info`, `warning` or `error`.
        style: `text` or `json`.
        stream: The stream to write to. None means standard error.

    Returns:
        The handler. Call its `close()` before the process ends, to write the remaining lines.

    Raises:
        ValueError: `level` or `style` is unknown.
    """
    if level not in LEVELS:
        raise ValueError(f"level={level!r}: give one of {', '.join(LEVELS)}")
    if style not in STYLES:
        raise ValueError(f"style={style!r}: give one of {', '.join(STYLES)}")
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC's core does not use `logging`, but writes to standard error
    handler = BackgroundHandler(stream or sys.stderr, JsonFormatter() if style == "json" else TextFormatter())
    handler.addFilter(QuietLibraries())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    for name in QUIET:
        logging.getLogger(name).setLevel(logging.WARNING)
    logging.captureWarnings(capture=True)
    return handler

"""Writes log records without ever blocking the caller.

A log handler can block, for example on a full pipe or a hanging disk. An actor that waits for the handler can stop the whole cluster
(etcd-io/etcd issue 22214). So `Log` only creates the record, and a daemon thread passes it to the application's logger. Levels, filters and
handlers work as usual. We don't use `logging.handlers.QueueHandler`, because the application would have to install it in front of each of
its handlers.
"""

from __future__ import annotations

import atexit
import contextvars
import logging
import os
import sys
import threading
from collections.abc import Mapping
from typing import Any, Final

from coterie.transport.background import Background
from coterie.transport.escaping import escaped, indented
from coterie.transport.interruptions import raise_if_interrupted

MAX_WAITING: Final = 10_000  # maximum length of the queue; further records are dropped and counted
RECORD_BYTES: Final = 1024  # memory that a record takes besides its texts
EXIT_TIMEOUT: Final = 1.0  # seconds to write the queued records when the interpreter exits

Item = tuple[logging.Logger, logging.LogRecord, contextvars.Context]


class LogBacklog:
    """The queue of log records, and the thread that writes them.

    Attributes:
        elsewhere: The number of records that our own log handlers dropped. `dropped` includes them.
    """

    def __init__(self, most: int = MAX_WAITING) -> None:
        self._queue: Background[Item] = Background("coterie/log", self._hand_over, most, self._lost, size=lambda item: size_of(item[1]))
        self._last: logging.Logger | None = None
        self.elsewhere = 0
        self.drain = self._queue.drain

    def put(self, item: tuple[logging.Logger, logging.LogRecord]) -> bool:
        """Queue a record. Its filters and handlers see the caller's context variables."""
        return self._queue.put((*item, contextvars.copy_context()))

    @property
    def dropped(self) -> int:
        return self._queue.dropped + self.elsewhere

    @property
    def waiting(self) -> int:
        return self._queue.waiting

    def _hand_over(self, item: Item) -> None:
        """Escape a record, and pass it to its logger.

        The background thread ignores exceptions of the logger, because it could report them only in the log.
        """
        self._last, record, context = item
        # Here, and not in a formatter, because the application chooses the formatter. Messages quote names and errors of users.
        record.msg = escaped(record.msg)
        if traceback := record.exc_text or (record.exc_info and logging.Formatter().formatException(record.exc_info)):
            record.exc_text = indented(traceback)  # formatters prefer it to `exc_info`
        context.run(self._last.handle, record)

    def _lost(self, count: int) -> None:
        assert self._last is not None
        self._last.warning("%d log records were dropped because the log handlers were too slow", count)


class Log:
    """The methods of `logging.Logger` that this library uses. They never block.

    Every record has the fields `node` and `concern`, those given as `extra`, and inside a span also `trace_id` and `span_id`.
    If `node` is "", a record belongs to the node whose thread logs it, and goes to the logger of that node.
    """

    __slots__ = ("_concern", "_logger", "_node")

    def __init__(self, name: str, node: str = "", concern: str = "") -> None:
        self._logger = logging.getLogger(name)
        self._node, self._concern = node, concern or name.rpartition(".")[2]

    def debug(self, message: str, *args: Any, **more: Any) -> None:
        self._log(logging.DEBUG, message, args, **more)

    def info(self, message: str, *args: Any, **more: Any) -> None:
        self._log(logging.INFO, message, args, **more)

    def warning(self, message: str, *args: Any, **more: Any) -> None:
        self._log(logging.WARNING, message, args, **more)

    def error(self, message: str, *args: Any, **more: Any) -> None:
        self._log(logging.ERROR, message, args, **more)

    def critical(self, message: str, *args: Any, **more: Any) -> None:
        self._log(logging.CRITICAL, message, args, **more)

    def exception(self, message: str, *args: Any) -> None:
        self._log(logging.ERROR, message, args, exc_info=True)

    def _log(self, level: int, message: str, args: tuple[Any, ...], exc_info: Any = None, extra: Mapping[str, Any] | None = None) -> None:
        logger, node = self._logger, self._node
        if not node and (node := _node_of_thread()):
            logger = logging.getLogger(f"coterie.{node}.{self._concern}")
        if not logger.isEnabledFor(level):
            return
        file, line, function, _ = logger.findCaller(stacklevel=3)  # skips `_log` and the method that called it
        fields = {**(extra or {}), "node": node, "concern": self._concern, **span_fields()}
        record = logger.makeRecord(logger.name, level, file, line, message, args, _exception(exc_info), function, fields)
        try:
            record.msg = record.getMessage()
        except Exception as error:  # noqa: BLE001 - an argument whose `__str__` fails must not raise in the caller
            raise_if_interrupted(error)
            record.msg = f"{message} (the arguments cannot be formatted: {type(error).__name__})"
        record.args = None
        backlog.put((logger, record))


def size_of(record: logging.LogRecord) -> int:
    """Estimate the bytes of a log record from the texts in its fields."""
    return RECORD_BYTES + sum(len(value) for value in vars(record).values() if isinstance(value, (str, bytes)))


def span_fields() -> dict[str, str]:
    """Return the `trace_id` and `span_id` of the current span, in hexadecimal.

    Returns {} outside a span.
    """
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None:  # there are no spans before OpenTelemetry is imported, which takes long
        return {}
    context = current_span().get_span_context()
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"} if context.is_valid else {}


def _node_of_thread() -> str:
    """Return the node of the current thread, or "".

    Threads of a node are named `<node>/<concern>`, and threads that nodes share are named `coterie/…`.
    """
    node, slash, _ = threading.current_thread().name.partition("/")
    return node if slash and node != "coterie" else ""


def _exception(given: Any) -> Any:
    """Convert `exc_info` to the tuple that a log record needs.

    True means the exception that is being handled.
    """
    if isinstance(given, BaseException):
        return (type(given), given, given.__traceback__)
    if given is True:
        return sys.exc_info()
    return given or None


backlog = LogBacklog()


def forget_parent() -> None:
    """Give a forked child its own queue."""
    global backlog  # noqa: PLW0603 - the thread exists only in the parent process, which writes the queued records
    backlog = LogBacklog()


os.register_at_fork(after_in_child=forget_parent)
atexit.register(lambda: backlog.drain(EXIT_TIMEOUT))

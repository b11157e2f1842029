"""Lets only the worker write to a log file that rotates.

A child that imports the application's logging gets a handler of its own for the same file. Each would rename the file while the others
still write to it, and overwrite their backups.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection
from logging.handlers import BaseRotatingHandler

from coterie.actors.host_process.patches import patching
from coterie.transport.logs import Log


def rotating() -> dict[str, BaseRotatingHandler]:
    """Return this process's rotating handlers, by the paths of their files."""
    handlers: list[object] = []
    # This list also has the handlers that belong to no logger, such as those of a `QueueListener`.
    with patching("logging._handlerList", "child processes may lose lines of log files that rotate"):
        handlers = [reference() for reference in tuple(logging._handlerList)]  # type: ignore[attr-defined]
    return {each.baseFilename: each for each in handlers if isinstance(each, BaseRotatingHandler)}


def write(path: str, record: logging.LogRecord) -> None:
    """Write a child's record, which has passed the levels and filters there."""
    handler = rotating().get(path)
    if handler is None:  # The worker has changed its logging.
        logging.getLogger(record.name).handle(record)
        return
    handler.acquire()
    try:
        handler.emit(record)
    finally:
        handler.release()


@patching("BaseRotatingHandler.emit", "child processes may lose lines of log files that rotate")
def leave_to_worker(paths: Collection[str], forward: Callable[[logging.LogRecord, str], object], log: Log) -> None:
    """Let the rotating handlers of this child pass their records to `forward`.

    Call this before the import, which may log already. Handlers that lock the file have an `emit` of their own, and keep it.

    Args:
        paths: The files for which the worker has a handler.
    """
    own_emit = BaseRotatingHandler.emit
    child = os.getpid()
    warned: set[str] = set()

    def emit(handler: BaseRotatingHandler, record: logging.LogRecord) -> None:
        path = handler.baseFilename
        if path in paths and os.getpid() == child:  # A fork of a function has no channel to the worker.
            if handler.stream is not None:  # An open stream would keep the disk space of a file that the worker deletes.
                handler.stream.close()
                handler.stream = None
            forward(record, path)
            return
        if path not in warned and str(os.getpid()) not in path:
            warned.add(path)
            log.warning("child processes may lose lines of %s, because each rotates it; create its handler in the worker too", path)
        own_emit(handler, record)

    BaseRotatingHandler.emit = emit  # type: ignore[method-assign, assignment]

"""Early signs that this process is being stopped.

systemd and Heroku signal all processes of a service at once. So a task may fail with its subprocess before its worker begins to stop.
"""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import signal
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

SIGNAL_PATIENCE: Final = 1.0  # After a subprocess has ended, a failed function waits this many seconds for this process's own stop signal.
# The handlers of these signals may end the program.
SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)


class WrappedHandler:
    """Holds a handler of the application, and looks like it to those who inspect it."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        functools.update_wrapper(self, handler, updated=())  # type: ignore[arg-type]
        self.handler = handler

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "handler"), name)

    def __eq__(self, other: object) -> bool:
        return other is self or self.handler == other

    def __hash__(self) -> int:
        return hash(self.handler)


def subprocess_usage() -> object:
    """Return a value that changes whenever this process has waited for a subprocess."""
    return resource.getrusage(resource.RUSAGE_CHILDREN)


def subprocess_has_ended(usage: object) -> bool:
    """Return whether a subprocess has ended since `subprocess_usage` returned this."""
    with contextlib.suppress(ChildProcessError):  # There may be no subprocess.
        # This finds an ended subprocess that nobody has waited for, as happens after a broken pipe.
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None:
            return True
    return usage != subprocess_usage()


def server_is_stopping() -> bool:
    """Return whether gunicorn or uvicorn has had its signal. It may still serve."""
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return getattr(server, "alive", None) is False or getattr(server, "should_exit", None) is True

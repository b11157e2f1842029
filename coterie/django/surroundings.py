"""Finds out whether a test runner or a server has loaded the project.

It reads the call stack. `sys.argv` misses `call_command`, subprocesses inherit environment variables, and production code may import pytest.
A wrong guess would let tests change real data, or keep real writes in memory.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Final

_TEST_RUNNERS: Final = ("_pytest", "django.test.runner", "unittest.main", "unittest.suite", "unittest.loader")
_TEST_COMMANDS: Final = (["test"], ["testserver"])


def frames_of(*packages: str) -> Iterator[FrameType]:
    """Yield the frames of some packages or modules, in this and the main thread."""
    prefixes = tuple(f"{package}." for package in packages)
    frame: FrameType | None
    for frame in (sys._getframe(), sys._current_frames().get(threading.main_thread().ident or 0)):
        while frame is not None:
            if f"{frame.f_globals.get('__name__')}.".startswith(prefixes):
                yield frame
            frame = frame.f_back


def has_test_environment() -> bool:
    """Return whether Django's `setup_test_environment` is in effect."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def runs_tests() -> bool:
    """Return whether this process runs tests, or loads the project for that."""
    if has_test_environment() or any(frames_of(*_TEST_RUNNERS)):
        return True
    # `manage.py test` loads the apps before it creates the runner.
    callers = (frame.f_locals.get("self") for frame in frames_of("django.core.management") if frame.f_code.co_name == "execute")
    return any(getattr(caller, "argv", [])[1:2] in _TEST_COMMANDS for caller in callers)


def uwsgi_worker() -> int | None:
    """Return the number of this uWSGI worker, 0 in the master, or None elsewhere."""
    number: int | None = getattr(sys.modules.get("uwsgi"), "worker_id", lambda: None)()
    return number


def in_server() -> bool:
    """Return whether gunicorn, uvicorn or uWSGI has called this code."""
    return uwsgi_worker() is not None or any(frames_of("gunicorn", "uvicorn"))

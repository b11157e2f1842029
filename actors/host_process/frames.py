"""Reads the call stack to learn which program has called, such as a test runner.

Variables would mislead, because subprocesses inherit them. So would `sys.modules`, because production code may import pytest.
"""

from __future__ import annotations

import gc
import operator
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

from coterie.actors.host_process import forks, frame_names

_pausing: Final = forks.ProcessLock()  # of the garbage collector
_TEST_RUNNERS: Final = ("_pytest", "django.test.runner", "unittest.main", "unittest.suite", "unittest.loader")


def frames_of(*packages: str) -> Iterator[FrameType]:
    """Yield the frames of some packages or modules, in this and the main thread."""
    for package in packages:
        frame_names.expect_module(package)
    prefixes = tuple(f"{package}." for package in packages)
    frame: FrameType | None
    for frame in (sys._getframe(), _main_stack()):
        while frame is not None:
            if f"{frame.f_globals.get('__name__')}.".startswith(prefixes):
                yield frame
            frame = frame.f_back


def _main_stack() -> FrameType | None:
    """Return the stack of the main thread, unless that is the caller."""
    main = threading.main_thread().ident or 0
    if main == threading.get_ident():
        return None
    # A garbage collection inside `sys._current_frames` can deadlock Python 3.11. See CPython's issue 106883.
    with _pausing():
        if sys.version_info >= (3, 12) or not gc.isenabled():
            return sys._current_frames().get(main)
        steps: tuple[Callable[[], Any], ...] = (gc.disable, sys._current_frames, gc.enable)
        try:
            stacks: dict[int, FrameType] = list(map(operator.call, steps))[1]  # in one step, so that no thread forks in between
        finally:
            gc.enable()
    return stacks.get(main)


def in_test_runner() -> bool:
    """Return whether pytest or unittest runs in this process."""
    return any(frames_of(*_TEST_RUNNERS))


def pytest_config() -> Any:
    """Return the configuration of the pytest that is running, or None."""
    values = (value for frame in frames_of("_pytest") for value in tuple(frame.f_locals.values()))
    return next((value for value in values if type(value) is sys.modules["_pytest.config"].Config), None)

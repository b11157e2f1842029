"""Reads the call stack to learn which program has called, such as a test runner.

Variables would mislead, because subprocesses inherit them. So would `sys.modules`, because production code may import pytest.
Only this module touches the frames of another thread, which may return from them at any time.
"""

from __future__ import annotations

import operator
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from types import FrameType
from typing import Any, Final

from coterie.actors.host_process import frame_names

_TEST_RUNNERS: Final = ("_pytest", "django.test.runner", "unittest.main", "unittest.suite", "unittest.loader")


def frames_of(*packages: str) -> Iterator[FrameType]:
    """Yield the frames of some packages or modules, in this and the main thread.

    Never use their `f_back` or `f_locals`. Call `variables_of`.
    """
    for package in packages:
        frame_names.expect_module(package)
    prefixes = tuple(f"{package}." for package in packages if package in sys.modules)
    if prefixes:
        yield from (frame for frame in _frames() if f"{frame.f_globals.get('__name__')}.".startswith(prefixes))


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return a copy of the variables of a function that runs a whole program.

    Other frames are unsafe, since they may return at any time.
    """
    copies: list[dict[str, Any]] = []
    _atomically(partial(copies.extend, map(dict, map(operator.attrgetter("f_locals"), [frame]))))
    return copies[0]


def _frames() -> Iterator[FrameType]:
    """Yield the caller's stack, and only then read that of the main thread."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
    if (main := threading.main_thread().ident) != threading.get_ident():
        stack: list[FrameType | None] = []
        innermost = map(operator.methodcaller("get", main), map(operator.call, [sys._current_frames]))
        # This iterator reads the list that it extends, until it reaches None.
        callers = map(operator.attrgetter("f_back"), takewhile(bool, stack))
        _atomically(partial(stack.extend, innermost), partial(stack.extend, callers))
        yield from filter(None, stack)


def _atomically(*steps: Callable[[], object]) -> None:
    """Call functions that run no bytecode, so that no other thread runs or forks."""
    list(map(operator.call, steps))


def in_test_runner() -> bool:
    """Return whether pytest or unittest runs in this process."""
    return any(frames_of(*_TEST_RUNNERS))


def pytest_config() -> Any:
    """Return the configuration of the pytest that is running, or None."""
    values = (value for frame in frames_of("_pytest.config", "_pytest.main") for value in variables_of(frame).values())
    return next((value for value in values if type(value) is sys.modules["_pytest.config"].Config), None)

"""Keeps coterie on the real clocks while a test freezes or moves the time.

freezegun and time-machine change the clocks of all threads. A node in a thread would never see its timers expire, and a node in its own
process would disagree with its users. So each library's clock is made to look at its caller: the application gets the test's time, and
coterie the real one. Nothing here costs time unless one of them is at work.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from coterie.actors.host_process import frames
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.host_process.patches import patching

# These packages keep deadlines for us. gRPC compares its own deadlines with the clock of its C library.
_HELPERS: Final = ("asyncio.", "concurrent.futures.", "grpc.", "pykka.", "uvicorn.")

_adapted: Final[set[str]] = set()


def keep_real_clocks() -> None:
    """Adapt the libraries that are loaded, or that a test may still import."""
    for name, adapt in (("freezegun", _adapt_freezegun), ("time_machine", _adapt_time_machine)):
        if name in _adapted or not (name in sys.modules or frames.in_test_runner()):
            continue
        with IMPORTING, contextlib.suppress(ImportError):
            if name not in _adapted:
                _adapted.add(name)
                adapt(importlib.import_module(name))


def shift() -> float:
    """Return the seconds by which the application's clock is ahead of the real one."""
    if "freezegun" not in sys.modules and "time_machine" not in sys.modules:
        return 0.0
    keep_real_clocks()  # The node may not have started yet, so the clocks may be unprotected.
    for _ in range(5):
        before = _real_time()
        seconds = now() - before
        if _real_time() - before < 0.005:  # A pause of this thread would look like a shift.
            break
    return seconds if abs(seconds) > 0.01 else 0.0


def now() -> float:
    """Return the application's time, in Unix seconds."""
    return time.time()  # This module sees the same clock as the application.


def _real_time() -> float:
    escape_hatch: Any = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    clocks = escape_hatch.time if escape_hatch is not None and escape_hatch.is_travelling() else time
    return float(clocks.clock_gettime(time.CLOCK_REALTIME))  # freezegun does not patch `clock_gettime`.


def _is_ours(library: str) -> bool:
    """Return whether coterie asks for the time, through the frames of a library."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and (module := f"{frame.f_globals.get('__name__')}.").startswith(f"{library}."):
        frame = frame.f_back
    if frame is None or module == f"{__name__}.":
        return False
    if module.startswith("coterie."):
        return True
    return module.startswith(_HELPERS) and (module.startswith("grpc.") or threading.current_thread() is not threading.main_thread())


@patching("freezegun", "it also changes coterie's clocks, and tests may hang")
def _adapt_freezegun(freezegun: Any) -> None:
    api = freezegun.api
    own_rule = api._should_use_real_time

    def should_use_real_time() -> bool:
        return _is_ours("freezegun") or bool(own_rule())

    api._should_use_real_time = should_use_real_time


@patching("time_machine", "it also changes coterie's clocks, and tests may hang")
def _adapt_time_machine(time_machine: Any) -> None:
    # Before its version 3, time_machine calls this class `Coordinates`.
    traveller = getattr(time_machine, "Traveller", None) or time_machine.Coordinates
    own_time_ns: Callable[[Any], int] = traveller.time_ns
    real_time_ns = time_machine.escape_hatch.time.time_ns

    @functools.wraps(own_time_ns)
    def time_ns(self: Any) -> int:
        return int(real_time_ns()) if _is_ours("time_machine") else own_time_ns(self)

    traveller.time_ns = time_ns

"""Measures how long the node's threads wait for the Python interpreter.

They wait while other threads of the application hold the global interpreter lock.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from coterie.transport.background import NodeThread

PAUSE: Final = 0.1  # Two measurements are this many seconds apart.
WINDOW: Final = 50  # Only this many of the latest measurements count.
SLOW: Final = 0.0045  # A median wait of this many seconds causes a warning. Python lets a thread keep the interpreter for 5 ms.
LONG: Final = 0.5  # A single wait of this many seconds causes a warning, because the node may lose its leadership.
BUSY: Final = 0.7  # A wait counts only if this process used this many processors. Otherwise the machine is slow, not the interpreter.

REMEDY: Final = 'run the node in a process of its own with Config(isolation="process"), or set Config(switch_interval=0.0005)'


class InterpreterWaits:
    """The latest waits of a node."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._waits: deque[tuple[float, float]] = deque(maxlen=WINDOW)

    def add(self, wait: float, processors: float) -> None:
        """Add a wait in seconds, and how many processors this process used meanwhile."""
        self._waits.append((wait, processors))

    def warning(self) -> str:
        """Return a warning if threads of the application slow the node down, else ""."""
        waits = sorted(wait for wait, processors in tuple(self._waits) if processors >= BUSY)
        if not waits or (waits[-1] < LONG and (len(waits) < WINDOW // 2 or waits[len(waits) // 2] < SLOW)):
            return ""
        typical, longest = waits[len(waits) // 2] * 1e3, waits[-1] * 1e3
        return f"{self._node} waits {typical:.0f} ms for the Python interpreter, at most {longest:.0f} ms, because threads of the application compute: {REMEDY}"


class InterpreterWatch:
    """Measures the waits in a thread of its own.

    Args:
        observe: Receives each wait in seconds.
    """

    def __init__(self, node: str, observe: Callable[[float], object]) -> None:
        self._waits, self._observe = InterpreterWaits(node), observe
        self.warning = self._waits.warning
        self._stopped = threading.Event()
        self._thread = NodeThread(self._run, f"{node}/interpreter")
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.is_set():
            began, used = time.monotonic(), time.process_time()
            self._stopped.wait(PAUSE)
            passed = time.monotonic() - began
            wait = max(0.0, passed - PAUSE)
            self._waits.add(wait, (time.process_time() - used) / passed)
            self._observe(wait)

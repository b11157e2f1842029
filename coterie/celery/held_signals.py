"""Delays the signals that stop a process, so that a short piece of work can end."""

from __future__ import annotations

import _thread
import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator


@contextlib.contextmanager
def holding_signals(seconds: float) -> Iterator[None]:
    """Delay SIGTERM and SIGINT until the block ends, but at most so many seconds.

    A second signal doesn't shorten the wait, since the beat of a worker gets one from its process group and one from that worker.
    """
    numbers: tuple[int, ...] = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
    handlers = {number: handler for number in numbers if (handler := signal.getsignal(number)) not in (None, signal.SIG_IGN)}
    held: list[int] = []
    is_overdue = False

    def hold(number: int, _frame: object) -> None:
        held.append(number)
        if is_overdue:
            release()
        elif len(held) == 1:
            _thread.start_new_thread(insist, ())  # `threading` takes locks, which the interrupted code may hold.

    def insist() -> None:
        nonlocal is_overdue
        time.sleep(seconds)
        is_overdue = True
        for number in held[:1]:
            os.kill(os.getpid(), number)

    def release() -> None:
        for number, handler in handlers.items():
            if signal.getsignal(number) is hold:
                signal.signal(number, handler)
        due = dict.fromkeys(held)
        held.clear()
        for number in due:
            signal.raise_signal(number)

    try:
        for number in handlers:
            signal.signal(number, hold)
        yield
    finally:
        release()

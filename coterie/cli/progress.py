"""Shows on standard error how far a long command is.

A thread writes the lines, so that their time goes on while the command waits for a node, or does work that it can't count.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Iterator
from itertools import chain, repeat
from typing import Final, Self

from coterie.cli.output import STATUS_LINE, print_note

# Seconds before each line. The last pause repeats.
TERMINAL_PAUSES: Final = (1.0, 0.25)
LOG_PAUSES: Final = (10.0, 20.0, 30.0, 60.0)


class Progress:
    """Shows its latest call until the block ends. Print the answer after the block.

    Args:
        logs: Show it without a terminal too. Scripts rely on the silence of most commands, and cron mails each line.
    """

    def __init__(self, logs: bool = False) -> None:
        self._is_wanted = logs or sys.stderr.isatty()
        self._began = time.monotonic()
        self._latest = "", 0, 0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._show, name="progress", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()

    def __call__(self, part: str, done: int = 0, total: int = 0) -> None:
        """Note how far this part of the work is. A total of 0 is unknown."""
        self._latest = part, done, total
        if self._is_wanted and self._thread.ident is None:
            self._thread.start()

    def _show(self) -> None:
        is_live = sys.stderr.isatty()
        show = STATUS_LINE.show if is_live else print_note
        with contextlib.suppress(OSError):  # the work goes on without a reader
            for text in self._texts(TERMINAL_PAUSES if is_live else LOG_PAUSES):
                show(text)
            STATUS_LINE.clear()

    def _texts(self, pauses: tuple[float, ...]) -> Iterator[str]:
        for pause in chain(pauses, repeat(pauses[-1])):
            if self._ended.wait(pause):
                return
            text, done, total = self._latest
            if total and done <= total:
                text += f": {done:,} of {total:,} ({100 * done // total} %)"
            elif done:
                text += f": {done:,}"
            yield f"{text}, after {time.monotonic() - self._began:.0f} s"

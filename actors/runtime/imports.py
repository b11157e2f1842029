"""Makes it safe to import a module at its first use, in any thread.

Import it in a block `with IMPORTING:`. A fork waits until the block has ended.
Otherwise the child would inherit the locks of half-imported modules, and would hang when it imports them.
"""

from __future__ import annotations

import logging  # noqa: F401 - its hook must run after ours, because it takes a lock that imports need
import os
import threading
from collections.abc import Callable
from typing import Final

IMPORTING: Final = threading.RLock()

_resets: Final[list[Callable[[], None]]] = []


def reset_after_fork(reset: Callable[[], None]) -> None:
    """Call `reset` in each forked child, before the child starts its handlers.

    A module that is imported late can't use `os.register_at_fork`, whose hooks run in the order of their registration.
    """
    _resets.append(reset)


def _after_fork() -> None:
    IMPORTING.release()
    for reset in _resets:
        reset()


os.register_at_fork(before=IMPORTING.acquire, after_in_parent=IMPORTING.release, after_in_child=_after_fork)

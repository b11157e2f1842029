"""Makes it safe to import a module at its first use, in any thread.

Import it in a block `with IMPORTING:`. A fork waits until the block has ended.
Otherwise the child would inherit the locks of half-imported modules, and would hang when it imports them.
"""

from __future__ import annotations

# The fork hook of `logging` must run after ours, because it takes a lock that imports need.
import logging  # noqa: F401
import os
import threading
from typing import Final

from coterie.actors.host_process.forks import reset_after_fork

IMPORTING: Final = threading.RLock()


def _unlock_in_child() -> None:
    try:
        IMPORTING.release()
    except RuntimeError:  # A fork from C has not waited for the lock, so another thread of the parent may have held it.
        IMPORTING._at_fork_reinit()  # type: ignore[attr-defined]


# The hooks are not bound methods, because eventlet replaces the lock when it patches.
os.register_at_fork(before=lambda: IMPORTING.acquire(), after_in_parent=lambda: IMPORTING.release())  # noqa: PLW0108
reset_after_fork(_unlock_in_child)

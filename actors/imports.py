"""Makes it safe to import a module at its first use, in any thread.

Import it in a block `with IMPORTING:`. A fork waits until the block has ended.
Otherwise the child would inherit the locks of half-imported modules, and would hang when it imports them.
"""

from __future__ import annotations

import logging  # noqa: F401 - its hook must run after ours, because it takes a lock that imports need
import os
import threading
from typing import Final

IMPORTING: Final = threading.RLock()

os.register_at_fork(before=IMPORTING.acquire, after_in_parent=IMPORTING.release, after_in_child=IMPORTING.release)

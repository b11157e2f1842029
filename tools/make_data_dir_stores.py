"""Make tests/data/stores and tables: the tasks of `make_data_dir_tasks`, and a store. Every later version must open them.

    python -m tools.make_data_dir_stores DIRECTORY

Version 0.4.0 wrote `stores` in format 7, and 0.5.0 wrote `tables` in format 8. Keep them as they are.
tests/features/compatibility/test_stored_tasks.py checks the content.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from coterie import Cluster
from tools import make_data_dir_tasks

HERE = make_data_dir_tasks.HERE.with_name("stores")
TABLES = HERE.with_name("tables")


def add(cluster: Cluster, producer: Cluster, tasks: dict[str, Any], part: str) -> None:
    store = cluster.store(part, str)
    store.put("plain", "first")
    store.put("plain", "second")
    store.put("final", "only", ttl="1d", final=True)
    store.put("deleted", "gone")
    store.delete("deleted")
    for key in ("open", "closed"):
        group = store.group(key, ttl="1d")
        group.expect(2)
        group.expect(1, reason="more")
        group.add("b", "first")
        group.add("a", "second")
    group.close()


if __name__ == "__main__":
    make_data_dir_tasks.make(Path(sys.argv[1]).absolute(), add)
    os._exit(0)

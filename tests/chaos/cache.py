"""A client of the cache, and the check that the cache never lies and counts once."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, Final

from coterie import Indeterminate, VersionMismatch
from tests.chaos.clients import TIMEOUT, Client, History
from tests.chaos.histories import Operation, read_operations

SUFFIX: Final = ".cache"
KEYS: Final = ("a", "b", "c")  # all clients share them


class CacheClient(Client):
    """Reads and changes shared keys, and increments a counter of its own."""

    kind = "c"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.cache = cluster.cache("chaos")

    def once(self, operation: str) -> None:
        kind = self.random.choice(("get", "get", "get", "put", "put", "delete", "incr", "incr"))
        key, value = self.name if kind == "incr" else self.random.choice(KEYS), [operation] if kind == "put" else []

        def call() -> tuple[str, Any]:
            try:
                return "ok", getattr(self.cache, kind)(key, *value, timeout=TIMEOUT)
            except VersionMismatch as error:
                return "no", str(error)
            except Indeterminate as error:  # unlike an `unknown` operation, it may not take effect from now on
                return "over", str(error)

        self.history.begin(operation, self.name, kind, key, operation if value else None)
        outcome, result = self.attempt(call)
        self.history.end(operation, *(result if outcome == "ok" else (outcome, result)))


def check_cache(directory: Path) -> Counter[str]:
    """Check the histories of all clients, and count their calls."""
    from tests.histories.cache import lies  # earlier versions run the client, and lack this module

    operations = read_operations(directory.glob(f"*{SUFFIX}"))
    lie = next(lies(operations), None)
    assert lie is None, lie
    figures = Counter(each.outcome for each in operations)
    figures["hits"] = sum(each.kind == "get" and each.outcome == "ok" and each.result is not None for each in operations)
    figures["counters forgotten"] = check_counters(operations)
    return figures


def check_counters(operations: list[Operation]) -> int:
    """Check that each count follows the previous one, or begins again. Returns how often it did."""
    latest: dict[str, int] = defaultdict(int)
    open_since: dict[str, int] = defaultdict(int)  # increments since then that may have counted
    forgotten = 0
    for each in operations:
        if each.kind == "incr" and each.outcome == "ok":
            before, most = latest[each.target], 1 + open_since.pop(each.target, 0)
            assert 1 <= each.result <= most or before < each.result <= before + most, (
                f"{each} follows {before} and {most - 1} open increments"
            )
            forgotten += each.result <= before
            latest[each.target] = each.result
        elif each.kind == "incr" and each.outcome != "no":
            open_since[each.target] += 1
    return forgotten

"""Keys of a map that are written once, with and without a time to live."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any, Final

from tests.chaos.clients import TIMEOUT, Client, History
from tests.chaos.histories import Operation

MAP: Final = "keys"
SHORT: Final = 2.0  # seconds
TTLS: Final = {"short": SHORT, "long": 86_400.0, "forever": None}  # by the prefix of the key
DRIFT: Final = 0.05  # seconds by which a key may expire early, since the log counts whole milliseconds on several clocks


class KeyClient(Client):
    """Puts new keys, and reads the short-lived ones just before they may expire."""

    kind = "t"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.map = cluster.map(MAP, str)
        self.expiring: list[tuple[float, str]] = []  # (time before the put, key)

    def once(self, operation: str) -> None:
        prefix = self.random.choice(list(TTLS))
        key, began = f"{prefix}/{operation}", time.monotonic()
        self.history.begin(operation, self.name, "put", key, None)
        outcome, result = self.attempt(lambda: self.map.put(key, operation, ttl=TTLS[prefix], timeout=TIMEOUT))
        self.history.end(operation, outcome, result)
        if outcome == "ok" and prefix == "short":
            self.expiring.append((began, key))
        if self.expiring and time.monotonic() - self.expiring[0][0] > SHORT * 0.7:
            self.attempt(lambda: self._read(*self.expiring.pop(0)))

    def _read(self, began: float, key: str) -> None:
        found = self.map.get(key, timeout=TIMEOUT)
        age = time.monotonic() - began
        assert found is not None or age > SHORT - DRIFT, f"{key} has expired {age:.3f} s after its put began"


def check_keys(items: dict[str, str], operations: list[Operation]) -> Counter[str]:
    """Check the map against the puts, after the short-lived keys have expired. Return the number of puts by outcome."""
    puts = {operation.target: operation for operation in operations if operation.kind == "put"}
    for key, value in items.items():
        assert key in puts and puts[key].name == value, f"nobody has put {key} = {value}"
        assert puts[key].outcome != "no", f"refused, but carried out: {puts[key]}"
    for key, put in puts.items():
        assert put.outcome != "ok" or key in items or key.startswith("short/"), f"acknowledged and lost: {put}"
    return Counter(put.outcome for put in puts.values())

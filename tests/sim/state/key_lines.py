"""Checks after each command that keys with asks and keys without them take turns."""

from __future__ import annotations

from collections import Counter

from coterie.state.durable.key_tables import ASKED, AWAITED, COMMON, Head
from coterie.state.durable.keys import Keys
from coterie.state.state import SharedState
from tests.sim.kernel import Kernel


class LineChecks:
    """Follows one class with keys."""

    def __init__(self, kernel: Kernel, name: str) -> None:
        self._kernel = kernel
        self._name = name
        self._lines: dict[str, int] = {}  # by key
        self._passed = Counter[tuple[int, int]]()  # {the first line and place: the keys of the other kind that went before it}

    def applied(self, state: SharedState) -> None:
        if (keys := state.actors.keyed.get(self._name)) is None:
            return
        heads = list(keys.rows.heads)
        for head in heads:
            self._check_count(keys, head)
        self._check_turns(keys, bool(state.actors.asks.open))
        self._lines = {head.key: head.line for head in heads if head.place}

    def _check_count(self, keys: Keys, head: Head) -> None:
        asks = sum(each.message.asks for each in keys.rows.messages(head))
        self._kernel.require(head.asks == asks, f"lines: {head} has {asks} asks")
        if head.place and head.line in (ASKED, COMMON):
            self._kernel.require((head.line == ASKED) == bool(head.asks), f"lines: {head} is in the wrong line")

    def _check_turns(self, keys: Keys, has_edges: bool) -> None:
        """Check that at most one key of the other kind passes the first of a line."""
        lines = keys.rows.lines
        before, self._passed = self._passed, Counter()
        if lines.keys() - {ASKED, AWAITED, COMMON} or any(worker.only_awaited for worker in keys.grants.workers.values()):
            return  # other keys may rightly go first
        for line in lines.keys() & ({COMMON} if has_edges or AWAITED in lines else {ASKED, COMMON}):
            head = keys.rows.first_in(line)
            first = line, head.place
            others = [key for key, was_in in self._lines.items() if (was_in == COMMON) != (line == COMMON) and key in keys.grants]
            self._passed[first] = before[first] + len(others) if first in before else 0
            self._kernel.seen["keys that pass the other kind"] += self._passed[first] > before[first]
            self._kernel.require(self._passed[first] <= 1, f"starved: {others} pass {head}, as another key has before")

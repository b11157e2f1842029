"""Make tests/data/format_7_rules.json: what seeded streams of commands do by the rules for tasks and stores of format 7.

    python -m tools.make_format_7_digests FILE

Version 0.4.0 wrote the file in the repository. Keep it and the streams as they are, for the reasons in `make_rule_digests`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgpack
import msgspec

from coterie.state.codec import encode
from coterie.state.state import SharedState
from coterie.state.stores.commands import AddPart, DeleteStored, ExpectParts, ExpireStored, PutStored
from coterie.state.tasks.commands import SetTaskPolicy
from tools.make_rule_digests import Stream

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "format_7_rules.json"
SEEDS = range(24)


class StreamWithStores(Stream):
    """Begins format 7 at once, or after some work in an earlier format."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed + 1)  # so only the first one is large
        self._policy_at = 120 if seed % 3 == 2 else 2
        self._written = [("vs", "a", 1)]
        self._keyed = self._pick((0.0, 0.5))
        if not self._large:
            self._kinds += [self._store] * self._pick((2, 12))

    def draw(self) -> Any:
        index = self.state.index + 1
        if index == self._policy_at or (index > self._policy_at and self._chance(0.005)):
            return SetTaskPolicy(deaths=self._pick((3, 10)), spaced_after=self._pick((1, 2)), declines=self._pick((2, 125)))
        return super().draw()

    def _apply(self, command: Any) -> None:
        self._digest.update(effects(self.state, command))

    def _reload(self) -> None:
        chunks = list(self.state.snapshot())
        for row in canonical(chunks):
            self._digest.update(row)
        if self._chance(0.5):
            self.state = SharedState.restored(chunks)

    def _enqueue(self) -> Any:
        command = super()._enqueue()
        return command._replace(order_key=self._pick("kl")) if self._chance(self._keyed) else command

    def _work(self) -> Any:
        command = super()._work()
        return command._replace(lent=1, awaited=(self._pick(self._ids[-5:]),)) if self._chance(0.15) else command

    def _store(self) -> Any:
        name = self._sometimes("s", "t")
        key = self._pick("abcdefgé")
        content = bytes(self._pick((0, 10, 400)))
        budget = self._sometimes(1500, 300, 5000)
        ttl = self._pick((None, 5.0, 5.01, 600.0))
        put = PutStored(name, key, content, budget, ttl, self._chance(0.2))
        part = AddPart(name, key, self._pick("pqrs"), content, budget, ttl, self.time)
        expect = ExpectParts(name, key, self._pick(("", "more")), self._pick((0, 1, 3)), budget, ttl, self.time)
        expire = ExpireStored([self._pick(self._written[-12:]) for _ in range(4)])
        self._written += [(kind + name, key, self.state.revision + 1) for kind in "vg"]
        return self._pick((put, put, part, part, part, expect, expire, DeleteStored(name, key)))


def effects(state: SharedState, command: Any) -> bytes:
    """Apply a command. Returns its result, its changes, and the times for the leader."""
    result = state.apply(state.index + 1, *encode(command))
    changes = [(type(change).__name__, _values(change)) for change in state.changes]
    state.changes.clear()
    return msgspec.msgpack.encode((result, changes, float(state.tasks.advance_at), float(state.tasks.advance_within)))


def _values(change: Any) -> Any:
    match type(change).__name__:
        case "StoreChanged":
            return change.entry, change.replaced and (change.replaced.value, change.replaced.revision)
        case "TaskTrouble":  # its other fields only choose the words of a log line
            return _as_of_format_7(change.task), change.text
        case "TaskEnded":
            return (_as_of_format_7(change.task),)
        case "JobChanged":
            return None
    return change


def _as_of_format_7(task: Any) -> tuple[Any, ...]:
    """Return a record without the fields that later formats have appended."""
    return msgspec.structs.astuple(task)[:31]


def canonical(chunks: Iterable[bytes]) -> list[bytes]:
    """Return the rows of a snapshot, sorted wherever their order has no effect."""
    unpacker = msgpack.Unpacker(max_buffer_size=0)
    unpacker.feed(b"".join(chunks))
    rows: list[tuple[tuple[Any, ...], Any]] = []
    for row in unpacker:
        if row[0] == "tasks":
            rows += [(("task", task[0]), task) for task in msgpack.unpackb(row[1])]
        elif row[0] in ("store", "stored"):
            rows.append((("store", row[1]), row))
        elif row[0] in ("group", "part"):
            rows.append((("group", row[1], row[2]), row))
        else:
            rows.append((("",), row))
    return [msgspec.msgpack.encode(row, order="sorted") for _, row in sorted(rows, key=lambda each: each[0])]


if __name__ == "__main__":
    lines = ",\n".join(json.dumps(StreamWithStores(seed).digests()) for seed in SEEDS)
    Path(sys.argv[1]).write_text(f"[\n{lines}\n]\n")

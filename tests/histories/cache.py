"""Checks that a history of calls to a cache contains no lie. The simulator and the chaos test share it."""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Any, Protocol


class Call(Protocol):
    """A `get`, `put`, `add`, `delete` or `clear`. Each value is written once.

    `ended` is the time after which it can't take effect. `outcome` is ok, no or unknown.
    """

    kind: str
    target: str
    arguments: Any
    began: Any
    ended: Any
    outcome: str
    result: Any


def lies(calls: Iterable[Call]) -> Iterator[str]:
    """Yield a text for each read of a value that a finished change had replaced."""
    writes, reads, changes = {}, [], defaultdict(list)
    for call in calls:
        if call.kind == "get":
            reads += [call] if call.outcome == "ok" and call.result is not None else []
        elif call.kind in ("put", "add", "delete", "clear"):
            writes[call.target, call.arguments] = call
            if call.outcome == "ok" and (call.kind != "add" or call.result):
                changes[None if call.kind == "clear" else call.target].append(call)
    first_to_end = {}  # by key: for each change, the one that ends first of those that begin no earlier
    for key, same in changes.items():
        same.sort(key=lambda call: call.began)
        first_to_end[key] = list(accumulate(reversed(same), lambda one, other: min(one, other, key=lambda call: call.ended)))[::-1]
    first_seen: dict[Any, Any] = {}  # by then, the write had taken effect
    for read in sorted(reads, key=lambda call: call.ended):
        first_seen.setdefault(read.result, read.ended)
    for read in reads:
        write = writes.get((read.target, read.result))
        if write is None or write.outcome == "no" or write.began > read.ended:
            yield f"{read} has a value that was not written: {write}"
            continue
        for key in (read.target, None):
            later = bisect.bisect_right(changes[key], min(write.ended, first_seen[read.result]), key=lambda call: call.began)
            if later < len(changes[key]) and (change := first_to_end[key][later]).ended < read.began:
                yield f"{read} has the value of {write}, although {change} came between them"
                break

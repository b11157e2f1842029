"""Check the histories of clients against the final lists for linearizability.

All nodes have the whole list, so its order is the only candidate and there is nothing to search. It is a valid order if and only if no operation comes after
one that began after it had ended (Herlihy and Wing 1990). Operations with an unknown outcome never end: they may take effect at any later time, or never.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import attrs

from tests.chaos.clients import whole_lines
from tests.support.processes.checks import History

FOREVER = 1 << 63


@attrs.define
class Operation:
    """An operation of a client.

    It ends at FOREVER if its outcome is unknown, as when its process was killed.
    """

    name: str
    client: str
    kind: str
    target: str
    arguments: Any
    began: int
    ended: int = FOREVER
    outcome: str = "unknown"
    result: Any = None


def read_operations(paths: Iterable[Path]) -> list[Operation]:
    """Return the operations of these files in the order in which they began."""
    operations: dict[str, Operation] = {}
    for path in paths:
        for line in whole_lines(path):
            if line[0] == "b":
                _, name, began, client, kind, target, arguments = line
                assert name not in operations, f"{path}: {name} began twice"
                operations[name] = Operation(name, client, kind, target, arguments, began)
            else:
                _, name, ended, outcome, result = line
                operation = operations[name]
                operation.outcome, operation.result = outcome, result
                operation.ended = FOREVER if outcome == "unknown" else ended
    return sorted(operations.values(), key=lambda operation: operation.began)


def check_lists(history: History, operations: list[Operation]) -> Counter[str]:
    """Check the appends against the final lists, and count them by outcome.

    `unknown, there` counts appends with an unknown outcome that took effect.

    """
    appends = {operation.name: operation for operation in operations if operation.kind == "append"}
    targets = {operation.target for operation in appends.values()}
    where: dict[str, int] = {}
    for target in targets:
        latest: Operation | None = None  # of the earlier records, the one that began last
        for seq, record in enumerate(history.get(target, ()), start=1):
            operation = appends.get(record.head)
            assert operation is not None, f"{target!r} seq {seq}: no client appended {record.head!r}"
            assert operation.target == target, f"{record.head} was appended to {operation.target!r} and is in {target!r} at seq {seq}"
            assert record.head not in where, f"{target!r}: {record.head} is at seq {where[record.head]} and at {seq}"
            assert latest is None or operation.ended >= latest.began, (
                f"not linearizable: {operation.name} is in {target!r} at seq {seq}, after {latest.name}, "
                f"which began {(latest.began - operation.ended) / 1e6:.3f} ms after it had ended"
            )
            if latest is None or operation.began > latest.began:
                latest = operation
            where[record.head] = seq
    return Counter(_outcome(operation, history, where.get(operation.name)) for operation in appends.values())


def _outcome(operation: Operation, history: History, seq: int | None) -> str:
    match operation.outcome:
        case "ok":
            assert seq is not None, f"acknowledged and lost: {operation}"
            found = [seq, history[operation.target][seq - 1].index]
            assert operation.result == found, f"{operation.name} was acknowledged with seq and index {operation.result} and is at {found}"
        case "no":
            assert seq is None, f"refused, but carried out at seq {seq}: {operation}"
        case _:
            return "unknown, there" if seq is not None else "unknown, not there"
    return operation.outcome

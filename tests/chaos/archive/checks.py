"""The history of the archive's campaign, and the rules that a restore must meet."""

from __future__ import annotations

from collections import Counter
from typing import Final, NamedTuple

# A writer performs these operations in turn. "approve" ends the order of two operations ago, so the other order stays half done.
KINDS: Final = ("book", "publish", "run task", "delay task", "order", "order", "approve")
DELAY: Final = 20.0  # Timers and delayed tasks are due after so many seconds.
ROUNDING: Final = 0.002  # An archive's times are whole milliseconds.
# The two clusters that can do a piece of work.
ORIGINAL: Final = "original"
RESTORED: Final = "restored"


class Operation(NamedTuple):
    """When an operation began, and when it was acknowledged, in seconds since 1970."""

    began: float
    ended: float


def kind_of(number: int) -> str:
    return KINDS[number % len(KINDS)]


def check_prefix(history: list[Operation], found: dict[int, str], moment: float) -> Counter[str]:
    """Check that a restored cluster has exactly one writer's operations up to a moment. Returns the figures.

    Args:
        found: The numbers of the operations that it has. Each has the cluster that ran its task, its timer or its first step.
    """
    missing = sorted(set(range(max(found, default=0))) - set(found))
    assert not missing, f"the restore has the operation {max(found)}, but lacks {[(each, kind_of(each)) for each in missing]}"
    figures: Counter[str] = Counter()
    for number, operation in enumerate(history):
        kind = kind_of(number)
        place = f"the operation {number} ({kind}, {operation}) at the moment {moment}"
        is_acknowledged = operation.ended < moment - ROUNDING
        if number not in found:
            assert not is_acknowledged, f"{place} is lost"
            continue
        assert operation.began <= moment + ROUNDING, f"{place} is from the future"
        figures["operations"] += 1
        if kind in ("run task", "order") and is_acknowledged:
            assert found[number] == ORIGINAL, f"{place} has repeated its work"
        if kind in ("book", "delay task") and operation.began + DELAY > moment + ROUNDING:
            assert found[number] == RESTORED, f"{place} has a result from the future"
            figures["pending timers" if kind == "book" else "pending tasks"] += 1
    figures["half-done calls"] = sum((kind_of(number) == "order") - (kind_of(number) == "approve") for number in found)
    return figures

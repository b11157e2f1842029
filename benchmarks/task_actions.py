"""Measures the operators' actions on backlogs of several shapes, in the state machine alone.

    python -m benchmarks.task_actions [TASKS …]

It prints the processor time for each task, and for the slowest command. Neither should grow with the backlog.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from coterie.state.codec import decode_result, encode
from coterie.state.commands import Command, Counted
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from coterie.state.tasks.commands import MAX_STEP, AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, Work

NOW = 1_800_000_000_000
# The first half of each backlog belongs to another name, and stays.
SHAPES: dict[str, Callable[[int], dict[str, object]]] = {
    "plain": lambda number: {},
    "one key": lambda number: {"order_key": "tenant"},
    "many keys": lambda number: {"order_key": str(number % 500)},
    "delayed": lambda number: {"due": NOW + 1_000_000 - number},
    "priorities": lambda number: {"priority": number % 201 - 100},
    "expiring": lambda number: {"expires": NOW + 1000},
}
CASES = [*((shape, "cancel") for shape in SHAPES), ("delayed", "hasten"), ("expiring", "expire"), ("plain", "retry"), ("plain", "delete")]


def apply(state: SharedState, command: Command) -> object:
    state.changes.clear()
    return decode_result(state.apply(state.revision + 1, *encode(command)))


def backlog(shape: str, size: int, failed: bool) -> SharedState:
    state = SharedState()
    apply(state, SetLimits())
    if failed:
        apply(state, Work("target", "n1", "p", 1, 10.0))
    for number in range(2 * size):
        name = "front" if number < size else "target"
        apply(state, Enqueue(str(number), name, b"", time=NOW)._replace(**SHAPES[shape](number)))  # type: ignore[arg-type]
        if failed and number >= size:
            apply(state, EndAttempt(str(number), state.revision, "rejected", time=NOW))
    return state


def measure(shape: str, action: str, size: int) -> str:
    state, steps = backlog(shape, size, action in ("retry", "delete")), []
    command = AdvanceTasks(NOW + 1000) if action == "expire" else ChangeTasks(action, name="target", time=NOW)
    more = True
    while more:
        start = time.process_time()
        result = apply(state, command)
        steps.append(time.process_time() - start)
        more = state.tasks.open_bytes > 0 if action == "expire" else result == Counted(MAX_STEP)
    return f"{1e6 * sum(steps) / size / (1 + (action == 'expire')):6.1f} µs {1000 * max(steps):5.0f} ms"


def main() -> None:
    sizes = [int(each) for each in sys.argv[1:]] or [10_000, 100_000]
    print(f"{'':20}", *(f"{size:>18,}" for size in sizes))
    for shape, action in CASES:
        print(f"{action + ', ' + shape:20}", *(measure(shape, action, size) for size in sizes), flush=True)


if __name__ == "__main__":
    main()

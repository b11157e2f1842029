"""The history checker finds each kind of violation."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.chaos.clients import History, left_open
from tests.chaos.histories import FOREVER, Operation, check_lists, read_operations
from tests.support.processes.checks import Record


def append(name: str, began: int, ended: int = FOREVER, outcome: str = "ok", seq: int = 0, target: str = "l") -> Operation:
    return Operation(name, name.split(".")[0], "append", target, None, began, ended, outcome, [seq, seq + 10] if outcome == "ok" else None)


def final_lists(*names: str) -> dict[str, list[Record]]:
    return {"l": [Record(seq + 10, "", name) for seq, name in enumerate(names, start=1)]}


def test_overlapping_operations_may_take_effect_in_either_order() -> None:
    operations = [append("a", 1, 5, seq=2), append("b", 2, 4, seq=1), append("c", 6, 7, seq=3)]
    assert check_lists(final_lists("b", "a", "c"), operations) == {"ok": 3}


def test_an_operation_that_began_after_another_ended_must_come_after_it() -> None:
    with pytest.raises(AssertionError, match=r"not linearizable: a is in 'l' at seq 2, after b, which began"):
        check_lists(final_lists("b", "a"), [append("a", 1, 2, seq=2), append("b", 3, 4, seq=1)])


def test_the_order_also_holds_across_operations_in_between() -> None:
    """a ended before c began; b overlaps both."""
    operations = [append("a", 1, 2, seq=3), append("b", 1, 9, seq=2), append("c", 3, 4, seq=1)]
    with pytest.raises(AssertionError, match="not linearizable: a is"):
        check_lists(final_lists("c", "b", "a"), operations)


def test_an_operation_with_an_unknown_outcome_may_take_effect_late_or_never_but_not_early() -> None:
    late, never, done = append("a", 1, outcome="unknown"), append("b", 1, outcome="unknown"), append("c", 5, 6, seq=1)
    assert check_lists(final_lists("c", "a"), [late, never, done]) == {"ok": 1, "unknown, there": 1, "unknown, not there": 1}
    early = append("a", 7, outcome="unknown")
    with pytest.raises(AssertionError, match="not linearizable: c is in 'l' at seq 2, after a"):
        check_lists(final_lists("a", "c"), [early, append("c", 5, 6, seq=2)])


@pytest.mark.parametrize(
    ("names", "operations", "finding"),
    [
        ((), [append("a", 1, 2, seq=1)], "acknowledged and lost"),
        (("a",), [append("a", 1, 2, "no")], "refused, but carried out"),
        (("a", "a"), [append("a", 1, 2, seq=1)], "is at seq 1 and at 2"),
        (("b", "a"), [append("a", 1, 9, seq=1), append("b", 1, 9, seq=2)], r"acknowledged with seq and index \[1, 11\] and is at"),
        (("x",), [append("a", 1, 2, seq=1)], "no client appended 'x'"),
        (("a",), [append("b", 1, target="l"), append("a", 1, 2, seq=1, target="other")], "was appended to 'other'"),
    ],
)
def test_each_violation_is_reported(names: tuple[str, ...], operations: list[Operation], finding: str) -> None:
    with pytest.raises(AssertionError, match=finding):
        check_lists(final_lists(*names), operations)


def test_a_history_is_read_back_and_a_killed_process_leaves_its_appends_open(tmp_path: Path) -> None:
    path = tmp_path / "n1.history"
    history = History(str(path))
    history.begin("n1.p0.1.0", "n1.p0.1", "append", "l", None)
    history.end("n1.p0.1.0", "ok", [1, 11])
    history.begin("n1.r0.1.0", "n1.r0.1", "append", "l", "id")
    history.begin("n1.r0.1.1", "n1.r0.1", "append", "m", "id")
    history.end("n1.r0.1.0", "ok", [2, 12])
    history.begin("n1.p0.1.1", "n1.p0.1", "append", "l", None)
    assert left_open(str(path)) == [("n1.r0.1.1", "m")]
    operations = read_operations([path])
    assert [(operation.name, operation.outcome) for operation in operations] == [
        ("n1.p0.1.0", "ok"),
        ("n1.r0.1.0", "ok"),
        ("n1.r0.1.1", "unknown"),
        ("n1.p0.1.1", "unknown"),
    ]
    assert all(operation.ended == FOREVER for operation in operations if operation.outcome == "unknown")
    assert len(path.read_text().splitlines()) == len([json.loads(line) for line in path.read_text().splitlines()]) == 6


def test_there_are_no_open_appends_without_a_history(tmp_path: Path) -> None:
    assert left_open(str(tmp_path / "none")) == []

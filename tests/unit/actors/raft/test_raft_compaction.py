"""The compaction plan: how much of the log is removed, and when."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.raft.compaction import MARK_BYTES, STEP, Compaction

HUGE = 1 << 50


def run(plan: Compaction) -> list[int]:
    """Carry out all steps, and return them."""
    steps = []
    while (index := plan.step()) is not None:
        steps.append(index)
        plan.compacted(index + 1)
    return steps


def test_compaction_starts_only_with_a_surplus_of_entries() -> None:
    plan = Compaction(100, HUGE, 1, 0)
    plan.appended(120, 120)
    assert not plan.wanted(120)
    plan.appended(130, 130)
    assert plan.wanted(130)
    assert plan.step() is None, "the state machine has not reported what is durable"
    plan.allowed(130, 130)
    assert run(plan) == [30]
    assert not plan.wanted(131)


def test_entries_that_are_not_durable_are_kept() -> None:
    plan = Compaction(10, HUGE, 1, 0)
    plan.appended(1000, 1000)
    plan.allowed(400, 1000)
    assert run(plan) == [400]


def test_large_compaction_is_split_into_steps() -> None:
    plan = Compaction(10, HUGE, 1, 0)
    plan.appended(10_010, 0)
    plan.allowed(10_010, 10_010)
    assert run(plan) == [STEP, 2 * STEP, 10_000]


def test_log_is_also_limited_in_bytes() -> None:
    plan = Compaction(10_000, 8 * MARK_BYTES, 1, 0)
    for index in range(1, 101):
        plan.appended(index, index * MARK_BYTES)
    assert plan.wanted(100)
    plan.allowed(100, 100)
    (until,) = run(plan)
    assert 90 <= until <= 92


def test_full_disk_removes_half_of_the_entries_each_time() -> None:
    plan = Compaction(1000, HUGE, 1, 0)
    plan.appended(400, 400)
    assert not plan.wanted(400)
    plan.squeezed = True
    for until in (200, 300, 350):
        assert plan.wanted(400)
        plan.allowed(400, 400)
        assert run(plan) == [until]
    plan.allowed(400, 400)
    plan.squeezed = False
    assert not plan.wanted(401)


def test_snapshot_resets_the_plan() -> None:
    plan = Compaction(100, HUGE, 1, 0)
    plan.appended(500, 500)
    plan.allowed(500, 500)
    plan.replaced(9001, 500)
    assert plan.step() is None
    assert not plan.wanted(9000)
    plan.appended(9200, 700)
    assert plan.wanted(9200)


@given(
    entries=st.integers(1, 50),
    size=st.integers(1, 20),
    steps=st.lists(st.tuples(st.integers(1, 40), st.integers(0, 3 * MARK_BYTES), st.integers(0, 30)), max_size=30),
)
def test_only_durable_and_applied_entries_are_removed(entries: int, size: int, steps: list[tuple[int, int, int]]) -> None:
    plan, last, total, first = Compaction(entries, size * MARK_BYTES, 1, 0), 0, 0, 1
    for more, bytes_, behind in steps:
        last, total = last + more, total + bytes_
        plan.appended(last, total)
        applied = max(0, last - behind)
        if plan.wanted(applied):
            plan.allowed(applied, applied)
            for index in run(plan):
                assert first <= index <= applied
                first = index + 1
    assert last - first + 1 >= 0


def test_old_entries_are_removed_even_without_new_ones() -> None:
    plan = Compaction(1000, HUGE, 1, 0, age=32.0)
    for second in range(60):
        plan.appended(10 * second, 0, 100.0 + second)
    assert plan.wanted(590)
    plan.allowed(590, 590)
    assert run(plan) == [270], "the log ended at 270 at 127 s, which is 32 s ago"
    plan.appended(590, 0, 200.0)
    assert plan.wanted(590)
    plan.allowed(580, 590)
    assert run(plan) == [580], "old entries that are not durable must stay"


def test_without_an_age_limit_time_has_no_effect() -> None:
    plan = Compaction(1000, HUGE, 1, 0)
    for second in range(40):
        plan.appended(10 * second, 0, 100.0 + 1000 * second)
    assert not plan.wanted(390)

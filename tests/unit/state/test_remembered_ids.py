"""Remembered ids last until their time, within a budget."""

from __future__ import annotations

from coterie.state.remembered_ids import MESSAGES, TASKS, Remembered, RememberedIds
from coterie.state.tables import Tables, text_key

A, B, C = (text_key(name) for name in "abc")


def test_an_id_is_free_at_its_time_even_before_a_trim():
    ids = RememberedIds(Tables(), MESSAGES)
    ids.remember(A, Remembered(100, b"call"))
    assert ids.get(A, 99) == Remembered(100, b"call")
    assert ids.get(A, 100) is None
    assert not ids.is_due(99)
    assert ids.is_due(100)
    ids.trim(100, most=10)
    assert len(ids) == 0


def test_a_second_use_outlasts_the_end_of_the_first():
    ids = RememberedIds(Tables(), MESSAGES)
    ids.remember(A, Remembered(100))
    ids.remember(A, Remembered(300))
    ids.trim(200, most=10)
    assert ids.get(A, 200) == Remembered(300)


def test_the_oldest_ids_leave_beyond_the_budget():
    forgotten = []
    ids = RememberedIds(Tables(), MESSAGES, forgotten.append)
    for key, until in ((B, 200), (A, 100), (C, 300)):
        ids.remember(key, Remembered(until))
    assert ids.is_due(0, budget=1)
    ids.trim(0, most=1, budget=1)
    assert forgotten == [Remembered(100)]
    ids.trim(0, most=10, budget=1)
    assert [key for key in (A, B, C) if ids.get(key, 0)] == [C]


def test_messages_and_tasks_share_no_ids():
    tables = Tables()
    RememberedIds(tables, MESSAGES).remember(A, Remembered(100))
    assert RememberedIds(tables, TASKS).get(A, 0) is None

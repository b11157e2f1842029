"""The polling helper `eventually`."""

from __future__ import annotations

import pytest

from tests.support.waiting import eventually


def test_first_true_value_is_returned() -> None:
    values = iter([None, [], ["ready"]])
    assert eventually(lambda: next(values)) == ["ready"]


def test_timeout_reports_the_expected_state_and_the_last_value() -> None:
    with pytest.raises(AssertionError, match=r"not within 0\.01 s: three records; last value: \[\]"):
        eventually(list, "three records", within=0.01)


def test_without_a_description_the_error_shows_the_condition() -> None:
    records: list[int] = []
    with pytest.raises(AssertionError, match=r"len\(records\) == 3"):
        eventually(lambda: len(records) == 3, within=0.0)


def test_a_condition_is_not_true_before_the_element_that_it_asks_for_exists() -> None:
    records: list[int] = []
    with pytest.raises(AssertionError, match="IndexError"):
        eventually(lambda: records[-1] == 1, within=0.0)
    looks = iter(range(3))
    assert eventually(lambda: records.append(next(looks)) or records[1] == 1)


def test_a_lookup_error_of_the_code_under_test_is_not_hidden() -> None:
    def broken() -> int:
        raise KeyError("topic")

    with pytest.raises(KeyError, match="topic"):
        eventually(lambda: broken() == 1)

"""The archive's campaign notices a restore that is no exact prefix."""

import pytest

from tests.chaos.archive.checks import ORIGINAL, RESTORED, Operation, check_prefix

HISTORY = [Operation(number, number + 0.5) for number in range(7)]
FIRST_FIVE = {0: RESTORED, 1: "", 2: ORIGINAL, 3: RESTORED, 4: ORIGINAL}


@pytest.mark.parametrize("under_way", [{}, {5: RESTORED}, {5: ORIGINAL}])
def test_an_operation_that_is_under_way_may_be_restored(under_way):
    assert check_prefix(HISTORY, FIRST_FIVE | under_way, 5.2)["half-done calls"] == 1 + len(under_way)


@pytest.mark.parametrize(
    ("found", "moment", "fault"),
    [
        (FIRST_FIVE, 5.7, "is lost"),
        (FIRST_FIVE, 3.7, "is from the future"),
        (FIRST_FIVE | {6: ""}, 6.2, "but lacks"),
        (FIRST_FIVE | {2: RESTORED}, 4.7, "has repeated its work"),
        (FIRST_FIVE | {4: RESTORED}, 4.7, "has repeated its work"),
        (FIRST_FIVE | {0: ORIGINAL}, 4.7, "has a result from the future"),
    ],
)
def test_any_other_difference_is_a_violation(found, moment, fault):
    with pytest.raises(AssertionError, match=fault):
        check_prefix(HISTORY, found, moment)

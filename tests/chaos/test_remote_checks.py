"""The checks of the campaign with clients find the violations that they are for."""

from collections import defaultdict

import pytest

from tests.chaos import remote_checks as checks

PUTS = [["c2", 5, 10.0], ["c2", 6, 11.0]]
GRANTS = [["c1", "lock a", 1, 10.0], ["c2", "lock a", 2, 12.0]]


@pytest.mark.parametrize(
    ("check", "common", "kind", "good", "bad", "text"),
    [
        (checks.check_holders, {"granted": GRANTS}, "checked", [["lock a", 1, 11.9]], [["lock a", 1, 12.1]], "two holders"),
        (checks.check_views, {"put": PUTS}, "view", [[13.0, 2.5, 5]], [[13.0, 0.0, 5]], "lacked revision 6"),
        (checks.check_views, {}, "view", [[1.0, 0.0, 5], [2.0, 0.0, 5]], [[1.0, 0.0, 5], [2.0, 0.0, 4]], "went back"),
        (checks.check_watches, {"put": PUTS}, "watched", [[4, True], [6, True]], [[4, True], [6, False]], "skipped"),
        (checks.check_watches, {}, "watched", [[5, False], [6, False]], [[5, False], [5, False]], "yielded 5 after 5"),
        (checks.check_records, {}, "process", [[1], [2]], [[1], [3]], "record 3 after 1"),
        (checks.check_records, {"published": [["c2", 2]]}, "cluster", [[2], [2]], [[1], [3]], "missed"),
        (
            lambda history: checks.check_tasks(history, {"a": 4}),
            {"granted": [["c1", "task a", 1, 0.0]]},
            "enqueued",
            [["a", 2]],
            [["a", 2], ["b", 3]],
            "b is lost",
        ),
    ],
)
def test_a_check_accepts_a_good_history_and_refuses_a_bad_one(check, common, kind, good, bad, text):
    check(defaultdict(list, common | {kind: [["c1", *row] for row in good]}))
    with pytest.raises(AssertionError, match=text):
        check(defaultdict(list, common | {kind: [["c1", *row] for row in bad]}))

"""The checks of the campaign with the four programs find the violations that they are for."""

import pytest

from examples.shop.app import Shelf
from tests.chaos.examples.books import Account
from tests.chaos.examples.checks import check_books, check_chat, check_fleet, check_saga, check_shop, check_steps
from tests.chaos.examples.flaky import Run

ORDER = {"customer": "ada", "articles": {"book": 2}}
EXCHANGE = {"id": "1", "question": "Why?", "answer": "Process 7 has read “Why?”. It depends."}
UNFINISHED = EXCHANGE | {"answer": "Process 7 has read “Why?”. It"}
SHIPPED = Account(5, is_shipped=True)
STATUSES = {"1": "shipped", "2": "refunded"}
FAILED = Run("charge", "1", "a", 1, "failed", 2, "key")
AT_KILL = Run("charge", "1", "a", 98, "returned", 99, "key")
LAST = Run("charge", "1", "b", 110, "returned", 111, "key")
RIGHT = {
    check_steps: {"wanted": {("charge", "1")}, "runs": [FAILED, AT_KILL, LAST], "kills": {"a": 100}},
    check_shop: {"delivered": {"book": 5}, "receipts": [ORDER], "shelves": {"book": Shelf(3, {}, 2)}, "orders": [ORDER]},
    check_chat: {"asked": {"a": ["Why?"]}, "seen": {"a": [EXCHANGE]}, "histories": {"a": [EXCHANGE]}},
    check_fleet: {"silent": {"1"}, "late": {"2"}, "alarms": [{"device": "1"}, {"device": "2"}]},
    check_books: {"placed": {"1": 5, "2": 7}, "statuses": STATUSES, "accounts": {"1": SHIPPED, "2": Account(7, 7)}},
    check_saga: {
        "allowed": {"1": {"shipped"}, "2": {"refunded"}},
        "statuses": STATUSES,
        "outcomes": [{"1": "shipped"}, {"2": "refunded"}],
    },
}
WRONG = {
    "the steps lack": (check_steps, {"runs": []}),
    "has no result": (check_steps, {"runs": [FAILED]}),
    "has changed": (check_steps, {"runs": [FAILED, LAST._replace(idempotency_key="other")]}),
    "two steps share": (check_steps, {"wanted": {("charge", "1"), ("charge", "2")}, "runs": [FAILED, LAST, LAST._replace(subject="2")]}),
    "has never failed": (check_steps, {"runs": [LAST]}),
    "differ from the customers' receipts": (check_shop, {"orders": [ORDER, ORDER]}),
    "the shelf of book": (check_shop, {"shelves": {"book": Shelf(1, {}, 4)}}),
    "oversold": (check_shop, {"delivered": {"book": 1}, "shelves": {"book": Shelf(-1, {}, 2)}}),
    "the questions of a": (check_chat, {"histories": {"a": [EXCHANGE, EXCHANGE]}}),
    "a reader of a has": (check_chat, {"seen": {"a": [EXCHANGE, EXCHANGE]}}),
    "broken answer": (check_chat, {"histories": {"a": [UNFINISHED]}}),
    "a reader of a": (check_chat, {"seen": {"a": [UNFINISHED]}}),
    "have no alarm": (check_fleet, {"alarms": []}),
    "punctual devices": (check_fleet, {"late": set()}),
    "repeated alarms": (check_fleet, {"alarms": [{"device": "1"}] * 2}),
    "the outcomes lack": (check_saga, {"outcomes": [{"1": "shipped"}]}),
    "the order 2 has ended": (check_saga, {"allowed": {"1": {"shipped"}, "2": {"shipped"}}}),
    "refunded=14": (check_books, {"accounts": {"1": SHIPPED, "2": Account(7, 14)}}),
    "refunded=0, is_shipped=False": (check_books, {"accounts": {"1": SHIPPED, "2": Account(7)}}),
    "refunded=7, is_shipped=True": (check_books, {"accounts": {"1": SHIPPED, "2": Account(7, 7, True)}}),
    "the order 1 is shipped": (check_books, {"accounts": {"1": Account(5, 5, True), "2": Account()}}),
}


@pytest.mark.parametrize("text", WRONG)
def test_a_violation_is_found(text: str) -> None:
    check, changes = WRONG[text]
    check(**RIGHT[check])
    with pytest.raises(AssertionError, match=text):
        check(**RIGHT[check] | changes)


@pytest.mark.parametrize(
    ("first", "between"),
    [
        pytest.param(AT_KILL._replace(host="b"), [], id="its host has survived"),
        pytest.param(AT_KILL._replace(host="b", ending="none"), [], id="a deploy has cut it off"),
        pytest.param(AT_KILL._replace(began=10, ended=11), [], id="it had long returned"),
        pytest.param(AT_KILL, [Run("refund", "1", "a", 99.5)], id="the next step had begun"),
    ],
)
def test_a_step_that_was_not_running_at_a_kill_must_not_run_again(first: Run, between: list[Run]) -> None:
    runs = [FAILED, first, *between, LAST]
    with pytest.raises(AssertionError, match="has run again without a cause"):
        check_steps({(run.function, run.subject) for run in runs}, runs, {"a": 100})

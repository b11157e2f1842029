"""The checks of the campaign with the four programs find the violations that they are for."""

import pytest

from examples.saga.app import Balance, Progress
from examples.shop.app import Shelf
from tests.chaos.examples.checks import check_chat, check_fleet, check_saga, check_shop

ORDER = {"customer": "ada", "articles": {"book": 2}}
EXCHANGE = {"number": 1, "question": "Why?", "answer": "Process 7 has read “Why?”. It depends."}
UNFINISHED = EXCHANGE | {"answer": "Process 7 has read “Why?”. It"}
SHIPPED = Progress("shipped", 5), Balance(5)
RIGHT = {
    check_shop: {"delivered": {"book": 5}, "receipts": [ORDER], "shelves": {"book": Shelf(3, {}, 2)}, "orders": [ORDER]},
    check_chat: {"asked": {"a": ["Why?"]}, "seen": [("a", EXCHANGE)], "histories": {"a": [EXCHANGE]}, "records": [{"a": EXCHANGE}]},
    check_fleet: {"silent": {"1"}, "late": {"2"}, "alarms": [{"device": "1"}, {"device": "2"}]},
    check_saga: {
        "placed": {"1": 5, "2": 7},
        "dispatched": {"1"},
        "states": {"1": SHIPPED, "2": (Progress("refunded", 7), Balance(7, 7))},
        "outcomes": [{"1": "shipped"}, {"2": "refunded"}],
    },
}
WRONG = {
    "differ from the customers' receipts": (check_shop, {"orders": [ORDER, ORDER]}),
    "the shelf of book": (check_shop, {"shelves": {"book": Shelf(1, {}, 4)}}),
    "oversold": (check_shop, {"delivered": {"book": 1}, "shelves": {"book": Shelf(-1, {}, 2)}}),
    "the questions of a": (check_chat, {"records": [{"a": EXCHANGE}, {"a": EXCHANGE | {"number": 2}}]}),
    "differs from its records": (check_chat, {"histories": {"a": []}}),
    "broken answer": (check_chat, {"histories": {"a": [UNFINISHED]}, "records": [{"a": UNFINISHED}]}),
    "a reader of a": (check_chat, {"seen": [("a", UNFINISHED)]}),
    "have no alarm": (check_fleet, {"alarms": []}),
    "punctual devices": (check_fleet, {"late": set()}),
    "repeated alarms": (check_fleet, {"alarms": [{"device": "1"}] * 2}),
    "the outcomes lack": (check_saga, {"dispatched": {"1", "2"}}),
    "the order 2": (check_saga, {"states": {"1": SHIPPED, "2": (Progress("refunded", 7), Balance(7, 14))}}),
}


@pytest.mark.parametrize("text", WRONG)
def test_a_violation_is_found(text: str) -> None:
    check, changes = WRONG[text]
    check(**RIGHT[check])
    with pytest.raises(AssertionError, match=text):
        check(**RIGHT[check] | changes)

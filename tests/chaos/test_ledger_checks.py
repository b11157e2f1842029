"""The checks of the campaign with keys find the violations that they are for."""

from dataclasses import replace

import pytest

from tests.chaos.ledger.accounts import Book, Entry, Order
from tests.chaos.ledger.checks import check, check_rows, check_till, lagging_followers

ORDERS = [Order("d", "a", "deposit", 100), Order("h", "a", "hold", 3.0), Order("c", "a", "close", "b")]
DEPOSIT = Entry("a", "deposit", "d", 100, Book(1, 100), token=1, time=0.0)
HOLD = Entry("a", "hold", "h", 0, Book(2, 60, {"h": 40}), token=2, time=1.0)
EXPIRE = Entry("a", "expire", "h", 0, Book(3, 100), token=3, time=4.0, ended=["h"])
CLOSE = Entry("a", "close", "c", -100, Book(4), token=4, time=5.0)
CREDIT = Entry("b", "credit", "c", 100, Book(1, 100), token=5, time=6.0)
RIGHT = {"orders": ORDERS, "replies": {"h": HOLD}, "entries": [DEPOSIT, HOLD, EXPIRE, CLOSE, CREDIT], "books": {"b": Book(1, 100)}}
WRONG = {
    "the accounts hold 99": {"books": {"b": Book(1, 99)}},
    "its state is": {"books": {"a": Book(4), "b": Book(1, 100)}},
    "didn't end once": {"entries": [DEPOSIT, HOLD, EXPIRE, CLOSE, CREDIT, EXPIRE]},
    "expired after 1.000 s": {"entries": [DEPOSIT, HOLD, replace(EXPIRE, time=2.0), CLOSE, CREDIT]},
    "didn't take effect once": {"entries": [DEPOSIT, HOLD, EXPIRE, CLOSE, CREDIT, CREDIT]},
    "a replaced instance": {"entries": [DEPOSIT, HOLD, replace(EXPIRE, token=1), CLOSE, CREDIT]},
    "the reply": {"replies": {"h": replace(HOLD, book=Book(2, 50, {"h": 50}))}},
}


def test_a_right_history_passes():
    check(**RIGHT)
    check_till([["n1.1", 1, 0.0], ["n2.1", 1, 0.0], ["n1.1", 2, 0.0]])


@pytest.mark.parametrize("text", WRONG)
def test_each_violation_is_found(text):
    with pytest.raises(AssertionError, match=text):
        check(**RIGHT | WRONG[text])


def test_a_message_that_the_named_actor_counts_twice_is_found():
    with pytest.raises(AssertionError, match="counted as 3"):
        check_till([["n1.1", 1, 0.0], ["n1.1", 3, 0.0]])


DEPOSITS = [Entry("a", "deposit", f"o{number}", 5, Book(number, 5 * number), 1, 0.0) for number in (1, 2)]
FIRST = [1, "o1", "deposit", 5]
SECOND = [2, "o2", "deposit", 5]


@pytest.mark.parametrize("rows", [[FIRST], [FIRST, FIRST]])
def test_rows_must_be_the_entries_of_their_balance(rows):
    check_rows(DEPOSITS, {"a": Book(2, 10)}, {"a": [FIRST, SECOND]})
    with pytest.raises(AssertionError, match="the rows of a"):
        check_rows(DEPOSITS, {"a": Book(2, 10)}, {"a": rows})


@pytest.mark.parametrize("wrong", [[SECOND], [FIRST, FIRST, SECOND], [FIRST, None, FIRST, SECOND]])
def test_a_follower_must_get_each_row_once(wrong):
    def lagging(*rows):
        return lagging_followers(DEPOSITS, [["n1.2", "a", "cursor", row] for row in rows], [("n1", "a")])

    assert (lagging(FIRST), lagging(FIRST, SECOND)) == ([("n1", "a")], [])
    with pytest.raises(AssertionError, match="the follower of a"):
        lagging(*wrong)

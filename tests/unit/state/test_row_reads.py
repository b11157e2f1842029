"""A node answers a call's read of rows only under that call's own grant."""

import pytest

from coterie.state.durable.row_queries import RowQuery, RowRange, answer
from tests.support.cores.keys import Replica


@pytest.fixture
def carts():
    carts = Replica()
    carts.join("first")
    carts.send("a")
    return carts


def is_refused(carts, key, token):
    return bool(answer(carts.state.actors, RowQuery("cart", key, RowRange("items"), token)).refusal)


def test_a_node_that_lacks_the_readers_grant_refuses_the_read(carts):
    known = carts.keys.grants["a"].token
    assert not is_refused(carts, "a", known)
    assert is_refused(carts, "a", known + 1)
    assert is_refused(carts, "never granted", known)


def test_a_call_reads_no_rows_after_its_key_has_moved(carts):
    stale = carts.keys.grants["a"].token
    carts.leave("first")
    carts.join("second")
    assert carts.holder("a") == "second"
    assert is_refused(carts, "a", stale)
    assert not is_refused(carts, "a", carts.keys.grants["a"].token)


@pytest.mark.parametrize("key", ["a", "never granted"])
def test_a_reader_outside_a_call_needs_no_grant(carts, key):
    assert not is_refused(carts, key, 0)

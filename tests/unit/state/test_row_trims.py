"""An operator deletes a range of a key's rows, in steps that no call sees half done."""

import pytest

from coterie.state.commands import Refused, Stepped
from coterie.state.durable import row_queries
from coterie.state.durable.repairs import TrimRows
from coterie.state.durable.row_imports import TRIM_PAUSE
from coterie.state.durable.row_queries import RowQuery, RowRange
from coterie.state.durable.row_values import MAX_ROW_ID, RowChanges
from coterie.state.durable.user_rows import SWEEP_BYTES, TEXT, number_id, read_id
from tests.support.cores.keys import START, Replica

TRIM = TrimRows("cart", "ada", "entries")


def with_rows(ids=range(1, 6), data=b"1"):
    replica = Replica()
    replica.join("w")
    replica.send("ada")
    is_text = isinstance(ids, str)
    rows = {TEXT + each.encode() if is_text else number_id(each): data for each in ids}
    replica.handle("ada", state=b"1", rows=(RowChanges("entries", is_text, rows, 0 if is_text else max(ids)),))
    return replica


def left_in(replica):
    return [read_id(row) for row, _ in row_queries.answer(replica.state.actors, RowQuery("cart", "ada", RowRange("entries"))).rows]


@pytest.mark.parametrize(
    ("ids", "after", "before", "left"),
    [
        (range(1, 6), None, None, []),
        (range(1, 6), 2, None, [1, 2]),
        (range(1, 6), None, 4, [4, 5]),
        (range(1, 6), 1, 5, [1, 5]),
        (range(1, 6), 4, 2, [1, 2, 3, 4, 5]),
        ("abcde", "a", "d", list("ade")),
        ("abcde", None, "c" * MAX_ROW_ID, list("de")),
    ],
)
def test_a_trim_deletes_the_rows_between_its_bounds(ids, after, before, left):
    replica = with_rows(ids)
    version = replica.head("ada").version
    assert replica.do(TRIM._replace(after=after, before=before)) == Stepped({"deleted": 5 - len(left)})
    assert (left_in(replica), replica.keys.rows.counters.row_count) == (left, len(left))
    assert (replica.head("ada").version != version, replica.state_of("ada")) == (len(left) < 5, b"1")


@pytest.mark.parametrize(("data", "count"), [(b"1", 4), (b"1" * SWEEP_BYTES, 2)], ids=["small", "large"])
def test_a_step_is_limited_by_the_number_and_the_size_of_its_rows(data, count):
    assert with_rows(data=data).do(TRIM._replace(most=4)) == Stepped({"deleted": count}, count)


@pytest.mark.parametrize(
    ("ids", "bound"), [(range(1, 6), "a"), ("abc", 1), ("abc", "a" * (MAX_ROW_ID - 1) + "ä")], ids=["text", "number", "long"]
)
def test_a_bound_that_cannot_be_an_id_is_refused(ids, bound):
    replica = with_rows(ids)
    assert isinstance(replica.do(TRIM._replace(before=bound)), Refused)
    assert left_in(replica) == list(ids)


def test_a_trim_of_unknown_rows_deletes_nothing():
    replica = with_rows()
    assert [replica.do(TRIM._replace(key="bob")), replica.do(TRIM._replace(rows="other"))] == [Stepped({"deleted": 0})] * 2
    assert isinstance(replica.do(TRIM._replace(actor="shop")), Refused)


def test_a_running_call_stores_nothing_and_begins_again_after_the_last_step():
    replica = with_rows()
    replica.send("ada")
    interrupted = replica.step("ada", state=b"2")
    replica.do(TRIM._replace(after=5))
    assert (replica.keys.grants["ada"].number, replica.keys.record.ordered) == (interrupted.grant, 0)
    for _ in range(2):
        replica.do(TRIM._replace(most=2))
        assert (replica.holder("ada"), replica.head("ada").retry_at) == (None, START + TRIM_PAUSE)
    assert replica.keys.record.ordered
    replica.do(TRIM._replace(most=2))
    replica.work("w", interrupted)
    assert (replica.holder("ada"), replica.state_of("ada")) == ("w", b"1")


def test_a_stuck_key_keeps_its_pause():
    replica = with_rows()
    replica.send("ada")
    replica.handle("ada", handled=0, ending="retry", error="boom", pause=70)
    replica.do(TRIM)
    assert (left_in(replica), replica.head("ada").error, replica.head("ada").retry_at) == ([], "boom", START + 70)

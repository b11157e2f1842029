"""Keys with an ask alternate with those that have only ticks and tells."""

import pytest

from coterie.proto.formats import FORMAT_11, FORMAT_12, FORMAT_13, NEWEST_FORMAT
from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER
from coterie.state.durable.commands import BEGIN_FORMAT, SendMail
from coterie.state.durable.grants import MAX_PASSED
from coterie.state.durable.key_tables import HEADS
from coterie.state.durable.messages import Ask, Mail
from coterie.state.tables import text_key, unpack
from tests.support.cores.keys import Replica, timer

AT_LIMIT = {"only_awaited": True, "waiting_methods": ("buy()",)}


@pytest.fixture(params=["overlay", "restart", "snapshot"])
def old(request):
    carts = Replica(request.param, FORMAT_11)
    carts.join("w", slots=0)
    return carts


@pytest.fixture
def carts(old):
    old.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    return old


def mail(key, asks, label="count()"):
    return Mail(b"ask" if asks else b"tell", {KEY_HEADER: key, CLASS_HEADER: label}, asks=asks)


def ask(carts, keys, label="count()"):
    carts.do(SendMail("cart", [mail(key, True, label) for key in keys]))


def tell(carts, keys, label="count()"):
    carts.do(SendMail("cart", [mail(key, False, label) for key in keys]))


def work_off(carts, **terms):
    """Handle one message for each grant of a single slot. Returns the keys in that order."""
    carts.work("w", slots=1, **terms)
    order = ""
    while key := next(iter(carts.held("w")), ""):
        order += key
        carts.work("w", carts.step(key), **terms)
    return order


def test_asks_alternate_with_ticks_and_tells(carts):
    carts.work("w", slots=1)
    for after, key in enumerate("abc", 1):
        carts.store(key, b"1", timer("bill", after=after))
    carts.work("w", slots=0)
    carts.fire(3)
    tell(carts, "de")
    ask(carts, "XYZ")
    assert work_off(carts) == "XaYbZcde"


def test_an_ask_takes_its_key_to_the_other_line_but_passes_none_of_its_messages(carts):
    tell(carts, "abcde")
    ask(carts, "XeYe")
    assert (carts.waiting("e"), carts.head("e").asks) == ([b"tell", b"ask", b"ask"], 2)
    tell(carts, "e")
    assert work_off(carts) == "XaebYcedee"


def test_a_key_that_an_actor_asks_passes_ticks_and_tells(carts):
    carts.work("w", slots=1)
    tell(carts, "abcd")
    question = Ask(text_key("a"), "", carts.held("w")["a"].messages[0].seq, b"", "cart", mail("X", True))
    carts.work("w", carts.step("a", handled=0, ending="", asks=(question,)), slots=3)
    assert list(carts.held("w")) == ["a", "X", "b"]


def test_asks_alternate_with_keys_that_were_parked(carts):
    carts.work("w", slots=1)
    for key in "abc":
        tell(carts, key)
        carts.handle(key, handled=0, ending="park")
    carts.work("w", slots=0)
    tell(carts, "d")
    ask(carts, "WXYZ")
    assert work_off(carts) == "WaXbYcZd"


def test_an_ask_leaves_a_parked_key_parked(carts):
    carts.work("w", slots=1)
    tell(carts, "a")
    carts.handle("a", handled=0, ending="park")
    ask(carts, "a")
    assert not carts.held("w")


def test_an_outside_ask_obeys_the_limit_on_waiting_calls(carts):
    ask(carts, "VW", "buy()")
    ask(carts, "XY")
    tell(carts, "a", "buy()")
    tell(carts, "b")
    assert work_off(carts, only_awaited=True) == ""
    assert sorted(work_off(carts, **AT_LIMIT)) == ["X", "Y", "b"]
    assert [carts.keys.rows.asks_in_line(label) for label in ("buy()", "count()")] == [2, 0]
    assert work_off(carts) in ("VaW", "aVW")


def test_an_ask_does_not_wait_until_avoided_keys_are_set_aside(carts):
    for batch in range(3):
        tell(carts, [f"{batch} {number}" for number in range(MAX_PASSED)], "buy()")
    ask(carts, "XY")
    carts.work("w", slots=2, **AT_LIMIT)
    assert list(carts.held("w")) == ["X", "Y"]


def test_a_worker_that_takes_only_one_kind_uses_up_none_of_its_turns(carts):
    tell(carts, "abcd", "buy()")
    ask(carts, "WX", "buy()")
    carts.join("limited", slots=0)
    carts.work("limited", slots=8, **AT_LIMIT)
    for slots in range(1, 5):
        carts.work("w", slots=slots)
        ask(carts, [str(slots)])
        assert carts.holder(str(slots)) == "limited"
    assert "".join(carts.held("w")) in ("WaXb", "aWbX")


def test_a_hot_key_counts_once_among_the_asks_in_line(carts):
    tell(carts, "abc")
    ask(carts, "XXXXYa")
    assert (carts.keys.rows.asks_in_line("count()"), carts.head("X").asks) == (3, 4)


def test_keys_that_wait_from_format_11_keep_their_order(old):
    tell(old, "ab")
    ask(old, "cd")
    assert len(unpack(HEADS.encode(old.head("c")))) == 16
    assert len(unpack(old.keys.row())[0]) == 8
    old.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    ask(old, "Xd")
    assert work_off(old) == "Xadbcd"
    assert old.rows == 0


@pytest.mark.parametrize(("form", "tried"), [(FORMAT_12, 1), (FORMAT_13, 3)])
def test_retries_rotate_through_the_free_workers_from_format_13_on(old, form, tried):
    carts = old
    carts.do(BEGIN_FORMAT[form]())
    for worker in "xyz":
        carts.join(worker)
    tell(carts, "a")
    holders = []
    for failures in range(1, 7):
        holders.append(carts.holder("a"))
        carts.handle("a", handled=0, ending="retry", failures=failures, pause=10)
        carts.fire(10)
    assert len(set(holders)) == tried
    assert holders[:3] == holders[3:]

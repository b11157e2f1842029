"""Each filter of a history selects the records that its name says."""

import pytest

from coterie.state.durable.history_queries import HistoryQuery, answer
from coterie.state.durable.history_tables import PastAttempt, PastStep, Record, Sender
from coterie.state.durable.journal_values import KEPT_TEXT, Cut, cut
from coterie.state.tables import pack
from tests.support.cores.keys import START, Replica


def step(outcome="succeeded", kind="step", name="pay", **fields):
    return {"steps": (PastStep(kind, "id", name, "", "", 0.0, outcome, **fields),)}


def attempts(*seconds, ending="succeeded", **fields):
    return {"attempts": tuple(PastAttempt(1, ending, seconds=each, **fields) for each in seconds)}


ARGUMENTS = {"arguments": cut(pack({"cents": b"500", "note": rb'"a \"gift\" for M\u00fcller"'}))}
# Each filter has the fields of records that it selects, and of records that it leaves out.
FILTERS = [
    ({"message_id": "7"}, [{"message_id": "7"}], [{}]),
    ({"method": "buy"}, [{}], [{"label": "pay()"}]),
    ({"method": "on_receive"}, [{"label": "Order"}, {"label": ""}], [{}, {"label": "", "kind": "operator"}]),
    ({"outcome": "failed"}, [{"outcome": "failed"}], [{}]),
    ({"call": "7"}, [{"call": "7"}], [{}]),
    ({"sent_by": "7"}, [{"sender": Sender("actor", step="7")}], [{}, {"sender": Sender("actor")}]),
    ({"min_seconds": 2}, [attempts(1, None, 1)], [{}, attempts(1.5, None)]),
    (
        {"only_errors": True},
        [
            {"error": "boom"},
            attempts(1, ending="lost"),
            step("failed"),
            step(error="boom"),
            step("timed out", "ask"),
            step("dropped", "wait_for"),
        ],
        [{}, attempts(1, ending="stopped"), step(), step("timed out", "wait_for"), step("stopped", "sleep")],
    ),
    (
        {"only_changes": True},
        [{"state": cut(b"1")}, {"rows": 1}, {"rows": None}, {"deletes": True}, {"has_values": False}],
        [{}, {"has_values": False, "outcome": "failed"}],
    ),
    (
        {"contains": "Müller"},
        [ARGUMENTS, {"reply": cut('"Müller"'.encode())}, {"error": "Müller"}, step(name="Müller"), {"timers": (("Müller", True),)}],
        [{}, {"arguments": cut(pack({"cents": b"500"}))}],
    ),
    ({"contains": 'ü"'}, [{"state": cut(r'"ü\""'.encode())}, step(result=cut(rb'"\u00fc\""')), attempts(1, error='ü"')], [{}]),
    ({"contains": "cents=500"}, [ARGUMENTS], [ARGUMENTS | {"label": "Order"}]),
    ({"contains": 'note="a "gift"'}, [ARGUMENTS], [{}]),
    ({"contains": r'note="a \"gift'}, [ARGUMENTS], [{}]),
]


def page_of(records, **filters):
    carts = Replica()
    carts.join("w", history=1000)
    plain = {"at": START, "key": "ada", "kind": "tell", "outcome": "succeeded", "label": "buy()", "rows": 0}
    for number, fields in enumerate(records):
        carts.state.actors.histories["cart"].add(Record(number=number, **plain | fields))
    return answer(carts.state.actors, HistoryQuery("cart", **filters), START / 1000)


@pytest.mark.parametrize(("filters", "selected", "others"), FILTERS, ids=[str(each[0]) for each in FILTERS])
def test_a_filter_selects_only_its_records(filters, selected, others):
    assert [each.number for each in page_of(selected + others, **filters).records] == list(reversed(range(len(selected))))


def test_a_search_counts_the_values_of_which_it_has_seen_only_the_beginning():
    records = [{"reply": Cut(b"1", 2), "state": cut(b"1"), "error": "e" * KEPT_TEXT}, {"error": "e" * (KEPT_TEXT - 1)}]
    assert (page_of(records, contains="x").cut_values, page_of(records).cut_values) == (2, 0)


def test_a_full_page_says_where_the_next_one_begins():
    assert [page_of([{}] * 3, most=most).next for most in (2, 3)] == [(START, 1), None]

"""Operators count all stuck keys by their error's class and step."""

import pytest

from coterie.state.durable import error_queries
from coterie.state.durable.asks import Party
from coterie.state.tables import pack
from tests.support.cores.reads import ReadCalls


def counted(calls, after=""):
    page = error_queries.answer(calls.actors, pack(("cart", after)))
    return [(group.cause, group.count, len(group.heads)) for group in page.groups], page.next


def stuck(errors):
    calls = ReadCalls()
    for key, error in errors.items():
        calls.send(Party("cart", key))
        calls.fail(Party("cart", key), error=error)
    return calls


def test_ids_in_the_texts_split_no_group_and_the_largest_is_first():
    errors = {"a": "KeyError: 'zip'", "b": "its process has ended"} | {f"k{n}": f"ConnectionError: order {n}" for n in range(40)}
    assert counted(stuck(errors)) == ([("ConnectionError", 40, 10), ("KeyError", 1, 1), ("its process has ended", 1, 1)], "")


@pytest.mark.parametrize("limit", ["PAGE_KEYS", "PAGE_GROUPS"])
def test_pages_count_each_key_once(monkeypatch, limit):
    monkeypatch.setattr(error_queries, limit, 2)
    calls = stuck({"a": "A: 1", "b": "B: 2", "c": "B: 3"})
    assert counted(calls) == ([("A", 1, 1), ("B", 1, 1)], "b")
    assert counted(calls, "b") == ([("B", 1, 1)], "")


def test_a_named_actor_is_refused():
    assert "has no keys" in error_queries.answer(ReadCalls().actors, pack(("till", ""))).refusal

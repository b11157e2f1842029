"""The rules for the open letters of topic functions."""

import pytest

from coterie.proto.dead_letter import FIRST_SEQ, FOR_HANDLER, REQUEUED
from coterie.proto.packing import pack
from coterie.state.durable import function_letters, letter_queries
from coterie.state.durable.commands import DismissLetters
from coterie.state.durable.letters import Fate, earlier_id
from coterie.state.durable.repairs import ChangeLetters, RequeueLetter, SkipMessage
from tests.support.cores.journals import ADA, Calls, function_letter
from tests.support.cores.keys import Replica

ALL = 1 << 62


@pytest.fixture(params=["restart", "snapshot"])
def node(request):
    return Replica(request.param)


def read(node, op, *arguments):
    return letter_queries.answer(node.state.actors, op, pack(arguments))


def listed(node, name="book"):
    return [each.number for each in read(node, "open_letters", name, "", "", 0, 100).letters]


def fate(node, letter):
    return read(node, "letter_fates", earlier_id(letter.number, letter.headers))[0]


def requeue(node, letter):
    return node.do(RequeueLetter(letter.number, letter.data, letter.headers)).counts


def published(node):
    return [(each.output.target, each.output.data, each.output.headers) for each in node.state.actors.outbox]


def warnings(node):
    return [str(each) for each in node.state.actors.function_letters.warnings()]


def test_a_letter_is_open_until_its_only_requeue(node):
    letter = function_letter(7)
    for _ in range(2):
        node.do(letter)
    assert (listed(node), fate(node, letter)) == ([7], Fate.OPEN)
    assert "'book' has dead letters (1)" in warnings(node)[0]

    assert [requeue(node, letter) for _ in range(2)] == [{"requeued": 1}, {"repeated": 1}]
    node.do(letter)
    assert published(node) == [("orders", letter.data, {FOR_HANDLER: "book", REQUEUED: "7", FIRST_SEQ: "7"})]
    assert (listed(node), fate(node, letter), warnings(node)) == ([], Fate.REQUEUED, [])


def test_a_requeued_record_names_its_first_seq_so_that_it_may_repeat_its_ids(node):
    again = function_letter(2, seq=9)
    node.do(function_letter(1, seq=5))
    node.do(again._replace(headers=again.headers | {FIRST_SEQ: "3"}))
    node.do(ChangeLetters("book", "requeue", ALL))
    assert [headers.get(FIRST_SEQ) for _, _, headers in published(node)] == ["5", "3"]


def test_a_letter_that_was_requeued_first_is_never_opened(node):
    letter = function_letter(7)
    assert requeue(node, letter) == {"requeued": 1}
    node.do(letter)
    assert (fate(node, letter), warnings(node)) == (Fate.REQUEUED, [])


def test_a_late_hosts_copy_opens_no_second_letter(node):
    node.do(function_letter(1, seq=5))
    node.do(function_letter(2, seq=5))
    node.do(function_letter(3, seq=5, name="audit"))
    assert node.do(ChangeLetters("book", "dismiss", ALL)).counts == {"dismissed": 1}
    node.do(function_letter(4, seq=5))
    assert (listed(node), listed(node, "audit"), published(node)) == ([], [3], [])


def test_a_class_shares_its_list_with_the_function_that_it_has_replaced(node):
    node.do(function_letter(1, name="cart"))
    Calls(node).send(ADA)
    node.do(SkipMessage(*ADA))
    node.do(function_letter(3, name="cart"))
    assert listed(node, "cart") == [1, 0, 3]
    step = node.do(ChangeLetters("cart", "dismiss", ALL, most=2))
    assert (step.counts, step.next, listed(node, "cart")) == ({"dismissed": 2}, 2, [3])


def test_each_dead_letter_topic_has_its_own_numbers(node):
    for letter in (function_letter(1), function_letter(2), function_letter(1, seq=9, kept_on="failures")):
        node.do(letter)
    assert listed(node) == [1, 2, 1]
    assert [each.id for each in read(node, "latest_letters", 9, 9, "letters").letters] == [2, 1]
    assert [each.id for each in read(node, "latest_letters", 9, 9, "failures").letters] == [3]


def test_letters_beyond_the_limit_are_counted_until_they_are_dismissed(node, monkeypatch):
    monkeypatch.setattr(function_letters, "MAX_OPEN", 1)
    for number in (1, 2, 2, 3):
        node.do(function_letter(number))
    assert listed(node) == [1]
    assert "only the topic has 2 of them" in warnings(node)[0]
    node.do(ChangeLetters("book", "dismiss", ALL))
    node.do(DismissLetters("book"))
    assert warnings(node) == []

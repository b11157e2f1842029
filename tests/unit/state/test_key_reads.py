"""Operators read keys, their mailboxes and their letters, in pages of a limited size."""

import pytest

from coterie.proto.dead_letter import LETTER_ID
from coterie.state.commands import NOTHING, BreakLock, Done, Progress, Refused, Stepped
from coterie.state.durable import key_queries, mailbox, row_queries
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import DismissLetters
from coterie.state.durable.key_queries import HUNG, Activity, Callee
from coterie.state.durable.letters import Fate
from coterie.state.durable.messages import Output, Page, size_of
from coterie.state.durable.repairs import ChangeLetters, NumberLetters, PauseActor, RingTimers, SkipMessage
from coterie.state.durable.row_queries import RowQuery, RowRange
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import number_id, read_id
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL
from tests.support.cores.keys import timer
from tests.support.cores.reads import ReadCalls

EITHER = pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])


@pytest.fixture
def calls():
    return ReadCalls()


def details(calls, party, first_rows=False):
    return calls.of_keys("key_details", *party, True, "", first_rows)


def key_page(calls, which="all", whole=False, with_rows=False, after="", actor="cart"):
    return calls.of_keys("key_page", actor, "", after, 1000, which, whole, with_rows)


def keys_in(page):
    return "".join(each.head.key for each in page.keys), page.next


def store_rows(calls, key, count, data=b"1"):
    calls.carts.send(key)
    rows = RowChanges("entries", False, {number_id(each): data for each in range(1, count + 1)}, count)
    calls.carts.handle(key, state=b"1", rows=(rows,))


def ids_in(page):
    return [read_id(row) for row, _ in page.rows], page.more


# -- one key or named actor -------------------------------------------------------------------------------------------------------------


@EITHER
def test_the_details_say_which_process_runs_the_first_message(calls, party):
    calls.send(party, 1)
    calls.commit(party, 1, state=b"5")
    calls.send(party, 2)
    calls.send(party, 3)
    calls.ask(party, BOB)
    found = details(calls, party)
    assert (found.report.state, found.report.callees, found.has_more) == (b"5", (Callee(*BOB, "buy", calls.wall),), False)
    assert (len(found.activity.messages), found.activity.messages[0]) == (2, calls.first(party))
    running = Activity((), 2, "n1", "w" if party.key else "p", True, False, Progress((), ("cart.buy()",)), skips_by_id=True)
    assert found.activity._replace(messages=()) == running
    calls.fail(party)
    assert not details(calls, party).activity.runs_first


@pytest.mark.parametrize("obstacle", ["topics", "pause", "absence"])
def test_a_named_actor_may_run_something_else_than_its_first_message(calls, obstacle):
    calls.send(TILL)
    if obstacle == "topics":
        calls.commit(TILL, topics="orders")
    else:
        calls.carts.do(PauseActor("till", True) if obstacle == "pause" else BreakLock("coterie.on/till"))
    activity = details(calls, TILL).activity
    assert (activity.runs_first, activity.is_paused, activity.skips_by_id) == (False, obstacle == "pause", obstacle != "topics")


@EITHER
@pytest.mark.parametrize("limit", ["MAX_MESSAGES", "PAGE_BYTES"])
def test_the_details_show_only_the_first_messages(calls, party, limit, monkeypatch):
    for number in range(3):
        calls.send(party, number)
    monkeypatch.setattr(key_queries, limit, 2 if limit == "MAX_MESSAGES" else 2 * size_of(calls.first(party)))
    assert [each.seq for each in details(calls, party).activity.messages] == [1, 2]


def test_a_step_without_a_result_has_ended_once_its_attempt_has(calls):
    calls.send(ADA)
    calls.step(ADA, "hold", b"held")
    calls.step(ADA, "pay")
    assert [(each.has_ended, each.error, each.owner) for each in details(calls, ADA).outcomes] == [(False, "", "message")] * 2
    calls.commit(ADA, runs=calls.run(ADA, "retried", errors=((text_key("pay"), "down"),)))
    assert [(each.has_ended, each.error) for each in details(calls, ADA).outcomes] == [(False, ""), (True, "down")]
    calls.pass_time(1)
    calls.step(ADA, "pay")
    assert not details(calls, ADA).outcomes[1].has_ended
    calls.give_up(ADA)
    assert [(each.has_ended, each.owner) for each in details(calls, ADA).outcomes] == [(False, "letter"), (True, "letter")]


def test_a_wrong_address_is_refused(calls):
    found = [details(calls, party) for party in (Party("shop", ""), Party("till", "ada"))]
    assert [(bool(each.report.refusal), each.report.unknown, each.has_more) for each in found] == [
        (True, True, False),
        (True, False, False),
    ]
    assert "has no keys" in key_page(calls, actor="till").refusal and "nobody has registered" in key_page(calls, actor="shop").refusal


@pytest.mark.parametrize("limit", ["MAX_TIMERS", "PAGE_BYTES"])
def test_pages_list_each_timer_once(calls, limit, monkeypatch):
    calls.carts.store("ada", b"1", *(timer(name, b"1" * 200, after=1) for name in "abc"))
    monkeypatch.setattr(key_queries, limit, 2 if limit == "MAX_TIMERS" else 2 * (128 + len("ada") + 1 + 200))
    first = calls.of_keys("key", *ADA, True)
    second = calls.of_keys("key", *ADA, True, first.next_timer)
    assert (sorted(each.name for each in first.timers + second.timers), len(second.timers), second.next_timer) == (list("abc"), 1, "")
    assert calls.of_keys("key", *ADA, False).timers == ()


def test_the_details_have_the_latest_rows_or_the_first_page(calls):
    store_rows(calls, "ada", 7)
    assert ids_in(details(calls, ADA).rows["entries"]) == ([7, 6, 5, 4, 3], True)
    assert ids_in(details(calls, ADA, first_rows=True).rows["entries"]) == ([1, 2, 3, 4, 5, 6, 7], False)


@pytest.mark.parametrize(("number", "ids"), [(2, [2]), (9, [])])
def test_a_single_row_is_read_by_its_id(calls, number, ids):
    store_rows(calls, "ada", 3)
    wanted = RowRange("entries", number_id(number), number_id(number) + b"\0")
    assert ids_in(row_queries.answer(calls.actors, RowQuery(*ADA, wanted))) == (ids, False)


@pytest.mark.parametrize(("size", "ids"), [(row_queries.PAGE_BYTES // 2, [1, 2]), (row_queries.PAGE_BYTES // 2 - 1, [1, 2, 3])])
def test_a_page_of_rows_ends_with_the_row_that_fills_it(calls, size, ids):
    store_rows(calls, "ada", 4, b"1" * size)
    assert ids_in(row_queries.answer(calls.actors, RowQuery(*ADA, RowRange("entries")))) == (ids, True)


def test_the_mailbox_of_a_paused_actor_shows_no_message_but_says_that_more_wait(calls, monkeypatch):
    monkeypatch.setattr(mailbox, "PAGE_MESSAGES", 2)
    for number in range(3):
        calls.send(TILL, number)
    pages = [calls.actors.mail("till", after) for after in (0, 1)]
    assert [([each.seq for each in page.messages], page.more) for page in pages] == [([1, 2], True), ([2, 3], False)]
    calls.carts.do(PauseActor("till", True))
    assert (calls.actors.mail("till", 0), calls.actors.mail("shop", 0)) == (Page([], more=True), Page([], more=False))


def test_a_skip_of_a_cancelled_timers_tick_asks_the_operator_to_try_again(calls):
    calls.commit(TILL, timers=(timer("t", after=1000),))
    assert calls.carts.do(RingTimers("till", [("", "t"), ("", "t"), ("", "other")])).count == 1
    calls.commit(TILL, timers=(timer("t", None),))
    assert [calls.carts.do(SkipMessage("till")) for _ in range(2)] == [Stepped({"sending": 1}), Stepped({})]


def test_an_actor_with_topics_skips_in_its_next_turn_and_only_once(calls):
    calls.send(TILL)
    calls.step(TILL, "pay", b"paid")
    calls.commit(TILL, topics="orders", positions={"orders": 2})
    calls.carts.do(PauseActor("till", True))
    assert calls.carts.do(SkipMessage("till")) == Stepped({"planned": 1}, progress=Progress(("pay",)))
    assert isinstance(calls.carts.do(SkipMessage("till")), Refused)


# -- pages of keys ----------------------------------------------------------------------------------------------------------------------


def test_a_page_has_states_and_timers_only_on_request_and_ends_by_their_size(calls, monkeypatch):
    monkeypatch.setattr(key_queries, "PAGE_BYTES", 2 * (500 + 128 + len("at") + 500))
    for key in "abc":
        calls.carts.store(key, b"1" * 500, timer("t", b"1" * 500, after=1))
    calls.carts.send("d")
    assert (keys_in(key_page(calls)), keys_in(key_page(calls, "stored"))) == (("abcd", ""), ("abc", ""))
    assert [(each.state, each.timers, each.node) for each in key_page(calls).keys[2:]] == [(None, (), ""), (None, (), "n1")]
    whole = key_page(calls, whole=True)
    assert (keys_in(whole), [(len(each.state), len(each.timers)) for each in whole.keys]) == (("ab", "b"), [(500, 1)] * 2)
    assert keys_in(key_page(calls, whole=True, after="b")) == ("cd", "")


def test_a_page_has_the_rows_of_those_keys_that_have_few(calls, monkeypatch):
    monkeypatch.setattr(key_queries, "PAGE_ROWS", 3)
    monkeypatch.setattr(key_queries, "PAGE_BYTES", 2000)
    calls.carts.store("a")
    store_rows(calls, "b", 2)
    store_rows(calls, "c", 3)
    store_rows(calls, "d", 1, b"1" * (2000 - 2 * 128 - 64 - 9))
    found = key_page(calls, with_rows=True)
    assert (keys_in(found.page), {key: ids_in(each["entries"]) for key, each in found.rows.items()}) == (
        ("abcd", ""),
        {"b": ([1, 2], False)},
    )


def test_a_key_counts_as_stuck_if_it_fails_or_hangs_but_not_while_it_sleeps(calls):
    for key in "abc":
        calls.send(Party("cart", key))
    calls.fail(Party("cart", "c"), 10**9)
    calls.sleep(Party("cart", "b"), "nap")
    calls.pass_time(HUNG - 1)
    assert keys_in(key_page(calls, "stuck")) == ("c", "")
    calls.pass_time(1)
    assert (keys_in(key_page(calls, "stuck")), keys_in(key_page(calls, "stuck", after="a"))) == (("ac", ""), ("c", ""))


# -- letters ----------------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def letters(calls):
    for party in (ADA, TILL, BOB):
        calls.send(party)
        calls.give_up(party)
    return calls


def ids_of(page):
    return [each.id for each in page.letters], page.next


def test_the_letters_of_an_actor_are_listed_oldest_first(letters):
    def listed(key="", after=0, most=9, actor="cart"):
        return letters.of_letters("open_letters", actor, key, "", after, most)

    assert [ids_of(each) for each in (listed(), listed(most=1), listed(after=1), listed("bob"))] == [
        ([1, 3], None),
        ([1], 1),
        *[([3], None)] * 2,
    ]
    assert (listed("bob").total, listed().unkept, listed().last_id, bool(listed(actor="shop").refusal)) == (2, 0, 3, True)
    letters.carts.do(ChangeLetters("cart", "dismiss", 1))
    assert letters.of_letters("letter_fates", 1, 2, 4) == [Fate.DISMISSED, Fate.OPEN, Fate.UNKEPT]


def test_the_letters_of_all_actors_are_listed_latest_first_once_they_have_numbers(letters):
    copies = [(10 + each.id, each.headers[LETTER_ID]) for rows in letters.actors.open_letters.values() for each in rows]
    letters.carts.do(NumberLetters(dict(copies[:1])))
    assert letters.of_keys("unnumbered", *copies, (20, "9 cart"), (21, "")) == (2, copies[1:])
    letters.carts.do(NumberLetters(dict(copies)))
    assert [ids_of(letters.of_letters("latest_letters", before, 2)) for before in (99, 12)] == [([3, 2], 12), ([1], None)]


def test_a_letter_that_only_the_topic_has_counts_until_it_is_dismissed(calls):
    calls.commit(TILL, outputs=[Output("publish", "letters", b"1")])
    assert calls.of_letters("open_letters", "till", "", "", 0, 9).unkept == 1
    first, second, unknown = (calls.carts.do(DismissLetters(name)) for name in ("till", "till", "shop"))
    assert (type(first), first != NOTHING, second, type(unknown)) == (Done, True, NOTHING, Refused)

"""Reused ids, parked keys, wrong clocks, large states, and workers at their limit."""

import time

import pytest

from coterie.proto.command import encode_command
from coterie.proto.formats import FORMAT_10, FORMAT_14, NEWEST_FORMAT
from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER
from coterie.state.codec import encode_result
from coterie.state.commands import Acquire, Declined, Done
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, ReviewActors, SendMail, SentOutbox
from coterie.state.durable.grants import MAX_PASSED
from coterie.state.durable.messages import ENDED, LARGE_STATE, REFUSED, Ask, Mail, Output
from coterie.state.durable.reports import ActorMonitor, backlog_of, facts_of
from coterie.state.limits import SetLimits
from coterie.state.tables import text_key, unpack
from tests.support.cores.keys import START, Carts, Replica, timer
from tests.support.cores.state_cores import Driven
from tools.earlier_formats import encode_in_earliest_format

DAY = 86_400_000
AT_LIMIT = {"only_awaited": True, "waiting_methods": ("buy()",)}


@pytest.fixture(params=["overlay", "restart", "snapshot"])
def old(request):
    carts = Replica(request.param, FORMAT_10)
    carts.join("w")
    return carts


@pytest.fixture
def carts(old):
    old.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    return old


def mail(key, label, ticket=b"", asks=False):
    return Mail(label.encode(), {KEY_HEADER: key, CLASS_HEADER: label}, ticket, 600, asks)


def send(carts, *messages):
    return carts.do(SendMail("cart", list(messages)))


def asking(carts, caller, message, **fields):
    ask = Ask(text_key(caller), "", carts.held("w")[caller].messages[0].seq, b"", "cart", message)
    return carts.step(caller, handled=0, ending="", asks=(ask,), **fields)


def warnings(carts):
    facts = facts_of(carts.state)
    return " ".join(ActorMonitor().report(facts, backlog_of(facts, {}), 0, carts.now / 1000).warnings)


def review(carts):
    carts.do(ReviewActors(1))
    while carts.state.actors.unreviewed or carts.state.actors.schedule.unreviewed:
        carts.do(ReviewActors(1))


@pytest.mark.parametrize("is_handled", [False, True])
def test_another_method_cannot_use_a_ticket(carts, is_handled):
    send(carts, mail("ada", "count()", b"t"))
    if is_handled:
        carts.handle("ada")
    result = send(carts, mail("ada", "count()", b"t"), mail("ada", "buy()", b"t", True), mail("ada", "Sold", b"t"), mail("bob", "buy()"))
    assert (result.places, list(result.reused)) == ([1], [1, 2])
    assert "got count() with this message_id, so buy() was not sent" in result.reused[1]
    assert (carts.waiting("ada"), carts.waiting("bob")) == ([] if is_handled else [b"count()"], [b"buy()"])
    assert "dropped a tell of Sold" in warnings(carts)


def test_a_ticket_of_format_10_matches_any_method(old):
    send(old, mail("ada", "count()", b"t"))
    old.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    old.handle("ada")
    assert isinstance(send(old, mail("ada", "buy()", b"t", True)), Done)
    assert old.waiting("ada") == []
    assert unpack(encode_result(Declined([1], {}))) == [8, [1]]


@pytest.mark.parametrize(("form", "target"), [(FORMAT_14, REFUSED), (NEWEST_FORMAT, ENDED)])
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_an_actor_never_gets_the_reply_of_another_method(old, is_overtaken, form, target):
    carts = old
    carts.do(BEGIN_FORMAT[form]())
    carts.send("ada")
    step = asking(carts, "ada", mail("bob", "buy()", b"t"), outputs=[Output("publish", "sold", b"")])
    commands = [SendMail("cart", [mail("bob", "count()", b"t")]), carts.steps("w", step)]
    for command in reversed(commands) if is_overtaken else commands:
        carts.do(command)
    carts.do(SentOutbox(2, 1, 1))
    assert carts.state.actors.asks.outcome(Party("cart", "ada"), text_key("ada"), b"").target == target
    assert carts.waiting("bob") == [b"count()"]


def test_a_dropped_tell_between_actors_warns_in_format_14(old):
    carts = old
    carts.do(BEGIN_FORMAT[FORMAT_14]())
    send(carts, mail("ada", "count()", b"t"))
    carts.handle("ada", outputs=[Output("tell", "cart", b"", mail("ada", "buy()").headers, ticket=b"t")])
    assert carts.waiting("ada") == []
    assert "dropped a tell of buy(), because count()" in warnings(carts)


def test_a_parked_key_gets_a_new_try_when_a_worker_leaves(carts):
    carts.send("ada")
    carts.join("old")
    for ending in ("decline", "park"):
        carts.handle("ada", handled=0, ending=ending)
    assert carts.holder("ada") is None
    carts.leave("old")
    assert carts.held("w")["ada"].last


def test_an_operator_gives_a_key_the_first_state_that_its_class_lacks(carts):
    carts.send("ada")
    assert "has no state" in carts.do(ChangeKey("cart", "ada", b"1")).text
    carts.work("w", carts.step("ada", handled=0, ending="park"), needs_state=True)
    for key in ("ada", "bob"):
        carts.do(ChangeKey("cart", key, b"1"))
    assert (carts.held("w")["ada"].state, carts.state_of("bob")) == (b"1", b"1")


def test_ticks_and_retries_return_with_the_clock(carts):
    for key in ("handled", "waiting"):
        carts.store(key, b"1", timer("poll", every=500))
    carts.store("distant", b"1", timer("weekly", every=7 * DAY), timer("once", after=2 * DAY))
    carts.fire(DAY)
    carts.handle("handled")
    carts.send("failing")
    carts.handle("failing", handled=0, ending="retry", pause=400)
    carts.now = START + 3000
    review(carts)
    carts.handle("waiting")
    review(carts)
    carts.fire(399)
    assert not carts.held("w")
    carts.fire(101)
    assert set(carts.held("w")) == {"handled", "waiting", "failing"}
    assert carts.due("distant") == {"weekly": 7 * DAY, "once": 2 * DAY}


def test_a_node_whose_clock_is_behind_causes_no_further_ticks(carts):
    carts.store("ada", b"1", timer("poll", every=500))
    carts.fire(500)
    carts.now -= 5000
    carts.handle("ada")
    carts.now += 5000
    review(carts)
    assert carts.due("ada") == {"poll": 1000}


def test_a_timer_that_format_10_has_silenced_ticks_again(old):
    old.now += DAY
    old.store("ada", b"1", timer("poll", every=500))
    old.now = START
    old.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    review(old)
    assert old.due("ada") == {"poll": 500}


def test_large_states_are_counted_while_they_change(old):
    large = b"1" * (LARGE_STATE + 1)
    for key in "bcd":
        old.store(key, large)
    old.do(ReviewActors(1))
    for key, state in {"a": large, "b": b"1", "d": large[1:], "e": large}.items():
        old.store(key, state)
    review(old)
    assert "has keys (3) whose state is over 80 %" in warnings(old)
    for key in "ace":
        old.do(ChangeKey("cart", key))
    assert warnings(old) == ""


def test_a_worker_at_its_limit_takes_other_methods_and_awaited_keys(carts):
    carts.work("w", slots=1, **AT_LIMIT)
    send(carts, *(mail(key, "buy()") for key in "abc"), mail("a", "count()"), mail("d", "count()"), mail("e", "count()"))
    assert list(carts.held("w")) == ["d"]
    carts.work("w", asking(carts, "d", mail("b", "count()")), slots=2, **AT_LIMIT)
    assert list(carts.held("w")) == ["d", "b"]
    assert "most of all for the actor 'cart'" in warnings(carts)
    carts.work("w", slots=8)
    assert list(carts.held("w")) == ["d", "b", "a", "c", "e"]
    assert (warnings(carts), carts.keys.rows.counters.side_lines) == ("", {})


def test_a_key_rests_until_a_worker_that_has_not_declined_it_takes_its_method(carts):
    carts.work("w", **AT_LIMIT)
    carts.join("old")
    send(carts, mail("ada", "buy()"))
    carts.handle("ada", handled=0, ending="decline")
    carts.work("old")
    before = carts.head("ada")
    carts.work("old")
    assert (carts.head("ada"), carts.holder("ada")) == (before, None)
    carts.work("w", only_awaited=True, waiting_methods=("pay()",))
    assert carts.holder("ada") == "w"


def led():
    node = Driven("n1")
    node.apply(SetLimits())
    carts = Carts(lambda: node.state, node.do)
    carts.join("w")
    node.run(1.0)
    return node, carts


def test_the_leader_finds_a_key_behind_a_long_line():
    node, carts = led()
    carts.work("w", slots=0)
    for part in "abc":
        send(carts, *(mail(f"{part}{number}", "buy()") for number in range(MAX_PASSED)))
    send(carts, mail("last", "count()"))
    carts.work("w", slots=1, **AT_LIMIT)
    node.run(1.0)
    assert list(carts.held("w")) == ["last"]
    assert node.proposed.count(ReviewActors()) == 3


def test_the_leader_notices_that_a_clock_was_ahead():
    node, carts = led()
    carts.send("ada")
    command = carts.steps("w", carts.step("ada", timer("poll", every=DAY)))
    node.core.apply([encode_command(*encode_in_earliest_format(command), b"origin-2", 0)], 1, time.time() + 3600)
    node.commits = False
    node.run(1.5)
    assert node.proposed.count(ReviewActors()) == 1


def test_a_lease_ends_on_time_while_messages_flow():
    node, carts = led()
    carts.send("ada")
    node.apply(Acquire("report", "n2", "silent", 1, 2.0))
    holders = []
    for _ in range(42):
        carts.send("ada")
        node.run(0.05)
        holders.append(node.state.locks.holder("report"))
    assert all(holders[:40]) and holders[-1] is None

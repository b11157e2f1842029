"""Tickets and dismissed outcomes go at their time, however few messages follow."""

import pytest

from coterie.proto.formats import FORMAT_11, NEWEST_FORMAT
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.durable.commands import ReviewActors, SendMail
from coterie.state.durable.journals import DISMISSED_TIME
from coterie.state.durable.messages import Mail, Output
from coterie.state.durable.receipts import ID_KEEP
from coterie.state.durable.repairs import ChangeLetters
from tests.support.cores.journals import ADA, TILL, Calls, left_in
from tests.support.cores.keys import Replica
from tests.support.cores.upkeep import Leader


def working(form=NEWEST_FORMAT, rows="overlay"):
    carts = Replica(rows, form)
    carts.join("w")
    return carts


def answer(carts, count=1):
    """Let a key answer asks with a `message_id`."""
    for number in range(count):
        carts.do(SendMail("cart", [Mail(b"m", {KEY_HEADER: "ada"}, number.to_bytes(16), ID_KEEP, True)]))
        seq = carts.held("w")["ada"].messages[0].seq
        carts.handle("ada", replies={seq: Output("reply", "", b"1")})


def receipt_rows(carts):
    receipts = carts.state.actors.receipts
    return len(receipts.tickets), receipts.reply(bytes(16)) is not None


@pytest.mark.parametrize("rows", ["overlay", "restart"])
def test_a_ticket_goes_on_time_without_a_further_message(rows):
    carts = working(rows=rows)
    leader = Leader(carts)
    answer(carts)
    leader.run(654)
    assert receipt_rows(carts) == (1, True)
    leader.run(10)
    assert receipt_rows(carts) == (0, False)
    leader.run(3600)
    assert leader.entries == 132


@pytest.mark.parametrize("pause", [1, 7, 60])
@pytest.mark.ci
def test_the_tickets_of_a_burst_go_on_time_beside_rare_messages(pause):
    carts = working()
    leader = Leader(carts)
    answer(carts, 3000)
    for passed in range(0, 670, pause):
        assert passed >= 655 or receipt_rows(carts) == (3000, True)
        leader.run(pause)
        carts.store("bob")
    assert receipt_rows(carts) == (0, False)


@pytest.mark.parametrize("skew", [500, 30_000, 3_600_000, -3_600_000])
def test_workers_whose_clocks_differ_do_not_change_the_time_of_a_ticket(skew):
    carts = working()
    leader = Leader(carts)
    answer(carts)
    for passed in range(665):
        assert passed >= 655 or receipt_rows(carts) == (1, True), passed
        carts.now += skew
        carts.store("bob")
        carts.now -= skew
        carts.store("bob")
        leader.run(1)
    assert receipt_rows(carts) == (0, False)


@pytest.mark.parametrize("skew", [120_000, -120_000])
def test_a_leader_with_another_time_keeps_a_ticket_while_a_burst_expires(skew):
    carts = working()
    leader = Leader(carts, skew)
    for _ in range(60):
        for _ in range(50):
            carts.send("eve", ticket=carts.state.index.to_bytes(8))
            carts.handle("eve")
        leader.run(5)
        carts.store("bob")
    answer(carts)
    for step in range(6000):
        leader.run(0.1)
        carts.work("w")
        assert receipt_rows(carts)[1], step
    assert receipt_rows(carts) == (1, True)


def test_downtime_does_not_count():
    carts = working()
    answer(carts)
    Leader(carts).run(300)
    carts.now += 86_400_000
    Leader(carts).run(345)
    assert receipt_rows(carts) == (1, True)


def test_a_ticket_goes_on_time_after_a_clock_was_far_ahead():
    carts = working()
    carts.now += 86_400_000
    answer(carts)
    carts.now -= 86_400_000
    Leader(carts).run(670)
    assert receipt_rows(carts) == (0, False)


def test_a_review_of_format_11_keeps_tickets():
    carts = working(FORMAT_11)
    leader = Leader(carts)
    answer(carts)
    for _ in range(140):
        leader.run(5)
        carts.do(ReviewActors())
    assert (receipt_rows(carts), leader.entries) == ((1, True), 0)


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_the_outcomes_of_a_dismissed_letter_go_without_a_further_message(party):
    calls = Calls(Replica())
    carts = calls.carts
    leader = Leader(carts)
    calls.send(party)
    calls.step(party, "charge", b"paid")
    calls.give_up(party)
    carts.do(ChangeLetters(party.actor, "dismiss", calls.actors.open_letters.last_id))
    carts.now += DISMISSED_TIME - 100_000
    leader.run(99)
    assert left_in(calls.actors) != []
    assert leader.entries == 0
    leader.run(10)
    assert left_in(calls.actors) == []

"""Tickets and dismissed outcomes go at their time, however few messages follow."""

import math
from types import SimpleNamespace

import pytest

from coterie.actors.replication.messages import Topology
from coterie.actors.state.actors.commands import BEGIN_FORMAT, Output, ReviewActors
from coterie.actors.state.actors.journals import DISMISSED_TIME
from coterie.actors.state.actors.repairs import ChangeLetters
from coterie.actors.state.actors.upkeep import TimerFiring
from coterie.proto.formats import FORMAT_11, FORMAT_12
from tests.support.cores.journals import ADA, TILL, Calls, left_in
from tests.support.cores.keys import Replica
from tests.support.cores.state_cores import resolved


class Leader:
    """Does the upkeep of a replica, whose time it moves."""

    def __init__(self, carts):
        self.carts = carts
        self.reviews = 0
        ports = SimpleNamespace(now=self._now, wall=self._now, when_done=lambda answer, then: then(answer))
        self._firing = TimerFiring(ports, self._propose)
        self._firing.set_topology(Topology(term=1, leader_id="n1", leads=True))

    def _now(self):
        return self.carts.now / 1000

    def _propose(self, command, session):
        self.reviews += isinstance(command, ReviewActors)
        return resolved(self.carts.do(command))

    @property
    def wake_at(self):
        return self._firing.wake_at(self.carts.state.actors)

    def run(self, seconds):
        end = self.carts.now + 1000 * seconds
        while self.wake_at <= end / 1000:
            self.carts.now = math.ceil(max(self.carts.now + 1, 1000 * self.wake_at))
            self._firing.check(self.carts.state.actors, self._now())
        self.carts.now = end


def working(form=FORMAT_12, rows="overlay"):
    carts = Replica(rows)
    carts.do(BEGIN_FORMAT[form]())
    carts.join("w")
    return carts


def answer(carts, count=1):
    """Let a key answer asks whose tickets last ten minutes."""
    for number in range(count):
        carts.send("ada", ticket=number.to_bytes(16))
        seq = carts.held("w")["ada"].messages[0].seq
        carts.handle("ada", replies={seq: Output("reply", "", b"1")})


def receipt_rows(carts):
    receipts = carts.state.actors.receipts
    return len(receipts.tickets), receipts.reply(bytes(16)) is not None


@pytest.mark.parametrize("rows", ["overlay", "restart"])
def test_a_ticket_goes_after_ten_minutes_without_a_further_message(rows):
    carts = working(rows=rows)
    leader = Leader(carts)
    answer(carts)
    leader.run(599)
    assert receipt_rows(carts) == (1, True)
    leader.run(10)
    assert receipt_rows(carts) == (0, False)
    leader.run(3600)
    assert leader.reviews == 120


@pytest.mark.parametrize("pause", [1, 7, 60])
def test_the_tickets_of_a_burst_go_on_time_beside_rare_messages(pause):
    carts = working()
    leader = Leader(carts)
    answer(carts, 3000)
    for passed in range(0, 610, pause):
        assert passed >= 600 or receipt_rows(carts) == (3000, True)
        leader.run(pause)
        carts.store("bob")
    assert receipt_rows(carts) == (0, False)


def test_frequent_commits_need_no_review():
    carts = working()
    leader = Leader(carts)
    answer(carts)
    for _ in range(610):
        leader.run(1)
        carts.store("bob")
    assert (receipt_rows(carts), leader.reviews) == ((0, False), 0)


@pytest.mark.parametrize("skew", [500, 30_000])
def test_nodes_whose_clocks_differ_do_not_shorten_a_ticket(skew):
    carts = working()
    carts.now += skew
    answer(carts)
    for _ in range(599):
        carts.now -= skew
        carts.store("bob")
        carts.now += skew + 1000
        carts.store("bob")
    assert receipt_rows(carts) == (1, True)


def test_a_ticket_goes_on_time_after_a_clock_was_far_ahead():
    carts = working()
    carts.now += 86_400_000
    answer(carts)
    carts.now -= 86_400_000
    Leader(carts).run(615)
    assert receipt_rows(carts) == (0, False)


def test_a_review_of_format_11_keeps_tickets():
    carts = working(FORMAT_11)
    leader = Leader(carts)
    answer(carts)
    for _ in range(130):
        leader.run(5)
        carts.do(ReviewActors())
    assert (receipt_rows(carts), leader.reviews) == ((1, True), 0)


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_the_outcomes_of_a_dismissed_letter_go_without_a_further_message(party):
    calls = Calls(Replica())
    carts = calls.carts
    carts.do(BEGIN_FORMAT[FORMAT_12]())
    leader = Leader(carts)
    calls.send(party)
    calls.step(party, "charge", b"paid")
    calls.give_up(party)
    carts.do(ChangeLetters(party.actor, "dismiss", calls.actors.open_letters.last_id))
    carts.now += DISMISSED_TIME - 100_000
    leader.run(99)
    assert left_in(calls.actors) != []
    assert leader.reviews == 0
    leader.run(10)
    assert left_in(calls.actors) == []

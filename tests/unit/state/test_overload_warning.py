"""The status warns about a lasting excess of asks, and about nothing that resembles it."""

from __future__ import annotations

import copy

import pytest

from coterie.state.durable.ask_rates import Rates, why_overloaded
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.reports import ActorFacts, ActorMonitor, AskFacts, KeyFacts, OldestGrant, backlog_of
from coterie.state.locks import LockRequest

BUSY = KeyFacts(asks_in_line=50)  # all slots are taken
CALM = KeyFacts()


class Watched:
    """An actor with a report every second."""

    def __init__(self, keys: KeyFacts | None = None) -> None:
        self.record = ActorRecord("price", 1, token=7, state_bytes=2)
        self.facts = ActorFacts("price", None, LockRequest("n1", "p", 1, 10.0, 1, 7), 1, {}, keys)
        self.monitor = ActorMonitor()
        self.now = 0

    def run(self, seconds: int, accepted: int, answered: int, refused: int = 0, in_line: int = 0, timed_out: int = 0) -> list[str]:
        """Let these rates last. Returns the warning about overload of each second that has one."""
        record = self.record
        found = []
        for _ in range(seconds):
            self.now += 1
            record.asks_accepted += accepted
            record.asks_answered += answered
            record.asks_waiting += accepted - answered
            record.asks_refused += refused
            record.asks_refused_in_line += in_line
            record.asks_timed_out += timed_out
            facts = [self.facts._replace(record=copy.copy(record))]
            report = self.monitor.report(facts, backlog_of(facts, {}), self.now, self.now)
            found += [each for each in report.warnings if each.facts.code == "actor_overloaded"]
        return found


def test_it_begins_within_20_seconds_has_the_rates_and_ends_by_itself() -> None:
    watched = Watched(BUSY)
    assert watched.run(30, 80, 80) == []
    assert watched.run(20, 150, 150, in_line=1250, timed_out=2)[-1] == (
        "the actor 'price' is overloaded: it gets 1,400 asks a second, and answers 150; 0 wait; 1,250 a second are refused, "
        "and 2 time out; start more processes, or raise its concurrency if its calls mostly wait"
    )
    assert len(watched.run(60, 150, 150, in_line=250)) == 60
    watched.run(12, 80, 80)
    assert watched.run(60, 80, 80) == []


@pytest.mark.parametrize(("accepted", "refused"), [(10, 20), (30, 0)], ids=["refused", "from senders without limits"])
@pytest.mark.parametrize(
    ("keys", "remedy"),
    [(None, "one mailbox, so more processes don't help"), (CALM, "a few keys get those asks, so more"), (BUSY, "start more processes")],
    ids=["named", "hot key", "many keys"],
)
def test_the_remedy_fits_the_place_where_asks_wait(keys: KeyFacts | None, remedy: str, accepted: int, refused: int) -> None:
    assert remedy in Watched(keys).run(20, accepted, 10, refused)[-1]


def test_it_claims_no_rate_of_timeouts_that_no_sender_has_reported() -> None:
    assert "time out" not in Watched(BUSY).run(20, 250, 150)[-1]


def test_it_names_the_actor_for_which_the_calls_wait() -> None:
    watched = Watched(BUSY)
    watched.facts = watched.facts._replace(asks=AskFacts(("stock",), None, 16, "stock"))
    assert "wait for the actor 'stock', so check that one first" in watched.run(20, 10, 10, in_line=20)[-1]


@pytest.mark.parametrize("offset", range(4))
@pytest.mark.parametrize("keys", [None, BUSY], ids=["named", "keys"])
def test_a_burst_and_a_takeover_are_no_overload(keys: KeyFacts | None, offset: int) -> None:
    watched = Watched(keys)
    found = watched.run(10 + offset, 80, 80) + watched.run(2, 5000, 150) + watched.run(120, 80, 150, timed_out=80)
    found += watched.run(15, 80, 0, timed_out=80) + watched.run(30, 80, 150)
    assert found == []


def test_a_pause_ends_it_at_once() -> None:
    watched = Watched(BUSY)
    assert watched.run(20, 400, 150)
    watched.record.paused_at = watched.now
    assert watched.run(60, 80, 0, timed_out=80) == []
    watched.record.paused_at = 0
    assert watched.run(60, 80, 150, timed_out=80) == []


@pytest.mark.parametrize(
    "held_up",
    [{"keys": KeyFacts(stuck=1)}, {"keys": KeyFacts(grants=(OldestGrant("n1", "w", 1),))}, {"asks": AskFacts(("stock",), 0, 1, "stock")}],
    ids=["stuck", "one slow call", "waits for an actor"],
)
def test_asks_that_pile_up_behind_one_call_are_no_overload(held_up: dict[str, object]) -> None:
    watched = Watched(CALM)
    watched.facts = watched.facts._replace(**held_up)
    assert watched.run(60, 30, 10, timed_out=20) == []


def test_many_callers_that_wait_politely_are_no_overload() -> None:
    watched = Watched(BUSY)
    assert watched.run(1, 5000, 150) + watched.run(60, 150, 150) == []


def test_a_rate_below_ten_has_two_digits() -> None:
    assert "it gets 1,234 asks a second, and answers 9.4;" in why_overloaded(Rates(1234.4, 9.44, 0, 0, 1, False), False, "")

"""The totals of calls, the timers without a method, and the status of a paused class."""

from __future__ import annotations

import pytest

from coterie.proto.formats import FORMAT_10, NEWEST_FORMAT
from coterie.proto.record_batch import CLASS_HEADER
from coterie.state.durable.calls import MAX_COUNTED, ReportCalls, Tally
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, ReviewActors
from coterie.state.durable.messages import KEYS, LARGE_STATE, TimerChange
from coterie.state.durable.repairs import PauseActor
from coterie.state.durable.reports import ActorMonitor, backlog_of, facts_of
from tests.support.cores.keys import Replica


def calling(method: str) -> TimerChange:
    return TimerChange("monthly", b"{}", {CLASS_HEADER: f"{method}()"}, after=10**9)


def list_methods(carts: Replica, worker: str, *methods: str) -> None:
    carts.do(ReportCalls("cart", KEYS + worker, carts.state.locks.holder(KEYS + worker).token, {}, list(methods)))


@pytest.mark.parametrize("rows", ["overlay", "snapshot", "restart"])
def test_timers_of_format_10_are_counted_while_they_change(rows):
    carts = Replica(rows, FORMAT_10)
    carts.join("old")
    for key in "abcdefghij":
        carts.store(key, b"1", calling("bill"))
    carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    for renamed, deleted in ("ab", "cd", "ef"):
        carts.do(ReviewActors(2))
        carts.store(renamed, b"1", calling("charge"))
        carts.do(ChangeKey("cart", deleted))
    while carts.state.actors.needs_review:
        carts.do(ReviewActors(2))
    carts.join("new")
    list_methods(carts, "new")
    assert facts_of(carts.state)[0].missing == {}, "a process of 0.7.0 may have the methods"
    carts.leave("old")
    assert facts_of(carts.state)[0].missing == {"bill": 4, "charge": 3}
    carts.join("newer")
    list_methods(carts, "newer", "charge")
    assert facts_of(carts.state)[0].missing == {"bill": 4}


def test_only_the_holder_of_a_lock_lists_methods_and_a_report_without_a_list_keeps_them():
    carts = Replica()
    carts.join("w")
    carts.store("ada", b"1", calling("bill"))
    token = carts.state.locks.holder(KEYS + "w").token
    list_methods(carts, "w", "charge")
    carts.do(ReportCalls("cart", KEYS + "w", token, {}))
    carts.do(ReportCalls("cart", KEYS + "w", token - 1, {}, ["bill"]))
    (facts,) = facts_of(carts.state)
    assert (facts.missing, facts.calls) == ({"bill": 1}, {"charge": Tally.empty()})


def test_methods_beyond_the_limit_share_a_label():
    carts = Replica("snapshot")
    carts.do(ReportCalls("cart", "lock", 1, {f"m{number}": Tally([1, 0, 0, 0], [1] + [0] * 9) for number in range(MAX_COUNTED + 7)}))
    calls = facts_of(carts.state)[0].calls
    assert len(calls) == MAX_COUNTED + 1
    assert calls["(other)"].outcomes == [7, 0, 0, 0]


def test_a_paused_class_is_neither_hung_nor_behind():
    carts = Replica()
    carts.join("p")
    carts.send("a", "b")
    monitor = ActorMonitor()

    def seen(now: float):
        facts = facts_of(carts.state)
        row = monitor.report(facts, backlog_of(facts, {}), now, carts.now / 1000 + now).actors[0]
        return row.problems, row.hung_keys

    assert [seen(0), seen(60)] == [((), 0), (("hung_keys",), 2)]
    carts.do(PauseActor("cart", True))
    assert [seen(61), seen(4000)] == [(("paused",), 0)] * 2


def test_a_large_state_of_format_10_is_counted_by_the_next_review():
    carts = Replica(form=FORMAT_10)
    carts.join("old")
    carts.store("ada", bytes(LARGE_STATE + 1))
    carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    carts.do(ReviewActors())
    assert facts_of(carts.state)[0].keys.large == 1

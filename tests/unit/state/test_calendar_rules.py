"""Timers with `cron`: a process plans each tick, and the rules only store it."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from coterie import ClusterActor, InvalidRequest
from coterie.durable.turns.calendar import first_plan, next_plan, time_of
from coterie.proto.record_batch import CRON_HEADER, PLAN_HEADER, UNPLANNED_HEADER
from coterie.state.durable.commands import ReviewActors
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import TimerChange, calendar_digest
from coterie.state.durable.repairs import ChangeLetters, RingTimers, SkipMessage
from coterie.state.jobs import schedules
from coterie.testing import LocalActor
from tests.support.cores.journals import ADA
from tests.support.cores.keys import OF_0_7, Replica

MONTHLY = "cron 0 9 1 * * Europe/Berlin"


def at(text):
    return round(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) * 1000


class Billing(Replica):
    def __init__(self, schedule=MONTHLY, start="2027-02-15"):
        super().__init__("restart")
        self.now = at(start)
        self.join("w")
        self.send("ada")
        self.end(self.change(schedule))

    def change(self, schedule=MONTHLY, data=b"bill"):
        plan = first_plan(schedule, self.now)
        return TimerChange("bill", data, {CRON_HEADER: schedule, PLAN_HEADER: plan.note}, at=plan.due, digest=calendar_digest(schedule))

    @property
    def first(self):
        return self.state.actors.first_mail(ADA)

    @property
    def next_time(self):
        return next(self.keys.timers.of("ada")).due

    def end(self, *changes):
        plans = {self.first.seq: next_plan(self.first)} if CRON_HEADER in (self.first.headers or ()) else {}
        self.work("w", self.step("ada", *changes, notes=Notes(plans=plans)), keeps_outcomes=True)

    def reach_tick(self):
        self.fire(self.next_time - self.now)

    def replan(self):
        self.fire(0)
        assert UNPLANNED_HEADER in self.first.headers
        self.end()


@pytest.mark.parametrize("expression", ["0 9 1 * *", "30 2 * * *", "30 * * * *"])
@pytest.mark.parametrize("start", ["2027-03-27T22:00", "2027-10-30T22:00"])
def test_ticks_are_those_of_a_job_through_summer_time(expression, start):
    schedule = schedules.cron(expression, "Europe/Berlin")
    billing = Billing(schedule, start)
    for _ in range(6):
        due = schedules.parse(schedule).after(billing.now)
        billing.reach_tick()
        assert time_of(billing.first) == due
        billing.end()


def test_a_host_with_other_zone_data_repeats_no_tick(monkeypatch):
    billing = Billing()
    billing.reach_tick()
    monkeypatch.setattr(schedules, "zone", lambda name: ZoneInfo("Atlantic/Reykjavik"))
    monkeypatch.setattr(schedules, "parse", schedules.parse.__wrapped__)
    billing.end()
    assert billing.next_time == at("2027-04-01T09:00")


def test_the_ticks_that_a_waiting_one_has_missed_are_not_caught_up():
    billing = Billing()
    billing.reach_tick()
    billing.fire(at("2027-05-02") - billing.now)
    assert billing.waiting("ada") == [b"bill"]
    billing.end()
    billing.replan()
    assert billing.next_time == at("2027-06-01T07:00")


def test_a_skipped_tick_keeps_its_timer_and_its_time():
    billing = Billing()
    billing.reach_tick()
    billing.do(SkipMessage(*ADA))
    billing.replan()
    billing.now += 5000
    billing.do(ChangeLetters("cart", "requeue", 1))
    assert (billing.first.data, time_of(billing.first)) == (b"bill", at("2027-03-01T08:00"))
    billing.end()
    assert billing.next_time == at("2027-04-01T07:00")


@pytest.mark.parametrize(("schedule", "waiting"), [(MONTHLY, b"bill"), ("cron 0 9 2 * * Europe/Berlin", None)])
def test_only_another_calendar_drops_a_waiting_tick(schedule, waiting):
    billing = Billing()
    billing.send("ada")
    billing.reach_tick()
    billing.end(billing.change(schedule, b"new"))
    assert billing.waiting("ada") == [waiting]
    billing.end()
    billing.reach_tick()
    assert billing.waiting("ada") == [b"new"]


def test_only_a_large_correction_of_the_clock_plans_anew():
    billing = Billing()
    billing.reach_tick()
    billing.end()
    billing.now -= 86_400_000
    billing.do(ReviewActors())
    assert billing.next_time == at("2027-04-01T07:00")
    billing.now = at("2026-03-15")
    billing.do(ReviewActors())
    billing.replan()
    assert billing.next_time == at("2026-04-01T07:00")


def test_a_clock_that_was_far_behind_repeats_no_tick():
    billing = Billing()
    billing.reach_tick()
    billing.end()
    billing.now = at("2020-01-15")
    billing.do(ReviewActors())
    billing.replan()
    billing.now = at("2027-03-15")
    billing.replan()
    assert (billing.waiting("ada"), billing.next_time) == ([], at("2027-04-01T07:00"))


def test_a_tick_is_kept_while_no_process_can_plan_it():
    billing = Billing()
    billing.reach_tick()
    billing.do(SkipMessage(*ADA))
    billing.fire(0)
    billing.handle("ada")
    billing.now = at("2027-04-02")
    billing.replan()
    assert billing.next_time == at("2027-04-01T07:00")


def test_a_process_of_0_7_gets_no_tick():
    billing = Billing()
    billing.leave("w")
    billing.join("old", **OF_0_7)
    billing.reach_tick()
    assert (billing.held("old"), billing.waiting("ada")) == ({}, [b"bill"])


def test_ticks_that_a_test_fires_have_their_due_times():
    billing = Billing()
    for due in ("2027-03-01T08:00", "2027-04-01T07:00"):
        billing.do(RingTimers("cart", [("ada", "bill")]))
        assert time_of(billing.first) == at(due)
        billing.end()


class Daily(ClusterActor[list[datetime]]):
    def begin(self, when: dict[str, str]) -> None:
        self.timers.set("tick", Daily.tick, **when)

    def tick(self) -> None:
        self.state.append(self.node.now())


@pytest.mark.parametrize("key", [None, "k"])
def test_an_actor_sees_each_tick_at_its_local_time(key):
    with LocalActor(Daily, key=key) as actor:
        actor.ask(Daily.begin, {"cron": "0 9 * * *", "tz": "Asia/Tokyo"})
        actor.advance("3d")
        assert [f"{each.astimezone(ZoneInfo('Asia/Tokyo')):%H:%M:%S.%f}" for each in actor.state] == ["09:00:00.000000"] * 3


@pytest.mark.parametrize("when", [{"cron": "0 9 30 2 *"}, {"cron": "@daily", "tz": "Mars"}, {"every": "1d", "tz": "Asia/Tokyo"}])
def test_a_wrong_calendar_is_refused_at_once(when):
    with LocalActor(Daily) as actor, pytest.raises(InvalidRequest, match=r"cron|time zone"):
        actor.tell(Daily.begin, when)

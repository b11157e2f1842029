"""The time that actors see in `LocalActor` and `LocalActors`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from coterie import ClusterActor, InvalidRequest
from coterie.testing import LocalActor, LocalActors

DAY = timedelta(days=1)
rings: list[datetime] = []


class Alarm(ClusterActor[None]):
    def now(self) -> datetime:
        return self.node.now()

    def set(self, options: dict[str, str]) -> None:
        self.timers.set("alarm", self.timers.call(Alarm.ring, then=[]), **options)

    def plan(self, ways: list[str]) -> None:
        options = {
            "node": lambda: {"at": self.node.now() + DAY},
            "wall": lambda: {"at": datetime.now(UTC) + DAY},
            "midnight": lambda: {"at": datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) + 2 * DAY},
            "past": lambda: {"at": datetime.now(UTC)},
            "after": lambda: {"after": DAY},
            "soon": lambda: {"after": 0},
        }
        self.timers.set("alarm", Alarm.ring, args=(ways[1:],), **options[ways[0]]())

    def ring(self, then: list[str]) -> None:
        rings.append(self.node.now())
        if then:
            self.plan(then)


@pytest.fixture(params=["one", "several"])
def alarm(request: pytest.FixtureRequest) -> Iterator[object]:
    rings.clear()
    if request.param == "one":
        with LocalActor(Alarm) as actor:
            yield actor
    else:
        with LocalActors() as actors:
            actors.register(Alarm, name="alarm", each="key")
            yield SimpleNamespace(ask=actors.actor_named("alarm", Alarm, key="ada").ask, advance=actors.advance)


@pytest.mark.parametrize("option", ["after", "every"])
def test_advance_is_exact_to_the_millisecond(alarm, option: str) -> None:
    alarm.advance("3650d")
    for count in (700, 350, 2007, 4030):
        rings.clear()
        began = alarm.ask(Alarm.now)
        alarm.ask(Alarm.set, {option: f"{count}ms"})
        alarm.advance(f"{count - 1}ms")
        assert not rings
        alarm.advance("1ms")
        assert rings == [began + timedelta(milliseconds=count)]


def test_a_chain_from_the_time_of_the_node_is_exact(alarm) -> None:
    began = alarm.ask(Alarm.now)
    alarm.ask(Alarm.plan, ["node"] * 30)
    alarm.advance(20 * DAY - timedelta(milliseconds=1))
    assert len(rings) == 19
    alarm.advance("1ms")
    assert rings == [began + days * DAY for days in range(1, 21)]


@pytest.mark.parametrize("ways", [["wall"], ["wall", "after", "node"]])
def test_the_real_time_of_a_test_delays_no_timer(alarm, ways: list[str]) -> None:
    earliest = datetime.now(UTC) + DAY
    alarm.ask(Alarm.plan, ways)
    alarm.advance(len(ways) * DAY)
    assert len(rings) == len(ways) and rings[0] >= earliest


def test_a_timer_from_the_real_clock_can_cancel_or_replace_those_behind_it() -> None:
    class Offers(ClusterActor[list[str]]):
        def plan(self, now: datetime) -> None:
            for name in "abcd":
                self.timers.set(name, Offers.ring, args=(name,), at=now + DAY)

        def ring(self, name: str) -> None:
            self.state.append(name)
            if name == "a":
                self.timers.cancel("b")
                self.timers.set("c", Offers.ring, args=("c",), after=DAY)

    with LocalActor(Offers) as offers:
        offers.ask(Offers.plan, datetime.now(UTC))
        offers.advance(DAY)
        assert (offers.state, list(offers.timers)) == (["a", "d"], ["c"])


@pytest.mark.parametrize("way", ["wall", "midnight"])
@pytest.mark.ci
def test_a_timer_that_keeps_reading_the_real_clock_is_refused(alarm, way: str) -> None:
    alarm.ask(Alarm.plan, [way] * 1010)
    with pytest.raises(InvalidRequest, match=r"'alarm'.*self\.node\.now\(\)"):
        alarm.advance("3d")
    assert len(rings) == 1000


@pytest.mark.parametrize("ways", [["wall"] * 120, ["midnight"] * 30, ["wall", "soon"] * 30, ["past"] * 30, ["soon"] * 30])
def test_finite_chains_and_intended_loops_run_to_their_end(alarm, ways: list[str]) -> None:
    alarm.ask(Alarm.plan, ways)
    alarm.advance("30d")
    assert len(rings) == len(ways)


def test_a_calendar_ticks_at_its_times(alarm) -> None:
    alarm.ask(Alarm.set, {"cron": "0 9 * * *", "tz": "Asia/Tokyo"})
    midnight = alarm.ask(Alarm.now).replace(hour=0, minute=0, second=0, microsecond=0)
    alarm.advance("15d")
    assert rings == [midnight + days * DAY for days in range(1, 16)]


def test_a_calendar_from_on_start_is_shown() -> None:
    class Daily(Alarm):
        def on_start(self) -> None:
            self.set({"cron": "0 9 * * *", "tz": "Asia/Tokyo"})

    with LocalActor(Daily) as actor:
        timer = actor.timers["alarm"]
        assert (timer.cron, timer.tz, timer.every) == ("0 9 * * *", "Asia/Tokyo", None)
        actor.advance(timer.due)
        assert actor.timers["alarm"].due == pytest.approx(timer.due + 86_400)


def test_a_typed_call_refuses_a_bound_method() -> None:
    class Snooze(Alarm):
        def press(self) -> None:
            with pytest.raises(InvalidRequest, match=r"bound method.*such as Cart\.abandon"):
                self.timers.call(self.ring, [])

    with LocalActor(Snooze) as actor:
        actor.ask(Snooze.press)

from collections.abc import Iterator

import pytest

from coterie.testing import LocalActors

from .app import Alarm, Device, Health


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors() as actors:
        actors.register(Device, name="device", each="key")
        yield actors


def report(actors: LocalActors, device: str, battery: int = 80) -> None:
    actors.actor_named("device", Device, key=device).ask(Device.report, battery, next_within=60)


def test_only_a_silent_device_has_an_alarm_and_only_one(actors: LocalActors) -> None:
    report(actors, "pump", battery=3)
    for _ in range(10):
        report(actors, "valve")
        actors.advance("59s")
    assert actors.published == [("alarms", Alarm("pump", 3))]
    assert actors.actor_named("device", Device, key="pump").state() == Health(3, silent=True)


def test_a_device_that_recovers_is_watched_again(actors: LocalActors) -> None:
    for battery in 3, 2:
        report(actors, "pump", battery)
        actors.advance("1h")
    assert actors.published == [("alarms", Alarm("pump", 3)), ("recoveries", "pump"), ("alarms", Alarm("pump", 2))]


def test_a_retired_device_has_no_alarm(actors: LocalActors) -> None:
    report(actors, "pump")
    actors.actor_named("device", Device, key="pump").ask(Device.retire)
    actors.advance("1h")
    assert actors.published == []

"""Plans the ticks of timers with `cron`. Pure code, apart from the zone data.

Those differ between hosts, so no replicated rule may read them. The commit that ends a tick brings the time of the next one.
"""

from __future__ import annotations

from datetime import datetime

from coterie.actors.host_process.imports import IMPORTING
from coterie.proto.record_batch import CRON_HEADER, PLAN_HEADER, RUNG_HEADER, SHIFT_HEADER, UNPLANNED_HEADER
from coterie.state.durable.messages import Identity, Message, Plan, TimerChange


def time_of(message: Message) -> int:
    """Return when a message has first arrived, in milliseconds since the epoch."""
    rung = message.headers.get(RUNG_HEADER, "") if message.headers else ""
    return max(round(Identity.of(message).time * 1000), int(rung or 0))


def shift_in(headers: dict[str, str] | None) -> int:
    """Return by how much a test's frozen clock was ahead when it set this timer."""
    return int((headers or {}).get(SHIFT_HEADER, 0))


def shifted(change: TimerChange, shift: int) -> TimerChange:
    """Convert a timer from a test's frozen clock to the clock of the node."""
    at = max(1, change.at - shift) if change.at else 0
    return change._replace(at=at, headers=(change.headers or {}) | {SHIFT_HEADER: str(shift)})


def first_plan(schedule: str, now: int) -> Plan:
    """Raises InvalidRequest or OverflowError."""
    return _plan(schedule, now, now, "")


def next_plan(tick: Message) -> Plan:
    """Raises InvalidRequest or OverflowError, for example without the zone's data."""
    headers = tick.headers or {}
    shift = shift_in(headers)
    after = int(headers.get(UNPLANNED_HEADER) or time_of(tick))
    plan = _plan(headers[CRON_HEADER], after + shift, round(tick.time * 1000), headers.get(PLAN_HEADER, "").partition(" ")[2])
    return plan._replace(due=plan.due - shift)


def _plan(schedule: str, after: int, now: int, previous: str) -> Plan:
    with IMPORTING:
        from coterie.state.jobs import schedules

    zone = schedules.zone(schedule.rpartition(" ")[2])
    if previous:  # By this host's zone data, the local time of the previous tick may still lie ahead. That tick must not come twice.
        after = max(after, round(datetime.fromisoformat(previous).replace(tzinfo=zone).timestamp()) * 1000)
    due = schedules.parse(schedule).after(after)
    return Plan(due, f"{now} {datetime.fromtimestamp(due // 1000, zone):%Y-%m-%dT%H:%M}")

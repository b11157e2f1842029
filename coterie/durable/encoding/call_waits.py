"""What a call waits for, as `waiting_for` and the error of a late ask show it."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Literal

from coterie.state.durable.wait_queries import ShownWait

_LATEST: Final = datetime(9999, 12, 31, tzinfo=UTC).timestamp()  # A later time fits no `datetime`.


@dataclass(frozen=True, slots=True)
class CallWait:
    """A `sleep` or a `wait_for` that has no outcome yet.

    Attributes:
        kind: The method of `self.node` that has begun it.
        name: The name of the sleep, or of the signal.
        since: When it began, in UTC.
        until: When the sleep ends or the timeout expires, in UTC. None: it has no timeout.
    """

    kind: Literal["sleep", "wait_for"]
    name: str
    since: datetime
    until: datetime | None


def call_wait_of(wait: ShownWait) -> CallWait:
    assert wait.kind != "step"
    return CallWait(wait.kind, wait.name, _moment(wait.since), None if wait.until is None else _moment(wait.until))


def _moment(time: float) -> datetime:
    return datetime.fromtimestamp(min(time, _LATEST), UTC)


def describe_wait(wait: ShownWait) -> str:
    """Say what a call does, as the rest of a sentence about that call."""
    what = f"sleeps in {wait.name!r:.200}" if wait.kind == "sleep" else f"waits for the signal {wait.name!r:.200}"
    return what if wait.until is None else f"{what} until {_moment(wait.until):%Y-%m-%d %H:%M:%S} UTC"

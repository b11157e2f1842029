"""A job as the application has defined it, with the checks of its decorator."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from datetime import UTC, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.durations import seconds
from coterie.actors.state import commands, schedules
from coterie.actors.state.commands import (
    RegisterJob,
)


@attrs.frozen(eq=False)
class Job:
    """A function that runs on a schedule.

    See `schedules` for the format of `schedule`. `grace` and `ttl` are in seconds.
    """

    function: Callable[..., Any]
    name: str
    schedule: str
    tz: tzinfo
    repeat: bool
    grace: float
    ttl: float
    wants_run: bool

    @classmethod
    def of(
        cls, function: Callable[..., Any], every: Any, cron: str | None, tz: str, name: str | None, repeat: bool, grace: Any, ttl: Any
    ) -> Job:
        """Create a job from the arguments of the decorator. Raises InvalidRequest."""
        name = name or getattr(function, "__name__", type(function).__name__)
        if every is not None and cron is not None:
            raise InvalidRequest(f"job {name!r} has every={every!r} and cron={cron!r}; use one of them")
        if cron is None and tz != "UTC":
            raise InvalidRequest(f"job {name!r} has tz={tz!r} without cron; intervals don't depend on the time zone")
        schedule = schedules.every(every) if every is not None else schedules.cron(cron, tz) if cron is not None else schedules.ALWAYS
        try:
            grace, ttl = seconds(grace), seconds(ttl)
        except ValueError as error:
            raise InvalidRequest(f"job {name!r}: grace={grace!r}, ttl={ttl!r}: {error}") from None
        commands.check(RegisterJob(name, "node", "process", schedule, ttl, repeat))
        zone = UTC if tz == "UTC" else ZoneInfo(tz)
        signature = inspect.signature(function)
        wants_run = bool(signature.parameters)
        try:
            signature.bind(*[None] * wants_run)
        except TypeError as error:
            raise InvalidRequest(f"job {name!r}: the function gets only a Run: {error}") from None
        return cls(function, name, schedule, zone, repeat, grace, ttl, wants_run)

    def __str__(self) -> str:
        return f"the job {getattr(self.function, '__qualname__', self.function)}"

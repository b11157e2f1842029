"""A job as the application has defined it, with the checks of its decorator."""

from __future__ import annotations

from collections.abc import Callable
from datetime import tzinfo

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.arguments import plain, switch
from coterie.actors.runtime.durations import seconds
from coterie.sdk.calls.signatures import job_caller, name_of
from coterie.state import checks
from coterie.state.commands import RegisterJob
from coterie.state.jobs import schedules


@attrs.frozen(eq=False)
class Job:
    """A function that runs on a schedule."""

    function: Callable[..., object]  # This is either `defined`, or an adapter that passes the `Run` by keyword.
    name: str
    schedule: str  # The module `schedules` describes the format.
    tz: tzinfo
    repeat: bool
    grace: float  # `grace` and `ttl` are in seconds.
    ttl: float
    wants_run: bool
    defined: Callable[..., object]  # This is the function as the application has defined it.
    process: bool = False

    @classmethod
    def of(
        cls,
        function: Callable[..., object],
        every: object,
        cron: str | None,
        tz: str | tzinfo,
        name: str | None,
        repeat: bool,
        grace: object,
        ttl: object,
        process: object = False,
    ) -> Job:
        """Create a job from the arguments of the decorator. Raises InvalidRequest."""
        name = plain(name) or getattr(function, "__name__", type(function).__name__)
        if every is not None and cron is not None:
            raise InvalidRequest(f"job {name!r} has every={every!r} and cron={cron!r}; use one of them")
        if cron is None and schedules.zone_name(tz) != "UTC":
            raise InvalidRequest(f"job {name!r} has tz={tz!r} without cron; intervals don't depend on the time zone")
        schedule = schedules.every(every) if every is not None else schedules.cron(cron, tz) if cron is not None else schedules.ALWAYS
        try:
            grace, ttl = seconds(grace), seconds(ttl)
        except ValueError as error:
            raise InvalidRequest(f"job {name!r}: grace={grace!r}, ttl={ttl!r}: {error}") from None
        try:
            repeat = switch(repeat)
        except ValueError as error:
            raise InvalidRequest(f"job {name!r}: repeat={repeat!r} {error}") from None
        try:
            process = switch(process)
        except ValueError as error:
            raise InvalidRequest(f"job {name!r}: process={process!r} {error}") from None
        checks.check(RegisterJob(name, "node", "process", schedule, ttl, repeat))
        try:
            call, wants_run = job_caller(function)
        except InvalidRequest as error:
            raise InvalidRequest(f"job {name!r}: {error}") from None
        return cls(call, name, schedule, schedules.zone(schedules.zone_name(tz)), repeat, grace, ttl, wants_run, function, process)

    def named_by_schedule(self) -> Job:
        """Return this job as a further schedule of its function: `sync (every 1h)`."""
        return attrs.evolve(self, name=f"{self.name} ({self.schedule})")

    def __str__(self) -> str:
        return f"the job {name_of(self.defined)}"

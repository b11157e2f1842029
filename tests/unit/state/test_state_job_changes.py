"""Operators' commands for jobs in the state machine, and the warnings about jobs."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from coterie.state.codec import decode_result, encode
from coterie.state.commands import NOTHING, Claim, EndProcess, Finish, Granted, Refused, RegisterJob, Taken
from coterie.state.jobs.commands import ChangeJob, SkipMissedRuns
from coterie.state.jobs.reports import job_warnings, jobs_status
from coterie.state.state import SharedState

MINUTE = 60_000


class Job:
    """A job that is due each minute. Its state passes through a snapshot after each command."""

    def __init__(self, schedule: str = "every 1m") -> None:
        self.state, self.schedule = SharedState(), schedule
        self.register(1)

    def apply(self, command: Any) -> Any:
        result = decode_result(self.state.apply(self.state.index + 1, *encode(command)))
        self.state = SharedState.restored(self.state.snapshot())
        return result

    def register(self, time: int) -> None:
        self.apply(RegisterJob("job", "n1", "7-a", self.schedule, 10.0, time=time))

    def claim(self, due: int, time: int = 0) -> Any:
        return self.apply(Claim("job", due, "n1", "7-a", self.state.index, 10.0, time or due))

    def run(self, due: int, outcome: str, lasts: int = 1) -> None:
        self.apply(Finish("job", due, self.claim(due).token, outcome, time=due + lasts))

    def change(self, change: str, time: int) -> Any:
        return self.apply(ChangeJob("job", change, time))

    def due(self, now: int) -> int | None:
        return self.state.jobs["job"].due(now)

    def warnings(self, now: int) -> str:
        return "\n".join(job_warnings(jobs_status(self.state, now)))

    def row_kinds(self) -> list[str]:
        unpacker = msgpack.Unpacker()
        unpacker.feed(b"".join(self.state.snapshot()))
        return [row[0] for row in unpacker]


def test_a_pause_refuses_claims_and_its_due_times_are_not_caught_up() -> None:
    job = Job()
    job.change("pause", 5)
    assert job.due(MINUTE) is None and job.claim(MINUTE) == Taken()  # a process may not know of the pause
    job.apply(EndProcess("n1", "7-a"))
    job.register(2 * MINUTE)
    assert job.claim(2 * MINUTE) == Taken()
    job.change("resume", 2 * MINUTE + 5)
    assert (job.due(2 * MINUTE + 6), job.due(3 * MINUTE)) == (None, 3 * MINUTE)


def test_only_a_snapshot_that_an_earlier_version_would_misread_has_a_new_row() -> None:
    job = Job()
    job.run(MINUTE, "failed")
    assert job.row_kinds() == ["state", "job"]
    job.change("pause", MINUTE + 5)
    assert job.row_kinds() == ["state", "controlled_job"]


def test_a_requested_run_waits_for_the_current_one_and_runs_once() -> None:
    job = Job()
    token = job.claim(MINUTE).token
    job.change("run", MINUTE)
    assert job.change("run", MINUTE + 9) == NOTHING
    assert job.due(MINUTE + 10) is None and job.claim(MINUTE + 1) == Taken("n1")
    job.apply(Finish("job", MINUTE, token, "succeeded"))
    assert job.due(MINUTE + 10) == MINUTE + 1
    job.run(MINUTE + 1, "succeeded")
    assert job.claim(MINUTE + 1) == Taken() and job.due(2 * MINUTE) == 2 * MINUTE


def test_a_cancelled_run_is_not_repeated_if_its_process_dies() -> None:
    job = Job()
    job.claim(MINUTE)
    job.change("cancel", MINUTE + 5)
    job.apply(EndProcess("n1", "7-a"))
    job.register(MINUTE + 6)
    assert job.due(MINUTE + 7) is None and job.state.jobs["job"].outcomes == {"cancelled": 1}


def test_a_job_that_always_runs_can_be_paused_but_not_requested() -> None:
    job = Job("always")
    assert isinstance(job.change("run", 5), Refused)
    job.change("pause", 5)
    assert job.due(6) is None and job.claim(6) == Taken()
    job.change("resume", 7)
    assert isinstance(job.claim(8), Granted)


def test_skipping_drops_unfinished_runs_and_the_times_until_a_process_returns() -> None:
    job = Job()
    job.claim(MINUTE)
    job.apply(SkipMissedRuns())
    assert not job.state.ownership.of_process("n1", "7-a")
    job.register(9 * MINUTE + 5)
    assert (job.due(9 * MINUTE + 6), job.due(10 * MINUTE)) == (None, 10 * MINUTE)


@pytest.mark.parametrize(("usual", "warns"), [(1, True), (2 * MINUTE, False)])
def test_a_run_may_hang_if_it_holds_back_two_others_and_is_unusually_long(usual: int, warns: bool) -> None:
    job = Job()
    job.run(MINUTE, "succeeded", usual)
    job.claim(5 * MINUTE)
    job.claim(6 * MINUTE)
    assert not job.warnings(6 * MINUTE)
    job.claim(7 * MINUTE)
    assert ("may hang: its run on n1, in process 7," in job.warnings(7 * MINUTE)) == warns
    assert "may hang" in job.warnings(10 * MINUTE)


def test_the_run_of_a_rare_job_may_hang_after_an_hour() -> None:
    job = Job("every 24h")
    job.claim(MINUTE)
    assert not job.warnings(60 * MINUTE) and "may hang" in job.warnings(61 * MINUTE)


def test_a_job_that_always_runs_recovers_without_returning() -> None:
    job = Job("always")
    job.run(MINUTE, "failed")
    job.run(2 * MINUTE, "failed")
    job.claim(3 * MINUTE)
    assert job.warnings(3 * MINUTE).startswith("the last 2 runs of the job 'job' failed") and not job.warnings(999 * MINUTE)

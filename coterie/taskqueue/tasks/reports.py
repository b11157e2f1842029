"""Sends the starts, progress and endings of attempts to the cluster. Pure code.

A short attempt costs one command, which reports its end and so frees its slot. Commands share entries of the log where they can.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coterie.sdk.calls.core import UNCALLED, Ending, Runner
from coterie.sdk.link import batching
from coterie.state.codec import decode_result
from coterie.state.commands import NOTHING
from coterie.state.tasks.commands import EndAttempt, NoteAttempt, Outcome
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.intake import Intake
from coterie.taskqueue.tasks.options import MAX_SECONDS
from coterie.taskqueue.tasks.slots import RETRY_PAUSE

GATHER: Final = 0.002  # The report of an attempt waits this many seconds for other attempts that may end soon.
SHARE: Final = 0.02  # A report waits this many seconds instead while short tasks stream in, and the reserve keeps the slots busy.
MOST_SHARED: Final = 42  # At most this many reports wait for `SHARE`. A killed process repeats their tasks.
MAX_BACKOFF: Final = 600.0  # The back-off grows to at most this many seconds, unless the task's own `backoff` is longer.
BEGUN_AFTER: Final = 0.1  # An attempt records that it has begun after this many seconds. Shorter attempts save that command.
PROGRESS_PAUSE: Final = 0.5  # At least this many seconds pass between two commands with the progress of one attempt.
TICK: Final = 0.02  # This many seconds pass between checks whether an event loop has called a function.
SHORTEST_COMMIT, LONGEST_COMMIT = 0.01, 0.1  # A commit is assumed to take between these two numbers of seconds.


class Reports:
    """The commands about the attempts of one process. Call `flush` at `flush_at`."""

    def __init__(self, runner: Runner, intake: Intake, wake: Callable[[float], object]) -> None:
        self._runner = runner
        self._intake = intake
        self._now = runner.now
        self._wake = wake  # This callback schedules a call of `resend` and `note` for a given time.
        # Reports don't share an outbox with `Work`, which a node refuses if it can't apply the log.
        self._outbox = batching.Outbox(runner.holder_ports)
        self._unsent: list[EndAttempt | NoteAttempt] = []
        self._young: set[Attempt] = set()  # These attempts began together and still run. If they are short, they can share a report.
        self._young_until = -math.inf
        self._gather_until = math.inf  # The commands in the outbox may wait until this time.
        self._shared = 0  # This many commands in the outbox wait for `SHARE`.
        # This holds each attempt by its task's id and its token, until the cluster knows its end.
        self.open: dict[tuple[str, int], Attempt] = {}
        self.commit = SHORTEST_COMMIT  # This is the moving average of the seconds until the cluster answers.
        self.flush_at = math.inf

    def confirm(self, attempt: Attempt, then: Callable[[bool], object]) -> None:
        """Record a start before it happens. `then` learns whether the log has it."""
        attempt.noted = True
        command = NoteAttempt(attempt.task.id, attempt.token, "begun")
        self._outbox.add(command, lambda outcome: then(isinstance(outcome, bytes) and decode_result(outcome) != NOTHING))

    def started(self, attempt: Attempt) -> None:
        if attempt.since >= self._young_until:
            self._young = set()
            self._young_until = attempt.since + GATHER
        self._young.add(attempt)
        self._wake(attempt.since + BEGUN_AFTER)

    def note(self, attempt: Attempt, now: float) -> None:
        """Send the progress of an attempt, or that it has begun, if that is due."""
        if attempt.reported or (attempt.noted and attempt.progress is None):
            return
        due = attempt.since + BEGUN_AFTER if attempt.progress is None else attempt.progress_at
        if now < due or attempt.awaits_loop:
            self._wake(max(due, now + TICK))
        else:
            self._send_note(attempt)

    def _send_note(self, attempt: Attempt) -> None:
        progress = attempt.progress
        attempt.progress = None
        attempt.noted = True
        if progress is not None:
            attempt.progress_at = math.inf  # No progress is sent until the answer, so that no later report can overtake this one.

        def answered(sent: float, outcome: batching.Outcome) -> None:
            self._intake.answered(sent, self._now())
            if not isinstance(outcome, bytes):
                attempt.noted = False
                attempt.progress = attempt.progress or progress
            if progress is not None:
                attempt.progress_at = self._now() + PROGRESS_PAUSE
            if attempt.progress is not None or not attempt.noted:
                self._wake(self._now() + PROGRESS_PAUSE)

        event = "begun" if progress is None else "progress"
        self._intake.sent()
        self._outbox.add(NoteAttempt(attempt.task.id, attempt.token, event, 0, *(progress or ())), partial(answered, self._now()))

    def overdue(self, attempt: Attempt, ending: Ending) -> None:
        attempt.noted = True
        outcome = ending.outcome  # This outcome counts if the process dies before the function ends.
        excuse = "" if outcome is Outcome.RAISED else outcome.cause or outcome.ending
        self._send(NoteAttempt(attempt.task.id, attempt.token, "overdue", self._runner.milliseconds(), text=excuse), self._now())

    def room(self) -> int:
        """Return how many attempts may end before the runner must send their reports."""
        return MOST_SHARED - self._shared if self._shared < MOST_SHARED else MOST_SHARED

    def end(self, endings: Sequence[tuple[Attempt, Ending]], ahead: int, any_queued: bool) -> None:
        """Send endings, together with others if that delays no task. See `Work.ahead`."""
        now = self._now()
        time = self._runner.milliseconds()
        # The caller of a lone task may wait for its result, and the next task of a key does wait. So those are sent at once.
        may_share = len(self.open) > 2 and not self._runner.leaving
        for attempt, ending in endings:
            outcome = ending.outcome
            self._young.discard(attempt)
            if attempt.progress is not None:
                self._send_note(attempt)
            if may_share and self._shared < ahead // 3 and not attempt.task.key and outcome not in UNCALLED:
                self._shared += 1
                until = now + SHARE if self._shared < MOST_SHARED else now
            else:
                until = now + GATHER if any_queued else self._young_until if self._young else now
            self._gather_until = min(until, self._gather_until)
            due = time if outcome is Outcome.SUCCEEDED else time + int(min(self._pause(attempt, ending), MAX_SECONDS) * 1000)
            self._send(EndAttempt(attempt.task.id, attempt.token, outcome.ending, ending.data, ending.error, due, time, outcome.cause), now)

    def _pause(self, attempt: Attempt, ending: Ending) -> float:
        if ending.after is not None or ending.outcome.ending not in ("raised", "postponed"):
            return ending.after or 0.0
        backoff = attempt.options.backoff
        longest: float = min(backoff * 2 ** min(attempt.task.failures, 32), max(MAX_BACKOFF, backoff))
        return longest * (1 + self._runner.ports.random()) / 2  # The jitter keeps tasks that failed together from returning together.

    def _send(self, command: EndAttempt | NoteAttempt, now: float) -> None:
        """Send a command until the cluster has it, or the attempt's end."""
        if (command.id, command.token) in self.open:
            self._intake.sent()
            self._outbox.add(command, partial(self._answered, command, now))

    def _answered(self, command: EndAttempt | NoteAttempt, sent: float, outcome: batching.Outcome) -> None:
        now = self._now()
        self._intake.answered(sent, now)
        if not isinstance(outcome, bytes):
            self._unsent.append(command)
            self._wake(now + RETRY_PAUSE)
        elif isinstance(command, EndAttempt):
            self.open.pop((command.id, command.token)).untie()
            took = min(max(now - sent, SHORTEST_COMMIT), LONGEST_COMMIT)
            self.commit += (took - self.commit) / 16

    def resend(self) -> None:
        unsent, self._unsent = self._unsent, []
        for command in unsent:
            self._send(command, self._now())

    def flush(self, any_queued: bool) -> None:
        more_may_end = any_queued or self._young or self._shared
        if more_may_end and self._now() < self._gather_until < math.inf:
            self.flush_at = self._gather_until
            return
        self.flush_at = self._outbox.flush_when_idle()
        self._shared = 0
        if self.flush_at == math.inf:  # The outbox is empty.
            self._gather_until = math.inf

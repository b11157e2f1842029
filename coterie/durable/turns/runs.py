"""Describes the attempts of a turn for the history. Pure code.

Its reports join a commit that leaves anyway. Without a history they have no values, and concern only messages that run again.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import Final

import coterie
from coterie.actors.errors import describe
from coterie.actors.handler_messages import REQUEUED
from coterie.durable.turns.commits import Batch
from coterie.proto.record_batch import CLASS_HEADER, IDENTITY_HEADER
from coterie.sdk import INTERNAL_PACKAGES
from coterie.state.durable.history_tables import class_of
from coterie.state.durable.journal_values import KEPT_BYTES, KEPT_STEPS, KEPT_TEXT, Cut, RetryLimits, Run, RunEvent, cut
from coterie.state.durable.messages import Identity, Message, TimerChange
from coterie.state.tables import pack

KEPT_TIMERS: Final = 20
KEPT_FRAMES: Final = 8  # A stored traceback keeps its first four and its last four frames.
KEPT_TRACEBACK: Final = 2000  # A stored traceback keeps at most this many characters.
# Tracebacks omit the frames from these folders, which would push out the application's frames.
_OWN_FILES: Final = tuple(f"{Path(coterie.__file__).with_name(name)}/" for name in INTERNAL_PACKAGES)


def traceback_without_text(error: BaseException) -> str:
    """Return a traceback without the error's text, so that it needs no erasure."""
    frames = [each for each in traceback.walk_tb(error.__traceback__) if not each[0].f_code.co_filename.startswith(_OWN_FILES)]
    del frames[KEPT_FRAMES // 2 : -KEPT_FRAMES // 2]
    text = "".join(traceback.StackSummary.extract(iter(frames)).format())
    return text and f"{text}{type(error).__name__}"[-KEPT_TRACEBACK:].encode(errors="replace").decode()


class Runs:
    """Collects the facts about the current attempt, until `end` reports them."""

    def __init__(self, has_values: bool) -> None:
        self._has_values = has_values
        self._unsent: list[Run] = []
        self._clear()

    def _clear(self) -> None:
        self.event: RunEvent = "passed"
        self.findings: tuple[str, ...] = ()
        self.has_cut_step = False  # Whether a running step was cut off from outside, and not ended by its own error.
        self._error = ""
        self.traceback = ""
        self.limits: RetryLimits | None = None
        self._timers: tuple[tuple[str, bool], ...] = ()
        self._errors: dict[bytes, str] = {}
        self._unrun: tuple[bytes, ...] = ()
        self._effects: tuple[Cut | None, int | None, bool, tuple[int, int]] = (None, 0, False, (0, 0))

    def _text(self, error: str) -> str:
        return error[:KEPT_TEXT] if self._has_values else class_of(error[:KEPT_TEXT])

    def resume(self, message: Message, attempt: int) -> None:
        """Note that an attempt begins with the journal of an earlier one."""
        identity = Identity.of(message)
        self._unsent.append(Run("resumed", identity.topic, identity.seq, attempt=attempt))

    def fail_step(self, step: bytes, error: BaseException) -> None:
        if len(self._errors) < KEPT_STEPS:
            self._errors[step] = self._text(describe(error))

    def skip_step(self, step: bytes) -> None:
        """Note that no function has run for a stored start."""
        if len(self._unrun) < KEPT_STEPS:
            self._unrun += (step,)

    def fail(self, event: RunEvent, error: str) -> None:
        self.event = event
        self._error = self._text(error)

    def succeed(self, state: bytes | None, rows: int, deletes: bool, outputs: tuple[int, int]) -> None:
        self.event = "succeeded"
        if state is None or deletes:
            self._effects = None, rows, deletes, outputs
        elif self._has_values:
            self._effects = cut(state), rows, deletes, outputs
        else:
            # The report omits the new state, so it gives None for the number of rows too, which means "effects unknown". With a number
            # there, a reader would take the missing state for an unchanged state.
            self._effects = None, None, deletes, outputs

    def note_timers(self, changes: Iterable[TimerChange]) -> None:
        if self._has_values:
            self._timers = tuple((each.name, each.data is not None) for each in islice(changes, KEPT_TIMERS))

    def end(self, message: Message, attempt: int, seconds: float | None, has_journal: bool, batch: Batch) -> None:
        """Report an attempt. With `seconds=None`, its message ends without a call."""
        topic, seq = Identity.of(message)[:2]
        mail = 0 if message.topic else message.seq
        run = Run(self.event, topic, seq, mail, attempt, seconds, self._error, *self._effects, tuple(self._errors.items()), self.findings)
        run.traceback = self.traceback
        run.timers = self._timers
        run.unrun = self._unrun
        run.limits = self.limits
        run.lacks_journal = not has_journal
        if message.topic or self.findings:
            run.message = self._excerpt(message)
            run.size = len(message.data or b"")
        self._unsent.append(run)
        self._clear()
        size = len(pack(run))
        batch.size += size  # The report counts towards the batch's size, so that the command stays within its limit.
        batch.growth -= size  # The report doesn't count as growth, because a history doesn't grow on a full disk.

    def _excerpt(self, message: Message) -> Message:
        given = message.headers or {}
        headers = {
            name: text[:KEPT_TEXT] for name, text in given.items() if name in (CLASS_HEADER, IDENTITY_HEADER, REQUEUED, "traceparent")
        }
        return message._replace(data=message.data and message.data[: KEPT_BYTES if self._has_values else 0], headers=headers)

    def take(self) -> tuple[Run, ...]:
        runs = tuple(self._unsent)
        self._unsent.clear()
        return runs

"""The stored details of a task of `django.tasks`, beyond its `TaskRecord`.

Django's results have the arguments and all attempts, but a record keeps neither. So each attempt writes a `Report`: as its result, or as
its notes if it fails. An attempt whose process dies writes none, and `report_of` infers it from the record.
"""

from __future__ import annotations

import json
from typing import Any, Final

import msgpack
import msgspec

from coterie.actors.errors import PayloadTooLarge
from coterie.sdk.calls import notes
from coterie.state.tasks.commands import TaskRecord

# Together, these limits keep a report below the 1 MiB of a result.
MAX_CALL: Final = 512 << 10  # bytes of JSON
MAX_VALUE: Final = 256 << 10
MAX_METADATA: Final = 16 << 10
MAX_OLD_TRACEBACK: Final = 500  # the latest `FULL_TRACEBACKS` attempts have `notes.MAX_TRACEBACK`
FULL_TRACEBACKS: Final = 5
MAX_ATTEMPTS: Final = 100  # with details; a task that raises `Retry` may have any number

UNKNOWN_WORKER: Final = "unknown"
LOST: Final = "coterie.actors.errors.RunLost"
HOOK_FAILED: Final = "coterie.actors.errors.HookFailed"
UNDECODABLE: Final = "coterie.actors.errors.UndecodablePayload"


class Attempt(msgspec.Struct, frozen=True):
    """One attempt. `started` is in milliseconds since the epoch, or 0 if unknown."""

    worker: str
    started: int = 0
    exception: str = ""
    traceback: str = ""


class Report(msgspec.Struct):
    """The history of a task.

    Attributes:
        seen: `TaskRecord.attempt` when this was written.
        handed_back: The attempt after `seen` has not called the function.
        omitted: The number of attempts before `attempts`.
        started: When the first known attempt began.
        call, value: The call and the return value, after a success.
        metadata: Only django-tasks 0.11 has it.
    """

    seen: int = 0
    handed_back: bool = False
    omitted: int = 0
    started: int = 0
    attempts: list[Attempt] = []
    call: Any = None
    value: Any = None
    metadata: dict[str, Any] = {}

    def add(self, attempt: Attempt) -> None:
        self.started = self.started or attempt.started
        self.attempts.append(attempt)
        if len(self.attempts) > FULL_TRACEBACKS:
            old = self.attempts[-FULL_TRACEBACKS - 1]
            self.attempts[-FULL_TRACEBACKS - 1] = msgspec.structs.replace(old, traceback=notes.end_of(old.traceback, MAX_OLD_TRACEBACK))
        if len(self.attempts) > MAX_ATTEMPTS:
            del self.attempts[0]
            self.omitted += 1

    def withdraw(self) -> None:
        """Remove the latest attempt, because it has not called the function."""
        self.seen, self.handed_back = self.seen - 1, True
        if self.attempts.pop().started == self.started and not any(each.started for each in self.attempts):
            self.started = 0

    def fail(self, error: BaseException) -> None:
        """Add an error to the latest attempt."""
        self.attempts[-1] = msgspec.structs.replace(self.attempts[-1], **notes.Raised.of(error)._asdict())

    def encode(self) -> bytes:
        fields = msgspec.structs.asdict(self) | {"attempts": [msgspec.structs.asdict(each) for each in self.attempts]}
        return to_json(fields)


def to_json(value: Any, what: str = "", limit: int | None = None) -> bytes:
    """Encode a normalized value. Raises PayloadTooLarge."""
    data = notes.to_json(value)
    if limit is not None and len(data) > limit:
        raise PayloadTooLarge(f"{what} {len(data)} bytes of JSON, and the limit is {limit}; store the data elsewhere, and pass its id")
    return data


def report_of(record: TaskRecord) -> Report:
    """Return the history of a task, with lost attempts and the one that runs."""
    report = msgspec.convert(json.loads(record.result), Report) if record.result else Report()
    run = record.run
    lost = record.attempt - report.seen - (run is not None)
    if report.handed_back and not record.declined:  # format 5 counts such an attempt
        lost -= 1
    for left in range(lost, 0, -1):
        reason = record.error if left == 1 and record.state == "failed" else "its process has stopped, died or run out of time"
        report.add(_unreported(reason))
    if record.state == "failed" and report.handed_back and lost <= 0:  # Django's users expect an error in each failed task
        report.add(Attempt(UNKNOWN_WORKER, 0, UNDECODABLE, f"{record.error}\n"))
    if run is not None:  # the id of a client contains its process
        report.add(Attempt(run.node if run.node.endswith(run.process) else f"{run.node}/{run.process}", run.started))
    report.seen, report.handed_back = record.attempt, False
    return report


def _unreported(reason: str) -> Attempt:
    if reason.startswith("HookFailed"):  # a hook runs outside the function that writes the report
        return Attempt(UNKNOWN_WORKER, 0, HOOK_FAILED, f"{reason}\n")
    return Attempt(UNKNOWN_WORKER, 0, LOST, f"The attempt was lost: {reason}\n")


def call_of(record: TaskRecord, report: Report) -> dict[str, Any] | None:
    """Return a task's function, arguments and options. None if it was cancelled."""
    call: dict[str, Any] | None = decode_call(record.arguments) if record.arguments else report.call
    return call


def decode_call(arguments: bytes) -> dict[str, Any]:
    """Return the call in `TaskRecord.arguments`."""
    call: dict[str, Any] = json.loads(msgpack.unpackb(arguments)["call"])
    return call

"""The rules for steps that run as tasks, from format 15 on. Pure code.

Such a step has the same entry as any other, so a deploy may change where it runs. While its task exists, it also has an open wait.
The rule that ends the task stores the outcome. A failure has the number of its try, so that the call counts it once.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from coterie.proto.formats import FORMAT_15
from coterie.state.durable import paths
from coterie.state.durable.asks import Party
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import TRY, EventKind, Notes, Step, TaskEnding, TaskTry
from coterie.state.durable.messages import Output
from coterie.state.durable.node_waits import OpenWait
from coterie.state.tables import text_key
from coterie.state.tasks.commands import TaskRecord
from coterie.state.tasks.steps import STEP_PREFIX

if TYPE_CHECKING:
    from coterie.state.durable.node_waits import Actors, NodeWaits

# The node checks a task once it has waited so many milliseconds, and again whenever its age has doubled, up to the second interval.
FIRST_CHECK: Final = 5000
LONGEST_CHECK: Final = 600_000
_STOPPING: Final = b"stopping"  # An open wait has this `digest` once its call has asked the task to stop.
_decode_output: Final = msgspec.msgpack.Decoder(Output).decode


class Tasks(Protocol):
    """The part of the tasks that steps use."""

    def start(self, task_id: str, command: bytes) -> str:
        """Enqueue a task, unless it exists. Returns why that is impossible, or ""."""

    def stop(self, task_id: str) -> None: ...

    def is_delayed(self, task_id: str) -> bool: ...

    def has_moved(self, task_id: str, command: bytes) -> bool:
        """Return whether a task waits for another function than a command names."""

    def has_worker(self, task_id: str) -> bool | None:
        """Return whether any process has the task's function. None: there is no task."""


class TaskSteps:
    """The steps of all actors whose tasks wait or run."""

    tasks: Tasks

    def __init__(self, table: Actors, waits: NodeWaits) -> None:
        self._table = table
        self._clock = table.clock
        self._journals = table.journals
        self._waits = waits
        waits.on_task_stop = self._abandon
        waits.on_task_due = self._check
        self._journals.has_task = lambda party, entry: self._find(party, Step(entry.id, "", 0, entry.label)) is not None

    def has_work(self, actor: str) -> bool:
        """Return whether a task of an actor's steps runs, or waits for a slot."""
        return any(each.kind is EventKind.STEP and not self.tasks.is_delayed(_task_id(actor, each)) for each in self._waits[actor])

    def take_notes(self, party: Party, notes: Notes, repeated: Sequence[Step]) -> None:
        """Take the tries of a commit, and the steps that begin again in its process."""
        if self._clock.format < FORMAT_15:
            return
        for step in repeated:  # A deploy may have turned the step's task into a plain function.
            if (wait := self._find(party, step)) is not None:
                self._drop(party.actor, wait)
            self._journals.forget_failed_try(party, journal_key(party.key, step.topic, step.seq), step.id)
        for each in notes.tasks:
            if self._journals.is_strict(party, each.step.topic, each.step.seq):
                self._begin(party, each, notes)

    def _new_wait(self, party: Party, step: Step, number: int = 0) -> OpenWait:
        now = self._clock.milliseconds
        return OpenWait(party.key, step.topic, step.seq, step.id, EventKind.STEP, step.name, now, now + FIRST_CHECK, after=number)

    def _find(self, party: Party, step: Step) -> OpenWait | None:
        return self._waits[party.actor].get(self._new_wait(party, step).row)

    def _begin(self, party: Party, wanted: TaskTry, notes: Notes) -> None:
        step = wanted.step
        row = journal_key(party.key, step.topic, step.seq)
        opened = self._find(party, step)
        if opened is not None and wanted.command and self.tasks.has_moved(_task_id(party.actor, opened), wanted.command):
            self._drop(party.actor, opened)
            opened = None
        outcome = self._table.asks.outcome(party, step.id, b"")
        is_new = opened is None and (outcome is None or _is_outdated(outcome, wanted))
        if is_new or step.id in notes.inputs:
            self._journals.begin_steps(party, [step], notes.inputs)
        if opened is not None and not wanted.command:
            self._stop(party.actor, opened)
        if not is_new:
            return
        self._journals.forget_failed_try(party, row, step.id)
        rows = self._journals[party.actor]
        paths.mark_as_newer(rows.entries, row, rows.journals[row].count, self._clock.time)
        wait = self._new_wait(party, step, wanted.number)
        if not wanted.command:
            self._end(party.actor, wait, _failure(wait, TaskEnding.STOPPED, ""))
        elif refusal := self.tasks.start(_task_id(party.actor, wait), wanted.command):
            self._end(party.actor, wait, _failure(wait, TaskEnding.FAILED, f"its task was refused: {refusal}"))
        else:
            self._waits.open(party.actor, wait)

    def _stop(self, actor: str, wait: OpenWait) -> None:
        """Remove a task that waits. One that runs keeps its wait open, and may succeed."""
        self._waits[actor].replace(wait.row, wait._replace(digest=_STOPPING))
        self.tasks.stop(_task_id(actor, wait))

    def _abandon(self, actor: str, wait: OpenWait) -> None:
        """Stop the task of a step for which its call no longer waits."""
        # The call's further work must still follow the end of the run, and a requeue must not repeat a run that succeeds.
        if self._journals.find(Party(actor, wait.key), wait.topic, wait.seq) is not None:
            self._stop(actor, wait)
        else:
            self._drop(actor, wait)

    def _drop(self, actor: str, wait: OpenWait) -> None:
        """Stop a task, and give its step no outcome."""
        self._waits.close(actor, wait)
        self.tasks.stop(_task_id(actor, wait))

    def _check(self, actor: str, wait: OpenWait) -> None:
        """Look after the task of a wait that was due, and is not open."""
        has_worker = self.tasks.has_worker(_task_id(actor, wait))
        if has_worker is None:  # Only damage on a disk can cause this.
            self._end(actor, wait, _failure(wait, TaskEnding.FAILED, "its task is lost"))
            return
        now = self._clock.milliseconds
        self._waits.open(actor, wait._replace(due=now + min(max(now - wait.since, FIRST_CHECK), LONGEST_CHECK)))
        if not has_worker:  # A deploy may have moved the task, or made it a plain function, which only the call can find out.
            self._journals.on_outcome(Party(actor, wait.key), wait.id)

    def task_ended(self, task: TaskRecord) -> None:
        """Give its outcome to the step of a task, if that still needs one."""
        try:
            place = base64.urlsafe_b64decode(task.id.removeprefix(STEP_PREFIX) + "==")
        except ValueError:  # An application has chosen this id.
            return
        actor = next((name for name, rows in self._waits.items() if rows and text_key(name) == place[:16]), None)
        if actor is not None and (wait := self._waits[actor].get(place[16:])) is not None and wait.kind is EventKind.STEP:
            self._waits.close(actor, wait)
            self._end(actor, wait, _outcome_of(task, wait))

    def _end(self, actor: str, wait: OpenWait, outcome: Output) -> None:
        party = Party(actor, wait.key)
        if self._table.asks.outcome(party, wait.id, b"") is None:  # An earlier attempt may have stored the result of a plain function.
            self._journals.end_wait(party, wait.topic, wait.seq, wait.id, outcome)


def _task_id(actor: str, wait: OpenWait) -> str:
    return STEP_PREFIX + base64.urlsafe_b64encode(text_key(actor) + wait.row).decode().rstrip("=")


def _is_outdated(outcome: Output, wanted: TaskTry) -> bool:
    """Return whether the call has seen this failure, so that a try may replace it."""
    if outcome.target == TaskEnding.STOPPED:
        return bool(wanted.command)
    return outcome.target == TaskEnding.FAILED and int((outcome.headers or {})[TRY]) < wanted.number


def _failure(wait: OpenWait, ending: TaskEnding, text: str) -> Output:
    return Output("error", ending.value, text.encode(), {TRY: str(wait.after)})


def _outcome_of(task: TaskRecord, wait: OpenWait) -> Output:
    if task.state == "cancelled":
        return _failure(wait, TaskEnding.STOPPED if wait.digest == _STOPPING else TaskEnding.FAILED, "its task was cancelled")
    try:
        reported = _decode_output(task.result)
    except msgspec.DecodeError, ValueError:
        return _failure(wait, TaskEnding.UNSTORABLE if task.state == "succeeded" else TaskEnding.FAILED, task.error)
    if task.state == "succeeded":
        return Output("reply", "", reported.data, reported.headers)
    return Output("error", TaskEnding.RAISED.value, reported.data, (reported.headers or {}) | {TRY: str(wait.after)})

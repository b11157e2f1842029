"""Tries the steps that run as tasks. Pure code.

Such a step never ends while its task may still run, or an undo could overtake it. So the call asks the node to stop the task, and
the outcome of that task decides. `state/durable/task_steps` has the node's side.
"""

from __future__ import annotations

import math

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import InvalidRequest, StepTaskFailed, TaskFailed
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.failures import unstorable
from coterie.durable.encoding.step_errors import decode_step_error
from coterie.durable.turns.asks import RUN, StepStart, Wait, is_task
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.wait_errors import describe_wait
from coterie.durable.turns.wait_table import Waiter
from coterie.durable.turns.wait_tries import RetriedWaits
from coterie.state.durable.journal_values import TRY, MarkKind, TaskEnding
from coterie.state.durable.messages import Identity, Output, size_of


class TaskWaits(RetriedWaits):
    """The layer of `Waits` that takes the outcomes of tasks, and stops tasks."""

    def __init__(self, turn: Waiter, around: Surroundings, message: Identity, cursor: Cursor, began: float, blocks: bool) -> None:
        super().__init__(turn, around, message, cursor, began, blocks)
        self._stopped: dict[Tracked, None] = {}  # The method has stopped or left these steps, but their tasks may still run.
        # The latest outcome of these steps says that their tasks have stopped. Asking again could make the call leave and return for ever.
        self._at_rest: set[Tracked] = set()
        self._held_end: LightFuture[None] | None = None  # The call ends once this future is resolved.

    def _is_doomed(self, wait: Tracked) -> bool:
        """Return whether a failed `gather` cancels a wait as soon as nothing runs."""
        raise NotImplementedError

    def _note_earlier_task(self, wait: Tracked) -> None:
        """Let a plain function, which was a task before a deploy, first stop that task."""
        if isinstance(wait.start, StepStart) and wait.start.task is None and wait.start.entry_id in self._cursor.path.tasks:
            wait.start.task = b""

    def _send_try(self, wait: Tracked, stops: bool) -> None:
        """Ask for the outcome of the current try. With `stops`, no task starts for it."""
        assert isinstance(wait.start, StepStart)
        request = self._new_request(wait, wait.phase if wait.phase is TrackedPhase.ENDED else TrackedPhase.WAITING)
        assert isinstance(request, StepStart)
        self._at_rest.discard(wait)
        request.run_as_task(b"" if stops else wait.start.task)
        request.number = wait.failures
        batch = self._turn.batch()
        batch.begun.append(request)
        batch.size += request.size + len(request.name)

    def _begin_try(self, wait: Tracked) -> None:
        if is_task(wait.start):
            self._send_try(wait, stops=self._is_doomed(wait))
        else:
            super()._begin_try(wait)

    def _end_for_good(self, wait: Tracked, kind: MarkKind) -> None:
        has_no_task = wait.phase is TrackedPhase.PAUSED or wait in self._at_rest or kind is MarkKind.EXHAUSTED
        if has_no_task or not is_task(wait.start):
            super()._end_for_good(wait, kind)
        elif wait.interruption is None:
            wait.interruption = kind
            wait.give_up_at = math.inf  # A time that has passed would bring the call back at once, whenever it leaves.
            self._cancelling = wait if kind is MarkKind.CANCELLED else self._cancelling
            self._send_try(wait, stops=True)

    def _stop_doomed(self) -> None:
        for wait in list(self._in[TrackedPhase.WAITING]):
            if isinstance(wait.request, StepStart) and wait.request.task and self._is_doomed(wait):
                self._send_try(wait, stops=True)

    def _note_stopped(self, wait: Tracked) -> None:
        entry = self._cursor.entries.get(wait.id)
        has_ended_earlier = self._cursor.has_end(wait.id) and entry is not None and entry.size > 0
        if is_task(wait.start) and wait.has_begun and not has_ended_earlier:
            self._stopped[wait] = None
            if self._held_end is not None:
                self._send_try(wait, stops=True)

    def _await_stopped(self) -> bool:
        """Return whether a stopped step may still run. If so, find out when it ends."""
        for wait in self._stopped:
            if wait.request is None:
                self._send_try(wait, stops=True)
        return bool(self._stopped)

    def _forget_stopped(self) -> None:
        while self._stopped:
            self._move(self._stopped.popitem()[0], TrackedPhase.ENDED)
        self._release_end()

    def _hold_end(self, ended: LightFuture[None]) -> None:
        """Stop all tasks, and then resolve a future. A tell or a caller may be the undo."""
        self._held_end = ended
        if self._is_ending or not self._cursor.is_done:  # The attempt fails anyway.
            self._forget_stopped()
            return
        self._awaits_tasks = self._is_ending = True
        for wait in [*self._in[TrackedPhase.WAITING], *self._in[TrackedPhase.HELD]]:  # An error has left these behind.
            self._note_stopped(wait)
        if self._turn.is_closing and self._stopped:
            self.has_withheld_step = True
        elif not self._await_stopped():
            self._release_end()

    def _release_end(self) -> None:
        if self._held_end is not None and not self._stopped:
            ended, self._held_end = self._held_end, None
            ended.set(None)

    def answered(self, request: Wait, outcome: Output) -> None:
        wait = None if outcome is RUN else self._requests.get(request)
        # A deploy may have turned the task into a plain function, which then finds the failure of that task.
        is_failure = outcome.kind == "error" and TRY in (outcome.headers or ())
        if wait is None or request.mark_id or not (is_task(wait.start) or (is_failure and isinstance(wait.start, StepStart))):
            super().answered(request, outcome)
            return
        assert isinstance(request, StepStart)
        ending = TaskEnding(outcome.target) if is_failure else None
        is_counted = ending is TaskEnding.FAILED and int((outcome.headers or {})[TRY]) < wait.failures
        if is_counted and wait.phase is not TrackedPhase.READING:  # A node that is behind has the earlier try.
            self._turn.read_outcome(request)
            return
        if wait in self._stopped:
            del self._stopped[wait]
            wait.has_succeeded = outcome.kind != "error"
            self._move(wait, TrackedPhase.HELD if self._open.get(wait.id) is wait else TrackedPhase.ENDED)
            self._release_end()
        elif is_counted:
            self._move(wait, TrackedPhase.HELD)
        else:
            self._take_ending(wait, ending, outcome)
        self._advance()
        self._turn.follow_waits()

    def _take_ending(self, wait: Tracked, ending: TaskEnding | None, outcome: Output) -> None:
        if self._cancelling is wait:
            self._cancelling = None
        assert isinstance(wait.start, StepStart)
        wait.start.task = wait.start.task or None  # A plain function may have waited for the task of earlier code.
        text = outcome.data.decode(errors="replace") if ending else ""
        wait.is_refused = ending is TaskEnding.RAISED
        if ending is None:  # A success wins, and the next wait gets the cancel.
            self._allowance.result_bytes += size_of(outcome) if wait.phase is TrackedPhase.WAITING else 0
            wait.interruption = None
            self._set_ready(wait, outcome)
        elif ending is TaskEnding.UNSTORABLE:
            self.unstorable = unstorable(InvalidRequest(f"{describe_wait(wait.start)} has run, but its result can't be stored: {text}"))
            self.fail(self.unstorable)
        elif wait.interruption is not None:
            super()._end_for_good(wait, wait.interruption)
        elif ending is TaskEnding.STOPPED:  # `_try` finds the reason again, unless a failed `gather` cancels the wait first.
            self._at_rest.add(wait)
            wait.error = wait.error or (TaskFailed(text) if self._is_doomed(wait) else None)
            self._move(wait, TrackedPhase.HELD)
        elif ending is TaskEnding.FAILED:
            self._fail_try(wait, StepTaskFailed(text), text)
        elif is_deliberate(error := decode_step_error(wait.start.name, outcome)):
            wait.failure = MarkKind.RAISED, outcome
            self._set_ready(wait, error)
        else:  # This process can't rebuild the step's error.
            self.fail(error)

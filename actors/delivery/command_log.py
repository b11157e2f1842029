"""Decides which commands the handler applies, and what their callers get."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

import msgspec

from coterie.actors.commands.proposals import Outcome, outcome_again, outcome_of
from coterie.actors.commands.sessions import Result, Row, Sessions
from coterie.proto.command import Command, UnknownCommand, decode_command
from coterie.proto.errors import WireError
from coterie.proto.record_batch import Record


class Step(msgspec.Struct, eq=False, gc=False):
    """A record in the log, and the decision about it."""

    index: int  # This is the index of the command.
    command: Command | None  # The command is None if the record is invalid.
    row: Row | None = None  # This is the command's row in its session.
    again: bool = False  # This is true if the command was applied before.
    given: bool = False  # This is true if the handler gets the command.


class CommandLog:
    """Tracks the commands from the log until this node's handler has applied them.

        decide(records) ──► to_apply() ──► the handler ──► settle(results) ──► answers

    Every record counts as a command, even a retry or an invalid record. Therefore a command's index is the position of its record.

    Attributes:
        position: Index of the last finished command. All earlier commands are finished too.
        answers: (ticket, outcome) of each finished command that was proposed with `origin`. The caller removes them.
        settled: Rows that have received their results. The caller removes them.
    """

    def __init__(self, origin: bytes) -> None:
        self._origin = origin
        self.position = 0
        self.sessions = Sessions()
        self.answers: list[tuple[int, Outcome]] = []
        self.settled: list[Row] = []
        self.counters = {"commands_failed": 0, "commands_repeated": 0, "commands_expired": 0, "commands_malformed": 0}
        self._applied = 0
        self._steps: deque[Step] = deque()

    def begin(self, position: int, sessions: Sessions, applied: int) -> None:
        """Continue after command `position`, with the sessions as of that command.

        Args:
            applied: Index of the last command in the handler's own state. The handler does not get commands up to this index, but later
                decisions depend on them.
        """
        self.position, self.sessions, self._applied = position, sessions, applied
        self._steps.clear()

    @property
    def idle(self) -> bool:
        """Whether all decided records are finished."""
        return not self._steps

    def decide(self, first: int, records: Iterable[Record]) -> None:
        """Decide the next records, numbered from `first`.

        Stops before a record that needs a later version of coterie.

        Raises:
            UnknownCommand: Such a record is next, and no earlier record waits.
        """
        for index, record in enumerate(records, first):
            try:
                command = decode_command(record if record.__class__ is bytes else record[0])
            except UnknownCommand:
                if not self._steps:
                    raise
                return
            except WireError:
                self.counters["commands_malformed"] += 1
                self._steps.append(Step(index, None))
                continue
            self._steps.append(self._decided(index, command))

    def _decided(self, index: int, command: Command) -> Step:
        new = index > self._applied
        if command.session is None:
            return Step(index, command, given=new)
        verdict = self.sessions.decide(index, command.session, command.number)
        row, again = verdict.row, verdict.again
        if again or row is None:
            self.counters["commands_repeated" if again else "commands_expired"] += 1
            new = False
        return Step(index, command, row, again, new)

    def to_apply(self) -> list[tuple[int, str, bytes]]:
        """Return the decided commands that the handler must apply, as (index, op, data)."""
        self._skip()
        return [(step.index, step.command.op, step.command.data) for step in self._steps if step.given and step.command is not None]

    def settle(self, results: Iterable[Result]) -> None:
        """Process the handler's results, which may cover only a prefix of `to_apply`."""
        for result in results:
            if not self._steps[0].given:
                self._skip()
            self._finish(result)
        self._skip()

    def _skip(self) -> None:
        """Finish the commands before the next one that the handler applies."""
        while self._steps and not self._steps[0].given:
            self._finish(None)

    def _finish(self, result: Result | None) -> None:
        step = self._steps.popleft()
        self.position = step.index
        if step.row is not None and not step.again:
            step.row.settle(result)
            self.settled.append(step.row)
        if result is not None and not result[0]:
            self.counters["commands_failed"] += 1
        if step.command is not None and step.command.origin == self._origin:
            self.answers.append((step.command.ticket, _outcome(step, step.command, result)))


def _outcome(step: Step, command: Command, result: Result | None) -> Outcome:
    if command.session is not None and (step.again or step.row is None):
        return outcome_again(command, step.row)
    return outcome_of(step.index, result)

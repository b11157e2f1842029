"""Finds the stored failures of a call, and decides which stay. Pure code.

A call may have undone its work after a failure, so each later attempt must meet that failure again.
`StoredFailures.forget` has the exceptions, on which programs of earlier versions rely.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from coterie.actors.errors import AlreadyApplied, CallCancelled, DeadlineExceeded, GaveUp, TooManyWaits
from coterie.actors.runtime.timeouts import cause_of
from coterie.durable.encoding.failures import is_deliberate, is_overtime, is_unstorable
from coterie.durable.encoding.step_errors import decode_step_error
from coterie.durable.turns.asks import Asked, Beginning, Cancelled, Wait, error_for
from coterie.durable.turns.replay import Replay, describe_wait
from coterie.state.durable.commands import MAX_ASKS, UNDO_WAITS, Identity, Mark, MarkedAsk, MarkKind, Output, Recorded, key_in, mark_of
from coterie.state.tables import text_key

FINAL: Final = (MarkKind.GAVE_UP, MarkKind.CANCELLED)  # Failures of these kinds stay stored, however an attempt ends.
_OLDER: Final = (MarkKind.RAISED, MarkKind.TIMED_OUT, MarkKind.INTERRUPTED)


class Failure(msgspec.Struct, eq=False):
    """One failure of a wait in the current attempt."""

    id: bytes  # The id of the failure's journal entry, which is called its mark.
    wait: Beginning
    kind: MarkKind
    is_binding: bool  # Whether an ask or a step may have followed the failure, so that later attempts must meet the failure again.
    error: BaseException | None = None  # The error object that the call has got.
    # When `asyncio.timeout` cancels a `gather`, each inner task gets its own `CancelledError`, and the outer task gets another. This is the
    # outer task's error. If the call fails because of it, that counts as failing because of this wait.
    stand_in: BaseException | None = None
    # Whether the failure is a cancellation that has ended its task, perhaps by a task group after another wait has failed.
    has_ended_task: bool = False
    was_delayed: bool = False  # Whether the failure is a cancellation that came while `ReplayOrder` kept an outcome back.


class StoredFailures:
    """The failures of one attempt at a message with `finish`.

    Attributes:
        has_only_replayed: False once the attempt has begun an ask or a step, or one has failed anew.
    """

    def __init__(self, message: Identity, replay: Replay) -> None:
        self._message = message
        self._replay = replay
        self._counts: Counter[bytes] = Counter()  # The number of failures for each id of an ask or step. A loop may use the same id again.
        self._met: dict[Beginning, Failure] = {}
        # The failures that no ask or step has followed yet. Each maps to its journal entry if that entry has yet to be stored.
        self._recent: dict[Failure, Mark | None] = {}
        self._cancelled: dict[Failure, Cancelled] = {}  # The cancellations since the latest call of `note_going_on`.
        # The cancelled waits for which `note_going_on` has guessed a `stand_in`, by the `id()` of the wait's own `CancelledError`. If the
        # call later handles that very error, the wait had its own timeout, and the guess is withdrawn.
        self._claimed: dict[int, Failure] = {}
        self._beside_lasting: set[Wait] = set()
        self.has_only_replayed = True

    def of(self, wait: Beginning) -> Failure | None:
        return self._met.get(wait)

    def has_failed_before(self, wait: Beginning) -> bool:
        return self._counts[wait.entry_id] > 0

    def _next_id(self, wait: Beginning) -> bytes:
        return text_key(wait.entry_id.hex(), "failure", str(self._counts[wait.entry_id]))

    def find(self, wait: Beginning) -> Recorded | None:
        """Return the failure that an earlier attempt has had at this place."""
        return self._replay.stored.get(self._next_id(wait)) if self._replay.has_marks else None

    def add(self, wait: Beginning, kind: MarkKind, error: BaseException | None = None, is_replayed: bool = False) -> Failure:
        """Note a failure. It replaces one of the same wait that the call has not seen."""
        if (failure := self._met.get(wait)) is None:
            failure = self._met[wait] = Failure(self._next_id(wait), wait, kind, is_replayed)
            self._counts[wait.entry_id] += 1
        failure.kind = kind
        failure.error = error
        if not failure.is_binding:
            self._recent[failure] = None
        return failure

    def remove(self, wait: Beginning) -> Failure:
        """Drop a stored cancellation that has not come again."""
        self._counts[wait.entry_id] -= 1
        return self._met.pop(wait)

    # -- storing ----------------------------------------------------------------------------------------------------------------

    def mark_for(self, failure: Failure, outcome: Output | None, seconds: float = 0.0) -> Mark:
        """Return the mark of a failure. Without an outcome, it removes the stored one."""
        wait = failure.wait
        mark = Mark(failure.id, self._message.topic, self._message.seq, None, wait.entry_id)
        if outcome is None:
            return mark
        ask = MarkedAsk(wait.ask.actor, key_in(wait.ask.mail.headers), wait.ask.digest, wait.meaning) if isinstance(wait, Asked) else None
        return mark._replace(kind=failure.kind, label=wait.name, outcome=outcome, seconds=seconds, ask=ask)

    def store_later(self, failure: Failure, text: str, seconds: float) -> None:
        """Let a failure commit with the next ask or step, if one follows."""
        self._recent[failure] = self.mark_for(failure, Output("error", "", text.encode()), seconds)

    def bind(self, only: Iterable[Failure] | None = None) -> list[Mark]:
        """Note that new work follows the recent failures. Returns the marks to commit."""
        self.has_only_replayed = False
        marks = []
        for failure in tuple(self._recent if only is None else only):
            failure.is_binding = True
            if (mark := self._recent.pop(failure)) is not None:
                marks.append(mark)
        return marks

    # -- cancelled tasks --------------------------------------------------------------------------------------------------------

    def note_cancelled(self, failure: Failure, event: Cancelled) -> None:
        self._cancelled[failure] = event

    def note_lasting(self, open_waits: Iterable[Wait]) -> None:
        """Note the waits beside a failure that the next attempt will meet too."""
        self._beside_lasting.update(open_waits)

    def note_going_on(self, handled: BaseException | None) -> None:
        """Let the error that the call is handling stand for the tasks that it cancelled.

        The `__cause__` of `asyncio.timeout` reaches only one wait of a `gather`, and none of a task group.
        """
        if not (self._cancelled or self._claimed):
            return
        causes = list(causes_of(handled))
        # If the handled error comes from a wait's own cancellation, that wait had its own timeout. So the earlier guess that another task's
        # timeout has cancelled it (`stand_in`) was wrong.
        for cause in causes:
            if (claimed := self._claimed.pop(id(cause), None)) is not None:
                claimed.stand_in = None
        for failure, event in self._cancelled.items():
            if event.has_ended_task():
                failure.has_ended_task = True
                failure.stand_in = next((each for each in causes if type(each) is type(event.error)), None)
                self._claimed[id(failure.error)] = failure
        self._cancelled.clear()

    # -- the end of the attempt -------------------------------------------------------------------------------------------------

    def is_own_cancel(self, error: BaseException) -> bool:
        """Return whether an error is this message's own `CallCancelled`."""
        while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        return any(each.kind is MarkKind.CANCELLED and each.error is error for each in list(self._met.values()))

    def unbound(self) -> list[Failure]:
        """Return the failures that no work has followed. The call has not acted on them."""
        return [each for each in self._recent if not each.is_binding and each.kind in _OLDER]

    def forget(self, error: BaseException) -> tuple[list[Failure], bool]:
        """Return the failures to try again after an error, and whether that is a guess.

        An attempt that ends by a crash, a stop or a lost turn never gets here, so all its failures stay.
        """
        self.note_going_on(error)
        older = [each for each in self._met.values() if each.kind in _OLDER and each.error is not None]
        causes = set(map(id, causes_of(error)))
        if passed_on := [each for each in older if id(each.error) in causes or id(each.stand_in) in causes]:
            # The failures that have caused the call's error are tried again. The exception is a failure that later work may depend on, if
            # the error is the class's timeout: that timeout has only hit the wait during its replay, so the failure stays stored.
            return [each for each in passed_on if not (each.is_binding and is_overtime(error))], False
        # An attempt that has only replayed its journal would fail like this for ever. The call may have turned a stored failure into its
        # own error, so we guess that the failed waits should run again, as programs for earlier versions expect. It may instead have a bug
        # after its refund. Those programs never have a FINAL failure, so such a failure rules the guess out.
        has_final = any(mark_of(each) in FINAL for each in self._replay.stored.values())
        if self.has_only_replayed and not (has_final or is_deliberate(error) or is_unstorable(error)):
            return self._worth_another_try(older), True
        return [], False

    def _worth_another_try(self, older: list[Failure]) -> list[Failure]:
        """Leave out the lasting failures, and the cancellations that those have caused.

        A task group would only begin such waits after their undo, and cancel them again. So no attempt would only replay.
        """
        lasting = {each for each in older if self.is_lasting(each.wait)}
        errors = {id(each.error) for each in lasting}
        for each in older:
            has_other_cause = each.stand_in is not None and id(each.stand_in) not in errors
            if each.has_ended_task and each.wait in self._beside_lasting and not has_other_cause:
                lasting.add(each)
        return [each for each in older if each.is_binding and each not in lasting]

    def is_lasting(self, wait: Beginning) -> bool:
        """Return True for a failed ask whose callee has failed too, or has yet to answer."""
        if not isinstance(wait, Asked) or wait not in self._met or wait.entry_id not in self._replay.late:
            return False
        outcome = self._replay.late[wait.entry_id]
        return outcome is None or not is_seen_by_caller(error_for(wait.ask, outcome))


def is_seen_by_caller(error: BaseException) -> bool:
    """Return whether a call with `finish` gets this error of its ask."""
    # `AlreadyApplied` counts too, because it says that the callee has handled the message.
    return is_deliberate(error) or isinstance(error, AlreadyApplied)


def causes_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, and all that it passes on.

    `__context__` is no evidence: a refund that fails inside `except` has the timeout there.
    """
    seen: set[int] = set()
    line = [error]
    while line:
        if (each := line.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            line += [cause_of(each), *(each.exceptions if isinstance(each, BaseExceptionGroup) else ())]


def error_of_mark(wait: Beginning, outcome: Output) -> BaseException:
    """Return the error that a wait raises for its stored failure."""
    text = outcome.data.decode(errors="replace")
    match outcome.target:
        case MarkKind.RAISED:
            return decode_step_error(wait.name, outcome)
        case MarkKind.GAVE_UP:
            ending = f"; its last error: {text}" if text else ""
            limits = [name for name, limit in (("attempts", wait.attempts), ("give_up_after", wait.give_up_after)) if limit is not None]
            return GaveUp(
                f"{describe_wait(wait)} has not succeeded within its {' and '.join(limits) or 'give_up_after'}, and may have had an effect{ending}"
            )
        case MarkKind.CANCELLED:
            return CallCancelled(f"the message was cancelled at {describe_wait(wait)}; any actors that it has asked continue their work")
        case MarkKind.EXHAUSTED:
            return too_many_waits(wait)
    return DeadlineExceeded(text)


def too_many_waits(wait: Beginning) -> TooManyWaits:
    return TooManyWaits(
        f"{describe_wait(wait)} has not begun, because the message has reached its limit of {MAX_ASKS:,} waits, and keeps only "
        f"{UNDO_WAITS} more to undo its work; wait longer between polls, or continue in a new message with tell or a timer"
    )

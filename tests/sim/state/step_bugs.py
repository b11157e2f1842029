"""Deliberate bugs that the `steps` world must find."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

import msgspec

from coterie.durable.call import node
from coterie.durable.running.instance import Instance
from coterie.durable.running.performer import Performer
from coterie.durable.turns import first_message
from coterie.durable.turns.asks import RUN
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.tracked_wait import TrackedPhase
from coterie.durable.turns.turn import Turn, TurnPhase
from coterie.durable.turns.wait_names import WaitNames
from coterie.durable.turns.waits import Waits
from coterie.state.durable import journals, requeues
from coterie.state.durable.journal_entries import Journal
from coterie.state.durable.journals import Journals
from coterie.state.durable.letters import Fate
from coterie.state.durable.timers import Timers
from tests.sim.state.bugs import Patch


def step_ignores_its_result() -> Patch:
    """A repeat runs a step whose result is stored."""
    original = journals.as_read

    def recorded(*args: Any) -> Any:
        entry = original(*args)
        return entry if entry.callee else entry._replace(size=0, order=0)

    return journals, "as_read", recorded


def stop_cuts_a_step_off() -> Patch:
    """A graceful stop abandons a call while its step runs."""
    return Turn, "_abandon_at", property(lambda self: float("inf") if self._waits is None or self.phase is TurnPhase.OPEN else 0.0)


def thread_ignores_its_journal() -> Patch:
    """A blocking call begins each attempt as if it were the first."""
    original = Turn._new_waits

    def new_waits(self: Turn, message: Any, blocks: bool) -> Any:
        if blocks:
            self._cursor = None
        return original(self, message, blocks)

    return Turn, "_new_waits", new_waits


def callee_runs_again_as_a_new_message() -> Patch:
    """After a requeue, a failed callee has neither its outcomes nor its uuids."""
    original = journals.Journals._again
    return journals.Journals, "_again", lambda self, ask, failure: original(self, ask, failure._replace(identity=None))


def repeat_asks_anew() -> Patch:
    """A repeat recognizes none of its stored asks."""
    original = WaitNames._of_ask

    def of_ask(self: WaitNames, wait: Any) -> bytes:
        self._meanings = {}
        wait.meaning = wait.meaning[::-1] if self._entries else wait.meaning
        return original(self, wait)

    return WaitNames, "_of_ask", of_ask


def letter_loses_its_outcomes() -> Patch:
    """A dead letter keeps no outcomes."""
    return Journals, "_keep_for_letter", lambda self, party, letter, *rest: letter


def error_outlasts_the_requeue() -> Patch:
    """A requeue gets the first error of a callee that has recovered."""
    return Journal, "may_retry", lambda self, entry: False


def refunded_ask_runs_again() -> Patch:
    """A requeue runs a failed callee again, although its caller has refunded that payment."""
    return Journal, "may_retry", lambda self, entry: entry.failure is not None and entry.size > 0 and entry.round < self.round


def replaced_timer_drops_its_call() -> Patch:
    """A timer's message is dropped after half of its payments."""
    original = Turn._needs_no_call

    def needs_no_call(self: Turn, message: Any) -> bool:
        return original(self, message) or (not message.topic and self._timers.has_replaced(message))

    return Turn, "_needs_no_call", needs_no_call


def outcomes_come_in_any_order() -> Patch:
    """The legs of a `gather` continue in another order when their message runs again."""
    original = Cursor.note_asked

    def note_asked(self: Cursor, wait: bytes) -> None:
        original(self, wait)
        self._pending.discard(self._ends.get(wait))

    return Cursor, "note_asked", note_asked


def deploy_changes_an_ask() -> Patch:
    """An ask is known by its encoding, which a keyword or a new field changes."""
    return node, "meaning_of", lambda content, digest: digest


def generated_default_is_not_stored() -> Patch:
    """A key's generated field commits only with its first successful call."""
    return Instance, "take_generated", lambda self: None


def uuid_depends_on_the_turn() -> Patch:
    """`self.node.uuid` gives another value in the next turn."""
    original = Performer.identify
    return Performer, "identify", lambda self: f"{original(self)} {self._turn.token}"


def record_keeps_its_journal() -> Patch:
    """The outcomes of a topic's record stay after it is handled."""
    original = Journals._free

    def free(self: Journals, name: str, row: bytes) -> int:
        journal = self[name].journals.get(row)
        return 0 if journal is not None and journal.topic else original(self, name, row)

    return Journals, "_free", free


def failed_callee_keeps_its_journal() -> Patch:
    """The outcomes of a failed callee stay after its caller has ended."""
    return Journals, "_let_go", lambda self, name, row, entry: setattr(entry, "failure", None)


def copy_is_requeued_again() -> Patch:
    """A late requeue takes the copy of a closed letter for another letter."""
    original = requeues._letter_of

    def letter_of(table: Any, command: Any) -> Any:
        letter = original(table, command)
        is_closed = letter is not None and table.open_letters.fate_of(letter.id) is Fate.REQUEUED
        return letter._replace(id=letter.id + 1000) if is_closed else letter

    return requeues, "_letter_of", letter_of


def letter_outlives_its_timer() -> Patch:
    """The letter of a replaced timer runs."""
    return requeues, "LETTER_TIMER", "no such header"


def letter_of_any_timer_is_outdated() -> Patch:
    """A requeue closes the letter of a timer that nothing has replaced."""
    return Timers, "renewed", lambda self, key, tick: None


def retry_begins_no_round() -> Patch:
    """Each retry gets the first error of a callee that has recovered."""
    original = Journals.take_notes
    return Journals, "take_notes", lambda self, party, notes: original(self, party, msgspec.structs.replace(notes, retried=[]))


def half_done_message_uses_up_its_attempts() -> Patch:
    """With `strict=False`, a message becomes a letter although it has begun work."""
    original = first_message.verdict_for
    return (
        first_message,
        "verdict_for",
        lambda failed, *rest: original(failed._replace(has_begun=failed.has_begun and failed.is_ask), *rest),
    )


def step_runs_before_its_commit() -> Patch:
    """A process that was paused runs a step, although the cluster has not stored its beginning.

    Random pauses rarely hit that moment, so it has a test of its own.
    """
    original = Waits._try

    def try_at_once(self: Waits, wait: Any) -> None:
        original(self, wait)
        if wait.phase is TrackedPhase.STARTING:
            self._turn.batch().begun[-1] = copy(wait.request)
            self._move(wait, TrackedPhase.RUNNING)
            self._due[wait] = RUN

    return Waits, "_try", try_at_once


# {bug: the rule that it breaks}
BROKEN: dict[Callable[[], Patch], str] = {
    step_ignores_its_result: "step",
    stop_cuts_a_step_off: "step",
    thread_ignores_its_journal: "step",
    callee_runs_again_as_a_new_message: "key",
    repeat_asks_anew: "repeat",
    letter_loses_its_outcomes: "step",
    error_outlasts_the_requeue: "requeue",
    refunded_ask_runs_again: "repeat",
    replaced_timer_drops_its_call: "money",
    outcomes_come_in_any_order: "repeat",
    deploy_changes_an_ask: "repeat",
    generated_default_is_not_stored: "key",
    uuid_depends_on_the_turn: "key",
    record_keeps_its_journal: "rows",
    failed_callee_keeps_its_journal: "rows",
    copy_is_requeued_again: "alert",
    letter_outlives_its_timer: "timer",
    letter_of_any_timer_is_outdated: "timer",
    retry_begins_no_round: "liveness",
    half_done_message_uses_up_its_attempts: "place",
}
STEP_BUGS = {bug.__name__: bug for bug in (*BROKEN, step_runs_before_its_commit)}

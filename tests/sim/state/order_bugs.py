"""Deliberate bugs that the `orders` world must find."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from coterie.actors import deliberate
from coterie.actors.errors import HandlerFailed
from coterie.actors.messages.fields import Unfit
from coterie.durable.encoding import failures, outputs
from coterie.durable.running.instance import Instance
from coterie.durable.turns import first_message, turn, wait_tries, waits
from coterie.durable.turns.verdicts import DEATHS, FailedAttempt, Verdict
from coterie.state.durable.journal_entries import Journal
from tests.sim.state.bugs import Patch


def _changed_verdict(applies: Callable[[FailedAttempt], bool], ends: bool) -> Patch:
    """Let some failed messages end, or run again."""
    original = first_message.verdict_for

    def verdict_for(failed: FailedAttempt, attempts: int, unfit: Unfit) -> Verdict:
        if not applies(failed):
            return original(failed, attempts, unfit)
        if ends:
            return Verdict.ANSWER if failed.is_ask else Verdict.SET_ASIDE
        return Verdict.RETRY_WITH_CALLEES

    return first_message, "verdict_for", verdict_for


def tell_gives_up() -> Patch:
    """A tell becomes a letter after two attempts."""
    return _changed_verdict(lambda failed: not failed.is_ask and failed.number >= 2, ends=True)


def begun_ask_is_answered() -> Patch:
    """The caller of a half-done ask gets its unexpected error."""
    return _changed_verdict(lambda failed: failed.is_ask and failed.error is not None, ends=True)


def missing_method_is_deliberate() -> Patch:
    """A process without the method refuses the message for good."""
    return deliberate, "is_unfit", lambda error: False


def timeout_is_deliberate() -> Patch:
    """A call that exceeds its timeout ends its message."""
    return _changed_verdict(lambda failed: isinstance(failed.error, TimeoutError), ends=True)


def deaths_are_deliberate() -> Patch:
    """A message ends once it has killed some processes."""
    return _changed_verdict(lambda failed: failed.error is None and failed.number >= DEATHS, ends=True)


def deliberate_error_is_retried() -> Patch:
    """A message that has begun runs again after any error."""
    return _changed_verdict(lambda failed: failed.has_begun, ends=False)


def repeated_id_is_a_new_message() -> Patch:
    """A caller that repeats its `message_id` sends a second order."""
    original = outputs.ticket_of
    numbers = count()
    return outputs, "ticket_of", lambda name, message_id, key: original(name, f"{message_id} {next(numbers)}", key)


def ask_is_retried_before_it_begins() -> Patch:
    """An ask with bad input blocks its key."""
    return _changed_verdict(lambda failed: failed.is_ask and not failed.has_begun, ends=False)


def call_sees_the_error_of_a_callee() -> Patch:
    """An ask raises its callee's unexpected error."""
    return wait_tries, "is_seen_by_caller", lambda error: True


def reply_forgets_its_intent() -> Patch:
    """A callee's error is deliberate only if its class arrives."""
    original = deliberate._is_deliberate
    return deliberate, "_is_deliberate", lambda error: original(error) and type(error) is not HandlerFailed


def retry_keeps_the_error_of_a_callee() -> Patch:
    """A retry doesn't run the failed callee again."""
    return Journal, "may_retry", lambda self, entry: False


def deliberate_error_keeps_the_state() -> Patch:
    """The changes of a call stay after its deliberate error."""
    original = Instance._roll_back

    def roll_back(self: Instance, call: Any, error: BaseException) -> None:
        changed = vars(self.actor)["state"]
        original(self, call, error)
        if isinstance(error, HandlerFailed):
            vars(self.actor)["state"] = changed

    return Instance, "_roll_back", roll_back


def deadlock_is_silent() -> Patch:
    """Nothing reports a `Deadlock` that ends half-done work."""
    return turn.Turn, "_report_half_done", lambda self, message, error: None


def unstorable_state_steps_aside() -> Patch:
    """A half-done message ends because its state is too large."""
    return _changed_verdict(lambda failed: failed.error is not None and failures.is_over_limit(failed.error), ends=True)


def unstorable_state_always_stays() -> Patch:
    """A tell that has begun nothing blocks the message that could shrink the state."""
    return _changed_verdict(
        lambda failed: not failed.is_ask and failed.error is not None and failures.is_over_limit(failed.error), ends=False
    )


def unstorable_step_is_retried() -> Patch:
    """A step whose result can't be stored runs again without an operator."""
    return waits, "is_unstorable", lambda error: False


# {bug: the rule that it breaks}
BROKEN: dict[Callable[[], Patch], str] = {
    tell_gives_up: "place",
    begun_ask_is_answered: "place",
    missing_method_is_deliberate: "place",
    timeout_is_deliberate: "place",
    deaths_are_deliberate: "place",
    deliberate_error_is_retried: "block",
    repeated_id_is_a_new_message: "once",
    ask_is_retried_before_it_begins: "block",
    call_sees_the_error_of_a_callee: "callee",
    reply_forgets_its_intent: "liveness",
    retry_keeps_the_error_of_a_callee: "liveness",
    deliberate_error_keeps_the_state: "undo",
    deadlock_is_silent: "report",
    unstorable_state_steps_aside: "place",
    unstorable_state_always_stays: "block",
    unstorable_step_is_retried: "park",
}
ORDER_BUGS = {bug.__name__: bug for bug in BROKEN}

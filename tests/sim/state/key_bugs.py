"""Deliberate bugs that the `keys` world must find."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coterie.durable.running.activation import Activation
from coterie.durable.turns.changed_timers import ChangedTimers
from coterie.state.durable.grants import Grants
from coterie.state.durable.timers import Due, Timers, timer_key
from tests.sim.state.bugs import Patch


def cancelled_timer_is_delivered() -> Patch:
    """A node delivers a timer's message although the timer was cancelled since."""
    return Timers, "checked", lambda self, key, message: message


def turn_forgets_what_it_has_cancelled() -> Patch:
    """A turn handles a timer's message that it had fetched before it cancelled the timer."""
    return ChangedTimers, "has_replaced", lambda self, message: False


def ticks_pile_up() -> Patch:
    """A periodic timer is filed again when it fires, and not when its tick is handled."""
    original = Timers.fire

    def fire(self: Timers, due: Due, now: int, seq: int, is_seeded: bool) -> Any:
        timer = self.rows.get(timer_key(due.key, due.name))
        if timer is None or not (timer.seq or timer.filed == due.time):  # its tick was handled in time, so the bug has no effect
            return None
        mail = original(self, due, now, seq, is_seeded)
        if mail is not None and timer.every:
            self.file(due._replace(time=now + 1))
        return mail

    return Timers, "fire", fire


def ended_grant_stays_with_its_worker() -> Patch:
    """A worker still holds a key after the end of its grant, beside the next holder."""
    return Grants, "end", lambda self, key: self.pop(key, None)


def stale_instance_is_reused() -> Patch:
    """A process keeps the instance of a key that another process has run meanwhile."""
    return Activation, "has_state", lambda self, version: self._instance is not None


def asks_always_go_first() -> Patch:
    """Ticks and tells wait for as long as any key has an ask."""
    return Grants, "_alternate", lambda self, asked, other: asked or other


def asked_key_stays_in_its_line() -> Patch:
    """A key waits among ticks and tells although an ask has arrived."""
    return Grants, "note_ask", lambda self, head: None


# {bug: (the rule that it breaks, faults with which a run finds it soon)}
BROKEN: dict[Callable[[], Patch], tuple[str, tuple[str, ...]]] = {
    cancelled_timer_is_delivered: ("cancelled", ("pause_process",)),
    turn_forgets_what_it_has_cancelled: ("cancelled", ("pause_process",)),
    ticks_pile_up: ("tick", ("pause_process",)),
    ended_grant_stays_with_its_worker: ("holders", ("kill",)),
    asks_always_go_first: ("starved", ("pause_process",)),
    asked_key_stays_in_its_line: ("lines", ("pause_process",)),
    stale_instance_is_reused: ("stale", ("delete_key", "pause_process")),
}
KEY_BUGS = {bug.__name__: bug for bug in BROKEN}

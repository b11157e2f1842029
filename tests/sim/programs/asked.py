"""Runs programs as asks, and checks the letters that they leave.

The operator first requeues all letters at once, which must run nothing, and then names the letter.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import cache
from typing import Final

from coterie.state.durable.repairs import ChangeLetters, NumberLetters, RequeueLetter
from tests.sim.programs.grammar import Program, failure_programs, mixed
from tests.sim.programs.history import Attempt
from tests.sim.programs.world import ORDER, PAUSE, World

_BEGINNINGS: Final = ("", 'await step("first", "works")\n', 'await ask("first", "works")\n')
_SURPRISES: Final = ("Refused", "GaveUp")


@cache
def asked_programs() -> list[Program]:
    """Return the programs that can end with a deliberate error of a wait, also after other work."""
    failing = [each for each in failure_programs() if "refuses" in each.text or "give_up_after" in each.text]
    endings = ("raise", "raise Refused", 'await step("undo", "works")')
    chosen = {each for each in failing if "try:" not in each.text or each.text.endswith(endings)}
    # Without their undo, these programs pass on the error, or raise their own.
    chosen |= {each._replace(text=each.text.replace('await step("undo", "works")', "pass")) for each in chosen}
    return mixed([each._replace(text=first + each.text, is_ask=True) for first, each in itertools.product(_BEGINNINGS, chosen)])


def _parts_of(error: BaseException | None) -> list[BaseException | None]:
    return [part for each in error.exceptions for part in _parts_of(each)] if isinstance(error, BaseExceptionGroup) else [error]


def _right_endings(attempt: Attempt) -> tuple[str, ...]:
    """Demand a letter if the method has passed on a wait's error beside other work, and no wait has followed."""
    work = [span for span in attempt.waits if span.kind in ("step", "ask")]
    passed_on = [span for span in work if span.outcome in _SURPRISES and span.error in _parts_of(attempt.error)]
    is_last = any(all(later.began < span.ended for later in work) for span in passed_on)
    others = [span for span in work if span not in passed_on and span.outcome != "Refused"]
    if not (is_last and others):
        return ("done",)
    # An open wait may not have begun, or its refusal may arrive in time. Both endings are then right.
    is_certain = any((span.ended and span.error is None) or (span.has_worked and "refuses" not in span.service) for span in others)
    return ("letter",) if is_certain else ("done", "letter")


class AskedWorld(World):
    """One run."""

    _has_bulk_requeue_run = False

    @property
    def result(self) -> str:
        return "passed with a letter" if "letter" in self.endings else "passed"

    def _requeue(self) -> None:
        (letter,) = (each for _, each in self.node.table.open_letters[ORDER.actor].items())
        self._do(ChangeLetters(ORDER.actor, "requeue", 1 << 30))
        self._has_bulk_requeue_run = self.node.table.open_letters.find(ORDER.actor, letter.id) is None
        self._do(NumberLetters({1: f"{letter.id} {ORDER.actor}"}))
        self.loop.after(PAUSE, self._do, RequeueLetter(1))

    def violations(self) -> Iterator[str]:
        answering = next((each for each in self.attempts if each.ending in ("done", "letter")), None)
        if answering is not None and answering.ending not in _right_endings(answering):
            yield f"wrong letter: the ask ends {'with' if answering.ending == 'letter' else 'without'} one"
        if self._has_bulk_requeue_run:
            yield "wrong requeue: it runs the letter of an ask without naming it"
        if self.endings == ["letter"] and self.attempts[-1] is answering:
            yield "wrong requeue: it names the letter, but runs nothing"

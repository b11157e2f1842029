"""Deliberate bugs that the `strict` world must find."""

from __future__ import annotations

from collections.abc import Callable

from coterie.durable.turns.strict.cursor import Cursor
from coterie.durable.turns.strict.recorder import Recorder
from tests.sim.state.bugs import Patch


def new_work_ignores_the_path() -> Patch:
    """A new wait begins before the method has asked for the stored path."""
    return Cursor, "is_done", property(lambda self: True)


def path_lacks_the_outcomes() -> Patch:
    """The path has no outcomes, so a retry never finds its way back to the refund."""
    return Recorder, "note_end", lambda *args: None


# This maps each bug to the rule that it breaks.
BROKEN: dict[Callable[[], Patch], str] = {new_work_ignores_the_path: "path", path_lacks_the_outcomes: "liveness"}
STRICT_BUGS = {bug.__name__: bug for bug in BROKEN}

"""Deliberate bugs that the `adoption` world must find."""

from __future__ import annotations

from collections.abc import Callable

from coterie.durable.turns.adopted_asks import AdoptedAsks
from coterie.durable.turns.cursor import Cursor
from coterie.state.durable.adoption import Adoption
from coterie.state.durable.grants import Grants
from coterie.state.durable.journal_values import EventKind, PathEvent
from coterie.state.durable.paths import BEGINNINGS
from tests.sim.state.bugs import Patch


def adopted_path_is_waived() -> Patch:
    """The adoption stores no order, so a failed step runs again after its undo."""
    original = Adoption.convert

    def convert(self: Adoption) -> list[PathEvent]:
        beginnings = [each for each in original(self) if each.kind in BEGINNINGS]
        return beginnings + [PathEvent(EventKind.WAIVED, each.wait) for each in beginnings]

    return Adoption, "convert", convert


def adoption_loses_the_failures() -> Patch:
    """The marks of `finish=True` keep their earlier ids."""
    return Adoption, "_move", lambda *args: None


def adopted_ask_is_not_found() -> Patch:
    """An attempt looks for its asks only under today's ids."""
    return AdoptedAsks, "take", lambda self, wait: None


def late_answer_beats_an_earlier_timeout() -> Patch:
    """An ask without a mark gets its answer, although the method has gone on without it."""
    return Cursor, "is_unanswered", lambda self, wait: False


def earlier_worker_gets_an_adopted_key() -> Patch:
    """The rules grant a key to a worker that would misread its journal."""
    return Grants, "_needs_format_15", lambda self, head: False


# This maps each bug to the rule that it breaks.
BROKEN: dict[Callable[[], Patch], str] = {
    adopted_path_is_waived: "branch",
    adoption_loses_the_failures: "liveness",
    adopted_ask_is_not_found: "liveness",
    late_answer_beats_an_earlier_timeout: "branch",
    earlier_worker_gets_an_adopted_key: "format",
}
ADOPTION_BUGS = {bug.__name__: bug for bug in BROKEN}

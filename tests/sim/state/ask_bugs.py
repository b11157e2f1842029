"""Deliberate bugs that the `asks` world must find."""

from __future__ import annotations

from collections.abc import Callable

from coterie.state.durable.asks import Asks, Party
from tests.sim.state.bugs import Patch


def answers_end_with_the_turn() -> Patch:
    """A new turn drops the asks of a message that runs again, which then sends them anew."""
    original = Asks.forget
    return Asks, "forget", lambda self, caller, has_ended: original(self, caller, lambda origin: True)


def long_circles_are_missed() -> Patch:
    """The search for a circle ends after two actors."""
    original = Asks._path

    def path(self: Asks, start: Party, goal: Party) -> list[Party]:
        found = original(self, start, goal)
        return found if len(found) <= 2 else []

    return Asks, "_path", path


def edge_outlasts_its_timeout() -> Patch:
    """A caller still counts as waiting after its ask has timed out."""
    original = Asks.withdraw

    def withdraw(self: Asks, caller: Party, ask_id: bytes) -> None:
        if ask_id not in self.open.get(caller, ()):
            original(self, caller, ask_id)

    return Asks, "withdraw", withdraw


# {bug: the rule that it breaks}
BROKEN: dict[Callable[[], Patch], str] = {
    answers_end_with_the_turn: "once",
    long_circles_are_missed: "circle",
    edge_outlasts_its_timeout: "deadlock",
}
ASK_BUGS = {bug.__name__: bug for bug in BROKEN}

"""Refuses or warns if code in an actor's call sends past the commit of that call.

Tasks and the supervisor use this module, so it imports nothing of actors.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import lru_cache
from typing import Final, Protocol

from coterie.transport.logs import Log

LOG: Final = Log("coterie.actors")


class InProgress(Protocol):
    """A call of an actor. A task or thread can outlive the one that it has inherited."""

    @property
    def is_open(self) -> bool: ...

    @property
    def actor_class(self) -> type: ...

    @property
    def is_in_method(self) -> bool:
        """Whether the method of a stored message runs, outside its steps."""

    def note_lock(self, lock: object) -> None:
        """Note a lock that the running code requests."""

    def refuse(self, problem: str) -> None:
        """Fail the attempt, even if the running code catches the error."""


CURRENT_CALL: Final[ContextVar[InProgress | None]] = ContextVar("coterie_actor_call", default=None)
_warned: Final[set[tuple[str, str]]] = set()


@lru_cache(maxsize=4096)
def warn_once(text: str) -> None:
    LOG.warning("%s", text)


def warn_of_late_change(actor_class: type) -> None:
    warn_once(
        f"{actor_class.__qualname__} changes self.state from a task that has outlived its call, so the change may be lost; "
        "await the task inside its call, or make the change in a method that a timer or a message calls"
    )


def refuse_bypass(what: str, remedy: str) -> None:
    """Raise InvalidRequest if the method of a message sends `what` past `self.node`."""
    if (call := CURRENT_CALL.get()) is not None and call.is_in_method:
        call.refuse(
            f"{call.actor_class.__qualname__} uses {what}, which acts at once, and again whenever its message runs again; "
            f"use {remedy}, or send it inside the function of a step that returns plain data"
        )


def warn_of_bypass(what: str, remedy: str) -> None:
    """Warn once for each class if one of its calls sends `what` past `self.node`."""
    call = CURRENT_CALL.get()
    if call is not None and call.is_open and (place := (call.actor_class.__qualname__, what)) not in _warned:
        _warned.add(place)
        LOG.warning("%s uses %s, which acts at once, even if its message fails or is repeated; use %s", *place, remedy)


def warn_of_lost_context(actor_class: type) -> None:
    """Warn once for each class if a thread sends during a call, but outside of it."""
    if (place := (actor_class.__qualname__, "a thread")) not in _warned:
        _warned.add(place)
        LOG.warning(
            "%s sends through self.node from a thread that is not part of the running call, so that stays sent even if the call fails; "
            "if it belongs to the call, use asyncio.to_thread in place of run_in_executor, or contextvars.copy_context().run",
            place[0],
        )

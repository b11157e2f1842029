"""Salvages the timers of actors and keys. Their index by time is built anew."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.salvage.part import Remains
from coterie.state.durable.messages import Message
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import DUE, NEVER, TIMERS, Due, Timer, due_key, timer_key
from coterie.state.tables import text_key


class OldTimers:
    """The timers of one actor, or of all keys of one class.

    Attributes:
        lost_from: The earliest time at which a lost timer may fire, in milliseconds.
    """

    def __init__(self, old: Remains, actors: ActorTable, name: str) -> None:
        self._old = old
        self._name = name
        self._new = actors.timers[name]
        self._prefix = TIMERS.letter + text_key(name)
        self._unnamed = old.missing(self._prefix)  # This many lost timers are not in `_lost`.
        self._lost: list[tuple[str, str]] = []  # Each pair holds a lost timer's key, and its name or "".
        self._filed: dict[str, list[Due]] = {}  # This dict holds the index rows of lost timers, by key.
        self.lost_from = NEVER
        self._lacks_pause = False
        for due in self.index() if self._unnamed else ():
            if due.name and old.get(self._prefix + timer_key(due.key, due.name)) is None:
                self._filed.setdefault(due.key, []).append(due)
                self.lost_from = min(self.lost_from, due.time)
        if self._unnamed > sum(map(len, self._filed.values())):
            self.lost_from = 0

    @property
    def has_losses(self) -> bool:
        return self._unnamed > 0 or bool(self._lost)

    def index(self) -> Iterator[Due]:
        return (DUE.decode(body) for _, body in self._old.rows(DUE.letter + text_key(self._name)))

    def intact(self, key: str | None = None) -> Iterator[Timer]:
        """Yield the timers of one key, or of all."""
        return (TIMERS.decode(body) for _, body in self._old.rows(self._prefix + (b"" if key is None else text_key(key))))

    def add(self, timer: Timer) -> None:
        self._new.rows.add(timer_key(timer.key, timer.name), timer)
        if not timer.seq:
            self._new.file(Due(timer.filed, timer.key, timer.name))

    def add_pause(self, key: str, end: int) -> None:
        due = Due(end, key, "")
        body = self._old.get(DUE.letter + text_key(self._name) + due_key(due))  # Only the index row has the length of the pause.
        self._new.file(due if body is None else DUE.decode(body))
        self._lacks_pause |= body is None

    def note_review(self) -> None:
        """Note a command that may have brought a lost timer or pause forward."""
        if self.lost_from < NEVER or self._lacks_pause:
            self.lost_from = 0

    def drop(self, timer: Timer) -> None:
        """Give up an intact timer, because the place of its message is unknown."""
        self._lost.append((timer.key, timer.name))
        self.lost_from = 0

    def find_lost(self, key: str, missing: int | None = None) -> None:
        """Note the lost timers of a key. `missing` is their number, if that is known."""
        names = [due.name for due in self._filed.pop(key, ())]
        names += [""] * ((missing or 0) - len(names))
        self._lost += [(key, name) for name in names]
        self._unnamed -= len(names)

    def losses(self) -> Iterator[Loss]:
        for key in list(self._filed):
            self.find_lost(key)
        for key, name in dict.fromkeys(self._lost):
            if not name:
                yield Loss("timers", self._name, key, "at least one of its timers is lost, and never arrives")
            elif self._new.rows.get(timer_key(key, name)) is None:  # A timer that exists is not lost, since a later call has set it again.
                yield Loss("timers", self._name, key, f"its timer {name!r} is lost, and never arrives")
        if self._unnamed > 0:
            yield Loss("timers", self._name, "", f"timers are lost, and never arrive: {self._unnamed}")


def message_of(timer: Timer, time: float) -> Message:
    """Return the waiting message of a timer once more."""
    mail = timer.mail(time)
    return Message(0, 0, "", timer.seq, time, mail.data, mail.headers)

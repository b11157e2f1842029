"""Drives the rules for the paths of messages, in the role of a process."""

from __future__ import annotations

from coterie.durable.turns.cursor import Cursor
from coterie.state.durable import path_queries
from coterie.state.durable.journal_values import Departure, EventKind, Notes, PathEvent, PathNote, Step
from coterie.state.durable.messages import Output
from coterie.state.durable.path_queries import PathQuery
from coterie.state.durable.repairs import AcceptPath
from coterie.state.tables import pack, text_key
from tests.support.cores.journals import Calls


def step(name: str, kind: EventKind = EventKind.STEP) -> PathEvent:
    return PathEvent(kind, text_key(name), label=name)


class StrictCalls(Calls):
    """Stores paths as a worker does."""

    def __init__(self, carts, **options) -> None:
        super().__init__(carts, **{"finish": True} | options)

    def note(self, party, *events, **fields):
        return self.commit(party, notes=Notes(paths=[PathNote(*self.place(party), list(events), **fields)]))

    def begin(self, party, *names):
        """Send a message, and begin these steps in turn. All but the last have a result."""
        self.send(party)
        place = self.place(party)
        notes = Notes()
        ended = []
        for name in names:
            notes.steps = [Step(text_key(name), *place, name)]
            notes.paths = [PathNote(*place, [*ended, step(name)])]
            self.commit(party, notes=notes)
            notes = Notes(results=[(notes.steps[0], Output("reply", "", b"done"))])
            ended = [PathEvent(EventKind.ENDED, text_key(name))]

    def depart(self, party, expected, instead=()):
        self.note(party, departure=Departure(1, list(expected), list(instead)))

    def cursor(self, party) -> Cursor:
        return Cursor(party.actor, self.actors.journals.page(party, *self.place(party), 0.0), 0.0)

    def read(self, op, *fields, **options):
        encoded = pack(path_queries.answer(self.actors, op, pack(PathQuery(*fields, **options))))
        return path_queries.decode_path_page(encoded)

    def groups(self, actor, key=""):
        return self.read(path_queries.PATHS, actor, key).groups

    def accept(self, path, actor="cart", key="") -> int:
        return self.carts.do(AcceptPath(actor, path, key)).counts["accepted"]

"""Drives the rules for node waits and signals, in the role of a process."""

from __future__ import annotations

from coterie.proto.call_digests import call_digest
from coterie.proto.formats import FORMAT_15
from coterie.state.durable.commands import SendMail
from coterie.state.durable.journal_values import (
    EventKind,
    Got,
    Mark,
    MarkKind,
    NodeWait,
    Notes,
    PathEvent,
    PathNote,
    Run,
    SignalFit,
    Target,
)
from coterie.state.durable.messages import Output
from coterie.state.durable.paths import failure_id
from coterie.state.durable.repairs import SignalMessage
from coterie.state.durable.signals import value_key
from coterie.state.tables import text_key
from tests.support.cores.journals import left_in, mail_for
from tests.support.cores.paths import StrictCalls

HOUR = 3_600_000


def ticket_for(party, number=0) -> bytes:
    return text_key(*party, str(number))


class WaitingCalls(StrictCalls):
    """A wait has the id `text_key(name)`, unless the test gives it an `alias`."""

    def send(self, party, number=0, **headers):
        self.carts.do(SendMail(party.actor, [mail_for(party, **headers)._replace(ticket=ticket_for(party, number), keep=600)]))

    def wait(self, party, kind, name, milliseconds=None, alias="", **fields):
        place = self.place(party)
        wait = NodeWait(text_key(alias or name), *place, kind, name, milliseconds, **fields)
        event = PathEvent(kind, wait.id, label=name, callee=wait.target.actor if wait.target else "")
        return self.commit(party, notes=Notes(waits=[wait], paths=[PathNote(*place, [event])]))

    def sleep(self, party, name, milliseconds=HOUR):
        self.wait(party, EventKind.SLEEP, name, milliseconds)

    def wait_for(self, party, name, milliseconds=HOUR, **options):
        self.wait(party, EventKind.WAIT_FOR, name, milliseconds, **options)

    def signal_from(self, party, receiver, name, number=0):
        self.wait(party, EventKind.SIGNAL, name, target=Target(*receiver, ticket_for(receiver, number), b"true"))

    def signal(self, party, name, data=b"true", number=0, **fields):
        """Signal from outside. Returns the answer or the refusal, if the test gets results."""
        command = SignalMessage(*party, name, data, ticket=ticket_for(party, number), **fields)
        result = self.carts.do(command._replace(digest=call_digest(data)) if self.actors.format >= FORMAT_15 else command)
        return result and result.text

    def judge(self, party, name, data, is_unfit=True):
        """Report whether the value `data` fits the type of a `wait_for`."""
        fit = SignalFit(*self.place(party), text_key(name), value_key(Output("reply", "", data)), is_unfit)
        self.commit(party, notes=Notes(fits=[fit]))

    def use(self, party, name, alias=""):
        self.note(party, PathEvent(EventKind.ENDED, text_key(alias or name), label=name))

    def stop(self, party, name, kind=MarkKind.INTERRUPTED):
        outcome = None if kind is MarkKind.INTERRUPTED else Output("error", "", b"")
        self.commit(party, notes=Notes(marks=[Mark(failure_id(text_key(name)), *self.place(party), kind, text_key(name), name, outcome)]))

    def run(self, party, event, **fields) -> tuple[Run]:
        return (Run(event, *self.place(party), self.first(party).seq, 1, None if event == "resumed" else 0.1, **fields),)

    def leave(self, party, *names, pause=0, **fields):
        """Let a key's call leave until one of these waits or callees has an outcome."""
        ids = [text_key(name) if isinstance(name, str) else text_key(*name) for name in names]
        notes = Notes(waiting=Got(*self.place(party), ids, False))
        runs = self.run(party, "waiting", **fields)
        commit = self.carts.step(party.key, handled=0, ending="wait", pause=pause, notes=notes, runs=runs)
        self.carts.work(self.carts.holder(party.key), commit, **self.options)

    def resume(self, party):
        self.commit(party, runs=self.run(party, "resumed"))

    def finish(self, party):
        self.commit(party, 1, runs=self.run(party, "succeeded"))

    def is_away(self, party) -> bool:
        is_away = self.carts.head(party.key).is_away
        assert not (is_away and self.carts.holder(party.key))
        return is_away

    def ending(self, party, name):
        """Return the target and the data of a wait's outcome, or None."""
        outcome = self.actors.asks.outcome(party, text_key(name), b"")
        return outcome and (outcome.target, outcome.data)

    def open_waits(self, party) -> dict[str, int]:
        return {each.name: each.due for each in self.actors.waits.of(party)}

    def left_over(self) -> list[object]:
        """Return all rows that waits, signals and journals have left."""
        actors = self.actors
        drafts = (rows.drafts for rows in actors.histories.values())
        tables = [*actors.waits.values(), *actors.signals.values(), *(each.due for each in actors.timers.values()), *drafts]
        assert all(len(table) == len(list(table)) for table in tables)
        return [*left_in(actors), *(row for table in tables for row in table)]

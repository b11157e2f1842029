"""Drives the rules for journals, in the role of a process that has all actors."""

from __future__ import annotations

from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.proto.dead_letter import LETTER_ID, letter_headers
from coterie.proto.record_batch import CLASS_HEADER, IDENTITY_HEADER, KEY_HEADER
from coterie.state.commands import Acquire
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, RegisterActor, SendMail, SentOutbox
from coterie.state.durable.journal_values import Notes, Step
from coterie.state.durable.letters import KEPT_ON
from coterie.state.durable.messages import MAILBOX, Ask, Identity, Mail, Output
from coterie.state.durable.repairs import KeepLetter
from coterie.state.tables import text_key
from tests.support.cores.keys import Carts

ADA = Party("cart", "ada")
BOB = Party("cart", "bob")
TILL = Party("till", "")


def mail_for(party: Party, **headers: str) -> Mail:
    return Mail(
        f"for {party.key or party.actor}".encode(), {CLASS_HEADER: "buy()"} | headers | ({KEY_HEADER: party.key} if party.key else {})
    )


class Calls:
    """Runs the first message of a key of "cart", or of the named actor "till"."""

    def __init__(self, carts: Carts, **options) -> None:
        self.carts = carts
        self.options = {"keeps_outcomes": True} | options
        carts.do(RegisterActor("till"))
        carts.do(Acquire("coterie.on/till", "n1", "p", 9, 10))
        carts.join("w", 1000, **self.options)
        self.commit(TILL)

    @property
    def actors(self):
        return self.carts._state().actors

    def first(self, party):
        if party.key:
            return next(self.carts.keys.rows.messages(self.carts.head(party.key))).message
        return next(self.actors.waiting_mail(party.actor))

    def place(self, party):
        return Identity.of(self.first(party))[:2]

    def send(self, party, **headers):
        self.carts.do(SendMail(party.actor, [mail_for(party, **headers)]))

    def commit(self, party, handled=0, **fields):
        if party.key:
            commit = self.carts.step(party.key, handled=handled, ending="done" if handled else "", **fields)
            return self.carts.work(self.carts.holder(party.key), commit, **self.options)
        record = self.actors[party.actor]
        token = self.actors.holder(party.actor).token
        checkpoint = Checkpoint(party.actor, token, record.revision, None, record.handled + handled, {}, {}, [], "letters")
        return self.carts.do(checkpoint._replace(**fields, **self.carts.abilities | self.options))

    def step(self, party, name, result=None):
        step = Step(text_key(name), *self.place(party), name)
        self.commit(party, notes=Notes(steps=[step]))
        if result is not None:
            self.commit(party, notes=Notes(results=[(step, Output("reply", "", result))]))

    def ask(self, party, callee):
        ask = Ask(text_key(*callee), *self.place(party), b"", callee.actor, mail_for(callee))
        self.commit(party, asks=(ask,), notes=Notes(meanings={ask.id: b"meaning"}) if self.options["keeps_outcomes"] else None)

    def reply(self, party, kind="reply", data=b"answer"):
        self.commit(party, 1, replies={self.first(party).seq: Output(kind, "", data)})

    def give_up(self, party):
        """Make a dead letter. Returns the headers of its requeue."""
        message = self.first(party)
        failure = letter_headers(MAILBOX + party.actor, message.seq, message.entry, message.time, "n1", 1, "failed")
        failure |= {KEY_HEADER: party.key} if party.key else {}
        headers = (message.headers or {}) | failure | {FOR_HANDLER: party.actor}
        self.commit(party, 1, outputs=[Output("publish", "letters", message.data, headers)])
        letter = list(self.actors.outbox)[-1].output
        self.carts.do(SentOutbox(self.actors.sent + len(self.actors.outbox), 1, 1))
        return {REQUEUED: "1"} | {name: value for name, value in letter.headers.items() if name == IDENTITY_HEADER}

    def outcome(self, party, *name):
        """Return the data of an outcome, given the name of its step or its callee."""
        outcome = self.actors.asks.outcome(party, text_key(*name), b"")
        return outcome and outcome.data


def left_in(actors) -> list[object]:
    """Return all that journals keep."""
    tables = [*actors.journals.all_tables(), *actors.asks.kept.values()]
    assert all(len(table) == len(list(table)) for table in tables)
    return [*actors.asks.open, *(row for table in tables for row in table), *(place for each in actors.values() for place in each.begun)]


def function_letter(number: int, seq: int = 0, name: str = "book", kept_on: str = "letters") -> KeepLetter:
    """Return the command for a topic function's letter about a record of "orders"."""
    failure = letter_headers("orders", seq or number, 1, 0.0, "n1", 1, "it doesn't fit")
    return KeepLetter(name, number, b"record", failure | {FOR_HANDLER: name, LETTER_ID: f"0 {name}", KEPT_ON: kept_on})

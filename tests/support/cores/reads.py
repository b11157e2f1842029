"""Reads a replica as operators and the helpers of tests do."""

from __future__ import annotations

from coterie.state.durable import call_queries, key_queries, letter_queries, pending, wait_queries
from coterie.state.tables import pack
from tests.support.cores.keys import Replica
from tests.support.cores.waits import WaitingCalls


class ReadCalls(WaitingCalls):
    """The class "cart" and the named actor "till", whose calls the test runs."""

    def __init__(self, **options) -> None:
        super().__init__(Replica(), **options)

    @property
    def wall(self) -> float:
        return self.carts.now / 1000

    def pass_time(self, seconds: float) -> None:
        self.carts.now += round(seconds * 1000)

    def fail(self, party, pause=5000, error="boom") -> None:
        """Let the first message of a key or of the named actor pause before a retry."""
        if party.key:
            self.carts.work("w", self.carts.step(party.key, handled=0, ending="retry", error=error, pause=pause), **self.options)
        else:
            self.commit(party, retry=("", self.first(party).seq, 1, pause), condition="retrying", error=error)

    def open_calls(self, actor="cart", **fields):
        return call_queries.answer(self.actors, call_queries.CALLS, pack(call_queries.CallQuery(actor, **fields)), self.wall)

    def of_keys(self, op, *fields):
        return key_queries.answer(self.actors, op, pack(fields), self.wall)

    def of_letters(self, op, *fields):
        return letter_queries.answer(self.actors, op, pack(fields))

    def of_waits(self, op, actor="cart", **fields):
        return wait_queries.answer(self.actors, op, pack(wait_queries.WaitQuery(actor, **fields)))

    def of_work(self, op, *fields):
        return pending.answer(self.actors, op, pack(fields), self.wall)

"""Salvages the asks between actors.

The open asks are intact, because they lie beside the tables. Their messages, their replies and the stored answers may be lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Final

from coterie.node.maintenance.salvage.journals import OldJournals
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Remains
from coterie.state.commands import Command
from coterie.state.durable.asks import ANSWERS, OpenAsk, Party
from coterie.state.durable.commands import Checkpoint, KeyCommits
from coterie.state.durable.messages import DEADLOCK, DEADLOCK_AFTER_SENDING, Ask, Output
from coterie.state.durable.table import ActorTable
from coterie.state.tables import text_key

MAY_REPEAT: Final = "answers to its asks are lost, so a message that runs again may repeat those asks and their effects"


class OldAsks:
    """Call `load` after the tickets are loaded, and `finish` after they are settled.

    Attributes:
        cut_off: The tickets of the asks whose message or reply is lost.
        doubtful_callees: The actors that those still wait for. Such an edge may now last longer than it did the first time.
    """

    def __init__(self, old: Remains, actors: ActorTable, journals: OldJournals) -> None:
        self._journals = journals
        self._old = old
        self._actors = actors
        self._asks = actors.asks
        self._lost: dict[str, int] = {}  # This dict holds the number of lost answers for each caller.
        self._latest: list[tuple[Party, Ask]] = []  # These are the asks of the previous command.
        self.cut_off: set[bytes] = set()
        self.doubtful_callees: set[str] = set()

    def load(self, orphans: Set[bytes]) -> Iterator[None]:
        """Copy the answers. The `orphans` are the tickets that wait without a row."""
        for name, answers in self._asks.answers.items():
            table = ANSWERS.letter + text_key(name)
            for row, body in self._old.rows(table):
                answers.add(row, ANSWERS.decode(body))
                yield
            if missing := self._old.counts.get(table, 0) - len(answers):
                self._lost[name] = missing
        cut_off = self._cut_off(orphans)
        self.cut_off = {ask.ticket for ask in cut_off}
        self.doubtful_callees = {ask.callee.actor for ask in cut_off if ask.waits}

    def _cut_off(self, orphans: Set[bytes] = frozenset()) -> list[OpenAsk]:
        """Return the open asks that no row of a mailbox or of the outbox will answer."""
        receipts = self._actors.receipts
        queued = {outgoing.output.ticket for outgoing in self._actors.outbox}
        asks = (ask for each in self._asks.open.values() for ask in each.values() if ask.ticket not in queued)
        return [ask for ask in asks if ask.ticket in orphans or not receipts.waits(ask.ticket)]

    def screen(self, command: Command) -> None:
        """Raise Unsalvageable if an ask may send other messages than it did before."""
        self._check_circles()
        self._latest = _asks_in(command)
        for caller, ask in self._latest:
            if self._journals.is_doubtful(caller, ask) or (caller.actor in self._lost and not self._is_known(caller, ask)):
                raise _built_on_loss(caller.actor)

    def _is_known(self, caller: Party, ask: Ask) -> bool:
        return ask.id in self._asks.open.get(caller, ()) or self._asks.outcome(caller, ask.id, ask.digest) is not None

    def _check_circles(self) -> None:
        for caller, ask in self._latest if self.doubtful_callees else ():
            answer = self._asks.outcome(caller, ask.id, ask.digest)
            if answer is not None and answer.target in (DEADLOCK, DEADLOCK_AFTER_SENDING):
                raise _built_on_loss(caller.actor)

    def finish(self, error: Output) -> Iterator[Loss]:
        """Give the error to each caller that would wait for ever."""
        self._check_circles()
        for ask in self._cut_off():
            self._asks.settle(ask.ticket, error)
            yield Loss("asks", ask.caller.actor, ask.caller.key, f"its ask of the actor {ask.callee} raises, and may have had its effect")
        for name, count in self._lost.items():
            yield Loss("asks", name, "", f"{MAY_REPEAT}: {count}")


def _asks_in(command: Command) -> list[tuple[Party, Ask]]:
    if isinstance(command, KeyCommits):
        return [(Party(command.actor, commit.key), ask) for commit in command.commits for ask in commit.asks]
    return [(Party(command.actor, ""), ask) for ask in command.asks] if isinstance(command, Checkpoint) else []


def _built_on_loss(actor: str) -> Unsalvageable:
    return Unsalvageable(f"the message or the answer of an ask is damaged, and later asks of the actor {actor!r} may depend on it")

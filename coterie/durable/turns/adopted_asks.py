"""Finds the asks that a message has begun under the rules of an earlier version.

Pure code. Those rules numbered the asks of each callee and method, so today's ids can't find their entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count, takewhile

from coterie.durable.turns.asks import Asked
from coterie.state.durable.journal_values import Recorded
from coterie.state.durable.messages import key_in
from coterie.state.durable.paths import FIRST_ID
from coterie.state.tables import text_key


class AdoptedAsks:
    """The asks of an adopted journal, as one attempt uses them up.

    Args:
        call: Identifies the message.
        entries: Its journal by id, oldest first.
    """

    def __init__(self, call: tuple[str, ...], entries: Mapping[bytes, Recorded]) -> None:
        self._call = call
        # The entries after the first one of the path belong to waits that have begun since the adoption.
        self._entries = {each: entries[each] for each in takewhile(FIRST_ID.__ne__, entries)}
        self._by_kind: dict[bytes, list[Recorded]] = {}
        for each in self._entries.values():
            self._by_kind.setdefault(each.kind, []).append(each)
        self._unused: dict[tuple[str, str, str], list[Recorded]] = {}

    def take(self, wait: Asked) -> Recorded | None:
        """Return the entry of an ask, or None if it is new."""
        ask = wait.ask
        if ask.mail.ticket:
            stored = self._entries.get(text_key(*self._call, ask.mail.ticket.hex()))
            return stored if stored is not None and (stored.label == wait.name or not stored.meaning) else None
        unused = self._unused_of((ask.actor, key_in(ask.mail.headers), wait.name))
        if match := next((each for each in unused if each.digest == ask.digest or each.meaning == wait.meaning), None):
            unused.remove(match)
            return match
        # The path can't demand an ask of 0.7.0, which has no order. So an ask with other arguments takes its id, and the node refuses it.
        if match := next((each for each in unused if not each.meaning), None):
            unused.remove(match)
            return match._replace(digest=ask.digest, is_final=False)
        return None

    def _unused_of(self, kind: tuple[str, str, str]) -> list[Recorded]:
        if kind not in self._unused:
            # The answers of format 10 don't name their callee, so only their ids can find them.
            ids = takewhile(self._entries.__contains__, (text_key(*self._call, *kind, str(number)) for number in count(1)))
            found = {each: self._entries[each] for each in ids} | {each.id: each for each in self._by_kind.get(text_key(*kind), ())}
            self._unused[kind] = [each for each in found.values() if each.digest]  # An ask without a digest has a `message_id`.
        return self._unused[kind]

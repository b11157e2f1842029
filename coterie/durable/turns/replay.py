"""Recognizes the asks and steps of a message that runs again. Pure code.

A first attempt gives its asks the ids of version 0.7.0, so processes of both versions can continue each other's calls.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import count, takewhile

from coterie.actors.errors import InvalidRequest
from coterie.durable.turns.asks import Asked, Beginning, NodeWaitStart, StepStart, Wait, beginning_of
from coterie.state.durable.commands import JournalPage, Output, Recorded, id_is_used, key_in, label_in, mark_of
from coterie.state.durable.paths import describe_event
from coterie.state.tables import text_key

_Kind = tuple[str, str, str]  # The kind of an ask is its callee, the callee's key, and the method.


class Replay:
    """The journal of a message, as one attempt uses it up.

    Args:
        call: Identifies the message, or a call without one.

    Attributes:
        stored: By id, as of the beginning of the attempt.
        unused: Those of them that the attempt has not asked for yet.
        departure: Describes the first outcome that has overtaken an earlier one of another task.
        age, late: As in `JournalPage`.
        began: For each mark of the kind CLOCK, when its wait has first begun.
    """

    def __init__(self, call: tuple[str, ...], journal: Sequence[Recorded] = ()) -> None:
        self._call = call
        self.stored = {each.id: each for each in journal}
        self.unused = dict(self.stored)
        self.departure = ""
        self.has_marks = any(map(mark_of, journal))
        self.age: float | None = None
        self.late: dict[bytes, Output | None] = {}
        self.began: dict[bytes, float] = {}
        self._unanswered = [each.id for each in journal if each.callee and not each.size]
        self._by_kind: defaultdict[bytes, list[Recorded]] = defaultdict(list)
        for each in journal:
            self._by_kind[each.kind].append(each)
        # The stored asks by kind and arguments. Each ask is listed under both hashes of its arguments, `meaning` and `digest`.
        self._equal: defaultdict[tuple[_Kind, bytes], deque[Recorded]] = defaultdict(deque)
        # For each kind, the ids of the stored asks that may have had an effect, and that this attempt has not made yet.
        self._expected: dict[_Kind, set[bytes]] = {}
        self._counts: Counter[_Kind] = Counter()
        self._labels: dict[bytes, str] = {}  # The method's name for each ask id that is derived from a `message_id`.

    @classmethod
    def of_page(cls, call: tuple[str, ...], page: JournalPage, now: float) -> Replay:
        replay = cls(call, page.entries or ())
        # A page without `age` comes from a cluster in format 12, and doesn't say which callees have failed. So each ask that the call has
        # gone on from after an error or a timeout is treated as if its callee had not answered yet.
        if page.age is None:
            replay.late = {each.id: None for each in replay.stored.values() if each.is_final}
        else:
            replay.age = page.age
            replay.late = page.late
        replay.began = {mark_id: now - age for mark_id, age in page.ages.items()}
        return replay

    def identify(self, wait: Beginning) -> bool:
        """Give an ask or a step its id. Raises InvalidRequest.

        Returns:
            False if an ask has no match, while one for the same method of that callee is unused. Its arguments may have changed.
        """
        if isinstance(wait, StepStart):
            # The id depends only on the message and the step's name, so each attempt finds the same entry of the journal. If the id
            # included the token, a counter or the arguments, a takeover or a deploy would give a finished step a new id. The step would
            # then miss its stored result, and run again.
            wait.step = wait.step._replace(id=text_key(*self._call, "step", wait.name))
            self.unused.pop(wait.id, None)
            return True
        ask = wait.ask
        kind = (ask.actor, key_in(ask.mail.headers), label_in(ask.mail.headers))
        if ask.mail.ticket and ask.seq:
            wait.ask = ask._replace(id=self._id_of_ticket(ask.mail.ticket, kind), digest=b"")
        elif (match := self._match(kind, wait.meaning) or self._match(kind, ask.digest)) is not None:
            wait.ask = ask._replace(id=match.id, digest=match.digest)
            self._expected[kind].discard(match.id)
        elif self._expected[kind]:
            # An earlier attempt has sent this method other arguments, such as another random order id. A new id would send a second
            # message, and the stored id would return the answer to another question. So the ask stays without an id. The ask gets an id if
            # other tasks use up the stored asks, and fails otherwise.
            return False
        else:
            wait.ask = ask._replace(id=self._new_id(kind))
        self.unused.pop(wait.id, None)
        return True

    def _id_of_ticket(self, ticket: bytes, kind: _Kind) -> bytes:
        actor, _, label = kind
        ask_id = text_key(*self._call, ticket.hex())
        stored = self.stored.get(ask_id)
        if (earlier := self._labels.setdefault(ask_id, stored.label if stored and stored.meaning else label)) != label:
            # The call has used this `message_id` for another method, so the cluster would take this ask for a repeat.
            raise InvalidRequest(id_is_used(actor, earlier, label))
        return ask_id

    def _match(self, kind: _Kind, arguments: bytes) -> Recorded | None:
        if kind not in self._expected:
            self._index(kind)
        equal = self._equal.get((kind, arguments))
        while equal and equal[0].id not in self.unused:
            equal.popleft()
        return equal[0] if equal else None

    def _index(self, kind: _Kind) -> None:
        # The answers of format 10 don't name their callee, so they can be found only by their ids.
        numbered = takewhile(self.stored.__contains__, (self._id(kind, number) for number in count(1)))
        ids = dict.fromkeys([*numbered, *(each.id for each in self._by_kind.get(text_key(*kind), ()))])
        # An ask without a digest has a `message_id`, and is not matched by its arguments.
        asks = [self.stored[each] for each in ids if self.stored[each].digest]
        self._expected[kind] = {each.id for each in asks if not each.had_no_effect}
        for each in asks:
            for arguments in filter(None, (each.meaning, each.digest)):
                self._equal[kind, arguments].append(each)

    def _new_id(self, kind: _Kind) -> bytes:
        while True:
            self._counts[kind] += 1
            if (ask_id := self._id(kind, self._counts[kind])) not in self.stored:
                return ask_id

    def _id(self, kind: _Kind, number: int) -> bytes:
        return text_key(*self._call, *kind, str(number))

    def take_unanswered(self) -> list[bytes]:
        """Return the ids of the unused asks without an answer, but only once."""
        ids = [each for each in self._unanswered if each in self.unused]
        self._unanswered = []
        return ids

    def describe_unused(self) -> str:
        """Name the asks and steps that may have had an effect, but not in this attempt."""
        # A step without a result counts too, since its service may have acted before the answer was lost.
        return _describe(each for each in self.unused.values() if not (each.had_no_effect and each.callee))

    def describe_unused_effects(self) -> str:
        """Like `describe_unused`, but without the steps that lack a result."""
        return _describe(each for each in self.unused.values() if not each.had_no_effect)


def _describe(entries: Iterable[Recorded]) -> str:
    return listed(_name_of(each.callee, each.label) for each in entries if not mark_of(each))


def was_got(recorded: Recorded) -> bool:
    """Return whether an earlier attempt has got the outcome of an entry."""
    return bool(recorded.size) and recorded.took < math.inf


def listed(names: Iterable[str]) -> str:
    """Join the first few names, and count the others."""
    unique = list(dict.fromkeys(names))
    return ", ".join(unique[:3]) + (f", and {len(unique) - 3:,} more" if unique[3:] else "")


def describe_wait(wait: Wait) -> str:
    start = beginning_of(wait)
    if isinstance(start, NodeWaitStart):
        return describe_event(start.event)
    return _name_of(start.ask.actor if isinstance(start, Asked) else "", start.name)


def _name_of(callee: str, label: str) -> str:
    if callee:
        return f"the ask of {label or 'a value':.200} to the actor {callee!r:.200}"
    return f"the step {label!r:.200}" if label else "an ask that version 0.7.0 has stored"

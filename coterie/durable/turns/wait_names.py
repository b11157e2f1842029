"""Gives each wait of a message an id that is the same in each attempt.

Pure code. A step, a sleep and a `wait_for` are known by their names, and an ask by its callee, its method and its arguments. A signal and a
cancel are known by the message that they name. A count tells equal ones apart.
"""

from __future__ import annotations

from coterie.actors.errors import IdConflict, InvalidRequest
from coterie.durable.turns.adopted_asks import AdoptedAsks
from coterie.durable.turns.asks import Asked, Beginning, NodeWaitStart, StepStart
from coterie.durable.turns.cursor import Cursor
from coterie.proto.call_digests import UNKNOWN
from coterie.state.durable.journal_values import Step
from coterie.state.durable.messages import Ask, ChosenId, key_in, label_in
from coterie.state.durable.paths import numbered
from coterie.state.durable.receipts import FirstCall
from coterie.state.durable.replies import id_is_used
from coterie.state.tables import text_key


class WaitNames:
    """The ids of the waits of one attempt.

    Args:
        call: Identifies the message.
    """

    def __init__(self, call: tuple[str, ...], cursor: Cursor) -> None:
        self._call = call
        self._entries = entries = cursor.entries
        # A deploy can change the meaning of an ask but keep its bytes. This maps an ask's kind and digest to its stored meaning.
        self._meanings = {(each.kind, each.digest): each.meaning for each in entries.values() if each.callee and each.meaning}
        self._adopted = AdoptedAsks(call, entries) if cursor.is_adopted else None
        self._counts: dict[bytes, int] = {}
        self._ids: dict[bytes, FirstCall] = {}  # The first ask with each `message_id`, by its ticket.
        self._steps: set[str] = set()  # The names of the steps that are open, or have a result.
        self._timed: set[tuple[str, str]] = set()  # The kinds and names of the open sleeps and waits for signals.

    def identify(self, wait: Beginning) -> bytes:
        """Give a wait the id of its entry, and return its own id. Raises CoterieError."""
        if isinstance(wait, NodeWaitStart):
            return self._of_node_wait(wait)
        return self._of_ask(wait) if isinstance(wait, Asked) else self._of_step(wait)

    def of_patch(self, name: str) -> bytes:
        return text_key(*self._call, "patch", name)

    def free(self, wait: Beginning) -> None:
        """Let the method use the name of a failed step or an ended node wait again."""
        if isinstance(wait, NodeWaitStart):
            self._timed.discard((wait.wanted.kind, wait.name))
        elif isinstance(wait, StepStart):
            self._steps.discard(wait.name)

    def successor_of(self, wait: NodeWaitStart) -> bytes:
        """Return the id that the next sleep or `wait_for` of this name will get."""
        first_id = self._first_id(wait)
        return numbered(first_id, self._counts.get(first_id, 0))

    def _first_id(self, wait: NodeWaitStart) -> bytes:
        target = wait.wanted.target
        return text_key(*self._call, wait.wanted.kind.value, wait.name, "" if target is None else target.ticket.hex())

    def _of_node_wait(self, wait: NodeWaitStart) -> bytes:
        kind = wait.wanted.kind
        target = wait.wanted.target
        if target is None and (kind, wait.name) in self._timed:
            raise InvalidRequest(f"this call already has an open {kind.value} {wait.name!r}; give each branch its own name")
        if target is None:
            self._timed.add((kind, wait.name))
        wait.step = wait.step._replace(id=self._numbered(self._first_id(wait)))
        return wait.step.id

    def _of_step(self, wait: StepStart) -> bytes:
        if wait.name in self._steps:
            raise InvalidRequest(f"this call already has a step {wait.name!r}; give each step its own name, as in f'charge {{customer}}'")
        self._steps.add(wait.name)
        wait.step = Step(self._numbered(text_key(*self._call, "step", wait.name)), *wait.step[1:])
        return wait.step.id

    def _of_ask(self, wait: Asked) -> bytes:
        earlier = None if self._adopted is None else self._adopted.take(wait)
        # An adopted ask takes a number too, so that the ids of later asks don't depend on which asks are adopted.
        wait_id = self._of_new_ask(wait)
        if earlier is None:
            return wait_id
        wait.ask = wait.ask._replace(id=earlier.id, digest=earlier.digest)
        wait.sees_error = earlier.is_final
        return wait_id if wait_id == earlier.id else self._numbered(earlier.id)

    def _of_new_ask(self, wait: Asked) -> bytes:
        ask = wait.ask
        kind = text_key(ask.actor, key_in(ask.mail.headers), wait.name)
        if ask.mail.ticket:
            self._refuse_other_use(ask)
            # All asks with one `message_id` share an entry, so the callee's answer outlasts the cluster's memory of that id.
            wait.ask = ask._replace(id=text_key(*self._call, kind.hex(), ask.mail.ticket.hex()), digest=b"")
            return self._numbered(wait.ask.id)
        meaning = self._meanings.get((kind, ask.digest), wait.meaning)
        ask_id = self._numbered(text_key(*self._call, "ask", kind.hex(), meaning.hex()))
        stored = self._entries.get(ask_id)
        wait.ask = ask._replace(id=ask_id, digest=ask.digest if stored is None else stored.digest)
        wait.meaning = meaning
        return ask_id

    def _refuse_other_use(self, ask: Ask) -> None:
        """Raise IdConflict if this attempt has used an ask's id for another call."""
        # The cluster can't tell. It doesn't see an ask that the journal answers, and an earlier attempt may have sent the first ask.
        label = label_in(ask.mail.headers)
        digest = (ChosenId.of(ask.mail) or ChosenId(UNKNOWN)).digest
        first = self._ids.setdefault(ask.mail.ticket, FirstCall(label, digest))
        if first.differs_from(label, digest):
            raise IdConflict(id_is_used(ask.actor, first.label, label))

    def _numbered(self, first_id: bytes) -> bytes:
        """Return `first_id` for its first use, and another id for each further one."""
        earlier = self._counts.get(first_id, 0)
        self._counts[first_id] = earlier + 1
        return numbered(first_id, earlier)

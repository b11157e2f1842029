"""The rules for asks between actors. Pure code.

An ask is *open* until its reply exists, and then its answer is a row. Both stay for as long as `journals` says, so a message that runs
again sends nothing twice. The open asks are the edges among which we look for circles.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

import msgspec

from coterie.proto.call_digests import ID_LIFETIME
from coterie.proto.formats import FORMAT_11, FORMAT_14, FORMAT_15
from coterie.state.durable.grants import Clock
from coterie.state.durable.messages import (
    CHANGED,
    DEADLOCK,
    DEADLOCK_AFTER_SENDING,
    ID_TIME,
    NO_OUTCOME,
    REFUSED,
    Ask,
    ChosenId,
    Identity,
    Mail,
    Output,
    final_error,
    key_in,
    label_in,
    method_in,
)
from coterie.state.durable.receipts import FirstCall, Receipts, Settled
from coterie.state.durable.replies import ActorRecord, fields_in, id_is_used
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key

NAMED_IN_CIRCLE: Final = 16  # The error text of a deadlock names at most this many actors.
KEY_IN_CIRCLE: Final = 80  # An error text shows at most this many characters of each key.


class Party(NamedTuple):
    """A named actor, whose key is "", or one key."""

    actor: str
    key: str

    def __str__(self) -> str:
        return f"{self.actor!r} with the key {self.key[:KEY_IN_CIRCLE]!r}" if self.key else repr(self.actor)


class Origin(NamedTuple):
    """The call that has asked. Without a stored message, `seq` is 0."""

    topic: str
    seq: int
    token: int  # The fencing token of the turn in which the call has asked.


class OpenAsk(msgspec.Struct, array_like=True, eq=False):
    caller: Party
    id: bytes
    origin: Origin
    digest: bytes
    callee: Party
    method: str  # The name of the called method, or "" if the message is for `on_receive`.
    ticket: bytes
    since: float
    handled: bool = False  # This is true if the callee has handled the message, but the reply is still in the outbox.
    # This is true while the caller waits, which makes the ask an edge in the search for deadlocks. The edge outlasts the caller's turn,
    # because the caller's message will wait again.
    waits: bool = False
    starts: bool = False  # This is true if the ask comes from `on_start` of a named actor.
    label: str | None = None  # The method or class of the ask's message (see `label_in`), or None before format 11.
    call: bytes = b""  # The digest of an ask with a `message_id` (see `call_digests`), from format 15 on.


class Answer(NamedTuple):
    origin: Origin
    digest: bytes
    reply: Output


# This table holds the answers to an actor's asks, each under the caller's key plus the ask's id.
ANSWERS: Final = Kind[Answer](b"Q", pack, msgspec.msgpack.Decoder(Answer).decode, scope=Scope.ACTOR, salvage=REBUILT)
# From format 11 on, this table takes the place of `ANSWERS` for calls that handle a stored message. Its rows have the same layout.
KEPT: Final = Kind[Answer](b"Z", pack, ANSWERS.decode, scope=Scope.ACTOR, salvage=REBUILT)
_decode_open: Final = msgspec.msgpack.Decoder(list[OpenAsk]).decode


class Waiters:
    """An index of the edges that leave one actor, for the status. No rule reads it."""

    def __init__(self) -> None:
        self.keys: Counter[str] = Counter()  # This counts, for each key that waits, the asks for which it waits.
        # This maps a callee's name to the asks that wait for it, oldest first. No inner dictionary is empty.
        self.by_callee: dict[str, dict[OpenAsk, None]] = {}

    def add(self, ask: OpenAsk) -> None:
        self.keys[ask.caller.key] += 1
        self.by_callee.setdefault(ask.callee.actor, {})[ask] = None

    def remove(self, ask: OpenAsk) -> None:
        self.keys[ask.caller.key] -= 1
        if not self.keys[ask.caller.key]:
            del self.keys[ask.caller.key]
        del self.by_callee[ask.callee.actor][ask]
        if not self.by_callee[ask.callee.actor]:
            del self.by_callee[ask.callee.actor]


class Directory(Protocol):
    """The part of the `ActorTable` in which asks look up their callers and callees."""

    clock: Clock
    receipts: Receipts

    def refusal_for(self, name: str, headers: dict[str, str] | None) -> str: ...
    def __getitem__(self, name: str, /) -> ActorRecord: ...
    def check_repeat(self, actor: ActorRecord, mail: Mail, drops: bool) -> str | None: ...
    def token_of(self, party: Party) -> int: ...
    def reply_is_queued(self, name: str, ticket: bytes) -> bool: ...
    def hurry(self, party: Party) -> None: ...


class Asks:
    """The asks of all actors.

    Attributes:
        open: {caller: {id: ask}}, oldest first. No inner dictionary is empty.
        answers, kept, waiters: By the name of the caller.
        on_answer: Called for each answer that goes into `kept`.
    """

    def __init__(self, tables: Tables, directory: Directory, changed: Callable[[Settled], object]) -> None:
        self._tables = tables
        self._directory = directory
        self._changed = changed
        self.open: dict[Party, dict[bytes, OpenAsk]] = {}
        self.answers: dict[str, Table[Answer]] = {}
        self.kept: dict[str, Table[Answer]] = {}
        self.on_answer: Callable[[OpenAsk, Output], object] = lambda ask, reply: None
        self.waiters: dict[str, Waiters] = {}
        # One ticket can have several open asks, because callers share a ticket if they give the same `message_id`.
        self._by_ticket: dict[bytes, list[OpenAsk]] = {}
        self._awaited: Counter[Party] = Counter()  # This counts the asks that wait for each callee.

    def add_actor(self, name: str) -> None:
        self.answers[name] = self._tables.open(ANSWERS, text_key(name))
        self.kept[name] = self._tables.open(KEPT, text_key(name))
        self.waiters[name] = Waiters()

    # -- reads ------------------------------------------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of messages for which asks are open."""
        return len(self._by_ticket)

    def has_any(self, name: str) -> bool:
        """Return False only if an actor has neither open asks nor answers."""
        return bool(self.open or self.answers[name])

    def is_awaited(self, party: Party) -> bool:
        return party in self._awaited

    def edges(self, caller: Party) -> Iterator[OpenAsk]:
        """Yield the asks for which a caller waits, oldest first."""
        for ask in self.open.get(caller, {}).values():
            if ask.waits and (ask.origin.seq or ask.origin.token == self._directory.token_of(caller)):
                yield ask

    def outcome(self, caller: Party, ask_id: bytes, digest: bytes) -> Output | None:
        """Return the answer to an ask, or None if it has none yet."""
        known: OpenAsk | Answer | None = self.open.get(caller, {}).get(ask_id) or self._stored(caller, ask_id)
        if known is not None and known.digest != digest:
            return Output("error", CHANGED, b"")
        return known.reply if isinstance(known, Answer) else None

    def _stored(self, caller: Party, ask_id: bytes) -> Answer | None:
        for answers in (self.kept.get(caller.actor), self.answers.get(caller.actor)):
            if answers and (answer := answers.get(text_key(caller.key) + ask_id)) is not None:
                return answer
        return None

    def waiting_for(self, ticket: bytes) -> list[OpenAsk]:
        """Return the asks for one message, in a list that later changes leave alone."""
        asks = list(self._by_ticket.get(ticket, ()))
        # Their order decides which call wakes first. A restart loads them by caller, so it forgets the order in which they began.
        if len(asks) > 1 and self._directory.clock.format >= FORMAT_14:
            asks.sort(key=lambda ask: (ask.since, ask.caller, ask.id))
        return asks

    def _path(self, start: Party, goal: Party) -> list[Party]:
        """Return a shortest chain of waiting actors from one to the other, or []."""
        before: dict[Party, Party | None] = {start: None}
        line = deque([start] if self.is_awaited(goal) else [])
        while line and goal not in before:
            party = line.popleft()
            for ask in self.edges(party):
                if ask.callee not in before:
                    before[ask.callee] = party
                    line.append(ask.callee)
        path = [goal] if goal in before else []
        while path and (earlier := before[path[-1]]) is not None:
            path.append(earlier)
        return path[::-1]

    # -- callers ----------------------------------------------------------------------------------------------------------------

    def ask(self, caller: Party, token: int, ask: Ask) -> Output | None:
        """Begin to wait. Returns the message to send, if this is the first time."""
        # We wake a process that waits for this answer even if nothing changes, because the answer may be stored already.
        self._changed(Settled(ask.id))
        if (known := self.open.get(caller, {}).get(ask.id)) is not None:
            self._wait(known, is_sent=True) if known.digest == ask.digest else self._stop_waiting(known)
            return None
        if self._stored(caller, ask.id) is not None:
            return None
        directory = self._directory
        mail = ask.mail
        ticket = mail.ticket or number_key(directory.clock.revision) + ask.id[:8]
        callee = Party(ask.actor, key_in(mail.headers))
        origin = Origin(ask.topic, ask.seq, token)
        new = OpenAsk(caller, ask.id, origin, ask.digest, callee, method_in(mail.headers), ticket, directory.clock.time)
        new.starts = ask.starts
        label = label_in(mail.headers)
        new.label = label if directory.clock.format >= FORMAT_11 else None
        if directory.clock.format >= FORMAT_15 and (chosen := ChosenId.of(mail)) is not None:
            new.call = chosen.digest
        self._add(new)
        message = Output("ask", ask.actor, mail.data, mail.headers, None, ticket, mail.keep)
        if refusal := directory.refusal_for(ask.actor, mail.headers):
            self._answer(new, Output("error", REFUSED, refusal.encode()))
        elif directory.receipts.may_take_over(mail, directory[ask.actor]):
            # The failed message keeps the id until the retry has left the outbox, so that no other sender repeats its steps meanwhile.
            return message if self._wait(new, is_sent=False) else None
        elif why := directory.check_repeat(directory[ask.actor], mail, drops=False):
            self._refuse_id(new, why)
        elif directory.receipts.waits(ticket):
            new.handled = directory.reply_is_queued(ask.actor, ticket)
            self._wait(new, is_sent=True)
        elif why is not None or directory.receipts.knows(ticket):
            self._answer(new, directory.receipts.reply(ticket))
        elif self._wait(new, is_sent=False):
            return message
        return None

    def retries_under_id(self, ask: Ask, derived: bytes, begun: Identity | None) -> bool:
        """Return whether a failed ask runs again under the ticket of its `message_id`.

        It then joins any other use of the id, and all later senders join it.

        Args:
            derived: The ticket that it gets otherwise.
            begun: The callee's message, if its journal is set aside.
        """
        directory = self._directory
        if directory.clock.format < FORMAT_15 or ask.mail.keep <= ID_TIME or directory.refusal_for(ask.actor, ask.mail.headers):
            return False
        actor = directory[ask.actor]
        receipts = directory.receipts
        if receipts.knows(derived) and receipts.is_done_or_waits(derived, actor):  # Another caller has retried that way.
            return False
        if not receipts.is_done_or_waits(ask.mail.ticket, actor):
            return receipts.can_release(ask.mail.ticket)
        # Once the id has lapsed, another use of it may be new work, which doesn't finish the work that has begun.
        lifetime = ID_LIFETIME if actor.keep is None else actor.keep
        has_lapsed = begun is not None and (not lifetime or begun.time * 1000 + lifetime <= directory.clock.milliseconds)
        return not has_lapsed

    def _refuse_id(self, ask: OpenAsk, why: str) -> None:
        is_final = self._directory.clock.format >= FORMAT_15
        self._answer(ask, final_error("IdConflict", why) if is_final else Output("error", REFUSED, why.encode()))

    def _wait(self, ask: OpenAsk, is_sent: bool) -> bool:
        """Make an ask an edge, unless it would close a circle."""
        if ask.waits or ask.handled:
            return True
        while circle := self._path(ask.callee, ask.caller):
            # If the ask of an `on_start` failed, each new turn would close the same circle while the other actors wait for ever. So we try
            # to fail another ask in the circle instead.
            if not (ask.starts and self._break_elsewhere(circle)):
                self._answer(ask, Output("error", DEADLOCK_AFTER_SENDING if is_sent else DEADLOCK, describe_circle(circle).encode()))
                return False
        ask.waits = True
        self._awaited[ask.callee] += 1
        self.waiters[ask.caller.actor].add(ask)
        self._directory.hurry(ask.callee)
        return True

    def _break_elsewhere(self, circle: list[Party]) -> bool:
        """End the last wait in a circle that belongs to no start, if there is one."""
        for place in range(len(circle) - 1, 0, -1):
            asks = [ask for ask in self.edges(circle[place - 1]) if ask.callee == circle[place]]
            if not any(ask.starts for ask in asks):
                for ask in asks:
                    self._answer(ask, Output("error", DEADLOCK_AFTER_SENDING, describe_circle(circle[place:] + circle[:place]).encode()))
                return True
        return False

    def _stop_waiting(self, ask: OpenAsk) -> None:
        if ask.waits:
            ask.waits = False
            self.waiters[ask.caller.actor].remove(ask)
            self._awaited[ask.callee] -= 1
            if not self._awaited[ask.callee]:
                del self._awaited[ask.callee]

    def withdraw(self, caller: Party, ask_id: bytes) -> None:
        """Stop waiting. A call without a stored message never needs its answer again."""
        if (ask := self.open.get(caller, {}).get(ask_id)) is not None:
            self._stop_waiting(ask) if ask.origin.seq else self._remove(ask)
        elif (answer := self._stored(caller, ask_id)) is not None and not answer.origin.seq:
            self.answers[caller.actor].remove(text_key(caller.key) + ask_id)

    def drop(self, caller: Party, ask_id: bytes) -> None:
        """Forget an ask if it is open. Its callee still handles the message."""
        if (ask := self.open.get(caller, {}).get(ask_id)) is not None:
            self._remove(ask)

    def forget(self, caller: Party, has_ended: Callable[[Origin], bool]) -> None:
        """Drop the asks and the answers of calls that never run again."""
        for ask in [ask for ask in self.open.get(caller, {}).values() if has_ended(ask.origin)]:
            self._remove(ask)
        if answers := self.answers[caller.actor]:
            prefix = text_key(caller.key)
            for row in [row for row, answer in answers.items(prefix, prefix + b"\xff" * 17) if has_ended(answer.origin)]:
                answers.remove(row)

    # -- callees ----------------------------------------------------------------------------------------------------------------

    def arrived(self, ticket: bytes, label: str, digest: bytes) -> None:
        """Refuse other calls with this ticket, whose messages still wait in the outbox."""
        for ask in self.waiting_for(ticket):
            if ask.label is not None and FirstCall(label, digest).differs_from(ask.label, ask.call):
                self._refuse_id(ask, id_is_used(ask.callee.actor, label, ask.label))

    def handled(self, ticket: bytes) -> None:
        """Note that a callee has gone on, although its reply may wait in the outbox."""
        for ask in self._by_ticket.get(ticket, ()):
            ask.handled = True
            self._stop_waiting(ask)

    def settle(self, ticket: bytes, reply: Output | None) -> None:
        for ask in self.waiting_for(ticket):
            self._answer(ask, reply)

    def _answer(self, ask: OpenAsk, reply: Output | None) -> None:
        self._remove(ask)
        answer = Answer(ask.origin, ask.digest, reply or Output("error", NO_OUTCOME, b""))
        is_kept = ask.origin.seq and self._directory.clock.format >= FORMAT_11
        (self.kept if is_kept else self.answers)[ask.caller.actor].add(text_key(ask.caller.key) + ask.id, answer)
        if is_kept:
            self.on_answer(ask, answer.reply)
        self._changed(Settled(ask.id))

    # -- the open asks ----------------------------------------------------------------------------------------------------------

    def _add(self, ask: OpenAsk) -> None:
        self.open.setdefault(ask.caller, {})[ask.id] = ask
        self._by_ticket.setdefault(ask.ticket, []).append(ask)
        if ask.waits:
            self._awaited[ask.callee] += 1

    def _remove(self, ask: OpenAsk) -> None:
        self._stop_waiting(ask)
        del self.open[ask.caller][ask.id]
        if not self.open[ask.caller]:
            del self.open[ask.caller]
        self._by_ticket[ask.ticket].remove(ask)
        if not self._by_ticket[ask.ticket]:
            del self._by_ticket[ask.ticket]

    def row(self) -> bytes:
        """Return all that is not in tables."""
        form = self._directory.clock.format
        return pack([fields_in(form, ask, "label", first_of_15="call") for asks in self.open.values() for ask in asks.values()])

    def load(self, row: bytes) -> None:
        asks = _decode_open(row)
        for ask in asks:
            self._add(ask)
        for ask in sorted((ask for ask in asks if ask.waits), key=lambda ask: ask.since):
            self.waiters[ask.caller.actor].add(ask)


def describe_circle(circle: list[Party]) -> str:
    """Describe a circle, whose last actor is the caller."""
    chain = ", which waits for ".join(map(str, circle[:NAMED_IN_CIRCLE]))
    rest = f", and so on, in a circle of {len(circle):,} actors" if len(circle) > NAMED_IN_CIRCLE else ""
    return f"the actor {circle[-1]} would wait for {chain}{rest}"

"""Drives the rules for a class with keys, in the role of its callers and workers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from coterie.actors.buffer.storage import MemoryStorage
from coterie.proto.formats import FORMAT_13, NEWEST_FORMAT
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.codec import decode_result
from coterie.state.commands import Acquire, BreakLock, Command
from coterie.state.durable import key_queries
from coterie.state.durable.commands import BEGIN_FORMAT, FireTimers, KeyCommit, KeyCommits, RegisterActor, SendMail
from coterie.state.durable.key_tables import Head
from coterie.state.durable.keys import Keys
from coterie.state.durable.messages import KEYS, Mail, TimerChange
from coterie.state.durable.replies import GrantedKey
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from tools.earlier_formats import encode_in_earliest_format

START = 1_700_000_000_000  # milliseconds
OF_0_7: dict[str, Any] = {"keeps_outcomes": False, "reads": 0}  # what a process of that version says


def timer(name: str, data: bytes = b"ring", **when: Any) -> TimerChange:
    return TimerChange(name, data, digest=data.hex() if "every" in when else "", **when)


class Carts:
    """The class "cart". A worker has the name of its process."""

    def __init__(self, state: Callable[[], SharedState], do: Callable[[Command], Any]) -> None:
        self._state = state
        self.do = do
        do(RegisterActor("cart", keyed=True))

    @property
    def keys(self) -> Keys:
        return self._state().actors.keyed["cart"]

    @property
    def abilities(self) -> dict[str, Any]:
        """The fields with which a process of this version says what it reads."""
        return {"keeps_outcomes": True, "reads": NEWEST_FORMAT} if self._state().format >= FORMAT_13 else {}

    def head(self, key: str) -> Head | None:
        return self.keys.rows.find(key)

    def state_of(self, key: str) -> bytes | None:
        return None if (head := self.head(key)) is None else self.keys.rows.state_of(head)

    def waiting(self, key: str) -> list[bytes | None]:
        """Return the data of a key's messages, with None for one that won't arrive."""
        head = self.head(key)
        return [self.keys.timers.checked(key, each.message).data for each in (self.keys.rows.messages(head) if head else ())]

    def send(self, *keys: str, data: bytes = b"m", ticket: bytes = b"", **limits: int) -> Any:
        return self.do(SendMail("cart", [Mail(data, {KEY_HEADER: key}, ticket, 600, bool(ticket)) for key in keys], **limits))

    def join(self, worker: str, slots: int = 8, **options: Any) -> None:
        self.do(Acquire(KEYS + worker, "n1", worker, 1, 10))
        self.work(worker, slots=slots, **options)

    def leave(self, worker: str) -> None:
        self.do(BreakLock(KEYS + worker))

    def held(self, worker: str) -> dict[str, GrantedKey]:
        return {each.key: each for each in self.keys.granted_keys(KEYS + worker, 0)}

    def holder(self, key: str) -> str | None:
        grant = self.keys.grants.get(key)
        return None if grant is None else grant.lock.removeprefix(KEYS)

    def steps(self, worker: str, *steps: KeyCommit, slots: int | None = None, **limits: int) -> KeyCommits:
        slots = self.keys.grants.workers[KEYS + worker].slots if slots is None else slots
        token = self._state().locks.holder(KEYS + worker).token
        return KeyCommits("cart", KEYS + worker, token, slots, list(steps), "letters", **self.abilities | limits)

    def work(self, worker: str, *steps: KeyCommit, **options: Any) -> Any:
        return self.do(self.steps(worker, *steps, **options))

    def step(self, key: str, *timers: TimerChange, **fields: Any) -> KeyCommit:
        """Return the next step of a key's grant. By default it handles one message."""
        grant = self.keys.grants[key]
        return KeyCommit(key, grant.number, grant.commit + 1, 1, None, {}, [], timers)._replace(**fields)

    def handle(self, key: str, *timers: TimerChange, **fields: Any) -> Any:
        return self.work(self.holder(key), self.step(key, *timers, **fields))

    def store(self, key: str, state: bytes = b"1", *timers: TimerChange) -> None:
        """Let an idle key handle a new message."""
        self.send(key)
        self.handle(key, *timers, state=state)


class Replica(Carts):
    """Each command is one entry. `rows` says what happens to the state after it."""

    def __init__(self, rows="overlay", form=NEWEST_FORMAT):
        self.state = SharedState()
        self.now = START
        self._rows = rows
        self._storage = MemoryStorage()
        self._apply(SetLimits())
        super().__init__(lambda: self.state, self._apply)
        self.do(BEGIN_FORMAT[form]())

    def _apply(self, command):
        state = self.state
        state.actors.clock.entry = state.index + 1
        state.actors.clock.time = self.now / 1000
        result = decode_result(state.apply(state.index + 1, *encode_in_earliest_format(command)))
        if self._rows == "snapshot":
            self.state = SharedState.restored(state.snapshot())
        elif self._rows == "restart":
            self.restart()
        elif self._rows == "mixed" and state.index % 3 == 0:
            self._commit()
        return result

    def _commit(self):
        chunks, changes = self.state.begin_commit()
        self._storage.change(changes)
        self.state.end_commit(self._storage)
        return chunks

    def restart(self):
        self.state = SharedState.restored(self._commit(), self._storage)

    def fire(self, after, **options):
        self.now += after
        self.do(FireTimers(**options))

    def listed(self, which="stored", prefix="", after="", most=1000):
        page = key_queries.answer(self.state.actors, "key_page", msgspec.msgpack.encode(("cart", prefix, after, most, which, False)))
        return [each.head.key for each in page.keys], page.next

    def due(self, key):
        return {each.name: each.due - START for each in self.keys.timers.of(key)}

    def letters(self):
        return [each.output for each in self.state.actors.outbox if each.output.target == "letters"]

    @property
    def rows(self):
        keys = self.keys
        return sum(map(len, (*keys.rows.all_tables(), keys.timers.rows, keys.timers.due)))

"""A node's own work for stores: it answers reads, and reports dropped values.

    op      data                                    answer
    stored  [store, {key: revision}, wait, every]   [[[key, value, revision], …], whether further values did not fit]
    parts   [store, key, first]                     [[[part, value], …], whether further parts did not fit], or nil
    groups  [store]                                 [[key, parts, missing parts, bytes, time], …] of the longest idle groups

`stored` has the values with a later revision, and waits up to `wait` seconds for one. With `every`, it also has recently replaced values.
`parts` is nil unless the group is complete and open.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Annotated, Any, Final, NamedTuple

import attrs
import msgspec

from coterie.actors.errors import InvalidRequest, NoQuorum, Overloaded
from coterie.actors.runtime import LightFuture
from coterie.proto import warning_kinds
from coterie.proto.packing import pack
from coterie.proto.status_warnings import StatusWarning
from coterie.state.maps import is_overdue
from coterie.state.ports import Ports
from coterie.state.state import Change, SharedState
from coterie.state.stores.entries import VALUES, Value
from coterie.state.stores.table import StoreChanged

QUERIES: Final = ("stored", "parts", "groups")
MAX_AWAITED: Final = 1 << 20  # keys for which callers wait
MAX_WAIT: Final = 60.0  # seconds
ANSWER_BYTES: Final = 1 << 20  # an answer ends with the value that exceeds this
MAX_LISTED: Final = 1000  # groups
MAX_REPLACED: Final = 10_000  # replaced values that a node remembers
MAX_REPLACED_BYTES: Final = 16 << 20
TICK: Final = 0.25  # least seconds between two searches for callers whose time has passed
WARNING_TIME: Final = 900.0  # seconds for which the status reports dropped values, and between two such lines in the log

Place = tuple[str, str]  # `VALUES` with the name of a store, and a key


class _Question(NamedTuple):
    store: str
    after: dict[str, int]
    wait: Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT)]
    every: bool


@attrs.define(eq=False)
class _Waiter:
    question: _Question
    deadline: float
    reply: LightFuture

    @property
    def places(self) -> Iterator[Place]:
        name = VALUES + self.question.store
        return ((name, key) for key in self.question.after)


class _Replaced:
    """The latest replaced values, so that a watch sees each step of a quick progress."""

    def __init__(self) -> None:
        self._of_key: dict[Place, deque[Value]] = {}
        self._order: deque[tuple[Place, Value]] = deque()
        self._size = 0

    def add(self, place: Place, entry: Value) -> None:
        self._of_key.setdefault(place, deque()).append(entry)
        self._order.append((place, entry))
        self._size += len(entry.value)
        while len(self._order) > MAX_REPLACED or self._size > MAX_REPLACED_BYTES:
            place, entry = self._order.popleft()
            self._size -= len(entry.value)
            entries = self._of_key.get(place)
            if entries and entries[0] is entry:
                entries.popleft()
                if not entries:
                    del self._of_key[place]

    def forget(self, place: Place) -> None:
        self._of_key.pop(place, None)

    def after(self, place: Place, revision: int) -> list[Value]:
        return [entry for entry in self._of_key.get(place, ()) if entry.revision > revision]


class StoreNode:
    """Call `applied` after commands, and `check` at `wake_at`."""

    def __init__(self, state: SharedState, ports: Ports) -> None:
        self._state, self._ports = state, ports
        self._waiters: dict[_Waiter, None] = {}
        self._by_place: dict[Place, dict[_Waiter, None]] = {}
        self._awaited = 0
        self._replaced = _Replaced()
        self._dropped: dict[str, int] = {}  # {store: its `dropped`, as last seen}
        self._dropped_at: dict[str, float] = {}
        self._logged_at = -math.inf
        self.wake_at = math.inf

    def restored(self, state: SharedState) -> None:
        self._state = state
        self._replaced = _Replaced()
        self._dropped = {name: store.dropped for name, store in state.stores.items()}
        self._answer(self._waiters)

    def applied(self, changes: Iterable[Change], now: float, logs: bool) -> None:
        """Process the changes of commands. If `logs`, this node leads and they are new."""
        woken: dict[_Waiter, None] = {}
        shrunk = set()
        for change in changes:
            if change.__class__ is not StoreChanged:
                continue
            place = change.entry.map, change.entry.key
            if change.entry.value is None:
                self._replaced.forget(place)
                shrunk.add(change.entry.map[1:])
                continue
            if change.replaced is not None:
                self._replaced.add(place, change.replaced)
            woken.update(self._by_place.get(place, {}))
        self._answer(woken)
        for name in shrunk:
            self._note_drops(name, now, logs)

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def read(self, op: str, data: bytes, reply: LightFuture) -> None:
        """Answer one of `QUERIES`, now or later."""
        try:
            if op == "parts":
                reply.set(self._parts(*msgspec.msgpack.decode(data, type=tuple[str, str, Annotated[int, msgspec.Meta(ge=0)]])))
            elif op == "groups":
                reply.set(self._groups(*msgspec.msgpack.decode(data, type=tuple[str])))
            else:
                self._wait(msgspec.msgpack.decode(data, type=_Question), reply)
        except (msgspec.DecodeError, ValueError) as error:
            reply.fail(InvalidRequest(f"{op}: the data is not valid: {error}"))

    def _parts(self, name: str, key: str, first: int) -> bytes:
        group = self._state.stores.group(name, key)
        if group is None or group.missing:
            return pack(None)
        return pack(_page(self._state.stores.parts.read(group.id, first)))

    def _groups(self, name: str) -> bytes:
        groups = self._state.stores[name].groups if name in self._state.stores else ()
        idle = sorted(islice(groups, MAX_LISTED), key=lambda group: group.changed)
        return pack([(group.key, group.parts, group.missing, group.size, group.changed) for group in idle])

    def _values(self, question: _Question) -> Iterator[tuple[str, bytes, int]]:
        name = VALUES + question.store
        for key, revision in question.after.items():
            entry = self._state.stores.value(question.store, key)
            if entry is not None and entry.revision > revision and not is_overdue(entry.deadline, self._ports.wall()):
                earlier = self._replaced.after((name, key), revision) if question.every else []
                yield from ((key, each.value, each.revision) for each in (*earlier, entry))

    def _wait(self, question: _Question, reply: LightFuture) -> None:
        rows, more = _page(self._values(question))
        if rows or not question.wait or not question.after:
            reply.set(pack((rows, more)))
        elif self._awaited + len(question.after) > MAX_AWAITED:
            reply.fail(Overloaded(f"callers already wait for {MAX_AWAITED} keys on this node, which is the limit; wait for fewer at once"))
        else:
            waiter = _Waiter(question, self._ports.now() + question.wait, reply)
            self._waiters[waiter] = None
            for place in waiter.places:
                self._by_place.setdefault(place, {})[waiter] = None
            self._awaited += len(question.after)
            self.wake_at = min(self.wake_at, waiter.deadline)

    def _answer(self, waiters: Iterable[_Waiter]) -> None:
        for waiter in tuple(waiters):
            self._remove(waiter)
            waiter.reply.set(pack(_page(self._values(waiter.question))))

    def _remove(self, waiter: _Waiter) -> None:
        del self._waiters[waiter]
        self._awaited -= len(waiter.question.after)
        for place in waiter.places:
            del self._by_place[place][waiter]
            if not self._by_place[place]:
                del self._by_place[place]

    def check(self, now: float) -> None:
        self._answer(waiter for waiter in self._waiters if waiter.deadline <= now)
        self.wake_at = max(now + TICK, min((waiter.deadline for waiter in self._waiters), default=math.inf))

    def stop(self) -> None:
        for waiter in tuple(self._waiters):
            self._remove(waiter)
            waiter.reply.fail(NoQuorum("the node is stopping; nothing was read"))

    # -- dropped values ---------------------------------------------------------------------------------------------------------

    def _note_drops(self, name: str, now: float, logs: bool) -> None:
        store = self._state.stores.get(name)
        before = self._dropped.pop(name, 0)
        if store is None:
            self._dropped_at.pop(name, None)
            return
        self._dropped[name] = store.dropped
        if store.dropped > before and logs:
            self._dropped_at[name] = now
            if now >= self._logged_at + WARNING_TIME:
                self._logged_at = now
                self._ports.log.warning("%s", self._warning(name))

    def warnings(self, now: float) -> tuple[StatusWarning, ...]:
        """Return a text for each store that drops values, or is filling up."""
        recent = [name for name, when in self._dropped_at.items() if now < when + WARNING_TIME]
        texts = [warning_kinds.STORE_FULL(self._warning(name)) for name in recent if name in self._state.stores]
        texts += [
            warning_kinds.STORE_GROUPS(
                f"the open groups of the store {name!r} take {store.group_bytes:,} of its {store.limit:,} bytes, and more will be refused; "
                "close the abandoned ones (for Celery, see `celery coterie chords`), or raise the budget"
            )
            for name, store in self._state.stores.items()
            if store.group_bytes > store.limit // 2
        ]
        texts += [
            warning_kinds.STORE_FILLING(
                f"the store {name!r} has {store.value_bytes:,} bytes, and refuses values beyond {store.limit:,}; "
                "delete values, give them a ttl, or set a budget, beyond which the store drops its oldest values"
            )
            for name, store in self._state.stores.items()
            if not store.budget and store.value_bytes > store.limit // 2
        ]
        return tuple(texts)

    def _warning(self, name: str) -> str:
        store = self._state.stores[name]
        return (
            f"the store {name!r} has reached its budget of {store.budget:,} bytes, and has dropped its oldest values "
            f"({store.dropped:,} so far); let them expire sooner, or raise the budget"
        )


def _page(rows: Iterable[tuple[Any, ...]]) -> tuple[list[tuple[Any, ...]], bool]:
    """Return the rows that fit into an answer, and whether there are more."""
    page: list[tuple[Any, ...]] = []
    size = 0
    for row in rows:
        if size >= ANSWER_BYTES:
            return page, True
        page.append(row)
        size += len(row[0]) + len(row[1])
    return page, False

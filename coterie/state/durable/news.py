"""The waiting reads behind `follow` and `watch`. Pure code.

A read names what its follower has seen, so the node keeps nothing between two reads. Each read must be linearizable. A node that lags
would otherwise report older rows or an older state as a change.
"""

from __future__ import annotations

import hashlib
import math
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Final

import attrs
import msgspec

from coterie.actors.errors import InvalidRequest, NoQuorum, Overloaded, StorageError
from coterie.actors.runtime import LightFuture
from coterie.state.durable.key_tables import KeyRows
from coterie.state.durable.replies import lost_to_damage, unknown_actor, wrong_address
from coterie.state.durable.row_values import Shelf
from coterie.state.durable.shown import Shown
from coterie.state.durable.user_rows import number_id, read_id
from coterie.state.tables import pack

if TYPE_CHECKING:
    from coterie.state.state import SharedState

QUERY: Final = "news"
# At most this many reads for news wait on a node. Reads for grants and replies have their own limit, so followers can't crowd them out.
MAX_WAITERS: Final = 16_384
PAGE_ROWS: Final = 1000
# A page ends with the row that takes its total to this many bytes. A follower that stalls holds only one page.
PAGE_BYTES: Final = 64 << 10
STEP: Final = 32  # The node answers this many reads before other work has its turn.
TICK: Final = 0.25  # At least this many seconds pass between two searches for reads whose deadline has passed.
MARK_BYTES: Final = 12
OF_SHOWN: Final = "\x1fshown"  # With this in place of a name of rows, a read follows the shown value.


class NewsQuery(msgspec.Struct, array_like=True, frozen=True):
    actor: str
    key: str
    name: str = ""  # The name of the collection of rows to follow, or "" to follow the state.
    mark: str = ""  # The `mark` of the latest `News` that the follower has received.
    after: Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | None = None
    wait: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0  # The read waits up to this many seconds for a new row or a different mark.


class News(msgspec.Struct, array_like=True):
    revision: int
    # A digest that changes with the state, or for rows after a `clear`, a deletion or a restore. It is "" if nothing is stored.
    mark: str = ""
    state: bytes | None = None  # The state is included only if `mark` differs from the query's mark.
    rows: list[tuple[int, bytes]] = []
    more: bool = False  # This is true if further rows may exist.
    shelves: dict[str, Shelf] = {}  # The summaries of all the key's collections of rows, by name.
    refusal: str = ""
    damage: str = ""
    shown: Shown | None = None  # The shown value is included like `state`, without its labels.


_decode_query: Final = msgspec.msgpack.Decoder(NewsQuery).decode
decode_news: Final = msgspec.msgpack.Decoder(News).decode


def answer(state: SharedState, query: NewsQuery) -> News:
    table = state.actors
    if (record := table.get(query.actor)) is None:
        return News(state.revision, refusal=unknown_actor(query.actor))
    keys = table.keyed.get(query.actor)
    if refusal := wrong_address(query.actor, keys is not None, query.key):
        return News(state.revision, refusal=refusal)
    if query.name == OF_SHOWN:
        return _of_shown(state.revision, table.shown[query.actor].get(query.key), query)
    if keys is None and record.lost:
        return News(state.revision, damage=f"the actor {query.actor!r} {lost_to_damage(record)}")
    if keys is None:
        return _of_state(state.revision, table.state_of(query.actor), query)
    if (head := keys.rows.find(query.key)) is None:
        return News(state.revision)
    if not query.name:
        return _of_state(state.revision, keys.rows.state_of(head), query)
    news = News(state.revision, shelves=head.shelves)
    if (shelf := head.shelves.get(query.name)) is not None:
        news.mark = _digest(pack((shelf.space, state.skipped, state.epoch)))
        if not shelf.is_text and (query.after is None or query.after < shelf.last):
            _fill(news, keys.rows, shelf.space, query.after)
    return news


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=MARK_BYTES).hexdigest()


def _of_state(revision: int, stored: bytes | None, query: NewsQuery) -> News:
    # The mark is a digest of the state, because `Head.version` stays the same for all changes within one turn.
    mark = "" if stored is None else _digest(stored)
    return News(revision, mark, None if mark == query.mark else stored)


def _of_shown(revision: int, shown: Shown | None, query: NewsQuery) -> News:
    if shown is None or shown.data is None:
        return News(revision)
    value = Shown(shown.data, shown.cls)
    mark = _digest(pack(value))
    return News(revision, mark, shown=None if mark == query.mark else value)


def _fill(news: News, rows: KeyRows, space: bytes, after: int | None) -> None:
    size = 0
    for row, data in rows.user.between(space, b"" if after is None else number_id(after) + b"\0"):
        news.rows.append((int(read_id(row)), data))
        size += len(data)
        if len(news.rows) == PAGE_ROWS or size >= PAGE_BYTES:
            news.more = True
            return


@attrs.define(eq=False)
class _Waiter:
    query: NewsQuery
    deadline: float
    reply: LightFuture


class NewsReads:
    """Call `applied` after commands, and `check` at `wake_at`."""

    def __init__(self, state: SharedState) -> None:
        self._state = state
        self._waiters: dict[_Waiter, None] = {}
        self._by_party: dict[tuple[str, str], dict[_Waiter, None]] = {}
        self._due: dict[_Waiter, None] = {}  # These waiting reads must be checked, because they may have an answer now.
        self._expire_at = math.inf
        state.actors.followed.parties = self._by_party

    @property
    def wake_at(self) -> float:
        return -math.inf if self._due else self._expire_at

    def restored(self, state: SharedState) -> None:
        self._state = state
        state.actors.followed.parties = self._by_party
        # The waiting reads fail, so that each follower's next read checks whether the loaded snapshot is current.
        self.fail_all("the node has loaded a snapshot")

    def applied(self) -> None:
        if changed := self._state.actors.followed.changed:
            for party in changed:
                self._due.update(self._by_party.get(party, {}))
            changed.clear()

    def read(self, data: bytes, reply: LightFuture, now: float) -> None:
        try:
            query = _decode_query(data)
        except (msgspec.DecodeError, ValueError) as error:
            reply.fail(InvalidRequest(f"{QUERY}: the data is not valid: {error}"))
            return
        waiter = _Waiter(query, now + query.wait, reply)
        if self._serve(waiter, now):
            return
        if len(self._waiters) >= MAX_WAITERS:
            text = f"{MAX_WAITERS:,} reads of followers and watches already wait on this node, which is the limit"
            reply.fail(Overloaded(f"{text}; follow fewer keys at once, or use more nodes"))
            return
        self._waiters[waiter] = None
        self._by_party.setdefault((query.actor, query.key), {})[waiter] = None
        self._expire_at = min(self._expire_at, waiter.deadline)

    def check(self, now: float) -> None:
        if now >= self._expire_at:
            self._due.update((waiter, None) for waiter in self._waiters if waiter.deadline <= now)
            self._expire_at = max(now + TICK, min((each.deadline for each in self._waiters if each.deadline > now), default=math.inf))
        for waiter in tuple(islice(self._due, STEP)):
            del self._due[waiter]
            if self._serve(waiter, now):
                self._remove(waiter)

    def _serve(self, waiter: _Waiter, now: float) -> bool:
        """Answer a read unless it must wait. Returns whether it is answered."""
        try:
            news = answer(self._state, waiter.query)
        except StorageError as error:  # A read changes nothing, so the node can continue after this error.
            waiter.reply.fail(error.with_traceback(None))
            return True
        if not news.rows and news.mark == waiter.query.mark and now < waiter.deadline:
            return False
        waiter.reply.set(pack(news))
        return True

    def _remove(self, waiter: _Waiter) -> None:
        party = waiter.query.actor, waiter.query.key
        del self._waiters[waiter]
        del self._by_party[party][waiter]
        if not self._by_party[party]:
            del self._by_party[party]

    def fail_all(self, why: str) -> None:
        self._due.clear()
        for waiter in tuple(self._waiters):
            self._remove(waiter)
            waiter.reply.fail(NoQuorum(f"{why}; nothing was read"))

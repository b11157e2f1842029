"""Tracks a follower's position, builds its next read, and checks each answer.

Pure code. Call `pop` while `has_item`. Otherwise send `next_read().request`, and pass its outcome to `take` or `failed`.
"""

from __future__ import annotations

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeVar

import pykka

from coterie.actors.errors import (
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    RowsReset,
    UndecodablePayload,
    Unreachable,
)
from coterie.durable.encoding.rows import NUMBERS, RowCodec, why_unreadable
from coterie.durable.encoding.shown import decode_shown, shown_types
from coterie.sdk.shared.number_checks import Numbers
from coterie.state.durable.asks import Party
from coterie.state.durable.news import MARK_BYTES, OF_SHOWN, QUERY, News, NewsQuery
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.shown import Shown
from coterie.state.durable.user_rows import number_id
from coterie.state.messages import StateRead
from coterie.state.tables import pack, text_key

T_co = TypeVar("T_co", covariant=True)

WAIT: Final = 10.0  # A read waits up to this many seconds for changes. The next read then shows whether the node still has a quorum.
ATTEMPT: Final = 5.0  # A read times out this many seconds after the end of its wait.
PATIENCE: Final = 30.0  # A follower that has had its first answer repeats failed reads for at least this many seconds.
# A read is repeated after these errors. `ActorDeadError` occurs while the link to a node ends.
PASSING: Final = (NoQuorum, NotLeader, Indeterminate, Overloaded, Unreachable, pykka.ActorDeadError)
# A cursor has three parts: a hash of the actor, key and rows' name; a mark that changes when the rows are reset; and the row's id.
_CURSOR: Final = re.compile(rf"([0-9a-f]{{8}})\.([0-9a-f]{{{2 * MARK_BYTES}}})\.(-?[0-9]{{1,19}})")


@dataclass(slots=True)
class FollowedRow[T_co]:
    """A row, as `RowReader.follow` yields it.

    Attributes:
        id: Its number.
        value: A copy that belongs to this follower.
        cursor: Pass it as `after` to continue behind this row. It is safe in a URL, and as the id of a server-sent event.
    """

    id: int
    value: T_co
    cursor: str


# This type maps a row's id to a function that copies the row's value, and to the row's cursor.
_Prepared = dict[int, tuple[Callable[[], Any], str]]


class SharedNews(News, dict=True):
    """An answer for many followers, of which only the first checks each row."""

    @cached_property
    def prepared(self) -> dict[RowCodec, _Prepared]:
        return {}


class NextRead(NamedTuple):
    """Followers with equal reads can share one."""

    query: NewsQuery
    timeout: float
    is_fresh: bool  # If true, the follower needs a new read, and can't join a read that was sent earlier.

    @property
    def request(self) -> StateRead:
        return StateRead(QUERY, pack(self.query), self.timeout)


class Position[T_co](ABC):
    """An error leaves it where it was, so its follower may try again."""

    def __init__(self, party: Party, name: str, timeout: float) -> None:
        self.party = party
        self.timeout = timeout
        self.has_item = False
        self._name = name
        self._mark = ""
        self._after: int | None = None
        self._revision: int | None = None  # This field holds the revision of the latest accepted answer, or None before the first answer.
        self._needs_fresh = True
        self._is_behind = False
        self._give_up_at = math.inf

    def next_read(self) -> NextRead:
        wait = 0.0 if self._needs_fresh or self._is_behind else WAIT
        query = NewsQuery(*self.party, self._name, self._mark, self._after, wait)
        return NextRead(query, self.timeout if self._revision is None else wait + ATTEMPT, self._needs_fresh)

    def take(self, news: News, is_declared: bool = False) -> None:
        """Accept the answer to `next_read`.

        Args:
            is_declared: This process knows the class, so the cluster needn't know it yet.

        Raises:
            InvalidRequest, RowsReset, UndecodablePayload: The follower can't continue.
        """
        # The answer to a shared read can be older than this follower's previous answer, and is then ignored.
        is_stale = not self._needs_fresh and news.revision < (self._revision or 0)
        self._give_up_at = math.inf
        self._needs_fresh = True
        if is_stale:
            return
        is_unknown = news.refusal == unknown_actor(self.party.actor)
        # If a follower of rows has a cursor, an unknown class means that the class was deleted with its rows.
        has_cursor = self._name not in ("", OF_SHOWN) and bool(self._mark)
        if news.refusal and not (is_unknown and (is_declared or has_cursor)):
            raise InvalidRequest(news.refusal)
        if news.damage:
            raise UndecodablePayload(news.damage)
        self._accept(news)
        self._mark = news.mark
        self._revision = news.revision
        self._is_behind = news.more
        self._needs_fresh = False

    def failed(self, error: BaseException, asked_at: float, now: float) -> None:
        """Return if the read is worth repeating, and raise otherwise."""
        limit = asked_at + self.timeout if self._revision is None else now + max(self.timeout, PATIENCE)
        self._give_up_at = min(self._give_up_at, limit)
        if now >= self._give_up_at or not isinstance(error, PASSING):
            self._give_up_at = math.inf
            raise error.with_traceback(None)

    @abstractmethod
    def _accept(self, news: News) -> None: ...

    @abstractmethod
    def pop(self) -> T_co:
        """Decode the next item. Raises UndecodablePayload."""


class StatePosition(Position[T_co]):
    def __init__(self, party: Party, decode: Callable[[bytes | None], T_co], timeout: float) -> None:
        super().__init__(party, "", timeout)
        self._decode = decode
        self._stored: bytes | None = None

    def _accept(self, news: News) -> None:
        self.has_item = self._revision is None or news.mark != self._mark
        self._stored = news.state

    def pop(self) -> T_co:
        stored = self._stored
        self._stored = None
        self.has_item = False  # The item counts as taken even if this state is unreadable, since a watch may skip states.
        return self._decode(stored)


class ShownPosition(Position[Any]):
    """Follows a shown value by the rules of a state. Raises InvalidRequest."""

    def __init__(self, party: Party, returns: object, timeout: float) -> None:
        super().__init__(party, OF_SHOWN, timeout)
        self._types = shown_types(returns)
        self._stored: Shown | None = None

    @property
    def numbers(self) -> Numbers:
        return Numbers("actor", self.party.actor, self._types.numbering)

    def _accept(self, news: News) -> None:
        self.has_item = self._revision is None or news.mark != self._mark
        self._stored = news.shown

    def pop(self) -> Any:
        stored = self._stored
        self._stored = None
        self.has_item = False
        return decode_shown(self._types, stored)


class RowPosition(Position[FollowedRow[Any]]):
    """Raises InvalidRequest unless `after` is None, a number or a cursor of its rows."""

    def __init__(self, party: Party, codec: RowCodec, declared: Mapping[str, RowCodec], after: object, timeout: float) -> None:
        super().__init__(party, codec.name, timeout)
        if codec.is_text:
            raise InvalidRequest(f"the rows {codec.name!r} have ids of the type str, so new ones don't come last; follow rows with int ids")
        self._codec = codec
        self._declared = declared
        self._subject = text_key(*party, codec.name)[:4].hex()
        # This list holds the (id, data) of the fetched rows in reverse order, so the next row is the last.
        self._rows: list[tuple[int, bytes]] = []
        self._prepared: _Prepared = {}
        if isinstance(after, int) and not isinstance(after, bool):
            codec.encode_id(after)  # This call only checks that the id is in range.
            self._after = int(after)
        elif after is not None:
            self._resume(after)

    def _resume(self, cursor: object) -> None:
        found = _CURSOR.fullmatch(cursor) if isinstance(cursor, str) else None
        if found is None or int(found[3]) not in NUMBERS:
            raise InvalidRequest(f"after={cursor!r:.80} is no cursor; give the `cursor` of a followed row, an id as an int, or None")
        if found[1] != self._subject:
            raise InvalidRequest(f"after={cursor!r} is a cursor of another key or of other rows; give one of these rows, or None")
        self._mark = found[2]
        self._after = int(found[3])

    def _accept(self, news: News) -> None:
        shelf = news.shelves.get(self._name)
        # The key may have rows that only newer code declares. Those matter only if the followed rows are missing, since that may mean a
        # rename.
        if why := why_unreadable(news.shelves if shelf is None else {self._name: shelf}, self._declared):
            raise UndecodablePayload(why)
        remedy = "drop the rows that you have, and follow again without `after`"
        if self._mark and news.mark != self._mark:
            raise RowsReset(f"the rows {self._name!r} were cleared, deleted, imported or restored since this position; {remedy}")
        if self._after is not None and self._after > (0 if shelf is None else shelf.last):
            raise RowsReset(f"the rows {self._name!r} have not reached the id {self._after}, so they may have begun anew; {remedy}")
        self._rows = news.rows[::-1]
        self._prepared = news.prepared.setdefault(self._codec, {}) if isinstance(news, SharedNews) else {}
        self.has_item = bool(news.rows)

    def pop(self) -> FollowedRow[Any]:
        number, data = self._rows[-1]
        try:
            if number not in self._prepared:
                self._prepared[number] = self._codec.copier(number_id(number), data), f"{self._subject}.{self._mark}.{number}"
            copy, cursor = self._prepared[number]
            value = copy()  # The value is decoded before the position advances, so that an unreadable row is never skipped.
        except UndecodablePayload:
            self.has_item = False  # The next attempt reads the row again, since the key may have repaired or deleted the row.
            self._needs_fresh = True
            raise
        self._rows.pop()
        self._after = number
        self.has_item = bool(self._rows)
        return FollowedRow(number, value, cursor)

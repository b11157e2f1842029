"""Real positions and shared reads, whose items must come from the history of their key."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie import RowsReset
from coterie.actors.runtime import LightFuture
from coterie.durable.following.positions import FollowedRow, Position, RowPosition, StatePosition
from coterie.durable.following.shared_reads import SharedReads
from coterie.state.durable.asks import Party
from tests.sim.rows.model import ACTOR, CODECS, ENTRIES
from tests.sim.rows.nodes import Alarm, Connection

if TYPE_CHECKING:
    from tests.sim.rows.world import RowWorld

TIMEOUT = 60.0


class Audience:
    """The process of all followers."""

    def __init__(self, world: RowWorld) -> None:
        self.connection = Connection(world, self._flush)
        self.reads = SharedReads(self.connection.ports)
        self._alarm = Alarm(world.kernel, self._flush)

    def _flush(self) -> None:
        self.reads.flush()
        self._alarm.set(self.reads.wake_at)


class _Reader:
    _position: Position[Any]

    def __init__(self, world: RowWorld, key: str) -> None:
        self._world = world
        self._kernel = world.kernel
        self._party = Party(ACTOR, key)
        self._history = world.history[key]
        self._begin()
        world.audience.connection.later(self._advance)

    def _begin(self) -> None:
        self._at = len(self._history) - 1  # no item may come from an earlier book

    def _see(self, item: Any) -> None:
        raise NotImplementedError

    def _advance(self) -> None:
        while self._position.has_item:
            self._see(self._position.pop())
        reply = LightFuture()
        self._world.audience.reads.add(self._position.next_read(), reply)
        self._world.audience.connection.when_done(reply, self._take)

    def _take(self, reply: LightFuture) -> None:
        kernel = self._kernel
        try:
            if isinstance(outcome := reply.get(), BaseException):
                kernel.seen["reads repeated"] += 1
                self._position.failed(outcome, kernel.now, kernel.now)
            else:
                self._position.take(outcome)
        except RowsReset:
            kernel.seen["resets"] += 1
            eras = [book.era for book in self._history[self._at :]]
            kernel.require(any(era not in (0, eras[-1]) for era in eras), f"followers: {self._party} was reset without a cause")
            self._begin()
        self._advance()


class Follower(_Reader):
    def _begin(self) -> None:
        super()._begin()
        self._after: int | None = None
        self._era: int | None = None
        self._resume(None)

    def _resume(self, cursor: str | None) -> None:
        self._position = RowPosition(self._party, CODECS[ENTRIES], CODECS, cursor, TIMEOUT)

    def _see(self, item: FollowedRow[int]) -> None:
        self._kernel.seen["rows followed"] += 1
        for book in self._history[self._at :]:
            if self._era in (None, book.era) and book.items(ENTRIES, self._after)[:1] == [(item.id, item.value)]:
                break
            self._at += 1
        else:
            self._kernel.fail(f"followers: {item} was never the next row after {self._after} in {self._party}")
        self._era = book.era
        self._after = item.id
        if self._world.goes_wrong(0.05):
            self._kernel.seen["cursors resumed"] += 1
            self._resume(item.cursor)

    @property
    def is_current(self) -> bool:
        book = self._history[-1]
        return self._era in (None, book.era) and not book.items(ENTRIES, self._after)


class Watch(_Reader):
    def _begin(self) -> None:
        super()._begin()
        self._position = StatePosition(self._party, self._world.books.get, TIMEOUT)

    def _see(self, item: object) -> None:
        self._kernel.seen["states watched"] += 1
        while self._history[self._at] is not item:
            self._at += 1
            self._kernel.require(self._at < len(self._history), "followers: a watch has gone back to an earlier state")

    @property
    def is_current(self) -> bool:
        return self._history[self._at] is self._history[-1]

"""The actor that keeps this process's copy of a map up to date."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, Final

import attrs
import msgpack
import pykka

from coterie.actors.errors import CoterieError, DeadlineExceeded, UndecodablePayload
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.actors.service.views import Change, Deleted, Expired, Follow, Put, Snapshot, Values, View, Watch
from coterie.actors.state.messages import MapChanges, StateRead, WatchMap
from coterie.actors.state.ownership import MARGIN
from coterie.proto.packing import pack
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

FIRST_PATIENCE: Final = 2.0  # seconds to wait for a quorum before the copy begins with what is on this node's disk
RETRY_PAUSE: Final = 0.5  # seconds before the copy asks again whether the node has caught up
PATIENCE: Final = 10.0  # seconds for the view to get a change, if the request has no timeout, and to get the first data on a new node


@attrs.frozen
class Load:
    """Returns when the copy is loaded."""


@attrs.frozen
class Reach:
    """Returns when the copy has this revision, or fails at `until` (monotonic)."""

    revision: int
    until: float


@attrs.frozen(eq=False)
class _Received:
    stream: _Stream
    changes: MapChanges
    time: float


class _Stream:
    """Passes changes from the node to the copy, until `end` is called."""

    def __init__(self, copy: Ref[_Received]) -> None:
        self._copy, self._ended = copy, False

    def ask(self, message: MapChanges, block: bool = False) -> LightFuture:
        answer = LightFuture()
        self.ask_for(message, answer)
        return answer

    def ask_for(self, message: MapChanges, reply: LightFuture) -> None:
        if self._ended:  # so that the node stops sending
            reply.fail(pykka.ActorDeadError(f"{self._copy} has opened another stream"))
        else:
            self._copy.ask_for(_Received(self, message, clock.now()), reply)

    def is_alive(self) -> bool:
        return not self._ended and self._copy.is_alive()

    def end(self) -> None:
        self._ended = True


MapCopyMessage = Load | Reach | Follow | _Received


class MapCopy(Actor[MapCopyMessage]):
    """Keeps a `View` up to date, and passes the changes to watches.

    A node that has just started may not have all changes yet, so its copy could be older than ours.
    We therefore trust a stream only after a linearizable read.
    """

    concern = "map"

    def __init__(self, node: Any, name: str, decode: Callable[[bytes], Any], view: View[Any]) -> None:
        super().__init__()
        self._node, self._name, self._decode, self._view = node, name, decode, view
        self._stream: _Stream | None = None
        self._retry_at = math.inf  # when to open a stream again
        self._confirmed = False  # whether the node had caught up when it opened the stream
        self._patient_until = time.monotonic() + PATIENCE  # until then, a node without any data may only be new
        self._watches: list[Watch[Any]] = []
        self._loading: list[LightFuture] = []
        self._reaching: list[tuple[Reach, LightFuture]] = []
        self._repeats = Repeats(FAILURES_EVERY)
        self._parts: dict[str, Any] = {}  # the values of a snapshot that is arriving
        self._answered_at = 0.0  # not after the node got the last answer, or opened the stream

    def on_start(self) -> None:
        self._catch_up()

    def on_restart(self) -> None:
        self._catch_up()

    def on_stop(self) -> None:
        self._end_stream()
        self._view._forget()
        for watch in self._watches:
            watch.close()
        for answer in (*self._loading, *(answer for _, answer in self._reaching)):
            answer.fail(CoterieError(f"map {self._name!r}: the cluster was stopped"))

    def _catch_up(self) -> None:
        """Wait until the node has all acknowledged changes, then open a stream."""
        self._end_stream()
        caught_up = self._node.ask(StateRead("get", pack((self._name, "")), FIRST_PATIENCE), block=False)
        self.when_done(caught_up, self._open)

    def _end_stream(self) -> None:
        if self._stream is not None:
            self._stream.end()
        self._stream = None

    def _open(self, caught_up: LightFuture) -> None:
        if isinstance(caught_up.error, pykka.ActorDeadError) and not self._node.is_alive():  # the cluster was stopped
            self.ref.stop(block=False)
            return
        self._confirmed = caught_up.error is None
        if self._confirmed or not self._view._loaded:
            self._stream, self._answered_at = _Stream(self.ref), clock.now()
            self.when_done(self._node.ask(WatchMap(self._name, self._stream, sliced=True), block=False), self._opened)
        else:
            self._retry_at = time.monotonic() + RETRY_PAUSE

    def _opened(self, opened: LightFuture) -> None:
        if opened.error is not None:
            for answer in self._loading:
                answer.fail(opened.error)
            self._loading, self._retry_at = [], time.monotonic() + RETRY_PAUSE

    def on_receive(self, message: MapCopyMessage) -> Any:
        if isinstance(message, _Received):
            if message.stream is self._stream:
                self._receive(message.changes)
                self._answered_at = message.time
            return None
        if isinstance(message, Follow):
            self._follow(message.watch)
            return None
        assert self.reply_to is not None
        if isinstance(message, Load):
            if self._view._loaded:
                return None
            self._loading.append(self.reply_to)
        elif message.revision <= self._view._revision:
            return None
        else:
            self._reaching.append((message, self.reply_to))
        return LATER

    def flush(self) -> None:
        when = min([self._retry_at, *(reach.until for reach, _ in self._reaching)])
        self.wake_at(when if when < math.inf else None)

    def on_wake(self, now: float) -> None:
        if self._retry_at <= now:
            self._retry_at = math.inf
            self._catch_up()
        for reach, answer in self._reaching:
            if reach.until <= now:
                answer.fail(
                    DeadlineExceeded(
                        f"map {self._name!r}: the change is stored, but the view of this process does not have it yet; read it with `get`"
                    )
                )
        self._reaching = [each for each in self._reaching if each[0].until > now]

    # -- changes --------------------------------------------------------------------------------------------------------------

    def _receive(self, message: MapChanges) -> None:
        view = self._view
        if message.rows:
            self._receive_part(message)
            return
        if not message.live:
            self._confirmed = False  # the node may have ended, and the next one may not have caught up
            view._live, view._confirmed_at = False, min(view._confirmed_at, clock.now())
        if message.snapshot:
            if message.revision < view._revision and not self._confirmed:
                self._catch_up()  # the node has restarted, and lacks the latest changes
                return
            if message.revision == 0 and not (self._confirmed or view._loaded) and time.monotonic() < self._patient_until:
                self._end_stream()  # the node is new, and may have no data yet
                self._retry_at = time.monotonic() + RETRY_PAUSE
                return
        if message.snapshot:
            self._confirmed = False
            self._replace(message)
        else:
            for key, value, revision, expired in message.changes:
                self._change(key, value, revision, expired)
            view._revision = max(view._revision, message.revision)
        self._note_age(message)  # only now, because the copy gets no changes after it has refused a snapshot
        if message.snapshot and not view._loaded:
            view._loaded = True
            self._answer(self._loading)
            self._loading = []
        reached = [answer for reach, answer in self._reaching if reach.revision <= view._revision]
        self._reaching = [each for each in self._reaching if each[0].revision > view._revision]
        self._answer(reached)

    def _receive_part(self, message: MapChanges) -> None:
        if message.part == 1:
            self._parts = {}
        self._parts.update({key: self._value(key, value) for key, value, _, _ in msgpack.unpackb(message.rows)})

    def _replace(self, snapshot: MapChanges) -> None:
        values, self._parts = self._parts if snapshot.part else {}, {}
        for key, value, _, _ in snapshot.changes:
            if value is None:
                values.pop(key, None)
            else:
                values[key] = self._value(key, value)
        self._view._values, self._view._revision = values, snapshot.revision
        if self._watches:
            self._tell(self._snapshot())

    def _note_age(self, message: MapChanges) -> None:
        view = self._view
        if message.confirmed is not None:
            confirmed = message.confirmed - abs(message.confirmed) * MARGIN  # the clock of a client's node may have another speed
            # A restarted node may know nothing, but the copy is no older than before.
            view._confirmed_at = max(min(view._confirmed_at, clock.now()), self._answered_at + confirmed)
        elif message.live:  # a node of version 0.1.0 says only that it follows a leader
            view._confirmed_at = math.inf
        view._live = message.live

    def _change(self, key: str, data: bytes | None, revision: int, expired: bool) -> None:
        if data is None:
            self._view._values.pop(key, None)
            self._tell(Expired(key, revision) if expired else Deleted(key, revision))
        else:
            value = self._view._values[key] = self._value(key, data)
            self._tell(Put(key, value, revision), len(data))

    def _value(self, key: str, data: bytes | None) -> Any:
        try:
            return self._decode(data or b"")
        except UndecodablePayload as error:
            unfitting = undecodable(self._name, key, error)
            if (held := self._repeats.held_back(key)) is not None:
                self.log.warning("%s%s", unfitting, not_logged(held))
            return unfitting

    def _snapshot(self) -> Snapshot[Any]:
        return Snapshot(Values(dict(self._view._values)), self._view._revision)

    def _follow(self, watch: Watch[Any]) -> None:
        self._watches = [other for other in self._watches if not other.closed]  # otherwise they stay until the next change
        self._watches.append(watch)
        if self._view._loaded:
            watch.offer(self._snapshot())

    def _tell(self, change: Change[Any], size: int = 0) -> None:
        self._watches = [watch for watch in self._watches if watch.offer(change, size)]

    @staticmethod
    def _answer(waiting: list[LightFuture]) -> None:
        for answer in waiting:
            answer.set(None)


def undecodable(name: str, key: str, error: UndecodablePayload) -> UndecodablePayload:
    return UndecodablePayload(
        f"map {name!r}, key {key!r}: {error}; correct it with `clusterctl map put`, or delete it with `clusterctl map delete`"
    )

"""This process's copies of maps, and the one actor that keeps them up to date.

An idle copy costs no thread and no message. The node tells the age of all copies in one `MapsConfirmed`.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

import attrs
import msgpack
import pykka

from coterie.actors.errors import CoterieError, DeadlineExceeded, InvalidRequest, NoQuorum, UndecodablePayload
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.sdk.shared.views import Change, Deleted, Expired, Follow, Put, Snapshot, Values, View, Watch
from coterie.state.messages import MapChanges, MapsConfirmed, StateRead, StopWatch, WatchMap
from coterie.state.ownership import MARGIN
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

FIRST_PATIENCE: Final = 2.0  # The copy waits this many seconds for a quorum, and then begins with the data on this node's disk.
RETRY_PAUSE: Final = 0.5  # After this many seconds, the copy asks again whether the node has caught up.
PATIENCE: Final = 10.0  # A view has this many seconds to get a change whose request has no timeout, or to get the first data on a new node.


@attrs.frozen
class Load:
    """Returns when the copy is loaded."""


@attrs.frozen
class Reach:
    """Returns when the copy has this revision, or fails at `until` (monotonic)."""

    revision: int
    until: float


class _Request(NamedTuple):
    copy: MapCopy
    message: Load | Reach | Follow


class _Received(NamedTuple):
    stream: _Stream
    message: MapChanges | MapsConfirmed | CoterieError  # An error means that the node has refused the stream.
    time: float


class _Stream:
    """Passes the messages of one watch to the actor, until the watch has ended.

    Attributes:
        answered_at: Not after the node got the last answer, or opened the stream.
    """

    def __init__(self, actor: Ref[_Received], receive: Callable[[Any], object]) -> None:
        self._actor, self.receive = actor, receive
        self.ended, self.answered_at = False, clock.now()

    def ask(self, message: MapChanges | MapsConfirmed, block: bool = False) -> LightFuture:
        answer = LightFuture()
        self.ask_for(message, answer)
        return answer

    def ask_for(self, message: MapChanges | MapsConfirmed | CoterieError, reply: LightFuture) -> None:
        if self.ended:  # The error makes the node stop sending.
            reply.fail(pykka.ActorDeadError(f"{self._actor} has ended this stream"))
        else:
            self._actor.ask_for(_Received(self, message, clock.now()), reply)

    def tell(self, message: MapsConfirmed) -> None:
        self.ask_for(message, LightFuture())

    def refused(self, error: CoterieError) -> None:
        self.ask_for(error, LightFuture())

    def is_alive(self) -> bool:
        return not self.ended and self._actor.is_alive()

    def local_time(self, confirmed: float) -> float:
        """Convert a time that the node has given relative to the last answer."""
        # The margin is needed because the clock of a client's node may run at another speed.
        return self.answered_at + confirmed - abs(confirmed) * MARGIN


class MapCopies(Actor[_Request | _Received]):
    """Runs all `MapCopy` objects of one cluster object.

    Attributes:
        ended: Resolved when the actor has stopped, and no view has its old content.
        timed: The copies that wait for a time.
    """

    concern = "maps"

    def __init__(self, node: Link) -> None:
        super().__init__()
        self.node_ref, self.ended = node, LightFuture()
        self.timed: set[MapCopy] = set()
        self._group = secrets.token_hex(8)
        self._copies: dict[MapCopy, None] = {}
        self._ages: _Stream | None = None

    def on_restart(self) -> None:
        for copy in self._copies:
            copy.catch_up()

    def on_stop(self) -> None:
        try:
            for copy in self._copies:
                copy.stop()
            self.close(self._ages)
        finally:
            self.ended.set()

    def on_receive(self, message: _Request | _Received) -> object:
        if isinstance(message, _Request):
            self._copies[message.copy] = None
            return message.copy.answer(message.message, self.reply_to or LightFuture())
        stream, content = message.stream, message.message
        if not stream.ended:
            stream.receive(content)
            if not isinstance(content, MapsConfirmed) or content.asks:
                stream.answered_at = message.time
        return None

    def flush(self) -> None:
        self.timed = {copy for copy in self.timed if copy.wake_at < math.inf}
        self.wake_at(min((copy.wake_at for copy in self.timed), default=None))

    def on_wake(self, now: float) -> None:
        for copy in tuple(self.timed):
            copy.wake(now)

    def open(self, name: str, receive: Callable[[Any], object]) -> _Stream:
        """Watch a map. `receive` gets the node's messages, or the error of a refusal."""
        stream = _Stream(self.ref, receive)
        opened = self.node_ref.ask(WatchMap(name, stream, sliced=True, group=self._group), block=False)
        opened.on_done(lambda: None if opened.error is None else stream.refused(cast(CoterieError, opened.error)))
        return stream

    def close(self, stream: _Stream | None) -> None:
        if stream is not None:
            stream.ended = True
            self.node_ref.ask(StopWatch(stream), block=False)

    def watch_ages(self) -> None:
        """Ask for `MapsConfirmed`."""
        self._ages = self._ages or self.open("", self._confirmed)

    def _confirmed(self, message: MapChanges | MapsConfirmed | CoterieError) -> None:
        assert self._ages is not None
        if isinstance(message, MapsConfirmed):
            when, behind = self._ages.local_time(message.confirmed), set(message.behind)
            for copy in self._copies:
                if copy.current and copy.name not in behind:
                    copy.confirm(message.revision, when)
        elif not isinstance(message, MapChanges):  # The node has refused the watch.
            self.close(self._ages)
            self._ages = None


class MapCopy:
    """Keeps a `View` up to date, and passes the changes to watches.

    Any thread may call `ask`, `reach`, `is_alive` and `started_before_fork`. The rest runs in the actor.

    A node that has just started may not have all changes yet, so its copy could be older than ours.
    We therefore trust a stream only after a linearizable read.

    Attributes:
        current: The copy has taken all that its present node has sent, so that node's `MapsConfirmed` holds for it.
    """

    def __init__(self, actor: MapCopies, name: str, decode: Callable[[bytes], object], view: View[Any]) -> None:
        self._actor, self.name, self._decode, self._view = actor, name, decode, view
        self.current = False
        self._active = False  # This is true while the copy has a stream, or tries to get one.
        self._stream: _Stream | None = None
        self._retry_at = math.inf  # The copy opens a stream again at this monotonic time.
        self._confirmed = False  # This is true if the node had caught up when the stream was opened.
        self._patient_until = time.monotonic() + PATIENCE  # Until this time, a node without any data may simply be new.
        self._watches: list[Watch[object]] = []
        self._loading: list[LightFuture] = []
        self._reaching: list[tuple[Reach, LightFuture]] = []
        self._repeats = Repeats(FAILURES_EVERY)
        self._parts: dict[str, object] = {}  # This collects the values of a snapshot that arrives in parts.

    # -- in any thread --------------------------------------------------------------------------------------------------------

    @property
    def started_before_fork(self) -> bool:
        return self._actor.ref.started_before_fork

    def is_alive(self) -> bool:
        return self._actor.ref.is_alive()

    def ask(self, message: Load | Reach | Follow, block: bool = True) -> Any:
        if block and self._actor.in_own_thread:  # The actor would wait for itself.
            raise InvalidRequest(f"map {self.name!r}: its view can't load while a value of another map is decoded; read the view earlier")
        return self._actor.ref.ask(_Request(self, message), block=block)

    def reach(self, revision: int, until: float) -> LightFuture:
        """Return a future that is resolved when the view shows nothing older."""
        answer, asked = LightFuture(), self.ask(Reach(revision, until), block=False)
        # An actor that is stopping takes no messages, but its views still have their content.
        asked.on_done(lambda: (self._actor.ended if isinstance(asked.error, pykka.ActorDeadError) else asked).pass_to(answer))
        return answer

    # -- requests and time ----------------------------------------------------------------------------------------------------

    def answer(self, message: Load | Reach | Follow, reply: LightFuture) -> object:
        if isinstance(message, Reach):
            # An inactive copy needs no wait, because a later load begins with a linearizable read.
            if message.revision <= self._view._revision or not self._active:
                return None
            self._reaching.append((message, reply))
            self._actor.timed.add(self)
            return LATER
        if not self._active:
            self.catch_up()
        if isinstance(message, Follow):
            self._follow(message.watch)
        elif not self._view._loaded:
            self._loading.append(reply)
            return LATER
        return None

    @property
    def wake_at(self) -> float:
        return min([self._retry_at, *(reach.until for reach, _ in self._reaching)])

    def wake(self, now: float) -> None:
        if self._retry_at <= now:
            self._retry_at = math.inf
            self.catch_up()
        for reach, answer in self._reaching:
            if reach.until <= now:
                answer.fail(
                    DeadlineExceeded(
                        f"map {self.name!r}: the change is stored, but the view of this process does not have it yet; read it with `get`"
                    )
                )
        self._reaching = [each for each in self._reaching if each[0].until > now]

    def stop(self) -> None:
        self._end_stream()
        self._view._forget()
        for watch in self._watches:
            watch.close()
        self._give_up(CoterieError(f"map {self.name!r}: the cluster was stopped"))

    def _give_up(self, error: BaseException) -> None:
        """Answer all requests to a copy that has no content."""
        for answer in self._loading:
            answer.fail(error)
        self._answer([answer for _, answer in self._reaching])
        self._active, self._loading, self._reaching, self._watches = False, [], [], []

    # -- the stream -----------------------------------------------------------------------------------------------------------

    def catch_up(self) -> None:
        """Wait until the node has all acknowledged changes, then open a stream."""
        self._end_stream()
        self._active = True
        caught_up = self._actor.node_ref.ask(StateRead("get", pack((self.name, "")), FIRST_PATIENCE), block=False)
        self._actor.when_done(caught_up, self._open)

    def _end_stream(self) -> None:
        self._actor.close(self._stream)
        self._stream, self.current = None, False

    def _retry(self) -> None:
        self._end_stream()
        self._retry_at = time.monotonic() + RETRY_PAUSE
        self._actor.timed.add(self)

    def _open(self, caught_up: LightFuture) -> None:
        if isinstance(caught_up.error, pykka.ActorDeadError) and not self._actor.node_ref.is_alive():  # The cluster was stopped.
            self._actor.ref.stop(block=False)
            return
        self._confirmed = caught_up.error is None
        if self._confirmed or not self._view._loaded:
            self._end_stream()
            self._stream = self._actor.open(self.name, self._receive)
        else:
            self._retry()

    def _await_first_maps(self) -> None:
        """Refuse the snapshot of a new node, which could look like an empty map."""
        if time.monotonic() >= self._patient_until:
            error = NoQuorum(
                f"map {self.name!r}: this node has never had the cluster's maps, and can't get them now, so the view has no content; "
                "see `coterie status` for why, and read it again",
                reason="no_leader",
            )
            for answer in self._loading:
                answer.fail(error)
            self._loading = []
        self._retry()

    def _refused(self, error: CoterieError) -> None:
        if self._view._loaded:
            self._retry()
            return
        self._end_stream()
        for watch in self._watches:
            if isinstance(error, pykka.ActorDeadError):
                watch.close()
            else:
                watch._refuse(error)
        self._give_up(error)

    # -- changes --------------------------------------------------------------------------------------------------------------

    def _receive(self, message: MapChanges | CoterieError) -> None:
        view, self.current = self._view, False
        if not isinstance(message, MapChanges):
            self._refused(message)
            return
        if message.rows:
            self._receive_part(message)
            return
        if not message.live:
            self._confirmed = False  # The node may have ended, and the next node may not have caught up.
            view._live, view._confirmed_at = False, min(view._confirmed_at, clock.now())
        if message.snapshot:
            if message.revision < view._revision and not self._confirmed:
                self.catch_up()  # The node has restarted, and lacks the latest changes.
                return
            was_confirmed = self._confirmed or (message.confirmed is not None and message.confirmed > -math.inf)
            if (message.revision == 0 or message.is_partial) and not (was_confirmed or view._loaded):
                self._await_first_maps()
                return
        if message.snapshot:
            self._confirmed = False
            self._replace(message)
        else:
            for key, value, revision, expired in message.changes:
                self._change(key, value, revision, expired)
            view._revision = max(view._revision, message.revision)
        self._note_age(message)  # The age is updated only now, because the copy gets no changes after it has refused a snapshot.
        if message.snapshot and not view._loaded:
            view._loaded = True
            self._answer(self._loading)
            self._loading = []
        reached = [answer for reach, answer in self._reaching if reach.revision <= view._revision]
        self._reaching = [each for each in self._reaching if each[0].revision > view._revision]
        self._answer(reached)
        self.current = True
        self._actor.watch_ages()

    def confirm(self, revision: int, when: float) -> None:
        """Note that the map has not changed up to this revision and time."""
        view = self._view
        view._revision, view._confirmed_at = max(view._revision, revision), max(view._confirmed_at, when)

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
        if message.confirmed is not None and self._stream is not None:
            # A restarted node may know nothing, but the copy is no older than before.
            view._confirmed_at = max(min(view._confirmed_at, clock.now()), self._stream.local_time(message.confirmed))
        view._live = message.live

    def _change(self, key: str, data: bytes | None, revision: int, expired: bool) -> None:
        if data is None:
            if key in self._view._values:  # A snapshot leaves out the keys that are overdue, and their removal follows.
                del self._view._values[key]
                self._tell(Expired(key, revision) if expired else Deleted(key, revision))
        else:
            value = self._view._values[key] = self._value(key, data)
            self._tell(Put(key, value, revision), len(data))

    def _value(self, key: str, data: bytes | None) -> object:
        try:
            return self._decode(data or b"")
        except UndecodablePayload as error:
            unfitting = undecodable(self.name, key, error)
            if (held := self._repeats.held_back(key)) is not None:
                self._actor.log.warning("%s%s", unfitting, not_logged(held))
            return unfitting

    def _snapshot(self) -> Snapshot[object]:
        return Snapshot(Values(dict(self._view._values)), self._view._revision)

    def _follow(self, watch: Watch[object]) -> None:
        self._watches = [other for other in self._watches if not other.closed]  # Closed watches would otherwise stay until the next change.
        self._watches.append(watch)
        if self._view._loaded:
            watch.offer(self._snapshot())

    def _tell(self, change: Change[object], size: int = 0) -> None:
        self._watches = [watch for watch in self._watches if watch.offer(change, size)]

    @staticmethod
    def _answer(waiting: list[LightFuture]) -> None:
        for answer in waiting:
            answer.set(None)


def undecodable(name: str, key: str, error: UndecodablePayload) -> UndecodablePayload:
    return UndecodablePayload(
        f"map {name!r}, key {key!r}: {error}; correct it with `coterie map put`, or delete it with `coterie map delete`"
    )

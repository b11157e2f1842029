"""Sends the changes of the shared state to the processes that watch it.

A receiver gets its next message when it has answered the last one that needs an answer.
Another thread builds the snapshot of a large map, once for all.
Idle maps get no messages: one `GroupWatch` tells a process the age of all its copies.
"""

from __future__ import annotations

import abc
import math
from collections import deque
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

import msgspec
import pykka

from coterie.actors.commands.progress import CommandProgress
from coterie.actors.errors import describe
from coterie.actors.runtime import LightFuture
from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.state.commands import RETRY
from coterie.state.jobs.table import JobChanged
from coterie.state.locks import LockGranted
from coterie.state.maps import KeyChanged, StoredValue, sorted_keys
from coterie.state.messages import KeyRow, MapChanges, MapsConfirmed, OwnedChanges, TaskChanges, WatchMap, WatchOwned
from coterie.state.ownership import Lost, Owned, node_of
from coterie.state.ports import Ports
from coterie.state.record_orders import ORDERS
from coterie.state.state import Change, SharedState
from coterie.state.tasks.base import TaskAssigned

MAX_WAITING: Final = 10_000  # changes that may wait for a receiver, before it gets the whole content again
MAX_WAITING_BYTES: Final = 16 << 20
MAX_TOLD: Final = 15  # messages with tasks in a row that need no answer
TOLD_BYTES: Final = 1 << 16  # of the tasks in such a message
PART_KEYS: Final = 2000  # in one message of a snapshot
PART_BYTES: Final = 1 << 20
IMAGE_TIME: Final = 5.0  # seconds after its last use for which a snapshot stays for further watchers
AGE_STEP: Final = 0.25  # seconds by which a copy must have become younger for a message without changes
ANSWER_EVERY: Final = 1.75  # seconds between the answers of a group; its ages count from the last one, and lose a margin for clock drift
SWEEP_EVERY: Final = 1.0  # least seconds between two searches for receivers that have ended
REPLAY_CHECK: Final = 0.1  # seconds between checks whether the node has finished replaying

Subject = tuple[str, ...]


class _Image:
    """The snapshot of a large map, for all watchers that begin close together.

    Attributes:
        parts: The future of its slices, each as rows and as their msgpack.
        later: The changes of the map since.
    """

    def __init__(self, entries: Mapping[str, StoredValue], ports: Ports) -> None:
        self.parts = ports.in_background(partial(_slices, dict(entries), ports.wall()))
        self.later: list[KeyRow] = []
        self.later_bytes = 0
        self.used_at = ports.now()
        ports.when_done(self.parts, lambda _: None)  # the actor then serves the watches


class _History:
    """The latest changes of all maps, for clients that come from another node.

    Attributes:
        since: It has every change after this revision.
    """

    def __init__(self, since: int) -> None:
        self.since = since
        self._changes: deque[KeyChanged] = deque()
        self._size = 0

    def add(self, changes: Iterable[Change]) -> None:
        kept = self._changes
        for change in changes:
            if change.__class__ is KeyChanged:
                kept.append(change)
                self._size += len(change.value or b"")
        while len(kept) > MAX_WAITING or self._size > MAX_WAITING_BYTES:
            oldest = kept.popleft()
            self.since = oldest.revision
            self._size -= len(oldest.value or b"")

    def after(self, name: str, revision: int) -> list[KeyChanged]:
        return [change for change in self._changes if change.revision > revision and change.map == name]


def _slices(entries: Mapping[str, StoredValue], now: float) -> list[tuple[list[KeyRow], bytes]]:
    parts, rows, size = [], list[KeyRow](), 0
    for key in sorted_keys(entries, now=now):
        value, revision, _, _ = entries[key]
        rows.append((key, value, revision, False))
        size += len(value)
        if len(rows) == PART_KEYS or size >= PART_BYTES:
            parts.append((rows, pack(rows)))
            rows, size = [], 0
    return [*parts, (rows, pack(rows))]


def _needs_age(watch: WatchQueue) -> bool:
    # Each node with a handler watches the orders, which must not make an idle node ask the leader all the time.
    return isinstance(watch, MapWatch) and watch.map != ORDERS


def _row(change: KeyChanged) -> KeyRow:
    return change.key, change.value, change.revision, change.expired


class WatchQueue(abc.ABC):
    """The changes that wait for one receiver.

    Attributes:
        subjects: See `_subject`.
        busy: Whether the receiver is handling a message.
        answered_at: When the receiver last answered, or opened the watch.
        retry_at: When to send the next message after the receiver has failed.
    """

    subjects: tuple[Subject, ...]

    def __init__(self, ref: Any, now: float) -> None:
        self.ref, self.busy, self.answered_at, self.retry_at = ref, False, now, -math.inf
        self.begin()

    def begin(self) -> None:
        """Send the whole content next."""
        self._whole = True
        self._waiting: list[Any] = []
        self._size = 0

    def take(self, changes: list[Any], size: int) -> None:
        """Add changes of its subjects, whose values have `size` bytes."""
        if not self._whole:
            self._waiting += changes
            self._size += size
            if len(self._waiting) > MAX_WAITING or self._size > MAX_WAITING_BYTES:
                self.begin()

    @property
    def building(self) -> bool:
        """Whether the next message waits for another thread."""
        return False

    def needs_answer(self, message: Any) -> bool:
        """Return whether the receiver must answer the message that it gets next."""
        return True

    def failed(self) -> None:
        """Process an error of the receiver."""
        self.begin()

    def _taken(self) -> list[Any]:
        waiting, self._whole, self._waiting, self._size = self._waiting, False, [], 0
        return waiting

    @abc.abstractmethod
    def message(self, watches: StateWatches) -> MapChanges | MapsConfirmed | OwnedChanges | TaskChanges | None:
        """Return the next message, or None if there is nothing to send now."""


class MapWatch(WatchQueue):
    def __init__(self, request: WatchMap, now: float) -> None:
        super().__init__(request.ref, now)
        self.map, self._sliced, self.subjects = request.map, request.sliced, (("map", request.map),)
        self.group = request.group
        self._live, self._confirmed_at = True, -math.inf  # as last sent
        # While a snapshot is under way: its image, the parts sent, and the changes and the revision that complete it.
        self._image: _Image | None = None
        self._parts = 0
        self._later: tuple[KeyRow, ...] = ()
        self._revision = 0

    def resume(self, changes: list[KeyChanged]) -> None:
        """Send these changes next, instead of the whole content."""
        self._whole, self._waiting, self._live = False, changes, False

    def message(self, watches: StateWatches) -> MapChanges | None:
        state, confirmed_at = watches.state, watches.confirmed_at
        if self._image is not None:
            return self._of_image(self._image, watches)
        whole, younger = self._whole, self._sliced and not self.group and confirmed_at > self._confirmed_at + AGE_STEP
        if not (whole or self._waiting or younger or watches.live != self._live):
            return None
        rows, self._confirmed_at, self._revision = tuple(map(_row, self._taken())), confirmed_at, state.revision
        if not whole:
            return self._changes(rows, watches)
        entries = state.maps.get(self.map, {})
        if len(entries) <= PART_KEYS and sum(len(entry.value) for entry in entries.values()) <= PART_BYTES:
            rows = tuple((key, entry.value, entry.revision, False) for key, entry in state.items(self.map, now=watches.wall()))
            return self._changes(rows, watches, snapshot=True)
        self._image, self._parts = watches.image(self.map, exact=not self._sliced), 0
        self._later = tuple(self._image.later)
        return self._of_image(self._image, watches)

    def _of_image(self, image: _Image, watches: StateWatches) -> MapChanges | None:
        if not image.parts.done:
            return None
        parts = image.parts.get()
        if self._sliced and self._parts < len(parts):
            self._parts += 1
            return MapChanges(self.map, (), 0, part=self._parts, rows=parts[self._parts - 1][1])
        self._image = None
        rows = self._later if self._sliced else tuple(row for some, _ in parts for row in some)
        return self._changes(rows, watches, snapshot=True, part=self._parts)

    def _changes(self, rows: tuple[KeyRow, ...], watches: StateWatches, snapshot: bool = False, part: int = 0) -> MapChanges:
        self._live = watches.live
        confirmed = self._confirmed_at - self.answered_at
        more = {"grouped": bool(self.group), "is_partial": watches.is_partial}
        return MapChanges(self.map, rows, self._revision, snapshot, watches.live, confirmed, part, b"", **more)

    @property
    def behind(self) -> bool:
        """Whether the receiver has not been sent all changes yet."""
        return self._whole or bool(self._waiting) or self.building

    @property
    def building(self) -> bool:
        return self._image is not None

    def failed(self) -> None:
        self._image = None
        super().failed()


class GroupWatch(WatchQueue):
    """Tells a receiver how current its copies are.

    It relies on the order of messages: the receiver handles those of its maps first, if they were sent first.
    """

    subjects = ()

    def __init__(self, request: WatchMap, now: float) -> None:
        super().__init__(request.ref, now)
        self._group, self._confirmed_at = request.group, -math.inf  # as last sent

    def needs_answer(self, message: MapsConfirmed) -> bool:
        return message.asks

    def message(self, watches: StateWatches) -> MapsConfirmed | None:
        confirmed_at, first = watches.confirmed_at, self._whole
        if not (first or confirmed_at > self._confirmed_at + AGE_STEP):
            return None
        # After a new connection, the receiver counts from an answer that may be long ago. So the next message follows at once.
        self._whole, self._confirmed_at = False, -math.inf if first else confirmed_at
        confirmed = confirmed_at - self.answered_at
        return MapsConfirmed(watches.state.revision, confirmed, watches.behind.get(self._group, ()), first or confirmed > ANSWER_EVERY)


class OwnedWatch(WatchQueue):
    def __init__(self, request: WatchOwned, node: str, now: float) -> None:
        super().__init__(request.ref, now)
        self.node, self.process, self.kind = node_of(request.process, node), request.process, request.kind
        self.subjects = (("owner", self.node, request.process),) + (() if self.kind == "lock" else (("jobs",),))

    def message(self, watches: StateWatches) -> OwnedChanges | None:
        if not self._whole and not self._waiting:
            return None
        state, whole, changes = watches.state, self._whole, self._taken()
        granted: dict[Owned, int] = {}
        if whole:
            granted = {each: state.token(self.node, each) for each in state.ownership.of_process(self.node, self.process)}
        for change in changes:
            if isinstance(change, LockGranted):
                granted[Owned("lock", change.lock, self.process, change.owner.number)] = change.token
            elif isinstance(change, Lost):
                granted.pop(change.owned, None)  # it was lost again before the process could hear of the grant
        owned = tuple((kind, name, number, token) for (kind, name, _, number), token in granted.items())
        lost = tuple((each.owned.kind, each.owned.name, each.owned.number) for each in changes if isinstance(each, Lost))
        jobs = tuple(state.jobs if whole and self.kind != "lock" else {each.job: 0 for each in changes if isinstance(each, JobChanged)})
        if self.kind == "job" and not (whole or jobs):
            return None
        rows = {name: watches.job_row(name) for name in jobs if name in state.jobs} if self.kind == "job" else None
        return OwnedChanges(owned, lost, jobs, state.index, whole, state.skipped, rows)


class TaskWatch(WatchQueue):
    """Sends the tasks of a process, in the order of their assignment."""

    def __init__(self, request: WatchOwned, node: str, now: float) -> None:
        super().__init__(request.ref, now)
        self._place = node_of(request.process, node), request.process
        self.subjects = (("tasks", *self._place),)
        self._ids: dict[str, None] = {}  # of tasks that did not fit into the last message
        self._in_snapshot = self._rest = False  # whether that was part of a snapshot, and whether more follows
        self._reopens = request.reopens
        self._told = 0  # messages since the last one that needed an answer

    def needs_answer(self, message: TaskChanges) -> bool:
        # An answer shows that the receiver has handled all earlier messages too, which bounds the memory that they take.
        is_small = len(message.tasks) < TOLD_BYTES and not (message.snapshot or message.lost or self._rest)
        self._told = self._told + 1 if self._reopens and is_small and self._told < MAX_TOLD else 0
        return self._told == 0

    def message(self, watches: StateWatches) -> TaskChanges | None:
        if not (self._whole or self._waiting or self._ids):
            return None
        state, whole, changes = watches.state, self._whole, self._taken()
        if whole:
            self._ids = {task.id: None for task in state.tasks.assigned_to(self._place)}
        for change in changes:
            if isinstance(change, TaskAssigned):
                self._ids.pop(change.id, None)  # only its latest assignment counts
                self._ids[change.id] = None
        self._in_snapshot = whole or (self._in_snapshot and self._rest)
        tasks, size = [], 0
        while self._ids and size < MAX_WAITING_BYTES:
            del self._ids[task_id := next(iter(self._ids))]
            task = state.tasks.running.get(task_id)
            if task is not None and task.run is not None and (task.run.node, task.run.process) == self._place:
                tasks.append(task)
                size += task.size
        self._rest = bool(self._ids)
        lost = tuple((each.owned.kind, each.owned.name) for each in changes if isinstance(each, Lost))
        return TaskChanges(msgspec.msgpack.encode(tasks), lost, self._in_snapshot, upgraded=True)


_WATCHED: Final = frozenset({KeyChanged, LockGranted, TaskAssigned, Lost, JobChanged})


def _subject(change: Change) -> Subject:
    """Return the key under which watches wait for a change."""
    if isinstance(change, KeyChanged):
        return "map", change.map
    if isinstance(change, LockGranted):
        return "owner", change.owner.node, change.owner.process
    if isinstance(change, TaskAssigned):
        return "tasks", change.node, change.process
    if isinstance(change, Lost):
        return "tasks" if change.owned.kind in ("task", "worker") else "owner", change.node, change.owned.process
    return ("jobs",)


class StateWatches:
    """The watches of one node.

    Attributes:
        live: Whether this node follows a leader.
        confirmed_at: See `CommandProgress`.
        behind: {group: its maps for which changes wait}, while `flush` serves the groups.
        wake_at: When to call `flush`, if nothing happens before.
    """

    def __init__(self, node: str, state: SharedState, ports: Ports, progress: CommandProgress) -> None:
        self._node, self.state, self._ports, self._progress = node, state, ports, progress
        self.wall = ports.wall
        self._all: dict[WatchQueue, None] = {}
        self._by_subject: dict[Subject, dict[WatchQueue, None]] = {}
        self._by_ref: dict[int, list[WatchQueue]] = {}  # by the id of the receiver
        self._aging: dict[WatchQueue, None] = {}  # that get a message after each confirmation
        self._busy: dict[WatchQueue, None] = {}
        self._maps = 0  # how many watch a map
        self._swept_at = -math.inf
        self._sweep_due = False  # whether receivers may have ended
        self.behind: dict[str, tuple[str, ...]] = {}
        self._due: dict[WatchQueue, None] = {}  # that may have something to send
        self._images: dict[str, _Image] = {}
        self._job_rows: dict[str, bytes] = {}
        self._skipped = 0
        self._history: _History | None = None  # only a node with a port for clients needs it
        self.live, self.confirmed_at = False, -math.inf
        self.wake_at = math.inf

    def __bool__(self) -> bool:
        return bool(self._all)

    @property
    def of_maps(self) -> bool:
        """Whether any receiver needs to know the age of its copy of a map."""
        return self._maps > 0

    @property
    def is_partial(self) -> bool:
        """See `MapChanges`."""
        return self._progress.is_new

    def remember_changes(self) -> None:
        """Keep the latest changes from now on. See `WatchMap.after`."""
        self._history = self._history or _History(self.state.revision)

    def open(self, request: WatchMap | WatchOwned) -> None:
        now = self._ports.now()
        watch: WatchQueue
        if isinstance(request, WatchMap) and request.group and not request.map:
            watch = GroupWatch(request, now)
        elif isinstance(request, WatchMap):
            watch, history = MapWatch(request, now), self._history
            if history is not None and request.after is not None and history.since <= request.after <= self.state.revision:
                watch.resume(history.after(request.map, request.after))
        else:
            watch = (TaskWatch if request.kind == "task" else OwnedWatch)(request, self._node, now)
        self._all[watch] = self._due[watch] = None
        self._by_ref.setdefault(id(watch.ref), []).append(watch)
        for subject in watch.subjects:
            self._by_subject.setdefault(subject, {})[watch] = None
        if isinstance(watch, GroupWatch) or (isinstance(watch, MapWatch) and not watch.group):
            self._aging[watch] = None
        self._maps += _needs_age(watch)
        self._sweep_due = True

    def close(self, ref: Any) -> None:
        for watch in tuple(self._by_ref.get(id(ref), ())):
            self._remove(watch)

    def _remove(self, watch: WatchQueue) -> None:
        for watches in (self._all, self._due, self._aging, self._busy):
            watches.pop(watch, None)
        self._by_ref[id(watch.ref)].remove(watch)
        if not self._by_ref[id(watch.ref)]:
            del self._by_ref[id(watch.ref)]
        for subject in watch.subjects:
            del self._by_subject[subject][watch]
            if not self._by_subject[subject]:
                del self._by_subject[subject]
        self._maps -= _needs_age(watch)

    def _sweep(self, now: float) -> None:
        """Remove the watches whose receivers have ended."""
        self._sweep_due, self._swept_at = False, now
        for watch in [watch for watch in self._all if not watch.ref.is_alive()]:
            self._remove(watch)

    def set_live(self, live: bool) -> None:
        if live != self.live:
            self.live = live
            self._due.update(self._all)

    def restored(self, state: SharedState) -> None:
        """Send the whole content of this state next."""
        self.state, self._skipped, self._images, self._job_rows = state, state.skipped, {}, {}
        self._history = self._history and _History(state.revision)
        for watch in self._all:
            watch.begin()
        self._due.update(self._all)

    def list_locks(self, of_clients: bool = False) -> None:
        """Let each process compare its locks with those that it has in the state.

        A request may take effect after its caller has given up. The process would hold that lock for as long as it lives.
        """
        for watch in self._all:
            if not isinstance(watch, OwnedWatch) or watch.kind != "lock" or is_client(watch.process) != of_clients:
                continue
            if self.state.ownership.items(watch.node, watch.process):
                watch.begin()
                self._due[watch] = None

    def list_tasks(self) -> None:
        """Send each worker a snapshot, so that it registers its slots again."""
        for watch in self._all:
            if isinstance(watch, TaskWatch):
                watch.begin()
                self._due[watch] = None

    def take(self, changes: list[Change]) -> None:
        """Queue the changes of newly applied commands."""
        if self.state.skipped != self._skipped:  # the cluster was restored, so what the processes know may be wrong
            self.restored(self.state)
            return
        if self._history is not None:
            self._history.add(changes)
        if not (self._all or self._images or self._job_rows):
            return
        grouped: dict[Subject, list[Any]] = {}
        for change in changes:
            if change.__class__ in _WATCHED:
                grouped.setdefault(_subject(change), []).append(change)
        for subject, same in grouped.items():
            size = sum(len(each.value or b"") for each in same) if isinstance(same[0], KeyChanged) else 0
            if isinstance(same[0], JobChanged):
                for each in same:
                    self._job_rows.pop(each.job, None)
            elif isinstance(same[0], KeyChanged) and (image := self._images.get(subject[1])) is not None:
                image.later += map(_row, same)
                image.later_bytes += size
                if len(image.later) > PART_KEYS or image.later_bytes > PART_BYTES:
                    del self._images[subject[1]]
            for watch in self._by_subject.get(subject, ()):
                watch.take(same, size)
                self._due[watch] = None

    def image(self, name: str, exact: bool) -> _Image:
        """Return a recent snapshot of a map. If `exact`, it has no later changes."""
        image = self._images.get(name)
        if image is None or (exact and image.later):
            image = self._images[name] = _Image(self.state.maps[name], self._ports)
        image.used_at = self._ports.now()
        return image

    def job_row(self, name: str) -> bytes:
        if name not in self._job_rows:
            self._job_rows[name] = pack(self.state.jobs[name].row())
        return self._job_rows[name]

    def flush(self, now: float, may_send: bool) -> None:
        """Send to each idle receiver what waits for it."""
        self.wake_at = math.inf
        if self.confirmed_at != self._progress.confirmed_at:
            self.confirmed_at = self._progress.confirmed_at
            self._due.update(self._aging)
        if self._sweep_due and now >= self._swept_at + SWEEP_EVERY:
            self._sweep(now)
        if self._due and self._progress.replaying(now):
            self.wake_at = now + REPLAY_CHECK
        elif self._due and not may_send:
            self.wake_at = now
        elif self._due:
            due, self._due = self._due, {}
            self._serve_all(due, now)
        if self._sweep_due:
            self.wake_at = min(self.wake_at, self._swept_at + SWEEP_EVERY)
        if self._images:
            self._images = {name: image for name, image in self._images.items() if now < image.used_at + IMAGE_TIME}
            self.wake_at = min([self.wake_at, *(image.used_at + IMAGE_TIME for image in self._images.values())])

    def _serve_all(self, due: Iterable[WatchQueue], now: float) -> None:
        """Send the changes, and then tell the groups which maps still lack some."""
        groups = []
        for watch in due:
            if isinstance(watch, GroupWatch):
                groups.append(watch)
            else:
                self._serve(watch, now)
        if not groups:
            return
        behind: dict[str, list[str]] = {}
        for watch in (*self._due, *self._busy):  # any other watch has nothing to send
            if isinstance(watch, MapWatch) and watch.group and watch.behind:
                behind.setdefault(watch.group, []).append(watch.map)
        self.behind = {group: tuple(maps) for group, maps in behind.items()}
        for watch in groups:
            self._serve(watch, now)

    def _serve(self, watch: WatchQueue, now: float) -> None:
        if watch.busy:
            return
        if now < watch.retry_at:
            self._due[watch], self.wake_at = None, min(self.wake_at, watch.retry_at)
        elif (message := watch.message(self)) is not None and not watch.needs_answer(message):
            watch.ref.tell(message)
        elif message is not None:
            watch.busy, self._busy[watch] = True, None
            self._ports.when_done(watch.ref.ask(message, block=False), partial(self._served, watch))
        elif watch.building:
            self._due[watch] = None

    def _served(self, watch: WatchQueue, sent: LightFuture) -> None:
        watch.busy, watch.answered_at = False, self._ports.now()
        self._busy.pop(watch, None)
        if watch not in self._all:
            return
        self._due[watch] = None
        if isinstance(sent.error, pykka.ActorDeadError):
            self._remove(watch)
            self._sweep_due = True  # the idle watches of the same process get no message that could fail
        elif sent.error is not None:
            self._ports.log.warning("the receiver of a watch failed, and gets everything again: %s", describe(sent.error))
            watch.retry_at = watch.answered_at + RETRY
            watch.failed()

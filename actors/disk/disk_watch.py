"""Detects full, slow and hanging disks, and describes them in the status.

An actor that writes to a hanging disk can't report that, because it waits for the disk. So the supervisor checks the stores. While the disk
of the Raft log hangs, the node does not count as the leader. Raft needs no extra rule: the heartbeats stop, so the other servers elect a
new leader.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from coterie.actors.disk.lmdb_store import LmdbStore
from coterie.actors.disk.pace import Pace, PaceMeter
from coterie.actors.errors import StorageError
from coterie.proto import warning_kinds
from coterie.proto.raft_messages import FULL, LOW
from coterie.proto.status_warnings import StatusWarning
from coterie.transport.logs import Log

EVERY: Final = 0.25  # The disks are checked at this interval, in seconds.
LOG: Final = "raft"
ROOM: Final = "room"  # The warning about full disks has this key.
SLOW: Final = "slow"  # The warning about a slow disk has this key.
_NAMES: Final = {LOG: "Raft log", "buffer": "replication buffer"}
_MEANS: Final = {
    LOG: "this node does not lead, vote or acknowledge until the disk answers. Check that disk and the kernel's log",
    "buffer": "records are kept in memory until the disk answers. Check that disk and the kernel's log",
}
MAKE_ROOM: Final = (
    "free space on that file system, enlarge it, drain or purge the backlog, delete keys of stores, "
    "start or forget the positions that hold records, delete rows with `coterie actors trim`, "
    "delete topics or lower the retention; the node continues by itself"
)
STORES_NOTHING: Final = "this node stores no new entries, because its disk is full; it continues by itself when there is space again"
SHARE: Final = 8  # The reserve is at most 1/8 of the file system. A follower stops storing when only 1/8 of the reserve is free.
BURST: Final = 4 << 20  # One transaction may need this many bytes. A follower keeps that much free, but at most half of its reserve.
OVERFLOW: Final = 16 << 20  # A log may take this many bytes of entries beyond the room of the buffer, but at most the reserve.
ENOUGH: Final = 1.25  # A disk that was below its reserve has enough space again when this many times the reserve is free.


class Room(NamedTuple):
    """The disk space of one store, in bytes.

    Attributes:
        free: Free space on the file system and inside the store's file.
        reserve: How much space must stay free.
        level: 0 if there is enough space, LOW if less than the reserve is free, or FULL.
        spare: How much a follower can still store before the level is FULL.
        credit: See `Reserve._credit`.
    """

    free: int
    reserve: int
    level: int
    spare: int
    credit: int = 0


class Reserve:
    """Measures the disk space of each store. Any thread may use it.

    Args:
        wanted: `Config.disk_reserve`.

    Attributes:
        largest: A sentence that names the largest kinds of data, or "". The supervisor sets it.
    """

    def __init__(self, stores: Mapping[str, LmdbStore], wanted: int) -> None:
        self._stores, self._wanted = stores, wanted
        self.rooms: dict[str, Room] = {}
        self.largest = ""

    def remedy(self) -> str:
        """Return how to make room, and which data takes the most."""
        return f"{MAKE_ROOM}. {self.largest}" if self.largest else MAKE_ROOM

    def look(self) -> tuple[int, int]:
        """Measure all stores. Returns the worst level, and the fewest spare bytes."""
        for name, store in self._stores.items():
            try:
                self.rooms[name] = self._measure(store, self.rooms.get(name))
            except OSError, StorageError:  # The store is being closed, or its directory is missing. The store itself reports that.
                continue
        rooms = self.rooms.values()
        return max((room.level for room in rooms), default=0), min((room.spare for room in rooms), default=1 << 60)

    def lacks_room(self, name: str) -> bool:
        """Return whether this store has less free space than its reserve."""
        self.look()
        return name in self.rooms and self.rooms[name].level > 0

    def is_spent(self) -> bool:
        """Return whether a store had less than half of its reserve at the last `look`."""
        # Deleted rows free only pages of the buffer, so those must count for the log too.
        rooms = tuple(self.rooms.values())
        return any(room.level and room.free + min(room.credit, room.reserve // 4) < room.reserve // 2 for room in rooms)

    def overflow(self) -> int:
        """Return the bytes that the log can take beyond the spare ones of `look`.

        Only an entry can delete records, so a full buffer must not stop a log that the quorum needs.
        """
        log = self.rooms.get(LOG)
        if log is None:
            return 0
        return min(log.spare - min(room.spare for room in tuple(self.rooms.values())), log.reserve, OVERFLOW)

    def _measure(self, store: LmdbStore, before: Room | None) -> Room:
        system = os.statvfs(store.path)
        free, reserve = system.f_frsize * system.f_bavail, min(self._wanted, system.f_frsize * system.f_blocks // SHARE)
        if free < reserve * ENOUGH:
            free += store.reusable()
        least, enough = max(reserve // SHARE, min(BURST, reserve // 2)), reserve
        # To leave a level, the free space must exceed the limit by a margin, so that the level does not flap.
        if before is not None and before.level:
            least, enough = least * (2 if before.level == FULL else 1), int(reserve * ENOUGH)
        credit = self._credit(store) if free < enough else 0
        if credit >= enough:
            # The buffer has a whole reserve inside its file, so only the log still needs the file system. The buffer's file never
            # shrinks, so a higher limit could refuse writes for ever, however much the operator deletes.
            least = enough = int(reserve // SHARE * (ENOUGH if before is not None and before.level else 1))
        if store.full or free < least:
            return Room(free, reserve, FULL, 0)
        spare = (free - least) // 2  # Each record is stored twice: in the log and in the buffer.
        low = free < enough and free + min(credit, enough // 2) < enough
        return Room(free, reserve, LOW if low else 0, spare, credit)

    def _credit(self, store: LmdbStore) -> int:
        """Return the free bytes in another file that count towards a store's reserve.

        A buffer that once filled the disk leaves the log only the reserve. The log is bounded, and its entries end up in the
        buffer's free pages. It can't write there itself, so less than a whole reserve of them counts for at most half of its own.
        """
        buffer = self._stores.get("buffer")
        if buffer is None or buffer is store or buffer.path.stat().st_dev != store.path.stat().st_dev:
            return 0
        return buffer.reusable()

    def warning(self) -> str:
        """Describe the stores that lack space. Returns "" if all have enough."""
        return "; ".join(
            f"the disk of the {_NAMES[name]} is {'full' if room.level == FULL else 'nearly full'}: {room.free >> 20} MiB are left for {self._stores[name].path}, "
            f"and disk_reserve keeps {room.reserve >> 20} MiB free; {self.remedy()}"
            for name, room in tuple(self.rooms.items())
            if room.level
        )


class DiskWatch:
    """Detects full and slow disks, and writes that take longer than `patience`.

    Args:
        patience: The limit in seconds.
        report(store, seconds): Called at each check with the duration of the hanging write, or 0.0 if there is none.

    Attributes:
        warnings: The current warnings by store.
        next_time: When to call `look` again.
    """

    def __init__(
        self,
        stores: Mapping[str, LmdbStore],
        patience: float,
        report: Callable[[str, float], object],
        log: Log,
        reserve: Reserve | None = None,
    ) -> None:
        self._stores, self._patience, self._report, self._log = stores, patience, report, log
        self._reserve = reserve or Reserve({}, 0)
        self._since: dict[str, float] = {}  # This maps a store to the time when its hanging write began.
        self._unseen: dict[str, float] = {}  # This maps a store to the seconds of its current write that don't count against the disk.
        self._looked = math.inf
        self._meter = PaceMeter()
        self.warnings: dict[str, StatusWarning] = {}
        self.next_time = 0.0

    @property
    def stalled(self) -> str:
        """Why this node's Raft server can't work, or "" if it can."""
        return self.warnings.get(LOG, "")

    @property
    def lacks_room(self) -> str:
        """The warning about disks with less free space than their reserve, or ""."""
        return self.warnings.get(ROOM, "")

    @property
    def pace(self) -> Pace:
        """Of the Raft log's disk, for which every change of the shared state waits."""
        return self._meter.pace

    def look(self, now: float) -> None:
        self._look_at_room()
        if LOG in self._stores:
            self._look_at_pace(self._stores[LOG], now)
        elapsed, self._looked = max(0.0, now - self._looked), now
        self.next_time = now + EVERY
        for name, store in self._stores.items():
            seconds = store.stalled(now)
            if seconds - self._not_seen(name, seconds, elapsed) >= self._patience:
                self.warnings[name] = warning_kinds.DISK_STALLED(self._describe(name, store, seconds))
                if name not in self._since:
                    self._log.error("%s", self.warnings[name])
                self._since[name] = now - seconds
            elif name in self._since:
                del self.warnings[name]
                self._log.warning("the disk of the %s answers again, after about %.1f s", _NAMES[name], now - self._since.pop(name))
            self._report(name, seconds if name in self._since else 0.0)

    def _look_at_room(self) -> None:
        self._reserve.look()
        warning, before = self._reserve.warning(), self.lacks_room
        if warning:
            self.warnings[ROOM] = warning_kinds.DISK_LOW(warning)
            if not before:
                self._log.warning("%s", warning)
        elif before:
            del self.warnings[ROOM]
            self._log.warning("the disk has enough free space again")

    def _look_at_pace(self, store: LmdbStore, now: float) -> None:
        self._meter.look(store.last_commit, now)
        if self.pace is Pace.SLOW:
            before = self.warnings.get(SLOW)
            self.warnings[SLOW] = warning_kinds.DISK_SLOW(
                f"the disk of the {_NAMES[LOG]} is slow: a write in {store.path} usually takes {self._meter.seconds:.1f} s. "
                "Actors and the leadership move to faster hosts, if those form a quorum; check the load and the limits of that disk"
            )
            if before is None:
                self._log.warning("%s", self.warnings[SLOW])
        elif self.warnings.pop(SLOW, None):
            self._log.warning("the disk of the %s is no longer slow", _NAMES[LOG])

    def _not_seen(self, name: str, seconds: float, elapsed: float) -> float:
        """Return how many seconds of the current write don't count against the disk.

        If this process was suspended, the write was suspended too. So at most one period counts between two checks.

        Args:
            elapsed: Seconds since the previous check.
        """
        before = self._unseen.get(name, 0.0) if seconds > elapsed else 0.0  # A write shorter than `elapsed` began after the previous check.
        self._unseen[name] = before + min(seconds, max(0.0, elapsed - EVERY))
        return self._unseen[name]

    def _describe(self, name: str, store: LmdbStore, seconds: float) -> str:
        if store.full:
            return f"the disk of the {_NAMES[name]} is full: a write in {store.path} has waited for free space for {seconds:.1f} s. To make room, {MAKE_ROOM}"
        return f"the disk of the {_NAMES[name]} does not answer: a write in {store.path} has waited for {seconds:.1f} s; {_MEANS[name]}"

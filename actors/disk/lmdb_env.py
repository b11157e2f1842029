"""An open LMDB environment for the log or the buffer (docs/internals/formats.md).

One thread writes, and any thread may read. After a failed write the contents of the disk are uncertain. So no later write is allowed
until the environment is opened again.
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple, TypeVar

import lmdb

from coterie.actors.disk import address_space
from coterie.actors.disk.flush import flush_drive, sync_directory
from coterie.actors.disk.lmdb_format import (
    DATA_FILE,
    KEY_FORMAT,
    KEY_INCARNATION,
    KEY_NODE,
    META,
    Damaged,
    Identity,
    Layout,
    pack_format,
    seal,
    unpack_format,
    unpack_sealed,
)
from coterie.actors.disk.lmdb_full_disk import FullDiskDetector
from coterie.actors.disk.lmdb_meta import Headers, Reach
from coterie.actors.disk.lmdb_opening import CORRUPT, READ_ONLY, describe_failure, missing_bytes, open_engine, prepare_directory
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.disk.pace import Commit
from coterie.actors.errors import DiskFull, Overloaded, StorageError
from coterie.actors.reserve import is_small, spare

if TYPE_CHECKING:
    Database = lmdb._Database
    Transaction = lmdb.Transaction[bytes]

T = TypeVar("T")

DEFAULT_MAP_BYTES: Final = 1 << 30
CLOSE_PATIENCE: Final = 3.0  # Closing waits this many seconds for the disk to answer.
HEADROOM: Final = 4  # Before a long read, the map has at least this many times the size of the data.
RECENT_COMMITS: Final = 32  # The quickest of this many recent commits shows the latency of the disk.


class Usage(NamedTuple):
    """The size of an environment.

    Attributes:
        growths: How often the map has grown since the environment was opened.
    """

    map_bytes: int
    used_bytes: int  # This is the size of the file's used part, including free pages.
    growths: int


class LmdbEnvironment:
    """An open environment. Every error of LMDB is raised as a StorageError."""

    identity: Identity
    _writable: ClassVar[weakref.WeakValueDictionary[Path, LmdbEnvironment]] = weakref.WeakValueDictionary()

    def __init__(self, path: Path, layout: Layout, environment: lmdb.Environment, map_bytes: int, read_only: bool = False) -> None:
        self.path, self.layout, self._file = path, layout, path / DATA_FILE
        self._name = f"{layout.kind} in {path}"  # Error messages use this name.
        self._environment, self._map_bytes = environment, map_bytes
        self._databases: dict[str, Database] = {}
        self._growths = 0
        self._failure: StorageError | None = None
        self._closed, self.read_only = False, read_only
        self._writing = threading.Lock()  # This lock is held during a write or a sync.
        self.last_commit: Commit | None = None  # Any thread may read this field.
        self._recent: deque[Commit] = deque(maxlen=RECENT_COMMITS)
        self._busy_since = 0.0  # The current write or sync began at this monotonic time. It is 0.0 if none is running.
        self._released = False
        self._close_ended = threading.Event()  # It is set once the first `close` has stopped waiting for the disk.
        self._full_since = 0.0  # Writes began to fail on a full disk at this time. It is 0.0 if the latest write succeeded.
        self._full_disk = FullDiskDetector(path)
        self._survives_full_disk = False
        self.on_damage: Callable[[Damaged], object] = lambda error: None
        self._gate = threading.Condition()  # LMDB's map can grow only while nobody reads, so readers pass this gate.
        self._readers = 0
        self._growing = False  # While this is true, new readers wait until the map has grown.
        self._long_reads: list[Callable[[], object]] = []  # Each function in this list ends one long read.

    @classmethod
    def open(
        cls, path: Path, layout: Layout, identity: Identity, map_bytes: int = DEFAULT_MAP_BYTES, read_only: bool = False
    ) -> LmdbEnvironment:
        """Open or create an environment.

        Args:
            read_only: Change nothing. The caller must make sure that no other process writes during that time.

        Raises:
            StorageError: The directory can't be used, belongs to another node, or has a newer format.
            Damaged: The contents are damaged.
        """
        created = not read_only and prepare_directory(path, layout)
        try:
            engine = open_engine(path, layout, 0, **READ_ONLY) if read_only else open_engine(path, layout, map_bytes)
        except (lmdb.Error, OSError) as error:
            raise StorageError(describe_failure(path, layout, "cannot be opened", error)) from error
        environment = cls(path, layout, engine, engine.info()["map_size"], read_only)
        try:
            # LMDB reads through a memory map, and a read beyond the end of the file kills the process. So we pad a short file with zeros,
            # which LMDB reports as damage when it reads them. An intact file can be short too, if its last pages were freed before they
            # were written.
            file = path / DATA_FILE
            missing = missing_bytes(file, engine)
            if read_only and (missing or engine.stat()["entries"] == 0):
                raise environment.damaged("the end of the file")
            if missing:
                os.truncate(file, file.stat().st_size + missing)
            environment.identify(identity)
        except BaseException as error:
            engine.close()
            if isinstance(error, (lmdb.Error, OSError)):
                raise environment.failure("cannot be read", error) from error
            raise
        if created:
            sync_directory(path)
            sync_directory(path.parent)
        if not read_only:
            cls._writable[path.resolve()] = environment
        return environment

    @classmethod
    def opened_at(cls, path: Path) -> LmdbEnvironment:
        """Return the environment that this process writes there. Raises StorageError."""
        if (environment := cls._writable.get(path.resolve())) is None:
            raise StorageError(f"{path} is not open in this process")
        return environment

    def database(self, name: str) -> Database:
        return self._databases[name]

    def optional_database(self, name: str) -> Database | None:
        return self._databases.get(name)

    # -- errors -----------------------------------------------------------------------------------------------------------------------

    def damaged(self, what: str) -> Damaged:
        """Return the error for damaged contents. `what` names the damaged part."""
        return self._found(f"{self.layout.kind} in {self.path / DATA_FILE}: {what} is damaged. To repair it, {self.layout.remedy}")

    def failure(self, what: str, error: Exception) -> StorageError:
        """Return the error for a failure of LMDB or of the disk."""
        text = describe_failure(self.path, self.layout, what, error)
        if isinstance(error, lmdb.MemoryError):
            return Inaccessible(text)
        return self._found(text) if isinstance(error, CORRUPT) else StorageError(text)

    def _found(self, text: str) -> Damaged:
        error = Damaged(self.path, text)
        self.on_damage(error)
        return error

    def unpack(self, what: str, key: bytes, value: bytes | None, unpack: Callable[[bytes], T]) -> T:
        """Check and unpack a value. Raises Damaged for `what` if it is missing or bad."""
        if value is None:
            raise self.damaged(what)
        try:
            return unpack_sealed(key, value, unpack)
        except ValueError as error:
            raise self.damaged(f"{what} ({error})") from error

    def _check_open(self) -> None:
        if self._closed:
            raise StorageError(f"{self._name} is closed")

    # -- reading ----------------------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def read(self, end: Callable[[], object] | None = None) -> Iterator[Transaction]:
        """Begin a read transaction.

        Keep it short, because during the transaction the map can't grow and pages can't be reused.

        Args:
            end: Ends the read. Give it if the read takes long. It is called in another thread when a writer waits for the readers.
        """
        with self._gate:
            self._gate.wait_for(lambda: not self._growing)
            self._check_open()
            self._readers += 1
            if end is not None:
                self._long_reads.append(end)
        try:
            with self._environment.begin() as transaction:
                yield transaction
        except lmdb.Error as error:
            raise self.failure("reading failed", error) from error
        except struct.error as error:
            raise self.damaged(f"a key ({error})") from error
        finally:
            with self._gate:
                self._readers -= 1
                if end is not None:
                    self._long_reads.remove(end)
                if not self._readers:
                    self._gate.notify_all()

    def give_way(self) -> None:
        """Interrupt a long read if another thread waits for it to end.

        Raises:
            Overloaded: The map must grow.
            StorageError: The environment is being closed.
        """
        if self._growing:
            raise Overloaded(f"{self._name}: reading was interrupted, because the file must grow; try again")
        self._check_open()

    # -- writing ----------------------------------------------------------------------------------------------------------------------

    def write(self, work: Callable[[Transaction], T]) -> T:
        """Run `work` in a transaction and commit it.

        If the map is full, it grows, and `work` runs again.

        Raises:
            DiskFull: The disk is full, and nothing was written. A later write may succeed. Only raised after `survive_full_disk`.
            StorageError: This write or an earlier one failed.
            Exception: `work` raised an exception, and nothing was changed.
        """
        if self._failure is not None:
            raise StorageError(f"{self._name}: an earlier write failed, so no more writes are allowed: {self._failure}")
        self._check_open()
        try:
            with self._busy():
                while True:
                    try:
                        with self._environment.begin(write=True) as transaction:
                            result = work(transaction)
                            began = time.monotonic()
                        if self.layout.metasync:  # LMDB writes the page that commits with O_DSYNC, which leaves it in a Mac's drive cache.
                            flush_drive(self._file)
                        ended = time.monotonic()
                        self.last_commit = Commit(ended, ended - began)
                        self._recent.append(self.last_commit)
                        self._full_since = 0.0
                        self._full_disk.note_success()
                        return result
                    except lmdb.MapFullError:
                        self._grow()
                    except lmdb.Error as error:
                        if not (self._survives_full_disk and self._full_disk.lacked_space(error)):
                            raise
                        self._full_since = self._full_since or self._busy_since
                        self._release_space()
                        self._reclaim_pages()
                        raise DiskFull(f"{self._name}: the disk is full; nothing was written") from error
        except (lmdb.Error, OSError) as error:
            reason = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) if self._full_disk.is_full(error) else error
            self._failure = self.failure("writing failed", reason)
            raise self._failure from error

    def sync(self) -> None:
        """Make all commits durable. Only needed if the layout has no metasync."""
        try:
            self._environment.sync(True)
            flush_drive(self._file)
        except (lmdb.Error, OSError) as error:
            self._failure = self.failure("the sync failed", error)
            raise self._failure from error

    def raise_format(self, transaction: Transaction, version: int) -> None:
        """Set the format version, unless it is already higher.

        Versions of coterie that don't know the new format then refuse to open the environment.
        """
        stored = transaction.get(KEY_FORMAT, db=self._databases[META])
        if self.unpack("its format version", KEY_FORMAT, stored, unpack_format)[1] < version:
            transaction.put(KEY_FORMAT, seal(KEY_FORMAT, pack_format(self.layout.kind, version)), db=self._databases[META])

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        with self._writing:
            self._busy_since = time.monotonic()
            try:
                yield
            finally:
                self._busy_since = 0.0

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Make writes wait, so that another process can open the file for reading."""
        with self._writing:
            self._check_open()
            # A read beyond the end of a short file would kill the other process (see `open`).
            if missing := missing_bytes(self._file, self._environment):
                os.truncate(self._file, self._file.stat().st_size + missing)
            yield

    def make_headroom(self) -> None:
        """Grow the map now, so that it need not grow during a long read.

        That takes only addresses, and no memory or disk space.
        """
        if sys.maxsize < 1 << 32 or address_space.limit() is not None:
            return
        wanted = HEADROOM * self.usage().used_bytes
        if self._map_bytes >= wanted:
            return
        with self._writing:
            self._check_open()
            try:
                # The map grows far beyond the data, because otherwise the next long read would end this one.
                while self._map_bytes < HEADROOM * wanted and address_space.has_room(self._map_bytes):
                    self._grow()
            except lmdb.Error as error:
                self._failure = self.failure("its map cannot grow", error)
                raise self._failure from error

    def copy_to(self, descriptor: int) -> None:
        """Write a copy without the free pages to an open file."""
        try:
            self._environment.copyfd(descriptor, compact=True)
        except lmdb.Error as error:
            raise self.failure("copying failed", error) from error

    def _grow(self) -> None:
        step = self._map_bytes if address_space.limit() is None else min(self._map_bytes, address_space.STEP)
        with self._gate:
            self._growing = True
        self._end_long_reads()
        with self._gate:
            try:
                self._gate.wait_for(lambda: not self._readers)
                if not address_space.has_room(step):  # LMDB drops the old map first, so nobody could read after a failed attempt to grow.
                    raise lmdb.MemoryError(f"its map cannot grow to {(self._map_bytes + step) >> 20} MiB")
                self._environment.set_mapsize(self._map_bytes + step)
                self._map_bytes += step
                self._growths += 1
            finally:
                self._growing = False
                self._gate.notify_all()

    def _end_long_reads(self) -> None:
        for end in tuple(self._long_reads):  # This loop must not hold the gate, which each reader needs to end its read.
            end()

    # -- a slow or full disk ----------------------------------------------------------------------------------------------------------

    def stalled(self, now: float) -> float:
        """Return for how many seconds writing has been stuck, or 0.0 if it is idle.

        That is the duration of the current write, or the time since writes began to fail on a full disk. Any thread may call this.
        """
        since = self._full_since or self._busy_since
        return max(0.0, now - since) if since else 0.0

    def longest_burst(self, since: float) -> float:
        """Return the most seconds for which a commit has occupied the disk since then.

        The latency of the disk doesn't count, because even the smallest commit waits for that.
        """
        recent = self._recent.copy()
        latency = min((each.seconds for each in recent), default=0.0)
        return max((each.seconds - latency for each in recent if each.ended >= since), default=0.0)

    def survive_full_disk(self) -> None:
        """From now on, raise DiskFull if the disk is full, and allow later writes."""
        self._survives_full_disk = True

    @property
    def full(self) -> bool:
        """Whether the latest write failed because the disk is full."""
        return self._full_since > 0

    def usage(self) -> Usage:
        with self.read() as transaction:
            page_bytes = transaction.stat()["psize"]
            return Usage(self._map_bytes, (self._environment.info()["last_pgno"] + 1) * page_bytes, self._growths)

    def reusable(self) -> int:
        """Return how many bytes of the file the next writes can use.

        These are free pages, and space that is allocated after the last page.
        """
        with self.read() as transaction:
            tables = [self._environment.stat(), *(transaction.stat(database) for database in self._databases.values())]
            page_bytes, pages = tables[0]["psize"], self._environment.info()["last_pgno"] + 1
        used = sum(table[kind] for table in tables for kind in ("branch_pages", "leaf_pages", "overflow_pages"))
        behind = (self.path / DATA_FILE).stat().st_blocks * 512 - pages * page_bytes
        return max(0, pages - used) * page_bytes + max(0, behind)

    def require_room(self, size: int, written: int = 0) -> None:
        """Raise DiskFull if `size` more bytes of a state would use the disk's reserve."""
        try:
            room = spare(self.path)
            if room >= size or is_small(self.path, written + size):
                return
            room = max(0, room) + self.reusable()
        except OSError:  # The directory is gone, which the supervisor reports.
            return
        if room < size:
            needs = f"after {written / 2**20:.1f} MiB, the next of its parts needs" if written else "it needs"
            raise DiskFull(
                f"{self._name}: no room for a second copy of the state: {needs} {size / 2**20:.1f} MiB more, "
                f"and disk_reserve leaves {room / 2**20:.1f} MiB; free space on that file system, or enlarge it"
            )

    def size_of(self, transaction: Transaction, name: str) -> int:
        """Return the bytes of the pages that a database uses."""
        if name not in self._databases:  # An optional database may be missing.
            return 0
        table = transaction.stat(self._databases[name])
        return (table["branch_pages"] + table["leaf_pages"] + table["overflow_pages"]) * table["psize"]

    def _release_space(self) -> None:
        """Free the space that a failed write has allocated after the last page.

        The node's other store may need it.
        """
        file = self.path / DATA_FILE
        used = self.usage().used_bytes
        if file.stat().st_size > used:
            os.truncate(file, used)

    def _reclaim_pages(self) -> None:
        """Commit twice, so that LMDB can reuse the pages that the latest writes freed."""
        self._end_long_reads()  # Long reads keep pages in use.
        with contextlib.suppress(lmdb.Error):
            for _ in range(2):
                with self._environment.begin(write=True, db=self._databases[META]) as transaction:
                    transaction.put(KEY_FORMAT, transaction.get(KEY_FORMAT) or b"")

    # -- closing ----------------------------------------------------------------------------------------------------------------------

    @property
    def released(self) -> bool:
        """Whether the files are closed."""
        return self._released

    def close(self) -> None:
        """Sync and close the files. May be called twice.

        Waits for readers and for the current write.

        Raises:
            StorageError: The sync failed, or the disk doesn't answer. In the second case a thread continues to wait, and `released` tells
                when the files are closed.
        """
        with self._gate:
            is_first = not self._closed
            self._closed = True
        if not is_first:
            # A failed node's Raft actor closes the log in its own thread. The node must not take that time for a disk that hangs.
            self._close_ended.wait(CLOSE_PATIENCE)
            return
        errors: list[Exception] = []
        closer = threading.Thread(target=self._release, args=(errors,), name=f"close {self.path.name}", daemon=True)
        try:
            closer.start()
            closer.join(CLOSE_PATIENCE)
        finally:
            self._close_ended.set()
        if closer.is_alive():
            raise StorageError(
                f"{self._name}: the disk has not answered for {CLOSE_PATIENCE:g} s; the files stay open until it answers or the process ends"
            )
        for error in errors:
            raise self.failure("the last sync failed", error) from error

    def _release(self, errors: list[Exception]) -> None:
        self._end_long_reads()
        with self._gate:
            self._gate.wait_for(lambda: not self._readers)
        with self._busy():
            try:
                if self._failure is None and not self.read_only:
                    self._environment.sync(True)
                    flush_drive(self._file)
            except (lmdb.Error, OSError) as error:
                errors.append(error)
            self._environment.close()
        self._released = True

    # -- format and owner -------------------------------------------------------------------------------------------------------------

    def identify(self, identity: Identity) -> None:
        """Check format and owner and open the databases, or set up an empty environment."""
        self.identity = identity
        if self._environment.stat()["entries"] == 0:
            self._create(identity)
            return
        try:
            meta = self._environment.open_db(META.encode(), create=False)
        except lmdb.NotFoundError:
            raise StorageError(f"{self.path}: contains an LMDB file that is not a {self.layout.kind}. Name another directory") from None
        with self._environment.begin(db=meta) as transaction:
            kind, version = self.unpack("its format version", KEY_FORMAT, transaction.get(KEY_FORMAT), unpack_format)
            if kind != self.layout.kind:
                raise StorageError(f"{self.path}: contains a {kind}, not a {self.layout.kind}. Name another directory")
            if version > self.layout.known:
                raise StorageError(
                    f"{self._name}: format {version} is newer than the latest format that this version supports ({self.layout.known}). "
                    "Run the newer version of coterie that wrote it"
                )
            for key, wanted in ((KEY_NODE, identity.node_id), (KEY_INCARNATION, identity.incarnation_id)):
                found = self.unpack(f"its {key.decode()}", key, transaction.get(key), bytes.decode)
                if found != wanted:
                    raise StorageError(
                        f"{self._name}: belongs to {key.decode()} {found!r}, but this node has {wanted!r}. "
                        "Give each node its own directory, or move the old one away"
                    )
        if not self.read_only:  # A reader follows `coterie check`, or shares the file with a node that has checked it.
            self._check_pages()
        self._databases = {name: self._environment.open_db(name.encode(), create=False) for name in (META, *self.layout.databases)}
        for name in (*self.layout.later, *self.layout.optional):
            try:
                self._databases[name] = self._environment.open_db(name.encode(), create=not self.read_only)
            except lmdb.NotFoundError:
                if name in self.layout.optional:
                    continue
                raise StorageError(
                    f"{self._name}: was written by an earlier version and has no table {name!r} yet. Start the node once, which "
                    "adds the table, stop the node, and try again"
                ) from None

    def _check_pages(self) -> None:
        """Raise Damaged if a table's pages hide rows, or lead to outdated ones."""
        large = {name.encode(): reach for name, reach in self.layout.large.items()}
        with self._environment.begin() as transaction:
            headers = Headers(self._file, self._environment.stat()["psize"], transaction.id())
            if problem := headers.problem_within(lambda name: large.get(name, Reach.LEAVES)):
                raise self.damaged(f"a tree ({problem})")
            names = set(transaction.cursor().iternext(values=False))
        # Names have no checksum, and we would replace a missing table with an empty one. A later version has all of our tables.
        known = {name.encode() for name in self.layout.all_databases}
        if names - known and known - names:
            raise self.damaged(f"the name of the table {min(known - names).decode()!r}")

    def _create(self, identity: Identity) -> None:
        records = (
            (KEY_FORMAT, pack_format(self.layout.kind, self.layout.format)),
            (KEY_NODE, identity.node_id.encode()),
            (KEY_INCARNATION, identity.incarnation_id.encode()),
        )
        with self._environment.begin(write=True) as transaction:
            for name in self.layout.all_databases:
                self._databases[name] = self._environment.open_db(name.encode(), txn=transaction)
            for key, body in records:
                transaction.put(key, seal(key, body), db=self._databases[META])

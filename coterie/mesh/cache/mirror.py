"""Recently read entries, in memory that the leader shares on its host.

Only the node writes entries, and readers take no lock. The head has the lease, the index a slot for each key, and the ring the records.
Checksums reveal a part that is half written, in whatever order its bytes become visible. See docs/internals/architecture.md.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Final
from zlib import crc32

LAYOUT: Final = 1  # changes with any size or struct below, since a process may run another version than its node
LONGEST_LEASE: Final = 0.1  # seconds; the successor of a killed node waits this long, so no version may raise it
SLOTS: Final = 65521  # a prime
RING: Final = 8 << 20  # bytes
LARGEST_VALUE: Final = 64 << 10  # bytes
READERS: Final = 1024  # processes
_NAME: Final = "coterie-cache"

# A position counts the bytes that the ring has ever taken, from 1. So it names one record for good.
_HEAD: Final = struct.Struct("<dQQ")  # the end of the lease, and the range of valid positions. Its checksum follows
_SLOT: Final = struct.Struct("<QII")  # the position of a record or 0, its size, and its checksum
_EXPIRY: Final = struct.Struct("<d")  # begins a record. The name and the value follow
_LENGTHS: Final = struct.Struct("<HH")  # begin a name. The cache and the key follow
_INTACT: Final = crc32(bytes(4))  # the CRC of any data that ends with its own CRC
_HEAD_BYTES: Final = _HEAD.size + 4
_INDEX_AT: Final = 64
_RING_AT: Final = _INDEX_AT + SLOTS * _SLOT.size
_ENTRIES_BYTES: Final = _RING_AT + RING
# Readers write only to a second piece of memory. It has a count of hits for each reader, and a mark for each slot that had one.
_MARKS_AT: Final = 8 * READERS
_ANY_MARK_AT: Final = _MARKS_AT + SLOTS
_USAGE_BYTES: Final = _ANY_MARK_AT + 1
# These numbers are Linux's. A Python that was built against an old libc, such as conda-forge's, has no names for them.
_CLOEXEC_AND_SEALING: Final = 0x1 | 0x2  # MFD_CLOEXEC and MFD_ALLOW_SEALING
_ADD_SEALS: Final = 1033
_SEAL_SIZE_AND_SEALS: Final = 0x1 | 0x2 | 0x4  # F_SEAL_SEAL, F_SEAL_SHRINK and F_SEAL_GROW
_SEAL_FUTURE_WRITE: Final = 0x10  # since Linux 5.1. Only mappings that exist already can write


class Mirror:
    """The node's side. Raises OSError unless the system keeps readers from writing.

    Any thread may call `revoke` and `close`. The other methods need the lock of the cache.

    Attributes:
        descriptors: The first arguments of a `MirrorReader`.
        is_wanted: Whether the node has served a hit since `renew`.
    """

    def __init__(self) -> None:
        with contextlib.ExitStack() as stack:
            entries, self._entries = _allocate(stack, _ENTRIES_BYTES, _SEAL_FUTURE_WRITE)
            _check_seal(entries)
            usage, self._usage = _allocate(stack, _USAGE_BYTES, 0)
            self._closing = stack.pop_all()
        self.descriptors = entries, usage
        self.is_wanted = False
        self._lock = threading.Lock()  # guards the head, and the fields below
        self._until = 0.0
        self._floor = self._end = 1
        self._closed = False

    def renew(self, now: float, until: Callable[[], float]) -> None:
        """Set the lease. `until` runs under the lock, so that it undoes no `revoke`."""
        self.is_wanted = False
        with self._lock:
            self._until = 0.0 if self._closed else min(until(), now + LONGEST_LEASE)
            self._write_head()

    def revoke(self) -> None:
        """End the lease."""
        with self._lock:
            if self._until:
                self._until = 0.0
                self._write_head()

    def close(self) -> None:
        """End the lease for good. The memory is freed with its last mapping."""
        self._closed = True
        self.revoke()
        self._closing.close()

    def put(self, cache: str, key: bytes, value: bytes, expiry: float) -> None:
        """Show an entry, until `drop` or `clear`, or until others displace it."""
        if len(value) > LARGEST_VALUE:
            return
        self.is_wanted = True
        name = _name(cache, key)
        slot = crc32(name) % SLOTS
        if self._entry_in(slot) == (cache, key):
            return
        record = _EXPIRY.pack(expiry) + name + value
        position = self._end
        if len(record) > (room := RING - position % RING):
            position += room
        with self._lock:
            self._end = position + len(record)
            self._floor = max(self._floor, self._end - RING)
            self._write_head()
        at = _RING_AT + position % RING
        self._entries[at : at + len(record)] = record
        _SLOT.pack_into(self._entries, _INDEX_AT + slot * _SLOT.size, position, len(record), crc32(record, position))

    def drop(self, cache: str, key: bytes) -> None:
        """Hide an entry. This must precede each answer that reveals its change."""
        _SLOT.pack_into(self._entries, _INDEX_AT + crc32(_name(cache, key)) % SLOTS * _SLOT.size, 0, 0, 0)

    def clear(self) -> None:
        """Hide all entries."""
        with self._lock:
            self._floor = self._end
            self._write_head()

    def hits(self) -> int:
        """Return the number of values that all readers have ever found."""
        return sum(struct.unpack_from(f"{READERS}Q", self._usage))

    def take_used(self) -> Iterator[tuple[str, bytes]]:
        """Yield the cache and key of each entry that had a hit since the last call."""
        if not self._usage[_ANY_MARK_AT]:
            return
        self._usage[_ANY_MARK_AT] = 0
        marks = self._usage[_MARKS_AT:_ANY_MARK_AT]
        slot = -1
        while (slot := marks.find(1, slot + 1)) >= 0:
            self._usage[_MARKS_AT + slot] = 0
            if (entry := self._entry_in(slot)) is not None:
                yield entry

    def _entry_in(self, slot: int) -> tuple[str, bytes] | None:
        position, _, _ = _SLOT.unpack_from(self._entries, _INDEX_AT + slot * _SLOT.size)
        if position < self._floor:
            return None
        at = _RING_AT + position % RING + _EXPIRY.size
        cache_bytes, key_bytes = _LENGTHS.unpack_from(self._entries, at)
        key_at = at + _LENGTHS.size + cache_bytes
        return self._entries[key_at - cache_bytes : key_at].decode(), self._entries[key_at : key_at + key_bytes]

    def _write_head(self) -> None:
        head = _HEAD.pack(self._until, self._floor, self._end)
        self._entries[:_HEAD_BYTES] = head + crc32(head).to_bytes(4, "little")


class MirrorReader:
    """The side of one process. Thread-safe.

    Args:
        entries, usage: Descriptors, which the caller closes.
        number: Below `READERS`. No other process has it at the same time.
    """

    def __init__(self, entries: int, usage: int, number: int) -> None:
        self._entries = mmap.mmap(entries, _ENTRIES_BYTES, access=mmap.ACCESS_READ)
        self._entries.madvise(mmap.MADV_DONTDUMP)
        self._usage = mmap.mmap(usage, _USAGE_BYTES)
        self._hits = memoryview(self._usage)[8 * number : 8 * number + 8].cast("Q")

    def get(self, cache: str, keys: list[bytes], now: float) -> list[bytes | None] | None:
        """Return the values of all keys, or None if the node must answer.

        Args:
            now: A time of the node's clock, since the application's call began.
        """
        entries = self._entries
        head = entries[:_HEAD_BYTES]
        until, floor, end = _HEAD.unpack_from(head)
        if now >= until or crc32(head) != _INTACT:
            return None
        values: list[bytes | None] = []
        for key in keys:
            name = _name(cache, key)
            slot = crc32(name) % SLOTS
            position, size, checksum = _SLOT.unpack_from(entries, _INDEX_AT + slot * _SLOT.size)
            if not floor <= position < end:  # the lease covers only the records of its own head
                return None
            at = _RING_AT + position % RING
            record = entries[at : at + size]
            if crc32(record, position) != checksum or not record.startswith(name, _EXPIRY.size) or _EXPIRY.unpack_from(record)[0] <= now:
                return None
            values.append(record[_EXPIRY.size + len(name) :])
            self._usage[_MARKS_AT + slot] = self._usage[_ANY_MARK_AT] = 1
        count = len(values)
        self._hits[0] += count  # without a call in this line, no other thread runs between its read and its write
        return values

    def close(self) -> None:
        """Unmap the memory, which no thread may be reading."""
        self._hits.release()
        self._usage.close()
        self._entries.close()


def _name(cache: str, key: bytes) -> bytes:
    encoded = cache.encode()
    return _LENGTHS.pack(len(encoded), len(key)) + encoded + key


def _allocate(stack: contextlib.ExitStack, size: int, seals: int) -> tuple[int, mmap.mmap]:
    """Return memory without a file, whose size nobody can change."""
    descriptor = _create_memfd()
    stack.callback(os.close, descriptor)
    os.ftruncate(descriptor, size)
    memory = mmap.mmap(descriptor, size)
    try:
        fcntl.fcntl(descriptor, _ADD_SEALS, seals | _SEAL_SIZE_AND_SEALS)
    except OSError as error:
        raise OSError(f"this system can't seal memory ({error.strerror}); that needs Linux 5.1") from None
    return descriptor, memory


def _create_memfd() -> int:
    if sys.platform != "linux":
        raise OSError("it needs Linux")
    if hasattr(os, "memfd_create"):
        return os.memfd_create(_NAME, _CLOEXEC_AND_SEALING)
    try:
        import ctypes

        create = ctypes.CDLL(None, use_errno=True).memfd_create
    except ImportError, AttributeError:
        raise OSError("neither this Python nor its libc offers memfd_create; use a Python that has os.memfd_create") from None
    descriptor: int = create(_NAME.encode(), _CLOEXEC_AND_SEALING)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _check_seal(descriptor: int) -> None:
    """Raise OSError if a reader could write. gVisor accepts the seal, but ignores it."""
    for write in (lambda: os.pwrite(descriptor, b"\0", 0), lambda: mmap.mmap(descriptor, mmap.PAGESIZE).close()):
        try:
            write()
        except OSError:
            continue
        raise OSError("this system doesn't enforce the seal against writes, as under gVisor; use Linux 5.1 or later to get it")

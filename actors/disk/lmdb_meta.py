"""Finds damaged meta pages and page headers (LMDB 0.9, data format 1).

LMDB has two meta pages and uses the one with the higher transaction number. These pages have no checksum, so one flipped bit can silently
undo the latest transaction. But every transaction also stores its number with the list of pages that it freed. So this module compares the
two numbers.
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.errors import StorageError

MAGIC: Final = 0xBEEFC0DE
LEAKED: Final = 1 << 16  # An intact file has at most twice the pages in use, plus this many pages.
MAX_DEPTH: Final = 32  # LMDB reads no tree that is deeper than this.
BRANCH, LEAF, LARGE = 0x01, 0x02, 0x04  # These are the flags of a page.
OVERFLOW, TABLE = 0x01, 0x02  # These node flags mean that the value is on separate pages, or is the head of a table.

# A page's header holds its number, padding, flags, the end of the node offsets, and the start of the nodes.
_PAGE = struct.Struct("@NHHHH")
_LARGE = struct.Struct("@NHHI")  # A large value's header holds the page number, padding, flags, and the value's number of pages.
# A node's header holds two halves of a size or page number, then flags or the rest of the page number, then the key's length.
_NODE = struct.Struct("@HHHH")
_META = struct.Struct("@IIPN")  # A meta page holds the magic, version, address and size of the map, followed by two tables.
_TABLE = struct.Struct("@IHHNNNNN")
_END = struct.Struct("@NN")  # A meta page ends with the numbers of the last page and of the transaction.
_NUMBER = struct.Struct("@N")
_NO_PAGE: Final = sys.maxsize * 2 + 1  # An empty table has this root.


class Reach(Enum):
    """How much of a table a check reads."""

    NOTHING = auto()
    BRANCHES = auto()  # About one page in a hundred is a branch. The branches show whether a pointer leads to an outdated leaf.
    LEAVES = auto()  # The check also reads each leaf, and the first page of each large value.


class _Table(NamedTuple):
    padding: int  # In the table of free pages, this field is the size of a page in bytes.
    flags: int
    depth: int
    branches: int
    leaves: int
    overflows: int
    entries: int
    root: int

    @property
    def pages(self) -> int:
        return self.branches + self.leaves + self.overflows


class _Meta(NamedTuple):
    format: tuple[int, int]
    free: _Table
    main: _Table
    last_page: int
    transaction: int


class _Unreadable(Exception):
    """A page is not of the kind that its parent says."""


class _CutOff(Exception):
    """The file ends before this page. LMDB reports that when it reads the page."""


def damage(path: Path) -> str:
    """Return what is wrong with the meta pages.

    Returns "" if LMDB will use the latest transaction, or will refuse the file itself.
    """
    with _opened(path) as file:
        try:
            return _Pages(file).damage()
        except _CutOff:
            return ""


def claimed_bytes(path: Path) -> int:
    """Return the size of the file according to the meta page that LMDB uses."""
    with _opened(path) as file:
        try:
            return _Pages(file).claimed_bytes()
        except _CutOff:
            return 0


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    """Open a file. Raises Inaccessible for an error that is no sign of damage."""
    try:
        with path.open("rb") as file:
            yield file
    except OSError as error:
        text = f"{path} cannot be read: {error.strerror}"
        if error.errno == errno.EIO:
            raise StorageError(f"{text}. Check the disk and the kernel's log") from error
        raise Inaccessible(f"{text}. Check that this user can read the file, and that the process can open more files") from error


class _Pages:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._file_bytes = os.fstat(file.fileno()).st_size
        self._page_bytes = 0

    def claimed_bytes(self) -> int:
        first = self._meta(0)
        newer = max(first, self._meta(first.free.padding), key=lambda meta: meta.transaction)
        return (newer.last_page + 1) * newer.free.padding

    def damage(self) -> str:
        first = self._meta(0)
        self._page_bytes = first.free.padding
        second = self._meta(self._page_bytes)
        if first.format[0] != MAGIC or second.format[0] != MAGIC:
            return ""  # LMDB itself refuses such a file.
        if any(a != b for a, b in ((first.format, second.format), (first.free[:2], second.free[:2]), (first.main[:2], second.main[:2]))):
            return "its two meta pages contradict each other"
        newer, older = (first, second) if first.transaction >= second.transaction else (second, first)
        try:
            self._compare(newer)
        except (_Unreadable, struct.error, TypeError, IndexError) as error:
            # TypeError and IndexError mean that a list of pages has a wrong size.
            return f"the meta page of transaction {newer.transaction} is damaged ({error})"
        try:
            hidden = self._latest_freed(older)
        except _Unreadable, _CutOff, struct.error:
            return ""  # LMDB does not use the older meta page.
        return f"the meta page of transaction {hidden} has a wrong transaction number" if hidden > newer.transaction else ""

    def _compare(self, meta: _Meta) -> None:
        """Raise _Unreadable if a meta page contradicts the pages that it refers to."""
        freed = self._latest_freed(meta)
        if freed != meta.transaction and meta.transaction > 1:  # The first transaction frees nothing.
            raise _Unreadable(f"its pages belong to transaction {freed}")
        # Each list holds a count, followed by the page numbers.
        lists = [memoryview(value).cast("P") for _, _, value in self._nodes(meta, meta.free.root)]
        if any(meta.main.root in pages[1 : 1 + pages[0]] for pages in lists):
            raise _Unreadable("it refers to a free page")
        tables = [_Table(*_TABLE.unpack_from(value)) for _, flags, value in self._nodes(meta, meta.main.root) if flags & TABLE]
        used = sum(table.pages for table in (meta.free, meta.main, *tables)) + sum(pages[0] for pages in lists)
        if not used + 2 <= meta.last_page + 1 <= 2 * used + LEAKED:
            raise _Unreadable(f"it says that there are {meta.last_page + 1} pages, but the tables have {used + 2}")

    def _latest_freed(self, meta: _Meta) -> int:
        """Return the number of the latest transaction that freed pages, or 0."""
        return max((_NUMBER.unpack(key)[0] for key, _, _ in self._nodes(meta, meta.free.root)), default=0)

    def _meta(self, offset: int) -> _Meta:
        data = self._read(offset + _PAGE.size, _META.size + 2 * _TABLE.size + _END.size)
        magic, version, _, _ = _META.unpack_from(data)
        free, main = (_Table(*_TABLE.unpack_from(data, _META.size + n * _TABLE.size)) for n in (0, 1))
        return _Meta((magic, version), free, main, *_END.unpack_from(data, _META.size + 2 * _TABLE.size))

    def _nodes(self, meta: _Meta, number: int, depth: int = 0) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield key, flags and value of all records below this page, in key order."""
        if not depth and number == _NO_PAGE:
            return  # The table is empty.
        if number > meta.last_page or depth > MAX_DEPTH:
            raise _Unreadable(f"page {number} does not exist")
        page = self._read(number * self._page_bytes, self._page_bytes)
        if not any(page):
            raise _CutOff  # `LmdbEnvironment` has filled a truncated file with zeros.
        own, _, kind, end, _ = _PAGE.unpack_from(page)
        if own != number or not kind & (BRANCH | LEAF):
            raise _Unreadable(f"page {number} is not part of a tree")
        for at in struct.unpack_from(f"@{(end - _PAGE.size) // 2}H", page, _PAGE.size):
            low, high, flags, key_bytes = _NODE.unpack_from(page, at)
            size = _joined(low, high)
            begin = at + _NODE.size + key_bytes
            if kind & BRANCH:
                yield from self._nodes(meta, size | flags << 32, depth + 1)
            elif flags & OVERFLOW:
                (first,) = _NUMBER.unpack_from(page, begin)
                yield page[at + _NODE.size : begin], flags, self._read(first * self._page_bytes + _PAGE.size, size)
            else:
                yield page[at + _NODE.size : begin], flags, page[begin : begin + size]

    def _read(self, offset: int, size: int) -> bytes:
        if offset + size > self._file_bytes:
            raise _CutOff
        return os.pread(self._file.fileno(), size, offset)


class Headers(_Pages):
    """Checks the headers of pages, the pointers between them, and the free list.

    A damaged header can hide rows, and a damaged pointer can lead to an outdated page. The checksums of rows show neither.
    LMDB also frees the page whose number it finds in a header. So after one flipped bit, a write can destroy other rows.
    Create this object when the read transaction begins, since later transactions overwrite its meta page.

    Raises:
        StorageError: The file can't be read. The methods raise it too.
    """

    def __init__(self, path: Path, page_bytes: int, transaction: int) -> None:
        self._start = None
        with _opened(path) as file, contextlib.suppress(_CutOff):
            super().__init__(file)
            self._start = next((meta for meta in map(self._meta, (0, page_bytes)) if meta.transaction == transaction), None)
        self._path = path
        self._page_bytes = page_bytes
        self._taken = bytearray()  # This array has a 1 for each page that is known to be used or free.

    def problem(self, only: bytes | None = None) -> str:
        """Return the first damage, or "". `only` leaves out the other named tables."""
        return self.problem_within(lambda name: Reach.LEAVES if only in (None, name) else Reach.NOTHING)

    def problem_within(self, reach: Callable[[bytes], Reach]) -> str:
        """Return the first damage, or "". `reach` gets the name of each table."""
        if (meta := self._start) is None:
            return ""
        self._taken = bytearray(meta.last_page + 1)
        try:
            with _opened(self._path) as self._file:
                self._take_all(meta, reach)
        except _CutOff:
            return "a page is empty, or lies beyond the end of the file"
        except (_Unreadable, struct.error, TypeError, IndexError) as error:
            return str(error)
        return ""

    def _take_all(self, meta: _Meta, reach: Callable[[bytes], Reach]) -> None:
        self._take(0, 2)
        self._walk(meta.free, Reach.LEAVES)
        self._walk(meta.main, Reach.LEAVES, TABLE)
        for name, flags, value in self._nodes(meta, meta.main.root):
            if flags == TABLE and reach(name) is not Reach.NOTHING:
                table = _Table(*_TABLE.unpack(value))
                if table.flags:  # Flags would change the order of the keys, or the form of the pages.
                    raise _Unreadable(f"the table {name!r} has wrong flags")
                self._walk(table, reach(name))
        for _, _, value in self._nodes(meta, meta.free.root):
            pages = memoryview(value).cast("P")
            self._take_each(pages[1 : 1 + pages[0]])

    def _take(self, first: int, count: int) -> None:
        if first + count > len(self._taken) or any(self._taken[first : first + count]):
            raise _Unreadable(f"page {first} is listed twice, or does not exist")
        self._taken[first : first + count] = b"\1" * count

    def _take_each(self, numbers: Iterable[int]) -> None:
        """Like `_take`, but quick enough for millions of single pages."""
        taken = self._taken
        for number in numbers:
            if number >= len(taken) or taken[number]:
                raise _Unreadable(f"page {number} is listed twice, or does not exist")
            taken[number] = 1

    def _walk(self, table: _Table, reach: Reach, allowed_flags: int = 0) -> None:
        """Take the pages of a table, and compare their counts with its record."""
        level = [] if table.root == _NO_PAGE else [table.root]
        branches = 0
        for _ in range(1, min(table.depth, MAX_DEPTH)):
            branches += len(level)
            level = [child for number in level for child in self._take_branch(number)]
        if (branches, len(level)) != (table.branches, table.leaves):
            raise _Unreadable(f"the tree of page {table.root} has {branches + len(level)} of {table.branches + table.leaves} pages")
        if reach is Reach.LEAVES:
            if (rows := sum(self._take_leaf(number, allowed_flags) for number in level)) != table.entries:
                raise _Unreadable(f"the tree of page {table.root} has {rows} of {table.entries} rows")
        elif reach is Reach.BRANCHES:
            self._take_each(level)

    def _take_page(self, number: int, kind: int) -> tuple[bytes, list[int]]:
        """Return a page of a tree, and the offsets of its nodes."""
        self._take(number, 1)
        page = self._read(number * self._page_bytes, self._page_bytes)
        own, _, found_kind, end, lowest = _PAGE.unpack_from(page)
        offsets = memoryview(page)[_PAGE.size : end].cast("H").tolist()
        if (own, found_kind, lowest) != (number, kind, min(offsets, default=len(page))) or len(set(offsets)) < len(offsets):
            raise _Unreadable(f"page {number} has a wrong header")
        return page, offsets

    def _take_branch(self, number: int) -> list[int]:
        """Return the numbers of a branch's children."""
        page, offsets = self._take_page(number, BRANCH)
        nodes = (_NODE.unpack_from(page, at) for at in offsets)
        return [_joined(low, high) | highest << 32 for low, high, highest, _ in nodes]

    def _take_leaf(self, number: int, allowed_flags: int) -> int:
        """Return how many rows a leaf has."""
        page, offsets = self._take_page(number, LEAF)
        for at in offsets:
            low, high, flags, key_bytes = _NODE.unpack_from(page, at)
            if flags == OVERFLOW:
                self._take_value(_NUMBER.unpack_from(page, at + _NODE.size + key_bytes)[0], _joined(low, high))
            elif flags and flags != allowed_flags:
                raise _Unreadable(f"a row of page {number} has wrong flags")
        return len(offsets)

    def _take_value(self, first: int, size: int) -> None:
        own, _, kind, count = _LARGE.unpack(self._read(first * self._page_bytes, _LARGE.size))
        if (own, kind) != (first, LARGE) or count * self._page_bytes < _LARGE.size + size:
            raise _Unreadable(f"page {first} has a wrong header")
        self._take(first, count)


def _joined(low: int, high: int) -> int:
    return low | high << 16 if sys.byteorder == "little" else high | low << 16

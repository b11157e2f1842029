"""Names, writes and reads the objects of one lineage.

docs/internals/formats.md, "Archive", has their format.
An object's name ends with its checksum, so no writer can replace another one's object. Times are milliseconds since 1970.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import zlib
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import IO, Any, Final, NamedTuple

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coterie.node.archive.history import Position, Segment, time_of
from coterie.node.archive.stores import Store, Unreadable
from coterie.proto.packing import pack
from coterie.proto.raft_messages import LogEntry

PLAIN: Final = b"coterie archive\x01\x00"
ENCRYPTED: Final = b"coterie archive\x01\x01"
NONCE: Final = 12  # A nonce has this many bytes.
PART: Final = 8 << 20  # A part has at most this many bytes of a base.
FOLDER: Final = 1000  # A folder has this many segments, so one request lists it.
OVERLAP: Final = 100  # A new leader may reuse the numbers of its predecessor's last segments, but never this many.

_LINEAGE: Final = re.compile(r"\d{8}T\d{6}Z-([0-9a-f]{8})-[0-9a-f]{6}")
_BASE: Final = re.compile(r"[^/]+/bases/(\d{20})-(\d+)-[0-9a-f]{32}")
_PART: Final = re.compile(r"[^/]+/parts/[^/]+/(\d{15})-(\d+)-[0-9a-f]{32}")
_SEGMENT: Final = re.compile(r"[^/]+/log/\d{9}/(\d{12})-(\d+)-(\d+)-(\d+)-(\d+)-[0-9a-f]{32}")


def iso(time: int) -> str:
    """Format a time as `--at` accepts it."""
    return datetime.fromtimestamp(time // 1000, UTC).strftime(f"%Y-%m-%dT%H:%M:%S.{time % 1000:03}Z")


def lineages(store: Store) -> list[str]:
    """Return the names of all lineages, the oldest first.

    Other folders may be other archives.
    """
    return [name for name in store.folders("") if _LINEAGE.fullmatch(name)]


def new_name(origin: str) -> str:
    """Name a new lineage.

    `origin` has eight hexadecimal digits that identify its cluster.
    """
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}-{origin}-{secrets.token_hex(3)}"


def origin_of(name: str) -> str:
    return name.split("-")[1]


class BaseName(NamedTuple):
    """The name of a base's manifest.

    The base ends with the entry `last`, and was taken at `time`.
    """

    last: int
    time: int
    name: str


class SegmentName(NamedTuple):
    """The name of a segment.

    Its entries have `size` bytes, and the newest is from `time`, which may be 0.
    """

    first: int
    last: int
    number: int
    time: int
    size: int
    name: str


class Manifest(NamedTuple):
    """Describes a base, and is written after its parts.

    Attributes:
        began: When the base was requested. No later entry is much older.
        segment: The number of the next segment at that time.
        size: The bytes of the backup.
        parts: The names of the objects with those bytes.
    """

    end: Position
    began: int
    segment: int
    size: int
    parts: list[str]


class Lineage:
    """The objects of one history. All methods raise ArchiveError. Thread-safe.

    Args:
        key: The result of `Config.read_archive_key`.
    """

    def __init__(self, store: Store, name: str, key: str) -> None:
        self.store, self.name = store, name
        self._cipher = AESGCM(HKDF(SHA256(), 32, name.encode(), b"coterie archive").derive(key.encode())) if key else None

    # -- listing --------------------------------------------------------------------------------------------------------------

    def bases(self) -> list[BaseName]:
        """Return the bases, the oldest first."""
        found = filter(None, map(_BASE.fullmatch, self.store.names(f"{self.name}/bases")))
        return sorted(BaseName(int(each[1]), int(each[2]), each[0]) for each in found)

    def segments(self, number: int = 0) -> list[SegmentName]:
        """Return the segments from about this number on, ordered by their entries."""
        lowest = f"{max(0, number - OVERLAP) // FOLDER:09}"
        return self._segments_in(folder for folder in self.log_folders() if folder >= lowest)

    def last_segments(self) -> list[SegmentName]:
        """Like `segments`, for the two latest folders."""
        return self._segments_in(self.log_folders()[-2:])

    def log_folders(self) -> list[str]:
        return [folder for folder in self.store.folders(f"{self.name}/log") if re.fullmatch(r"\d{9}", folder)]

    def _segments_in(self, folders: Iterable[str]) -> list[SegmentName]:
        names = (name for folder in folders for name in self.store.names(f"{self.name}/log/{folder}"))
        return sorted(filter(None, map(parse_segment, names)))

    def parts_folder(self, base: BaseName) -> str:
        return f"{self.name}/parts/{base.last:020}-{base.time}"

    def newest_time(self) -> int:
        """Return the latest time in the names of segments and bases, or 0.

        Unfinished bases count too.
        """
        folders = (re.fullmatch(r"\d{20}-(\d+)", folder) for folder in self.store.folders(f"{self.name}/parts"))
        times = [int(found[1]) for found in folders if found]
        return max([0, *times, *(base.time for base in self.bases()), *(segment.time for segment in self.last_segments())])

    def leading_parts(self, base: BaseName) -> dict[str, int]:
        """Return the parts from a base's start to its first hole, each with its end."""
        found = filter(None, map(_PART.fullmatch, self.store.names(self.parts_folder(base))))
        by_start = {int(each[1]): each for each in found}
        parts, end = {}, 0
        while part := by_start.pop(end, None):
            end = parts[part[0]] = end + int(part[2])
        return parts

    # -- segments and bases ---------------------------------------------------------------------------------------------------

    def put_segment(self, number: int, segment: Segment) -> int:
        """Upload a segment, and return the size of its entries."""
        content = pack(segment)
        time = next(filter(None, map(time_of, reversed(segment.entries))), 0)
        self._put(
            f"{self.name}/log/{number // FOLDER:09}/{number:012}-{segment.before.entry + 1}-{segment.last}-{time}-{len(content)}", content
        )
        return len(content)

    def segment(self, name: SegmentName) -> Segment:
        before, follows_gap, entries = self._value(name.name)
        return Segment(Position(*before), follows_gap, [LogEntry(*entry) for entry in entries])

    def put_part(self, base: BaseName, offset: int, content: bytes) -> str:
        """Upload a part of a base that has no name yet, and return the part's name."""
        return self._put(f"{self.parts_folder(base)}/{offset:015}-{len(content)}", content)

    def put_manifest(self, base: BaseName, manifest: Manifest) -> None:
        self._put(f"{self.name}/bases/{base.last:020}-{base.time}", pack(manifest))

    def manifest(self, base: BaseName) -> Manifest:
        end, *others = self._value(base.name)
        return Manifest(Position(*end), *others)

    def copy_parts(self, manifest: Manifest, out: IO[bytes] | None) -> None:
        """Read and check all parts of a base. Raises OSError if `out` fails."""
        for name in manifest.parts:
            content = self._get(name)
            if out is not None:
                out.write(content)

    # -- objects --------------------------------------------------------------------------------------------------------------

    def _put(self, stem: str, content: bytes) -> str:
        body = zlib.compress(content, 1)
        if self._cipher is None:
            data = PLAIN + body
        else:
            nonce = secrets.token_bytes(NONCE)
            data = ENCRYPTED + nonce + self._cipher.encrypt(nonce, body, stem.encode())
        name = f"{stem}-{_checksum(stem, data)}"
        self.store.put(name, data)
        return name

    def _get(self, name: str) -> bytes:
        data = self.store.get(name)
        stem, _, checksum = name.rpartition("-")
        if checksum != _checksum(stem, data):
            raise Unreadable(f"the object {name} is damaged")
        form, body = data[: len(PLAIN)], data[len(PLAIN) :]
        if form not in (PLAIN, ENCRYPTED):
            raise CannotOpen(f"a newer version of coterie wrote the object {name}; use that version")
        if self._cipher is None:
            if form == ENCRYPTED:
                raise CannotOpen(f"the object {name} is encrypted; set COTERIE_ARCHIVE_KEY")
        elif form == PLAIN:
            raise CannotOpen(
                f"the object {name} is not encrypted, so anybody may have written it; to trust it, set COTERIE_ARCHIVE_KEY=none"
            )
        else:
            try:
                body = self._cipher.decrypt(body[:NONCE], body[NONCE:], stem.encode())
            except InvalidTag, ValueError:
                raise CannotOpen(f"the object {name} has another key, or is forged; set COTERIE_ARCHIVE_KEY to its cluster's key") from None
        return zlib.decompress(body)

    def _value(self, name: str) -> Any:
        return msgpack.unpackb(self._get(name))


class CannotOpen(Unreadable):
    """An object has the right checksum, but needs another key or a newer version."""


def parse_segment(name: str) -> SegmentName | None:
    if (found := _SEGMENT.fullmatch(name)) is None:
        return None
    number, first, last, time, size = map(int, found.groups())
    return SegmentName(first, last, number, time, size, name)


def _checksum(stem: str, data: bytes) -> str:
    digest = hashlib.sha256(stem.encode() + b"\0")
    digest.update(data)
    return digest.hexdigest()[:32]

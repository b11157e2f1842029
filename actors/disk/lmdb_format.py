"""The layout, the owner and the sealed values of each of our LMDB environments.

Each value has a checksum, since LMDB 0.9 has none (docs/internals/formats.md).
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from coterie.actors.disk.lmdb_meta import Reach
from coterie.actors.errors import StorageError
from coterie.proto.errors import WireError

DATA_FILE: Final = "data.mdb"
COPY_FILE: Final = "data.mdb.compact"  # This file exists while `coterie compact` runs.
META: Final = "meta"  # This database holds the format and the owner.

KEY_FORMAT: Final = b"format"
KEY_NODE: Final = b"node_id"
KEY_INCARNATION: Final = b"incarnation_id"

_CRC = struct.Struct(">I")
_FORMAT = struct.Struct(">I")


class Damaged(StorageError):
    """The files in directory `path` are damaged. The next start keeps what is intact."""

    def __init__(self, path: Path, text: str) -> None:
        super().__init__(text)
        self.path = path


class Identity(NamedTuple):
    """The owner of the files: a node, and the random id of its data directory."""

    node_id: str
    incarnation_id: str


@attrs.define(frozen=True)
class Layout:
    """The databases of an environment.

    Attributes:
        kind, format: Name and version, stored in the environment.
        metasync: If False, a power failure may lose the latest transactions, but no part of a transaction.
        remedy: What an operator can do about damage. Continues the sentence "To repair it, …".
        later: Databases that a later version of coterie added to the same format. Missing ones are created.
        optional: Like `later`, but in a read-only environment they may be missing, since nothing refers to them yet.
        newest: The highest format that this version reads and that `raise_format` may set.
        large: Databases of which an opening can't check all pages, and how much it checks. Their readers must notice hidden rows.
    """

    kind: str
    format: int
    databases: tuple[str, ...]
    metasync: bool
    remedy: str
    later: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    newest: int = 0
    large: Mapping[str, Reach] = attrs.field(factory=dict, eq=False)

    @property
    def known(self) -> int:
        """The highest format that this version reads."""
        return max(self.format, self.newest)

    @property
    def all_databases(self) -> tuple[str, ...]:
        return (META, *self.databases, *self.later, *self.optional)


def seal(key: bytes, body: bytes) -> bytes:
    """Return `body` prefixed with a CRC-32 of key and body (4 bytes, big-endian)."""
    return _CRC.pack(zlib.crc32(body, zlib.crc32(key))) + body


def unseal(key: bytes, value: bytes) -> bytes | None:
    """Return the body, or None if the checksum does not match the key and the body."""
    body = value[4:]
    return body if value[:4] == _CRC.pack(zlib.crc32(body, zlib.crc32(key))) else None


def unpack_sealed[T](key: bytes, value: bytes, unpack: Callable[[bytes], T]) -> T:
    """Check and unpack a value. Raises ValueError with the reason if it is damaged."""
    body = unseal(key, value)
    if body is None:
        raise ValueError("its checksum does not match")
    try:
        return unpack(body)
    except (struct.error, WireError) as error:
        raise ValueError(str(error)) from error


def pack_format(kind: str, version: int) -> bytes:
    return _FORMAT.pack(version) + kind.encode()


def unpack_format(body: bytes) -> tuple[str, int]:
    """Return the kind of the environment and its format version."""
    return body[4:].decode(), _FORMAT.unpack_from(body)[0]

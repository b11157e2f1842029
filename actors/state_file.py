"""The file in which a handler's state passes to its node."""

from __future__ import annotations

import contextlib
import struct
import tempfile
import weakref
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from coterie.actors.reserve import require_spare

NAMED: Final = "handler-state-"  # The files in which a handler's state passes to another process have this prefix.


class StateFile(Iterable[bytes]):
    """A temporary file with the blocks of a handler's state.

    `proto.command_state` defines the blocks. The receiver must close the file.

    Args:
        named: Whether the file has a path, so that another process can take it over.
    """

    _LENGTH: Final = struct.Struct(">I")

    def __init__(self, directory: Path | None, named: bool = False, blocks: Iterable[bytes] = ()) -> None:
        create: Any = partial(tempfile.NamedTemporaryFile, prefix=NAMED, delete=False) if named else tempfile.TemporaryFile
        self._file: IO[bytes] = create(dir=directory)
        self._path = self._file.name if named else None  # A named file must be deleted later by this path.
        self._directory = directory
        self.blocks = self.size = 0
        self._close_if_dropped()
        try:
            for block in blocks:
                self.append(block)
        except BaseException:
            self.close()
            raise

    def _close_if_dropped(self) -> None:
        """Close the file even if its receiver stops before it arrives."""
        weakref.finalize(self, _close_quietly, self._file).atexit = False

    def append(self, block: bytes) -> None:
        require_spare(self._directory, self.size, len(block))
        self._file.write(self._LENGTH.pack(len(block)) + block)
        self._file.flush()  # A full disk must fail the writer, not the reader in its transaction.
        self.blocks += 1
        self.size += len(block)

    def __iter__(self) -> Iterator[bytes]:
        self._file.seek(0)
        while head := self._file.read(self._LENGTH.size):
            yield self._file.read(self._LENGTH.unpack(head)[0])

    def close(self) -> None:
        _close_quietly(self._file)
        if self._path is not None:
            Path(self._path).unlink(missing_ok=True)

    def give_away(self) -> tuple[str, int, int]:
        """Close a named file, and return what another process needs for `take_over`."""
        self._path = None
        self.close()
        return self._file.name, self.blocks, self.size

    @classmethod
    def take_over(cls, path: str, blocks: int, size: int) -> StateFile:
        """Open a file that another process has given away, and unlink it."""
        file = cls.__new__(cls)
        # The file stays open until `close`.
        file._file = Path(path).open("rb")  # noqa: SIM115
        Path(path).unlink()
        file._path, file.blocks, file.size = None, blocks, size
        file._close_if_dropped()
        return file


def _close_quietly(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):  # Nobody needs the bytes that a full disk refuses.
        file.close()

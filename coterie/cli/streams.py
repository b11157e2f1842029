"""Opens `-`, pipes and devices for the commands that take a file.

Names stay strings here, because pathlib would turn the file `./-` into `-`.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import select
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final, TextIO

from coterie.cli.output import CommandError

STANDARD: Final = "-"
MAX_LINKS: Final = 40  # as in Linux


def is_stream(name: str) -> bool:
    """Return whether a name is `-`, a pipe, a device or an open descriptor."""
    if name == STANDARD:
        return True
    path = Path(name)
    try:
        return _is_descriptor(path) or (path.exists() and not (path.is_file() or path.is_dir()))
    except OSError:  # the command reports that when it opens the file
        return False


def _is_descriptor(path: Path) -> bool:
    """Recognize names such as /dev/stdout, which may lead to a regular file."""
    for _ in range(MAX_LINKS):
        if os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return True
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return False


def is_standard_output(stream: IO[bytes]) -> bool:
    return sys.__stdout__ is not None and os.path.sameopenfile(stream.fileno(), sys.__stdout__.fileno())


def gets_messages(stream: IO[bytes]) -> bool:
    """Return whether the reader of a stream would get standard error too."""
    if sys.__stderr__ is None or os.path.samestat(os.fstat(stream.fileno()), Path(os.devnull).stat()):
        return False
    return os.path.sameopenfile(stream.fileno(), sys.__stderr__.fileno())


class _Blocking(io.RawIOBase):
    """Waits for a stream that may be non-blocking, and never closes it.

    Clearing O_NONBLOCK instead would affect all processes that share the stream.
    """

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def fileno(self) -> int:
        return int(self._stream.fileno())

    def isatty(self) -> bool:
        return bool(self._stream.isatty())

    def readable(self) -> bool:
        return bool(self._stream.readable())

    def writable(self) -> bool:
        return bool(self._stream.writable())

    def readinto(self, buffer: Any) -> int:
        while (count := self._stream.readinto(buffer)) is None:
            select.select([self], [], [])
        return int(count)

    def write(self, data: Any) -> int:
        while (count := self._stream.write(data)) is None:
            select.select([], [self], [])
        return int(count)


def leave_closed_terminal() -> None:
    """Send the last output to /dev/null if the terminal has closed.

    Other threads may still log, and Python's last flush would then fail and change the exit code to 120.
    """
    for descriptor in (1, 2):
        try:
            if stat.S_ISCHR(os.fstat(descriptor).st_mode):
                os.write(descriptor, b"")
        except OSError as error:
            if error.errno == errno.EIO:
                os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def waiting(output: TextIO) -> TextIO:
    """Return standard output, or a stand-in that waits if it is non-blocking."""
    with contextlib.suppress(OSError, ValueError):  # it has no descriptor
        if not os.get_blocking(output.fileno()):
            raw = _Blocking(io.FileIO(output.fileno(), "w", closefd=False))
            return io.TextIOWrapper(io.BufferedWriter(raw), output.encoding, output.errors, line_buffering=True)
    return output


@contextlib.contextmanager
def writing(name: str) -> Iterator[IO[bytes]]:
    """Open a stream without replacing it. Raises CommandError and OSError."""
    if name == STANDARD:
        if sys.__stdout__ is None:
            raise CommandError("standard output is closed; redirect it, or give the name of a file")
        descriptor = os.dup(sys.stdout.fileno())
    elif Path(name).is_block_device():
        raise CommandError(f"{name} is a block device, and is not overwritten; give a file or a pipe")
    else:
        descriptor = os.open(name, os.O_WRONLY | os.O_APPEND | os.O_NOCTTY)
    with io.FileIO(descriptor, "w") as file, io.BufferedWriter(_Blocking(file)) as stream:
        yield stream
        stream.flush()
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fsync(descriptor)


def reading(name: str) -> contextlib.AbstractContextManager[IO[bytes]]:
    """Open a file or a stream. Raises CommandError and OSError."""
    if name != STANDARD:
        # A terminal must not become that of a session leader, which its end would kill.
        return open(name, "rb", opener=lambda path, flags: os.open(path, flags | os.O_NOCTTY))
    if not sys.stdin:
        raise CommandError("standard input is closed; redirect it, or give the name of a file")
    # The buffered reader of a terminal would read past the end that Ctrl+D signals.
    return io.BufferedReader(_Blocking(getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)))

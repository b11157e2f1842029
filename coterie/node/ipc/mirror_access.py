"""Passes the cache's mirror from a node to a process, over the local socket.

The process opens a connection for this alone, because a `Connection` would discard the descriptors.
"""

from __future__ import annotations

import array
import contextlib
import math
import os
import socket
import struct
import weakref
from pathlib import Path
from typing import Final

from coterie.actors.errors import CoterieError
from coterie.actors.host_process import forks
from coterie.actors.runtime import clock, run_in_thread
from coterie.mesh.cache.mirror import LAYOUT, Mirror, MirrorReader
from coterie.node.ipc.connection import AT_ONCE, NO_SIGNAL, Connection, encode_tell
from coterie.node.ipc.launch import connect, with_length
from coterie.node.ipc.messages import OpenMirror

PATIENCE: Final = 10.0  # A process waits this many seconds for the node's answer, and as long between two attempts.
_TIME: Final = struct.Struct("<d")

_readers: Final[weakref.WeakSet[MirrorReader]] = weakref.WeakSet()


class MirrorAccess:
    """Reads the mirror of one node. The first read fetches it in the background.

    Args:
        number: See `Welcome.mirror_reader`.
    """

    def __init__(self, directory: Path, connection: Connection, number: int) -> None:
        self._directory = directory
        self._connection = connection
        self._number = number
        self._reader: MirrorReader | None = None
        self._fetch_at = -math.inf

    def get(self, cache: str, keys: list[bytes]) -> list[bytes | None] | None:
        """See `MirrorReader.get`. Never blocks."""
        if self._connection.closed:
            return None
        now = clock.now()
        if self._reader is not None:
            return self._reader.get(cache, keys, now)
        if now >= self._fetch_at:
            self._fetch_at = now + PATIENCE
            with contextlib.suppress(RuntimeError):  # The system may refuse to create a thread.
                run_in_thread("coterie/cache-mirror", self._fetch)
        return None

    def _fetch(self) -> None:
        with contextlib.suppress(OSError, CoterieError):
            self._reader = fetch_mirror(self._directory, self._number)
            self._fetch_at = math.inf  # The process never asks again, because a refusal is final.


def fetch_mirror(directory: Path, number: int) -> MirrorReader | None:
    """Map the mirror of a directory's node. Returns None if it has none for us."""
    offsets = clock_offsets()
    if offsets is None or (sock := connect(directory, patience=0.0)) is None:
        return None
    descriptors = array.array("i")
    with sock:
        sock.settimeout(PATIENCE)
        began = clock.now()
        sock.sendall(with_length(encode_tell(OpenMirror(LAYOUT, offsets))), NO_SIGNAL)
        sock.recv(1, socket.MSG_PEEK)  # The peek waits for the answer, because eventlet's `recvmsg` doesn't wait.
        data, control, _, _ = sock.recvmsg(_TIME.size, socket.CMSG_SPACE(2 * descriptors.itemsize), socket.MSG_CMSG_CLOEXEC)
    for _, _, content in control:
        descriptors.frombytes(content)
    try:
        # The two processes must agree on the time, and a library may fake either clock.
        if len(descriptors) != 2 or not began <= _TIME.unpack(data)[0] <= clock.now():
            return None
        reader = MirrorReader(descriptors[0], descriptors[1], number)
        _readers.add(reader)
        return reader
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def why_no_mirror() -> str:
    """Return why a node on this system can't have a mirror, or ""."""
    try:
        Mirror().close()
    except OSError as error:
        return str(error)
    return "" if clock_offsets() is not None else "the node can't read the offsets of its clock; mount /proc"


def can_read(request: OpenMirror) -> bool:
    """Return whether a process has the layout and the clock of this node."""
    return request.layout == LAYOUT and request.clock_offsets == clock_offsets()


def send_mirror(sock: socket.socket, mirror: Mirror) -> None:
    """Answer `OpenMirror`. Raises OSError."""
    sock.sendmsg([_TIME.pack(clock.now())], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", mirror.descriptors))], AT_ONCE)


def clock_offsets() -> str | None:
    """Return the offsets of this process's time namespace, or None if unknown."""
    own = Path("/proc/self")
    with contextlib.suppress(OSError):
        try:
            # The code reads the link directly, since a process may not list that directory after `setuid`.
            namespace = (own / "ns/time").readlink()
        except FileNotFoundError:
            return "" if (own / "ns").is_dir() else None  # If `ns` exists, the kernel has no time namespaces. Otherwise /proc is missing.
        # `timens_offsets` describes the children's namespace, so it only helps if that is also ours.
        if namespace == (own / "ns/time_for_children").readlink():
            return (own / "timens_offsets").read_text()
    return None


def _unmap() -> None:
    """Make a child ask for itself, since it may become another user."""
    for reader in tuple(_readers):
        reader.close()
    _readers.clear()


forks.reset_after_fork(_unmap)
